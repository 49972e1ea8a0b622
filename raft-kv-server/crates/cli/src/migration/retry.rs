//! Retries of requests to the target cluster.

use std::time::{Duration, Instant};

use raft_kv::Error;

/// How long requests to the target cluster are retried.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause between two attempts.
pub const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Repeats a request to the target cluster until it responds. Use it only for requests that are
/// safe to repeat.
pub async fn retry<T, Fut>(request: impl Fn() -> Fut) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Error>>,
{
    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        match request().await {
            Err(Error::NotDone(_) | Error::Unknown(_)) if Instant::now() < until => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}
