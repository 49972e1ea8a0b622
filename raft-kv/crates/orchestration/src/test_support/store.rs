//! The real state machine as an in-memory store, with faults and delays that a test can switch on.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use raft_kv_store::bench::Bench;
use raft_kv_store::{Command, CommandResponse, read};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::time::lease_seconds;
use raft_kv_types::{
    ClusterId, Header, IdempotencyKey, KeyRange, LeaseId, NodeId, RangeRequest, RangeResponse,
    Revision, RevisionEvents, Txn, TxnOp, TxnOpResponse, TxnResponse, Unreadable, WatchBatch,
    WatchRequest,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::store::{KeyValueStore, WatchStream};

#[derive(Clone)]
pub struct TestStore {
    bench: Arc<Mutex<Bench>>,
    state: Arc<Mutex<State>>,
    /// Wakes the watches after each command.
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    /// The session leases that have not expired.
    leases: BTreeSet<LeaseId>,
    last_lease: LeaseId,

    /// Whether each read and transaction yields once before it is executed.
    yields: bool,
    /// The number of calls that will fail without being executed.
    failing_calls: usize,
    /// The number of transactions with an idempotency key that will be executed, but not answered.
    lost_responses: usize,
    /// The duration of each read and transaction.
    latency: Duration,
    /// The revision that serializable reads return, or 0 for the current revision.
    stale_revision: Revision,
    /// The time until a watch learns of a change.
    watch_delay: Duration,
    /// Whether watches deliver each event as a separate part of its revision.
    delivers_parts: bool,

    reads: usize,
    writes: usize,
    keys_read: usize,
}

impl TestStore {
    pub fn new() -> Self {
        Self {
            bench: Arc::new(Mutex::new(Bench::new())),
            state: Arc::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// Creates a store whose reads and transactions yield once before they are executed, so that a
    /// test can interleave concurrent calls.
    pub fn yielding() -> Self {
        let store = Self::new();
        store.state.lock().yields = true;
        store
    }

    /// Gives direct access to the state machine. Watches do not wake for changes made this way.
    pub fn bench(&self) -> MutexGuard<'_, Bench> {
        self.bench.lock()
    }

    /// Applies a command that must succeed.
    pub fn ask(&self, command: Command) -> CommandResponse {
        self.execute(command).unwrap()
    }

    pub fn revision(&self) -> Revision {
        self.bench().view(read::current_revision).unwrap()
    }

    pub fn compact(&self) {
        let revision = self.revision();
        if self.bench().view(read::compacted).unwrap() < revision {
            self.ask(Command::Compact { revision });
        }
    }

    pub fn expire_leases(&self) {
        let leases = std::mem::take(&mut self.state.lock().leases);
        for id in leases {
            self.ask(Command::LeaseRevoke { id });
        }
    }

    /// Makes the next `calls` calls fail without being executed.
    pub fn fail(&self, calls: usize) {
        self.state.lock().failing_calls = calls;
    }

    /// Loses the responses to the next `count` transactions that have an idempotency key.
    pub fn lose_responses(&self, count: usize) {
        self.state.lock().lost_responses = count;
    }

    /// Sets the duration of each read and transaction. Other calls run at the same time.
    pub fn set_latency(&self, latency: Duration) {
        self.state.lock().latency = latency;
    }

    /// Sets the revision that serializable reads return. 0 stands for the current revision.
    pub fn fall_behind(&self, revision: Revision) {
        self.state.lock().stale_revision = revision;
    }

    pub fn delay_watches(&self, delay: Duration) {
        self.state.lock().watch_delay = delay;
    }

    pub fn deliver_parts(&self) {
        self.state.lock().delivers_parts = true;
    }

    /// Returns the number of reads and the number of writes, and resets both counters.
    pub fn take_calls(&self) -> (usize, usize) {
        let mut state = self.state.lock();
        (std::mem::take(&mut state.reads), std::mem::take(&mut state.writes))
    }

    /// Returns the number of keys that were read, and resets the counter.
    pub fn take_keys_read(&self) -> usize {
        std::mem::take(&mut self.state.lock().keys_read)
    }

    fn execute(&self, command: Command) -> Result<CommandResponse, Rejection> {
        let response = self.bench().ask(command);
        self.changed.send_replace(());
        response
    }

    fn header(&self) -> Header {
        Header { cluster: ClusterId(1), member: NodeId(7), revision: self.revision(), term: 1 }
    }

    /// Simulates the journey of a request to the store.
    async fn travel(&self) -> Result<(), Error> {
        if self.state.lock().yields {
            yield_once().await;
        }

        let latency = self.state.lock().latency;
        if !latency.is_zero() {
            tokio::time::sleep(latency).await;
        }
        self.check_available()
    }

    fn check_available(&self) -> Result<(), Error> {
        let mut state = self.state.lock();
        if state.failing_calls > 0 {
            state.failing_calls -= 1;
            return Err(Error::NotDone(NotDone::NoLeader));
        }
        Ok(())
    }

    /// Moves a serializable read to the revision that [`Self::fall_behind`] has set. Returns
    /// whether the read was moved.
    fn make_stale(&self, request: &mut RangeRequest) -> bool {
        let stale_revision = self.state.lock().stale_revision;
        let is_stale = request.serializable && request.revision == 0 && stale_revision != 0;
        if is_stale {
            request.revision = stale_revision;
        }
        is_stale
    }

    fn finish_txn(&self, response: CommandResponse) -> (Header, TxnResponse) {
        let CommandResponse::Txn(response) = response else {
            unreachable!("a transaction returned {response:?}")
        };
        self.state.lock().keys_read += keys_in(&response);
        (self.header(), response)
    }
}

/// Returns `Pending` once. Unlike Tokio's `yield_now`, this behaves the same without a runtime.
async fn yield_once() {
    let mut has_yielded = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

fn keys_in(response: &TxnResponse) -> usize {
    let keys = |response: &TxnOpResponse| match response {
        TxnOpResponse::Range(range) => range.kvs.len(),
        TxnOpResponse::Txn(nested) => keys_in(nested),
        TxnOpResponse::Put(_) | TxnOpResponse::Delete(_) => 0,
    };
    response.responses.iter().map(keys).sum()
}

impl KeyValueStore for TestStore {
    type Watch = TestWatch;

    async fn range(&self, mut request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        self.travel().await?;
        self.state.lock().reads += 1;

        let mut header = self.header();
        if self.make_stale(&mut request) {
            header.revision = request.revision;
        }

        let response = self.bench().range(&request)?;
        self.state.lock().keys_read += response.kvs.len();
        Ok((header, response))
    }

    async fn txn(&self, mut request: Txn) -> Result<(Header, TxnResponse), Error> {
        self.travel().await?;
        if !request.is_read_only() {
            self.state.lock().writes += 1;
            return Ok(self.finish_txn(self.execute(Command::Txn(request))?));
        }

        self.state.lock().reads += 1;
        for op in &mut request.success {
            if let TxnOp::Range(range) = op {
                self.make_stale(range);
            }
        }
        let result = self.bench().view(|view| read::txn_read_only(view, &request, usize::MAX));
        let (_, response) = result.unwrap()?;
        Ok(self.finish_txn(CommandResponse::Txn(response)))
    }

    async fn txn_once(
        &self,
        key: IdempotencyKey,
        request: Txn,
    ) -> Result<(Header, TxnResponse), Error> {
        self.travel().await?;
        let response = self.bench().ask_with_key(key.client, key.seq, Command::Txn(request))?;
        self.changed.send_replace(());
        let response = self.finish_txn(response);

        let mut state = self.state.lock();
        if state.lost_responses > 0 {
            state.lost_responses -= 1;
            return Err(Error::Unknown(Unknown::LeaderChanged));
        }
        Ok(response)
    }

    async fn watch(&self, request: WatchRequest) -> Result<TestWatch, Error> {
        let next_revision = match request.start_revision {
            0 => self.revision() + 1,
            revision => revision,
        };
        Ok(TestWatch {
            store: self.clone(),
            range: request.range,
            next_revision,
            changed: self.changed.subscribe(),
            in_transit: VecDeque::new(),
        })
    }

    async fn grant_session_lease(&self, ttl: Duration) -> Result<LeaseId, Error> {
        self.check_available()?;
        let mut state = self.state.lock();
        state.last_lease += 1;
        let id = state.last_lease;

        self.execute(Command::SessionLeaseGrant { id, ttl: lease_seconds(ttl) })?;
        state.leases.insert(id);
        Ok(id)
    }

    async fn keep_lease_alive(&self, id: LeaseId) -> Result<(), Error> {
        self.check_available()?;
        if !self.state.lock().leases.contains(&id) {
            return Err(Rejection::LeaseNotFound { id }.into());
        }
        Ok(())
    }

    /// The store has no encryption keys, so this only inverts the bits.
    async fn seal_secret(&self, _: &str, plain: Bytes) -> Result<Bytes, Error> {
        Ok(plain.iter().map(|byte| !byte).collect())
    }

    async fn open_secret(
        &self,
        id: &str,
        sealed: Bytes,
    ) -> Result<Result<Bytes, Unreadable>, Error> {
        self.seal_secret(id, sealed).await.map(Ok)
    }
}

pub struct TestWatch {
    store: TestStore,
    range: KeyRange,
    next_revision: Revision,
    changed: watch::Receiver<()>,
    /// The batches that have left the store, each with the time at which it arrives.
    in_transit: VecDeque<(WatchBatch, Instant)>,
}

impl WatchStream for TestWatch {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        if self.in_transit.is_empty() {
            let batch = self.next_batch().await?;
            let state = self.store.state.lock();
            let arrival = Instant::now() + state.watch_delay;
            let batches = if state.delivers_parts { split_into_parts(batch) } else { vec![batch] };
            self.in_transit.extend(batches.into_iter().map(|batch| (batch, arrival)));
        }

        // The batch stays in the queue during the wait, so cancelling this call loses nothing.
        let (_, arrival) = self.in_transit[0];
        if arrival > Instant::now() {
            tokio::time::sleep_until(arrival).await;
        }
        Ok(self.in_transit.pop_front().map(|(batch, _)| batch))
    }
}

impl TestWatch {
    async fn next_batch(&mut self) -> Result<WatchBatch, Error> {
        loop {
            self.changed.mark_unchanged();
            let history = self.store.bench().history(self.next_revision);
            let mut changes = match history {
                Err(Rejection::Compacted { compacted, .. }) => {
                    return Ok(WatchBatch::Compacted(compacted));
                }
                history => history?,
            };
            self.next_revision = self.next_revision.max(self.store.revision() + 1);

            changes.retain_mut(|change| {
                change.events.retain(|event| self.range.contains(&event.kv.key));
                !change.events.is_empty()
            });
            if !changes.is_empty() {
                return Ok(WatchBatch::Changes(changes));
            }

            self.changed.changed().await.expect("the watch's own store holds a sender");
        }
    }
}

fn split_into_parts(batch: WatchBatch) -> Vec<WatchBatch> {
    let WatchBatch::Changes(changes) = batch else { return vec![batch] };
    let mut parts = Vec::new();
    for RevisionEvents { revision, events } in changes {
        let part = |event| WatchBatch::Part(RevisionEvents { revision, events: vec![event] });
        parts.extend(events.into_iter().map(part));
        parts.push(WatchBatch::Progress(revision));
    }
    parts
}
