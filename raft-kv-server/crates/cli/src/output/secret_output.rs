//! The destination of a secret that a command creates or shows: standard output, or the file named
//! by `--out`. Other users cannot read that file at any time.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use crate::args::SecretOutputArgs;
use crate::failure::{Failure, Kind};
use crate::standard_stream::is_standard_stream;

/// The destination of a secret; standard output by default.
#[derive(Default)]
pub struct SecretOutput(Option<PartialFile>);

/// Whether to replace the file for a secret if it already exists.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Overwrite {
    /// The command fails, because the file may be the only copy of another secret.
    Refuse,
    /// The file is replaced.
    Allow,
}

impl Overwrite {
    /// Converts the value of `--force`.
    pub fn if_forced(force: bool) -> Self {
        if force { Self::Allow } else { Self::Refuse }
    }

    /// Fails if `file` exists and may not be replaced.
    pub fn check(self, file: &Path) -> Result<(), Failure> {
        if self == Self::Allow || fs::symlink_metadata(file).is_err() {
            return Ok(());
        }
        Err(Failure::rejected(format!(
            "rejected: {} already exists, and may hold a secret that is still needed; choose \
             another name with --out, or replace it with --force",
            file.display()
        )))
    }
}

/// A file that still has its temporary name. It is removed on drop.
struct PartialFile {
    path: PathBuf,
    partial: PathBuf,
    file: File,
    overwrite: Overwrite,
}

impl SecretOutput {
    /// Prepares the file `out`, or checks standard output if no file is given. Commands call this
    /// before they connect, so that no secret is created that they cannot deliver.
    pub fn open(out: Option<&Path>, overwrite: Overwrite) -> Result<Self, Failure> {
        let Some(path) = out.filter(|path| !is_standard_stream(path)) else {
            return check_standard_output().map(|()| Self::default());
        };

        let file = PartialFile::create(path, overwrite)?;
        overwrite.check(path)?;
        Ok(Self(Some(file)))
    }

    /// Like [`open`](Self::open), with the usual options.
    pub fn from_args(args: &SecretOutputArgs) -> Result<Self, Failure> {
        Self::open(args.out.as_deref(), Overwrite::if_forced(args.force))
    }

    /// Writes the secret to the file. Returns `false` if there is no file, in which case the caller
    /// has to print the secret.
    pub fn write(self, secret: &str) -> Result<bool, Failure> {
        let Some(file) = self.0 else { return Ok(false) };
        file.finish(secret).map_err(|error| {
            let path = file.path.display();
            let why =
                format!("the secret was created, but it cannot be written to {path}: {error}");
            Failure::new(Kind::Unknown, why)
        })?;
        Ok(true)
    }
}

impl PartialFile {
    fn create(path: &Path, overwrite: Overwrite) -> Result<Self, Failure> {
        let fail = |why: String| {
            let path = path.display();
            Failure::rejected(format!("rejected: cannot write to {path}: {why}"))
        };

        // Renaming the file to the name of a device, such as `/dev/stdout`, would replace the
        // device.
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(fail(
                "it is not a regular file; choose another name with --out FILE".into(),
            ));
        }

        let mut partial = path.as_os_str().to_owned();
        partial.push(format!(".{}.part", std::process::id()));
        let partial = PathBuf::from(partial);

        // A file left behind by a killed process is not reused, because another process may have
        // opened it.
        let _ = fs::remove_file(&partial);
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial);
        let file = file.map_err(|error| fail(error.to_string()))?;
        Ok(Self { path: path.to_owned(), partial, file, overwrite })
    }

    /// Writes the content durably, and gives the file its final name.
    fn finish(&self, secret: &str) -> io::Result<()> {
        (&self.file).write_all(format!("{secret}\n").as_bytes())?;
        self.file.sync_all()?;

        // Another command may have saved its own secret here since this one began. Creating the file
        // claims the name atomically, even on file systems without hard links.
        if self.overwrite == Overwrite::Refuse {
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&self.path)?;
        }
        fs::rename(&self.partial, &self.path)?;

        let dir = self.path.parent().filter(|dir| !dir.as_os_str().is_empty());
        File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // After the rename there is nothing to remove.
        let _ = fs::remove_file(&self.partial);
    }
}

/// Rejects standard output if it is a file that other users can read, as is usual after a shell's
/// `>`. Changing the file's mode would be too late, because they may have opened it already.
fn check_standard_output() -> Result<(), Failure> {
    let file = io::stdout().as_fd().try_clone_to_owned().map(File::from);
    let metadata = file.and_then(|file| file.metadata()).map_err(|error| {
        Failure::rejected(format!("rejected: cannot use standard output: {error}"))
    })?;

    if metadata.is_file() && metadata.permissions().mode() & 0o044 != 0 {
        return Err(Failure::usage(
            "standard output is a file that other users can read, and this command prints a \
             secret; write it to a private file with --out FILE",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn secret_file_is_private_from_the_start_and_replaces_an_existing_one_only_on_request() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("token");
        fs::write(&path, "old").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let reader = File::open(&path).unwrap();
        let names = || fs::read_dir(temp_dir.path()).unwrap().count();

        let refusal = SecretOutput::open(Some(&path), Overwrite::Refuse).err().unwrap();
        assert!(refusal.message.contains("--force"), "{refusal}");

        let output = SecretOutput::open(Some(&path), Overwrite::Allow).unwrap();
        assert_eq!(mode(&output.0.as_ref().unwrap().partial), 0o600);
        drop(output);
        assert_eq!(fs::read_to_string(&path).unwrap().as_str(), "old", "nothing was written");
        assert_eq!(names(), 1, "nothing was written");

        assert!(SecretOutput::open(Some(&path), Overwrite::Allow).unwrap().write("new").unwrap());
        assert_eq!(fs::read_to_string(&path).unwrap().as_str(), "new\n");
        assert_eq!(names(), 1);
        assert_eq!(mode(&path), 0o600);
        assert_eq!(
            io::read_to_string(reader).unwrap(),
            "old",
            "a process that had opened the old file"
        );
    }

    #[test]
    fn a_secret_that_another_command_saves_in_the_meantime_is_not_replaced() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("token");

        let output = SecretOutput::open(Some(&path), Overwrite::Refuse).unwrap();
        fs::write(&path, "other").unwrap();

        let failure = output.write("new").unwrap_err();
        assert!(failure.message.contains("File exists"), "{failure}");
        assert_eq!(fs::read_to_string(&path).unwrap(), "other");
    }

    #[test]
    fn unusable_names_are_rejected() {
        let temp_dir = tempfile::tempdir().unwrap();
        let link = temp_dir.path().join("link");
        std::os::unix::fs::symlink("/dev/null", &link).unwrap();
        for path in
            [temp_dir.path(), &link, Path::new("/dev/null"), &temp_dir.path().join("missing/token")]
        {
            let failure = SecretOutput::open(Some(path), Overwrite::Allow).err().unwrap();
            assert!(failure.message.contains(path.to_str().unwrap()), "{failure}");
        }
    }
}
