//! Connects to the first of several addresses that responds, as "Happy Eyeballs" (RFC 8305) does. A
//! slow address delays the attempt on the next address only briefly, and can still win.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::timeout;

/// An attempt, and the position of its address.
type Attempt<A> = (usize, Pin<Box<A>>);

/// Calls `connect` with the positions from 0 to `count - 1`. Each attempt starts `delay` after the
/// previous attempt, or as soon as any attempt has failed. Returns the first connection, and drops
/// the other attempts.
///
/// # Errors
/// The errors of all attempts, by position.
pub async fn connect_first<A, C, E>(
    count: usize,
    delay: Duration,
    connect: impl Fn(usize) -> A,
) -> Result<C, Vec<E>>
where
    A: Future<Output = Result<C, E>>,
{
    let mut attempts = Vec::new();
    let mut errors = Vec::new();
    let mut started = 0;

    loop {
        if started < count {
            attempts.push((started, Box::pin(connect(started))));
            started += 1;
        }
        if attempts.is_empty() {
            errors.sort_by_key(|(position, _)| *position);
            return Err(errors.into_iter().map(|(_, error)| error).collect());
        }

        let ended = next_ended(&mut attempts);
        let (position, result) = if started < count {
            match timeout(delay, ended).await {
                Ok(ended) => ended,
                Err(_) => continue,
            }
        } else {
            ended.await
        };

        match result {
            Ok(connection) => return Ok(connection),
            Err(error) => errors.push((position, error)),
        }
    }
}

/// Waits until one of the attempts ends, and removes it.
async fn next_ended<A: Future>(attempts: &mut Vec<Attempt<A>>) -> (usize, A::Output) {
    poll_fn(|context| {
        let ended = attempts.iter_mut().enumerate().find_map(|(at, (_, attempt))| {
            match attempt.as_mut().poll(context) {
                Poll::Ready(output) => Some((at, output)),
                Poll::Pending => None,
            }
        });
        match ended {
            Some((at, output)) => Poll::Ready((attempts.remove(at).0, output)),
            None => Poll::Pending,
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::time::{Instant, sleep};

    use super::*;

    /// Runs attempts that end after a time in milliseconds, with success or not. Checks the result,
    /// and when each attempt began.
    async fn check(
        attempts: &[(u64, bool)],
        expect: Result<usize, Vec<usize>>,
        expect_begun: &[u64],
    ) {
        let (start, begun) = (Instant::now(), Mutex::new(Vec::new()));
        let result = connect_first(attempts.len(), Duration::from_millis(200), |at| {
            begun.lock().push(start.elapsed());
            async move {
                sleep(Duration::from_millis(attempts[at].0)).await;
                if attempts[at].1 { Ok(at) } else { Err(at) }
            }
        });
        assert_eq!(result.await, expect, "{attempts:?}");
        // Timers can be late by a millisecond.
        let begun: Vec<u64> =
            begun.lock().iter().map(|at| at.as_millis() as u64 / 10 * 10).collect();
        assert_eq!(begun, expect_begun, "{attempts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_does_not_delay_the_others() {
        check(&[(5_000, false), (10, true)], Ok(1), &[0, 200]).await;
        check(&[(5_000, false), (5_000, false), (10, true), (10, true)], Ok(2), &[0, 200, 400])
            .await;
        // The first address responds late, but still before the second one.
        check(&[(300, true), (5_000, false)], Ok(0), &[0, 200]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_next_address_is_tried_at_once_after_a_failure() {
        check(&[(10, false), (10, true)], Ok(1), &[0, 10]).await;
        check(&[(10, true), (10, true)], Ok(0), &[0]).await;
    }

    #[tokio::test(start_paused = true)]
    async fn all_errors_are_returned_in_order() {
        check(&[(500, false), (20, false), (10, false)], Err(vec![0, 1, 2]), &[0, 200, 220]).await;
        check(&[], Err(vec![]), &[]).await;
    }
}
