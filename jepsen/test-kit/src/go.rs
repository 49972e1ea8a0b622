//! Builds the Go programs that are tested against the server. Debian's Go is too old for current
//! releases of etcd and Kubernetes, so it is used to download a newer toolchain.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::output::{CommandOutput, string_field};
use crate::process::Process;

/// The release that this project's Go modules require.
const MIN_GO_RELEASE: (u32, u32) = (1, 27);
/// The version that is downloaded if the installed one is older.
const FALLBACK_GO_VERSION: &str = "1.27.5";
/// The time for a download or a build. The first build also compiles all dependencies.
const BUILD_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A script that finishes installing a downloaded toolchain, as `go` itself has done since version
/// 1.21. It is needed because a module can contain neither executable files nor a nested `go.mod`.
/// The program `go` is made executable last, to mark the installation as complete.
const FINISH_INSTALL_SCRIPT: &str = r#"
set -e
cd "$0"
test ! -x bin/go || exit 0
chmod -R u+w .
find . -name _go.mod -execdir cp _go.mod go.mod ';'
chmod -R a+x pkg/tool
chmod a+x bin/gofmt
chmod a+x bin/go
"#;

/// Returns a `go` program that can compile current releases of etcd and Kubernetes. If the
/// installed toolchain is too old, a newer one is downloaded into Go's module cache.
///
/// # Errors
/// Go is not installed, or the newer toolchain can't be downloaded.
pub fn go_toolchain() -> Result<PathBuf, String> {
    let installed = PathBuf::from("go");
    let go_env = go(&installed, Path::new("/"), &["env", "GOVERSION", "GOARCH"])?.success()?;
    let (version, arch) =
        go_env.trim().split_once('\n').ok_or_else(|| format!("go env: {go_env}"))?;

    if release(version) >= Some(MIN_GO_RELEASE) {
        return Ok(installed);
    }

    let module = format!("golang.org/toolchain@v0.0.1-go{FALLBACK_GO_VERSION}.linux-{arch}");
    let download =
        go(&installed, Path::new("/"), &["mod", "download", "-json", &module])?.success()?;
    let download: Value =
        serde_json::from_str(&download).map_err(|error| format!("{module}: {error}"))?;
    let dir = PathBuf::from(string_field(&download, "Dir")?);

    let mut complete = Command::new("sh");
    complete.args(["-c", FINISH_INSTALL_SCRIPT]).arg(&dir);
    Process::start(&complete)?.finish()?.success()?;
    Ok(dir.join("bin/go"))
}

/// Builds the program `package` of the Go module in `module`, unless it is current.
///
/// # Errors
/// There is no toolchain, a dependency can't be downloaded, or the program does not compile.
pub fn build_go(module: &Path, package: &str, program: &Path) -> Result<(), String> {
    // The command runs in another directory.
    let program =
        std::path::absolute(program).map_err(|error| format!("{}: {error}", program.display()))?;
    let to = program.to_string_lossy();
    run_go(module, &["build", "-buildvcs=false", "-o", &to, package]).map(drop)
}

/// Runs `go` in the Go module in `module`, and returns its output.
///
/// # Errors
/// There is no toolchain, or the command fails.
pub fn run_go(module: &Path, args: &[&str]) -> Result<String, String> {
    Ok(go(&go_toolchain()?, module, args)?.success()?)
}

/// Runs exactly this toolchain in `dir`, without a C compiler.
fn go(program: &Path, dir: &Path, args: &[&str]) -> Result<CommandOutput, String> {
    let mut command = Command::new(program);
    command.args(args).current_dir(dir).env("GOTOOLCHAIN", "local").env("CGO_ENABLED", "0");
    Process::start(&command)?.finish_within(BUILD_TIMEOUT)
}

/// The release of a version such as `go1.26.8`.
fn release(version: &str) -> Option<(u32, u32)> {
    let (_, numbers) = version.split_once("go")?;
    let mut numbers = numbers.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_as_numbers() {
        let check = |version: &str, recent: bool| {
            assert_eq!(release(version) >= Some(MIN_GO_RELEASE), recent, "{version}")
        };
        check("go1.27.5", true);
        check("go1.27rc1", true);
        check("go1.100", true);
        check("devel go1.27-5ab1c2", true);
        check("go1.26.8", false);
        check("go1.3", false);
        check("", false);
    }
}
