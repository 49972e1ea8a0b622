//! What the worker sessions of one member share, and the keys that mark nodes as connected.

use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{
    Compare, KeyValue, LeaseId, NodeId, PutRequest, RangeRequest, Txn, TxnOp, TxnOpResponse,
    wire_struct,
};

use super::registry::{SessionId, SessionRegistry};
use super::report_queue::ReportQueue;
use super::token::{SyncPosition, TokenSealer};
use super::types::SessionSettings;
use super::write_limiter::WriteLimiter;
use crate::store::{Clock, KeyValueStore};
use crate::{Orchestrator, layout};

/// What the record of a new session costs in the [`WriteLimiter`]. This is much more than its size,
/// because each one is a revision that all members receive.
const SESSION_COST: usize = 64 * 1024;

/// What the sessions of one member share.
#[derive(Debug)]
pub(super) struct DispatcherInner<S, C> {
    pub orchestrator: Orchestrator<S, C>,
    pub settings: SessionSettings,
    /// The first number in the IDs of all sessions of this member.
    pub id: u64,
    pub registry: SessionRegistry,
    pub reports: ReportQueue,
    pub writes: WriteLimiter,
    pub sealer: Mutex<Option<Arc<TokenSealer>>>,
    /// A busy member sends fewer and larger updates, so heartbeats never wait behind thousands of
    /// them.
    pub updates: tokio::sync::Semaphore,
    /// When many workers connect at once, some succeed in time instead of none.
    pub openings: tokio::sync::Semaphore,
}

impl<S: KeyValueStore, C: Clock> DispatcherInner<S, C> {
    /// Marks the node as connected through a new session, which ends all others. Writes nothing if
    /// the node's last session was on this member and is still recorded: the registry has ended it.
    pub async fn take_over(&self, node: NodeId, id: SessionId) -> Result<LeaseId, Error> {
        let store = self.orchestrator.store();
        let (_, found) = store.range(RangeRequest::key(layout::alive(node))).await?;
        if let Some(kv) = found.kvs.first()
            && SessionRecord::of(kv).is_some_and(|last| last.dispatcher == self.id)
            && store.lease_keep_alive(kv.lease).await.is_ok()
        {
            self.registry.recorded(node, id, kv.mod_revision);
            return Ok(kv.lease);
        }
        if self.writes.admit(node, SESSION_COST, self.orchestrator.clock().now()).is_err() {
            return Err(Error::NotDone(NotDone::limit_reached("new sessions of this worker")));
        }
        let lease = self.mark_connected(node, id, true).await?;
        Ok(lease.expect("a session that takes over is never rejected"))
    }

    /// Marks the node as connected with a key that is bound to a new lease. Returns `None` if
    /// another session of the node has done so, unless `takes_over` is true.
    pub async fn mark_connected(
        &self,
        node: NodeId,
        id: SessionId,
        takes_over: bool,
    ) -> Result<Option<LeaseId>, Error> {
        let store = self.orchestrator.store();
        let lease = store.session_lease_grant(self.settings.ttl()).await?;
        let key = layout::alive(node);
        let (header, _) = store.range(RangeRequest::key(key.clone()).serializable()).await?;
        let record =
            SessionRecord { member: header.member, dispatcher: id[0], number: id[1] }.to_bytes();
        let put = Txn::new()
            .then([TxnOp::Put(PutRequest::new(key.clone(), record.clone()).with_lease(lease))]);
        let request = if takes_over {
            put
        } else {
            let if_missing = put.clone().when([Compare::create_revision(key.clone()).equals(0)]);
            put.when([Compare::value(key).equals(record)]).otherwise([TxnOp::Txn(if_missing)])
        };
        let (header, answer) = store.txn(request).await?;
        let nested = answer
            .responses
            .iter()
            .any(|response| matches!(response, TxnOpResponse::Txn(nested) if nested.succeeded));
        if answer.succeeded || nested {
            self.registry.recorded(node, id, header.revision);
            return Ok(Some(lease));
        }
        store.lease_revoke(lease).await?;
        Ok(None)
    }

    /// Returns the cluster's key for session tokens. The first member that needs the key creates
    /// it.
    pub async fn sealer(&self) -> Result<Arc<TokenSealer>, Error> {
        if let Some(sealer) = self.sealer.lock().clone() {
            return Ok(sealer);
        }
        let clock = self.orchestrator.clock();
        let mut fresh = [0; 32];
        for part in fresh.chunks_mut(8) {
            part.copy_from_slice(&clock.random().to_le_bytes());
        }
        let key = layout::token_key();
        let request = Txn::new()
            .when([Compare::create_revision(key.clone()).equals(0)])
            .then([TxnOp::put(key.clone(), fresh.to_vec())]);
        self.orchestrator.store().txn(request).await?;
        let (_, found) = self.orchestrator.store().range(RangeRequest::key(key)).await?;
        let broken = || Rejection::Malformed { what: "the key for session tokens".into() };
        let sealer =
            found.kvs.first().and_then(|kv| TokenSealer::of(&kv.value)).ok_or_else(broken)?;
        Ok(self.sealer.lock().get_or_insert_with(|| Arc::new(sealer)).clone())
    }
}

/// The value of the key that marks a node as connected.
pub(super) struct SessionRecord {
    /// The member that serves the session.
    pub member: NodeId,
    /// The two parts of the [`SessionId`].
    pub dispatcher: u64,
    pub number: u64,
}
wire_struct!(SessionRecord { member, dispatcher, number });

impl SessionRecord {
    pub fn of(kv: &KeyValue) -> Option<Self> {
        Self::from_bytes(kv.value.clone()).ok()
    }
}

/// The position before the first update.
pub(super) const NOTHING: SyncPosition = SyncPosition { base: 0, seen: 0 };
