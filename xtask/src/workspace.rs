//! The project's directories, and the environment of every `cargo` command. The environment must
//! never vary, because cargo would then recompile many crates.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{env, fs};

use serde_json::Value;
use test_kit::cache_dir;

use crate::architecture::Architecture;
use crate::files;

/// How much the compiler optimizes RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Optimize {
    /// For tests and the tour: half the compile time.
    Little,
    /// For the binary that is deployed and measured.
    Fully,
}

impl Optimize {
    /// The option of the compiler.
    pub fn flag(self) -> &'static str {
        match self {
            Self::Little => "-O1",
            Self::Fully => "-O3",
        }
    }
}

/// The repository, and the build cache outside it.
#[derive(Debug, Clone)]
pub struct Workspace {
    /// The root of the repository.
    pub root: PathBuf,
    /// The cache directory, which outlives the repository: builds, and the data of `up`.
    pub cache: PathBuf,
    /// Cargo's target directory.
    pub target: PathBuf,
    /// The architecture to build for.
    pub architecture: Architecture,
}

impl Workspace {
    /// Finds the repository that this xtask belongs to.
    pub fn find() -> Result<Self, String> {
        let manifest = env::var_os("CARGO_MANIFEST_DIR")
            .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
        let root = manifest.parent().ok_or("xtask has no parent directory")?.to_owned();
        let cache = cache_dir()?;
        let target = env::var_os("CARGO_TARGET_DIR").filter(|value| !value.is_empty());
        let target = files::absolute(target.map_or_else(|| cache.join("target"), PathBuf::from))?;
        Ok(Self { root, cache, target, architecture: Architecture::of_host()? })
    }

    /// Returns the same workspace, set up to build for `architecture`.
    pub fn building_for(&self, architecture: Architecture) -> Self {
        Self { architecture, ..self.clone() }
    }

    /// Cargo's target directory for other platforms than this machine's. Cargo compiles build
    /// scripts and macros with other flags then, and would keep recompiling them in a shared one.
    pub fn cross_target(&self) -> PathBuf {
        self.target.join("cross")
    }

    /// The directory with the subdirectories `debug` and `release` of this architecture.
    pub fn outputs(&self) -> PathBuf {
        if self.architecture.is_host() {
            return self.target.clone();
        }
        self.cross_target().join(self.architecture.rust_target())
    }

    /// A cargo command in the repository, with the shared environment. RUSTFLAGS is not set: the
    /// flags are in `.cargo/config.toml`, and another value would recompile everything.
    ///
    /// RocksDB is linked from the cache; `builds::prepare` builds it there.
    pub fn cargo(&self) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = self.program(Path::new(&cargo));
        let is_host = self.architecture.is_host();
        let target = if is_host { self.target.clone() } else { self.cross_target() };
        command.env("CARGO_TARGET_DIR", target).envs(self.architecture.cross_variables());
        command.envs(self.rocksdb_variables(Optimize::Little));

