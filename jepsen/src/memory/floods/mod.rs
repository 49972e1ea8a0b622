//! The `floods` suite. It floods a member that has the minimum amount of memory with each call in
//! turn, from each kind of caller, in each `Manner`, and with and without a quorum.
//!
//! The calls come from the gRPC descriptors and from the samples of all QUIC requests, so a new call
//! is covered automatically. A flood is brief, unless the member keeps growing. In that case, it
//! continues until the member either levels off or exceeds its limit.

mod callers;
mod grpc_calls;
mod http2;
mod quic;
mod traffic;
mod usage;

use std::convert::Infallible;
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use raft_kv::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv::{Client, RangeRequest};
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use self::callers::Callers;
use self::grpc_calls::GrpcCall;
use self::quic::QuicCall;
use self::traffic::{KEY, Manner, VALUE_BYTES};
use self::usage::Usage;
use super::requests::{message, random_value, text};
use super::{MAX_PEAK_BYTES, SERVING, take_peak};
use crate::checker::Verdict;
use crate::cluster::Cluster;

/// The name of the suite.
pub const NAME: &str = "floods";
/// The description that `--list-suites` prints.
pub const ABOUT: &str = "a member with 256 MiB is flooded with each call in turn: 3 members";

/// The members that are paused to take the quorum away.
const OTHER_MEMBERS: [usize; 2] = [1, 2];
/// A flood continues for as long as the member grows by this many bytes in each [`ROUND`].
const GROWTH_BYTES: u64 = 1024 * 1024;
const ROUND: Duration = Duration::from_millis(250);
/// How long the member may take to become idle after a flood.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two requests of the well-behaved client, and between two measurements.
const PAUSE: Duration = Duration::from_millis(30);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Quorum {
    Present,
    Missing,
}

enum Call {
    Grpc(GrpcCall),
    Quic(QuicCall),
}

/// One combination of a call, a manner and a state of the cluster.
#[derive(Clone, Copy)]
struct Flood<'a> {
    call: &'a Call,
    manner: Manner,
    quorum: Quorum,
}

impl<'a> Flood<'a> {
    /// Returns the floods with one call.
    fn all(call: &'a Call) -> Vec<Self> {
        // Without a quorum, there is hardly anything to leave unread.
        let mut combinations = vec![
            (Manner::Cancelled, Quorum::Missing),
            (Manner::Completed, Quorum::Missing),
            (Manner::Cancelled, Quorum::Present),
            (Manner::Completed, Quorum::Present),
            (Manner::Unread, Quorum::Present),
        ];
        if matches!(call, Call::Grpc(_)) {
            combinations.push((Manner::UnreadSocket, Quorum::Present));
        }
        combinations.into_iter().map(|(manner, quorum)| Self { call, manner, quorum }).collect()
    }

    /// Starts the flood, which continues until its tasks are aborted.
    fn start(self) -> JoinSet<()> {
        match self.call {
            Call::Grpc(call) => http2::start(call, self.manner),
            Call::Quic(call) => quic::start(call, self.manner),
        }
    }
}

impl fmt::Display for Flood<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, caller) = match self.call {
            Call::Grpc(call) => (&call.name, &call.caller),
            Call::Quic(call) => (&call.name, &call.caller),
        };
        let manner = match self.manner {
            Manner::Completed => "completed",
            Manner::Cancelled => "cancelled",
            Manner::Unread => "never read",
            Manner::UnreadSocket => "socket never read",
        };
        let quorum = if self.quorum == Quorum::Missing { ", no quorum" } else { "" };
        write!(f, "{name} from {}, {manner}{quorum}", caller.name)
    }
}

/// Runs the suite in `dir`, and returns the verdicts. If `filters` is not empty, a call is sent only
/// if its name contains one of them.
///
/// # Errors
/// A member has exited or has not recovered from a flood, or a filter matches no call.
pub async fn run(binary: &Path, dir: &Path, filters: &[String]) -> Result<Vec<Verdict>, String> {
    let cluster = block_in_place(|| Cluster::start_with_least_memory(binary, &dir.join("nodes")))?;
    let callers = Callers::enroll(&cluster).await?;
    let calls = select_calls(&callers, filters).await?;

    let bystander = Bystander::connect(&cluster).await?;
    let idle = Usage::measure(&bystander.channel).await?;
    let mut run = Run { cluster, bystander, idle, peaks: Vec::new(), failures: Vec::new() };
    for flood in calls.iter().flat_map(Flood::all) {
        let result = run.flood(flood).await;
        // If a member has exited, that explains any other error.
        let exited = run.cluster.exited().into_iter().next();
        exited.map_or(result, Err).map_err(|why| format!("{flood}: {why}"))?;
    }
    Ok(run.verdicts())
}

async fn select_calls(callers: &Callers, filters: &[String]) -> Result<Vec<Call>, String> {
    let is_selected =
        |name: &str| filters.is_empty() || filters.iter().any(|filter| name.contains(filter));
    let grpc = grpc_calls::list(callers, is_selected).await?;
    let quic = quic::list(callers, is_selected);

    let names = || grpc.iter().map(|call| &call.name).chain(quic.iter().map(|call| &call.name));
    if let Some(unused) = filters.iter().find(|filter| !names().any(|name| name.contains(*filter)))
    {
        return Err(format!("--calls: no call has {unused:?} in its name"));
    }
    Ok(grpc.into_iter().map(Call::Grpc).chain(quic.into_iter().map(Call::Quic)).collect())
}

