//! Which workers are present at this member. Heartbeats are answered from memory; only arrivals and
//! departures are written.
//!
//! A session's record is attached to a lease of the member, not of the worker. If the member is
//! lost, its records therefore disappear, and until then its workers have time to reach another
//! member. The member answers a heartbeat only while a quorum has confirmed that the lease outlasts
//! the session's timeout, so a worker that gets an answer knows how long it will stay ready.
//!
//! Silence is counted in the member's own ticks: while it is paused or overloaded, heartbeats may
//! be waiting unread.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use parking_lot::Mutex;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{
    Compare, DeleteRequest, LeaseId, NodeId, PutRequest, RangeRequest, Revision, Txn, TxnOp,
};

use super::types::SessionSettings;
use crate::limits::{MAX_ORCHESTRATION_READ_KEYS, MEMBER_LEASE_HEARTBEATS};
use crate::records::layout;
use crate::store::{Clock, KeyValueStore};

/// How often in a heartbeat interval the member looks for silent workers.
const TICKS_PER_HEARTBEAT: u32 = 5;
/// How often in a heartbeat interval the member renews its leases.
const RENEWALS_PER_HEARTBEAT: u32 = 2;

/// The workers of one member, and the leases of their records.
#[derive(Debug)]
pub(super) struct Presence<S, C> {
    store: S,
    clock: C,
    settings: SessionSettings,
    state: Mutex<PresenceState>,
    /// Held while a lease is granted or renewed for a waiting worker, so that all share one request.
    confirming: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct PresenceState {
    /// The sum of all ticks.
    age: Duration,
    workers: BTreeMap<NodeId, PresentWorker>,
    /// One lease for each [slowdown](SessionSettings::slowdown) that a session has had, because
    /// workers with a longer interval need longer to notice that their member is lost.
    leases: BTreeMap<u32, MemberLease>,
    /// The slowdown of new sessions, and the uptime at which the workers were counted for it.
    slowdown: Option<(u32, Duration)>,
}

#[derive(Clone, Copy, Debug)]
struct MemberLease {
    id: LeaseId,
    /// The uptime at which the last successful grant or renewal was sent.
    confirmed: Duration,
}

/// A worker that has, or is about to have, a record from this member. Responses and watches report
/// on the record in any order, so revisions decide whether it exists.
#[derive(Debug, Default)]
struct PresentWorker {
    slowdown: u32,
    /// The member's age at which the worker has been silent for too long.
    deadline: Duration,
    /// The revision of this member's newest record.
    written: Revision,
    /// The newest revision at which the key had no record of this member.
    absent: Revision,
    /// The revision of the newest record that this member has begun to delete.
    deleting: Revision,
}

impl PresentWorker {
    fn has_record(&self) -> bool {
        self.written > self.absent
    }

    fn is_present(&self) -> bool {
        self.has_record() && self.written > self.deleting
    }
}

impl<S: KeyValueStore, C: Clock> Presence<S, C> {
    pub fn new(store: S, clock: C, settings: SessionSettings) -> Self {
        Self { store, clock, settings, state: Mutex::default(), confirming: Default::default() }
    }

    fn tick(&self) -> Duration {
        self.settings.heartbeat / TICKS_PER_HEARTBEAT
    }

    /// The deadline of a worker that is heard from at `age`. The current tick does not count,
    /// because part of it has already passed.
    fn deadline(&self, age: Duration, slowdown: u32) -> Duration {
        age + self.tick() + self.settings.ttl() * slowdown
    }

    /// Notes a heartbeat, and returns the slowdown of the worker's session. It waits for a quorum
    /// only if the renewals of the lease have failed for as long as a session lasts.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`] if the worker has no record of this member, and errors of the
    /// store.
    pub async fn heard(&self, node: NodeId) -> Result<u32, Error> {
        let session_ended = || Rejection::ObjectNotFound { what: "record of this session".into() };
        let slowdown = {
            let state = &mut *self.state.lock();
            let worker = state.workers.get_mut(&node).filter(|worker| worker.is_present());
            let worker = worker.ok_or_else(session_ended)?;
            worker.deadline = self.deadline(state.age, worker.slowdown);
            worker.slowdown
        };

        if self.confirmed_lease(slowdown).is_none() {
            let _turn = self.confirming.lock().await;
            self.confirm(slowdown).await?.ok_or_else(session_ended)?;
        }
        Ok(slowdown)
    }

