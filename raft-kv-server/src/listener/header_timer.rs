//! The timeout for the headers of HTTP/1.1 requests. hyper starts its timer as soon as a connection
//! is idle, and would therefore close connections that clients keep for their next request. This
//! timer starts with the request's first byte instead.

use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use hyper::rt::{Sleep, Timer};
use raft_kv_grpc::write_coalescing::HasUnansweredData;

/// The timer of one connection.
pub struct HeaderTimer(pub HasUnansweredData);

impl Timer for HeaderTimer {
    fn sleep(&self, timeout: Duration) -> Pin<Box<dyn Sleep>> {
        Box::pin(HeaderTimeout { has_begun: self.0.clone(), timeout, running: None })
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn Sleep>> {
        self.sleep(deadline.saturating_duration_since(Instant::now()))
    }
}

struct HeaderTimeout {
    has_begun: HasUnansweredData,
    timeout: Duration,
    running: Option<Pin<Box<tokio::time::Sleep>>>,
}

impl Sleep for HeaderTimeout {}

impl Future for HeaderTimeout {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        // hyper polls this future after each read that leaves the headers incomplete, so no waker
        // is needed before the first byte arrives.
        if !self.has_begun.load(Ordering::Relaxed) {
            return Poll::Pending;
        }

        let timeout = self.timeout;
        self.running
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)))
            .as_mut()
            .poll(context)
    }
}
