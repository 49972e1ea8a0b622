//! `bench handover`: the effect of a clean stop of the leader on writers.

use std::time::Duration;

use raft_kv_jepsen::cluster::Cluster;
use serde_json::json;
use tokio::time::sleep;

use crate::error::Result;
use crate::host;
use crate::load::{Load, LoadResult, put};
use crate::program::{ClusterArgs, print_json};
use crate::stats::Spread;
use crate::wait::retry;

/// Number of writers, spread over all members.
const WRITERS: usize = 12;
/// Time for which writers run before and after the stop.
const AROUND: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(30);

/// Measures the effect of a clean stop of the leader on writers
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How often the leader is stopped
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
}

pub async fn run(args: Args) -> Result {
    let dir = args.cluster.data.folder("handover-")?;
    let before = host::describe();
    let mut cluster = Cluster::start(&args.cluster.bin, dir.path(), 3)?;
    let (mut gaps, mut failed, mut done) = (Vec::new(), Vec::new(), 0);
    for round in 1..=args.rounds {
        let writes = stop_leader(&mut cluster).await?;
        let gap = writes.longest_gap().as_secs_f64();
        eprintln!("handover: stop {round}: gap {gap:.3} s, {} writes failed", writes.failed.len());
        gaps.push(gap);
        done += writes.done.len();
        failed.extend(writes.failed.into_iter().map(|(error, _)| error));
    }
    let gap = Spread::of(&gaps).ok_or("there are no measurements")?;
    print_json(&json!({
        "host": before,
        "writes": done,
        "failed_writes": failed.len(),
        "errors": failed,
        "longest_gap_seconds": { "median": gap.median, "worst": gap.max, "all": gaps },
    }))
}

/// Stops the leader while writers run on all members, and then restarts it.
async fn stop_leader(cluster: &mut Cluster) -> Result<LoadResult> {
    let directory = cluster.directory();
    let find_leader = async || {
        let (_, info) = cluster.connect(&directory.all_from(0)).await?.info().await?;
        Ok(info.leader.and_then(|id| directory.find(id)).ok_or("there is no leader")?)
    };
    let leader = retry(LIMIT, find_leader).await?;
    let mut clients = Vec::new();
    for writer in 0..WRITERS {
        clients.push(cluster.connect(&directory.all_from(writer % directory.len())).await?);
    }
    let writers = Load::start(WRITERS as u64, Duration::from_millis(1), move |writer, _| {
        put(clients[writer as usize].clone(), format!("writer/{writer}"))
    });
    sleep(AROUND).await;
    // Waiting for the process blocks this thread; the writers continue on others.
    tokio::task::block_in_place(|| cluster.stop(leader))?;
    sleep(AROUND).await;
    let writes = writers.stop().await;
    cluster.restart(&[leader])?;
    // Gives the member time to catch up before the next round.
    sleep(Duration::from_millis(500)).await;
    Ok(writes)
}