    /// Whether the worker is present with the record of `revision`.
    pub fn has(&self, node: NodeId, revision: Revision) -> bool {
        let state = self.state.lock();
        state
            .workers
            .get(&node)
            .is_some_and(|worker| worker.is_present() && worker.written == revision)
    }

    /// Writes `record` for the worker, replacing the record from the revision `replaced`, which is
    /// 0 if there was none. Returns the revision of the new record.
    ///
    /// # Errors
    /// [`NotDone::Busy`] if the record has changed in the meantime, and errors of the store.
    pub async fn arrive(
        &self,
        node: NodeId,
        record: Bytes,
        replaced: Revision,
    ) -> Result<Revision, Error> {
        let slowdown = self.slowdown().await?;
        match self.write(node, record.clone(), replaced, slowdown).await {
            // The lease has ended since its last renewal, for example because an operator revoked
            // it.
            Err(Error::Rejected(Rejection::LeaseNotFound { id })) => {
                self.lease_ended(id);
                self.write(node, record, replaced, slowdown).await
            }
            written => written,
        }
    }

    async fn write(
        &self,
        node: NodeId,
        record: Bytes,
        replaced: Revision,
        slowdown: u32,
    ) -> Result<Revision, Error> {
        let lease = self.lease(slowdown).await?;
        // From here on, all changes of the key are recorded, including any that overtake the
        // response.
        {
            let state = &mut *self.state.lock();
            let worker = state.workers.entry(node).or_default();
            worker.deadline = worker.deadline.max(self.deadline(state.age, slowdown));
        }

        let put = PutRequest::new(layout::alive(node), record).with_lease(lease);
        // A record that has been deleted since has the revision 0, and may be replaced as well.
        let is_not_newer = Compare::mod_revision(layout::alive(node)).is_less_than(replaced + 1);
        let txn = Txn::new().when([is_not_newer]).then([TxnOp::Put(put)]);
        let (header, response) = self.store.txn(txn).await?;
        if !response.succeeded {
            return Err(Error::NotDone(NotDone::Busy));
        }

        self.recorded(node, lease, header.revision);
        Ok(header.revision)
    }

    /// Notes a record from this member. Watches report records too, because a write that has failed
    /// or was cancelled may still have been executed, and its record must not stay forever.
    pub fn recorded(&self, node: NodeId, lease: LeaseId, revision: Revision) {
        let state = &mut *self.state.lock();
        // A lease that has ended takes its records with it.
        let Some((&slowdown, _)) = state.leases.iter().find(|(_, candidate)| candidate.id == lease)
        else {
            return;
        };

        let worker = state.workers.entry(node).or_default();
        if revision > worker.written {
            worker.written = revision;
            worker.slowdown = slowdown;
            worker.deadline = self.deadline(state.age, slowdown);
        }
    }

    /// Notes that the worker had no record of this member at `revision`.
    pub fn absent(&self, node: NodeId, revision: Revision) {
        if let Some(worker) = self.state.lock().workers.get_mut(&node) {
            worker.absent = worker.absent.max(revision);
        }
    }

    /// Notes that only the `recorded` workers had a record of this member at `revision`.
    pub fn absent_except(&self, recorded: &BTreeSet<NodeId>, revision: Revision) {
        let workers = &mut self.state.lock().workers;
        for (_, worker) in workers.iter_mut().filter(|(node, _)| !recorded.contains(node)) {
            worker.absent = worker.absent.max(revision);
        }
    }

    /// The slowdown for the size that the fleet has had lately.
    pub fn last_slowdown(&self) -> u32 {
        self.state.lock().slowdown.map_or(1, |(slowdown, _)| slowdown)
    }

    /// The slowdown of a new session. The workers are counted at most once per heartbeat interval.
    async fn slowdown(&self) -> Result<u32, Error> {
        let now = self.clock.uptime();
        if let Some((slowdown, counted)) = self.state.lock().slowdown
            && now < counted + self.settings.heartbeat
        {
            return Ok(slowdown);
        }

        let request = RangeRequest::new(layout::nodes()).count_only().serializable();
        let (_, workers) = self.store.range(request).await?;
        let slowdown = SessionSettings::slowdown(workers.count.unsigned_abs());
        self.state.lock().slowdown = Some((slowdown, now));
        Ok(slowdown)
    }

    /// A confirmed lease for new records.
    async fn lease(&self, slowdown: u32) -> Result<LeaseId, Error> {
        if let Some(id) = self.confirmed_lease(slowdown) {
            return Ok(id);
        }
        let _turn = self.confirming.lock().await;
        if let Some(id) = self.confirm(slowdown).await? {
            return Ok(id);
        }

        let confirmed = self.clock.uptime();
        let ttl = self.settings.heartbeat * slowdown * MEMBER_LEASE_HEARTBEATS;
        let id = self.store.grant_session_lease(ttl).await?;
        self.state.lock().leases.insert(slowdown, MemberLease { id, confirmed });
        Ok(id)
    }

