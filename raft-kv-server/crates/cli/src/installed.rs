//! The system service that the packages install.
//!
//! Commands read the service's configuration file by default, so that they act on the same member.
//! They also avoid creating files that the service could not read.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use toml::de::DeTable;

use crate::failure::Failure;

/// The data directory of a member that is not configured with another one.
pub const DEFAULT_DATA_DIR: &str = "/var/lib/raft-kv";
const INSTALLED_CONFIG: &str = "/etc/raft-kv/raft-kv.toml";
/// The user under which the service runs.
pub const SERVICE_USER: &str = "raft-kv";

/// Returns the data directory of this machine's member, for commands that were not given one.
pub fn default_data_dir() -> PathBuf {
    data_dir_of(Path::new(INSTALLED_CONFIG))
}

/// Returns the installed configuration file, if it exists and applies to a member with the `given`
/// data directory. A member with a different directory is an additional member, which must not
/// inherit the service's addresses.
pub fn config_for(given: Option<&Path>) -> Option<&'static Path> {
    let file = Path::new(INSTALLED_CONFIG);
    applies(file, given).then_some(file)
}

fn applies(file: &Path, given: Option<&Path>) -> bool {
    // Only a file that is certainly missing is skipped. Any other error is reported when it is read.
    let is_missing = file.try_exists().is_ok_and(|exists| !exists);
    !is_missing && given.is_none_or(|given| is_same_dir(given, &data_dir_of(file)))
}

/// Reads only the setting `data-dir`, even if the file has errors elsewhere.
fn data_dir_of(config: &Path) -> PathBuf {
    let text = std::fs::read_to_string(config).unwrap_or_default();
    let (table, _errors) = DeTable::parse_recoverable(&text);

    let setting = table.get_ref().get("data-dir").and_then(|value| value.get_ref().as_str());
    setting.unwrap_or(DEFAULT_DATA_DIR).into()
}

fn is_same_dir(one: &Path, other: &Path) -> bool {
    let resolve = |dir: &Path| dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    resolve(one) == resolve(other)
}

/// Refuses to write as root into a directory that belongs to another user. Only root could read the
/// new files, so that user's service would no longer start.
pub fn reject_root_in(dir: &Path) -> Result<(), Failure> {
    // Other errors of the directory are reported when it is opened.
    let owner = dir.metadata().map_or(0, |found| found.uid());
    if owner == 0 || !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let user = user_name(owner).unwrap_or_else(|| format!("'#{owner}'"));
    Err(Failure::rejected(format!(
        "rejected: {} belongs to the user {user}, who could not read files that root writes there; \
         run this command with `sudo -u {user}`",
        dir.display()
    )))
}

/// Whether `config` is the configuration file of the service.
pub fn is_service_config(config: &Path) -> bool {
    config == Path::new(INSTALLED_CONFIG)
        && local_users().iter().any(|(name, _)| name == SERVICE_USER)
}

/// Returns whether the file at `path` is private to a user other than the service's.
pub fn is_unreadable_for_service(path: &Path) -> bool {
    const READABLE_BY_GROUP_OR_OTHERS: u32 = 0o044;

    path.metadata().is_ok_and(|file| {
        let is_private = file.mode() & READABLE_BY_GROUP_OR_OTHERS == 0;
        is_private && user_name(file.uid()).as_deref() != Some(SERVICE_USER)
    })
}

fn user_name(uid: u32) -> Option<String> {
    local_users().into_iter().find_map(|(name, id)| (id == uid).then_some(name))
}

/// The name and ID of each local user. Each line of /etc/passwd begins with `NAME:PASSWORD:UID:`.
fn local_users() -> Vec<(String, u32)> {
    let parse = |line: &str| {
        let mut fields = line.split(':');
        Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
    };
    std::fs::read_to_string("/etc/passwd").unwrap_or_default().lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_applies_only_to_its_own_data_directory() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("raft-kv.toml");
        assert!(!applies(&file, None));
        assert_eq!(data_dir_of(&file), Path::new(DEFAULT_DATA_DIR));

        // An error in another line must not send commands to the default directory.
        std::fs::write(&file, "data-dir = \"/srv/raft-kv\"\nname = no quotes\n").unwrap();
        assert_eq!(data_dir_of(&file), Path::new("/srv/raft-kv"));
        assert!(applies(&file, None) && applies(&file, Some(Path::new("/srv/raft-kv/"))));
        assert!(!applies(&file, Some(Path::new("other"))));
    }
}
