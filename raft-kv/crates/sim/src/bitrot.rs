//! Damage to the key-value store underneath a member's state: blocks with wrong checksums, and lost
//! files.
//!
//! The simulation behaves like `raft-kv-rocks`. Every read of a block verifies its checksum, and
//! the first failure is permanent. Overwriting a damaged block hides the damage.
//!
//! The underlying [`MemoryStore`] keeps the correct data for the checks. Clients must never receive
//! it in place of damaged data.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_store::MemoryStore;
use raft_kv_store::tables::{Pairs, StateBatch, StateStore, StateView, Table};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

/// Number of records in a damaged block.
const RECORDS_PER_BLOCK: usize = 6;

/// The values that were written to the damaged blocks, by table and key.
type DamagedBlocks = BTreeMap<(usize, Bytes), Bytes>;

#[derive(Default)]
struct Damage {
    blocks: DamagedBlocks,
    failure: Option<StorageFailure>,
}

/// The damage in the store of one host. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Bitrot(Arc<Mutex<Damage>>);

impl Bitrot {
    /// Damages a block or, if `file` is set, loses a file that holds part of a table. Returns
    /// whether there was any data to damage.
    pub(crate) fn damage_some(
        &self,
        store: &MemoryStore,
        file: bool,
        random: &mut ChaCha8Rng,
    ) -> bool {
        let nonempty: Vec<Table> = store.view(|view| {
            let holds = |table: &Table| view.scan(*table, b"", None).next().is_some();
            Table::ALL.into_iter().filter(holds).collect()
        });
        if nonempty.is_empty() {
            return false;
        }

        let table = nonempty[random.random_range(0..nonempty.len())];
        let pairs: Vec<(Bytes, Bytes)> =
            store.view(|view| view.scan(table, b"", None).filter_map(Result::ok).collect());
        let max_records = if file { pairs.len() } else { RECORDS_PER_BLOCK };
        let from = random.random_range(0..pairs.len());
        let hit = &pairs[from..pairs.len().min(from + max_records)];

        let mut damage = self.0.lock();
        for (key, written) in hit {
            damage.blocks.insert((table as usize, key.clone()), written.clone());
        }
        true
    }

    /// The failure, once damage has been found.
    pub(crate) fn failure(&self) -> Option<StorageFailure> {
        self.0.lock().failure.clone()
    }

    /// Whether any of the current data is damaged.
    pub(crate) fn has_damage(&self, store: &MemoryStore) -> bool {
        let damage = self.0.lock();
        !damage.blocks.is_empty()
            && store.view(|view| {
                damage.blocks.iter().any(|((table, key), written)| {
                    let now = view
                        .get(Table::ALL[*table], key)
                        .expect("the in-memory store does not fail");
                    now.as_ref() == Some(written)
                })
            })
    }

    /// Copies the damage, for a copy of the files.
    pub(crate) fn copy(&self) -> Self {
        let blocks = self.0.lock().blocks.clone();
        Self(Arc::new(Mutex::new(Damage { blocks, failure: None })))
    }

    /// Adopts the damage of another store, whose files replace this store's files.
    pub(crate) fn replace(&self, other: &Bitrot) {
        let blocks = other.0.lock().blocks.clone();
        *self.0.lock() = Damage { blocks, failure: None };
    }

    /// Records that the process has exited. The next process has not found any damage yet.
    pub(crate) fn restart(&self) {
        self.0.lock().failure = None;
    }
}

/// A member's store as its process sees it.
#[derive(Clone)]
pub(crate) struct SimStore {
    pub(crate) sound: MemoryStore,
    pub(crate) bitrot: Bitrot,
}

impl SimStore {
    /// Copies the files with their damage.
    pub(crate) fn snapshot(&self) -> Self {
        Self { sound: self.sound.snapshot(), bitrot: self.bitrot.copy() }
    }

    /// Reads all data, as the scrub does.
    pub(crate) fn scrub(&self) -> Result<(), StorageFailure> {
        if self.bitrot.0.lock().blocks.is_empty() {
            return Ok(());
        }
        self.view(|view| {
            Table::ALL.into_iter().try_for_each(|table| {
                view.scan(table, b"", None).try_for_each(|pair| pair.map(drop))
            })
        })
    }
}

