//! Benchmarks of the components that use the disk: the Raft log, and the state machine on RocksDB.
//! With the feature `memory`, the state machine is also measured on the simulator's store.
//!
//! The data is stored in `$BENCH_DIR` or in a temporary directory, which must be on the disk that
//! you want to measure.

use std::path::Path;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput, criterion_group};
use raft_kv::{KeyRange, RangeRequest};
use raft_kv_benches::data;
use raft_kv_benches::host::bench_dir;
use raft_kv_benches::hot_paths::{empty_log, machine};
use raft_kv_consensus::raft::LogView;
use raft_kv_store::{StateMachine, StateStore, read};
use raft_kv_types::SnapshotMeta;

/// Size of a log entry in bytes.
const ENTRY_BYTES: usize = 300;
/// Number of keys in the store from which a range is read.
const KEYS: u64 = 10_000;
/// Number of entries after which the log is truncated, so that segments are reused.
const TRUNCATE_INTERVAL: u64 = 20_000;

fn log(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("log: append entries of 300 B and sync");
    for batch in [1, 16, 128] {
        group.throughput(Throughput::Elements(batch));
        group.bench_function(BenchmarkId::from_parameter(batch), |bencher| {
            let dir = bench_dir();
            let (mut log, mut writer) = empty_log(dir.path());
            let (mut number, mut truncated_at) = (0, 1);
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

                    if log.last_index() > truncated_at + TRUNCATE_INTERVAL {
                        truncated_at = log.last_index();
                        let meta = SnapshotMeta {
                            index: truncated_at,
                            term: 1,
                            ..SnapshotMeta::default()
                        };
                        let write = log.stage_truncate(next(), &meta);
                        writer.write(write).unwrap();
                    }
                },
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn apply(criterion: &mut Criterion) {
    apply_on(criterion, "on RocksDB", |dir| machine(dir, 0));
    #[cfg(feature = "memory")]
    apply_on(criterion, "in memory", |_| {
        let store = raft_kv_store::MemoryStore::new();
        StateMachine::create(&store, &data::genesis()).unwrap();
        StateMachine::open(store).unwrap().unwrap()
    });
}

fn apply_on<S: StateStore>(
    criterion: &mut Criterion,
    store: &str,
    open: fn(&Path) -> StateMachine<S>,
) {
    let mut group = criterion.benchmark_group(format!("state machine {store}: apply an entry"));
    for puts in [1, 64, 256] {
        group.throughput(Throughput::Elements(puts));
        group.bench_function(BenchmarkId::from_parameter(puts), |bencher| {
            let dir = bench_dir();
            let mut machine = open(dir.path());
            let mut index = 1;
            let entry = || {
                index += 1;
                data::committed(index, index * puts, puts)
            };

            bencher.iter_batched(
                entry,
                |entry| machine.apply(vec![entry]).unwrap(),
                BatchSize::PerIteration,
            );
        });
    }
    group.finish();
}

fn range(criterion: &mut Criterion) {
    let dir = bench_dir();
    let mut machine = machine(dir.path(), 0);
    for index in 0..KEYS / 100 {
        machine.apply(vec![data::committed(index + 2, index * 100, 100)]).unwrap();
    }

    let request = RangeRequest {
        range: KeyRange::span(data::key(KEYS / 2), "key0"),
        limit: 100,
        ..RangeRequest::default()
    };

    criterion.bench_function("state machine on RocksDB: read 100 of 10000 keys", |bencher| {
        bencher.iter(|| {
            let (_, found) =
                machine.store().view(|view| read::range(view, &request)).unwrap().unwrap();
            assert_eq!(found.kvs.len(), 100);
        });
    });
}

criterion_group! { name = disk; config = crate::short(); targets = log, apply, range }
