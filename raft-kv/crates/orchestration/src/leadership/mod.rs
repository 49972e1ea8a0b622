//! Runs a manager's control loops on the leading member, and only there.
//!
//! Two members can both believe that they lead, until the former leader learns of its successor.
//! Each run therefore starts by acquiring a [`Fence`] for its term, and writes with that fence are
//! rejected once a later leader has acquired its own. The loops stop as soon as the member learns
//! that it no longer leads, but the safety of writes never depends on this.

pub(crate) mod fence;

use std::convert::Infallible;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use raft_kv_types::{Leadership, Term};
use tokio::sync::watch;

use crate::Fence;
use crate::store::{Clock, KeyValueStore};

/// Delay between attempts to acquire the fence, and before the loops are restarted in the same
/// term.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Arguments for the control loops of a leading member.
#[derive(Clone, Debug)]
pub struct LeaderContext {
    /// The leader's term.
    pub term: Term,
    /// The fence for all writes; see [`Orchestrator::fenced`](crate::Orchestrator::fenced).
    pub fence: Fence,
}

/// Runs `duties` while this member leads and is ready, with the term and the fence `name` for it.
/// Use a name that no other election uses. The returned future is dropped as soon as `leadership`
/// reports a change, and started again when the member leads again. Returns when the sender of
/// `leadership` is dropped, which happens when the node stops.
///
/// The future must not spawn tasks that outlive it. Whether writes that were already sent take
/// effect after it is dropped is decided by the fence. If it completes or panics, it is run again
/// in the same term after 200 ms, so it should wait forever if it has nothing left to do.
///
/// A [`Controller`](crate::Controller) does this for you, and adds a cache, a queue and retries.
pub async fn run_while_leader<S, C, F, Fut>(
    mut leadership: watch::Receiver<Leadership>,
    store: S,
    clock: C,
    name: &str,
    duties: F,
) where
    S: KeyValueStore,
    C: Clock,
    F: Fn(LeaderContext) -> Fut,
    Fut: Future,
{
    loop {
        let term = match leadership.wait_for(|now| now.ready).await {
            Ok(now) => now.term,
            Err(_) => return,
        };

        let term_ended = async {
            let is_over = |now: &Leadership| !now.ready || now.term != term;
            leadership.wait_for(is_over).await.is_err()
        };

        let stopped = tokio::select! {
            biased;
            stopped = term_ended => stopped,
            never = lead(&store, &clock, name, term, &duties) => match never {},
        };
        if stopped {
            return;
        }
    }
}

/// Acquires the fence and runs the control loops. If the fence can't be acquired, the attempt is
/// repeated until this member learns that it no longer leads.
async fn lead<S, C, F, Fut>(store: &S, clock: &C, name: &str, term: Term, duties: &F) -> Infallible
where
    S: KeyValueStore,
    C: Clock,
    F: Fn(LeaderContext) -> Fut,
    Fut: Future,
{
    let mut logged = None;
    loop {
        match Fence::acquire(store, name, term).await {
            Ok(fence) => {
                logged = None;
                let run = async { drop(duties(LeaderContext { term, fence }).await) };
                if let Err(panic) = catch_panic(run).await {
                    tracing::error!(
                        fence = name,
                        term,
                        panic,
                        "a control loop has panicked and is restarted"
                    );
                }
            }
            Err(error) if logged.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(fence = name, term, %error, "the control loops wait for their fence; retrying");
                logged = Some(error);
            }
        }
        clock.sleep(RETRY_DELAY).await;
    }
}

