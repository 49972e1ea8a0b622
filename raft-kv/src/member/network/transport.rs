//! The network effects of the Raft loop: frames over QUIC, snapshots on streams of their own, and
//! connections that follow the membership.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv_consensus::raft::PeerMessage;
use raft_kv_engine::wire::PeerFrame;
use raft_kv_net::{
    Access, BulkError, ConnectionInfo, ConnectionPurpose, Endpoint, FramePriority,
    SnapshotTransfer, SnapshotTransfers, TransferRateLimit, VerifiedPeer, process_has_exited,
};
use raft_kv_store::read;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Index, KeyDigest, Member, NodeId, NodeStanding};
use tokio::sync::watch;

use super::other_members::OtherMembers;
use crate::internal_limits::DISTRUST_GRACE_PERIOD;
use crate::member::context::MemberContext;
use crate::threads::{NodeRuntime, PeerTransport};

/// The network side of one member.
pub(crate) struct MemberTransport {
    pub(crate) others: Arc<OtherMembers>,
    runtime: tokio::runtime::Handle,
    addresses: Mutex<BTreeMap<NodeId, String>>,
    /// The addresses of the members that are admitted provisionally.
    provisional: Mutex<BTreeMap<NodeId, String>>,
    known: watch::Sender<Vec<(NodeId, String)>>,
    member: OnceLock<Weak<MemberContext>>,
    /// Total rate limit of outgoing snapshots.
    pace: Arc<TransferRateLimit>,
    transfers: Arc<SnapshotTransfers>,
    /// The entry after which this member's log begins.
    log_boundary: watch::Sender<Index>,
}

/// How often the progress of an outgoing snapshot is reported to the Raft loop.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before a failed snapshot transfer is retried.
const SNAPSHOT_PAUSE: Duration = Duration::from_millis(500);
/// Pause if the receiver has too little disk space, which an operator has to free.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(5);

impl MemberTransport {
    pub(crate) fn new(others: OtherMembers, snapshot_rate: u64) -> Self {
        Self {
            others: Arc::new(others),
            runtime: tokio::runtime::Handle::current(),
            addresses: Mutex::default(),
            provisional: Mutex::default(),
            known: watch::Sender::default(),
            member: OnceLock::new(),
            pace: Arc::new(TransferRateLimit::new(snapshot_rate)),
            transfers: Arc::default(),
            log_boundary: watch::Sender::default(),
        }
    }

    /// The members and their addresses, as they change.
    pub(crate) fn member_addresses(&self) -> watch::Receiver<Vec<(NodeId, String)>> {
        self.known.subscribe()
    }

    pub(crate) fn transfers(&self) -> Arc<SnapshotTransfers> {
        self.transfers.clone()
    }

    /// Sets the member that this belongs to. Must be called exactly once.
    pub(crate) fn connect(&self, member: &Arc<MemberContext>) {
        self.member.set(Arc::downgrade(member)).expect("called only once");
    }

    /// Closes the connections of removed members.
    pub(crate) fn close_removed(&self) {
        self.others.endpoint.live().note_change();
        let _runtime = self.runtime.enter();
        if let Some(member) = self.local() {
            member.recheck(&self.others.endpoint);
        }
    }

    /// Admits a member provisionally, and connects to it at `addr`. Returns whether that has changed
    /// anything.
    pub(crate) fn admit_provisionally(
        &self,
        id: NodeId,
        addr: &str,
        key: KeyDigest,
        access: Access,
    ) -> bool {
        let has_changed = self.others.endpoint.live().admit_provisionally(id, key, access);
        if has_changed {
            self.provisional.lock().insert(id, addr.to_owned());
            self.update_connections();
            // The member may be known here, at an address that it has left.
            self.others.peers.report_address(id, addr.to_owned());
        }
        has_changed
    }

    /// Ends the provisional admission of these members, and closes their connections unless the
    /// local state admits them by now.
    pub(crate) fn end_provisional(&self, members: &BTreeSet<NodeId>) {
        self.others.endpoint.live().end_provisional(members);
        self.provisional.lock().retain(|id, _| !members.contains(id));
        self.update_connections();
        self.close_removed();
    }

