//! Components without I/O: codec, consensus and watches.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion, Throughput, criterion_group};
use raft_kv::KeyRange;
use raft_kv_benches::pair::Pair;
use raft_kv_benches::{data, hot_paths};
use raft_kv_consensus::raft::PeerMessage;
use raft_kv_store::EntryData;
use raft_kv_store::watch::WatchPoll;
use raft_kv_types::codec::Wire;

fn codec(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("codec of a put");
    let encoded = data::proposals(0, 1);
    let decoded = EntryData::from_bytes(encoded.clone()).unwrap();
    group.throughput(Throughput::Bytes(encoded.len() as u64));
    group.bench_function("encode", |bencher| bencher.iter(|| black_box(&decoded).to_bytes()));
    group.bench_function("decode", |bencher| {
        bencher.iter(|| EntryData::from_bytes(black_box(encoded.clone())).unwrap());
    });
    group.finish();
}

fn consensus(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("consensus");
    let entry = data::proposals(0, 16);
    let messages = Pair::new().propose(entry.clone());
    let append =
        messages.into_iter().find(|message| message.entry_count() > 0).expect("an append was sent");
    let encoded = append.to_bytes();

    group.bench_function("encode an append of 16 puts", |bencher| {
        bencher.iter(|| append.to_bytes())
    });
    group.bench_function("decode an append of 16 puts", |bencher| {
        bencher.iter(|| PeerMessage::from_bytes(black_box(encoded.clone())).unwrap());
    });

    group.bench_function("replicate an entry of 16 puts to two members and commit it", |bencher| {
        let mut pair = Pair::new();
        let before = pair.committed();
        bencher.iter(|| pair.propose(entry.clone()));
        assert!(pair.committed() > before);
    });
    group.finish();
}

fn watch(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("watch: publish and deliver a put");
    for (name, watchers, range) in [
        ("1 watcher of all", 1, KeyRange::all()),
        ("1000 watchers of all", 1000, KeyRange::all()),
        ("1000 watchers of other keys", 1000, KeyRange::prefix("other/")),
    ] {
        group.bench_function(BenchmarkId::from_parameter(name), |bencher| {
            let mut hub = hot_paths::watched_hub(watchers, &range);
            let mut revision = 1;
            bencher.iter(|| {
                revision += 1;
                for id in hub.publish(vec![data::change(revision)]) {
                    while hub.poll(id, usize::MAX) != WatchPoll::Idle {}
                }
            });
        });
    }
    group.finish();
}

criterion_group! { name = parts; config = crate::short(); targets = codec, consensus, watch }
