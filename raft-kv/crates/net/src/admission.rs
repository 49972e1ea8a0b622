//! Decides whether a node with a valid certificate chain is admitted, and to what.
//!
//! [`LiveTrust::admit`] is the only place that makes this decision. It applies to both ports, to
//! incoming and outgoing connections, and to new connections as well as open ones.
//!
//! Normally the replicated state decides. However, a member that was offline may meet managers that
//! have joined or renewed their certificates in the meantime, and it needs them in order to catch
//! up. A member without a state knows no managers at all. Both can admit a manager *provisionally*,
//! until their own state is up to date. A provisional admission never overrides what the local
//! state knows, such as a removal.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use raft_kv_pki::{Identity, certificate_validity};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::ext::{CertifiedNodeExt, RoleExt};
use raft_kv_types::{KeyDigest, NodeId, NodeStanding, Role};
use tokio::time::Instant;

use crate::access::Access;
use crate::limits::MAX_MEMBERS_AND_REPLICAS;
use crate::live_trust::LiveTrust;

/// How long a new connection from an unknown node waits. The log entry that admits the node may not
/// have arrived here yet.
const UNKNOWN_NODE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the state is checked during this time.
const UNKNOWN_NODE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of managers without a record that wait to be checked with other members.
const MAX_UNKNOWN_MANAGERS: usize = 16;

/// The leaf certificate of a peer whose chain has been verified.
#[derive(Clone, Copy)]
pub(crate) struct PeerLeaf<'a> {
    pub(crate) identity: Identity,
    pub(crate) key: KeyDigest,
    pub(crate) der: &'a [u8],
}

/// Why a node is not admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Denial {
    Removed,
    /// The node is a member that has missed a purge.
    Excluded,
    /// The certificate has a role that the node was not given.
    WrongRole,
    /// The node has since received a certificate with another key.
    ReplacedKey,
    /// The local state has no record of the node.
    UnknownNode,
    /// The local state has recorded other keys for the node.
    UnknownKey,
    /// This member has no state yet.
    NoState,
    /// This member is stopping, or can't read its state.
    Unavailable,
}

impl Denial {
    /// Whether the denial stands even if the local state is out of date.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Self::Removed | Self::Excluded | Self::WrongRole | Self::ReplacedKey)
    }

    /// Returns whether the node is likely to obtain the `needed` access if it waits briefly. A
    /// member without a state may be receiving a snapshot, which can take hours, so a client should
    /// try another member immediately.
    fn may_end_soon(self, needed: Access) -> bool {
        match self {
            Self::UnknownNode | Self::UnknownKey => true,
            Self::NoState => needed == Access::Replication,
            Self::Removed
            | Self::Excluded
            | Self::WrongRole
            | Self::ReplacedKey
            | Self::Unavailable => false,
        }
    }
}

impl LiveTrust {
    /// Returns the access that `peer` has at the time `now`, provided that it includes `needed`.
    pub(crate) fn admit(
        &self,
        peer: PeerLeaf<'_>,
        needed: Access,
        now: SystemTime,
    ) -> Result<Access, Denial> {
        let by_state = self.check_standing(&peer.identity).and_then(|()| self.check_key(peer, now));
        let Err(denial) = by_state else { return Ok(Access::Full) };
        if denial.is_final() || !peer.identity.role.is_member() {
            return Err(denial);
        }

        // An operator's command on this machine uses the member's own key.
        if denial == Denial::NoState && self.is_own_key(&peer.key) {
            return Ok(Access::Full);
        }

        match self.unknown_managers.provisional.lock().get(&peer.identity.node) {
            Some(&(key, access)) if key == peer.key && access >= needed => Ok(access),
            _ => Err(denial),
        }
    }

    /// Like [`admit`](Self::admit), but gives an unknown node a moment to become known. Meanwhile,
    /// an unknown manager is reported by [`unknown_managers`](Self::unknown_managers).
    pub(crate) async fn wait_admitted(
        &self,
        peer: PeerLeaf<'_>,
        needed: Access,
    ) -> Result<Access, Denial> {
        let deadline = Instant::now() + UNKNOWN_NODE_TIMEOUT;
        let mut is_reported = false;

        loop {
            match self.admit(peer, needed, SystemTime::now()) {
                Err(denial) if denial.may_end_soon(needed) && Instant::now() < deadline => {}
                decided => return decided,
            }
            if !is_reported {
                self.report_unknown(&peer.identity);
                is_reported = true;
            }
            tokio::time::sleep(UNKNOWN_NODE_POLL_INTERVAL).await;
        }
    }

    /// Applies the part of [`admit`](Self::admit) that can reject a node during its handshake,
    /// before its connection consumes any resources.
    pub(crate) fn screen(&self, identity: &Identity) -> Result<(), Denial> {
        match self.check_standing(identity) {
            Err(denial) if denial.is_final() => Err(denial),
            _ => Ok(()),
        }
    }

    fn check_standing(&self, identity: &Identity) -> Result<(), Denial> {
        match self.standing(identity) {
            NodeStanding::Known(role) if role.covers(identity.role) => Ok(()),
            NodeStanding::Known(_) => Err(Denial::WrongRole),
            NodeStanding::Removed => Err(Denial::Removed),
            NodeStanding::Excluded => Err(Denial::Excluded),
            NodeStanding::Unknown => Err(Denial::UnknownNode),
            NodeStanding::NoState => Err(Denial::NoState),
            NodeStanding::Unavailable => Err(Denial::Unavailable),
        }
    }

