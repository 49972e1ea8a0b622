//! Decides whether an argument of `backup` is a path, a URL or a standard stream.

use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::path::Path;

use raft_kv::backups::{BackupStream, Location};

use crate::failure::Failure;
use crate::secret::BACKUP_KEY;
use crate::standard_stream::is_standard_stream;

/// The location to write a backup to.
pub fn destination(argument: &Path) -> Result<Location, Failure> {
    if is_standard_stream(argument) {
        return stream("standard output", &io::stdout(), "> FILE");
    }
    location(argument)
}

/// The location to read a backup from. `key_file` is the option that names its key.
pub fn source(argument: &Path, key_file: Option<&Path>) -> Result<Location, Failure> {
    if !is_standard_stream(argument) {
        return location(argument);
    }

    if BACKUP_KEY.file(key_file).as_deref() == Some(argument) {
        return Err(Failure::usage(format!(
            "the backup and its key cannot both come from standard input; pass the key in a file, \
             or in the environment variable {}",
            BACKUP_KEY.variable
        )));
    }
    stream("standard input", &io::stdin(), "< FILE")
}

fn stream(name: &str, stream: &impl AsFd, redirection: &str) -> Result<Location, Failure> {
    if stream.as_fd().is_terminal() {
        return Err(Failure::usage(format!(
            "{name} is a terminal, but a backup is binary data; add `{redirection}`, and omit -t if \
             you use docker or kubectl"
        )));
    }

    let file = stream.as_fd().try_clone_to_owned();
    let file = file.map_err(|error| Failure::usage(format!("cannot use {name}: {error}")))?;
    Ok(Location::Stream(BackupStream::new(name, file)))
}

/// The location of a path or a URL. Makes no request.
pub fn location(argument: &Path) -> Result<Location, Failure> {
    if is_standard_stream(argument) {
        return Err(Failure::usage("this command cannot use `-`; name a file or a directory"));
    }

    let is_scheme =
        |text: &str| !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric());
    let url = argument.to_str().and_then(|text| text.split_once("://"));
    match url.filter(|(scheme, _)| is_scheme(scheme)) {
        None => Ok(argument.into()),
        #[cfg(feature = "cloud-storage")]
        Some((scheme, rest)) => super::object_storage::object(scheme, rest),
        #[cfg(not(feature = "cloud-storage"))]
        Some(_) => Err(Failure::missing_feature("cloud-storage")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_never_taken_for_a_path() {
        for path in ["nightly.rkb", "/backup/s3:/a", "./s3://bucket/a"] {
            assert_eq!(location(Path::new(path)), Ok(path.into()));
        }
        location(Path::new("ftp://bucket/a")).unwrap_err();
    }
}
