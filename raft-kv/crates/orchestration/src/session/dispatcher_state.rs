//! What the worker sessions of one member share, and the keys that mark nodes as connected.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{Compare, KeyValue, NodeId, RangeRequest, Revision, Txn, TxnOp, wire_struct};

use super::opening_queue::OpeningQueue;
use super::presence::Presence;
use super::registry::{SessionId, SessionRegistry};
use super::report_queue::ReportQueue;
use super::token::{SyncPosition, TokenSealer};
use super::types::SessionSettings;
use super::write_limiter::WriteLimiter;
use crate::store::{Clock, KeyValueStore};
use crate::{Orchestrator, fence, layout};

/// What the record of a new session costs in the [`WriteLimiter`]. This is much more than its size,
/// because each one is a revision that all members receive.
pub(super) const SESSION_COST: usize = 64 * 1024;

/// What the sessions of one member share.
#[derive(Debug)]
pub(super) struct DispatcherInner<S, C> {
    pub orchestrator: Orchestrator<S, C>,
    pub settings: SessionSettings,
    /// The first number in the IDs of all sessions of this member.
    pub id: u64,
    pub registry: SessionRegistry,
    pub presence: Presence<S, C>,
    pub reports: ReportQueue,
    pub writes: WriteLimiter,
    pub sealer: Mutex<Option<Arc<TokenSealer>>>,
    /// The revision of the last restore, once it was read. No running cluster gets another one.
    pub last_restore: OnceLock<Revision>,
    /// A busy member sends fewer and larger updates, so heartbeats never wait behind thousands of
    /// them.
    pub updates: tokio::sync::Semaphore,
    pub openings: OpeningQueue,
}

impl<S: KeyValueStore, C: Clock> DispatcherInner<S, C> {
    /// Marks the node as connected through a new session, which ends all others. Writes nothing if
    /// the node's last session was on this member and is still recorded: the registry has ended it.
    pub async fn take_over(&self, node: NodeId, id: SessionId) -> Result<(), Error> {
        let request = RangeRequest::key(layout::alive(node)).keys_only();
        let (_, found) = self.orchestrator.store().range(request).await?;
        let stored = found.kvs.first().map(|kv| kv.mod_revision);

        let revision = match stored.filter(|revision| self.presence.has(node, *revision)) {
            Some(revision) => revision,
            None => {
                if self.writes.admit(node, SESSION_COST, self.orchestrator.clock().now()).is_err() {
                    return Err(Error::NotDone(NotDone::limit_reached(
                        "new sessions of this worker",
                    )));
                }
                let record = SessionRecord { dispatcher: id[0], number: id[1] };
                self.presence.arrive(node, record.to_bytes()).await?
            }
        };
        self.registry.recorded(node, id, revision);
        Ok(())
    }

    pub async fn last_restore(&self) -> Result<Revision, Error> {
        if let Some(revision) = self.last_restore.get() {
            return Ok(*revision);
        }
        let revision = fence::last_restore(self.orchestrator.store()).await?;
        Ok(*self.last_restore.get_or_init(|| revision))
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
    /// The two parts of the [`SessionId`].
    pub dispatcher: u64,
    pub number: u64,
}
wire_struct!(SessionRecord { dispatcher, number });

impl SessionRecord {
    pub fn of(kv: &KeyValue) -> Option<Self> {
        Self::from_bytes(kv.value.clone()).ok()
    }
}

/// The position before the first update.
pub(super) const NOTHING: SyncPosition = SyncPosition { base: 0, seen: 0 };
