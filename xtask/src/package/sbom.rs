//! Writes the software bill of materials (SBOM) with `cargo-cyclonedx`. It lists the crates in the
//! server, for tools that look for known vulnerabilities.
//!
//! The list errs on the safe side: it includes procedural macros, and a few optional crates that only
//! tests or tools enable. A C or C++ library appears as its `-sys` crate.

use std::path::Path;

use super::release::{Release, copy};
use crate::builds::CLI;
use crate::tool::Tool;
use crate::workspace::run;
use crate::{check, files};

const CARGO_CYCLONEDX: Tool = Tool {
    name: "cargo-cyclonedx",
    version: "0.5.10",
    version_args: &["cyclonedx", "--version"],
    options: &[],
};

/// The directory of the package [`CLI`] in the repository.
const CLI_DIR: &str = "raft-kv-server/crates/cli";

/// Writes the SBOM to `out`, and returns the name of its file.
pub fn write(release: &Release, scratch: &Path, out: &Path) -> Result<String, String> {
    let workspace = release.workspace;
    CARGO_CYCLONEDX.install(workspace)?;

    // The tool writes a file next to every manifest of the workspace, so it runs on a copy.
    let sources = scratch.join("sources");
    for path in check::files(&workspace.root)? {
        copy(&workspace.root.join(&path), &sources.join(&path))?;
    }
    let mut command = CARGO_CYCLONEDX.command(workspace);
    command.args(["cyclonedx", "--format=json", "--spec-version=1.5", "--no-build-deps"]);
    command.args(["--target", &release.architecture.rust_target()]);
    run(command.current_dir(&sources).env("SOURCE_DATE_EPOCH", &release.time))?;

    // It identifies our own crates by their paths, which must not differ between two builds.
    let sbom = files::read(&sources.join(CLI_DIR).join(format!("{CLI}.cdx.json")))?;
    let sbom = sbom.replace(&*sources.to_string_lossy(), "/raft-kv");

    let name = format!("raft-kv-{}-{}.cdx.json", release.version, release.architecture.name());
    files::write(&out.join(&name), &sbom)?;
    Ok(name)
}
