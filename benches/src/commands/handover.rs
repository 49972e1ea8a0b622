//! `bench handover`: the effect of a clean stop of the leader on writers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use raft_kv::Client;
use raft_kv_jepsen::cluster::Cluster;
use serde_json::json;
use tokio::task::JoinSet;

use crate::program::ClusterArgs;
use crate::stats::Spread;
use crate::{data, host};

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

pub async fn run(args: Args) -> Result<(), String> {
    let dir = args.cluster.data.folder("handover-")?;
    let before = host::describe();
    let mut cluster = Cluster::start(&args.cluster.bin, dir.path(), 3)?;
    let (mut gaps, mut failed, mut done) = (Vec::new(), Vec::new(), 0);
    for round in 1..=args.rounds {
        let stop = stop_leader(&mut cluster).await?;
        let gap = stop.gap.as_secs_f64();
        eprintln!("handover: stop {round}: gap {gap:.3} s, {} writes failed", stop.failed.len());
        gaps.push(gap);
        done += stop.done;
        failed.extend(stop.failed);
    }
    let gap = Spread::of(&gaps).ok_or("there are no measurements")?;
    println!(
        "{:#}",
        json!({
            "host": before,
            "writes": done,
            "failed_writes": failed.len(),
            "errors": failed,
            "longest_gap_seconds": { "median": gap.median, "worst": gap.max, "all": gaps },
        })
    );
    Ok(())
}

async fn leader(cluster: &Cluster) -> Result<usize, String> {
    let directory = cluster.directory();
    let began = Instant::now();
    while began.elapsed() < LIMIT {
        if let Ok(client) = cluster.connect(&directory.all_from(0)).await
            && let Ok((_, info)) = client.info().await
            && let Some(leader) = info.leader.and_then(|id| directory.find(id))
        {
            return Ok(leader);
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err("there is no leader".to_owned())
}

struct Stop {
    done: u64,
    failed: Vec<String>,
    /// The longest time in which no write succeeded.
    gap: Duration,
}

/// Stops the leader while writers run on all members.
async fn stop_leader(cluster: &mut Cluster) -> Result<Stop, String> {
    let directory = cluster.directory();
    let leader = leader(cluster).await?;
    let over = Arc::new(AtomicBool::new(false));
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = cluster.connect(&directory.all_from(writer % directory.len())).await?;
        writers.spawn(write(client, writer, over.clone()));
    }
    tokio::time::sleep(AROUND).await;
    // Waiting for the process blocks this thread; the writers continue on others.
    let stopped = tokio::task::block_in_place(|| cluster.stop(leader));
    tokio::time::sleep(AROUND).await;
    over.store(true, Ordering::Relaxed);
    let (mut ends, mut failed) = (Vec::new(), Vec::new());
    while let Some(wrote) = writers.join_next().await {
        let (done, errors) = wrote.map_err(|error| error.to_string())?;
        ends.extend(done);
        failed.extend(errors);
    }
    stopped?;
    ends.sort_unstable();
    let gap = ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
    restart(cluster, leader).await?;
    Ok(Stop { done: ends.len() as u64, failed, gap })
}

/// Writes until `over` is set. Returns the times at which writes succeeded, and the errors.
async fn write(client: Client, writer: usize, over: Arc<AtomicBool>) -> (Vec<Instant>, Vec<String>) {
    let (mut ends, mut failed) = (Vec::new(), Vec::new());
    while !over.load(Ordering::Relaxed) {
        match client.put_with(data::put(format!("writer/{writer}"))).await {
            Ok(_) => ends.push(Instant::now()),
            Err(error) => failed.push(error.to_string()),
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    (ends, failed)
}

async fn restart(cluster: &mut Cluster, index: usize) -> Result<(), String> {
    cluster.restart(&[index])?;
    // Gives the member time to catch up before the next round.
    tokio::time::sleep(Duration::from_millis(500)).await;
    Ok(())
}
