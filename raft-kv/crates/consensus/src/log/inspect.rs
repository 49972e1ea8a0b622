//! Reads a log without modifying it. Unlike opening a log, this does not start a new incarnation,
//! and does not sync, recycle or repair anything. It is meant for tools that show an operator what
//! a member's disk contains.
//!
//! The data that is read may exist only in the page cache, so it must never be acknowledged to a
//! peer.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{CommittedEntry, ConfState, Entry, HardState, Index, SnapshotMeta};

use super::format::{LogIdentity, LogPosition};
use super::open::{OpenDecision, decide, list, merge_marker};
use super::replay::{read_marker, replay};
use super::segments::{MARKER, check_identity, segment_name};
use super::{LogOptions, LogShared, RaftLog, path, sectors};
use crate::files::Files;
use crate::raft::{LogView, committed_entry};

/// Size of the log entries that a recovery applies at once, in bytes.
const RECOVERY_READ_BYTES: u64 = 8 * 1024 * 1024;

/// The content of a log, interpreted by the same rules as in [`RaftLog::open`].
pub struct LogInspection<F: Files> {
    /// `None` if the state is ahead of the log.
    log: Option<RaftLog<F>>,
    state: Index,
    /// The term, the vote, and the last index known to be committed.
    pub hard: HardState,
    /// The last entry acknowledged as durable, according to the marker.
    pub acknowledged: LogPosition,
    /// The last entry in the log or the state.
    pub last: LogPosition,
    /// Whether the log ends before what was acknowledged.
    pub incomplete: bool,
}

/// A location in the files of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogOffset {
    /// The name of the segment.
    pub file: String,
    /// The offset in bytes.
    pub offset: u64,
}

impl<F: Files> std::fmt::Debug for LogInspection<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogInspection")
            .field("last", &self.last)
            .field("incomplete", &self.incomplete)
            .finish_non_exhaustive()
    }
}

impl<F: Files> RaftLog<F> {
    /// Returns the position at which the log's records end. Any changed byte before this position
    /// is corruption. The sectors after it may contain stale data or part of an interrupted write,
    /// which is harmless.
    ///
    /// # Errors
    /// The log is damaged, unreadable, of another version, or ends before its marker.
    pub fn end(files: &F) -> Result<LogOffset, StorageFailure> {
        let names = files
            .list()
            .map_err(|e| StorageFailure::io(files.describe(), "listing the directory", &e))?;
        let (_, marker) = read_marker(files)?;
        let replayed = replay(files, &LogOptions::default(), &marker, &names)?;

        match replayed.tail {
            Some(tail) if replayed.reached => Ok(LogOffset {
                file: segment_name(tail.sequence),
                offset: sectors::file_offset(tail.offset),
            }),
            _ => Err(StorageFailure::damaged(
                path(files, MARKER),
                "the log ends before the position in the marker",
            )),
        }
    }

    /// Reads a log. `state` is the last entry in the flushed state, as for [`open`](Self::open).
    ///
    /// # Errors
    /// The log is damaged or unreadable, or belongs to another member.
    pub fn inspect(
        files: F,
        options: LogOptions,
        identity: LogIdentity,
        state: &SnapshotMeta,
    ) -> Result<LogInspection<F>, StorageFailure> {
        let shared = LogShared::new(files);
        let names = list(&shared)?;
        let (_, marker) = read_marker(&shared.files)?;
        check_identity(&shared.files, MARKER, marker.identity, identity)?;

        let mut replayed = replay(&shared.files, &options, &marker, &names)?;
        merge_marker(&shared, &marker, &mut replayed)?;
        let decision = decide(&shared, &replayed, state)?;

        let at_state = LogPosition { term: state.term, index: state.index };
        let mut hard = replayed.hard;
        hard.commit = hard.commit.max(state.index);
        hard.term = hard.term.max(state.term);

        let continues_state = matches!(decision, OpenDecision::Keep | OpenDecision::Incomplete)
            && replayed.slots.len() as u64 + replayed.boundary.index >= state.index;
        let last = if continues_state { replayed.end } else { at_state };
        let tail = if continues_state { replayed.tail } else { None };
        let log = tail.map(|tail| {
            Self::found(shared.clone(), options, identity, marker.counter + 1, replayed, tail)
        });

        let acknowledged = marker.acked;
        let incomplete = decision == OpenDecision::Incomplete;
        Ok(LogInspection { log, state: state.index, hard, acknowledged, last, incomplete })
    }
}

impl<F: Files> LogInspection<F> {
    /// Creates the result for a log that cannot be read, as if it contained no entries after the
    /// state.
    pub fn discarded(state: &SnapshotMeta) -> Self {
        let last = LogPosition { term: state.term, index: state.index };
        let hard = HardState { term: state.term, commit: state.index, ..HardState::default() };
        Self { log: None, state: state.index, hard, acknowledged: last, last, incomplete: false }
    }

    /// Returns the entries that start at index `from`, which must be after the state. The result
    /// contains as many entries as fit into `max_bytes`, but at least one. It is empty at the end
    /// of the log.
    ///
    /// # Errors
    /// An entry is damaged or can't be read.
    pub fn entries(&self, from: Index, max_bytes: u64) -> Result<Vec<Entry>, StorageFailure> {
        assert!(from > self.state, "entries in the state are not read from the log");
        match &self.log {
            Some(log) if from <= self.last.index => {
                log.entries(from, self.last.index + 1, max_bytes)
            }
            _ => Ok(Vec::new()),
        }
    }

    /// Returns the next [`entries`](Self::entries) as if they were committed. `conf` must be the
    /// configuration before these entries, and is updated to the configuration after them.
    ///
    /// # Errors
    /// An entry is damaged or can't be read.
    pub fn committed_entries(
        &self,
        from: Index,
        conf: &mut ConfState,
    ) -> Result<Vec<CommittedEntry>, StorageFailure> {
        let entries = self.entries(from, RECOVERY_READ_BYTES)?;
        let committed: Result<_, _> =
            entries.iter().map(|entry| committed_entry(entry, conf)).collect();
        committed.map_err(|error| StorageFailure::damaged("raft log", error.to_string()))
    }
}
