//! Implements the `Storage` trait of raft-rs on top of [`LogView`], and converts between its types
//! and ours.
//!
//! raft-rs panics on any storage error that it does not expect. The adapter therefore records the
//! error and returns a harmless value instead. The core then discards everything that has resulted
//! from that value, and reports the error.

use std::cell::RefCell;
use std::collections::BTreeSet;

use raft::{GetEntriesContext, RaftState, Storage, StorageError, eraftpb};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{ConfState, Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta, Term};

use super::LogView;
use crate::limits::MAX_COMMITTED_BYTES;

pub(super) struct StorageAdapter<L> {
    pub(super) log: L,
    initial_hard: HardState,
    initial_conf: ConfState,
    /// The snapshot that can be sent to followers.
    offered: Option<SnapshotMeta>,
    /// The last committed entry that the core has seen.
    seen: Index,
    /// The last membership change up to that entry.
    last_conf_change: Option<Entry>,
    failed: RefCell<Option<StorageFailure>>,
    /// The followers that need a snapshot, but for which none was suitable.
    wanted: RefCell<BTreeSet<NodeId>>,
}

impl<L: LogView> StorageAdapter<L> {
    pub(super) fn new(log: L, hard: HardState, conf: ConfState) -> Self {
        Self {
            log,
            initial_hard: hard,
            initial_conf: conf,
            offered: None,
            seen: 0,
            last_conf_change: None,
            failed: RefCell::new(None),
            wanted: RefCell::default(),
        }
    }

    /// Makes a snapshot available to followers. Ignored if a newer one is available already.
    pub(super) fn offer(&mut self, meta: SnapshotMeta) {
        if self.offered.as_ref().is_none_or(|offered| offered.index <= meta.index) {
            self.offered = Some(meta);
        }
    }

    pub(super) fn withdraw(&mut self) {
        self.offered = None;
    }

    /// Takes note of the next committed entry, so that an election does not have to read it again.
    pub(super) fn note_committed(&mut self, entry: &Entry) {
        self.seen = entry.index;
        if entry.kind == EntryKind::Config {
            self.last_conf_change = Some(entry.clone());
        }
    }

    /// Returns a membership change among the committed entries `low..high`, if there is one. At
    /// most [`MAX_COMMITTED_BYTES`] of the log are in memory at a time.
    fn find_conf_change(&self, low: Index, high: Index) -> Result<Option<Entry>, StorageFailure> {
        if let Some(change) = self.last_conf_change.as_ref().filter(|change| change.index >= low) {
            return Ok(Some(change.clone()));
        }

        let mut next = low.max(self.seen + 1);
        while next < high {
            let entries = self.log.entries(next, high, MAX_COMMITTED_BYTES)?;
            next += entries.len() as Index;
            if let Some(change) = entries.into_iter().find(|entry| entry.kind == EntryKind::Config)
            {
                return Ok(Some(change));
            }
        }
        Ok(None)
    }

    /// The first storage failure, if there was one.
    pub(super) fn failure(&self) -> Option<StorageFailure> {
        self.failed.borrow().clone()
    }

    /// Returns, in ascending order, the followers that have needed a snapshot since the last call
    /// but did not get one.
    pub(super) fn take_wanted(&self) -> Vec<NodeId> {
        std::mem::take(&mut *self.wanted.borrow_mut()).into_iter().collect()
    }

    /// Records `failure` unless there is an earlier one, and returns the first failure.
    pub(super) fn keep(&self, failure: StorageFailure) -> StorageFailure {
        self.failed.borrow_mut().get_or_insert(failure).clone()
    }
}

