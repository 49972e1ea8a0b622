//! `bench kubernetes`: the load of a large Kubernetes cluster, on etcd and then on raft-kv. Unlike
//! the other benchmarks, it has a fixed rate, and shows latency, memory and disk space over time.

use std::cell::{Cell, RefCell};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use plotters::prelude::*;
use raft_kv_grpc::etcdserverpb::compare::{CompareTarget, TargetUnion};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::request_op::Request as Op;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{
    CompactionRequest, Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse,
    WatchCreateRequest, WatchRequest,
};
use tokio::time::{Instant, interval, sleep, sleep_until};
use tonic::transport::Channel;

use crate::compare::clusters::Server;
use crate::compare::connection::Connection;
use crate::compare::keys::{LoadMode, fill_with, ready};
use crate::error::Result;
use crate::plot::{ETCD_COLOR, RAFT_KV_COLOR};
use crate::program::ClusterArgs;
use crate::stats::{Spread, micros, quantile};
use crate::{data, host};

const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
const NODE_BYTES: usize = 500;
const OBJECT_BYTES: usize = 3000;
const LIST_INTERVAL: Duration = Duration::from_secs(30);
const PAGE_KEYS: i64 = 500;
/// Kubernetes compacts every five minutes. A shorter interval fits several compactions into a run.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(60);
const SAMPLE_SECONDS: u64 = 10;

const MEASURES: [&str; 6] = [
    "renewal, median, ms",
    "renewal, 99th percentile, ms",
    "list of all objects, s",
    "processors used by the members",
    "memory of the members, MB",
    "disk space of the members, MB",
];
/// The value of each measure in one interval.
type Sample = [f64; MEASURES.len()];

/// Measures etcd and raft-kv under the load of a large Kubernetes cluster
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Number of nodes; each renews an object of 500 bytes every 10 s
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    nodes: u32,
    /// Number of objects of 3 kB, which are listed every 30 s
    #[arg(long, default_value_t = 100_000)]
    objects: u64,
    /// Seconds for each of the two servers
    #[arg(long, default_value_t = 300, value_parser = clap::value_parser!(u64).range(SAMPLE_SECONDS..))]
    seconds: u64,
    /// Measure only raft-kv
    #[arg(long)]
    no_etcd: bool,
}

pub async fn run(args: Args) -> Result {
    let dir = args.cluster.data.temp_dir("kubernetes-")?;
    let of_etcd = dir.path().join("etcd");
    let etcd = match args.no_etcd {
        true => Vec::new(),
        false => measure(&args, Server::etcd("etcd", &of_etcd)?, &of_etcd).await?,
    };

    let of_ours = dir.path().join("raft-kv");
    let ours = measure(&args, Server::raft_kv(&args.cluster.bin, &of_ours)?, &of_ours).await?;

    println!("| median (highest) of the intervals | etcd | raft-kv |\n|---|---:|---:|");
    for (at, name) in MEASURES.iter().enumerate() {
        let cell = |samples: &[Sample]| {
            let spread = Spread::of(&Vec::from_iter(samples.iter().map(|sample| sample[at])));
            spread
                .map(|spread| format!("{:.2} ({:.2})", spread.median, spread.max))
                .unwrap_or_default()
        };
        println!("| {name} | {} | {} |", cell(&etcd), cell(&ours));
    }

    let file = args.cluster.data.dir.join("kubernetes.svg");
    plot(&file, &etcd, &ours)?;
    println!("\nThe plots are in {}.", file.display());
    Ok(())
}

async fn measure(args: &Args, server: Server, dir: &Path) -> Result<Vec<Sample>> {
    ready(&server).await?;
    eprintln!("kubernetes: {}: loading {} objects", server.name, args.objects);
    let object = |number| put(format!("/registry/pods/{number:09}").into(), OBJECT_BYTES);
    fill_with(&server, 0..args.objects, 4, LoadMode::BATCHES, object).await?;

    let channels: Vec<Channel> =
        server.endpoints.iter().map(|endpoint| server.channel(endpoint)).collect();
    let mut connections = Vec::new();
    for endpoint in &server.endpoints {
        connections.push(Connection::open(endpoint, server.tls.clone()).await?);
    }

    let clients = Clients::default();
    let start = Instant::now();
    let node = |(number, connection)| {
        clients.renew(connection, number, start + RENEWAL_INTERVAL * number / args.nodes)
    };
    let nodes: FuturesUnordered<_> =
        (0..args.nodes).zip(connections.iter().cycle()).map(node).collect();
    let watchers: FuturesUnordered<_> =
        channels.iter().map(|channel| clients.watch(channel, args.nodes)).collect();

    // The clients only return if they fail.
    let failed = tokio::select! {
        samples = clients.sample(&server, dir, args.seconds) => return samples,
        failed = nodes.try_collect::<()>() => failed,
        failed = watchers.try_collect::<()>() => failed,
        failed = clients.list(&channels, args.objects) => failed,
        failed = clients.compact(&channels[0]) => failed,
    };
    failed
        .and(Err("a client has ended".into()))
        .map_err(|why| format!("{}: {why}", server.name).into())
}

fn put(key: Bytes, bytes: usize) -> PutRequest {
    PutRequest { key, value: data::value_of(bytes), ..PutRequest::default() }
}

/// The latencies and the latest revision that the clients have recorded.
#[derive(Default)]
struct Clients {
    /// The latency of each renewal since the last sample, in microseconds from when it was due.
    renewals: RefCell<Vec<u32>>,
    last_list: Cell<Duration>,
    /// When the list in progress began.
    listing_since: Cell<Option<Instant>>,
    revision: Cell<i64>,
}

