//! File operations whose errors include the path.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns a function that prefixes an error message with `path`.
pub fn at<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

pub fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(at(path))
}

pub fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(at(path))
}

/// Creates a directory and any missing parents.
pub fn create(dir: &Path) -> Result<(), String> {
    fs::create_dir_all(dir).map_err(at(dir))
}

/// Removes a directory with its contents, if it exists.
pub fn remove(dir: &Path) -> Result<(), String> {
    if dir.exists() { fs::remove_dir_all(dir).map_err(at(dir)) } else { Ok(()) }
}

pub fn absolute(path: impl AsRef<Path>) -> Result<PathBuf, String> {
    std::path::absolute(&path).map_err(at(path.as_ref()))
}
