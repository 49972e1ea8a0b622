//! `bench catch-up`: a rolling restart over a limited link.
//!
//! One member misses some writes. Shortly after it returns, the next member is killed, so new
//! writes depend on the member that is behind. Each case runs on a new etcd cluster, and then on a
//! new raft-kv cluster. Both use the simulated links of `jepsen/`, which need root.

use std::time::{Duration, Instant};

use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::{PutRequest, RangeRequest};
use raft_kv_jepsen::cluster::DedicatedResources;
use raft_kv_jepsen::link_conditions::LinkConditions;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use crate::compare::clusters::{MEMBERS, Server};
use crate::compare::keys::{LoadMode, fill_with, key, put_request, ready};
use crate::data;
use crate::error::Result;
use crate::load::Load;
use crate::program::ClusterArgs;
use crate::wait::retry;

const VALUE_BYTES: u64 = 4000;
/// The time that the returning member has to connect before the next member is killed.
const HEAD_START: Duration = Duration::from_secs(2);
/// The pause between two linearizable reads.
const READ_PAUSE: Duration = Duration::from_millis(10);
/// Timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time until the cluster accepts writes again.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);

/// Measures how long a member of etcd and of raft-kv takes to catch up over a limited link
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Megabytes of writes that the member misses
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u64).range(1..=2000))]
    megabytes: u64,
    /// Bandwidth of the member's links in Mbit/s
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    mbit: u32,
}

#[derive(Clone, Copy)]
struct Case {
    round_trip: Duration,
    has_reader: bool,
}

struct Outcome {
    /// From the start of the returning member until the first write succeeds.
    time: Duration,
    /// The bytes that the other members have sent to it by then.
    sent_bytes: u64,
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.1} s, {} MB", self.time.as_secs_f64(), self.sent_bytes / 1_000_000)
    }
}

pub async fn run(args: Args) -> Result {
    println!(
        "| round trip | reader | etcd | raft-kv | time relative to etcd |\n|---:|---|---:|---:|---:|"
    );

    for round_trip in [Duration::ZERO, Duration::from_millis(50)] {
        for has_reader in [false, true] {
            let case = Case { round_trip, has_reader };
            let dir = args.cluster.data.temp_dir("catch-up-")?;

            let network = DedicatedResources::NETWORK;
            let etcd = Server::etcd_with(&dir.path().join("etcd"), network)?;
            let etcd = measure(&args, case, etcd).await?;
            let ours =
                Server::raft_kv_with(&args.cluster.bin, &dir.path().join("raft-kv"), network)?;
            let ours = measure(&args, case, ours).await?;

            let reader = if has_reader { "yes" } else { "no" };
            let ratio = ours.time.div_duration_f64(etcd.time);
            println!("| {} ms | {reader} | {etcd} | {ours} | {ratio:.2} |", round_trip.as_millis());
        }
    }
    Ok(())
}

async fn measure(args: &Args, case: Case, mut server: Server) -> Result<Outcome> {
    ready(&server).await?;
    let leader = server.leader().await?;
    let [behind, next] = [1, 2].map(|step| (leader + step) % MEMBERS);
    // From here on, all clients use the leader.
    server.endpoints = vec![server.endpoints.swap_remove(leader)];
    let channel = server.channel(&server.endpoints[0]);

    server.stop(behind)?;
    let values = args.megabytes * 1_000_000 / VALUE_BYTES;
    let put = |number| PutRequest {
        value: data::value_of(VALUE_BYTES as usize),
        ..put_request(key(number))
    };
    fill_with(&server, 0..values, 2, LoadMode::BATCHES, put).await?;

    let link = LinkConditions {
        rate: Some(args.mbit * 125_000),
        delay: case.round_trip / 2,
        ..LinkConditions::default()
    };
    server.network()?.set_conditions_of(behind, link, 0)?;
    let reads = channel.clone();
    let readers = Load::start(case.has_reader.into(), READ_PAUSE, move |_, _| read(reads.clone()));

    let began = Instant::now();
    server.begin_restart(behind)?;
    sleep(HEAD_START).await;
    server.kill(next)?;
    retry(STEP_TIMEOUT, async || write(channel.clone()).await).await?;
    let outcome =
        Outcome { time: began.elapsed(), sent_bytes: server.network()?.bytes_sent_to(behind) };

    readers.stop().await;
    Ok(outcome)
}

async fn read(channel: Channel) -> Result {
    let request = RangeRequest { key: "ready".into(), ..RangeRequest::default() };
    timeout(REQUEST_TIMEOUT, KvClient::new(channel).range(request)).await??;
    Ok(())
}

async fn write(channel: Channel) -> Result {
    timeout(REQUEST_TIMEOUT, KvClient::new(channel).put(put_request(key(0)))).await??;
    Ok(())
}
