//! Creates and opens logs. This is the only place that decides whether a member's log is complete
//! enough for the member to keep voting.
//!
//! The decision depends on how far the chain of valid records extends, and on the last entry in the
//! flushed state. A missing state counts as index 0.
//!
//! | chain of records | flushed state | result |
//! |---|---|---|
//! | reaches the marker | before the boundary | damaged: entries between state and log are missing |
//! | reaches the marker | within the log, same term | ready |
//! | reaches the marker | within the log, higher term than the log's entry there | ready, restarted after the state: a snapshot was installed, and a crash came before the log recorded it |
//! | reaches the marker | within the log, lower term, at an entry that the log knew to be committed | damaged: a committed entry can't be replaced |
//! | reaches the marker | within the log, lower term, at any other entry | ready, restarted: other members committed the entry that replaced the log's, and a crash came before the log had it |
//! | reaches the marker | after the log's end | ready, restarted: same reason |
//! | reaches the marker, and a sector after its end has a broken seal | any | damaged: the sector may have held acknowledged records |
//! | ends before the marker | any | [`OpenedLog::Incomplete`]: more may have been acknowledged since the marker was written |
//! | breaks before the marker, with valid records after the break | any | damaged |
//! | no valid marker | any | damaged |

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{HardState, NodeId, SnapshotMeta};

use super::format::{LogIdentity, LogPosition, MARKER_BYTES, Marker, RecordKind};
use super::replay::{ReplayedLog, read_marker, replay};
use super::segments::{
    MARKER, MARKER_NEW, OpenSegment, SegmentPool, check_identity, segment_name, segment_sequence,
};
use super::view::{LogTail, RaftLog};
use super::writer::LogWriter;
use super::{LogOptions, LogShared};
use crate::files::{File, Files};
use crate::mutation;

/// The result of [`RaftLog::open`].
#[allow(clippy::large_enum_variant)] // Made once for each start of a process.
pub enum OpenedLog<F: Files> {
    /// The log contains everything that this member has acknowledged.
    Ready {
        /// The half that belongs to the Raft thread.
        log: RaftLog<F>,
        /// The half that performs the writes.
        writer: LogWriter<F>,
        /// Whether the log's entries were discarded because the state was ahead of them.
        restarted: bool,
    },
    /// The log ends before the last entry or vote that this member acknowledged. The member must
    /// not vote or acknowledge any more, and must join again under a new ID. Nothing was changed.
    Incomplete {
        /// The last entry that the member acknowledged.
        marker: LogPosition,
        /// The last entry in the log. It equals `marker` if only a vote, a term or a truncation was
        /// lost.
        end: LogPosition,
    },
}

/// Describes for the operator what an [`OpenedLog::Incomplete`] log has lost.
pub fn describe_loss(marker: LogPosition, end: LogPosition) -> String {
    let LogPosition { term, index } = end;
    if end < marker {
        return format!(
            "it ends with entry {index} of term {term}, but this member has acknowledged entry {} \
             of term {}",
            marker.index, marker.term
        );
    }
    format!(
        "it ends with entry {index} of term {term}, but an acknowledged vote, term or truncation \
         after it is missing"
    )
}

impl<F: Files> std::fmt::Debug for OpenedLog<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ready { log, restarted, .. } => {
                f.debug_struct("Ready").field("log", log).field("restarted", restarted).finish()
            }
            Self::Incomplete { marker, end } => {
                f.debug_struct("Incomplete").field("marker", marker).field("end", end).finish()
            }
        }
    }
}

impl<F: Files> RaftLog<F> {
    /// Returns the owner of the log in `files`, or `None` if there is no log or its creation was
    /// interrupted.
    pub fn find(files: &F) -> Result<Option<LogIdentity>, StorageFailure> {
        let names = files
            .list()
            .map_err(|e| StorageFailure::io(files.describe(), "listing the directory", &e))?;
        if !names.iter().any(|name| name == MARKER) {
            return Ok(None);
        }
        read_marker(files).map(|(_, marker)| Some(marker.identity))
    }

    /// Creates a durable log that begins after `boundary`, and removes the leftovers of any
    /// interrupted attempt. For a new cluster, the boundary is index 1 in term 1. For a member that
    /// joins and waits for a snapshot, it is index 0.
    ///
    /// # Panics
    /// If a log already exists; use [`find`](Self::find) to check.
    pub fn create(
        files: F,
        options: LogOptions,
        identity: LogIdentity,
        boundary: SnapshotMeta,
        hard: HardState,
    ) -> Result<(Self, LogWriter<F>), StorageFailure> {
        let shared = LogShared::new(files);
        let names = list(&shared)?;
        assert!(!names.iter().any(|name| name == MARKER), "a log must not replace another one");

        let is_leftover = |name: &&String| *name == MARKER_NEW || segment_sequence(name).is_some();
        for name in names.iter().filter(is_leftover) {
            shared.files.remove(name).map_err(|e| shared.failed(name, "removing it", &e))?;
        }
        // The directory is synced before the names are reused. Otherwise, a crash could bring back
        // a removed file in place of the new one.
        shared.files.sync_dir().map_err(|e| shared.failed("", "syncing the directory", &e))?;

        let failed = |action: &str, e: &std::io::Error| shared.failed(MARKER_NEW, action, e);
        let marker =
            shared.files.create(MARKER_NEW, MARKER_BYTES).map_err(|e| failed("creating it", &e))?;
        marker.sync().map_err(|e| failed("syncing it", &e))?;

        let pool = SegmentPool::new(Arc::clone(&shared), options, identity, 1, &names)?;
        let mut writer =
            LogWriter::new(Arc::clone(&shared), options, identity, pool, None, (marker, 0));
        let mut log = Self::fresh(Arc::clone(&shared), options, identity, 1, 0, hard, boundary);
        log.begin(&mut writer, None)?;

        // The marker's name makes the directory a log, so it comes last.
        shared.files.rename(MARKER_NEW, MARKER).map_err(|e| failed("renaming it", &e))?;
        shared.files.sync_dir().map_err(|e| shared.failed("", "syncing the directory", &e))?;
        Ok((log, writer))
    }