impl Clients {
    async fn renew(&self, connection: &Connection, node: u32, mut due: Instant) -> Result {
        let key = Bytes::from(format!("/registry/leases/{node:09}"));
        let mut revision = 0;
        loop {
            sleep_until(due).await;

            let unchanged = Compare {
                target: CompareTarget::Mod.into(),
                key: key.clone(),
                target_union: Some(TargetUnion::ModRevision(revision)),
                ..Compare::default()
            };
            let write = RequestOp { request: Some(Op::RequestPut(put(key.clone(), NODE_BYTES))) };
            let request =
                TxnRequest { compare: vec![unchanged], success: vec![write], failure: vec![] };

            let response: TxnResponse = connection.call("/etcdserverpb.KV/Txn", request).await?;
            if !response.succeeded {
                return Err("a comparison has failed".into());
            }
            revision = response.header.ok_or("the response has no header")?.revision;

            self.revision.set(revision);
            self.renewals.borrow_mut().push(micros(due.elapsed()));
            due += RENEWAL_INTERVAL;
        }
    }

    /// Watches all keys. Fails if a revision is missing, or if the watch lags by more than a whole
    /// round of renewals.
    async fn watch(&self, channel: &Channel, nodes: u32) -> Result {
        let all = WatchCreateRequest {
            key: "/".into(),
            range_end: "0".into(),
            prev_kv: true,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let mut responses =
            client.watch(stream::iter([request]).chain(stream::pending())).await?.into_inner();

        let mut last = None;
        while let Some(response) = responses.message().await?.filter(|response| !response.canceled)
        {
            for revision in
                response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision)
            {
                let has_gap = last.replace(revision).is_some_and(|last| revision > last + 1);
                if has_gap || self.revision.get() > revision + i64::from(nodes) {
                    return Err(format!(
                        "a watcher has lost events or lags, at revision {revision}"
                    )
                    .into());
                }
            }
        }
        Err("a watch has ended".into())
    }

    async fn list(&self, channels: &[Channel], objects: u64) -> Result {
        let mut lists = interval(LIST_INTERVAL);
        for channel in channels.iter().cycle() {
            lists.tick().await;
            let began = Instant::now();
            self.listing_since.set(Some(began));

            let mut client = KvClient::new(channel.clone());
            let mut request = RangeRequest {
                key: "/registry/pods/".into(),
                range_end: "/registry/pods0".into(),
                limit: PAGE_KEYS,
                ..RangeRequest::default()
            };
            let mut listed = 0;
            while listed < objects {
                let page = client.range(request.clone()).await?.into_inner();
                if listed == 0 {
                    request.revision = page.header.ok_or("a page has no header")?.revision;
                }
                listed += page.kvs.len() as u64;
                request.key =
                    [&page.kvs.last().ok_or("objects are missing")?.key[..], &[0]].concat().into();
            }

            self.last_list.set(began.elapsed());
            self.listing_since.set(None);
        }
        Ok(())
    }

    /// Compacts periodically. As in Kubernetes, each compaction goes up to the revision that was
    /// current at the previous one.
    async fn compact(&self, channel: &Channel) -> Result {
        loop {
            let revision = self.revision.get();
            sleep(COMPACTION_INTERVAL).await;
            if revision > 0 {
                KvClient::new(channel.clone())
                    .compact(CompactionRequest { revision, physical: false })
                    .await?;
            }
        }
    }

    async fn sample(&self, server: &Server, dir: &Path, seconds: u64) -> Result<Vec<Sample>> {
        let mut samples = Vec::new();
        for _ in 0..seconds / SAMPLE_SECONDS {
            let before = server.cpu_time();
            sleep(Duration::from_secs(SAMPLE_SECONDS)).await;

            let renewals = self.renewals.take();
            if renewals.is_empty() {
                return Err(format!("{}: no renewal within {SAMPLE_SECONDS} s", server.name).into());
            }

            let listing = self.listing_since.get().map_or(Duration::ZERO, |since| since.elapsed());
            let sample = [
                quantile(&renewals, 0.5),
                quantile(&renewals, 0.99),
                self.last_list.get().max(listing).as_secs_f64(),
                server.cpu_time().saturating_sub(before).as_secs_f64() / SAMPLE_SECONDS as f64,
                server.resident().iter().sum::<u64>() as f64 / 1e6,
                host::dir_bytes(dir)? as f64 / 1e6,
            ];
            eprintln!("kubernetes: {}: {sample:.1?}", server.name);
            samples.push(sample);
        }
        Ok(samples)
    }
}

fn plot(file: &Path, etcd: &[Sample], ours: &[Sample]) -> Result {
    let page = SVGBackend::new(file, (1050, 520)).into_drawing_area();
    page.fill(&WHITE)?;
    let plots = page.titled("etcd (gray) and raft-kv (blue), by seconds", ("sans-serif", 20))?;
    for (at, area) in plots.split_evenly((2, 3)).iter().enumerate() {
        let highest = etcd.iter().chain(ours).map(|sample| sample[at]).fold(0.1, f64::max);
        let mut chart = ChartBuilder::on(area)
            .caption(MEASURES[at], ("sans-serif", 16))
            .margin(12)
            .x_label_area_size(20)
            .y_label_area_size(45)
            .build_cartesian_2d(0..ours.len() as u64 * SAMPLE_SECONDS, 0.0..highest * 1.05)?;
        chart.configure_mesh().disable_mesh().x_labels(6).y_labels(6).draw()?;
        for (samples, color) in [(etcd, ETCD_COLOR), (ours, RAFT_KV_COLOR)] {
            let points =
                (1..).zip(samples).map(|(number, sample)| (number * SAMPLE_SECONDS, sample[at]));
            chart.draw_series(LineSeries::new(points, color.stroke_width(2)))?;
        }
    }
    Ok(page.present()?)
}
