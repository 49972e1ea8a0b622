//! `bench resume`: after a restart of their member, many watchers resume far back in the history.

use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt};
use raft_kv::KeyRange;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest};
use tokio::time::{Instant, timeout};
use tonic::transport::Channel;

use crate::compare::clusters::Server;
use crate::compare::keys::{LoadMode, fill_with, ready};
use crate::data;
use crate::error::Result;
use crate::program::ClusterArgs;

const CONNECTIONS: usize = 50;
const STEP_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures how fast watchers of keys and prefixes catch up with a long history, in etcd and
/// raft-kv
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of watchers, each with a stream of its own
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(100..))]
    watchers: u64,
    /// Number of changes in the history
    #[arg(long, default_value_t = 500_000)]
    changes: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 1000)]
    value_bytes: usize,
}

/// The two kinds of watchers, by how much of the history concerns them.
#[derive(Clone, Copy)]
enum Watchers {
    /// Each watcher receives a single event, at the end of the history.
    Quiet,
    /// Every change in the history is an event for one of the watchers.
    Busy,
}

impl Watchers {
    fn key(self, watcher: u64) -> String {
        match self {
            Self::Quiet => format!("quiet/{watcher:07}/"),
            Self::Busy => format!("busy/{watcher:07}/"),
        }
    }
}

pub async fn run(args: Args) -> Result {
    let dir = args.cluster.data.temp_dir("resume-")?;
    let etcd = measure(&args, Server::etcd("etcd", &dir.path().join("etcd"))?).await?;
    let ours =
        measure(&args, Server::raft_kv(&args.cluster.bin, &dir.path().join("raft-kv"))?).await?;

    println!(
        "| seconds until all have caught up (CPU time of the members) | etcd | raft-kv |\n|---|---:|---:|"
    );
    for (at, name) in ["one event for each watcher", "every change is an event"].iter().enumerate()
    {
        println!("| {name} | {} | {} |", etcd[at], ours[at]);
    }
    Ok(())
}

async fn measure(args: &Args, mut server: Server) -> Result<Vec<String>> {
    ready(&server).await?;
    eprintln!("resume: {}: writing {} changes", server.name, args.changes);

    let cases = [(Watchers::Quiet, 1), (Watchers::Busy, args.changes.div_ceil(args.watchers))];
    for (watchers, events) in cases.into_iter().rev() {
        let put = |number| PutRequest {
            key: watchers.key(number % args.watchers).into(),
            value: data::value_of(args.value_bytes),
            ..PutRequest::default()
        };
        fill_with(&server, 0..events * args.watchers, 4, LoadMode::BATCHES, put).await?;
    }

    let mut cells = Vec::new();
    for (watchers, events) in cases {
        server.stop(0)?;
        server.begin_restart(0)?;
        ready(&server).await?;

        let channels =
            Vec::from_iter((0..CONNECTIONS).map(|_| server.channel(&server.endpoints[0])));
        let watch = |(number, channel)| {
            let key = watchers.key(number);
            catch_up(
                channel,
                if number % 2 == 0 { KeyRange::key(key) } else { KeyRange::prefix(key) },
                events,
            )
        };

        let used = server.cpu_time();
        let began = Instant::now();
        let all = try_join_all((0..args.watchers).zip(channels.iter().cycle()).map(watch));
        timeout(STEP_TIMEOUT, all)
            .await
            .map_err(|_| format!("{}: events are missing after {STEP_TIMEOUT:?}", server.name))??;
        let used = server.cpu_time() - used;
        cells.push(format!("{:.1} ({:.1})", began.elapsed().as_secs_f64(), used.as_secs_f64()));
    }
    Ok(cells)
}

/// Watches a range with one key from the first revision, and checks that its versions arrive in
/// order.
async fn catch_up(channel: &Channel, range: KeyRange, events: u64) -> Result {
    let create = WatchCreateRequest {
        key: range.key,
        range_end: range.end,
        start_revision: 1,
        ..Default::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await?.into_inner();

    let mut version = 0;
    while version < events {
        let response = responses.message().await?.filter(|response| !response.canceled);
        for event in response.ok_or("a watch has ended")?.events {
            version += 1;
            if event.kv.is_none_or(|kv| kv.version != version.cast_signed()) {
                return Err(format!("a watcher has missed version {version} of its key").into());
            }
        }
    }
    Ok(())
}
