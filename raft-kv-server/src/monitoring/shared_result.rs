//! Caches an expensive result. Anyone can request a page as often as they like, but only one
//! request at a time does the work, and the others share its result.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a result is reused.
const MAX_RESULT_AGE: Duration = Duration::from_millis(500);

/// The most recent result of an operation that is expensive compared with requesting it.
#[derive(Debug)]
pub(super) struct SharedResult<T>(Mutex<Option<(Instant, T)>>);

impl<T> Default for SharedResult<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone> SharedResult<T> {
    /// Returns the last result if it is recent, and otherwise runs `work`. Cancel safe.
    pub(super) async fn get(&self, work: impl Future<Output = T>) -> T {
        let mut last = self.0.lock().await;
        if let Some((at, result)) = &*last
            && at.elapsed() < MAX_RESULT_AGE
        {
            return result.clone();
        }

        let result = work.await;
        *last = Some((Instant::now(), result.clone()));
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_a_result() {
        let (result, runs) = (Arc::new(SharedResult::default()), Arc::new(AtomicU32::new(0)));
        let get = || {
            let (result, runs) = (result.clone(), runs.clone());
            tokio::spawn(async move {
                let work = async {
                    tokio::time::sleep(3 * MAX_RESULT_AGE).await;
                    runs.fetch_add(1, Ordering::Relaxed) + 1
                };
                result.get(work).await
            })
        };

        let interrupted = get();
        tokio::time::sleep(MAX_RESULT_AGE).await;
        interrupted.abort();

        for expect in [1, 2] {
            let callers: Vec<_> = (0..100).map(|_| get()).collect();
            for caller in callers {
                assert_eq!(caller.await.unwrap(), expect);
            }
            tokio::time::sleep(MAX_RESULT_AGE).await;
        }
    }
}
