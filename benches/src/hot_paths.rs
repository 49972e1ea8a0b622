//! The hot paths that `counts` runs under callgrind, with one function for each.
//!
//! The setup always prepares the same number of rounds, however many are run. The difference
//! between two runs therefore contains only the path itself.

use std::hint::black_box;
use std::path::Path;

use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::{LogIdentity, LogOptions, LogWriter, RaftLog};
use raft_kv_consensus::raft::LogView;
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::watch::{WatchHub, WatchHubOptions, WatchPoll};
use raft_kv_store::{Command, EntryData, StateMachine, StateStore, read};
use raft_kv_types::{
    ClusterId, CommittedEntry, HardState, KeyRange, NodeId, RangeRequest, Revision, SnapshotMeta,
    WatchRequest,
};

use crate::data;
use crate::pair::Pair;

/// The number of rounds to run, and the number that the setup prepares.
#[derive(Clone, Copy, Debug)]
pub struct Rounds {
    /// Rounds to run.
    pub run: usize,
    /// Rounds that the setup prepares.
    pub prepared: usize,
}

/// One hot path.
pub struct HotPath {
    /// Its name in the file of counts.
    pub name: &'static str,
    /// Number of rounds, large enough that other variation between two runs does not matter.
    pub rounds: usize,
    /// Runs the path, with its files in a directory.
    pub run: fn(Rounds, &Path),
}

/// All hot paths, in the order of a write and then a read.
pub const ALL: &[HotPath] = &[
    HotPath { name: "encode an entry of 16 puts", rounds: 2000, run: encode },
    HotPath { name: "decode an entry of 16 puts", rounds: 2000, run: decode },
    HotPath { name: "an entry of 16 puts through two members", rounds: 500, run: consensus },
    HotPath { name: "an entry of 16 puts into the log", rounds: 200, run: log },
    HotPath { name: "apply an entry of 16 new keys", rounds: 100, run: apply_new },
    HotPath { name: "apply an entry of 16 known keys", rounds: 100, run: apply_known },
    HotPath { name: "the same, scattered, read and flushed", rounds: 1000, run: apply_scattered },
    HotPath { name: "the same with a full write buffer", rounds: 3000, run: apply_unflushed },
    HotPath { name: "a put to 100 watchers", rounds: 200, run: watch },
    HotPath { name: "read a key", rounds: 20_000, run: get },
    HotPath { name: "read a key at an old revision", rounds: 5000, run: get_old },
    HotPath { name: "read 100 keys", rounds: 100, run: range },
];

/// Puts in an entry.
pub(crate) const PUTS: u64 = 16;

fn encode(rounds: Rounds, _: &Path) {
    let entry = EntryData::from_bytes(data::proposals(0, PUTS)).expect("it was just made");
    (0..rounds.run).for_each(|_| drop(black_box(black_box(&entry).to_bytes())));
}

fn decode(rounds: Rounds, _: &Path) {
    let entry = data::proposals(0, PUTS);
    for _ in 0..rounds.run {
        black_box(EntryData::from_bytes(black_box(entry.clone())).expect("it was just made"));
    }
}

fn consensus(rounds: Rounds, _: &Path) {
    let entry = data::proposals(0, PUTS);
    let mut pair = Pair::new();
    let before = pair.committed();
    (0..rounds.run).for_each(|_| drop(pair.propose(entry.clone())));
    assert_eq!(pair.committed(), before + rounds.run as u64);
}

/// An empty log that begins after the entry 1, and its writer.
pub fn empty_log(dir: &Path) -> (RaftLog<DirFiles>, LogWriter<DirFiles>) {
    let files = DirFiles::open(dir).expect("the directory exists");
    let identity = LogIdentity { cluster: ClusterId(1), node: NodeId(1) };
    let boundary = SnapshotMeta { index: 1, term: 1, ..SnapshotMeta::default() };
    let hard = HardState { term: 1, commit: 1, ..HardState::default() };
    RaftLog::create(files, LogOptions::default(), identity, boundary, hard)
        .expect("the log can be created")
}

fn log(rounds: Rounds, dir: &Path) {
    let (mut log, mut writer) = empty_log(dir);
    let bytes = data::proposals(0, PUTS).len();
    for number in 1..=rounds.run as u64 {
        let write = log.stage(number, None, &[data::entry(number + 1, bytes)]);
        writer.write(write).expect("the disk works");
    }
}

/// A state machine on RocksDB that has applied `entries` entries, each with new keys.
pub fn machine(dir: &Path, entries: u64) -> StateMachine<StateDb> {
    let state = StateDb::open(dir, StateOptions::default()).expect("the directory exists");
    StateMachine::create(&state, &data::genesis()).expect("the disk works");
    let mut machine =
        StateMachine::open(state).expect("it was just made").expect("it was just made");
    for entry in 0..entries {
        apply(&mut machine, data::committed(entry + 2, entry * PUTS, PUTS));
    }
    machine
}

pub(crate) fn apply(machine: &mut StateMachine<StateDb>, entry: CommittedEntry) {
    black_box(machine.apply(vec![entry]).expect("the disk works"));
}

