//! What the worker sessions of one member share, and the keys that mark nodes as connected.

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::{Compare, KeyValue, NodeId, RangeRequest, Revision, Txn, TxnOp, wire_struct};

use super::opening_queue::OpeningQueue;
use super::ownership::{Owner, Refusals};
use super::presence::Presence;
use super::registry::{SessionId, SessionRegistry};
use super::report_queue::ReportQueue;
use super::token::{SyncPosition, TokenSealer};
use super::types::{SessionOpening, SessionSettings};
use super::write_limiter::WriteLimiter;
use crate::leadership::fence;
use crate::limits::{MEMBER_LEASE_HEARTBEATS, MISSED_HEARTBEATS};
use crate::records::layout;
use crate::store::{Clock, KeyValueStore};
use crate::{AlertKind, Alerts, Orchestrator};

/// The cost that the [`WriteLimiter`] charges for the record of a new session. This is much more
/// than its size, because each record creates a revision that all members receive.
pub(super) const SESSION_COST: usize = 64 * 1024;

/// Silence is counted in ticks, and a record takes time to delete. The record of a dead process can
/// therefore outlast its timeout, but not by this many heartbeat intervals.
const TIMEOUT_MARGIN_HEARTBEATS: u32 = 2;

/// The key that marks a node as connected, as it was read.
#[derive(Default)]
pub(super) struct StoredSession {
    /// The revision of its last change; 0 if it does not exist.
    revision: Revision,
    record: Option<SessionRecord>,
}

/// The state that the sessions of one member share.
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
    /// The revision of the last restore, once it has been read. It cannot change while the cluster
    /// runs.
    pub last_restore: OnceLock<Revision>,
    /// Limits concurrent updates, so that a busy member sends fewer and larger updates, and
    /// heartbeats never wait behind thousands of them.
    pub updates: tokio::sync::Semaphore,
    pub openings: OpeningQueue,
    pub refusals: Refusals,
}

impl<S: KeyValueStore, C: Clock> DispatcherInner<S, C> {
    /// Reads the key that marks a node as connected.
    pub async fn stored_session(&self, node: NodeId) -> Result<StoredSession, Error> {
        let request = RangeRequest::key(layout::alive(node));
        let (_, found) = self.orchestrator.store().range(request).await?;
        let Some(kv) = found.kvs.first() else { return Ok(StoredSession::default()) };

        // A record from a backup says nothing about the process that is running now.
        let is_current = kv.mod_revision > self.last_restore().await?;
        let record = if is_current { SessionRecord::of(kv) } else { None };
        Ok(StoredSession { revision: kv.mod_revision, record })
    }

    /// Fails if the `stored` session does not belong to the process that sent `opening`.
    pub async fn check_owner(
        &self,
        stored: &StoredSession,
        opening: &SessionOpening,
    ) -> Result<(), Error> {
        let Some(SessionRecord { dispatcher, owner: Some(owner), .. }) = &stored.record else {
            return Ok(());
        };
        if owner.instance == opening.instance {
            return Ok(());
        }

        // If the owner's member has failed as well, the record lasts as long as that member's lease.
        let is_here = *dispatcher == self.id;
        let heartbeats = if is_here { MISSED_HEARTBEATS } else { MEMBER_LEASE_HEARTBEATS };
        let interval = self.settings.heartbeat * self.presence.last_slowdown();
        let timeout = interval * (heartbeats + TIMEOUT_MARGIN_HEARTBEATS);

        let SessionOpening { node, description, address, .. } = opening;
        let (store, clock) = (self.orchestrator.store(), self.orchestrator.clock());
        if self.refusals.record(*node, owner, clock.uptime(), timeout) {
            let text = format!(
                "two processes use the certificate of worker {}: {} has the session, and {address} \
                 is refused; stop one of them, and enroll it again with an empty directory",
                description.name, owner.address
            );
            let alerts = Alerts::new(store.clone(), clock.clone());
            alerts.raise(AlertKind::DuplicateWorker, &node.to_string(), &text).await?;
        }

        let what = format!("the session of worker {}", description.name);
        Err(Rejection::InUse { what, by: format!("another process at {}", owner.address) }.into())
    }

    /// Marks the node as connected through a new session, which replaces the `stored` one. Writes
    /// nothing if that session was on this member and has the same owner: the registry has ended it.
    pub async fn take_over(
        &self,
        stored: &StoredSession,
        opening: &SessionOpening,
        id: SessionId,
    ) -> Result<(), Error> {
        let node = opening.node;
        let is_owned = stored.record.as_ref().is_some_and(|record| record.owner.is_some());

        let revision = if is_owned && self.presence.has(node, stored.revision) {
            stored.revision
        } else {
            if self.writes.admit(node, SESSION_COST, self.orchestrator.clock().now()).is_err() {
                return Err(Error::NotDone(NotDone::limit_reached("new sessions of this worker")));
            }
            let owner = Owner { instance: opening.instance, address: opening.address.clone() };
            let record = SessionRecord { dispatcher: id[0], number: id[1], owner: Some(owner) };
            self.presence.arrive(node, record.to_bytes(), stored.revision).await?
        };

        self.registry.recorded(node, id, revision);
        Ok(())
    }

    /// Lets any process open the node's next session. The record stays until the heartbeats time
    /// out, so that a worker that restarts has its usual time before it is down.
    pub async fn release(&self, node: NodeId, id: SessionId) -> Result<(), Error> {
        let stored = self.stored_session(node).await?;
        if !self.presence.has(node, stored.revision) {
            return Err(Rejection::SessionReplaced.into());
        }

        self.orchestrator.store_departure(node, crate::Departure::Closed).await?;
        let record = SessionRecord { dispatcher: id[0], number: id[1], owner: None };
        self.presence.arrive(node, record.to_bytes(), stored.revision).await.map(drop)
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

        // Read the key back, because another member may have created it first.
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
    /// `None` once the worker has closed the session, so that any process may open the next one.
    pub owner: Option<Owner>,
}
wire_struct!(SessionRecord { dispatcher, number, owner });

impl SessionRecord {
    pub fn of(kv: &KeyValue) -> Option<Self> {
        Self::from_bytes(kv.value.clone()).ok()
    }
}

/// The position before the first update.
pub(super) const NOTHING: SyncPosition = SyncPosition { base: 0, seen: 0 };
