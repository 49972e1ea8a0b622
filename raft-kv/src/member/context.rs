//! The running member, without the services that it offers: proposals to the cluster, and reads of
//! its own state.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_net::{LiveTrust, SnapshotTransfers};
use raft_kv_pki::Keyring;
use raft_kv_store::{CommandResponse, StateView};
use raft_kv_types::error::{Error, NotDone, StorageFailure};
use raft_kv_types::{
    CertifiedNode, ClusterId, ConfChange, Header, Member, MemberRecord, NodeId, RangeRequest,
    Revision, TransferCounts,
};
use rand::Rng;
use tokio::sync::watch;

use crate::member::disk::disk_monitor::DiskMonitor;
use crate::member::health::alert_list::AlertList;
use crate::member::health::background_tasks::TaskRegistry;
use crate::member::health::freshness::Freshness;
use crate::member::health::orchestration_status::OrchestrationStatus;
use crate::member::network::other_members::OtherMembers;
use crate::member::renewals::Renewals;
use crate::threads::NodeRuntime;

/// Pause before a member that can't reach a quorum tries again.
pub(crate) const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// How often a request checks whether a new cluster has enough voters.
const FORMATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Why a cluster does not [accept changes](MemberContext::accepts_changes) yet.
pub(crate) const AWAITING_VOTERS: &str = "the cluster is new or restored, and accepts no changes \
    until more of its members vote; start them with empty data directories";

/// How recent the result of a read has to be. The terms are etcd's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consistency {
    /// The read sees every write that was acknowledged before it began, which needs a quorum.
    Linearizable,
    /// The read sees the member's own state, which may be out of date.
    Serializable,
}

impl Consistency {
    pub(crate) fn of(request: &RangeRequest) -> Self {
        if request.serializable { Self::Serializable } else { Self::Linearizable }
    }
}

/// The addresses that a member was started with.
pub(crate) struct StartAddresses {
    /// Its address for other members. The cluster may have recorded another address since;
    /// see [`MemberContext::record`].
    pub(crate) addr: String,
    /// The URL of its etcd API; empty if it has none.
    pub(crate) client_url: String,
    /// Whether the cluster has recorded `addr`, so that a different record is newer.
    pub(crate) is_announced: AtomicBool,
}

/// The state that the request handlers and background tasks of a running member share.
pub(crate) struct MemberContext {
    pub(crate) runtime: Arc<NodeRuntime>,
    pub(crate) cluster: ClusterId,
    pub(crate) me: NodeId,
    pub(crate) name: String,
    pub(crate) started_with: StartAddresses,
    /// Whether the cluster accepts changes; see [`accepts_changes`](Self::accepts_changes).
    pub(crate) formed: AtomicBool,
    /// Whether it has replayed its log since its start; see `start/replay.rs`.
    pub(crate) has_replayed: watch::Sender<bool>,
    /// Whether it stops because the cluster that it had joined no longer exists.
    pub(crate) has_lost_cluster: AtomicBool,
    /// A weak reference, because clients can keep this value after the node has ended.
    pub(crate) others: Weak<OtherMembers>,
    pub(crate) trust: LiveTrust,
    /// Members that are being added again under a new ID, with the number of attempts in progress.
    /// Their old connections stay open until they have the response.
    pub(crate) rejoining: Mutex<BTreeMap<NodeId, usize>>,
    /// Data encryption keys of the cluster's secrets.
    pub(crate) keyring: Keyring,
    /// The disk with its data directory.
    pub(crate) disk: Arc<DiskMonitor>,
    pub(crate) alerts: AlertList,
    pub(crate) orchestration: OrchestrationStatus,
    /// How far its state may be behind.
    pub(crate) freshness: Arc<Freshness>,
    /// Snapshots sent and received.
    pub(crate) transfers: Arc<SnapshotTransfers>,
    /// The health of its background tasks.
    pub(crate) tasks: Arc<TaskRegistry>,
    /// The nodes that keep their certificates current through this member.
    pub(crate) renewals: Arc<Renewals>,
}

impl MemberContext {
    /// The snapshots that it has made, sent and received.
    pub(crate) fn snapshots(&self) -> TransferCounts {
        TransferCounts { made: self.runtime.checkpoints_made(), ..self.transfers.counts() }
    }

    pub(crate) fn header(&self, revision: Revision) -> Header {
        let term = self.runtime.current_leadership().term;
        Header { cluster: self.cluster, member: self.me, revision, term }
    }

    pub(crate) fn read<R>(
        &self,
        read: impl FnOnce(&dyn StateView) -> Result<R, StorageFailure>,
    ) -> Result<R, Error> {
        self.runtime.read(read)
    }

    /// The header of a response sent now.
    pub(crate) fn current_header(&self) -> Result<Header, Error> {
        Ok(self.header(self.read(raft_kv_store::read::current_revision)?))
    }

    /// Whether its state can be read. A member that has just joined has none yet.
    pub(crate) fn has_state(&self) -> bool {
        self.runtime.has_state()
    }

    /// This member's name and addresses, as the cluster has recorded them. If it was started with a
    /// new address, that address is returned even before it is recorded.
    pub(crate) fn record(&self) -> Result<MemberRecord, Error> {
        let recorded = self
            .recorded(self.me)?
            .filter(|_| self.started_with.is_announced.load(Ordering::Acquire));
        Ok(recorded.unwrap_or_else(|| MemberRecord {
            id: self.me,
            name: self.name.clone(),
            addr: self.started_with.addr.clone(),
            client_url: self.started_with.client_url.clone(),
        }))
    }