impl<L: LogView> Storage for StorageAdapter<L> {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState {
            hard_state: hard_to_raft(&self.initial_hard),
            conf_state: conf_to_raft(&self.initial_conf),
        })
    }

    fn entries(
        &self,
        low: Index,
        high: Index,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<eraftpb::Entry>> {
        if low < self.log.first_index() {
            return Err(StorageError::Compacted.into());
        }

        let entries = match max_size.into() {
            Some(max_size) => self.log.entries(low, high, max_size),
            // raft-rs reads without a limit only during an election, and only to see whether a
            // membership change is committed but not applied (`hup` and `maybe_commit_by_vote`;
            // tikv/raft-rs#530). The range is the whole backlog, which may not fit into memory.
            // After such a short answer, it skips the entries that are not staged yet. There are
            // none, because a member campaigns only when its whole log is on disk.
            None => self.find_conf_change(low, high).map(Vec::from_iter),
        };
        match entries {
            Ok(entries) => Ok(entries.into_iter().map(entry_to_raft).collect()),
            Err(failure) => {
                self.keep(failure);
                Ok(Vec::new())
            }
        }
    }

    fn term(&self, index: Index) -> raft::Result<Term> {
        match self.log.term(index) {
            Ok(Some(term)) => Ok(term),
            Ok(None) if index < self.log.first_index() => Err(StorageError::Compacted.into()),
            Ok(None) => Err(StorageError::Unavailable.into()),
            Err(failure) => {
                self.keep(failure);
                Ok(0)
            }
        }
    }

    fn first_index(&self) -> raft::Result<Index> {
        Ok(self.log.first_index())
    }

    fn last_index(&self) -> raft::Result<Index> {
        Ok(self.log.last_index())
    }

    fn snapshot(&self, request_index: Index, to: u64) -> raft::Result<eraftpb::Snapshot> {
        // The snapshot must reach up to the log's first entry, or the follower could not continue
        // from it. It must also list the follower as a member, or the follower would discard it.
        let is_suitable = |meta: &&SnapshotMeta| {
            meta.index >= request_index
                && meta.index + 1 >= self.log.first_index()
                && is_in(&meta.conf, NodeId(to))
        };
        match self.offered.as_ref().filter(is_suitable) {
            Some(meta) => Ok(snapshot_to_raft(meta)),
            None => {
                self.wanted.borrow_mut().insert(NodeId(to));
                Err(StorageError::SnapshotTemporarilyUnavailable.into())
            }
        }
    }
}

/// Whether `id` is a member in `conf`.
pub(super) fn is_in(conf: &ConfState, id: NodeId) -> bool {
    conf.votes(id) || conf.learners.contains(&id)
}

fn to_ids(nodes: &[NodeId]) -> Vec<u64> {
    nodes.iter().map(|id| id.0).collect()
}

fn to_nodes(ids: &[u64]) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = ids.iter().map(|id| NodeId(*id)).collect();
    nodes.sort_unstable();
    nodes
}

pub(super) fn conf_to_raft(conf: &ConfState) -> eraftpb::ConfState {
    let mut raw = eraftpb::ConfState::default();
    raw.set_voters(to_ids(&conf.voters));
    raw.set_learners(to_ids(&conf.learners));
    raw
}

pub(super) fn conf_from_raft(raw: &eraftpb::ConfState) -> ConfState {
    ConfState { voters: to_nodes(raw.get_voters()), learners: to_nodes(raw.get_learners()) }
}

pub(super) fn hard_to_raft(hard: &HardState) -> eraftpb::HardState {
    let mut raw = eraftpb::HardState::default();
    raw.set_term(hard.term);
    raw.set_vote(hard.vote.0);
    raw.set_commit(hard.commit);
    raw
}

pub(super) fn hard_from_raft(raw: &eraftpb::HardState) -> HardState {
    HardState { term: raw.get_term(), vote: NodeId(raw.get_vote()), commit: raw.get_commit() }
}

pub(super) fn snapshot_to_raft(meta: &SnapshotMeta) -> eraftpb::Snapshot {
    let mut raw = eraftpb::Snapshot::default();
    let metadata = raw.mut_metadata();
    metadata.set_index(meta.index);
    metadata.set_term(meta.term);
    metadata.set_conf_state(conf_to_raft(&meta.conf));
    raw
}

pub(super) fn snapshot_from_raft(raw: &eraftpb::Snapshot) -> SnapshotMeta {
    let metadata = raw.get_metadata();
    SnapshotMeta {
        index: metadata.get_index(),
        term: metadata.get_term(),
        conf: conf_from_raft(metadata.get_conf_state()),
    }
}

pub(super) fn entry_to_raft(entry: Entry) -> eraftpb::Entry {
    let mut raw = eraftpb::Entry::default();
    raw.set_entry_type(match entry.kind {
        EntryKind::Normal => eraftpb::EntryType::EntryNormal,
        EntryKind::Config => eraftpb::EntryType::EntryConfChangeV2,
    });
    raw.set_index(entry.index);
    raw.set_term(entry.term);
    raw.set_data(entry.data);
    raw.set_context(entry.context);
    raw
}

pub(super) fn entry_from_raft(raw: &eraftpb::Entry) -> Entry {
    Entry {
        index: raw.get_index(),
        term: raw.get_term(),
        kind: match raw.get_entry_type() {
            eraftpb::EntryType::EntryNormal => EntryKind::Normal,
            _ => EntryKind::Config,
        },
        // Cloning `Bytes` shares the buffer instead of copying it.
        data: raw.data.clone(),
        context: raw.context.clone(),
    }
}
