//! Gives the orchestration layer data that it did not write: stored values, keys, page cursors and
//! session tokens.
//!
//! The layer must read or reject the data without panicking, and stay within its prefix and within
//! the range of a listing. Whatever it writes must read back as it reported.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_orchestration::session::{Dispatcher, SessionOpening, SessionSettings};
use raft_kv_orchestration::{
    AlertKind, Alerts, Change, Clock, Fence, KeyValueStore, Object, ObjectBy, ObjectKey,
    Orchestrator, Page, Reported, Task, TaskBy, TaskState, TaskStatus, WatchStream, WorkerState,
};
use raft_kv_sim::limits::ORCHESTRATION_PREFIX;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    ClusterId, Header, KeyRange, KeyValue, LeaseId, NodeId, RangeRequest, RangeResponse, Revision,
    Txn, TxnOp, TxnOpResponse, TxnResponse, WatchBatch, WatchRequest,
};

const NODE: NodeId = NodeId(5);

/// A store that responds immediately, and asserts which keys are accessed.
///
/// It is not the real state machine on purpose. Every comparison succeeds here, so that a
/// transaction runs to its end even when the fuzzer has left the stored data inconsistent.
#[derive(Clone, Default)]
struct TestStore(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    kvs: BTreeMap<Bytes, KeyValue>,
    revision: Revision,
    /// The range in which reads must stay, if any.
    within: Option<KeyRange>,
}

impl State {
    fn header(&self) -> Header {
        Header { cluster: ClusterId(1), member: NodeId(1), revision: self.revision, term: 1 }
    }

    fn put(&mut self, key: &Bytes, value: Bytes, revision: Revision) {
        assert!(
            key.starts_with(ORCHESTRATION_PREFIX.as_bytes()),
            "{key:?} was written outside the prefix"
        );
        let kv = self.kvs.entry(key.clone()).or_insert_with(|| KeyValue {
            key: key.clone(),
            create_revision: revision,
            ..KeyValue::default()
        });
        kv.value = value;
        kv.mod_revision = revision;
        kv.version += 1;
    }

    fn range(&self, request: &RangeRequest) -> Result<RangeResponse, Error> {
        let (range, requested, current) = (&request.range, request.revision, self.revision);
        if requested > current {
            return Err(Rejection::FutureRevision { requested, current }.into());
        }

        let prefix = KeyRange::prefix(ORCHESTRATION_PREFIX);
        assert!(prefix.contains(&range.key), "{range:?} was read outside the prefix");
        if let Some(within) = &self.within
            && !range.is_single()
        {
            assert!(
                range.key >= within.key && range.end == within.end,
                "{range:?} is not in {within:?}"
            );
        }

        let limit =
            usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let mut kvs: Vec<KeyValue> =
            self.kvs.values().filter(|kv| range.contains(&kv.key)).cloned().collect();
        let count = kvs.len();
        kvs.truncate(limit);
        if request.keys_only {
            for kv in kvs.iter_mut() {
                kv.value = Bytes::new();
            }
        }
        Ok(RangeResponse { more: kvs.len() < count, count: count as i64, kvs })
    }

    fn txn(&mut self, ops: &[TxnOp], revision: Revision) -> Result<TxnResponse, Error> {
        let mut responses = Vec::new();
        for op in ops {
            responses.push(match op {
                TxnOp::Range(request) => TxnOpResponse::Range(self.range(request)?),
                TxnOp::Put(put) => {
                    self.put(&put.key, put.value.clone(), revision);
                    TxnOpResponse::Put(Default::default())
                }
                TxnOp::Delete(delete) => {
                    self.kvs.retain(|key, _| !delete.range.contains(key));
                    TxnOpResponse::Delete(Default::default())
                }
                TxnOp::Txn(nested) => TxnOpResponse::Txn(self.txn(&nested.success, revision)?),
            });
        }
        Ok(TxnResponse { responses, succeeded: true })
    }
}

impl TestStore {
    fn set(&self, key: impl Into<Bytes>, value: &[u8]) {
        let mut state = self.0.lock().unwrap();
        state.revision += 1;
        let revision = state.revision;
        state.put(&key.into(), Bytes::copy_from_slice(value), revision);
    }

    fn within(&self, prefix: &'static str) {
        self.0.lock().unwrap().within = Some(KeyRange::prefix(prefix));
    }
}

impl KeyValueStore for TestStore {
    type Watch = NoEvents;

    async fn range(&self, request: RangeRequest) -> Result<(Header, RangeResponse), Error> {
        let state = self.0.lock().unwrap();
        Ok((state.header(), state.range(&request)?))
    }

    async fn txn(&self, request: Txn) -> Result<(Header, TxnResponse), Error> {
        let mut state = self.0.lock().unwrap();
        let revision = state.revision + 1;
        let response = state.txn(&request.success, revision)?;
        state.revision = revision;
        Ok((state.header(), response))
    }

