//! Rare operations of a running cluster: three members in this process, each request through the
//! first member's client until it is complete. Data is in `$BENCH_DIR` or a temporary directory.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{Criterion, criterion_group};
use raft_kv::certificates::NewRotation;
use raft_kv::history::NewPoint;
use raft_kv::{Client, PutRequest};
use raft_kv_benches::host::bench_folder;
use raft_kv_benches::members;
use tokio::runtime::Runtime;

/// Keys that a rollback changes.
const CHANGED: u64 = 1000;
/// Polling interval while a rotation is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Rotates the CA. Returns when only the new root is trusted and every member has a certificate
/// from it.
async fn rotate(client: &Client) {
    let old = client.ca_status().await.unwrap().digests;
    client.ca_rotate(NewRotation::default().deadline(Duration::ZERO)).await.unwrap();
    loop {
        let now = client.ca_status().await.unwrap();
        if now.rotation.is_none() && now.digests != old {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn both(criterion: &mut Criterion) {
    let (dir, runtime) = (bench_folder(), Runtime::new().expect("the runtime starts"));
    let nodes = runtime.block_on(members::start(dir.path(), 3)).expect("three members start");
    let client = nodes[0].client();
    criterion.bench_function("three members: rotate the CA", |bencher| {
        bencher.iter(|| runtime.block_on(rotate(&client)));
    });
    rollback(criterion, &runtime, client);
    let _ = runtime.block_on(members::shut_down(nodes));
}

async fn change(client: &Client, round: u64) {
    let puts = (0..CHANGED).map(|key| {
        let (key, value) = (format!("key/{key:06}").into(), format!("{round:0256}").into());
        client.put_with(PutRequest { key, value, ..PutRequest::default() })
    });
    futures_util::future::try_join_all(puts).await.unwrap();
}

fn rollback(criterion: &mut Criterion, runtime: &Runtime, client: Client) {
    runtime.block_on(change(&client, 0));
    runtime.block_on(client.point_create("before", NewPoint::default())).unwrap();
    let mut round = 0;
    criterion.bench_function("three members: roll back 1000 changed keys", |bencher| {
        bencher.iter_custom(|times| {
            let mut took = Duration::ZERO;
            for _ in 0..times {
                round += 1;
                runtime.block_on(change(&client, round));
                let began = Instant::now();
                let (_, done) = black_box(runtime.block_on(client.rollback("before", None)).unwrap());
                took += began.elapsed();
                assert_eq!(done.events, CHANGED);
                runtime.block_on(client.point_remove(&done.undo.expect("something differed"))).unwrap();
            }
            took
        });
    });
}

fn settings() -> Criterion {
    Criterion::default()
        .sample_size(10)
        .warm_up_time(Duration::from_secs(1))
        .measurement_time(Duration::from_secs(10))
        .without_plots()
}

criterion_group! { name = cluster; config = settings(); targets = both }