fn apply_new(rounds: Rounds, dir: &Path) {
    let mut machine = machine(dir, 0);
    let entries: Vec<_> = (0..rounds.prepared as u64)
        .map(|entry| data::committed(entry + 2, entry * PUTS, PUTS))
        .collect();
    entries.into_iter().take(rounds.run).for_each(|entry| apply(&mut machine, entry));
}

fn apply_known(rounds: Rounds, dir: &Path) {
    let key_count = rounds.prepared as u64;
    let mut machine = machine(dir, key_count);
    let again = |entry| data::committed(key_count + entry + 2, entry * PUTS, PUTS);
    let entries: Vec<_> = (0..key_count).map(again).collect();
    entries.into_iter().take(rounds.run).for_each(|entry| apply(&mut machine, entry));
}

/// The number of keys that the paths with scattered puts overwrite.
const SCATTERED_KEYS: u64 = 10_000;

/// Returns a state machine, and `count` entries that overwrite its keys in no particular order.
fn scattered_puts(dir: &Path, count: usize) -> (StateMachine<StateDb>, Vec<CommittedEntry>) {
    let machine = machine(dir, SCATTERED_KEYS / PUTS);
    let first = machine.applied().index + 1;

    let put = |number: u64| Command::Put(data::put(data::key(number * 7919 % SCATTERED_KEYS)));
    let entry = |at: u64| data::commands(first + at, (at * PUTS..(at + 1) * PUTS).map(put));
    (machine, (0..count as u64).map(entry).collect())
}

/// The worst case for the write buffer: a reader always holds the previous state, and flushes are
/// frequent.
fn apply_scattered(rounds: Rounds, dir: &Path) {
    const ENTRIES_PER_FLUSH: usize = 500;
    let (mut machine, entries) = scattered_puts(dir, rounds.prepared);
    let store = machine.store().clone();

    for (at, entry) in entries.into_iter().take(rounds.run).enumerate() {
        if at.is_multiple_of(ENTRIES_PER_FLUSH) {
            store.flush().expect("the disk works");
        }
        store.view(|_| apply(&mut machine, entry));
    }
}

/// A member that only receives puts. The buffer grows to its usual size, and is flushed at the end.
fn apply_unflushed(rounds: Rounds, dir: &Path) {
    let (mut machine, entries) = scattered_puts(dir, rounds.prepared);
    entries.into_iter().take(rounds.run).for_each(|entry| apply(&mut machine, entry));
}

/// A hub at revision 1 with idle watchers of a range.
pub fn watched_hub(watchers: usize, range: &KeyRange) -> WatchHub {
    let mut hub = WatchHub::new(WatchHubOptions::default(), 1);
    for _ in 0..watchers {
        let request = WatchRequest { range: range.clone(), ..WatchRequest::default() };
        let id = hub.add(request).expect("the limit is not reached");
        assert_eq!(hub.poll(id, usize::MAX), WatchPoll::Idle);
    }
    hub
}

fn watch(rounds: Rounds, _: &Path) {
    let mut hub = watched_hub(100, &KeyRange::all());
    let changes: Vec<_> =
        (0..rounds.prepared as i64).map(|number| data::change(number + 2)).collect();
    for change in changes.into_iter().take(rounds.run) {
        for id in hub.publish(vec![change]) {
            while hub.poll(id, usize::MAX) != WatchPoll::Idle {}
        }
    }
}

fn get(rounds: Rounds, dir: &Path) {
    let machine = machine(dir, 100);
    let keys: Vec<_> =
        (0..rounds.prepared).map(|number| format!("key/{:012}", number * 7 % 1600)).collect();
    for key in keys.into_iter().take(rounds.run) {
        read_range(&machine, KeyRange::key(key), 1);
    }
}

/// Reads versions that are still in the write buffer, among about 50,000 other old versions.
fn get_old(rounds: Rounds, dir: &Path) {
    let (mut machine, entries) = scattered_puts(dir, 3000);
    let revision = machine.revision();
    entries.into_iter().for_each(|entry| apply(&mut machine, entry));

    let keys: Vec<_> =
        (0..rounds.prepared as u64).map(|number| data::key(number * 7 % SCATTERED_KEYS)).collect();
    for key in keys.into_iter().take(rounds.run) {
        read_range_at(&machine, KeyRange::key(key), revision, 1);
    }
}

fn range(rounds: Rounds, dir: &Path) {
    let machine = machine(dir, 100);
    for _ in 0..rounds.run {
        read_range(
            &machine,
            KeyRange::span(format!("key/{:012}", 700), format!("key/{:012}", 800)),
            100,
        );
    }
}

fn read_range(machine: &StateMachine<StateDb>, range: KeyRange, keys: usize) {
    read_range_at(machine, range, 0, keys);
}

fn read_range_at(
    machine: &StateMachine<StateDb>,
    range: KeyRange,
    revision: Revision,
    keys: usize,
) {
    let request = RangeRequest { range, revision, ..RangeRequest::default() };
    let result = machine.store().view(|view| read::range(view, &request));
    let (_, result) = result.expect("the disk works").expect("the request is valid");
    assert_eq!(black_box(result).kvs.len(), keys);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_path_runs() {
        for path in ALL {
            let dir = tempfile::tempdir().unwrap();
            (path.run)(Rounds { run: 2, prepared: 3 }, dir.path());
        }
    }
}
