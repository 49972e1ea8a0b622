//! Measures a cluster that holds many keys: its resources, and its recovery from the loss of a
//! member.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use raft_kv_grpc::endpoints::channel;
use raft_kv_grpc::etcdserverpb::RangeRequest;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use tonic::Status;
use tonic::transport::Channel;

use super::clusters::Server;
use super::keys::{LoadMode, caught_up, fill, key, put_request, ready};
use super::metric::{Metric, Metrics, record_metric};
use crate::error::Result;
use crate::host::disk_written_bytes;

/// Puts per second while loading.
pub const LOAD: Metric = ("load", "puts/s");
/// Bytes written to disk by all members while loading and shortly after.
pub const WRITTEN: Metric = ("disk bytes per put", "bytes");
/// Memory of all members, some time after loading.
pub const RESIDENT: Metric = ("resident memory", "MiB");
/// Time from the restart of a killed follower to its first linearizable read.
pub const RESTART: Metric = ("restart", "s");
/// The time from killing the leader until a write that was sent afterwards succeeds.
pub const FAILOVER: Metric = ("SIGKILL of the leader to the next write", "s");
/// Time from the request to add an empty fourth member until it has caught up.
pub const CATCH_UP: Metric = ("catch-up of an empty member", "s");

/// Clients that load the keys.
const LOADERS: u64 = 512;
/// Pause after loading, in which background work completes before memory is measured.
const REST: Duration = Duration::from_secs(5);
/// Number of measured restarts.
const RESTARTS: usize = 3;
/// etcd rejects a new member until the existing ones have been connected for five seconds.
pub const SETTLED: Duration = Duration::from_secs(8);
/// Interval between new attempts while a cluster does not respond. Earlier attempts continue.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Measures a cluster whose data is on the disk of `dir`. Loads `keys` keys one by one, kills
/// followers, kills the leader `kills` times, and adds an empty member. If `keys` is 0, it only
/// kills the leaders. Values measured before an error stay in `metrics`.
///
/// # Errors
/// The first step that failed.
pub async fn measure(
    cluster: &mut Server,
    dir: &Path,
    keys: u64,
    kills: u64,
    metrics: &mut Metrics,
) -> Result {
    ready(cluster).await?;
    if keys > 0 {
        load(cluster, dir, keys, metrics).await?;
        let mut restarts = Vec::new();
        for _ in 0..RESTARTS {
            restarts.push(restart(cluster).await?.as_secs_f64());
        }
        record_metric(cluster, RESTART, restarts, metrics);
    }

    let mut gaps = Vec::new();
    for _ in 0..kills {
        gaps.push(failover(cluster).await?.as_secs_f64());
    }
    record_metric(cluster, FAILOVER, gaps, metrics);

    if keys > 0 {
        tokio::time::sleep(SETTLED).await;
        let took = catch_up(cluster).await?;
        record_metric(cluster, CATCH_UP, vec![took.as_secs_f64()], metrics);
    }
    Ok(())
}

async fn load(cluster: &Server, dir: &Path, keys: u64, metrics: &mut Metrics) -> Result {
    let written = disk_written_bytes(dir);
    let took = fill(cluster, keys, LOADERS, LoadMode::Puts).await?.total;
    record_metric(cluster, LOAD, vec![keys as f64 / took.as_secs_f64()], metrics);
    tokio::time::sleep(REST).await;

    match (written, disk_written_bytes(dir)) {
        (Ok(before), Ok(after)) => {
            record_metric(
                cluster,
                WRITTEN,
                vec![after.saturating_sub(before) as f64 / keys as f64],
                metrics,
            );
        }
        (Err(why), _) | (_, Err(why)) => {
            eprintln!("compare: can't determine the bytes written to disk: {why}")
        }
    }

    let resident = cluster.resident().iter().sum::<u64>() as f64 / f64::from(1 << 20);
    record_metric(cluster, RESIDENT, vec![resident], metrics);
    Ok(())
}

/// Kills the leader, and restarts it once the others have accepted a write.
pub(crate) async fn failover(cluster: &mut Server) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let others = channels(cluster, |index| index != leader);
    for channel in &others {
        put(channel.clone()).await.map_err(|status| format!("before a kill: {status}"))?;
    }

    let began = Instant::now();
    cluster.kill(leader)?;
    let took = time_to_response(began, &others, put).await?;

    cluster.begin_restart(leader)?;
    ready(cluster).await?;
    Ok(took)
}

/// Adds an empty member. Returns the time until it has caught up.
///
/// # Errors
/// It could not join, or has not caught up in time.
pub async fn catch_up(cluster: &mut Server) -> Result<Duration> {
    let began = Instant::now();
    let new = cluster.join().await?;
    caught_up(channel(&cluster.endpoints, Some(cluster.tls.clone())), new).await?;
    Ok(began.elapsed())
}

/// Kills a follower and starts it again. Returns the time until its first linearizable read.
///
/// # Errors
/// It does not serve in time.
pub async fn restart(cluster: &mut Server) -> Result<Duration> {
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % cluster.endpoints.len();
    cluster.kill(follower)?;

    let began = Instant::now();
    cluster.begin_restart(follower)?;
    let took = time_to_response(began, &channels(cluster, |index| index == follower), get).await?;
    ready(cluster).await?;
    Ok(took)
}

fn channels(server: &Server, which: impl Fn(usize) -> bool) -> Vec<Channel> {
    let endpoints = server.endpoints.iter().enumerate().filter(|(index, _)| which(*index));
    endpoints.map(|(_, endpoint)| server.channel(endpoint)).collect()
}

async fn put(channel: Channel) -> Result<(), Status> {
    KvClient::new(channel).put(put_request("failover".into())).await.map(drop)
}

async fn get(channel: Channel) -> Result<(), Status> {
    let request = RangeRequest { key: key(0), ..RangeRequest::default() };
    KvClient::new(channel).range(request).await.map(drop)
}

/// Sends requests to `members` in turn; returns the time from `began` to the first response.
async fn time_to_response(
    began: Instant,
    members: &[Channel],
    ask: impl AsyncFn(Channel) -> Result<(), Status>,
) -> Result<Duration> {
    let mut tries = FuturesUnordered::new();
    let mut again = tokio::time::interval(ATTEMPT_INTERVAL);
    let (mut turn, mut why) = (0, String::new());

    while began.elapsed() < RESPONSE_TIMEOUT {
        tokio::select! {
            _ = again.tick() => {
                tries.push(ask(members[turn % members.len()].clone()));
                turn += 1;
            }
            Some(response) = tries.next() => match response {
                Ok(()) => return Ok(began.elapsed()),
                Err(status) => why = status.to_string(),
            },
        }
    }
    Err(format!("no response within {} s: {why}", RESPONSE_TIMEOUT.as_secs()).into())
}
