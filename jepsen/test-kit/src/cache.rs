//! The build cache outside the repository.

use std::env;
use std::path::{PathBuf, absolute};

/// Returns the cache directory, which outlives the repository: `RAFT_KV_CACHE`, or a directory in
/// the user's own cache.
///
/// # Errors
/// Neither `RAFT_KV_CACHE` nor `HOME` is set.
pub fn cache_dir() -> Result<PathBuf, String> {
    let read = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = chosen(read("RAFT_KV_CACHE"), read("XDG_CACHE_HOME"), read("HOME")).ok_or(
        "neither RAFT_KV_CACHE nor HOME is set; set RAFT_KV_CACHE to the directory for builds",
    )?;
    absolute(&dir).map_err(|error| format!("{}: {error}", dir.display()))
}

fn chosen(own: Option<PathBuf>, xdg: Option<PathBuf>, home: Option<PathBuf>) -> Option<PathBuf> {
    own.or_else(|| xdg.map(|dir| dir.join("raft-kv")))
        .or_else(|| home.map(|dir| dir.join(".cache/raft-kv")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_directory_comes_from_the_environment() {
        let path = |word: &str| Some(PathBuf::from(word));
        assert_eq!(chosen(path("own"), path("xdg"), path("home")), path("own"));
        assert_eq!(chosen(None, path("xdg"), path("home")), path("xdg/raft-kv"));
        assert_eq!(chosen(None, None, path("home")), path("home/.cache/raft-kv"));
        assert_eq!(chosen(None, None, None), None);
    }
}
