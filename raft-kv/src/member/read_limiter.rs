//! Limits blocking reads of the state. Reads of many keys wait for each other, and do not delay
//! short reads for long. One caller's reads do not delay other callers.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use raft_kv_net::FairQueue;
use raft_kv_store::read::read_limited;
use raft_kv_store::{StateResult, StateView};
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone};

use crate::internal_limits;
use crate::threads::NodeRuntime;
use crate::threads::request_permit::RequestPermit;

/// Maximum number of concurrent range reads and read-only transactions in one process; further ones
/// wait.
const MAX_RANGE_READS: usize = 16;
/// Maximum number of concurrent large reads in one process, including scans of the whole store for
/// checksums and measurements. Further reads wait. One caller can use half of them.
const MAX_LARGE_READS: usize = 4;

/// Limits concurrent blocking reads. The limit is shared by all members of the process, as is the
/// thread pool.
struct ReadLimiter(LazyLock<FairQueue<Option<NodeId>>>);

/// The limiter for reads of at most [`internal_limits::MAX_SHORT_READ_KEYS`] keys. Even such a read is slow
/// if it has to skip very many deleted keys, so no caller can take all turns.
static SHORT_READS: ReadLimiter =
    ReadLimiter(LazyLock::new(|| FairQueue::new(MAX_RANGE_READS, MAX_RANGE_READS / 2)));

/// The limiter for all other reads, including reads of the whole store. Here, too, no caller can
/// take all turns.
static LARGE_READS: ReadLimiter =
    ReadLimiter(LazyLock::new(|| FairQueue::new(MAX_LARGE_READS, MAX_LARGE_READS / 2)));

/// Reads the state on another thread, for the node that the request came from. A read that turns
/// out to be large is stopped, and starts again when it is its turn among the large ones.
///
/// # Errors
/// [`NotDone::Busy`] if its turn did not come in time, and any error from `read`.
pub(crate) async fn read_state<R: Send + 'static>(
    runtime: &Arc<NodeRuntime>,
    caller: Option<NodeId>,
    timeout: Duration,
    read: impl Fn(&dyn StateView) -> StateResult<R> + Send + Sync + 'static,
) -> Result<R, Error> {
    let since = Instant::now();
    let read = Arc::new(read);
    let state = runtime.clone();
    let first = read.clone();
    let short = move || {
        let mut keys = internal_limits::MAX_SHORT_READ_KEYS;
        state.read(|view| read_limited(view, &mut keys, &*first))
    };

    if let Some(result) = SHORT_READS.run(caller, timeout, short).await?? {
        return Ok(result?);
    }

    read_large(runtime, caller, timeout.saturating_sub(since.elapsed()), move |view| read(view))
        .await
}

/// Like [`read_state`], for a read that is known to be large. `timeout` limits only the wait for
/// its turn.
pub(crate) async fn read_large<R: Send + 'static>(
    runtime: &Arc<NodeRuntime>,
    caller: Option<NodeId>,
    timeout: Duration,
    read: impl FnOnce(&dyn StateView) -> StateResult<R> + Send + 'static,
) -> Result<R, Error> {
    let runtime = runtime.clone();
    LARGE_READS.run(caller, timeout, move || Ok(runtime.read(read)??)).await?
}

impl ReadLimiter {
    /// Runs blocking work on another thread once it is the caller's turn. If the request is
    /// cancelled, the turn ends when the work is done.
    ///
    /// # Errors
    /// [`NotDone::Busy`] if it was not the caller's turn in time.
    async fn run<R: Send + 'static>(
        &'static self,
        caller: Option<NodeId>,
        timeout: Duration,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> Result<R, Error> {
        let turn = tokio::time::timeout(timeout, self.0.turn(caller, 1)).await;
        let turn = turn.map_err(|_| Error::NotDone(NotDone::Busy))?;
        let permit = RequestPermit::current().and(turn);
        Ok(permit.spawn_blocking(work).await.expect("reading does not panic"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use parking_lot::Mutex;
    use raft_kv_store::Table;

    use super::*;
    use crate::tests::support::cluster;

    /// Concurrent reads never exceed the limit, and a cancelled request does not end its turn
    /// before its read is done.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn concurrent_reads_are_limited() {
        static READS: ReadLimiter = ReadLimiter(LazyLock::new(|| FairQueue::new(3, 3)));
        static NOW: AtomicUsize = AtomicUsize::new(0);

        let (open, gate) = std::sync::mpsc::channel::<()>();
        let gate = Arc::new(Mutex::new(gate));
        let read = move || {
            let now = NOW.fetch_add(1, Ordering::SeqCst) + 1;
            assert!(now <= 3, "{now} reads at the same time");
            let _ = gate.lock().recv();
            NOW.fetch_sub(1, Ordering::SeqCst);
        };

        let timeout = Duration::from_secs(20);
        let ask = |timeout| tokio::spawn(READS.run(None, timeout, read.clone()));

        let first: Vec<_> = (0..3).map(|_| ask(timeout)).collect();
        while NOW.load(Ordering::SeqCst) < 3 {
            tokio::task::yield_now().await;
        }

        first.iter().for_each(tokio::task::JoinHandle::abort);
        let busy = ask(Duration::from_millis(20)).await.unwrap();
        assert!(matches!(busy, Err(Error::NotDone(NotDone::Busy))), "{busy:?}");

        let rest: Vec<_> = (0..20).map(|_| ask(timeout)).collect();
        drop(open);
        for one in rest {
            one.await.unwrap().unwrap();
        }
    }

    #[test]
    fn short_reads_of_one_caller_leave_turns_to_others() {
        let turn = |_| SHORT_READS.0.try_turn(Some(NodeId(u64::MAX)), 1);
        let turns: Vec<_> = (0..MAX_RANGE_READS).filter_map(turn).collect();
        assert!(turns.len() <= MAX_RANGE_READS / 2, "{}", turns.len());
    }

    /// While others read many keys, a short read is served, and another large one has to wait.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn large_reads_delay_only_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let node = cluster(dir.path(), &["a"]).await.remove(0);
        let runtime = &node.service().member.runtime;

        let read = |records: u64, timeout| {
            let read = move |view: &dyn StateView| {
                (0..records).try_for_each(|_| view.get(Table::Meta, b"").map(drop)).map(Ok)
            };
            read_state(runtime, None, timeout, read)
        };

        let (short, large) =
            (internal_limits::MAX_SHORT_READ_KEYS, internal_limits::MAX_SHORT_READ_KEYS + 1);
        let timeout = Duration::from_secs(20);

        let (open, gate) = std::sync::mpsc::channel::<()>();
        let gate = Arc::new(Mutex::new(gate));
        let others: Vec<_> = (0..MAX_LARGE_READS as u64)
            .map(|number| {
                let gate = gate.clone();
                let read = move || {
                    let _ = gate.lock().recv();
                };
                tokio::spawn(LARGE_READS.run(Some(NodeId(number)), timeout, read))
            })
            .collect();

        while LARGE_READS.0.free() > 0 {
            tokio::task::yield_now().await;
        }

        assert_eq!(read(short, timeout).await, Ok(()));
        assert_eq!(
            read(large, Duration::from_millis(50)).await,
            Err(Error::NotDone(NotDone::Busy))
        );

        drop(open);
        assert_eq!(read(large, timeout).await, Ok(()));
        for other in others {
            other.await.unwrap().unwrap();
        }
        node.shutdown().await.unwrap();
    }
}
