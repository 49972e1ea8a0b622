//! The pending writes of a batch, layered on top of the store. Later commands see the writes of
//! earlier commands in the same batch, and a rejected command can be reverted.
//!
//! It never writes to the store; the state machine does that once for the whole batch.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::{Bytes, BytesMut};
use raft_kv_types::Revision;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::StorageFailure;

use crate::archive::records::is_archived;
use crate::job::unstaged_view;
use crate::tables::format::MAX_INLINE_BYTES;
use crate::tables::{Pairs, StateBatch, StateView, Table, with_changes};

/// The initial size of the buffer for records, in bytes. It is enough for every version of a key.
const RECORD_BYTES: usize = 2 * MAX_INLINE_BYTES;

type Pending = BTreeMap<Bytes, Option<Bytes>>;

/// Pending writes over a frozen view.
pub struct Overlay<'a> {
    layers: Layers<'a>,
    /// The staged revision of a running rollback, whose changes reads must not see.
    pub hidden_revision: Option<Revision>,
    /// The pending value before each write since [`begin`](Self::begin), oldest first.
    undo: Vec<(Table, Bytes, Option<Option<Bytes>>)>,
    /// A scratch buffer for encoding records, so that each record needs only a single allocation.
    buffer: BytesMut,
    /// The archived records that were written since they were last [taken](Self::take_archived).
    archived: Vec<(Table, Bytes)>,
}

/// The pending writes and the view below them, with nothing hidden.
struct Layers<'a> {
    base: &'a dyn StateView,
    pending: [Pending; Table::ALL.len()],
}

impl<'a> Overlay<'a> {
    /// Creates an overlay without pending writes.
    pub fn new(base: &'a dyn StateView, hidden_revision: Option<Revision>) -> Self {
        Self {
            layers: Layers { base, pending: Default::default() },
            hidden_revision,
            undo: Vec::new(),
            buffer: BytesMut::with_capacity(RECORD_BYTES),
            archived: Vec::new(),
        }
    }

    /// Starts a section that [`undo`](Self::undo) can revert.
    pub fn begin(&mut self) {
        self.undo.clear();
    }

    /// Reverts all writes since the last [`begin`](Self::begin).
    pub fn undo(&mut self) {
        while let Some((table, key, before)) = self.undo.pop() {
            let pending = &mut self.layers.pending[table as usize];
            match before {
                Some(value) => pending.insert(key, value),
                None => pending.remove(&key),
            };
        }
    }

    /// Sets a value, or removes the key for `None`.
    pub fn write(&mut self, table: Table, key: Bytes, value: Option<Bytes>) {
        // Leases are excluded because every put changes its lease's record, but only the grant and
        // the revocation matter to an archive.
        if table != Table::Lease && is_archived(table, &key) {
            self.archived.push((table, key.clone()));
        }
        let before = self.layers.pending[table as usize].insert(key.clone(), value);
        self.undo.push((table, key, before));
    }

    /// Writes a record.
    pub fn put(&mut self, table: Table, key: impl Into<Bytes>, value: &impl Wire) {
        self.buffer.clear();
        value.encode(&mut self.buffer);
        self.write(table, key.into(), Some(Bytes::copy_from_slice(&self.buffer)));
    }

    /// Removes a record.
    pub fn remove(&mut self, table: Table, key: impl Into<Bytes>) {
        self.write(table, key.into(), None);
    }

    /// Returns the archived records, other than leases, that were written since the last call. This
    /// includes writes that were reverted.
    pub fn take_archived(&mut self) -> Vec<(Table, Bytes)> {
        std::mem::take(&mut self.archived)
    }

    /// The number of pending writes.
    pub fn len(&self) -> usize {
        self.layers.pending.iter().map(Pending::len).sum()
    }

    /// Returns all pending writes, one for each key.
    pub fn into_batch(self) -> StateBatch {
        let mut writes = Vec::with_capacity(self.len());
        for (table, pending) in Table::ALL.into_iter().zip(self.layers.pending) {
            writes.extend(pending.into_iter().map(|(key, value)| (table, key, value)));
        }
        StateBatch { writes }
    }
}

impl StateView for Overlay<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        match self.hidden_revision {
            Some(staged) => unstaged_view::get(&self.layers, staged, table, key),
            None => self.layers.get(table, key),
        }
    }

    fn scan<'b>(&'b self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'b> {
        match self.hidden_revision {
            Some(staged) => unstaged_view::scan(&self.layers, staged, table, (from, to)),
            None => self.layers.scan(table, from, to),
        }
    }
}

impl StateView for Layers<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        match self.pending[table as usize].get(key) {
            Some(value) => Ok(value.clone()),
            None => self.base.get(table, key),
        }
    }

    fn scan<'b>(&'b self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'b> {
        if to.is_some_and(|to| to <= from) {
            return Box::new(std::iter::empty());
        }
        let upper = to.map_or(Bound::Unbounded, Bound::Excluded);
        let pending = self.pending[table as usize].range::<[u8], _>((Bound::Included(from), upper));
        let pending = pending.map(|(key, value)| (key.clone(), value.clone()));
        with_changes(self.base.scan(table, from, to), pending)
    }
}