    /// Opens a log that was made by [`create`](Self::create). `state` is the last entry in the
    /// flushed state. The table at the top of this file lists the possible results.
    ///
    /// This writes to the log, unless the result is [`OpenedLog::Incomplete`] or an error.
    pub fn open(
        files: F,
        options: LogOptions,
        identity: LogIdentity,
        state: Option<SnapshotMeta>,
    ) -> Result<OpenedLog<F>, StorageFailure> {
        let shared = LogShared::new(files);
        let names = list(&shared)?;
        let (marker_file, marker) = read_marker(&shared.files)?;
        check_identity(&shared.files, MARKER, marker.identity, identity)?;

        let mut replayed = replay(&shared.files, &options, &marker, &names)?;
        if mutation!(IgnoreMarker) && replayed.tail.is_some() {
            replayed.reached = true;
        }
        merge_marker(&shared, &marker, &mut replayed)?;

        let state = state.unwrap_or_default();
        let decision = decide(&shared, &replayed, &state)?;
        if decision == OpenDecision::Incomplete {
            return Ok(OpenedLog::Incomplete { marker: marker.acked, end: replayed.end });
        }

        // Everything in the state is committed, even if the commit index did not reach the disk.
        replayed.hard.commit = replayed.hard.commit.max(state.index);

        let incarnation = marker.counter + 1;
        let present: Vec<u64> = names.iter().filter_map(|name| segment_sequence(name)).collect();
        let tail = replayed.tail.expect("a log that reaches its marker has an end");
        let restart = raised(replayed.hard, &state);
        let pool = SegmentPool::new(Arc::clone(&shared), options, identity, incarnation, &names)?;
        let mut log =
            Self::found(Arc::clone(&shared), options, identity, incarnation, replayed, tail);

        let (current, pool) = log.settle(&marker, pool, &present)?;
        let marker = (marker_file, marker.counter);
        let mut writer = LogWriter::new(shared, options, identity, pool, Some(current), marker);
        log.begin(&mut writer, (decision == OpenDecision::Restart).then_some((restart, state)))?;
        Ok(OpenedLog::Ready { log, writer, restarted: decision != OpenDecision::Keep })
    }

    /// Creates the in-memory half of a log without entries.
    fn fresh(
        shared: Arc<LogShared<F>>,
        options: LogOptions,
        identity: LogIdentity,
        incarnation: u64,
        last_sequence: u64,
        hard: HardState,
        boundary: SnapshotMeta,
    ) -> Self {
        assert!(options.segment_bytes >= 4096, "a segment must have space for its start record");
        Self {
            shared,
            options,
            identity,
            incarnation,
            hard,
            recorded: hard,
            boundary,
            slots: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            // A tail of length 0 counts as full, so the first record starts a new segment.
            tail: LogTail { sequence: last_sequence, offset: 0, length: 0, salt: 0, chain: 0 },
            oldest: last_sequence + 1,
            begun: VecDeque::new(),
            readers: Mutex::new(BTreeMap::new()),
        }
    }

    /// Creates the in-memory half of a log from the records that were replayed.
    pub(super) fn found(
        shared: Arc<LogShared<F>>,
        options: LogOptions,
        identity: LogIdentity,
        incarnation: u64,
        found: ReplayedLog,
        tail: LogTail,
    ) -> Self {
        let mut log =
            Self::fresh(shared, options, identity, incarnation, 0, found.hard, found.boundary);
        log.recorded = found.recorded;
        log.slots = found.slots;
        log.tail = tail;
        log.oldest = log.needed();
        log.begun =
            found.begun.into_iter().filter(|segment| segment.sequence >= log.oldest).collect();
        log.keep(found.entries.into_iter());
        log
    }

