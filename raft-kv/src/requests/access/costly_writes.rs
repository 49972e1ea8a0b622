//! Limits writes whose cost depends on the stored keys: transactions and deletes with ranges, lease
//! revocations, rollbacks, and any write that reads large values.
//!
//! Every member applies all commands sequentially, so one expensive command delays the whole
//! cluster. The cost of such a write is therefore checked before it enters the log, and the total
//! cost of one member's writes in progress is limited.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_engine::request::NodeRequest;
use raft_kv_net::FairQueue;
use raft_kv_store::{Command, CommandResponse, Origin, StateView, read};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{DeleteRequest, Header, NodeId};

use super::origin::RequestOrigin;
use super::response_memory::ResponseMemory;
use crate::internal_limits::{
    MAX_BRIEF_READ_KEYS, MAX_TXN_READ_KEYS, SMALL_RESPONSE_BYTES, VALUE_READ_BYTES,
};
use crate::member::context::MemberContext;
use crate::member::read_limiter::read_state;
use crate::threads::request_permit::RequestPermit;

/// Limits the costly writes in progress.
pub(crate) struct CostlyWrites {
    member: Arc<MemberContext>,
    /// A write takes one turn for each key that it reads or deletes.
    turns: FairQueue<Option<NodeId>>,
    /// A single turn for rollbacks and for points at older revisions. They can run for minutes, and
    /// must not keep other writes waiting for `turns`.
    point_turn: FairQueue<Option<NodeId>>,
    responses: Arc<ResponseMemory>,
}

impl CostlyWrites {
    pub(crate) fn new(member: Arc<MemberContext>, responses: Arc<ResponseMemory>) -> Self {
        let keys = MAX_TXN_READ_KEYS as usize;
        Self {
            member,
            turns: FairQueue::new(keys, keys),
            point_turn: FairQueue::new(1, 1),
            responses,
        }
    }

    /// Returns the total size of the individual values that a command would read if it were applied
    /// now, in bytes.
    pub(crate) async fn loaded_bytes(
        &self,
        sender: &RequestOrigin,
        command: &Command,
        timeout: Duration,
    ) -> Result<usize, Error> {
        let keys = read::loaded_keys(command);
        if keys.is_empty() {
            return Ok(0);
        }

        let runtime = &self.member.runtime;
        match runtime.read_briefly(MAX_BRIEF_READ_KEYS, |view| read::loaded_bytes(view, &keys)) {
            Ok(Some(bytes)) => Ok(bytes),
            // A member that has just joined proposes writes before it has the keys.
            Err(Error::NotDone(NotDone::NoState)) => Ok(0),
            Err(error) => Err(error),
            Ok(None) => {
                let read = move |view: &dyn StateView| read::loaded_bytes(view, &keys).map(Ok);
                let timeout = sender.queue_timeout(timeout);
                Box::pin(read_state(runtime, sender.node, timeout, read)).await
            }
        }
    }

    /// Checks the cost of a command, then waits until it is applied. The limits of `sender` apply.
    /// `loaded_bytes` is the result of [`loaded_bytes`](Self::loaded_bytes).
    ///
    /// # Errors
    /// Returns a rejection if the cost exceeds a limit, [`NotDone::Busy`] if too many other costly
    /// writes are in progress, and [`NotDone::Deadline`] if the check took too long.
    pub(crate) async fn apply(
        &self,
        sender: &RequestOrigin,
        origin: Origin,
        command: Command,
        loaded_bytes: usize,
        timeout: Duration,
    ) -> Result<(Header, CommandResponse), Error> {
        // Invalid arguments are reported first, as when the command is applied.
        raft_kv_store::validate(&command)?;

        let since = Instant::now();
        let has_idempotency_key = origin.idempotency_key.is_some();
        let node = sender.node;
        let queue_timeout = || sender.queue_timeout(timeout).saturating_sub(since.elapsed());
        let left = || queue_timeout().min(timeout);

        let mut keys = self.cost(node, &origin, &command, queue_timeout()).await;
        if matches!(keys, Err(Error::Rejected(_)) | Ok(None)) {
            // This member may be behind, and another client may already have deleted the keys.
            self.member.barrier(left()).await?;
            keys = self.cost(node, &origin, &command, queue_timeout()).await;
        }
        let keys = match keys {
            // Propose it anyway. The members will also reject it, and store the rejection for
            // retries.
            Err(Error::Rejected(_)) if has_idempotency_key => MAX_TXN_READ_KEYS,
            // The members cannot reject this deterministically, because they differ in how many
            // deleted keys they still hold. A rejection that is not stored would be wrong if a
            // delayed retry succeeds later, so report a temporary failure instead.
            Ok(None) if has_idempotency_key => return Err(Error::NotDone(NotDone::Busy)),
            keys => keys?.ok_or_else(too_many_skipped)?,
        };

        // Reserve the memory before taking a turn, so that this wait does not delay writes with
        // small responses.
        let response_bytes = loaded_bytes + listed_bytes(&command, keys);
        let reserved = if response_bytes > SMALL_RESPONSE_BYTES {
            Some(self.responses.reserve(sender, response_bytes, queue_timeout()).await?)
        } else {
            None
        };

        let turn = match command {
            Command::Point(_) => self.point_turn.turn(node, 1),
            // A delete with more keys than there are turns takes all turns, and so runs alone.
            _ => self.turns.turn(node, keys.clamp(1, MAX_TXN_READ_KEYS) as usize),
        };
        let turn = tokio::time::timeout(queue_timeout(), turn);
        let turn = turn.await.map_err(|_| Error::NotDone(NotDone::Busy))?;

        if matches!(command, Command::Point(_)) {
            // Check again: more keys may have changed during the wait, and the members do not limit
            // a rollback when they apply it.
            self.member.barrier(left()).await?;
            let checked = self.cost(node, &origin, &command, queue_timeout()).await;
            if has_idempotency_key && matches!(checked, Err(Error::Rejected(_)) | Ok(None)) {
                return Err(Error::NotDone(NotDone::Busy));
            }
            checked?.ok_or_else(too_many_skipped)?;
        }

        let member = self.member.clone();
        let left = left();
        if left.is_zero() {
            // Applying the command would take every member as long as this check took.
            return Err(Error::NotDone(NotDone::Deadline));
        }

        // Use a separate task, because the write continues, and must keep its turn, even if its
        // client disconnects.
        let applied = RequestPermit::current().spawn(async move {
            let _turn = turn;
            let response = member.propose(NodeRequest::Command { command, origin }, left).await;
            response.map(|response| (response, reserved))
        });
        let (response, reserved) =
            applied.await.unwrap_or(Err(Error::Unknown(Unknown::ShuttingDown)))?;

        if let Some(reservation) = &sender.reservation {
            *reservation.lock() = reserved;
        }
        Ok(response)
    }

