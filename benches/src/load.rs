//! Concurrent clients that put values as fast as possible, and their results.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use raft_kv::Client;
use tokio::task::JoinSet;

use crate::data;
use crate::stats::{micros, quantile};

/// Keys of each client, which are written in turn.
const KEYS: u64 = 1000;

/// The result of a load.
#[derive(Clone, Debug, Default)]
pub struct LoadResult {
    /// Latency of each successful put in microseconds, ascending.
    pub latencies: Vec<u32>,
    /// Puts that failed or have an unknown outcome.
    pub errors: u64,
    /// The total duration.
    pub took: Duration,
}

impl LoadResult {
    /// Number of successful puts.
    pub fn done(&self) -> u64 {
        self.latencies.len() as u64
    }

    /// Successful puts per second.
    pub fn rate(&self) -> f64 {
        self.done() as f64 / self.took.as_secs_f64().max(1e-9)
    }

    /// The latency in milliseconds at a percentile (0 to 1).
    pub fn quantile(&self, share: f64) -> f64 {
        quantile(&self.latencies, share)
    }
}

/// Puts values with `callers` concurrent requests, for `during`.
///
/// # Panics
/// If a task panics.
pub async fn put_for(client: &Client, callers: u64, during: Duration) -> LoadResult {
    let over = Arc::new(AtomicBool::new(false));
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for caller in 0..callers {
        let (client, over) = (client.clone(), over.clone());
        tasks.spawn(async move {
            let mut seen = LoadResult::default();
            for number in 0.. {
                if over.load(Ordering::Relaxed) {
                    break;
                }
                put(&client, format!("load/{caller:05}/{:05}", number % KEYS), &mut seen).await;
            }
            seen
        });
    }
    tokio::time::sleep(during).await;
    over.store(true, Ordering::Relaxed);
    gather(tasks, began).await
}

/// Puts `keys` keys once each, with `callers` concurrent requests. Failed puts are retried.
///
/// # Panics
/// If a task panics.
pub async fn put_keys(client: &Client, callers: u64, keys: u64) -> LoadResult {
    let next = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for _ in 0..callers {
        let (client, next) = (client.clone(), next.clone());
        tasks.spawn(async move {
            let mut seen = LoadResult::default();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return seen;
                }
                while !put(&client, format!("key/{number:012}"), &mut seen).await {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
            }
        });
    }
    gather(tasks, began).await
}

async fn put(client: &Client, key: String, seen: &mut LoadResult) -> bool {
    let began = Instant::now();
    let done = client.put_with(data::put(key)).await.is_ok();
    if done {
        seen.latencies.push(micros(began.elapsed()));
    } else {
        seen.errors += 1;
    }
    done
}

async fn gather(mut tasks: JoinSet<LoadResult>, began: Instant) -> LoadResult {
    let mut all = LoadResult::default();
    while let Some(seen) = tasks.join_next().await {
        let seen = seen.expect("a client does not panic");
        all.latencies.extend(seen.latencies);
        all.errors += seen.errors;
    }
    all.took = began.elapsed();
    all.latencies.sort_unstable();
    all
}