    /// Keeps a connection to each recorded member and each provisional member.
    fn update_connections(&self) {
        // The lock is held to the end, so that an older list can't replace a newer one.
        let recorded = self.addresses.lock();
        let mut addresses = self.provisional.lock().clone();
        addresses.extend(recorded.clone());
        self.others.peers.set_peers(addresses.into_iter().collect());
    }

    fn local(&self) -> Option<Arc<MemberContext>> {
        self.member.get()?.upgrade()
    }
}

impl PeerTransport for MemberTransport {
    fn send(&self, frames: Vec<(NodeId, PeerFrame)>) {
        let mut by_peer: BTreeMap<NodeId, Vec<(FramePriority, Bytes)>> = BTreeMap::new();
        for (to, frame) in frames {
            let priority =
                if frame.urgent() { FramePriority::Urgent } else { FramePriority::Append };
            by_peer.entry(to).or_default().push((priority, frame.to_bytes()));
        }

        for (to, frames) in by_peer {
            self.others.peers.send(to, frames);
        }
    }

    fn send_snapshot(&self, to: NodeId, message: PeerMessage, dir: PathBuf) {
        let snapshot = OutgoingSnapshot {
            to,
            addr: self.others.peers.addresses().remove(&to),
            message,
            dir,
            endpoint: self.others.endpoint.clone(),
            pace: self.pace.clone(),
            transfers: self.transfers.clone(),
            log_boundary: self.log_boundary.subscribe(),
            member: self.member.get().cloned().unwrap_or_default(),
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "the task ends with its transfer, and reports the result to Raft"
        )]
        self.runtime.spawn(snapshot.run());
    }

    fn log_truncated(&self, index: Index) {
        self.log_boundary.send_replace(index);
    }

    fn check_process(&self, id: NodeId) {
        let Some(addr) = self.addresses.lock().get(&id).cloned() else { return };
        let member = self.member.get().cloned().unwrap_or_default();
        #[expect(
            clippy::disallowed_methods,
            reason = "without this probe, the election timeout replaces the leader"
        )]
        self.runtime.spawn(async move {
            if process_has_exited(&addr).await
                && let Some(member) = member.upgrade()
            {
                tracing::info!(leader = %id, "the leader's process has exited");
                member.runtime.process_exited(id);
            }
        });
    }

    fn members(&self, members: &[Member]) {
        let addresses: BTreeMap<_, _> =
            members.iter().map(|member| (member.record.id, member.record.addr.clone())).collect();
        let is_member = addresses.contains_key(&self.others.own.0);
        self.known.send_replace(addresses.iter().map(|(id, addr)| (*id, addr.clone())).collect());
        *self.addresses.lock() = addresses;

        self.update_connections();
        self.close_removed();
        if !is_member && let Some(member) = self.local() {
            member.runtime.fail(Error::Stopped(removed_message().into()));
        }
    }
}

/// A snapshot on its way to a member: Raft's InstallSnapshot (paper, §7).
struct OutgoingSnapshot {
    to: NodeId,
    addr: Option<String>,
    message: PeerMessage,
    /// The checkpoint of the state.
    dir: PathBuf,
    endpoint: Endpoint,
    pace: Arc<TransferRateLimit>,
    transfers: Arc<SnapshotTransfers>,
    log_boundary: watch::Receiver<Index>,
    /// A weak reference, because the pause after a failure may outlast the member.
    member: Weak<MemberContext>,
}

