//! `bench slow-member`: what clients lose while members are slow rather than dead. Each fault is
//! injected into a new etcd cluster, and then into a new raft-kv cluster.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, RequestOp, TxnRequest};
use serde::Serialize;
use serde_json::json;
use test_kit::{Signal, inject_into_syncs, send_signal};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::compare::clusters::{MEMBERS, Server};
use crate::compare::keys::{key, put_request, ready};
use crate::error::Result;
use crate::host;
use crate::load::Load;
use crate::program::{ClusterArgs, print_json};
use crate::wait::retry;

/// The number of leases, and their TTL in seconds. Each is renewed once a second.
const LEASES: u64 = 10;
const TTL: i64 = 5;
/// The number of writers. The first writer's timeout is one second, the second writer's is two
/// seconds, and so on.
const WRITERS: u64 = 6;
/// How long a slow member runs, and how long it is then suspended.
const DUTY_CYCLE: (Duration, Duration) = (Duration::from_millis(6), Duration::from_millis(54));
/// Maximum time until the cluster serves again.
const STEP_TIMEOUT: Duration = Duration::from_secs(180);

/// Measures the longest gap between writes and the lost leases while members of etcd and raft-kv
/// are slow
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Seconds for which each fault lasts
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    /// No sync of the leader completes.
    HungDisk,
    /// Each sync of the leader takes 2 s.
    SlowDisk,
    /// Both followers run a tenth of the time while large transactions arrive. Then the leader is
    /// killed.
    SlowFollowers,
}

#[derive(Serialize)]
struct Losses {
    longest_write_gap_seconds: f64,
    leases_lost: u64,
}

pub async fn run(args: Args) -> Result {
    let (before, time) = (host::describe(), Duration::from_secs(args.seconds));
    let mut rows = Vec::new();
    for fault in [Fault::HungDisk, Fault::SlowDisk, Fault::SlowFollowers] {
        eprintln!("slow-member: {fault:?}");
        let dir = args.cluster.data.temp_dir("slow-member-")?;
        let etcd = measure(Server::etcd("etcd", &dir.path().join("etcd"))?, fault, time).await?;
        let ours =
            measure(Server::raft_kv(&args.cluster.bin, &dir.path().join("raft-kv"))?, fault, time)
                .await?;
        rows.push(json!({ "fault": fault, "etcd": etcd, "raft_kv": ours }));
    }

    print_json(
        &json!({ "host": before, "seconds": args.seconds, "leases": LEASES, "faults": rows }),
    )
}

async fn measure(mut server: Server, fault: Fault, time: Duration) -> Result<Losses> {
    ready(&server).await?;
    let leader = server.leader().await?;
    let others = [1, 2].map(|step| (leader + step) % MEMBERS);
    let channels = others.map(|index| server.channel(&server.endpoints[index]));

    for id in 1..=LEASES as i64 {
        LeaseClient::new(channels[0].clone())
            .lease_grant(LeaseGrantRequest { id, ttl: TTL })
            .await?;
    }

    let followers = channels.clone();
    let renewers = Load::start(LEASES, Duration::from_secs(1), move |lease, number| {
        renew(followers[(lease + number) as usize % 2].clone(), lease as i64 + 1)
    });
    let followers = channels.clone();
    let writers = Load::start(WRITERS, Duration::from_millis(10), move |writer, number| {
        write(followers[(writer + number) as usize % 2].clone(), Duration::from_secs(writer + 1))
    });
    sleep(Duration::from_secs(2)).await;

    let pids = server.pids();
    match fault {
        Fault::HungDisk | Fault::SlowDisk => {
            let delay = if matches!(fault, Fault::HungDisk) {
                "delay_enter=1000s"
            } else {
                "delay_enter=2s"
            };
            let _tracer = inject_into_syncs(pids[leader], delay)?;
            sleep(time).await;
        }
        Fault::SlowFollowers => {
            let is_over = AtomicBool::new(false);
            let clients = async {
                let bulk = start_bulk_writes(server.channel(&server.endpoints[leader]));
                sleep(time).await;
                let killed = server.kill(leader);
                bulk.stop().await;
                let served =
                    retry(STEP_TIMEOUT, async || write(channels[0].clone(), STEP_TIMEOUT).await)
                        .await;
                is_over.store(true, Ordering::Relaxed);
                killed.and(served)
            };
            let (slowed, served) =
                tokio::join!(slow_down(others.map(|index| pids[index]), &is_over), clients);
            slowed.and(served)?;
        }
    }

    retry(STEP_TIMEOUT, async || write(channels[0].clone(), STEP_TIMEOUT).await).await?;
    sleep(Duration::from_secs(2)).await;

    let mut leases_lost = 0;
    for id in 1..=LEASES as i64 {
        leases_lost += u64::from(
            retry(STEP_TIMEOUT, async || renew(channels[0].clone(), id).await).await? <= 0,
        );
    }

    renewers.stop().await;
    Ok(Losses {
        longest_write_gap_seconds: writers.stop().await.longest_gap().as_secs_f64(),
        leases_lost,
    })
}

async fn write(channel: Channel, limit: Duration) -> Result {
    timeout(limit, KvClient::new(channel).put(put_request(key(0)))).await??;
    Ok(())
}

/// Renews a lease. Returns its TTL, which is not positive if it has expired.
async fn renew(channel: Channel, id: i64) -> Result<i64> {
    let renewal = async {
        let requests = tokio_stream::once(LeaseKeepAliveRequest { id });
        LeaseClient::new(channel).lease_keep_alive(requests).await?.into_inner().message().await
    };
    Ok(timeout(Duration::from_secs(2), renewal).await??.ok_or("the renewal has no response")?.ttl)
}

/// Starts 16 clients that send transactions of 100 puts.
fn start_bulk_writes(channel: Channel) -> Load {
    Load::start(16, Duration::from_millis(1), move |_, _| {
        let mut client = KvClient::new(channel.clone());
        let first = rand::random_range(0..100_000) * 100;
        let put = |number| RequestOp { request: Some(Op::RequestPut(put_request(key(number)))) };
        let success = (first..first + 100).map(put).collect();
        async move { client.txn(TxnRequest { success, ..TxnRequest::default() }).await }
    })
}

/// Suspends and resumes the processes until `is_over` is set.
async fn slow_down(pids: [u32; 2], is_over: &AtomicBool) -> Result {
    while !is_over.load(Ordering::Relaxed) {
        for (signal, time) in [(Signal::STOP, DUTY_CYCLE.1), (Signal::CONT, DUTY_CYCLE.0)] {
            pids.into_iter().try_for_each(|pid| send_signal(pid, signal))?;
            sleep(time).await;
        }
    }
    Ok(())
}
