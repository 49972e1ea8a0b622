//! One worker: keeps its session open, sends heartbeats, and reports when requested. It only stores
//! the names of its tasks.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use prost::Message;
use raft_kv::Credentials;
use raft_kv_grpc::raftkv::manager_says::Says as Answer;
use raft_kv_grpc::raftkv::worker_client::WorkerClient as Stub;
use raft_kv_grpc::raftkv::worker_says::Says;
use raft_kv_grpc::raftkv::{
    WorkerHeartbeat, WorkerOpen, WorkerReport, WorkerReported, WorkerSays, WorkerTaskStatus, WorkerUpdate,
};
use raft_kv_grpc::worker_client::channel;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::error::Result;
use crate::stats::micros;

/// The state "running" in SwarmKit's numbering.
const RUNNING: i32 = 512;
/// Maximum time to connect.
const CONNECT: Duration = Duration::from_secs(30);
/// Maximum size of an update in bytes.
const MAX_UPDATE: usize = 64 * 1024 * 1024;

/// Counters of all workers.
#[derive(Debug, Default)]
pub struct WorkerCounters {
    /// Open sessions that have received all their tasks.
    pub open: AtomicU64,
    /// Sessions that were opened.
    pub opened: AtomicU64,
    /// Times that a worker was sent its complete state.
    pub whole: AtomicU64,
    /// Tasks sent.
    pub tasks: AtomicU64,
    /// Bytes of updates.
    pub bytes: AtomicU64,
    /// Reports that were rejected, or whose session ended before the acknowledgment.
    pub lost: AtomicU64,
    /// Microseconds from when each report was due until it was acknowledged.
    pub latencies: Mutex<Vec<u32>>,
}

fn add(count: &AtomicU64, more: u64) {
    count.fetch_add(more, Ordering::Relaxed);
}

struct Worker {
    own: Credentials,
    listeners: Vec<String>,
    listener: usize,
    asks: mpsc::UnboundedReceiver<Instant>,
    seen: Arc<WorkerCounters>,
    token: Bytes,
    ids: Vec<String>,
    reports: u64,
}

/// State of one session that must be cleaned up however the session ends.
struct OpenSession<'a> {
    seen: &'a WorkerCounters,
    counted: bool,
    unacknowledged: VecDeque<(u64, Instant)>,
}

impl Drop for OpenSession<'_> {
    fn drop(&mut self) {
        if self.counted {
            self.seen.open.fetch_sub(1, Ordering::Relaxed);
        }
        add(&self.seen.lost, self.unacknowledged.len() as u64);
    }
}

/// Keeps a session of one worker open until the future is dropped. It connects to the listeners in
/// turn, beginning with `first`. Each message in `asks` is the time at which a report is due.
pub async fn work(
    own: Credentials,
    listeners: Vec<String>,
    first: usize,
    asks: mpsc::UnboundedReceiver<Instant>,
    seen: Arc<WorkerCounters>,
) {
    let (token, ids) = (Bytes::new(), Vec::new());
    let mut worker = Worker { own, listeners, listener: first, asks, seen, token, ids, reports: 0 };
    loop {
        // Whatever the error, the session is opened again.
        let _ = worker.session().await;
        worker.listener += 1;
        tokio::time::sleep(Duration::from_millis(rand::random_range(100..400))).await;
    }
}

impl Worker {
    async fn session(&mut self) -> Result {
        let listener = &self.listeners[self.listener % self.listeners.len()];
        let channel = tokio::time::timeout(CONNECT, channel(listener, &self.own)).await??;
        let (says, said) = mpsc::channel(256);
        let say = |what| says.try_send(WorkerSays { says: Some(what) });
        say(Says::Open(WorkerOpen { resume: self.token.clone(), description: None }))?;
        let mut stub = Stub::new(channel).max_decoding_message_size(MAX_UPDATE);
        let mut hears = stub.session(ReceiverStream::new(said)).await?.into_inner();
        let seen = self.seen.clone();
        add(&seen.opened, 1);
        let mut open = OpenSession { seen: &seen, counted: false, unacknowledged: VecDeque::new() };
        let mut beat = Duration::from_secs(5);
        let mut beat_at = tokio::time::Instant::now() + beat;
        loop {
            tokio::select! {
                message = hears.message() => {
                    match message?.ok_or("the stream ended")?.says {
                        Some(Answer::Update(update)) => self.take(update, &mut open),
                        Some(Answer::Beat(response)) => beat = Duration::from_millis(response.milliseconds.into()),
                        Some(Answer::Acknowledged(response)) => acknowledged(&mut open, &response.reported),
                        Some(Answer::Ended(ended)) => return Err(format!("{:?}", ended.why()).into()),
                        None => {}
                    }
                }
                () = tokio::time::sleep_until(beat_at) => {
                    beat_at = tokio::time::Instant::now() + beat;
                    say(Says::Heartbeat(WorkerHeartbeat {}))?;
                }
                due = self.asks.recv(), if !self.ids.is_empty() => {
                    let due = due.ok_or("the process is exiting")?;
                    let report = self.report();
                    open.unacknowledged.push_back((report.number, due));
                    say(Says::Report(report))?;
                }
            }
        }
    }

    /// Reports that the next task is still running, with a new timestamp.
    fn report(&mut self) -> WorkerReport {
        let id = self.ids[self.reports as usize % self.ids.len()].clone();
        self.reports += 1;
        let at = self.reports;
        let status =
            WorkerTaskStatus { id, state: RUNNING, message: "started".into(), at, ..Default::default() };
        WorkerReport { number: self.reports, statuses: vec![status] }
    }

    fn take(&mut self, update: WorkerUpdate, open: &mut OpenSession<'_>) {
        add(&self.seen.tasks, update.tasks.len() as u64);
        add(&self.seen.bytes, update.encoded_len() as u64);
        if update.applies_to.is_empty() {
            add(&self.seen.whole, 1);
            self.ids.clear();
        }
        for task in update.tasks {
            if !self.ids.contains(&task.id) {
                self.ids.push(task.id);
            }
        }
        self.ids.retain(|id| !update.removed.contains(id));
        self.token = update.results_in;
        if !update.more && !open.counted {
            open.counted = true;
            add(&self.seen.open, 1);
        }
    }
}

fn acknowledged(open: &mut OpenSession<'_>, reported: &[i32]) {
    let Some((_, due)) = open.unacknowledged.pop_front() else { return };
    if reported.iter().any(|one| *one != WorkerReported::Taken as i32) {
        add(&open.seen.lost, 1);
        return;
    }
    let took = micros(due.elapsed());
    open.seen.latencies.lock().expect("no task panics while it holds the lock").push(took);
}
