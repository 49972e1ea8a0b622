//! Operations on files, with errors that name the path.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};

/// Puts a path before the text of an error.
pub fn at<E: Display>(path: &Path) -> impl Fn(E) -> String {
    move |error| format!("{}: {error}", path.display())
}

pub fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(at(path))
}

pub fn write(path: &Path, text: &str) -> Result<(), String> {
    fs::write(path, text).map_err(at(path))
}

/// Creates a directory and those above it.
pub fn create(directory: &Path) -> Result<(), String> {
    fs::create_dir_all(directory).map_err(at(directory))
}

/// Removes a directory with its contents, if it exists.
pub fn remove(directory: &Path) -> Result<(), String> {
    if directory.exists() { fs::remove_dir_all(directory).map_err(at(directory)) } else { Ok(()) }
}

pub fn absolute(path: impl AsRef<Path>) -> Result<PathBuf, String> {
    std::path::absolute(&path).map_err(at(path.as_ref()))
}
