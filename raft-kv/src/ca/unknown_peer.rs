//! Provisionally admits members that the local state does not include, or includes with an older
//! key.
//!
//! While a member is offline, other members may join or renew their certificates. When it returns,
//! its state is too old to admit them, yet it may need them to obtain a newer state. A member that
//! has just joined, or is being repaired, is in the same position with no state at all. Neither
//! relies on the word of a manager that connects to it, because anyone with a stolen root key could
//! make such a certificate. Instead, a member accepts two kinds of evidence:
//!
//! - **Another member confirms the manager and its key.** The manager then gets the same access as
//!   the member that has confirmed it.
//! - **This member reaches the manager itself**, at a recorded address or a join address, while it
//!   has no leader. This is the only evidence if all members that it knows are down or have been
//!   replaced. An attacker would have to respond at one of these addresses. The manager is admitted
//!   for replication only.
//!
//! As soon as this member has caught up, its own state decides again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use raft_kv_formats::messages::call;
use raft_kv_net::{Access, VerifiedPeer};
use raft_kv_remote::outgoing::{send_request, unexpected};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{CaRequest, CaResponse, KeyDigest, MemberRecord, NodeId};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::unstolen_roots::UnstolenRoots;
use crate::member::context::{CATCH_UP_PAUSE, MemberContext};
use crate::member::network::transport::MemberTransport;

/// Timeout for contacting one member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds. It limits the work that a node with a valid certificate but without a
/// record can cause.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);

/// The background task that begins and ends provisional admissions.
pub(crate) struct UnknownPeers {
    member: Arc<MemberContext>,
    transport: Arc<MemberTransport>,
    /// The addresses of members that were known when this member started: its join addresses, and
    /// the addresses in its join response or its file `node`.
    initial_addresses: Vec<String>,
    has_admitted: Notify,
}

impl UnknownPeers {
    pub(crate) fn new(
        member: Arc<MemberContext>,
        transport: Arc<MemberTransport>,
        initial_addresses: Vec<String>,
    ) -> Self {
        Self { member, transport, initial_addresses, has_admitted: Notify::new() }
    }

    /// Runs until the node stops.
    pub(crate) async fn run(self) {
        tokio::join!(self.look_for_evidence(), self.end_admissions_when_caught_up());
    }

