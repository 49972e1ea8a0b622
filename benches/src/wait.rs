//! Waits for a state of the members, without blocking the clients that run in the meantime.

use std::time::{Duration, Instant};

use crate::error::Result;

/// The pause between two attempts.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Repeats `attempt` until it succeeds.
///
/// # Errors
/// Returns the last error once `limit` has passed.
pub async fn retry<T>(limit: Duration, mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt().await {
            Err(_) if began.elapsed() < limit => tokio::time::sleep(POLL_INTERVAL).await,
            ended => return ended,
        }
    }
}
