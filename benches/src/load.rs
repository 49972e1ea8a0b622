//! Clients that send requests in the background, and their results.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use raft_kv::Client;
use tokio::task::JoinSet;

use crate::data;
use crate::stats::{micros, quantile};

/// Keys of each client, which are written in turn.
const KEYS: u64 = 1000;
/// Time for which puts are sent before they are measured.
const WARM_UP: Duration = Duration::from_secs(1);

/// Clients that send requests until they are stopped.
pub struct Load {
    over: Arc<AtomicBool>,
    began: Instant,
    clients: JoinSet<LoadResult>,
}

impl Load {
    /// Starts `clients` clients that each wait for a response, and pause before their next request.
    /// `request` receives the client's number and the request's sequence number.
    pub fn start<F, T, E>(
        clients: u64,
        pause: Duration,
        request: impl Fn(u64, u64) -> F + Clone + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<T, E>> + Send,
        E: ToString,
    {
        let mut load =
            Self { over: Arc::default(), began: Instant::now(), clients: JoinSet::new() };

        for client in 0..clients {
            let (request, over) = (request.clone(), load.over.clone());
            load.clients.spawn(async move {
                let mut result = LoadResult::default();
                while !over.load(Ordering::Relaxed) {
                    let number = (result.done.len() + result.failed.len()) as u64;
                    let (began, response) = (Instant::now(), request(client, number));
                    result.record(began, response.await);

                    if !pause.is_zero() {
                        tokio::time::sleep(pause).await;
                    }
                }
                result
            });
        }
        load
    }

    /// Sends `rate` requests per second, without waiting for earlier responses. `request` receives
    /// the request's sequence number.
    ///
    /// Clients that wait for each response send less during a stall, which hides most of its effect
    /// on the percentiles. Here, each latency counts from the time at which the request was due.
    pub fn at_rate<F, T, E>(rate: u32, request: impl Fn(u64) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        E: ToString,
    {
        let mut load =
            Self { over: Arc::default(), began: Instant::now(), clients: JoinSet::new() };
        let over = load.over.clone();

        load.clients.spawn(async move {
            let result = Arc::new(Mutex::new(LoadResult::default()));
            let mut schedule = tokio::time::interval(Duration::from_secs(1) / rate);
            let mut requests = JoinSet::new();

            for number in (0..).take_while(|_| !over.load(Ordering::Relaxed)) {
                let due = schedule.tick().await.into_std();
                let (response, result) = (request(number), result.clone());
                requests.spawn(async move {
                    let response = response.await;
                    result.lock().expect("no request panics").record(due, response);
                });
                while requests.try_join_next().is_some() {}
            }

            requests.join_all().await;
            std::mem::take(&mut *result.lock().expect("no request panics"))
        });
        load
    }

    /// Stops the clients, and waits for their last responses.
    pub async fn stop(self) -> LoadResult {
        self.over.store(true, Ordering::Relaxed);
        let clients = self.clients.join_all().await;
        let mut all = LoadResult { took: self.began.elapsed(), ..LoadResult::default() };
        for seen in clients {
            all.done.extend(seen.done);
            all.failed.extend(seen.failed);
        }
        all
    }
}

/// The result of a load.
#[derive(Debug, Default)]
pub struct LoadResult {
    /// When each successful request began and ended.
    pub done: Vec<Range<Instant>>,
    /// The error and the duration of each request that failed or has an unknown outcome.
    pub failed: Vec<(String, Duration)>,
    /// The total duration.
    took: Duration,
}

impl LoadResult {
    /// Records a request that has just ended.
    fn record<T>(&mut self, began: Instant, response: Result<T, impl ToString>) {
        match response {
            Ok(_) => self.done.push(began..Instant::now()),
            Err(error) => self.failed.push((error.to_string(), began.elapsed())),
        }
    }

    /// Successful requests per second.
    pub fn rate(&self) -> f64 {
        self.done.len() as f64 / self.took.as_secs_f64().max(1e-9)
    }

    /// The latency of successful requests in milliseconds at a percentile (0 to 1).
    pub fn quantile(&self, share: f64) -> f64 {
        let latencies: Vec<u32> =
            self.done.iter().map(|request| micros(request.end - request.start)).collect();
        quantile(&latencies, share)
    }

    /// The longest time between two successful requests.
    pub fn longest_gap(&self) -> Duration {
        let mut ends: Vec<_> = self.done.iter().map(|request| request.end).collect();
        ends.sort_unstable();
        ends.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default()
    }

    /// The longest wait for any response, in whole milliseconds.
    pub fn longest_ms(&self) -> u64 {
        let failed = self.failed.iter().map(|(_, took)| took.as_millis() as u64);
        failed.fold(self.quantile(1.0) as u64, u64::max)
    }
}

/// Puts values with `callers` concurrent requests, for `during`.
pub async fn put_for(client: &Client, callers: u64, during: Duration) -> LoadResult {
    let client = client.clone();
    let load = Load::start(callers, Duration::ZERO, move |caller, number| {
        put(client.clone(), format!("load/{caller:05}/{:05}", number % KEYS))
    });
    tokio::time::sleep(during).await;
    load.stop().await
}

/// Sends puts that are not measured, so that caches and buffers are filled.
pub async fn warm_up(client: &Client, callers: u64) {
    put_for(client, callers, WARM_UP).await;
}

/// Puts a value that does not compress.
///
/// # Errors
/// The put failed.
pub async fn put(client: Client, key: String) -> Result<(), raft_kv::Error> {
    client.put_with(data::put(key)).await.map(drop)
}

/// Puts the keys with these numbers once each, with `callers` concurrent requests. Failed puts are
/// retried; returns how many there were.
pub async fn put_keys(client: &Client, callers: usize, numbers: impl Iterator<Item = u64>) -> u64 {
    let puts = stream::iter(numbers).map(|number| async move {
        let mut errors = 0;
        while client.put_with(data::put(data::key(number))).await.is_err() {
            errors += 1;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        errors
    });
    puts.buffer_unordered(callers).fold(0, |all, errors| async move { all + errors }).await
}