        // `raft-proto` fails to build if this names a current version of protoc. Without the
        // variable, it uses its own copy.
        command.env_remove("PROTOC");
        command
            .env_remove("LD_LIBRARY_PATH")
            .env_remove("RUSTFLAGS")
            .env_remove("CARGO_ENCODED_RUSTFLAGS");
        command
    }

    /// The variables with which cargo links RocksDB instead of compiling it.
    pub fn rocksdb_variables(&self, optimize: Optimize) -> Vec<(&'static str, OsString)> {
        let dir = self.rocksdb(optimize);
        let is_static = dir.join("librocksdb.a").exists() || !dir.join("librocksdb.so").exists();
        let mut variables = vec![("ROCKSDB_LIB_DIR", dir.into())];
        variables.extend(is_static.then(|| ("ROCKSDB_STATIC", "1".into())));
        variables
    }

    /// Returns the directory of the user's own RocksDB. A directory inside our cache does not
    /// count, because it may hold another version or a less optimized build.
    pub fn given_rocksdb(&self) -> Option<PathBuf> {
        let library_dir =
            files::absolute(env::var_os("ROCKSDB_LIB_DIR").filter(|value| !value.is_empty())?)
                .ok()?;
        (!library_dir.starts_with(self.cache.join("rocksdb"))).then_some(library_dir)
    }

    /// The directory of the RocksDB library, whether it has been built or not.
    pub fn rocksdb(&self, optimize: Optimize) -> PathBuf {
        if let Some(given) = self.given_rocksdb() {
            return given;
        }
        let lock = fs::read_to_string(self.root.join("Cargo.lock")).unwrap_or_default();
        let mut name = format!("{}{}", locked_version(&lock), optimize.flag());
        if !self.architecture.is_host() {
            name = format!("{name}-{}", self.architecture.name());
        }
        self.cache.join("rocksdb").join(name)
    }

    /// The packages of the workspace and all their dependencies, as `cargo metadata` describes
    /// them.
    pub fn packages(&self) -> Result<Vec<Value>, String> {
        let text = run(self.cargo().args(["metadata", "--format-version", "1", "--locked"]))?;
        let mut metadata: Value =
            serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))?;
        match metadata["packages"].take() {
            Value::Array(packages) => Ok(packages),
            _ => Err("cargo metadata lists no packages".to_owned()),
        }
    }

    /// Returns the name and the version of each crate that would be published.
    pub fn published_crates(&self) -> Result<Vec<(String, String)>, String> {
        let is_published =
            |package: &&Value| package["source"].is_null() && package["publish"].is_null();
        let name_and_version = |package: &Value| {
            Some((package["name"].as_str()?.to_owned(), package["version"].as_str()?.to_owned()))
        };
        Ok(self.packages()?.iter().filter(is_published).filter_map(name_and_version).collect())
    }

    /// A command for a built program, in the repository's directory. It does not inherit the
    /// variables that `cargo run` sets for this process.
    pub fn program(&self, path: &Path) -> Command {
        let mut command = Command::new(path);
        command.current_dir(&self.root);
        for (name, _) in env::vars_os() {
            let name_text = name.to_string_lossy();
            if name_text.starts_with("CARGO_PKG_") || name_text.starts_with("CARGO_MANIFEST_") {
                command.env_remove(&name);
            }
        }
        command
    }
}

/// Runs a program to completion, and returns its output without trailing whitespace.
pub fn run(command: &mut Command) -> Result<String, String> {
    let program = command.get_program().display().to_string();
    let output = command.output().map_err(|error| format!("{program}: {error}"))?;
    if !output.status.success() {
        return Err(format!("{program} failed:\n{}", String::from_utf8_lossy(&output.stderr)));
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
}

/// Runs a program that prints its own results and errors.
pub fn run_attached(command: &mut Command) -> Result<(), String> {
    run_or(command, "")
}

/// Like [`run_attached`], with an error that says what has failed.
pub fn run_or(command: &mut Command, failure: &str) -> Result<(), String> {
    let status = command.status().map_err(files::at(command.get_program().as_ref()))?;
    if status.success() { Ok(()) } else { Err(failure.to_owned()) }
}

/// The time in seconds since 1970, for seeds and for names that differ in each run.
pub fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The version of `librocksdb-sys` in a lock file.
fn locked_version(lock: &str) -> &str {
    let package =
        lock.split("[[package]]").find(|package| package.contains("name = \"librocksdb-sys\""));
    let version =
        package.and_then(|package| package.split("version = \"").nth(1)?.split('"').next());
    version.unwrap_or("unknown")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_locked_one() {
        let lock = "[[package]]\n\
                    name = \"libc\"\n\
                    version = \"0.2\"\n\n\
                    [[package]]\n\
                    name = \"librocksdb-sys\"\n\
                    version = \"0.19.0+11.8.1\"\n";
        assert_eq!(locked_version(lock), "0.19.0+11.8.1");
    }
}
