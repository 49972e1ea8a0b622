//! A cache for the newest large value of each key. A lookup in RocksDB costs several times as much
//! as one here, even if its own cache has the value.
//!
//! The value that a key had at a given revision never changes. A hit is therefore correct in every
//! view, and compactions never need to invalidate the cache.

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use raft_kv_store::tables::{StateBatch, Table, split_value_key};
use raft_kv_types::Revision;
use raft_kv_types::error::StorageFailure;

/// The memory that an entry needs besides its key and value, in bytes.
const ENTRY_OVERHEAD: usize = 192;
/// The typical size of a value. It only determines the number of shards and how many evicted keys
/// are remembered.
const USUAL_VALUE_BYTES: usize = 16 << 10;

#[derive(Clone)]
struct BySize;

impl Weighter<Bytes, (Revision, Bytes)> for BySize {
    fn weight(&self, key: &Bytes, (_, value): &(Revision, Bytes)) -> u64 {
        (key.len() + value.len() + ENTRY_OVERHEAD) as u64
    }
}

/// The cache of one database.
pub(crate) struct ValueCache(Cache<Bytes, (Revision, Bytes), BySize>);

impl ValueCache {
    /// A cache of at most `bytes`, which may be 0.
    pub(crate) fn new(bytes: usize) -> Self {
        Self(Cache::with_weighter(bytes / USUAL_VALUE_BYTES + 1, bytes as u64, BySize))
    }

    /// The size of the cached values, in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.0.weight() as usize
    }

    /// Updates the cache from a batch whose records have their own allocations, which the cache
    /// then shares.
    pub(crate) fn write(&self, batch: &StateBatch) {
        for (_, record, value) in batch.writes.iter().filter(|write| write.0 == Table::Values) {
            let Some((revision, key)) = split_value_key(record) else { continue };
            match value {
                Some(value) => self.0.insert(record.slice_ref(key), (revision, value.clone())),
                None => drop(self.0.remove_if(key, |(cached, _)| *cached == revision)),
            }
        }
    }

    /// Returns the value of a `record` in [`Table::Values`] from the cache if possible, and
    /// otherwise by calling `read`.
    pub(crate) fn get(
        &self,
        record: &[u8],
        read: impl FnOnce() -> Result<Option<Bytes>, StorageFailure>,
    ) -> Result<Option<Bytes>, StorageFailure> {
        let Some((revision, key)) = split_value_key(record) else { return read() };
        match self.0.get(key) {
            Some((cached, value)) if cached == revision => return Ok(Some(value)),
            // Old versions are rarely read twice.
            Some((cached, _)) if cached > revision => return read(),
            _ => {}
        }

        // This may overwrite a newer value that was cached in the meantime, which only costs a
        // miss.
        let value = read()?;
        if let Some(value) = &value {
            self.0.insert(Bytes::copy_from_slice(key), (revision, value.clone()));
        }
        Ok(value)
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_store::tables::value_key;

    use super::*;

    #[test]
    fn it_has_the_newest_version_until_that_is_removed() {
        let cache = ValueCache::new(1 << 20);
        let write = |revision, value: Option<&'static str>| {
            let write = (Table::Values, value_key(b"key", revision), value.map(Bytes::from));
            cache.write(&StateBatch { writes: vec![write] });
        };
        let get = |revision| {
            cache.get(&value_key(b"key", revision), || Ok(Some("read".into()))).unwrap().unwrap()
        };

        write(1, Some("old"));
        write(2, Some("new"));
        assert_eq!([get(1), get(2)], ["read", "new"]);
        write(1, None);
        assert_eq!(get(2), "new");
        write(2, None);
        assert_eq!(get(2), "read");
    }

    #[test]
    fn it_stays_within_its_size() {
        for bytes in [0, 1 << 20] {
            let cache = ValueCache::new(bytes);
            for number in 0..1000_u32 {
                let record = value_key(&number.to_be_bytes(), 1);
                cache.get(&record, || Ok(Some(vec![0; 10_000].into()))).unwrap();
            }
            assert!(cache.0.weight() <= bytes as u64, "{}", cache.0.weight());
        }
    }
}
