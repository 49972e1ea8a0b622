//! Keeps a member that starts from serving its own past.
//!
//! After a crash, its state is that of the last flush, and the log has the rest. The commit index
//! on disk lags, so only a quorum can say whether the last entries of the log count.

use std::time::Duration;

use raft_kv_types::Index;
use raft_kv_types::error::Error;
use tokio::time::{Instant, sleep};

use crate::member::context::{CATCH_UP_PAUSE, MemberContext};
use crate::runtime::NodeRuntime;

/// For how many election timeouts a member waits for a quorum if it may lack writes that it has
/// served.
const QUORUM_WAIT: u32 = 5;
const REPLAY_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until the member may serve clients, and lets it. It never does if it stops first.
pub(super) async fn wait_for_replay(member: &MemberContext) {
    // A member that has just joined has no past.
    let has_state = member.has_state();
    // `Node::stopped` reports the error.
    if !has_state || replay(&member.runtime).await.is_ok() {
        member.has_replayed.send_replace(true);
    }
}

async fn replay(runtime: &NodeRuntime) -> Result<(), Error> {
    let log_end = runtime.status().await?.0.last_index;
    let is_complete = apply_committed(runtime, log_end).await?;

    // With all of its log applied, it lacks only what the others have written since.
    let wait = runtime.election_timeout() * if is_complete { 1 } else { QUORUM_WAIT };
    if passes_barrier(runtime, Instant::now() + wait).await? {
        return Ok(());
    }

    // A quorum may have responded, and only the entries take long.
    if !apply_committed(runtime, log_end).await? {
        tracing::warn!(
            "starting without a quorum; until a quorum is available, serializable reads and \
             watches may miss the latest writes"
        );
    }
    Ok(())
}

/// Waits until the entries up to `log_end` are applied, as far as they are known to be committed.
/// Returns whether these were all.
async fn apply_committed(runtime: &NodeRuntime, log_end: Index) -> Result<bool, Error> {
    loop {
        let (status, _) = runtime.status().await?;
        if status.applied >= status.commit.min(log_end) {
            return Ok(status.applied >= log_end);
        }
        sleep(REPLAY_CHECK_INTERVAL).await;
    }
}

async fn passes_barrier(runtime: &NodeRuntime, deadline: Instant) -> Result<bool, Error> {
    while let Some(left) = deadline.checked_duration_since(Instant::now()) {
        match runtime.barrier(left).await {
            Ok(()) => return Ok(true),
            Err(stopped @ Error::Stopped(_)) => return Err(stopped),
            Err(_) => sleep(CATCH_UP_PAUSE).await,
        }
    }
    Ok(false)
}
