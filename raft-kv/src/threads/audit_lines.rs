//! Writes the audit lines of applied entries. When the log is replayed after a restart, lines that
//! were already written are skipped.
//!
//! A file records the index of the last line. It is written after the lines and is not synced, so a
//! line may be repeated after a power failure. The repeated line has the same index.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use raft_kv_store::AuditEvent;
use raft_kv_types::{Index, NodeId};

/// The name of that file in the data directory.
pub(crate) const AUDITED_FILE: &str = "audited";

pub(super) struct AuditLines {
    file: PathBuf,
    /// The member whose log the index refers to. After a recovery, the directory holds another
    /// member.
    member: NodeId,
    /// The last entry whose lines were written before this start.
    written_before: Index,
}

impl AuditLines {
    /// Reads the file. `log_end` is the last entry in the log. If the file is missing or damaged,
    /// no lines are skipped.
    pub(super) fn new(data_dir: &Path, member: NodeId, log_end: Index) -> Self {
        let file = data_dir.join(AUDITED_FILE);
        let text = fs::read_to_string(&file).unwrap_or_default();
        let index =
            text.strip_prefix(&member.to_string()).and_then(|index| index.trim().parse().ok());
        Self { file, member, written_before: index.filter(|index| *index <= log_end).unwrap_or(0) }
    }

    pub(super) fn write(&self, mut events: Vec<AuditEvent>) {
        events.retain(|event| event.index > self.written_before);
        for AuditEvent { index, action, caller, through, object } in &events {
            // The fields are logged as strings rather than with `%`, because only strings are
            // escaped, and names can contain line breaks.
            let object = Some(object.as_str()).filter(|object| !object.is_empty());
            tracing::info!(target: "audit", action, caller = caller.as_str(), through = through.as_str(), object, index);
        }

        if let Some(last) = events.last()
            && let Err(error) = self.store(last.index)
        {
            tracing::warn!(file = %self.file.display(), %error, "after a crash, audit lines may be repeated");
        }
    }

    /// Records the index of the last line. The text has a fixed length and is overwritten in place,
    /// which works even if the disk is full.
    fn store(&self, index: Index) -> io::Result<()> {
        let mut file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&self.file)?;
        file.write_all(format!("{} {index:020}\n", self.member).as_bytes())
    }
}
