//! Holds the writes that have to wait for a job, such as a large rollback.
//!
//! A job can run for minutes. Blocked writes therefore leave the ordinary request queue, and wait
//! in a small budget of their own. Otherwise they would crowd out the requests that can continue.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_net::FairBudget;
use raft_kv_types::NodeId;
use raft_kv_types::error::{Error, NotDone};

use super::origin::RequestOrigin;
use crate::internal_limits::OPEN_REQUEST_BYTES;
use crate::member::context::MemberContext;
use crate::member::memory::Memory;

/// How long a write may wait for a rollback or a large delete if the memory for such writes is used
/// up.
const BLOCKED_WRITE_GRACE: Duration = Duration::from_secs(1);

pub(crate) struct BlockedWrites {
    budget: Arc<FairBudget<Option<NodeId>>>,
}

impl BlockedWrites {
    pub(crate) fn new(memory: Memory) -> Self {
        let bytes = memory.blocked_write_bytes();
        Self { budget: FairBudget::new(bytes, bytes / 8) }
    }

    /// Waits until a blocked write of `size` bytes should be proposed again. As in any other
    /// [queue](RequestOrigin::queue), the wait is deducted from `timeout`.
    ///
    /// # Errors
    /// Returns [`NotDone::Blocked`] if the write times out, or if there is no room for it to keep
    /// waiting.
    pub(crate) async fn wait(
        &self,
        member: &MemberContext,
        origin: &RequestOrigin,
        size: usize,
        timeout: &mut Duration,
    ) -> Result<(), Error> {
        let is_local = origin.node.is_none();
        let share = self.budget.try_take_as(origin.node, OPEN_REQUEST_BYTES + size, is_local);

        // A member without a leader may never see the job end. Proposing the write again either
        // finds the next leader, or tells the client that there is none.
        let mut leadership = member.runtime.leadership();
        let is_retry_due = async {
            tokio::select! {
                () = member.runtime.job_ended() => true,
                _ = leadership.wait_for(|current| current.leader.is_none()) => true,
                () = tokio::time::sleep(BLOCKED_WRITE_GRACE), if share.is_none() => false,
            }
        };
        match origin.queue(timeout, is_retry_due).await {
            Ok(true) => Ok(()),
            Ok(false) | Err(_) => Err(Error::NotDone(NotDone::Blocked)),
        }
    }
}
