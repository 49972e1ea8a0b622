//! Many workers in a separate process, so that the managers' resource usage can be measured without
//! theirs. Each worker has its own certificate, connection and session, and runs no tasks.
//!
//! The process reads commands as lines of JSON from standard input and writes one line of JSON for
//! each. It exits when standard input is closed, so that it never outlives its parent process.

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv::{Credentials, Identity, enroll};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::load::LoadResult;
use crate::worker::{WorkerCounters, work};

/// Concurrent enrollments, and sessions being opened.
const AT_A_TIME: usize = 32;
/// Maximum time until all sessions are open.
const OPENING: Duration = Duration::from_secs(300);
/// Maximum time to wait for acknowledgments after the last report.
const ANSWERS: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Default)]
struct Workers {
    workers: Vec<Credentials>,
    nodes: Vec<u64>,
    seen: Arc<WorkerCounters>,
    asks: Vec<mpsc::UnboundedSender<Instant>>,
    tasks: JoinSet<()>,
}

/// Executes the commands from standard input until it is closed.
///
/// # Errors
/// A command is not JSON, or standard output is closed.
pub async fn run() -> Result<(), String> {
    let (line, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        for command in std::io::stdin().lock().lines().map_while(Result::ok) {
            if line.blocking_send(command).is_err() {
                return;
            }
        }
    });
    let mut workers = Workers::default();
    while let Some(command) = lines.recv().await {
        let command: Value = serde_json::from_str(&command).map_err(|error| error.to_string())?;
        let answer = workers.execute(&command).await.unwrap_or_else(|error| json!({ "error": error }));
        let mut out = std::io::stdout().lock();
        writeln!(out, "{answer}").and_then(|()| out.flush()).map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn text<'a>(command: &'a Value, name: &str) -> Result<&'a str, String> {
    command[name].as_str().ok_or_else(|| format!("{name} is missing"))
}

fn number(command: &Value, name: &str) -> Result<u64, String> {
    command[name].as_u64().ok_or_else(|| format!("{name} is missing"))
}

impl Workers {
    async fn execute(&mut self, command: &Value) -> Result<Value, String> {
        match text(command, "do")? {
            "enroll" => {
                self.enroll(text(command, "token")?, text(command, "member")?, number(command, "count")?)
                    .await
            }
            "open" => {
                let listeners: Vec<String> = command["listeners"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .filter_map(|listener| listener.as_str().map(str::to_owned))
                    .collect();
                self.open(&listeners).await
            }
            "all open" => self.all_open().await,
            "report" => self.report(number(command, "rate")?, number(command, "seconds")?).await,
            "close" => {
                self.asks.clear();
                self.tasks.shutdown().await;
                Ok(json!({}))
            }
            other => Err(format!("unknown command {other}")),
        }
    }

    /// Enrolls `count` workers; returns their node IDs.
    async fn enroll(&mut self, token: &str, member: &str, count: u64) -> Result<Value, String> {
        let mut enrolling = JoinSet::new();
        for number in 0..count {
            if enrolling.len() >= AT_A_TIME {
                self.enrolled(&mut enrolling).await?;
            }
            let (token, member) = (token.to_owned(), member.to_owned());
            enrolling.spawn(async move { enroll(&token, &[member], &format!("w{number}")).await });
        }
        while !enrolling.is_empty() {
            self.enrolled(&mut enrolling).await?;
        }
        Ok(json!({ "nodes": self.nodes }))
    }

    async fn enrolled(
        &mut self,
        enrolling: &mut JoinSet<Result<Credentials, raft_kv::Error>>,
    ) -> Result<(), String> {
        let Some(one) = enrolling.join_next().await else { return Ok(()) };
        let own = one.map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
        let shown = own.chain.first().and_then(|cert| Identity::from_cert(cert).ok());
        self.nodes.push(shown.ok_or("the certificate has no node ID")?.node.0);
        self.workers.push(own);
        Ok(())
    }

    /// Reopens the session of every worker, spread over the members' client listeners.
    async fn open(&mut self, listeners: &[String]) -> Result<Value, String> {
        if listeners.is_empty() {
            return Err("no listener was given".to_owned());
        }
        self.asks.clear();
        self.tasks.shutdown().await;
        self.seen = Arc::new(WorkerCounters::default());
        let began = Instant::now();
        for (number, own) in self.workers.iter().enumerate() {
            let (ask, asks) = mpsc::unbounded_channel();
            self.asks.push(ask);
            self.tasks.spawn(work(own.clone(), listeners.to_vec(), number, asks, self.seen.clone()));
            // Limits the number of concurrent handshakes, as the listeners do.
            while self.tasks.len() as u64 > self.seen.open.load(Ordering::Relaxed) + AT_A_TIME as u64 {
                if began.elapsed() > OPENING {
                    return Err("the sessions do not open".to_owned());
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
        let mut opened = self.all_open().await?;
        opened["seconds"] = json!(began.elapsed().as_secs_f64());
        Ok(opened)
    }

    /// Waits until all sessions are open. Returns what was sent to them since the last call.
    async fn all_open(&self) -> Result<Value, String> {
        let began = Instant::now();
        while self.seen.open.load(Ordering::Relaxed) < self.workers.len() as u64 {
            if began.elapsed() > OPENING {
                let open = self.seen.open.load(Ordering::Relaxed);
                return Err(format!("{open} of {} sessions are open", self.workers.len()));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
        Ok(json!({
            "seconds": began.elapsed().as_secs_f64(),
            "opened": take(&self.seen.opened),
            "sent_whole": take(&self.seen.whole),
            "tasks_sent": take(&self.seen.tasks),
            "bytes_sent": take(&self.seen.bytes),
        }))
    }

    /// Sends one status report at a time, from each worker in turn, at a constant rate that does
    /// not depend on the responses.
    async fn report(&self, rate: u64, seconds: u64) -> Result<Value, String> {
        let asks: Vec<&mpsc::UnboundedSender<Instant>> = self.asks.iter().collect();
        if asks.is_empty() || rate == 0 {
            return Err("no worker can report".to_owned());
        }
        let (all, began) = (rate * seconds, Instant::now());
        let mut asked = 0;
        while asked < all {
            // The first report is due immediately.
            let due = (began.elapsed().as_secs_f64() * rate as f64) as u64 + 1;
            while asked < due.min(all) {
                // Latency counts from when the report was due, so that a late start is included.
                let at = began + Duration::from_secs_f64(asked as f64 / rate as f64);
                let _ = asks[asked as usize % asks.len()].send(at);
                asked += 1;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let over = Instant::now();
        let counted =
            || self.seen.latencies.lock().expect("no task panics while it holds the lock").len() as u64;
        while counted() + self.seen.lost.load(Ordering::Relaxed) < all && over.elapsed() < ANSWERS {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let mut latencies =
            std::mem::take(&mut *self.seen.latencies.lock().expect("no task panics while it holds the lock"));
        latencies.sort_unstable();
        let errors = all - latencies.len() as u64;
        let took = began.elapsed();
        let seen = LoadResult { latencies, errors, took };
        let round = |value: f64| (value * 100.0).round() / 100.0;
        Ok(json!({
            "reports": seen.done(),
            "not_taken": errors,
            "reports_per_second": seen.rate().round(),
            "p50_ms": round(seen.quantile(0.5)),
            "p99_ms": round(seen.quantile(0.99)),
            "max_ms": round(seen.quantile(1.0)),
        }))
    }
}
