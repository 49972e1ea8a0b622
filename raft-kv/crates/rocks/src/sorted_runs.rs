//! A write buffer for a table that is written often and read rarely: a list of sorted runs, as in a
//! size-tiered LSM tree.
//!
//! Every put adds an old version with a scattered key to [`Table::Past`](raft_kv_store::Table). A
//! tree with a hundred thousand such records does not fit into the CPU cache, so each insertion
//! would wait for memory many times. Here, each batch is instead packed into a run of its own, and
//! runs of a similar size are merged. A merge reads and writes keys sequentially, and never touches
//! the values.
//!
//! In return, a read has to search every run. A full buffer typically has a few dozen, and more if
//! its keys are very long.

use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools;

/// The number of runs that are merged at once. Each tier has runs this many times as large as those
/// of the tier below it.
const MERGE_WIDTH: usize = 8;
/// Runs on this tier, which have at least 4,096 records, are not merged any further. This limits a
/// merge to a few milliseconds, during which no entry is applied.
const TOP_TIER: u32 = 4;
/// This many bytes of keys count as much as one more record when a run's tier is determined.
const KEY_BYTES_PER_RECORD: usize = 256;

/// A key with its value, or with `None` if the key was removed.
pub(crate) type Record<'a> = (&'a [u8], Option<&'a [u8]>);

/// Immutable records with distinct keys, in ascending order.
#[derive(Debug)]
pub(crate) struct Run {
    /// The keys, one after the other.
    keys: Vec<u8>,
    slots: Vec<Slot>,
    /// The values, with one block for each batch. A merged run shares the blocks of its inputs.
    blocks: Vec<Bytes>,
}

/// Where the key and the value of one record are stored in a [`Run`]. The offsets fit into 32 bits,
/// because the sizes of batches and of merges are limited.
#[derive(Clone, Copy, Debug)]
struct Slot {
    /// The end of the key. It begins where the previous key ends.
    key_end: u32,
    value: Option<ValueSpan>,
}

#[derive(Clone, Copy, Debug)]
struct ValueSpan {
    block: u32,
    start: u32,
    end: u32,
}

fn offset(position: usize) -> u32 {
    u32::try_from(position).expect("batches and merges are far smaller than 4 GiB")
}

impl Run {
    /// Copies the writes of a batch into a run. If a key occurs more than once, its last write wins.
    pub(crate) fn pack(mut writes: Vec<(Bytes, Option<Bytes>)>) -> Self {
        // The sort is stable, and takes linear time for the usual batch, which is sorted already.
        writes.sort_by(|(left, _), (right, _)| left.cmp(right));
        writes.dedup_by(|later, earlier| {
            let is_same_key = later.0 == earlier.0;
            if is_same_key {
                earlier.1 = later.1.take();
            }
            is_same_key
        });

        let key_bytes = writes.iter().map(|(key, _)| key.len()).sum();
        let value_bytes = writes.iter().flat_map(|(_, value)| value).map(Bytes::len).sum();
        let mut run = Self::with_capacity(writes.len(), key_bytes);
        let mut block = Vec::with_capacity(value_bytes);

        for (key, value) in &writes {
            let span = value.as_ref().map(|value| {
                let start = offset(block.len());
                block.extend_from_slice(value);
                ValueSpan { block: 0, start, end: offset(block.len()) }
            });
            run.push(key, span);
        }
        run.blocks.push(block.into());
        run
    }

    /// Merges runs, which are ordered from the oldest to the newest.
    pub(crate) fn merge(runs: &[Arc<Self>]) -> Self {
        let records = runs.iter().map(|run| run.slots.len()).sum();
        let key_bytes = runs.iter().map(|run| run.keys.len()).sum();
        let mut merged = Self::with_capacity(records, key_bytes);

        let mut first_blocks = Vec::with_capacity(runs.len());
        for run in runs {
            first_blocks.push(offset(merged.blocks.len()));
            merged.blocks.extend_from_slice(&run.blocks);
        }

        for found in newest_records(runs.iter(), b"", None) {
            let span = found.run.slots[found.position].value;
            let renumber = |span: ValueSpan| ValueSpan {
                block: first_blocks[found.run_number] + span.block,
                ..span
            };
            merged.push(found.key, span.map(renumber));
        }
        merged
    }