impl OutgoingSnapshot {
    /// Sends the snapshot, and reports the outcome to Raft, which decides about another attempt.
    async fn run(self) {
        let to = self.to;
        let index = self.message.snapshot_meta().map_or(0, |meta| meta.index);
        let transfer = self.transfers.send(to);
        tracing::info!(%to, index, "sending a snapshot");

        let sent = tokio::select! {
            sent = self.send(&transfer) => sent,
            () = self.report_progress_until_obsolete(index, &transfer) => Err(obsolete()),
            () = self.member_ended() => Err(Error::NotDone(NotDone::ShuttingDown).into()),
        };
        let (bytes, reused, took) = transfer.totals();
        drop(transfer);
        if bytes > 0 {
            self.report(|runtime| runtime.snapshot_progressed(to, index));
        }

        let is_delivered = match sent {
            Ok(()) => {
                tracing::info!(%to, index, bytes, reused, ?took, "sent a snapshot");
                true
            }
            // Raft checks the member's progress again later.
            Err(BulkError::Transfer(Error::NotDone(NotDone::Busy))) => {
                tracing::debug!(%to, index, "the member is already installing a snapshot");
                true
            }
            Err(error) => {
                tracing::warn!(
                    %to, index, bytes, reused, ?took, %error,
                    "failed to send a snapshot; retrying"
                );
                self.pause_after(&error).await;
                false
            }
        };

        let Some(member) = self.member.upgrade() else { return };
        if let Some(others) = member.others.upgrade() {
            others.peers.count_sent(to, bytes);
        }
        member.runtime.snapshot_sent(to, is_delivered);
    }

    async fn send(&self, transfer: &SnapshotTransfer) -> Result<(), BulkError> {
        let Some(addr) = &self.addr else {
            return Err(Error::Rejected(Rejection::MemberNotFound { id: self.to }).into());
        };

        let message = self.message.to_bytes();
        self.endpoint.send_snapshot(self.to, addr, message, &self.dir, (&self.pace, transfer)).await
    }

    /// Reports the progress of the transfer, so that the log after `index` is kept. Returns if that
    /// part of the log is discarded anyway.
    ///
    /// The receiver would then need another snapshot right after this one. It is better to send that
    /// one now: the receiver keeps the files of an interrupted transfer, and most of them are usually
    /// part of the next snapshot too.
    async fn report_progress_until_obsolete(&self, index: Index, transfer: &SnapshotTransfer) {
        let mut reported = 0;

        while *self.log_boundary.borrow() <= index {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let (sent, reused, _) = transfer.totals();
            if sent + reused > reported {
                reported = sent + reused;
                self.report(|runtime| runtime.snapshot_progressed(self.to, index));
            }
        }
    }

    /// Waits until another attempt makes sense.
    async fn pause_after(&self, error: &BulkError) {
        let pause = match *error {
            BulkError::Transfer(Error::Rejected(Rejection::InsufficientDiskSpace {
                needed,
                free,
            })) => {
                self.report(|runtime| runtime.snapshot_does_not_fit(self.to, needed, free));
                DISK_FULL_PAUSE
            }
            _ => SNAPSHOT_PAUSE,
        };
        tokio::time::sleep(pause).await;
    }

    /// Passes news to the Raft loop, unless the member has stopped.
    fn report(&self, news: impl FnOnce(&NodeRuntime)) {
        if let Some(member) = self.member.upgrade() {
            news(&member.runtime);
        }
    }

    async fn member_ended(&self) {
        let runtime_ended = self.member.upgrade().map(|member| member.runtime.ended());
        match runtime_ended {
            Some(mut runtime_ended) => drop(runtime_ended.wait_for(Option::is_some).await),
            None => std::future::pending().await,
        }
    }
}

fn obsolete() -> BulkError {
    let why = "the log that follows this snapshot had to be discarded".to_owned();
    Error::NotDone(NotDone::Unreachable(why)).into()
}

/// The error that a removed member gets.
pub(crate) fn removed_message() -> String {
    "this member was removed from the cluster (by `raft-kv member rm`, `ca rotate --stolen` or a \
     recovery into a new epoch); to join again, move or empty its data directory and use a join \
     token or `etcdctl member add`"
        .into()
}

/// Interval between checks of the open connections for certificates that have expired.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Selects the untrusted connections that are closed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Untrusted {
    /// This includes members that a purge has excluded.
    RemovedNodes,
    /// This includes connections whose certificate no longer leads to a trusted root.
    All,
}

