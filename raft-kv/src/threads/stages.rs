//! The stages of traced requests: what each request waited for, and how long.
//!
//! A [`StageRecorder`] belongs to the task that serves a request. If the request is not traced, the
//! only cost is a single check.
//!
//! The engine has no clock and knows nothing about traces. Instead, while a traced request is
//! pending, the Raft thread checks its progress after each step, and records the time.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use raft_kv_consensus::raft::LogView;
use raft_kv_engine::apply::ApplyWork;
use raft_kv_engine::engine::{Engine, EngineOutput};
use raft_kv_engine::request::{NodeRequest, Ticket};
use raft_kv_store::EntryData;
use raft_kv_types::{CommittedEntry, CommittedPayload, Index, RequestId};

/// The maximum number of stages that are recorded for one request. Only long-running calls, such as
/// elections, have more stages, and the rest are omitted.
const MAX_STAGES: usize = 64;

tokio::task_local! {
    static RECORDER: StageRecorder;
}

/// A stage of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Stage {
    /// The name of the stage that the request waited for.
    pub name: &'static str,
    /// When the stage began.
    pub begin: Instant,
    /// When it ended.
    pub end: Instant,
}

/// Collects the stages of one traced request. Clones belong to the same request.
#[derive(Clone, Default, Debug)]
pub struct StageRecorder(Arc<Mutex<Vec<Stage>>>);

impl StageRecorder {
    /// Runs `work`, and records the stages of what it requests from the member in this process.
    pub async fn record<W: Future>(&self, work: W) -> W::Output {
        RECORDER.scope(self.clone(), work).await
    }

    /// The recorder of the current task; `None` if its request is not traced.
    pub(super) fn current() -> Option<Self> {
        RECORDER.try_with(Self::clone).ok()
    }

    /// Whether the current task's request is traced.
    pub(super) fn is_active() -> bool {
        RECORDER.try_with(|_| ()).is_ok()
    }

    /// The stages that have ended.
    #[cfg(any(test, feature = "serving"))]
    pub fn stages(&self) -> Vec<Stage> {
        self.0.lock().clone()
    }

    fn add(&self, name: &'static str, begin: Instant, end: Instant) {
        let mut stages = self.0.lock();
        if stages.len() < MAX_STAGES {
            stages.push(Stage { name, begin, end });
        }
    }
}

/// A stage that lasts until this value is dropped. It is empty if the request is not traced.
pub(crate) struct StageInProgress(Option<(StageRecorder, &'static str, Instant)>);

impl StageInProgress {
    /// Begins a stage of the current task's request.
    pub(crate) fn begin(name: &'static str) -> Self {
        Self(StageRecorder::current().map(|recorder| (recorder, name, Instant::now())))
    }
}

impl Drop for StageInProgress {
    fn drop(&mut self) {
        if let Some((recorder, name, begin)) = self.0.take() {
            recorder.add(name, begin, Instant::now());
        }
    }
}

/// A traced request to the node.
pub(super) struct TracedRequest {
    recorder: StageRecorder,
    /// The name of the only stage if the request is never proposed.
    waits_for: &'static str,
    begin: Instant,
    attempt: Option<TracedAttempt>,
}

/// The last attempt of a request that goes through the log.
struct TracedAttempt {
    /// The number in its request ID.
    seq: u64,
    /// When it was proposed, or forwarded to the leader.
    begin: Instant,
    /// If this member is the leader, the last entry that was proposed together with the request.
    entry: Option<Index>,
    /// When that entry was on this member's disk.
    synced: Option<Instant>,
    /// When this member learned that the request was committed.
    committed: Option<Instant>,
}

impl TracedRequest {
    /// Starts tracing `request`, or returns `None` if the current task is not traced.
    pub(super) fn of(request: &NodeRequest) -> Option<Box<Self>> {
        let recorder = StageRecorder::current()?;
        let waits_for = match request {
            NodeRequest::Command { .. } | NodeRequest::Conf(_) => "queue",
            NodeRequest::Barrier => "read index",
            NodeRequest::Lease { .. } => "lease",
            NodeRequest::Transfer { .. } => "transfer leadership",
        };
        Some(Box::new(Self { recorder, waits_for, begin: Instant::now(), attempt: None }))
    }

    fn is_uncommitted(&self) -> bool {
        self.attempt.as_ref().is_some_and(|attempt| attempt.committed.is_none())
    }

    /// Records the stages of a request that is answered now.
    fn answered(&self, now: Instant) {
        let Some(attempt) = &self.attempt else {
            return self.recorder.add(self.waits_for, self.begin, now);
        };

        self.recorder.add("queue", self.begin, attempt.begin);
        if let Some(synced) = attempt.synced {
            self.recorder.add("sync", attempt.begin, synced);
        }
        let until_committed = if attempt.entry.is_some() { "commit" } else { "forward" };
        self.recorder.add(until_committed, attempt.begin, attempt.committed.unwrap_or(now));
        if let Some(committed) = attempt.committed {
            self.recorder.add("apply", committed, now);
        }
    }
}

/// The traced requests that the node has not answered yet.
#[derive(Default)]
pub(super) struct TracedRequests(HashMap<Ticket, Box<TracedRequest>>);

impl TracedRequests {
    pub(super) fn insert(&mut self, ticket: Ticket, request: Box<TracedRequest>) {
        self.0.insert(ticket, request);
    }

    /// Records the progress of each request. This must be called after a step of the engine, and
    /// before its output is carried out.
    pub(super) fn observe<L: LogView>(
        &mut self,
        engine: &Engine<L>,
        output: &EngineOutput<L::Write>,
    ) {
        if self.0.is_empty() {
            return;
        }

        let now = Instant::now();
        let status = engine.status();
        for (ticket, request) in &mut self.0 {
            // A request that was declined keeps its attempt until it has a new one.
            if let Some(seq) = engine.pending_requests().attempt_of(*ticket)
                && request.attempt.as_ref().is_none_or(|attempt| attempt.seq != seq)
            {
                let entry = engine.leads().then_some(status.last_index);
                request.attempt =
                    Some(TracedAttempt { seq, begin: now, entry, synced: None, committed: None });
            }

            if let Some(attempt) = &mut request.attempt
                && attempt.entry.is_some_and(|entry| entry <= status.persisted)
            {
                attempt.synced.get_or_insert(now);
            }
        }

        if self.0.values().any(|request| request.is_uncommitted()) {
            for id in output.apply.iter().flat_map(committed_requests) {
                let ticket = engine.pending_requests().ticket_of(&id);
                let request = ticket.and_then(|ticket| self.0.get_mut(&ticket));
                if let Some(attempt) = request.and_then(|request| request.attempt.as_mut()) {
                    attempt.committed.get_or_insert(now);
                }
            }
        }

        for (ticket, _) in &output.answers {
            if let Some(request) = self.0.remove(ticket) {
                request.answered(now);
            }
        }
    }
}

/// The requests in committed entries.
fn committed_requests(work: &ApplyWork) -> Vec<RequestId> {
    match work {
        ApplyWork::Entries(entries) => entries.iter().flat_map(requests_of).collect(),
        ApplyWork::Install(_) => Vec::new(),
    }
}

fn requests_of(entry: &CommittedEntry) -> Vec<RequestId> {
    match &entry.payload {
        CommittedPayload::Proposals(bytes) => {
            // The first entry of a leader is empty.
            let proposals = EntryData::from_bytes(bytes.clone()).unwrap_or_default().proposals;
            proposals.into_iter().map(|proposal| proposal.request).collect()
        }
        CommittedPayload::Config { request, .. } => request.iter().copied().collect(),
    }
}