    /// The record of a member in this member's state.
    pub(crate) fn recorded(&self, id: NodeId) -> Result<Option<MemberRecord>, Error> {
        let members = self.read(raft_kv_store::read::members)?;
        Ok(members.into_iter().map(|member| member.record).find(|record| record.id == id))
    }

    /// The records of a node that this member has: as a member, and of its certificate.
    pub(crate) fn node_records(
        &self,
        id: NodeId,
    ) -> Result<(Option<MemberRecord>, Option<CertifiedNode>), Error> {
        self.read(|view| {
            let members = raft_kv_store::read::members(view)?;
            let member =
                members.into_iter().map(|member| member.record).find(|record| record.id == id);
            Ok((member, raft_kv_store::read::node(view, id)?))
        })
    }

    /// Whether this member obtains an up-to-date state within the timeout of a request. Failing to
    /// do so is not an error: it may have no quorum, or be receiving a large snapshot.
    pub(crate) async fn catches_up(&self) -> bool {
        self.barrier(self.runtime.request_timeout()).await.is_ok() && self.has_state()
    }

    /// Waits until this member's state includes every write that was acknowledged before the call.
    pub(crate) async fn barrier(&self, timeout: Duration) -> Result<(), Error> {
        self.runtime.barrier(timeout).await
    }

    /// Waits until keys may be read from this member's state. Rejects a serializable read if the
    /// member is too far behind.
    pub(crate) async fn ready_to_read(
        &self,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<(), Error> {
        match consistency {
            Consistency::Linearizable => {
                self.runtime.barrier(timeout).await?;
                self.check_has_state()
            }
            Consistency::Serializable => {
                self.check_has_state()?;
                self.check_replayed()?;
                self.freshness.check()
            }
        }
    }

    /// Fails if this member's state may be older than a state that it served before it was
    /// restarted.
    pub(crate) fn check_replayed(&self) -> Result<(), Error> {
        if *self.has_replayed.borrow() { Ok(()) } else { Err(Error::NotDone(NotDone::NoState)) }
    }

    /// Waits until [`check_replayed`](Self::check_replayed) passes, for the time of a request.
    pub(crate) async fn replayed(&self) -> Result<(), Error> {
        let mut has_replayed = self.has_replayed.subscribe();
        let waited =
            tokio::time::timeout(self.runtime.request_timeout(), has_replayed.wait_for(|has| *has))
                .await;
        waited.map(drop).map_err(|_| Error::NotDone(NotDone::Deadline))
    }

    /// Fails if this member has just joined and has not received its state yet.
    pub(crate) fn check_has_state(&self) -> Result<(), Error> {
        if self.has_state() { Ok(()) } else { Err(Error::NotDone(NotDone::NoState)) }
    }

    /// Proposes a command or a membership change, and waits until it is applied here. Returns its
    /// result, and the header with its revision and term.
    pub(crate) async fn propose(
        &self,
        what: impl Into<NodeRequest>,
        timeout: Duration,
    ) -> Result<(Header, CommandResponse), Error> {
        match self.runtime.request(what.into(), timeout).await? {
            NodeResponse::Applied { revision, term, answer: response } => {
                Ok((Header { term, ..self.header(revision) }, response))
            }
            other => unreachable!("unexpected result of a log entry: {other:?}"),
        }
    }

    /// Changes the membership. Returns the members.
    pub(crate) async fn change_membership(
        &self,
        change: ConfChange,
        timeout: Duration,
    ) -> Result<(Header, Vec<Member>), Error> {
        self.barrier(timeout).await?;
        self.read(|view| raft_kv_store::read::admit_change(view, &change))??;
        let (header, response) = self.propose(NodeRequest::Conf(change), timeout).await?;
        let CommandResponse::Members(members) = response else {
            unreachable!("a membership change returns the members");
        };
        Ok((header, members))
    }

    /// Whether the cluster accepts changes, as far as this member knows. A new cluster needs more
    /// voters first.
    pub(crate) fn accepts_changes(&self) -> bool {
        if !self.formed.load(Ordering::Relaxed)
            && matches!(self.read(raft_kv_store::read::forming), Ok(None))
        {
            self.formed.store(true, Ordering::Relaxed);
        }
        self.formed.load(Ordering::Relaxed)
    }

    /// Waits until the cluster [accepts changes](Self::accepts_changes).
    pub(crate) async fn wait_for_voters(&self, timeout: Duration) -> Result<(), Error> {
        // This member would know nothing about the cluster until its snapshot has arrived.
        if !self.has_state() {
            return Err(Error::NotDone(NotDone::NoState));
        }

        let formed = async {
            while !self.accepts_changes() {
                tokio::time::sleep(FORMATION_POLL_INTERVAL).await;
            }
        };
        let not_formed = |_| Error::NotDone(NotDone::Unreachable(AWAITING_VOTERS.into()));
        tokio::time::timeout(timeout, formed).await.map_err(not_formed)
    }

    /// Whether this member is the leader and ready for its duties.
    pub(crate) fn leads(&self) -> bool {
        let leadership = self.runtime.current_leadership();
        leadership.leader == Some(self.me) && leadership.ready
    }
}

/// A random number other than 0.
pub(crate) fn random<T: From<u64>>() -> T {
    loop {
        let number = rand::rng().next_u64();
        if number != 0 {
            return T::from(number);
        }
    }
}
