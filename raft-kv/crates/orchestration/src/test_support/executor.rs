//! Polls futures without a runtime, so that a test decides the order of concurrent calls.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

/// Runs a single call to its end.
pub fn run<T>(call: impl Future<Output = T>) -> T {
    let mut call = std::pin::pin!(call);
    loop {
        if let Poll::Ready(done) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return done;
        }
    }
}

/// Runs several calls concurrently. `turns` selects the call that takes the next step. `read_state`
/// is called after each step.
pub fn interleave<T, E>(
    calls: Vec<Pin<Box<dyn Future<Output = T> + '_>>>,
    turns: &[u8],
    mut read_state: impl FnMut() -> Result<(), E>,
) -> Result<Vec<T>, E> {
    let mut calls: Vec<_> = calls.into_iter().map(Some).collect();
    let mut done: Vec<Option<T>> = calls.iter().map(|_| None).collect();
    let mut turns = turns.iter().map(|turn| usize::from(*turn)).chain(std::iter::repeat(0));

    loop {
        let unfinished: Vec<usize> = (0..calls.len()).filter(|at| calls[*at].is_some()).collect();
        if unfinished.is_empty() {
            return Ok(done.into_iter().flatten().collect());
        }

        let at = unfinished[turns.next().unwrap_or(0) % unfinished.len()];
        let call = calls[at].as_mut().expect("the call is unfinished");
        if let Poll::Ready(value) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            (done[at], calls[at]) = (Some(value), None);
        }
        read_state()?;
    }
}