/// Runs a future of the manager. Returns the message if it panics.
pub(crate) async fn catch_panic<T>(future: impl Future<Output = T>) -> Result<T, String> {
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| {
        let literal = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
        literal.or_else(|| panic.downcast_ref().cloned()).unwrap_or_else(|| "no message".into())
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use raft_kv_types::{RaftRole, RangeRequest, Txn, TxnOp};

    use super::*;
    use crate::session::tests::run;
    use crate::test_support::{TestClock, TestStore};

    fn says(term: Term, ready: bool) -> Leadership {
        let role = if ready { RaftRole::Leader } else { RaftRole::Follower };
        Leadership { term, role, leader: None, ready }
    }

    /// Counts the running control loops of a member.
    #[derive(Clone, Default)]
    struct Running(Arc<AtomicUsize>);

    struct Run(Running);

    impl Running {
        fn begin(&self) -> Run {
            self.0.fetch_add(1, Ordering::SeqCst);
            Run(self.clone())
        }

        fn count(&self) -> usize {
            self.0.load(Ordering::SeqCst)
        }
    }

    impl Drop for Run {
        fn drop(&mut self) {
            self.0.0.fetch_sub(1, Ordering::SeqCst);
        }
    }

    async fn settle() {
        for _ in 0..20 {
            tokio::task::yield_now().await;
        }
    }

    /// Starts a member whose control loop never ends.
    fn start(
        leadership: watch::Receiver<Leadership>,
        store: TestStore,
    ) -> (Running, tokio::task::JoinHandle<()>) {
        let running = Running::default();
        let counter = running.clone();
        let duties = run_while_leader(leadership, store, TestClock::new(), "test", move |_| {
            let run = counter.begin();
            async move {
                std::future::pending::<()>().await;
                drop(run);
            }
        });
        (running, tokio::spawn(duties))
    }

    /// Returns the number of running loops after each change of the leadership.
    async fn running_after(words: &[Leadership]) -> Vec<usize> {
        let (sender, receiver) = watch::channel(says(0, false));
        let (running, task) = start(receiver, TestStore::new());
        let mut seen = Vec::new();
        for word in words {
            sender.send_replace(*word);
            settle().await;
            seen.push(running.count());
        }
        drop(sender);
        task.await.unwrap();
        assert_eq!(running.count(), 0, "a control loop outlived its node");
        seen
    }

    #[test]
    fn control_loops_run_while_the_member_leads_and_is_ready() {
        let words = [
            says(1, false),
            says(2, true),
            says(3, false),
            says(4, true),
            says(5, true),
            says(5, false),
        ];
        assert_eq!(run(running_after(&words)), [0, 1, 0, 1, 1, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn control_loops_that_complete_or_panic_are_restarted_in_the_same_term() {
        let (sender, receiver) = watch::channel(says(3, true));
        let runs = Arc::new(AtomicUsize::new(0));
        let begun = runs.clone();

        let task = tokio::spawn(run_while_leader(
            receiver,
            TestStore::new(),
            TestClock::new(),
            "test",
            move |duty| {
                assert_eq!(duty.term, 3);
                assert_eq!(duty.fence.term, 3);
                let run = begun.fetch_add(1, Ordering::SeqCst);
                assert_ne!(run, 0, "the first run panics before it returns a future");
                async move { assert_ne!(run, 1, "the future of the second run panics") }
            },
        ));

        while runs.load(Ordering::SeqCst) < 4 {
            assert!(!task.is_finished());
            tokio::time::sleep(RETRY_DELAY).await;
        }

        drop(sender);
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn acquiring_the_fence_is_retried() {
        let world = TestStore::new();
        world.fail(3);
        let (sender, receiver) = watch::channel(says(3, true));
        let (running, task) = start(receiver, world);
        while running.count() == 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        drop(sender);
        task.await.unwrap();
    }

    const COUNTER: &str = "counter";

    /// Writes once with the fence of the term. Returns whether the write succeeded.
    async fn write(store: &TestStore, duty: &LeaderContext) -> bool {
        let put = TxnOp::put(COUNTER, duty.term.to_be_bytes().to_vec());
        store.txn(Txn::new().when([duty.fence.compare()]).then([put])).await.unwrap().1.succeeded
    }

    async fn last_term(store: &TestStore) -> Term {
        let kvs = store.range(RangeRequest::key(COUNTER)).await.unwrap().1.kvs;
        kvs.first().map_or(0, |kv| Term::from_be_bytes(kv.value.as_ref().try_into().unwrap()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_former_leader_cannot_write_with_its_fence() {
        let store = TestStore::new();
        // Former leaders keep their fence, as if they never learned of the new one.
        let mut duties: Vec<LeaderContext> = Vec::new();

        for term in 1..=20 {
            let fence = Fence::acquire(&store, "test", term).await.unwrap();
            duties.push(LeaderContext { term, fence });
            for duty in &duties {
                let taken = write(&store, duty).await;
                assert_eq!(taken, duty.term == term, "term {} wrote in {term}", duty.term);
                assert!(last_term(&store).await == term || !taken);
            }
            assert_eq!(last_term(&store).await, term);
            for old in 0..term {
                assert!(
                    Fence::acquire(&store, "test", old).await.is_err(),
                    "term {old} acquired the fence of term {term}"
                );
            }
        }
    }
}
