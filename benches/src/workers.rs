//! Many workers in a separate process, so that the managers' resource usage can be measured without
//! theirs. Each worker has its own certificate, connection and session, and runs no tasks.
//!
//! The process reads commands as lines of JSON from standard input and writes one line of JSON for
//! each. It exits when standard input is closed, so that it never outlives its parent process.

use std::io::{BufRead, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv::certificates::Identity;
use raft_kv::{Credentials, enroll};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::Result;
use crate::stats::{quantile, round};
use crate::wait::retry;
use crate::worker::{WorkerCounters, work};

/// Concurrent enrollments, and sessions being opened.
const AT_A_TIME: usize = 32;
/// Maximum time until all sessions are open.
const OPENING: Duration = Duration::from_secs(300);
/// Maximum time to wait for acknowledgments after the last report.
const ANSWERS: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A command for the process. Its response is a `Result` with a text as the error.
#[derive(Serialize, Deserialize)]
pub enum Order {
    /// Enroll workers at a member. Returns their node IDs.
    Enroll { token: String, member: String, count: u64 },
    /// Reopen the session of every worker, spread over these client listeners. Returns [`Sent`].
    Open(Vec<String>),
    /// Wait until all sessions are open. Returns [`Sent`].
    AllOpen,
    /// Send reports. Returns their number and latencies.
    Report { rate: u64, seconds: u64 },
    /// Close all sessions.
    Close,
}

/// The time until all sessions were open, and what was sent to them since this was last returned.
#[derive(Serialize, Deserialize)]
pub struct Sent {
    seconds: f64,
    pub opened: u64,
    pub sent_whole: u64,
    pub tasks_sent: u64,
    pub bytes_sent: u64,
}

#[derive(Default)]
struct Workers {
    workers: Vec<Credentials>,
    seen: Arc<WorkerCounters>,
    asks: Vec<mpsc::UnboundedSender<Instant>>,
    tasks: JoinSet<()>,
}

/// Executes the commands from standard input until it is closed.
///
/// # Errors
/// A command is not JSON, or standard output is closed.
pub async fn run() -> Result {
    let (line, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        for command in std::io::stdin().lock().lines().map_while(Result::ok) {
            if line.blocking_send(command).is_err() {
                return;
            }
        }
    });
    let mut workers = Workers::default();
    while let Some(order) = lines.recv().await {
        let answer = workers.execute(serde_json::from_str(&order)?).await.map_err(|why| why.to_string());
        writeln!(std::io::stdout(), "{}", json!(answer))?;
    }
    Ok(())
}

impl Workers {
    async fn execute(&mut self, order: Order) -> Result<Value> {
        Ok(match order {
            Order::Enroll { token, member, count } => json!(self.enroll(&token, &member, count).await?),
            Order::Open(listeners) => json!(self.open(&listeners).await?),
            Order::AllOpen => json!(self.all_open(Instant::now()).await?),
            Order::Report { rate, seconds } => self.report(rate, seconds).await,
            Order::Close => json!(self.close().await),
        })
    }

    async fn enroll(&mut self, token: &str, member: &str, count: u64) -> Result<Vec<u64>> {
        let enrollments = stream::iter(0..count).map(|number| async move {
            let (token, member) = (token.to_owned(), member.to_owned());
            let task = tokio::spawn(async move { enroll(&token, &[member], &format!("w{number}")).await });
            Result::<_>::Ok(task.await??)
        });
        self.workers = enrollments.buffer_unordered(AT_A_TIME).try_collect().await?;
        let node = |own: &Credentials| {
            let shown = own.chain.first().and_then(|cert| Identity::from_cert(cert).ok());
            Ok(shown.ok_or("the certificate has no node ID")?.node.0)
        };
        self.workers.iter().map(node).collect()
    }

    async fn close(&mut self) {
        self.asks.clear();
        self.tasks.shutdown().await;
    }

    async fn open(&mut self, listeners: &[String]) -> Result<Sent> {
        self.close().await;
        self.seen = Arc::new(WorkerCounters::default());
        let began = Instant::now();
        for (number, own) in self.workers.iter().enumerate() {
            let (ask, asks) = mpsc::unbounded_channel();
            self.asks.push(ask);
            self.tasks.spawn(work(own.clone(), listeners.to_vec(), number, asks, self.seen.clone()));
            // Limits the number of concurrent handshakes, as the listeners do.
            while self.tasks.len() as u64 > self.seen.open.load(Ordering::Relaxed) + AT_A_TIME as u64 {
                if began.elapsed() > OPENING {
                    return Err("the sessions do not open".into());
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        }
        self.all_open(began).await
    }

    async fn all_open(&self, began: Instant) -> Result<Sent> {
        let all = self.workers.len() as u64;
        let are_open = async || match self.seen.open.load(Ordering::Relaxed) {
            open if open < all => Err(format!("{open} of {all} sessions are open").into()),
            _ => Ok(()),
        };
        retry(OPENING, are_open).await?;
        let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
        Ok(Sent {
            seconds: began.elapsed().as_secs_f64(),
            opened: take(&self.seen.opened),
            sent_whole: take(&self.seen.whole),
            tasks_sent: take(&self.seen.tasks),
            bytes_sent: take(&self.seen.bytes),
        })
    }

    /// Sends one status report at a time, from each worker in turn, at a constant rate that does
    /// not depend on the responses.
    async fn report(&self, rate: u64, seconds: u64) -> Value {
        let (all, began) = (rate * seconds, Instant::now());
        let mut asked = 0;
        self.seen.lost.store(0, Ordering::Relaxed);
        while asked < all {
            // The first report is due immediately.
            let due = (began.elapsed().as_secs_f64() * rate as f64) as u64 + 1;
            while asked < due.min(all) {
                // Latency counts from when the report was due, so that a late start is included.
                let at = began + Duration::from_secs_f64(asked as f64 / rate as f64);
                let _ = self.asks[asked as usize % self.asks.len()].send(at);
                asked += 1;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let over = Instant::now();
        let latencies = || self.seen.latencies.lock().expect("no task panics while it holds the lock");
        let counted = || latencies().len() as u64 + self.seen.lost.load(Ordering::Relaxed);
        while counted() < all && over.elapsed() < ANSWERS {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let latencies = std::mem::take(&mut *latencies());
        json!({
            "reports": latencies.len(),
            "not_taken": all - latencies.len() as u64,
            "reports_per_second": (latencies.len() as f64 / began.elapsed().as_secs_f64()).round(),
            "p50_ms": round(quantile(&latencies, 0.5), 2),
            "p99_ms": round(quantile(&latencies, 0.99), 2),
            "max_ms": round(quantile(&latencies, 1.0), 2),
        })
    }
}
