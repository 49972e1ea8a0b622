//! Components that use the disk: the Raft log with its syncs, and the state machine on RocksDB.
//! Data is in `$BENCH_DIR` or a temporary directory, which must be on the disk to be measured.

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group};
use raft_kv::{ClusterId, KeyRange, NodeId, RangeRequest};
use raft_kv_benches::data;
use raft_kv_benches::host::bench_folder;
use raft_kv_consensus::files::FolderFiles;
use raft_kv_consensus::log::{LogIdentity, LogOptions, RaftLog};
use raft_kv_consensus::raft::LogView;
use raft_kv_rocks::state::{StateDb, StateOptions};
use raft_kv_store::{StateMachine, StateStore, read};
use raft_kv_types::{CommittedEntry, HardState, SnapshotMeta};
use tempfile::TempDir;

/// Size of a log entry in bytes.
const ENTRY_BYTES: usize = 300;
/// Number of keys in the store from which a range is read.
const KEYS: u64 = 10_000;
/// Number of entries after which the log is truncated, so that segments are reused.
const CUT: u64 = 20_000;

fn log(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log: append entries of 300 B and sync");
    for batch in [1, 16, 128] {
        group.throughput(Throughput::Elements(batch));
        group.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
            let dir = bench_folder();
            let files = FolderFiles::open(dir.path()).unwrap();
            let identity = LogIdentity { cluster: ClusterId(1), node: NodeId(1) };
            let boundary = SnapshotMeta { index: 1, term: 1, ..SnapshotMeta::default() };
            let hard = HardState { term: 1, commit: 1, ..HardState::default() };
            let (mut log, mut writer) =
                RaftLog::create(files, LogOptions::default(), identity, boundary, hard).unwrap();
            let (mut number, mut cut) = (0, 1);
            let mut next = || {
                number += 1;
                number
            };
            bencher.iter_batched(
                || (),
                |()| {
                    let from = log.last_index() + 1;
                    let entries: Vec<_> =
                        (from..from + batch).map(|index| data::entry(index, ENTRY_BYTES)).collect();
                    let write = log.stage(next(), None, &entries);
                    writer.write(write).unwrap();
                    if log.last_index() > cut + CUT {
                        cut = log.last_index();
                        let meta = SnapshotMeta { index: cut, term: 1, ..SnapshotMeta::default() };
                        let write = log.stage_cut(next(), &meta);
                        writer.write(write).unwrap();
                    }
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn machine(dir: &TempDir) -> StateMachine<StateDb> {
    let state = StateDb::open(&dir.path().join("state"), StateOptions::default()).unwrap();
    StateMachine::create(&state, &data::genesis()).unwrap();
    StateMachine::open(state).unwrap().unwrap()
}

fn apply(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("state machine on RocksDB: apply an entry");
    for puts in [1, 64, 256] {
        group.throughput(Throughput::Elements(puts));
        group.bench_function(BenchmarkId::from_parameter(puts), |bencher| {
            let dir = bench_folder();
            let mut machine = machine(&dir);
            let mut index = 1;
            let entry = || {
                index += 1;
                data::committed(index, index * puts, puts)
            };
            bencher.iter_batched(
                entry,
                |entry: CommittedEntry| machine.apply(vec![entry]).unwrap(),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn range(criterion: &mut Criterion) {
    let dir = bench_folder();
    let mut machine = machine(&dir);
    for index in 0..KEYS / 100 {
        machine.apply(vec![data::committed(index + 2, index * 100, 100)]).unwrap();
    }
    let request = RangeRequest {
        range: KeyRange::span(format!("key/{:012}", KEYS / 2), "key0"),
        limit: 100,
        ..RangeRequest::default()
    };
    criterion.bench_function("state machine on RocksDB: read 100 of 10000 keys", |bencher| {
        bencher.iter(|| {
            let (_, found) = machine.store().view(|view| read::range(view, &request)).unwrap().unwrap();
            assert_eq!(found.kvs.len(), 100);
        });
    });
}

criterion_group! { name = disk; config = crate::short(); targets = log, apply, range }