    /// With a stolen root key, anyone can make a certificate with a node's ID, but only the node
    /// holds the key in its record.
    fn check_key(&self, peer: PeerLeaf<'_>, now: SystemTime) -> Result<(), Denial> {
        let Some(record) = self.record(peer.identity.node) else { return Ok(()) };
        let may_be_renewed = || {
            certificate_validity(peer.der)
                .is_ok_and(|(from, _)| record.may_have_renewed_to(&peer.key, from))
        };

        if record.accepts_key(&peer.key, now) || may_be_renewed() {
            if record.earlier_certificate(&peer.key).is_some() {
                self.earlier_keys.note_use(peer.key, Instant::now());
            }
            Ok(())
        } else if record.previous_key == Some(peer.key) {
            Err(Denial::ReplacedKey)
        } else {
            Err(Denial::UnknownKey)
        }
    }

    /// Explains a denial to the node `peer`, or to whoever reads this member's log.
    pub(crate) fn explain(&self, denial: Denial, peer: &Identity) -> Error {
        let (me, node) = (self.identity().node, peer.node);
        // A manager that has joined is far more common than a forged certificate.
        let is_manager = peer.role.is_member();
        let advice = format!("restart {me} with the address of {node} in {}", Advice::MemberList);

        let why = match denial {
            // These say nothing about the node, which must not give up because of them.
            Denial::NoState => return Error::NotDone(NotDone::NoState),
            Denial::Unavailable => return Error::NotDone(NotDone::ShuttingDown),
            Denial::Removed => return Rejection::NodeRemoved.into(),
            Denial::Excluded => format!(
                "this member was excluded, because it did not respond during `ca rotate --stolen`; \
                 run `raft-kv node readmit {node}`, and give it a new token"
            ),
            Denial::WrongRole => {
                "this node was not given that role; request a new certificate".to_owned()
            }
            Denial::UnknownNode if is_manager => format!(
                "member {me} does not know this node ({node}), and is probably out of date; if \
                 this persists, {advice}"
            ),
            Denial::UnknownNode => {
                "the cluster does not know this node; it must join first".to_owned()
            }
            Denial::UnknownKey if is_manager => format!(
                "member {me} has recorded another key for this node ({node}): either the node has \
                 a newer certificate, or {me} is out of date; in that case, {advice}"
            ),
            Denial::UnknownKey | Denial::ReplacedKey => {
                "this node has a newer certificate and this one was retired, or the cluster did not \
                 issue it; use the newest one, or get a new one with `raft-kv cert issue` or a token"
                    .to_owned()
            }
        };
        Rejection::CertificateRejected { why }.into()
    }

    /// The identity that the member `node` has in its certificate.
    pub(crate) fn identity_of_member(&self, node: NodeId) -> Identity {
        Identity { node, role: Role::Manager, ..self.identity() }
    }

    /// Whether the local state says that the node behind an admitted connection has been removed.
    ///
    /// Both listeners call this just before they send anything. The connections of a removed node are
    /// closed by another task, and a member that is catching up can apply many later entries before
    /// that task runs. The state only moves forward, so if this returns `false`, the data that is
    /// about to be sent was read before the removal.
    pub fn has_been_removed(&self, peer: &Identity) -> bool {
        // A removed node has no record, so the usual case takes a single read.
        self.record(peer.node).is_none() && self.standing(peer) == NodeStanding::Removed
    }

    fn report_unknown(&self, identity: &Identity) {
        // Forged IDs must not displace the members.
        let has_record = self.record(identity.node).is_some();
        let mut waiting = self.unknown_managers.waiting.lock();
        let has_room = has_record || waiting.len() < MAX_UNKNOWN_MANAGERS;

        if identity.role.is_member() && has_room && waiting.insert(identity.node) {
            self.unknown_managers.has_waiting.notify_one();
        }
    }

    /// Waits until the local state has failed to admit some managers, and returns their IDs. If
    /// there is other evidence for one of them, call
    /// [`admit_provisionally`](Self::admit_provisionally). Cancel safe.
    pub async fn unknown_managers(&self) -> BTreeSet<NodeId> {
        loop {
            let has_waiting = self.unknown_managers.has_waiting.notified();
            let waiting = std::mem::take(&mut *self.unknown_managers.waiting.lock());
            if !waiting.is_empty() {
                return waiting;
            }
            has_waiting.await;
        }
    }

    /// Admits the manager `node` with `key` until [`end_provisional`](Self::end_provisional) is
    /// called, even if the local state does not include the manager or has recorded another key.
    ///
    /// Returns whether anything has changed. Nothing changes if the manager was removed or
    /// excluded, if it already has more access, or if more managers are admitted in this way than a
    /// cluster can have.
    pub fn admit_provisionally(&self, node: NodeId, key: KeyDigest, access: Access) -> bool {
        if self.screen(&self.identity_of_member(node)).is_err() {
            return false;
        }

        let mut provisional = self.unknown_managers.provisional.lock();
        let is_accepted = match provisional.get(&node) {
            Some(&before) => before != (key, access) && before.1 <= access,
            None => provisional.len() < MAX_MEMBERS_AND_REPLICAS,
        };
        if is_accepted {
            provisional.insert(node, (key, access));
        }
        is_accepted
    }

    /// The managers that are admitted provisionally.
    pub fn provisional_managers(&self) -> BTreeSet<NodeId> {
        self.unknown_managers.provisional.lock().keys().copied().collect()
    }

    /// Lets the local state alone decide about these managers again. Open connections must be
    /// checked afterwards.
    pub fn end_provisional(&self, managers: &BTreeSet<NodeId>) {
        self.unknown_managers.provisional.lock().retain(|node, _| !managers.contains(node));
        self.note_change();
    }
}