    /// Syncs the segments that were written after the marker, because their content may exist only
    /// in the page cache. Then releases the segments that are no longer needed, and returns the
    /// segment to continue.
    fn settle(
        &self,
        marker: &Marker,
        mut pool: SegmentPool<F>,
        present: &[u64],
    ) -> Result<(OpenSegment<F::File>, SegmentPool<F>), StorageFailure> {
        for sequence in marker.sequence..self.tail.sequence {
            let name = segment_name(sequence);
            let file = self
                .shared
                .files
                .open(&name)
                .map_err(|e| self.shared.failed(&name, "opening it", &e))?;
            file.sync().map_err(|e| self.shared.failed(&name, "syncing it", &e))?;
        }

        let LogTail { sequence, offset, length, salt, .. } = self.tail;
        let current = pool.resume(sequence, length, salt, offset)?;

        // A crash may have interrupted an erasure of released segments, so they are not reused.
        let released: Vec<u64> =
            present.iter().copied().filter(|sequence| *sequence < self.oldest).collect();
        if !released.is_empty() {
            pool.erase(&released)?;
        }
        pool.recycle(present.iter().copied().filter(|later| *later > sequence))?;
        Ok((current, pool))
    }

    /// Writes the first record of a new incarnation. From this record on, the chain of checksums
    /// differs from any chain that a crash has cut off, so the remains of such a chain cannot be
    /// mistaken for valid records.
    fn begin(
        &mut self,
        writer: &mut LogWriter<F>,
        restart: Option<(HardState, SnapshotMeta)>,
    ) -> Result<(), StorageFailure> {
        let mut chunks = Vec::new();
        let last = self.last();
        let incarnation = self.incarnation.to_bytes();
        self.append(&mut chunks, RecordKind::Opened, (last.term, last.index), &[&incarnation]);

        if self.hard != self.recorded {
            self.append_hard(&mut chunks);
        }

        let mut write = self.finish(0, chunks, 0..0);
        if let Some((hard, meta)) = restart {
            use crate::raft::LogView;
            let more = self.stage_snapshot(0, hard, &meta);
            write.chunks.extend(more.chunks);
            write.mark = more.mark;
            write.free = more.free;
            write.erase = more.erase;
        }

        writer.write(write).map(|_| ())
    }
}

pub(super) fn list<F: Files>(shared: &LogShared<F>) -> Result<Vec<String>, StorageFailure> {
    let mut names =
        shared.files.list().map_err(|e| shared.failed("", "listing the directory", &e))?;
    names.sort();
    Ok(names)
}

/// Raises the replayed term and vote to the values in the marker. Normally the log is at least as
/// new as the marker, but a log that is about to be restarted after the state may be older.
pub(super) fn merge_marker<F: Files>(
    shared: &LogShared<F>,
    marker: &Marker,
    found: &mut ReplayedLog,
) -> Result<(), StorageFailure> {
    let hard = &mut found.hard;
    if marker.term > hard.term {
        hard.term = marker.term;
        hard.vote = marker.vote;
    } else if marker.term == hard.term && marker.vote.0 != 0 {
        if hard.vote.0 != 0 && hard.vote != marker.vote {
            let why = format!(
                "it has a vote for {} in term {}, but the log has one for {}",
                marker.vote, hard.term, hard.vote
            );
            return Err(StorageFailure::damaged(shared.path(MARKER), why));
        }
        hard.vote = marker.vote;
    }

    // If the crash came between an entry and the hard state of its term, proceed as if the member
    // had learned of that term without voting in it.
    if found.end.term > hard.term {
        hard.term = found.end.term;
        hard.vote = NodeId(0);
    }
    Ok(())
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OpenDecision {
    /// The log continues the state, and is used as it is.
    Keep,
    /// The state is ahead of the log, so a snapshot record replaces the log's entries.
    Restart,
    /// The log has lost acknowledged records.
    Incomplete,
}

/// Implements the table at the top of this file.
pub(super) fn decide<F: Files>(
    shared: &LogShared<F>,
    found: &ReplayedLog,
    state: &SnapshotMeta,
) -> Result<OpenDecision, StorageFailure> {
    let boundary = &found.boundary;
    if !found.reached {
        return Ok(OpenDecision::Incomplete);
    }

    let damaged = |why: String| Err(StorageFailure::damaged(shared.files.describe(), why));
    if state.index < boundary.index {
        return damaged(format!(
            "the state ends with entry {}, but the log begins with entry {}: the entries in \
             between are missing",
            state.index,
            boundary.index + 1
        ));
    }

    if state.index > found.end.index {
        return Ok(OpenDecision::Restart);
    }

    let term = match state.index - boundary.index {
        0 => boundary.term,
        distance => found.slots[distance as usize - 1].term,
    };
    if state.term == term {
        return Ok(OpenDecision::Keep);
    }
    if state.term < term && found.hard.commit >= state.index {
        return damaged(format!(
            "entry {} has term {} in the state and term {term} in the log, which knew it to be \
             committed",
            state.index, state.term
        ));
    }

    // Entries are applied once a quorum has them, which can be before this disk has them. The
    // state's entry is therefore the committed one, and the log's entries from this index on can
    // never be committed.
    Ok(OpenDecision::Restart)
}

/// The hard state of a log that restarts after `state`.
fn raised(hard: HardState, state: &SnapshotMeta) -> HardState {
    let mut hard = HardState { commit: state.index, ..hard };
    if state.term > hard.term {
        hard.term = state.term;
        hard.vote = NodeId(0);
    }
    hard
}
