//! Measures how watchers on read replicas affect writes, and how late their events arrive.
//!
//! Half of the processors run the voters and the client that writes; the other half run the replicas and the
//! watchers. That comes close to separate machines. The puts have a fixed rate.

use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Buf, BufMut};
use futures_util::{StreamExt, stream};
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel};
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{PutRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use raft_kv_jepsen::cluster::Cluster;
use rustix::thread::{CpuSet, sched_setaffinity};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::{Comparison, Rounds};
use crate::compare::clusters::{MEMBERS, Server};
use crate::compare::keys::{key, ready};
use crate::compare::window::LAST_ANSWERS;
use crate::compare::workload::KEYS;
use crate::error::Result;
use crate::stats::{micros, quantile};
use crate::{data, host};

/// Watchers that share a stream and its connection.
const WATCHERS_PER_STREAM: u64 = 1000;
/// Time between two turns.
const PAUSE: Duration = Duration::from_secs(2);

/// The size of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of read replicas.
    pub replicas: u64,
    /// The watchers on all of them together. Each watches one of [`KEYS`] keys.
    pub watchers: u64,
    /// Puts per second, of these keys in turn.
    pub rate: u32,
}

/// For each event, the microseconds since its put was sent.
type Delays = Arc<Mutex<Vec<u32>>>;

/// Measures three voters with replicas, alternately without and with watchers.
///
/// # Errors
/// A member can't be started, a request failed, or an event was lost or duplicated.
pub async fn measure(binary: &Path, dir: &Path, rounds: Rounds, load: Load) -> Result<Comparison> {
    let mut members = Cluster::start_with_etcd(binary, dir, MEMBERS)?;
    for _ in 0..load.replicas {
        members.join_with(&["--replica"])?;
    }
    let mut cluster = Server::of_members(members)?;
    let replicas = cluster.endpoints.split_off(MEMBERS);
    ready(&cluster).await?;
    let (epoch, pids) = (Instant::now(), cluster.pids());
    let processor_time = || pids[..MEMBERS].iter().copied().map(host::processor_time_of).sum::<Duration>();

    let (all, [for_voters, for_replicas]) = host::processors()?;
    for (member, pid) in pids.iter().chain([&std::process::id()]).enumerate() {
        host::pin(*pid, if member < MEMBERS { &for_voters } else { &for_replicas });
    }

    let mut comparison = Comparison::new(["no watchers", "watchers"]);
    for side in rounds.sides() {
        // The replicas first remove the watchers of the last turn.
        sleep(PAUSE).await;
        let (watchers, delays) = (load.watchers * side as u64, Delays::default());
        let _streams = watch(&cluster, &replicas, watchers, epoch, &delays).await?;
        let (voter, tls) = ([cluster.endpoints[cluster.leader().await?].clone()], cluster.tls.clone());
        let (puts, before) = (u64::from(load.rate) * rounds.during.as_secs(), processor_time());
        let writer = async move { write(channel(&voter, 0, Some(tls)), puts, load.rate, epoch).await };
        let latencies = run_on(for_voters, writer).await??;
        let cost = (processor_time() - before).as_secs_f64() * 1e6 / puts as f64;
        comparison.add(side, "put: median latency, ms", quantile(&latencies, 0.5));
        comparison.add(side, "put: 99th percentile, ms", quantile(&latencies, 0.99));
        comparison.add(side, "put: CPU time of the voters, µs", cost);
        let memory = host::anonymous_bytes(pids[MEMBERS]).unwrap_or(0);
        comparison.add(side, "memory of a replica without the program, MB", memory as f64 / 1e6);
        if watchers > 0 {
            let of_put = |number: u64| watchers / KEYS + u64::from(number % KEYS < watchers % KEYS);
            let delays = all_events(&delays, (0..puts).map(of_put).sum()).await?;
            comparison.add(side, "from sending a put to its event: median, ms", quantile(&delays, 0.5));
            comparison.add(
                side,
                "from sending a put to its event: 99th percentile, ms",
                quantile(&delays, 0.99),
            );
        }
    }
    host::pin(std::process::id(), &all);
    Ok(comparison)
}

