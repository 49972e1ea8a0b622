//! Serves an HTTP/2 connection and its short requests in one task.
//!
//! hyper normally spawns a task for each request. Scheduling that task, and waking the connection's
//! task when the response is ready, costs about as much as serving a simple request.
//! [`ConnectionTask`] instead polls the requests together with their connection, and polls each
//! only when it has been woken. The connection is polled last, so responses that are ready at the
//! same time are written together.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::FutureExt;
use futures_util::future::Either;
use futures_util::task::AtomicWaker;
use hyper::rt::Executor;
use parking_lot::Mutex;

use crate::api::unread_response::while_read;

/// Maximum number of concurrent requests that a connection serves in its own task. Any further
/// requests get a task each, so that several CPU cores can serve a busy connection.
const MAX_OWN_REQUESTS: u32 = 32;
/// How many times the parts of a task are polled before the task yields.
const MAX_ROUNDS: usize = 8;

// One bit for each part of a task that can be woken. Each request has its own bit.
const REQUESTS: u64 = (1 << MAX_OWN_REQUESTS) - 1;
const CONNECTION: u64 = 1 << 61;
const WATCH: u64 = 1 << 62;
/// Set while the task is running. It then notices woken parts without being woken itself.
const RUNNING: u64 = 1 << 63;

#[derive(Default)]
struct WokenParts {
    parts: AtomicU64,
    task: AtomicWaker,
}

/// Wakes one part of a task.
struct PartWaker {
    part: u64,
    woken: Arc<WokenParts>,
}

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // If another bit is set, the task is running or has already been woken.
        if self.woken.parts.fetch_or(self.part, Ordering::AcqRel) == 0 {
            self.woken.task.wake();
        }
    }
}

type RequestFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Starts a connection's requests. hyper calls this executor with each request immediately after it
/// has called the service.
#[derive(Clone, Default)]
pub struct RequestStarter(Arc<StartedRequests>);

#[derive(Default)]
struct StartedRequests {
    /// The requests that the connection's task has not polled yet.
    own: Mutex<Vec<RequestFuture>>,
    next: Mutex<Start>,
}

/// Where a request runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Start {
    /// In the connection's task, if that has room for it.
    #[default]
    WithConnection,
    /// In its own task. This is for requests that can take a long time, or that respond with a
    /// stream.
    Apart,
    /// Immediately, or not at all. This is for refusals, which must not pile up because no share
    /// pays for them. If the client has no room for the response, its stream is reset.
    NowOrNever,
}

impl RequestStarter {
    /// Sets where the next request runs.
    pub fn start_next(&self, start: Start) {
        *self.0.next.lock() = start;
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for RequestStarter {
    fn execute(&self, request: F) {
        let start = std::mem::take(&mut *self.0.next.lock());
        match start {
            Start::WithConnection => self.0.own.lock().push(Box::pin(while_read(request))),
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one request, and a failure ends its stream"
            )]
            Start::Apart => drop(tokio::spawn(while_read(request))),
            Start::NowOrNever => request.now_or_never().unwrap_or(()),
        }
    }
}

/// A connection's task, with the requests that it serves directly. Dropping the task cancels those
/// requests.
pub struct ConnectionTask {
    woken: Arc<WokenParts>,
    connection: Waker,
    watch: Waker,
    started: RequestStarter,
    /// The slots for requests. Each set bit in `busy` marks a slot that is in use.
    requests: Vec<RequestPlace>,
    busy: u64,
}

struct RequestPlace {
    waker: Waker,
    request: Option<RequestFuture>,
}

impl ConnectionTask {
    /// The task of a connection whose requests `started` starts.
    pub fn new(started: RequestStarter) -> Self {
        let woken = Arc::<WokenParts>::default();
        let connection = waker(CONNECTION, &woken);
        let watch = waker(WATCH, &woken);
        Self { woken, connection, watch, started, requests: Vec::new(), busy: 0 }
    }