    /// Returns the number of keys that a command reads or deletes, or `None` if it would have to
    /// skip too many deleted keys.
    async fn cost(
        &self,
        node: Option<NodeId>,
        origin: &Origin,
        command: &Command,
        timeout: Duration,
    ) -> Result<Option<u64>, Error> {
        let origin = origin.clone();
        let command = command.clone();
        let read = move |view: &dyn StateView| match origin.idempotency_key {
            // A retry only looks up the stored response.
            Some(key) if read::is_repeated(view, key)? => Ok(Ok(Some(1))),
            _ => read::check_cost(view, &origin.caller, &command),
        };
        read_state(&self.member.runtime, node, timeout, read).await
    }
}

/// Returns an upper bound on the size of the keys in the response to a command with this cost, in
/// bytes.
fn listed_bytes(command: &Command, keys: u64) -> usize {
    match command {
        Command::Txn(_) | Command::Delete(DeleteRequest { prev_kv: true, .. }) => {
            keys as usize * VALUE_READ_BYTES
        }
        _ => 0,
    }
}

pub(crate) fn too_many_skipped() -> Rejection {
    let why = "too many keys in these ranges were deleted recently, and every member would have \
               to skip them; use fewer or smaller ranges, or try again in a minute";
    Rejection::invalid("ranges", why)
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{DeleteRequest, IdempotencyKey, KeyRange, Txn, TxnOp};

    use super::*;
    use crate::internal_limits::{MAX_TXN_OPS, MAX_TXN_SKIPPED_KEYS};
    use crate::tests::support::{cluster, put};

    /// Every member would skip the deleted keys once for each range.
    #[tokio::test]
    async fn a_transaction_that_skips_many_deleted_keys_is_not_proposed() {
        let dir = tempfile::tempdir().unwrap();
        let node = cluster(dir.path(), &["a"]).await.remove(0);
        let client = node.client();

        for from in (0..=MAX_TXN_SKIPPED_KEYS as usize / MAX_TXN_OPS).step_by(100) {
            let puts = (from..from + 100).map(|number| TxnOp::Put(put(&format!("k/{number}"), "")));
            client.txn(Txn { success: puts.collect(), ..Txn::default() }).await.unwrap();
        }

        let delete = DeleteRequest::prefix("k/");
        client.delete_with(delete.clone()).await.unwrap();

        let txn =
            |ranges| Txn { success: vec![TxnOp::Delete(delete.clone()); ranges], ..Txn::default() };
        let error = client.txn(txn(MAX_TXN_OPS)).await.unwrap_err();
        let field = matches!(&error, Error::Rejected(Rejection::Invalid { field, .. }) if field == "ranges");
        assert!(field, "{error}");

        // With a retry ID, too.
        let origin = Origin {
            idempotency_key: Some(IdempotencyKey { client: 1, seq: 1 }),
            ..Origin::default()
        };
        let command = Command::Txn(txn(MAX_TXN_OPS));
        let result = node
            .service()
            .costly_writes
            .apply(&RequestOrigin::default(), origin, command, 0, Duration::from_secs(20))
            .await;
        assert!(matches!(result, Err(Error::NotDone(NotDone::Busy))), "{result:?}");

        client.txn(txn(1)).await.unwrap();
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_write_whose_check_takes_too_long_is_not_proposed() {
        let dir = tempfile::tempdir().unwrap();
        let node = cluster(dir.path(), &["a"]).await.remove(0);
        node.client().put("k", "v").await.unwrap();
        let delete = Command::Delete(DeleteRequest::new(KeyRange::all()));
        let result = node
            .service()
            .costly_writes
            .apply(&RequestOrigin::default(), Origin::default(), delete, 0, Duration::ZERO)
            .await;
        assert!(matches!(result, Err(Error::NotDone(_))), "{result:?}");
        assert!(node.client().get("k").await.unwrap().is_some());
        node.shutdown().await.unwrap();
    }
}
