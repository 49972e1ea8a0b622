//! The status of a cluster's backups as text, for `status` and the console.

use std::time::SystemTime;

use raft_kv::backups::BackupStatus;

use super::text::relative_time;

/// The age of the last backup, and the state of the archiver if there is one.
pub fn backups_text(backups: &BackupStatus, now: SystemTime) -> String {
    // The members' clocks may be a little ahead of this machine's clock.
    let age = relative_time(backups.last.map(|last| last.min(now)), now);

    match &backups.problem {
        _ if backups.is_overdue(now) => format!("{age}; the archiver is OVERDUE"),
        Some(problem) => format!("{age}; the archiver reports: {problem}"),
        None if backups.due.is_some() => format!("{age}, archived continuously"),
        None => age,
    }
}