    fn with_capacity(records: usize, key_bytes: usize) -> Self {
        Self {
            keys: Vec::with_capacity(key_bytes),
            slots: Vec::with_capacity(records),
            blocks: Vec::new(),
        }
    }

    fn push(&mut self, key: &[u8], value: Option<ValueSpan>) {
        self.keys.extend_from_slice(key);
        self.slots.push(Slot { key_end: offset(self.keys.len()), value });
    }

    fn key(&self, position: usize) -> &[u8] {
        let start = position.checked_sub(1).map_or(0, |previous| self.slots[previous].key_end);
        &self.keys[start as usize..self.slots[position].key_end as usize]
    }

    fn value(&self, position: usize) -> Option<&[u8]> {
        let ValueSpan { block, start, end } = self.slots[position].value?;
        Some(&self.blocks[block as usize][start as usize..end as usize])
    }

    /// Returns the position of the first key that is not below `key`.
    fn seek(&self, key: &[u8]) -> usize {
        let (mut low, mut high) = (0, self.slots.len());
        while low < high {
            let middle = low.midpoint(high);
            if self.key(middle) < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    fn tier(&self) -> u32 {
        let size = self.slots.len() + self.keys.len() / KEY_BYTES_PER_RECORD;
        size.max(1).ilog(MERGE_WIDTH).min(TOP_TIER)
    }
}

/// Runs from the oldest to the newest. A clone shares the runs, and does not see later changes.
#[derive(Clone, Default, Debug)]
pub(crate) struct SortedRuns(Vec<Arc<Run>>);

impl SortedRuns {
    /// Adds the newest run.
    pub(crate) fn push(&mut self, run: Run) {
        self.0.push(Arc::new(run));
    }

    /// Returns the newest runs if it is time to [merge](Run::merge) them. The caller can do that
    /// without holding a lock, and then [replace](Self::replace) them.
    pub(crate) fn due_for_merge(&self) -> Option<Vec<Arc<Run>>> {
        let (newest, older) = self.0.split_last()?;
        let highest_tier = newest.tier().min(TOP_TIER - 1);
        let similar = older.iter().rev().take_while(|run| run.tier() <= highest_tier).count();

        let count = similar + 1;
        (count >= MERGE_WIDTH).then(|| self.0[self.0.len() - count..].to_vec())
    }

    /// Replaces the newest runs with the result of merging them. Does nothing if a flush has taken
    /// them in the meantime.
    pub(crate) fn replace(&mut self, inputs: &[Arc<Run>], merged: Run) {
        let Some(first) = self.0.len().checked_sub(inputs.len()) else { return };
        if self.0[first..].iter().zip(inputs).all(|(run, input)| Arc::ptr_eq(run, input)) {
            self.0.truncate(first);
            self.push(merged);
        }
    }

    /// Returns the newest write of `key`: its value, or `Some(None)` if it was removed.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.0.iter().rev().find_map(|run| {
            let position = run.seek(key);
            (position < run.slots.len() && run.key(position) == key).then(|| run.value(position))
        })
    }

    /// Returns the newest write of each key with `from <= key` and, if given, `key < to`, in
    /// ascending order.
    pub(crate) fn range<'a>(
        &'a self,
        from: &[u8],
        to: Option<&[u8]>,
    ) -> impl Iterator<Item = Record<'a>> + use<'a> {
        newest_records(self.0.iter(), from, to)
            .map(|found| (found.key, found.run.value(found.position)))
    }
}

/// A record in one of several runs.
struct FoundRecord<'a> {
    key: &'a [u8],
    run: &'a Run,
    /// Newer runs have higher numbers.
    run_number: usize,
    position: usize,
}

