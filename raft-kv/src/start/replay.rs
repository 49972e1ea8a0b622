//! Prevents a restarting member from serving state that is older than what it served before.
//!
//! After a crash, the state is only as recent as the last flush, and the remaining entries are in
//! the log. The commit index on disk lags behind, so only a quorum can tell whether the last
//! entries in the log are committed.

use std::time::Duration;

use raft_kv_types::Index;
use raft_kv_types::error::Error;
use tokio::time::{Instant, sleep};

use crate::member::context::{CATCH_UP_PAUSE, MemberContext};
use crate::threads::NodeRuntime;

/// How many election timeouts a member waits for a quorum if it may be missing writes that it has
/// already served.
const QUORUM_WAIT: u32 = 5;
const REPLAY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until the member has caught up, and then allows it to serve clients. If the member stops
/// first, it never serves them.
pub(super) async fn wait_for_replay(member: &MemberContext) {
    // A member that has just joined has never served anything.
    let has_state = member.has_state();
    // `Node::stopped` reports the error.
    if !has_state || replay(&member.runtime).await.is_ok() {
        member.has_replayed.send_replace(true);
    }
}

async fn replay(runtime: &NodeRuntime) -> Result<(), Error> {
    let log_end = runtime.status().await?.0.last_index;
    let is_complete = apply_committed(runtime, log_end).await?;

    // If its whole log is applied, the member lacks only what the others have written since, so it
    // waits only briefly.
    let wait = runtime.election_timeout() * if is_complete { 1 } else { QUORUM_WAIT };
    if passes_barrier(runtime, Instant::now() + wait).await? {
        return Ok(());
    }

    // The barrier may have timed out only because applying the entries takes long, although a
    // quorum responded.
    if !apply_committed(runtime, log_end).await? {
        tracing::warn!(
            "starting without a quorum; until a quorum is available, serializable reads and \
             watches may miss the latest writes"
        );
    }
    Ok(())
}

/// Waits until all entries up to `log_end` that are known to be committed have been applied.
/// Returns whether that covers the whole log.
async fn apply_committed(runtime: &NodeRuntime, log_end: Index) -> Result<bool, Error> {
    loop {
        let (status, _) = runtime.status().await?;
        if status.applied >= status.commit.min(log_end) {
            return Ok(status.applied >= log_end);
        }
        sleep(REPLAY_CHECK_INTERVAL).await;
    }
}

/// Returns whether a read barrier succeeds before `deadline`, which proves that this member has
/// caught up with a quorum.
async fn passes_barrier(runtime: &NodeRuntime, deadline: Instant) -> Result<bool, Error> {
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        match runtime.barrier(remaining).await {
            Ok(()) => return Ok(true),
            Err(stopped @ Error::Stopped(_)) => return Err(stopped),
            Err(_) => sleep(CATCH_UP_PAUSE).await,
        }
    }
    Ok(false)
}
