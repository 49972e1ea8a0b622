//! Implements [`Files`] on a real directory, with positioned reads and writes, `fdatasync` for
//! files, and `fsync` for the directory.
//!
//! File names cannot escape from the directory, and files are never readable by other users. A sync
//! succeeds only if the kernel has confirmed it. Child processes inherit no descriptors, because
//! the standard library always sets `O_CLOEXEC`.

use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use super::{File, Files};

/// The block of zeros with which a new file is filled.
static ZEROS: [u8; 64 * 1024] = [0; 64 * 1024];

/// A flat directory on a real disk.
#[derive(Debug)]
pub struct DirFiles {
    path: PathBuf,
    dir: fs::File,
    _lock: Option<Arc<fs::File>>,
}

impl DirFiles {
    /// Opens the directory at `path`. If the directory is missing, it is created with mode 0700,
    /// and its parent is synced.
    pub fn open(path: impl Into<PathBuf>) -> io::Result<Self> {
        let path = path.into();
        if !path.exists() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
            let parent = match path.parent() {
                Some(parent) if !parent.as_os_str().is_empty() => parent,
                _ => Path::new("."),
            };
            fs::File::open(parent)?.sync_all()?;
        }

        let dir = fs::File::open(&path)?;
        if !dir.metadata()?.is_dir() {
            return Err(io::Error::new(io::ErrorKind::NotADirectory, "it is not a directory"));
        }
        Ok(Self { path, dir, _lock: None })
    }

    /// Keeps the file `lock` open for as long as this value exists.
    pub fn with_lock(self, lock: Arc<fs::File>) -> Self {
        Self { _lock: Some(lock), ..self }
    }

    fn path_of(&self, name: &str) -> PathBuf {
        assert!(
            !name.is_empty() && !name.contains('/') && name != "." && name != "..",
            "a file name must not lead out of the directory: {name:?}"
        );
        self.path.join(name)
    }
}

impl Files for DirFiles {
    type File = DirFile;

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for item in fs::read_dir(&self.path)? {
            let item = item?;
            // Directories and names that are not valid UTF-8 do not belong to the log.
            if let (true, Ok(name)) = (item.file_type()?.is_file(), item.file_name().into_string())
            {
                names.push(name);
            }
        }
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<DirFile> {
        let file = fs::OpenOptions::new().read(true).write(true).open(self.path_of(name))?;
        Ok(DirFile { file })
    }

    fn create(&self, name: &str, len: u64) -> io::Result<DirFile> {
        let file = fs::OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(self.path_of(name))?;

        // The zeros are really written, rather than just allocated. Otherwise, each later sync
        // would also have to update the file system's metadata, which doubles its latency.
        let mut at = 0;
        while at < len {
            let step = (len - at).min(ZEROS.len() as u64);
            file.write_all_at(&ZEROS[..step as usize], at)?;
            at += step;
        }
        Ok(DirFile { file })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path_of(from), self.path_of(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path_of(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.dir.sync_all()
    }

    fn describe(&self) -> String {
        self.path.display().to_string()
    }
}

/// An open file of [`DirFiles`].
#[derive(Debug)]
pub struct DirFile {
    file: fs::File,
}

impl File for DirFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn conforms() {
        let mut kept = Vec::new();
        super::super::files_conformance(|| {
            let dir = tempfile::tempdir().expect("a scratch directory");
            let files = DirFiles::open(dir.path().join("log")).expect("opens");
            kept.push(dir);
            files
        });
    }

    #[test]
    fn files_and_directory_are_private() {
        let scratch = tempfile::tempdir().expect("a scratch directory");
        let path = scratch.path().join("log");
        let files = DirFiles::open(&path).expect("opens");
        files.create("one", 10).expect("creates");
        let mode = |path: &Path| fs::metadata(path).expect("exists").permissions().mode() & 0o777;
        assert_eq!(mode(&path), 0o700);
        assert_eq!(mode(&path.join("one")), 0o600);
    }

    #[test]
    fn a_file_instead_of_the_directory_is_an_error() {
        let scratch = tempfile::tempdir().expect("a scratch directory");
        let path = scratch.path().join("log");
        fs::write(&path, b"x").expect("writes");
        assert!(DirFiles::open(&path).is_err());
    }
}
