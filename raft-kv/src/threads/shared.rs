//! What the threads of a node share: their messages, how they are started, and how they wait.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use raft_kv_consensus::log::Durable;
use raft_kv_consensus::raft::RaftStatus;
use raft_kv_engine::apply::ApplyWork;
use raft_kv_engine::disk::DiskOutlook;
use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::pending_requests::ProposalCounts;
use raft_kv_engine::request::NodeRequest;
use raft_kv_engine::wire::PeerFrame;
use raft_kv_types::error::{Error, StorageFailure};
use raft_kv_types::{CatchUpProblem, LeaseId, NodeId};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::stages::TracedRequest;
use super::waiting_reads::{Answer, ReadsMessage};

/// Sends messages to the Raft thread.
pub(super) type RaftThreadSender = UnboundedSender<RaftThreadMessage>;

/// A message to the Raft thread.
pub(super) enum RaftThreadMessage {
    Frame(NodeId, PeerFrame, usize),
    Request {
        request: NodeRequest,
        arrived: Instant,
        /// How long the request may take.
        timeout: Duration,
        answer: Answer,
        traced: Option<Box<TracedRequest>>,
    },
    /// Linearizable reads are waiting.
    Reads(ReadsMessage),
    /// Anything else that the engine handles.
    Input(EngineInput<Durable>),
    RaftStatus(oneshot::Sender<(RaftStatus, ProposalCounts)>),
    CatchUpProblems(oneshot::Sender<BTreeMap<NodeId, CatchUpProblem>>),
    BlockedRuntimes(oneshot::Sender<BTreeMap<NodeId, Duration>>),
    LeasesByExpiry(oneshot::Sender<Vec<LeaseId>>),
    DiskOutlook(oneshot::Sender<DiskOutlook>),
    Failed(Error),
    StorageFailed(StorageFailure),
}

/// A message to the apply thread.
pub(super) enum ApplyThreadMessage {
    Work(ApplyWork),
    FlushAndEnd,
}

/// Aborts the process if it is dropped during a panic. After a bug, a member must not continue with
/// only some of its threads.
pub(super) struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(
                "internal error in a thread of the member; aborting (see the panic above)"
            );
            crate::logging::flush();
            std::process::abort();
        }
    }
}

/// Starts a thread whose panic aborts the process.
#[expect(clippy::disallowed_methods, reason = "a panic of the thread aborts the process")]
pub(super) fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let body = move || {
        let _guard = AbortOnPanic;
        run();
    };
    std::thread::Builder::new()
        .name(name.into())
        .spawn(body)
        .expect("the system can start a thread")
}

/// Waits until `until` for the first item, and then takes whatever else has arrived, up to `limit`
/// items in total. Returns `None` once every sender has been dropped.
pub(super) fn drain<T>(inbox: &Receiver<T>, until: Instant, limit: usize) -> Option<Vec<T>> {
    let mut all = Vec::new();
    match inbox.recv_timeout(until.saturating_duration_since(Instant::now())) {
        Ok(first) => all.push(first),
        Err(RecvTimeoutError::Timeout) => return Some(all),
        Err(RecvTimeoutError::Disconnected) => return None,
    }

    while all.len() < limit {
        match inbox.try_recv() {
            Ok(next) => all.push(next),
            Err(_) => break,
        }
    }
    Some(all)
}

/// A storage failure, as clients see it.
pub(super) fn stopped(failed: &StorageFailure) -> Error {
    Error::Stopped(failed.clone().into())
}