/// Runs `work` in a thread of its own on these processors.
async fn run_on<T: Send + 'static>(
    processors: CpuSet,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T> {
    let (done, result) = oneshot::channel();
    std::thread::spawn(move || {
        let pinned = sched_setaffinity(None, &processors).map_err(std::io::Error::from);
        let runtime =
            pinned.and_then(|()| tokio::runtime::Builder::new_current_thread().enable_all().build());
        done.send(runtime.map(|runtime| runtime.block_on(work))).is_ok()
    });
    let result = result.await.map_err(|_| "the client's thread has panicked")?;
    Ok(result.map_err(|error| format!("failed to start the client's thread: {error}"))?)
}

/// Creates the watchers. They end when the returned tasks are dropped.
async fn watch(
    cluster: &Server,
    replicas: &[EtcdEndpoint],
    watchers: u64,
    epoch: Instant,
    delays: &Delays,
) -> Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    for (replica, first) in (0..watchers).step_by(WATCHERS_PER_STREAM as usize).enumerate() {
        let numbers = first..watchers.min(first + WATCHERS_PER_STREAM);
        let (keep_open, closed) = oneshot::channel();
        let opened = open(channel(replicas, replica, Some(cluster.tls.clone())), numbers, closed).await;
        let (mut responses, delays) = (opened.map_err(|status| format!("watch: {status}"))?, delays.clone());
        tasks.spawn(async move {
            let _keep_open = keep_open;
            // If the stream fails, its events are missed.
            while let Ok(Some(response)) = responses.message().await {
                let values = response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value);
                let since = |mut value: bytes::Bytes| {
                    micros(epoch.elapsed() - Duration::from_micros(value.get_u64()))
                };
                delays.lock().expect("no task panics").extend(values.map(since));
            }
        });
    }
    Ok(tasks)
}

/// Opens a stream with these watchers, and waits until all are created. It can't end before `closed`.
async fn open(
    channel: Channel,
    numbers: Range<u64>,
    closed: oneshot::Receiver<()>,
) -> Result<Streaming<WatchResponse>, Status> {
    let create = |number| {
        let request = WatchCreateRequest { key: key(number % KEYS), ..WatchCreateRequest::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) }
    };
    let requests = stream::iter(numbers.clone().map(create)).chain(stream::pending()).take_until(closed);
    let mut responses = WatchClient::new(channel).watch(requests).await?.into_inner();
    for _ in numbers {
        match responses.message().await? {
            Some(response) if response.created && !response.canceled => {}
            other => return Err(Status::aborted(format!("a watcher was not created: {other:?}"))),
        }
    }
    Ok(responses)
}

/// Sends puts at a fixed rate, each with the time since `epoch` in its value. Returns their latencies in
/// microseconds.
async fn write(channel: Channel, puts: u64, rate: u32, epoch: Instant) -> Result<Vec<u32>, Status> {
    let (began, mut tasks) = (Instant::now(), JoinSet::new());
    for number in 0..puts {
        sleep_until(began + Duration::from_micros(number * 1_000_000 / u64::from(rate))).await;
        let (mut client, sent, mut value) = (KvClient::new(channel.clone()), Instant::now(), Vec::new());
        value.put_u64((sent - epoch).as_micros() as u64);
        value.put_slice(&data::value()[size_of::<u64>()..]);
        let request = PutRequest { key: key(number % KEYS), value: value.into(), ..PutRequest::default() };
        tasks.spawn(async move { client.put(request).await.map(|_| micros(sent.elapsed())) });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Waits for exactly `expected` events. Returns their delays.
async fn all_events(delays: &Delays, expected: u64) -> Result<Vec<u32>> {
    let (began, count) = (Instant::now(), || delays.lock().expect("no task panics").len() as u64);
    while count() < expected && began.elapsed() < LAST_ANSWERS {
        sleep(Duration::from_millis(10)).await;
    }
    let delays = std::mem::take(&mut *delays.lock().expect("no task panics"));
    if delays.len() as u64 != expected {
        return Err(format!("{} events arrived instead of {expected}", delays.len()).into());
    }
    Ok(delays)
}