    /// The lease for `slowdown`, if it is certain to outlast a session that is heard now.
    fn confirmed_lease(&self, slowdown: u32) -> Option<LeaseId> {
        let MemberLease { id, confirmed } = *self.state.lock().leases.get(&slowdown)?;
        let end = confirmed + self.settings.heartbeat * slowdown * MEMBER_LEASE_HEARTBEATS;
        (self.clock.uptime() + self.settings.ttl() * slowdown <= end).then_some(id)
    }

    /// Renews the lease for `slowdown`, unless it is confirmed. Returns it if it exists.
    async fn confirm(&self, slowdown: u32) -> Result<Option<LeaseId>, Error> {
        if self.confirmed_lease(slowdown).is_none() {
            self.renew(slowdown).await?;
        }
        Ok(self.state.lock().leases.get(&slowdown).map(|lease| lease.id))
    }

    async fn renew(&self, slowdown: u32) -> Result<(), Error> {
        let Some(MemberLease { id, .. }) = self.state.lock().leases.get(&slowdown).copied() else {
            return Ok(());
        };

        let sent = self.clock.uptime();
        match self.store.keep_lease_alive(id).await {
            Ok(()) => {
                let leases = &mut self.state.lock().leases;
                if let Some(lease) = leases.get_mut(&slowdown).filter(|lease| lease.id == id) {
                    lease.confirmed = lease.confirmed.max(sent);
                }
            }
            Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => self.lease_ended(id),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Forgets a lease and its workers. Their next heartbeat fails, and they open a new session.
    fn lease_ended(&self, id: LeaseId) {
        let PresenceState { workers, leases, .. } = &mut *self.state.lock();
        let Some((&slowdown, _)) = leases.iter().find(|(_, lease)| lease.id == id) else { return };
        leases.remove(&slowdown);
        for worker in workers.values_mut().filter(|worker| worker.slowdown == slowdown) {
            worker.absent = worker.absent.max(worker.written);
        }
    }

    /// Renews the leases, and deletes the records of silent workers, until a request fails.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn run(&self) -> Result<Infallible, Error> {
        // A departure can wait a long time behind a large write, and a renewal must not wait with
        // it.
        let Err(error) = try_join(self.renew_leases(), self.remove_silent()).await;
        Err(error)
    }

    async fn renew_leases(&self) -> Result<Infallible, Error> {
        loop {
            let slowdowns = Vec::from_iter(self.state.lock().leases.keys().copied());
            for slowdown in slowdowns {
                self.renew(slowdown).await?;
            }
            // A fleet can shrink without any new session.
            if self.last_slowdown() > 1 {
                self.slowdown().await?;
            }

            self.clock.sleep(self.settings.heartbeat / RENEWALS_PER_HEARTBEAT).await;
        }
    }

    async fn remove_silent(&self) -> Result<Infallible, Error> {
        loop {
            self.clock.sleep(self.tick()).await;
            for silent in self.count_tick().chunks(MAX_ORCHESTRATION_READ_KEYS) {
                self.store.txn(Txn::new().then(silent.iter().map(delete_record))).await?;
                for (node, revision) in silent {
                    self.absent(*node, *revision);
                }
            }
        }
    }

    /// Advances the age. Returns the workers that have been silent for too long, with the revision
    /// of their record.
    fn count_tick(&self) -> Vec<(NodeId, Revision)> {
        let PresenceState { age, workers, .. } = &mut *self.state.lock();
        *age += self.tick();
        workers.retain(|_, worker| worker.has_record() || *age < worker.deadline);

        let mut silent = Vec::new();
        for (node, worker) in workers.iter_mut().filter(|(_, worker)| *age >= worker.deadline) {
            worker.deleting = worker.written;
            silent.push((*node, worker.written));
        }
        silent
    }
}

/// Deletes a record, unless the worker has a newer one, for example at another member.
fn delete_record(&(node, revision): &(NodeId, Revision)) -> TxnOp {
    let key = layout::alive(node);
    let is_unchanged = Compare::mod_revision(key.clone()).equals(revision);
    TxnOp::Txn(Txn::new().when([is_unchanged]).then([TxnOp::Delete(DeleteRequest::key(key))]))
}