    async fn txn_once(
        &self,
        _: raft_kv_types::IdempotencyKey,
        request: Txn,
    ) -> Result<(Header, TxnResponse), Error> {
        self.txn(request).await
    }

    async fn watch(&self, _: WatchRequest) -> Result<NoEvents, Error> {
        Ok(NoEvents)
    }

    async fn grant_session_lease(&self, _: Duration) -> Result<LeaseId, Error> {
        Ok(1)
    }

    async fn keep_lease_alive(&self, _: LeaseId) -> Result<(), Error> {
        Ok(())
    }

    /// Inverts the bits instead of encrypting them, because this store has no keys.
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

struct NoEvents;

impl WatchStream for NoEvents {
    async fn next(&mut self) -> Result<Option<WatchBatch>, Error> {
        std::future::pending().await
    }
}

/// A clock that never advances. A task that sleeps never wakes up.
#[derive(Clone)]
struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH
    }

    fn uptime(&self) -> Duration {
        Duration::ZERO
    }

    async fn sleep(&self, _: Duration) {
        std::future::pending().await
    }

    fn random(&self) -> u64 {
        7
    }
}

/// Polls the future once. Returns `None` if it would wait.
fn run<T>(future: impl Future<Output = T>) -> Option<T> {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(done) => Some(done),
        Poll::Pending => None,
    }
}

fn done<T>(future: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    run(future).expect("the store responds at once")
}

type Orch = Orchestrator<TestStore, StoppedClock>;

fn object(id: &str) -> Object {
    Object::new(ObjectKey::new("secret", id), "s", "hidden").labels(vec![("a".into(), "b".into())])
}

fn status(state: TaskState) -> TaskStatus {
    TaskStatus::new(state, SystemTime::UNIX_EPOCH).message("m").error("e").exit_code(1)
}

fn task(id: &str) -> Task {
    Task::new("web", 1, "run")
        .id(id)
        .node(NODE)
        .labels(vec![("a".into(), "b".into())])
        .refs(vec![object("o").key])
        .status(status(TaskState::Assigned))
}

/// A store with one item of each kind, written by the layer itself.
fn filled() -> (TestStore, Orch) {
    let keys = TestStore::default();
    let orch = Orchestrator::new(keys.clone(), StoppedClock);
    keys.set("_rk/k", &[7; 32]);
    done(orch.create(object("o"))).expect("there is no conflict");
    done(orch.create_task(task("t"))).expect("there is no conflict");
    done(orch.describe_worker(NODE, "n".into(), "d".into())).expect("there is no conflict");
    done(Alerts::new(keys.clone(), StoppedClock).raise(AlertKind::NoCapacity, "s", "t"))
        .expect("there is no conflict");
    (keys, orch)
}

/// The keys at which the input can be stored. The input's first byte selects one.
const STORED_KEYS: &[&str] = &[
    "_rk/o/secret/o",
    "_rk/x/secret/o",
    "_rk/oi/n/secret/s",
    "_rk/t/t",
    "_rk/s/t",
    "_rk/tn/0000000000000005/t",
    "_rk/w/0000000000000005",
    "_rk/a/0000000000000005",
    "_rk/e/no-capacity/s",
    "_rk/f",
    "_rk/k",
];

/// Reads and changes everything while one key has the value `bytes`.
fn stored(key_name: &'static str, bytes: &[u8]) {
    let (keys, orch) = filled();
    keys.set(key_name, bytes);
    exercise(&keys, &orch);
}

fn exercise(keys: &TestStore, orch: &Orch) {
    let _ = done(orch.object(&object("o").key));
    let _ = done(orch.object_named("secret", "s"));
    let _ = done(orch.objects("secret", ObjectBy::All, Page::all()));
    let _ = done(orch.set_status(&object("o").key, "status".into()));

    if let Ok(Some(task)) = done(orch.task("t")) {
        let is_assigned_here = task.node == Some(NODE);
        let results = done(orch.report(NODE, vec![("t".into(), status(TaskState::Running))]));
        let results = results.expect("a task that can be read accepts reports");
        assert_eq!(
            results == [Reported::NotAssigned],
            !is_assigned_here,
            "{results:?} of {task:?}"
        );
        if let Ok(mut changed) = done(orch.set_desired("t", TaskState::Remove)) {
            let read =
                done(orch.task("t")).expect("the task was written").expect("the task was written");
            changed.version = read.version;
            assert_eq!(changed, read);
        }
    }

    for by in [TaskBy::All, TaskBy::Worker(NODE), TaskBy::Service("web".into())] {
        let _ = done(orch.tasks(by, Page::first(3)));
    }
    let _ = done(orch.set_worker_state(NODE, WorkerState::Down));
    let _ = done(orch.workers(Page::all()));

    let alerts = Alerts::new(keys.clone(), StoppedClock);
    let _ = (done(alerts.all()), done(alerts.raise(AlertKind::NoCapacity, "s", "again")));

    // A session waits for data that it cannot read, and sends the rest.
    let opened = done(
        Dispatcher::new(orch.clone(), SessionSettings::default())
            .open(SessionOpening::new(NODE, "worker")),
    );
    if let Ok(mut session) = opened {
        let _ = run(session.next());
    }

    if let Ok(fence) = done(Fence::acquire(keys, "test", 3)) {
        let _ = done(orch.fenced(fence).delete_task("t"));
    }

    let _ = done(orch.batch(vec![Change::Update(object("o")), Change::Delete(object("o").key, 1)]));
}