/// Returns the keys of `runs` within a range in ascending order, each from the newest run that
/// contains it.
fn newest_records<'a>(
    runs: std::slice::Iter<'a, Arc<Run>>,
    from: &[u8],
    to: Option<&[u8]>,
) -> impl Iterator<Item = FoundRecord<'a>> + use<'a> {
    let records_of = |(run_number, run): (usize, &'a Arc<Run>)| {
        let start = run.seek(from);
        // Most runs have no key in a narrow range, which one comparison shows.
        let end = match to {
            None => run.slots.len(),
            Some(to) if start == run.slots.len() || run.key(start) >= to => start,
            Some(to) => run.seek(to),
        };
        (start..end).map(move |position| FoundRecord {
            key: run.key(position),
            run,
            run_number,
            position,
        })
    };
    let comes_first = |left: &FoundRecord, right: &FoundRecord| {
        left.key.cmp(right.key).then(right.run_number.cmp(&left.run_number)).is_lt()
    };

    let sources: Vec<_> = runs.enumerate().map(records_of).collect();
    sources.into_iter().kmerge_by(comes_first).dedup_by(|newer, older| newer.key == older.key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    type Writes = Vec<(Bytes, Option<Bytes>)>;

    /// Adds a batch, and returns the number of records that had to be merged.
    fn write(runs: &mut SortedRuns, writes: Writes) -> usize {
        runs.push(Run::pack(writes));

        let mut merged_records = 0;
        while let Some(inputs) = runs.due_for_merge() {
            let merged = Run::merge(&inputs);
            merged_records += merged.slots.len();
            runs.replace(&inputs, merged);
        }
        merged_records
    }

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(0u8..4, 0..5).prop_map(Bytes::from)
    }

    fn batch() -> impl Strategy<Value = Writes> {
        prop::collection::vec((key(), prop::option::of(key())), 0..12)
    }

    proptest! {
        #[test]
        fn runs_equal_an_ordered_map(
            batches in prop::collection::vec(batch(), 0..80),
            bounds in prop::collection::vec((key(), prop::option::of(key())), 8),
        ) {
            let (mut runs, mut model) = (SortedRuns::default(), BTreeMap::new());
            for writes in batches {
                model.extend(writes.clone());
                write(&mut runs, writes);
            }

            for (from, to) in bounds {
                let is_within = |key: &Bytes| *key >= from && to.as_ref().is_none_or(|to| key < to);
                let expected = model.iter().filter(|(key, _)| is_within(key));
                let expected = Vec::from_iter(expected.map(|(key, value)| (&key[..], value.as_deref())));

                prop_assert_eq!(Vec::from_iter(runs.range(&from, to.as_deref())), expected);
                prop_assert_eq!(runs.get(&from), model.get(&from).map(Option::as_deref));
            }
        }
    }

    #[test]
    fn runs_stay_few_and_merges_stay_small() {
        const RECORDS: u32 = 60_000;
        for batch_sizes in [&[1][..], &[50], &[1000], &[1, 1, 1, 600], &[1, 70, 5000]] {
            let mut runs = SortedRuns::default();
            let mut keys = (0..RECORDS).map(|number| number.reverse_bits().to_be_bytes().to_vec());

            for size in batch_sizes.iter().cycle() {
                let writes: Writes =
                    keys.by_ref().take(*size).map(|key| (key.into(), None)).collect();
                if writes.is_empty() {
                    break;
                }

                let merged = write(&mut runs, writes);
                assert!(merged < 40_000, "{merged} records were merged with {batch_sizes:?}");
                assert!(runs.0.len() < 50, "{} runs with {batch_sizes:?}", runs.0.len());
            }
        }
    }

    #[test]
    fn a_merge_is_discarded_if_a_flush_has_taken_its_inputs() {
        let run = |key: &'static str| Run::pack(vec![(key.into(), None)]);
        let mut runs = SortedRuns::default();
        for _ in 0..MERGE_WIDTH {
            runs.push(run("flushed"));
        }
        let inputs = runs.due_for_merge().unwrap();

        let mut after_flush = SortedRuns::default();
        for _ in 0..MERGE_WIDTH {
            after_flush.push(run("later"));
        }
        after_flush.replace(&inputs, Run::merge(&inputs));
        assert_eq!(Vec::from_iter(after_flush.range(b"", None)), [(&b"later"[..], None)]);
    }
}