struct DamagedView<'a> {
    sound: &'a dyn StateView,
    bitrot: &'a Bitrot,
    blocks: DamagedBlocks,
    failure_before: Option<StorageFailure>,
}

impl DamagedView<'_> {
    fn checked(&self, table: Table, key: &Bytes, value: Bytes) -> Result<Bytes, StorageFailure> {
        match self.blocks.get(&(table as usize, key.clone())) {
            Some(written) if *written == value => {
                let failed =
                    StorageFailure::damaged("state", format!("a block of {table:?} is damaged"));
                Err(self.bitrot.0.lock().failure.get_or_insert(failed).clone())
            }
            _ => Ok(value),
        }
    }
}

impl StateView for DamagedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        if let Some(failed) = &self.failure_before {
            return Err(failed.clone());
        }
        match self.sound.get(table, key)? {
            Some(value) => self.checked(table, &Bytes::copy_from_slice(key), value).map(Some),
            None => Ok(None),
        }
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        if let Some(failed) = self.failure_before.clone() {
            return Box::new(std::iter::once(Err(failed)));
        }
        let pairs = self.sound.scan(table, from, to);
        Box::new(pairs.map(move |pair| {
            let (key, value) = pair?;
            let value = self.checked(table, &key, value)?;
            Ok((key, value))
        }))
    }
}

impl StateStore for SimStore {
    fn view<R>(&self, read: impl FnOnce(&dyn StateView) -> R) -> R {
        let damage = self.bitrot.0.lock();
        if damage.blocks.is_empty() {
            drop(damage);

            return self.sound.view(read);
        }

        let blocks = damage.blocks.clone();
        let failure_before = damage.failure.clone();
        drop(damage);
        self.sound.view(|sound| {
            read(&DamagedView { sound, bitrot: &self.bitrot, blocks, failure_before })
        })
    }

    fn write(&self, batch: StateBatch) -> Result<(), StorageFailure> {
        match self.bitrot.failure() {
            Some(failed) => Err(failed),
            None => self.sound.write(batch),
        }
    }

    fn flush(&self) -> Result<(), StorageFailure> {
        match self.bitrot.failure() {
            Some(failed) => Err(failed),
            None => self.sound.flush(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn store() -> SimStore {
        let store = SimStore { sound: MemoryStore::new(), bitrot: Bitrot::default() };
        write(&store, b"1");
        store
    }

    fn write(store: &SimStore, value: &'static [u8]) {
        let keys: [&'static [u8]; 2] = [b"a", b"b"];
        let one = |key: &'static [u8]| {
            (Table::Live, Bytes::from_static(key), Some(Bytes::from_static(value)))
        };
        store.write(StateBatch { writes: keys.into_iter().map(one).collect() }).unwrap();
    }

    fn damage_some(store: &SimStore) {
        let mut random = ChaCha8Rng::seed_from_u64(1);
        while store.bitrot.0.lock().blocks.len() < 2 {
            assert!(store.bitrot.damage_some(&store.sound, true, &mut random));
        }
    }

    fn get(store: &SimStore, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        store.view(|view| view.get(Table::Live, key))
    }

    #[test]
    fn undamaged_store_conforms() {
        let new = || SimStore { sound: MemoryStore::new(), bitrot: Bitrot::default() };
        raft_kv_store::tables::conformance::store_conformance(new, |store| store);
    }

    #[test]
    fn reading_damage_fails_all_later_reads() {
        let store = store();
        damage_some(&store);
        assert_eq!(get(&store, b"c"), Ok(None));
        assert!(get(&store, b"a").unwrap_err().is_damage);
        assert!(get(&store, b"c").is_err() && store.flush().is_err(), "every later read fails");
        store.bitrot.restart();
        assert!(store.scrub().is_err() && store.bitrot.failure().is_some());
    }

    #[test]
    fn new_data_hides_damage_until_a_crash() {
        let store = store();
        store.flush().unwrap();
        damage_some(&store);
        write(&store, b"2");
        assert!(!store.bitrot.has_damage(&store.sound) && store.scrub().is_ok());
        store.sound.crash(0);
        assert!(store.bitrot.has_damage(&store.sound) && get(&store, b"a").is_err());
        assert!(store.bitrot.copy().has_damage(&store.sound), "copies are damaged too");
    }
}