/// The cluster, and what the floods have done to it.
struct Run {
    cluster: Cluster,
    bystander: Bystander,
    /// What the member used before the first flood.
    idle: Usage,
    /// The member's peak memory in bytes, for each flood.
    peaks: Vec<(String, u64)>,
    /// The requests of the well-behaved client that have failed.
    failures: Vec<String>,
}

impl Run {
    /// Runs one flood, and waits until the member has recovered from it.
    async fn flood(&mut self, flood: Flood<'_>) -> Result<(), String> {
        let pid = self.cluster.members()[SERVING].pid().ok_or("the member is not running")?;
        let paused: &[usize] = if flood.quorum == Quorum::Missing { &OTHER_MEMBERS } else { &[] };
        paused.iter().try_for_each(|member| self.cluster.pause(*member))?;

        let began = Instant::now();
        let mut senders = flood.start();
        let flooded = async {
            let peak = until_level(pid).await;
            senders.shutdown().await;
            peak
        };
        let mut failure = None;
        let peak = tokio::select! {
            peak = flooded => peak?,
            never = self.bystander.keep_asking(flood.quorum, &mut failure) => match never {},
        };
        // A request that is still waiting shows only here whether it would have been served.
        let failure = failure.or(self.bystander.ask(flood.quorum).await.err());
        let lasted = began.elapsed().as_secs_f64();

        paused.iter().try_for_each(|member| self.cluster.resume(*member))?;
        self.settle().await?;

        let peak = peak.max(take_peak(pid)?);
        let settled = began.elapsed().as_secs_f64();
        eprintln!("jepsen: {lasted:4.1} s, idle at {settled:4.1} s {:4} MiB  {flood}", peak >> 20);
        self.peaks.push((flood.to_string(), peak));
        self.failures.extend(failure.map(|why| format!("during {flood}: {why}")));
        Ok(())
    }

    /// Waits until the cluster accepts writes, and the member has finished all other work.
    async fn settle(&self) -> Result<(), String> {
        let is_idle = async || {
            self.bystander.ask(Quorum::Present).await?;
            Usage::measure(&self.bystander.channel).await?.check_back_at(&self.idle)
        };

        let began = Instant::now();
        loop {
            match is_idle().await {
                Err(_) if began.elapsed() < SETTLE_TIMEOUT => sleep(PAUSE).await,
                result => return result.map_err(|why| format!("long after the flood, {why}")),
            }
        }
    }

    fn verdicts(self) -> Vec<Verdict> {
        let describe = |(flood, bytes): &(String, u64)| format!("{} MiB: {flood}", bytes >> 20);
        let highest = self.peaks.iter().max_by_key(|(_, bytes)| *bytes);
        let above = self.peaks.iter().filter(|(_, bytes)| *bytes > MAX_PEAK_BYTES);

        let memory = Verdict {
            property: "the member stays within 90 % of its memory",
            checked: format!("at most {}", highest.map(describe).unwrap_or_default()),
            violations: above.map(describe).collect(),
        };
        let others = Verdict {
            property: "a well-behaved client is served during a flood",
            checked: format!("{} floods", self.peaks.len()),
            violations: self.failures,
        };
        vec![memory, others]
    }
}

/// Waits until the process has stopped growing or has exceeded its limit, and returns its peak
/// memory in bytes.
async fn until_level(pid: u32) -> Result<u64, String> {
    let mut peak = take_peak(pid)?;
    loop {
        sleep(ROUND).await;
        let latest = take_peak(pid)?;
        if latest < peak + GROWTH_BYTES || latest > MAX_PEAK_BYTES {
            return Ok(latest.max(peak));
        }
        peak = latest;
    }
}

/// A well-behaved client, which uses both ports with a certificate of its own.
struct Bystander {
    channel: Channel,
    client: Client,
}

impl Bystander {
    async fn connect(cluster: &Cluster) -> Result<Self, String> {
        let directory = cluster.directory();
        let channel = directory.channel_as(&directory.client_files(), SERVING).await?;
        Ok(Self { channel, client: directory.connect(&[SERVING]).await? })
    }

    /// Sends requests until this future is dropped, and records the first failure.
    async fn keep_asking(&self, quorum: Quorum, failure: &mut Option<String>) -> Infallible {
        loop {
            if let Err(why) = self.ask(quorum).await {
                failure.get_or_insert(why);
            }
            sleep(PAUSE).await;
        }
    }

    /// Sends one request to each port. With a quorum, these are writes, which also produce events
    /// for the floods' watches. Otherwise, they are serializable reads.
    async fn ask(&self, quorum: Quorum) -> Result<(), String> {
        let mut etcd = KvClient::new(self.channel.clone());
        let requests = async {
            if quorum == Quorum::Present {
                let value = random_value(VALUE_BYTES);
                self.client.put(KEY, value.clone()).await.map_err(text)?;
                let put = pb::PutRequest { key: KEY.into(), value, ..Default::default() };
                etcd.put(put).await.map(drop).map_err(message)
            } else {
                self.client.range(RangeRequest::key(KEY).serializable()).await.map_err(text)?;
                let get =
                    pb::RangeRequest { key: KEY.into(), serializable: true, ..Default::default() };
                etcd.range(get).await.map(drop).map_err(message)
            }
        };
        timeout(DEFAULT_REQUEST_TIMEOUT, requests).await.map_err(|_| "a request timed out")?
    }
}
