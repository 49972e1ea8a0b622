//! A hash of the whole logical state and a checksum of the keys up to a revision, for comparing
//! members with each other.
//!
//! Neither depends on local differences, such as which compacted versions a member has already
//! removed, or how entries were grouped into batches.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Revision, SnapshotMeta};

use crate::history::points::{pinned, pins};
use crate::tables::format::{
    StoredValue, SupersededVersion, VersionRecord, decode, load_meta, log_key, meta, past_key,
    split_past, unescape,
};
use crate::tables::{StateView, Table};

/// The tables from which each member removes compacted versions at its own pace. All others are
/// hashed whole.
const VERSION_TABLES: [Table; 5] =
    [Table::Live, Table::Past, Table::Values, Table::Log, Table::Changed];
/// The records of [`Table::Meta`] whose bytes may differ between members. All others are hashed.
const LOCAL_RECORDS: [&[u8]; 3] = [meta::APPLIED, meta::COLLECTED, meta::ERASE_TO];

/// Computes the hash of the state after the last applied entry. Members with the same applied index
/// have the same hash.
///
/// The upper half of the hash covers the keys, and the lower half covers everything else. It
/// includes the changes that a job has staged. Computing it reads the whole store.
pub fn hash(view: &dyn StateView) -> Result<u64, StorageFailure> {
    let revision: Revision = load_meta(view, meta::REVISION)?;
    let compacted: Revision = load_meta(view, meta::COMPACTED)?;
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    let pins = pins(view)?;

    let mut keys = ChecksumBuilder::default();
    keys.add(&revision.to_le_bytes());
    keys.add(&compacted.to_le_bytes());
    for pair in view.scan(Table::Live, b"", None) {
        let (key, value) = pair?;
        keys.add(&key);
        keys.add(&value);
        add_value(view, &key, &decode(Table::Live, value)?, &mut keys)?;
    }

    for pair in view.scan(Table::Past, b"", None) {
        let (key, value) = pair?;
        let past: SupersededVersion = decode(Table::Past, value.clone())?;
        let name = unescape(&split_past(&key)?.0)?;
        if past.end > compacted || pinned(&pins.of(&name), past.stored.mod_revision, past.end) {
            keys.add(&key);
            keys.add(&value);
            add_value(view, &name, &past.stored, &mut keys)?;
        }
    }
    add_table(view, Table::Log, &log_key(compacted.max(0), 0), &mut keys)?;

    let mut rest = ChecksumBuilder::default();
    rest.add(&applied.index.to_le_bytes());
    rest.add(&applied.term.to_le_bytes());
    for table in Table::ALL.into_iter().filter(|table| !VERSION_TABLES.contains(table)) {
        add_table(view, table, b"", &mut rest)?;
    }

    Ok(u64::from(keys.total()) << 32 | u64::from(rest.total()))
}

/// Computes a CRC-32C checksum over all versions that are readable at some revision from
/// `compacted` to `revision`. Versions are ordered by key, the newest first, and include the
/// revision that ended them if that is not after `revision`.
///
/// Which table contains a version depends on how many entries the member has applied, so both
/// tables are merged. Versions that were superseded at or before `compacted` may have been removed,
/// and are skipped.
pub fn keys(
    view: &dyn StateView,
    revision: Revision,
    compacted: Revision,
) -> Result<u32, StorageFailure> {
    let live = view.scan(Table::Live, b"", None).map(|pair| {
        let (key, value) = pair?;
        let stored: VersionRecord = decode(Table::Live, value)?;
        Ok::<_, StorageFailure>((past_key(&key, stored.mod_revision), 0, stored))
    });
    let past = view.scan(Table::Past, b"", None).map(|pair| {
        let (key, value) = pair?;
        let past: SupersededVersion = decode(Table::Past, value)?;
        Ok::<_, StorageFailure>((key, past.end, past.stored))
    });

    let mut live = live.peekable();
    let mut past = past.peekable();
    let mut sum = ChecksumBuilder::default();
    loop {
        let first = match (live.peek(), past.peek()) {
            (Some(Ok((newest, ..))), Some(Ok((older, ..)))) if newest < older => live.next(),
            (Some(Err(_)), _) | (_, None) => live.next(),
            _ => past.next(),
        };
        let Some(first) = first else { return Ok(sum.total()) };

        let (key, end, stored) = first?;
        let is_compacted = end != 0 && end <= compacted;
        if is_compacted || stored.mod_revision > revision {
            continue;
        }

        let end = if end <= revision { end } else { 0 };
        sum.add(&key);
        for number in
            [stored.create_revision, stored.mod_revision, stored.version, stored.lease, end]
        {
            sum.add(&number.to_le_bytes());
        }
        sum.add(&stored.value(view, &unescape(&split_past(&key)?.0)?)?);
    }
}

/// Adds a value that is stored separately from its record.
fn add_value(
    view: &dyn StateView,
    key: &[u8],
    stored: &VersionRecord,
    sum: &mut ChecksumBuilder,
) -> Result<(), StorageFailure> {
    if let StoredValue::Separate(_) = stored.value {
        sum.add(&stored.value(view, key)?);
    }
    Ok(())
}

fn add_table(
    view: &dyn StateView,
    table: Table,
    from: &[u8],
    sum: &mut ChecksumBuilder,
) -> Result<(), StorageFailure> {
    for pair in view.scan(table, from, None) {
        let (key, value) = pair?;
        if table != Table::Meta || !LOCAL_RECORDS.contains(&&key[..]) {
            sum.add(&key);
            sum.add(&value);
        }
    }
    Ok(())
}

/// The buffer size in bytes. A few CRC calls with a lot of data are faster than many calls with a
/// little.
const BUFFER_BYTES: usize = 4096;

/// A CRC-32C checksum over several parts. Each part is prefixed with its length, so that splitting
/// the same bytes differently gives a different checksum.
#[derive(Default)]
struct ChecksumBuilder {
    crc: u32,
    held: Vec<u8>,
}

impl ChecksumBuilder {
    fn add(&mut self, part: &[u8]) {
        self.held.extend_from_slice(&(part.len() as u64).to_le_bytes());
        self.held.extend_from_slice(part);
        if self.held.len() >= BUFFER_BYTES {
            self.settle();
        }
    }

    fn settle(&mut self) {
        self.crc = crc32c::crc32c_append(self.crc, &self.held);
        self.held.clear();
    }

    fn total(mut self) -> u32 {
        self.settle();
        self.crc
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_kind_of_record_is_hashed() {
        use crate::{StateBatch, StateStore};

        let bench = crate::bench::Bench::new();
        for table in [Table::Meta, Table::Trust, Table::Members] {
            let before = bench.hash();
            let writes = vec![(table, "new kind".into(), Some("value".into()))];
            bench.machine.store().write(StateBatch { writes }).unwrap();
            assert_ne!(bench.hash(), before, "{table:?}");
        }
    }

    #[test]
    fn a_sum_is_that_of_all_bytes_however_they_are_gathered() {
        let parts = [
            vec![1; 3],
            Vec::new(),
            vec![2; BUFFER_BYTES],
            vec![3; 5],
            vec![4; 3 * BUFFER_BYTES],
            vec![5; 1],
        ];
        let (mut sum, mut all) = (ChecksumBuilder::default(), Vec::new());
        for part in parts {
            sum.add(&part);
            all.extend((part.len() as u64).to_le_bytes());
            all.extend(part);
        }
        assert_eq!(sum.total(), crc32c::crc32c(&all));
    }
}