    /// Serves `connection` and its requests until the connection ends or `watch` completes. To
    /// continue after `watch` has completed, call this again without awaiting anything else.
    pub async fn run<C: Future, W: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        mut watch: Pin<&mut W>,
    ) -> Either<C::Output, W::Output> {
        self.woken.parts.fetch_or(CONNECTION | WATCH, Ordering::AcqRel);
        poll_fn(|context| self.poll(connection.as_mut(), watch.as_mut(), context)).await
    }

    fn poll<C: Future, W: Future>(
        &mut self,
        mut connection: Pin<&mut C>,
        mut watch: Pin<&mut W>,
        context: &Context<'_>,
    ) -> Poll<Either<C::Output, W::Output>> {
        self.woken.task.register(context.waker());

        for _ in 0..MAX_ROUNDS {
            let woken = self.woken.parts.swap(RUNNING, Ordering::AcqRel);
            self.poll_requests(woken & REQUESTS);

            if woken & CONNECTION != 0 {
                let polled = connection.as_mut().poll(&mut Context::from_waker(&self.connection));
                if let Poll::Ready(ended) = polled {
                    return Poll::Ready(Either::Left(ended));
                }
                self.add_started();
            }

            if woken & WATCH != 0 {
                let polled = watch.as_mut().poll(&mut Context::from_waker(&self.watch));
                if let Poll::Ready(result) = polled {
                    return Poll::Ready(Either::Right(result));
                }
            }

            // Go to sleep, unless a part was woken during this round.
            let idle =
                self.woken.parts.compare_exchange(RUNNING, 0, Ordering::AcqRel, Ordering::Acquire);
            if idle.is_ok() {
                return Poll::Pending;
            }
        }

        // There is still work to do, but other tasks must get their turn first.
        self.woken.parts.fetch_and(!RUNNING, Ordering::AcqRel);
        context.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_requests(&mut self, mut woken: u64) {
        while woken != 0 {
            let slot = woken.trailing_zeros();
            woken &= woken - 1;

            // A waker can fire after its request has finished.
            let RequestPlace { waker, request } = &mut self.requests[slot as usize];
            let Some(future) = request else { continue };
            let poll = || future.as_mut().poll(&mut Context::from_waker(waker));
            // A panic affects only its own request, as it would in a separate task.
            if !matches!(catch_unwind(AssertUnwindSafe(poll)), Ok(Poll::Pending)) {
                *request = None;
                self.busy &= !(1 << slot);
            }
        }
    }

    /// Assigns slots to the newly started requests. They are polled in the next round.
    fn add_started(&mut self) {
        for request in self.started.0.own.lock().drain(..) {
            let slot = self.busy.trailing_ones();
            if slot >= MAX_OWN_REQUESTS {
                #[expect(
                    clippy::disallowed_methods,
                    reason = "the task serves one request, and a failure ends its stream"
                )]
                tokio::spawn(request);
                continue;
            }

            if slot as usize == self.requests.len() {
                self.requests
                    .push(RequestPlace { waker: waker(1 << slot, &self.woken), request: None });
            }

            self.requests[slot as usize].request = Some(request);
            self.busy |= 1 << slot;
            self.woken.parts.fetch_or(1 << slot, Ordering::AcqRel);
        }
    }
}

impl Drop for ConnectionTask {
    fn drop(&mut self) {
        // A request holds a reference to the starter, so an unpolled request would form a cycle.
        drop(std::mem::take(&mut *self.started.0.own.lock()));
    }
}

fn waker(part: u64, woken: &Arc<WokenParts>) -> Waker {
    Arc::new(PartWaker { part, woken: woken.clone() }).into()
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use tokio::sync::mpsc;
    use tokio::task;

    use super::*;

    /// Serves a connection that starts `count` requests at once, the first one apart. Each of them
    /// has to wait several times. Returns the number of those that ran in the task of the
    /// connection.
    async fn served_in_own_task(count: u32) -> usize {
        let started = RequestStarter::default();
        let mut served = ConnectionTask::new(started.clone());

        let connection = async move {
            let (done, mut ended) = mpsc::unbounded_channel();
            started.start_next(Start::Apart);
            for _ in 0..count {
                let done = done.clone();
                started.execute(async move {
                    for _ in 0..20 {
                        task::yield_now().await;
                    }
                    done.send(task::id()).unwrap();
                });
            }
            drop(done);
            let mut own = 0;
            while let Some(id) = ended.recv().await {
                own += usize::from(id == task::id());
            }
            own
        };

        match served.run(pin!(connection), pin!(pending::<()>())).await {
            Either::Left(own) => own,
            Either::Right(()) => unreachable!("it never completes"),
        }
    }

    #[tokio::test]
    async fn a_connection_serves_its_first_requests_itself() {
        for (count, expect) in
            [(1, 0), (2, 1), (MAX_OWN_REQUESTS + 1, 32), (MAX_OWN_REQUESTS + 9, 32)]
        {
            assert_eq!(
                tokio::spawn(served_in_own_task(count)).await.unwrap(),
                expect,
                "{count} requests"
            );
        }
    }

    #[tokio::test]
    async fn a_panic_ends_only_its_request() {
        let started = RequestStarter::default();
        let mut served = ConnectionTask::new(started.clone());
        let connection = async move {
            let (done, mut ended) = mpsc::unbounded_channel();
            for fails in [true, false] {
                let done = done.clone();
                started.execute(async move {
                    assert!(!fails, "a bug");
                    done.send(()).unwrap();
                });
            }
            ended.recv().await
        };
        let result = served.run(pin!(connection), pin!(pending::<()>())).await;
        assert!(matches!(result, Either::Left(Some(()))));
    }

    #[tokio::test]
    async fn only_woken_parts_are_polled() {
        let mut served = ConnectionTask::new(RequestStarter::default());
        let mut polled = 0;
        let watch = poll_fn(|_| {
            polled += 1;
            Poll::<()>::Pending
        });
        let connection = async {
            for _ in 0..20 {
                task::yield_now().await;
            }
        };

        assert!(matches!(served.run(pin!(connection), pin!(watch)).await, Either::Left(())));
        assert_eq!(polled, 1);

        // After `watch` has completed, the connection continues.
        let mut connection = pin!(task::yield_now());
        let ended = served.run(connection.as_mut(), pin!(async {})).await;
        assert!(matches!(ended, Either::Right(())));
        let result = served.run(connection, pin!(pending::<()>())).await;
        assert!(matches!(result, Either::Left(())));
    }
}