    async fn look_for_evidence(&self) {
        loop {
            let unknown = self.member.trust.unknown_managers().await;
            let confirmations = join_all(unknown.iter().map(|id| self.ask_members_about(*id)));
            tokio::join!(confirmations, self.probe_addresses());

            self.warn_if_out_of_date(&unknown);
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn end_admissions_when_caught_up(&self) {
        loop {
            // Only managers that were admitted before the check are certain to be in the state
            // afterwards.
            let provisional = self.member.trust.provisional_managers();

            if provisional.is_empty() {
                self.has_admitted.notified().await;
            } else if self.member.catches_up().await {
                self.transport.end_provisional(&provisional);
            } else {
                sleep(CATCH_UP_PAUSE).await;
            }
        }
    }

    fn has_leader(&self) -> bool {
        self.member.runtime.current_leadership().leader.is_some()
    }

    /// Admits a member unless the local state already admits it. Returns whether anything changed.
    fn admit(&self, id: NodeId, addr: &str, key: KeyDigest, access: Access) -> bool {
        let is_needed = id != self.member.me && !self.member.trust.knows_key(id, &key);
        let has_changed = is_needed && self.transport.admit_provisionally(id, addr, key, access);
        if has_changed {
            self.has_admitted.notify_one();
        }
        has_changed
    }

    /// Without a leader, admits the managers that respond at the recorded addresses and the join
    /// addresses.
    async fn probe_addresses(&self) {
        if self.has_leader() {
            return;
        }

        let recorded = self.transport.member_addresses().borrow().clone();
        let recorded = recorded.iter().map(|(_, addr)| addr);
        let addresses: BTreeSet<&String> = recorded.chain(&self.initial_addresses).collect();
        join_all(addresses.into_iter().map(|addr| self.probe_address(addr))).await;
    }

    async fn probe_address(&self, addr: &str) {
        let found = timeout(TIMEOUT, self.transport.others.endpoint.manager_at(addr)).await;
        let Ok(Ok(manager)) = found else { return };
        if self.may_be_forged(&manager) {
            return;
        }

        let id = manager.identity().node;
        if self.admit(id, addr, manager.key(), Access::Replication) {
            tracing::info!(
                member = %id, addr,
                "this member has no current record of the manager at a known address, and accepts \
                 only replication from it until it has caught up"
            );
        }
    }

    /// Whether the certificate of `manager` comes from a root that is being replaced as stolen. An
    /// attacker who led this member now could reach the cluster with the member's new certificate.
    ///
    /// A member that does not know the new root yet can check only the ID, because no member joins
    /// at this stage. It must accept unknown keys, or a crash could leave the cluster without a quorum.
    fn may_be_forged(&self, manager: &VerifiedPeer) -> bool {
        let known = self.member.read(raft_kv_store::read::trusted).unwrap_or_default();
        if !known.trusts_stolen_root() {
            return false;
        }

        let unstolen = UnstolenRoots::new(&known, &self.member.trust.credentials());
        if unstolen.is_empty() {
            return !matches!(self.member.find_member(manager.identity().node), Ok(Some(_)));
        }
        !unstolen.certify_member(&manager.chain())
    }

    /// Asks all other members whether the manager `id` is a member, and which key it uses.
    async fn ask_members_about(&self, id: NodeId) {
        // With a leader, the renewal of a known member's certificate soon arrives through the log.
        let is_known = matches!(self.member.find_member(id), Ok(Some(_)));
        if is_known && self.has_leader() {
            return;
        }

        let mut others = self.transport.others.peer_addresses();
        others.remove(&id);
        let ask = async |(asked, addr): (&NodeId, &String)| {
            if let Err(error) = self.ask_member_about(id, *asked, addr).await {
                tracing::debug!(%asked, %error, "failed to ask about an unknown member");
            }
        };
        join_all(others.iter().map(ask)).await;
    }

    /// Admits the manager `id` if the member `asked` confirms it. The response must come from
    /// exactly that member, not from whichever member now has its address, because a member of an
    /// old epoch would confirm the members of that epoch.
    async fn ask_member_about(&self, id: NodeId, asked: NodeId, addr: &str) -> Result<(), Error> {
        let connecting = timeout(TIMEOUT, self.transport.others.dialer(addr, asked));
        let connection = connecting.await.map_err(|_| Error::NotDone(NotDone::Deadline))??;
        let access = connection.server_access().unwrap_or(Access::Replication);

        let request = call::Trust(CaRequest::FindMember(id));
        let (record, key) = match send_request(async { Ok(connection) }, request, TIMEOUT).await? {
            CaResponse::Member(Some((record, key))) if record.id == id => (record, key),
            CaResponse::Member(_) => return Ok(()),
            other => return Err(unexpected(&other)),
        };

        if self.admit(id, &record.addr, key, access) {
            tracing::info!(
                member = %id, name = record.name, by = %asked,
                "this member has no current record of a manager, but another member has \
                 confirmed it"
            );
        }
        Ok(())
    }

    /// Tells the operator what to do if this member needs a leader, but has found no evidence for
    /// the managers that try to connect.
    fn warn_if_out_of_date(&self, unknown: &BTreeSet<NodeId>) {
        static WARNED: LogLimit = LogLimit::new();
        let is_stuck = !self.has_leader() && self.member.trust.provisional_managers().is_empty();

        if is_stuck
            && let Some(manager) = unknown.first()
            && let Some(omitted) = WARNED.admit()
        {
            tracing::warn!(
                %manager, omitted,
                "this member has no leader and rejects a manager that it does not know, so it is \
                 probably out of date; restart it with the addresses of the current members in \
                 {}", Advice::MemberList
            );
        }
    }
}

impl MemberContext {
    /// The record of a member in this member's state, and the key of its newest certificate.
    pub(crate) fn find_member(
        &self,
        id: NodeId,
    ) -> Result<Option<(MemberRecord, KeyDigest)>, Error> {
        let (found, node) = self.node_records(id)?;
        let admitted = node.filter(|node| !node.has_missed_purge);
        Ok(found.zip(admitted.map(|node| node.key)))
    }
}