/// Creates keys that the layer never writes: `bytes` after the prefix of each kind of key.
fn keys(bytes: &[u8]) {
    let (keys, orch) = filled();
    for key_name in [
        "_rk/",
        "_rk/o/",
        "_rk/oi/l/",
        "_rk/t/",
        "_rk/tn/0000000000000005/",
        "_rk/a/",
        "_rk/w/",
        "_rk/e/",
    ] {
        let key = [key_name.as_bytes(), bytes].concat();
        if !["_rk/k", "_rk/f"].iter().any(|own| key == own.as_bytes()) {
            keys.set(key, b"");
        }
    }
    exercise(&keys, &orch);
}

/// Uses the input as a page cursor. It must never leave its listing.
fn cursor(bytes: &[u8]) {
    let (keys, orch) = filled();
    let page = || Page { after: Some(Bytes::copy_from_slice(bytes)), limit: 2 };
    let within = |prefix, what: &dyn Fn()| {
        keys.within(prefix);
        what();
    };

    within("_rk/t/", &|| drop(done(orch.tasks(TaskBy::All, page()))));
    within("_rk/tn/0000000000000005/", &|| drop(done(orch.tasks(TaskBy::Worker(NODE), page()))));
    within("_rk/o/secret/", &|| drop(done(orch.objects("secret", ObjectBy::All, page()))));
    within("_rk/w/", &|| drop(done(orch.workers(page()))));
}

/// Uses the input as the session token of a worker. The session must continue where the token says
/// or start again, and must never return tasks of another node.
fn token(bytes: &[u8]) {
    let (_, orch) = filled();
    let dispatcher = Dispatcher::new(orch, SessionSettings::default());
    for node in [NODE, NodeId(6)] {
        let opened =
            done(dispatcher.open(
                SessionOpening::new(node, "worker").resume(Some(Bytes::copy_from_slice(bytes))),
            ));
        let mut session = opened.expect("a session opens with any token");
        let update = run(session.next())
            .expect("the first update is ready at once")
            .expect("the store responds");

        assert!(update.applies_to.is_empty() || update.applies_to == bytes);
        assert!(node == NODE || update.tasks.is_empty(), "{update:?}");
        assert!(node == NODE || update.applies_to.is_empty(), "another node's token was accepted");
    }
}

/// The fuzz target.
pub fn orchestration(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    match usize::from(*kind) {
        0 => keys(bytes),
        1 => cursor(bytes),
        2 => token(bytes),
        key_name => stored(STORED_KEYS[(key_name - 3) % STORED_KEYS.len()], bytes),
    }
}

/// Keys, cursors, tokens and values that the layer itself creates.
pub fn seeds() -> Vec<Vec<u8>> {
    let (keys, orch) = filled();
    let mut seeds: Vec<Vec<u8>> = ["secret/x", "x", "%2F/%zz", "a=b/c"]
        .iter()
        .map(|key| [&[0][..], key.as_bytes()].concat())
        .collect();

    done(orch.create_task(task("u"))).expect("there is no conflict");
    let listed = done(orch.tasks(TaskBy::All, Page::first(1))).expect("the store responds");
    seeds.push([&[1][..], &listed.next.expect("there is another page")].concat());
    let listed =
        done(orch.tasks(TaskBy::Worker(NODE), Page::first(1))).expect("the store responds");
    seeds.push([&[1][..], &listed.next.expect("there is another page")].concat());

    let opened = done(
        Dispatcher::new(orch, SessionSettings::default()).open(SessionOpening::new(NODE, "worker")),
    );
    let update =
        run(opened.expect("the store responds").next()).expect("the first update is ready at once");
    seeds.push([&[2][..], &update.expect("the store responds").results_in].concat());

    let state = keys.0.lock().unwrap();
    for (number, key_name) in STORED_KEYS.iter().enumerate() {
        let value =
            state.kvs.get(key_name.as_bytes()).map(|kv| kv.value.clone()).unwrap_or_default();
        seeds.push([&[number as u8 + 3][..], &value].concat());
    }

    seeds
}
