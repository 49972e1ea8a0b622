//! A client that reads each key returned by the queue has the latest value of every key in the end.
//! This holds with compaction, failing calls and new leaders.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use raft_kv_types::{PutRequest, Txn};

use super::*;
use crate::session::tests::run;
use crate::session::tests::test_store::TestStore;

const PREFIX: &str = "_rk/o/";

#[derive(Clone, Copy, Debug)]
enum Step {
    Put(u8),
    Delete(u8),
    /// Writes a key without the queue's prefix.
    Elsewhere,
    Take,
    Save,
    Compact,
    Fail,
    /// Another leader continues from the stored cursor.
    NewLeader,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..6_u8).prop_map(Step::Put),
        2 => (0..6_u8).prop_map(Step::Delete),
        1 => Just(Step::Elsewhere),
        6 => Just(Step::Take),
        2 => Just(Step::Save),
        1 => Just(Step::Compact),
        1 => Just(Step::Fail),
        1 => Just(Step::NewLeader),
    ]
}

/// A manager that stores the value of each key at the time when the queue returned it.
struct Manager {
    store: TestStore,
    queue: Queue<TestStore>,
    known: BTreeMap<Bytes, Bytes>,
    wrote: u64,
    /// Number of keys that the queue returned.
    looked: usize,
}

impl Manager {
    fn new() -> Self {
        let store = TestStore::new();
        let queue = Queue::new(store.clone(), "test", PREFIX);
        Self { store, queue, known: BTreeMap::new(), wrote: 0, looked: 0 }
    }

    async fn write(&self, op: TxnOp) {
        let request = Txn { success: vec![op], ..Default::default() };
        // The call may hit an injected failure.
        while self.store.txn(request.clone()).await.is_err() {}
    }

    async fn put(&mut self, key: String) {
        self.wrote += 1;
        let value = Bytes::copy_from_slice(&self.wrote.to_be_bytes());
        self.write(TxnOp::Put(PutRequest { key: key.into(), value, ..Default::default() })).await;
    }

    async fn stored(&self, range: KeyRange) -> BTreeMap<Bytes, Bytes> {
        loop {
            let request = RangeRequest { range: range.clone(), ..Default::default() };
            if let Ok((_, found)) = self.store.range(request).await {
                return found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
            }
        }
    }

    /// Processes the next item. Returns whether there was one.
    async fn take(&mut self) -> bool {
        let look = tokio::select! {
            biased;
            look = self.queue.next() => look,
            () = std::future::ready(()) => return false,
        };
        match look {
            Ok(QueueItem::Restart) => self.known.clear(),
            Ok(QueueItem::Key(key)) => {
                self.looked += 1;
                match self.stored(KeyRange::key(key.clone())).await.remove(&key) {
                    Some(value) => drop(self.known.insert(key, value)),
                    None => drop(self.known.remove(&key)),
                }
            }
            Err(_) => {}
        }
        true
    }

    async fn drain(&mut self) {
        while self.take().await {
            tokio::task::yield_now().await;
        }
    }

    async fn step(&mut self, step: Step) {
        match step {
            Step::Put(key) => self.put(format!("{PREFIX}{key}")).await,
            Step::Delete(key) => self.write(TxnOp::delete(format!("{PREFIX}{key}"))).await,
            Step::Elsewhere => self.put("_rk/other".into()).await,
            Step::Take => drop(self.take().await),
            Step::Save => drop(self.queue.save().await),
            Step::Compact => self.store.compact(),
            Step::Fail => self.store.fail(1),
            Step::NewLeader => self.queue = Queue::new(self.store.clone(), "test", PREFIX),
        }
        tokio::task::yield_now().await;
    }

    async fn knows_all(&self) -> bool {
        self.known == self.stored(KeyRange::prefix(PREFIX)).await
    }
}

/// Whether the manager has the stored state at the end.
fn check(steps: &[Step]) -> bool {
    run(async {
        let mut manager = Manager::new();
        for step in steps {
            manager.step(*step).await;
        }
        manager.drain().await;
        manager.knows_all().await
    })
}

proptest! {
    #[test]
    fn the_last_change_of_a_key_is_never_missed(steps in prop::collection::vec(step(), 0..120)) {
        prop_assert!(check(&steps));
    }
}

#[test]
fn a_queue_that_drops_a_change_is_detected() {
    // The key changes while it is being processed.
    let steps = [Step::Put(1), Step::Take, Step::Take, Step::Put(1), Step::Take];
    assert!(check(&steps));
    assert!(!mutation::with(Some(mutation::QueueDropsChange), || check(&steps)));
}

#[tokio::test]
async fn several_changes_of_a_key_are_returned_once() {
    let mut manager = Manager::new();
    manager.drain().await;
    for _ in 0..50 {
        manager.step(Step::Put(1)).await;
    }
    manager.drain().await;
    assert_eq!(manager.looked, 1);
    assert!(manager.knows_all().await);
}

#[tokio::test]
async fn a_new_leader_continues_from_the_saved_cursor() {
    let mut manager = Manager::new();
    for key in 0..6 {
        manager.step(Step::Put(key)).await;
    }
    manager.drain().await;
    manager.step(Step::Save).await;
    manager.step(Step::Put(3)).await;
    manager.looked = 0;
    manager.step(Step::NewLeader).await;
    manager.drain().await;
    assert_eq!(manager.looked, 1);
    assert!(manager.knows_all().await);
}

#[tokio::test]
async fn the_cursor_of_a_former_leader_is_rejected() {
    let mut manager = Manager::new();
    let old = Fence::acquire(&manager.store, "test", 1).await.unwrap();
    manager.queue = Queue::new(manager.store.clone(), "test", PREFIX).fenced(old);
    manager.drain().await;
    manager.queue.save().await.unwrap();
    let stored = KeyRange::key("_rk/q/test");
    let before = manager.stored(stored.clone()).await;
    assert_eq!(before.len(), 1);
    Fence::acquire(&manager.store, "test", 2).await.unwrap();
    manager.step(Step::Put(1)).await;
    manager.drain().await;
    let refused = manager.queue.save().await;
    assert!(matches!(refused, Err(Error::Rejected(Rejection::Fenced { .. }))), "{refused:?}");
    assert_eq!(manager.stored(stored).await, before);
}