impl MemberContext {
    /// Closes connections of removed nodes now. Connections that are no longer trusted are closed
    /// after [`DISTRUST_GRACE_PERIOD`], so that nodes with a newer certificate can reconnect first.
    pub(crate) fn recheck(self: &Arc<Self>, endpoint: &Endpoint) {
        self.close_untrusted(endpoint, Untrusted::RemovedNodes);

        // Weak references, so that this task does not keep a stopped node alive.
        let member = Arc::downgrade(self);
        let endpoint = endpoint.downgrade();
        #[expect(clippy::disallowed_methods, reason = "the task is a timer that runs once")]
        tokio::spawn(async move {
            tokio::time::sleep(DISTRUST_GRACE_PERIOD).await;
            if let (Some(member), Some(endpoint)) = (member.upgrade(), endpoint.upgrade()) {
                member.close_untrusted(&endpoint, Untrusted::All);
            }
        });
    }

    /// Closes open connections that a new handshake would reject.
    fn close_untrusted(&self, endpoint: &Endpoint, which: Untrusted) {
        static CLOSED: LogLimit = LogLimit::new();
        let rejoining = self.rejoining.lock().clone();
        let live = endpoint.live();
        let keep_open = |info: &ConnectionInfo| {
            let Some(identity) = info.peer.as_ref().map(VerifiedPeer::identity) else {
                return true;
            };
            // A member that rejoins is removed under its old ID, and still waits for its new one.
            let is_rejoining =
                info.purpose == ConnectionPurpose::Client && rejoining.contains_key(&identity.node);
            let is_revoked = || {
                matches!(live.standing(&identity), NodeStanding::Removed | NodeStanding::Excluded)
            };
            is_rejoining || (which == Untrusted::RemovedNodes && !is_revoked())
        };

        let ended = endpoint.recheck(keep_open);
        if ended > 0
            && let Some(omitted) = CLOSED.admit()
        {
            tracing::info!(ended, omitted, "closed connections that are no longer trusted");
        }
    }
}

/// Closes all connections of a node as soon as its removal is applied here: those over QUIC, and
/// those of other listeners, which are notified. Runs until the node ends. Must not wait for
/// anything slow.
pub(crate) async fn evict(member: Arc<MemberContext>, endpoint: Endpoint) {
    let mut changes = member.runtime.trust_changes();
    let last_purge = || member.read(read::sealing).map(|sealing| sealing.stolen).ok();
    let mut known_purge = last_purge();
    let mut revocations = *changes.borrow();
    let mut last_pass = tokio::time::Instant::now();

    // A pass takes longer with more connections, so the pauses grow with it.
    let long_pause = || 20 * endpoint.pause_after_pass();

    loop {
        match tokio::time::timeout(EXPIRY_CHECK_INTERVAL + long_pause(), changes.changed()).await {
            Ok(Ok(())) => {}
            // The member has ended.
            Ok(Err(_)) => return,
            // Nothing has changed, but certificates expire by themselves.
            Err(_) => {
                member.recheck(&endpoint);
                continue;
            }
        }

        // While a fleet enrolls or renews, changes are collected. Only a removal can't wait.
        let removal = changes.wait_for(|count| *count != revocations);
        let _ = tokio::time::timeout_at(last_pass + long_pause(), removal).await;
        revocations = *changes.borrow_and_update();
        last_pass = tokio::time::Instant::now();

        // An attacker could keep a connection open with a request that it never completes.
        let purge = last_purge();
        if std::mem::replace(&mut known_purge, purge) != purge {
            member.rejoining.lock().clear();
        }

        member.trust.note_change();
        member.recheck(&endpoint);

        // After a purge, the other members no longer send this member the entry that removes it.
        if member.read(read::revoked_members).is_ok_and(|revoked| revoked.contains(&member.me)) {
            member.runtime.fail(Error::Stopped(removed_message().into()));
        }
        tokio::time::sleep(endpoint.pause_after_pass()).await;
    }
}
