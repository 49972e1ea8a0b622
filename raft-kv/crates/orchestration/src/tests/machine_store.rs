//! The real state machine as a store. Each call yields once before it runs, so that tests control
//! the order of concurrent reads and transactions.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft_kv_store::bench::Bench;
use raft_kv_store::{Command, CommandResponse, read};
use raft_kv_types::error::{Error, Unknown};
use raft_kv_types::{
    ClusterId, Header, IdempotencyKey, LeaseId, NodeId, RangeRequest, RangeResponse, Revision, Txn,
    TxnResponse, WatchBatch, WatchRequest,
};

use crate::{Clock, KeyValueStore, WatchStream};

#[derive(Clone)]
pub struct MachineStore {
    pub bench: Arc<Mutex<Bench>>,
    /// Number of reads and of transactions.
    pub calls: Arc<Mutex<(usize, usize)>>,
    /// Number of transactions with an idempotency key that will be executed, but not answered.
    pub lost_responses: Arc<Mutex<usize>>,
}

impl MachineStore {
    pub fn new() -> Self {
        Self {
            bench: Arc::new(Mutex::new(Bench::new())),
            calls: Arc::default(),
            lost_responses: Arc::default(),
        }
    }

    pub fn ask(&self, command: Command) -> CommandResponse {
        self.bench.lock().ask(command).unwrap()
    }

    pub fn revision(&self) -> Revision {
        self.bench.lock().view(read::current_revision).unwrap()
    }

    fn header(&self) -> Header {
        Header { cluster: ClusterId(1), member: NodeId(7), revision: self.revision(), term: 1 }
    }
}

/// A future that is ready when it is polled for the second time.
struct YieldOnce(bool);

impl Future for YieldOnce {
    type Output = ();
    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.0, true) { Poll::Ready(()) } else { Poll::Pending }
    }
}

impl KeyValueStore for MachineStore {
    type Watch = EmptyWatch;

    async fn range(&self, request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        YieldOnce(false).await;
        self.calls.lock().0 += 1;
        let found = self.bench.lock().range(&request)?;
        Ok((self.header(), found))
    }

    async fn txn(&self, request: Txn) -> Result<(Header, TxnResponse), Error> {
        YieldOnce(false).await;
        if request.is_read_only() {
            self.calls.lock().0 += 1;
            let (_, found) = self
                .bench
                .lock()
                .view(|view| read::txn_read_only(view, &request, usize::MAX))
                .unwrap()?;
            return Ok((self.header(), found));
        }
        self.calls.lock().1 += 1;
        let answer = self.bench.lock().ask(Command::Txn(request))?;
        let CommandResponse::Txn(answer) = answer else {
            unreachable!("a transaction answered {answer:?}")
        };
        Ok((self.header(), answer))
    }

    async fn txn_once(
        &self,
        key: IdempotencyKey,
        request: Txn,
    ) -> Result<(Header, TxnResponse), Error> {
        YieldOnce(false).await;
        let answer = self.bench.lock().ask_with_key(key.client, key.seq, Command::Txn(request))?;
        let CommandResponse::Txn(answer) = answer else {
            unreachable!("a transaction answered {answer:?}")
        };
        let mut lost = self.lost_responses.lock();
        if *lost > 0 {
            *lost -= 1;
            return Err(Error::Unknown(Unknown::LeaderChanged));
        }
        Ok((self.header(), answer))
    }

    async fn hand_over(&self) -> Result<(), Error> {
        unreachable!("no controller runs on this store")
    }

    async fn watch(&self, _: WatchRequest) -> Result<EmptyWatch, Error> {
        Ok(EmptyWatch)
    }

    async fn grant_session_lease(&self, _: Duration) -> Result<LeaseId, Error> {
        unreachable!("the typed layer uses no leases")
    }

    async fn keep_lease_alive(&self, _: LeaseId) -> Result<(), Error> {
        unreachable!("the typed layer uses no leases")
    }

    /// Without keys, it inverts the bits.
    async fn seal_secret(&self, _: &str, plain: bytes::Bytes) -> Result<bytes::Bytes, Error> {
        Ok(plain.iter().map(|byte| !byte).collect())
    }

    async fn open_secret(
        &self,
        id: &str,
        sealed: bytes::Bytes,
    ) -> Result<Result<bytes::Bytes, raft_kv_types::Unreadable>, Error> {
        self.seal_secret(id, sealed).await.map(Ok)
    }
}

pub struct EmptyWatch;

impl WatchStream for EmptyWatch {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        Ok(None)
    }
}

/// A clock that returns the number of calls so far.
#[derive(Clone, Default)]
pub struct CountingClock(Arc<Mutex<u64>>);

impl Clock for CountingClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.random())
    }

    fn uptime(&self) -> Duration {
        Duration::from_millis(self.random())
    }

    async fn sleep(&self, _: Duration) {}

    fn random(&self) -> u64 {
        let mut count = self.0.lock();
        *count += 1;
        *count
    }
}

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
        let left: Vec<usize> = (0..calls.len()).filter(|at| calls[*at].is_some()).collect();
        if left.is_empty() {
            return Ok(done.into_iter().flatten().collect());
        }
        let at = left[turns.next().unwrap_or(0) % left.len()];
        let call = calls[at].as_mut().expect("it is left");
        if let Poll::Ready(value) = call.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            (done[at], calls[at]) = (Some(value), None);
        }
        read_state()?;
    }
}
