//! An in-memory implementation of the store for tests and the simulator. A simulated crash loses
//! the writes that were not flushed.
//!
//! It gives no stronger guarantees than RocksDB: after a crash, a prefix of the unflushed batches
//! remains, and the caller chooses its length.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_types::error::StorageFailure;

use super::cow_map::CowMap;
use crate::tables::{Pairs, StateBatch, StateStore, StateView, Table};

/// The tables.
#[derive(Clone, Default, Debug)]
struct Maps {
    tables: [CowMap<Bytes>; Table::ALL.len()],
    /// The size of all keys and values.
    bytes: usize,
}

/// A key that was written, and its previous value.
type UndoRecord = (Table, Bytes, Option<Bytes>);

#[derive(Default, Debug)]
struct Inner {
    /// Shared with the open views and snapshots. Copied if it is written while one of them uses it.
    maps: Arc<Maps>,
    /// The undo log of each batch since the last flush.
    unflushed: Vec<Vec<UndoRecord>>,
}

/// An ordered in-memory store. Clones share the same data.
#[derive(Clone, Default, Debug)]
pub struct MemoryStore(Arc<Mutex<Inner>>);

impl MemoryStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Reverts to the last flush plus the first `keep` batches after it. The remaining data
    /// survives further crashes.
    pub fn crash(&self, keep: usize) {
        let mut inner = self.0.lock();
        let inner = &mut *inner;
        while inner.unflushed.len() > keep {
            let undo = inner.unflushed.pop().expect("the loop condition ensures a batch");
            for (table, key, before) in undo.into_iter().rev() {
                Arc::make_mut(&mut inner.maps).set(table, key, before);
            }
        }
        inner.unflushed.clear();
    }

    /// The size of all records, in bytes.
    pub fn bytes(&self) -> u64 {
        self.0.lock().maps.bytes as u64
    }

    /// The number of batches that a crash could lose.
    pub fn unflushed(&self) -> usize {
        self.0.lock().unflushed.len()
    }

    /// Returns an independent copy whose content counts as flushed.
    pub fn snapshot(&self) -> Self {
        let maps = self.0.lock().maps.clone();
        Self(Arc::new(Mutex::new(Inner { maps, unflushed: Vec::new() })))
    }

    /// Returns an independent copy as it would be after a crash that keeps `keep` batches.
    pub fn after_crash(&self, keep: usize) -> Self {
        let (maps, unflushed) = {
            let inner = self.0.lock();
            (inner.maps.clone(), inner.unflushed.clone())
        };
        let copy = Self(Arc::new(Mutex::new(Inner { maps, unflushed })));
        copy.crash(keep);
        copy
    }

    /// Replaces the content with a copy of `other` and flushes it, like a member that installs a
    /// snapshot.
    pub fn replace(&self, other: &MemoryStore) {
        let maps = other.0.lock().maps.clone();
        *self.0.lock() = Inner { maps, unflushed: Vec::new() };
    }
}

impl Maps {
    fn set(&mut self, table: Table, key: Bytes, value: Option<Bytes>) -> Option<Bytes> {
        let map = &mut self.tables[table as usize];
        let key_bytes = key.len();
        let size =
            |value: &Option<Bytes>| value.as_ref().map_or(0, |value| key_bytes + value.len());

        self.bytes += size(&value);
        let before = match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
        self.bytes -= size(&before);
        before
    }
}

impl StateView for Maps {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        Ok(self.tables[table as usize].get(key).cloned())
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        let pairs = self.tables[table as usize].range(from, to);
        Box::new(pairs.map(|(key, value)| Ok((key.clone(), value.clone()))))
    }
}

impl StateStore for MemoryStore {
    fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R {
        let maps = self.0.lock().maps.clone();
        read(&*maps)
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageFailure> {
        let mut inner = self.0.lock();
        let maps = Arc::make_mut(&mut inner.maps);
        let mut undo = Vec::with_capacity(batch.writes.len());
        for (table, key, value) in batch.writes {
            let before = maps.set(table, key.clone(), value);
            undo.push((table, key, before));
        }
        inner.unflushed.push(undo);
        Ok(())
    }

    fn flush(&self) -> Result<(), StorageFailure> {
        self.0.lock().unflushed.clear();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::conformance::store_conformance;

    #[test]
    fn conforms_whatever_a_crash_keeps() {
        for keep in [0, 1, 3, usize::MAX] {
            store_conformance(MemoryStore::new, |store| {
                store.crash(keep);
                store
            });
        }
    }

    #[test]
    fn snapshot_is_independent_of_the_store() {
        let store = MemoryStore::new();

        let write = |store: &MemoryStore, value: &'static [u8]| {
            let writes =
                vec![(Table::Live, Bytes::from_static(b"k"), Some(Bytes::from_static(value)))];
            store.write(StateBatch { writes }).unwrap();
        };
        let read =
            |store: &MemoryStore| store.view(|view| view.get(Table::Live, b"k").unwrap().unwrap());

        write(&store, b"1");
        let snapshot = store.snapshot();
        write(&store, b"2");

        assert_eq!(read(&snapshot).as_ref(), &b"1"[..]);
        assert_eq!(read(&store).as_ref(), &b"2"[..]);

        snapshot.crash(0);
        assert_eq!(read(&snapshot).as_ref(), b"1");

        let crashed = store.after_crash(0);
        assert_eq!(crashed.view(|view| view.get(Table::Live, b"k").unwrap()), None);
        assert_eq!(crashed.unflushed(), 0);
        assert_eq!(read(&store).as_ref(), &b"2"[..]);

        store.replace(&snapshot);
        assert_eq!(read(&store).as_ref(), b"1");
    }
}
