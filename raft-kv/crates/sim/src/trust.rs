//! How simulated members use certificates: what each one presents and trusts, and how members keep
//! both up to date.
//!
//! The production state machine decides what members may propose, and when. This file takes the
//! place of `ca/` and TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_store::{Command, RotationAction, StateStore, StateView, read};
use raft_kv_types::error::{Error, StorageFailure};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::limits::DISTRUST_GRACE_PERIOD;
use raft_kv_types::time::from_seconds;
use raft_kv_types::{
    CertifiedNode, NodeId, NodeStanding, Role, RootDigest, RotationPhase, SealedSecret,
    TrustChange, TrustState,
};
use rand::{Rng, RngExt};

use crate::HostId;
use crate::certificates::{SimCertificate, SimConnection, TrustProposal, TrustSettings, authority};
use crate::cluster::{Cluster, ClusterEvent, ScheduledEvent};
use crate::scheduler::span;

/// How often a member checks its certificate during a rotation, and otherwise.
const INTERVAL_DURING_ROTATION: Duration = Duration::from_millis(100);
const USUAL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest usual time until a new certificate is on the disk.
const MAX_SAVE_TIME: Duration = Duration::from_millis(60);
/// Timeout of a request that changes the CA.
const TIMEOUT: Duration = Duration::from_secs(7);
/// The time at which a run begins, in seconds since 1970.
pub(crate) const RUN_START: i64 = 1_700_000_000;

/// Why a handshake fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandshakeFailure {
    /// The chain of the member that was dialed leads to no trusted root.
    UntrustedServer,
    /// The chain of the dialing member leads to no trusted root.
    UntrustedDialer,
    /// The dialing member is not known, or not known yet.
    Unknown,
    /// The dialing member was removed.
    Removed,
}

impl Cluster {
    /// The wall clock of a host, in seconds since 1970.
    pub fn wall(&self, host: HostId) -> i64 {
        let member = &self.hosts[host];
        RUN_START + self.now().mul_f64(member.speed.clock).as_secs() as i64 + member.step
    }

    /// The wall clock of a host.
    pub fn wall_time(&self, host: HostId) -> SystemTime {
        let member = &self.hosts[host];
        from_seconds(RUN_START + member.step) + self.now().mul_f64(member.speed.clock)
    }

    /// Returns the time that a member uses for requests about rollback points, in milliseconds
    /// since 1970. This clock runs sixty times as fast as the others, and each host is four seconds
    /// ahead of the previous host.
    pub fn millis(&self, host: HostId) -> i64 {
        let since = self.now().mul_f64(60.0 * self.hosts[host].speed.clock).as_millis() as i64;
        (RUN_START + 60 * self.hosts[host].step) * 1000 + since + 4_000 * host as i64
    }

    /// The trusted roots in a member's state, if it has one.
    pub fn trusted(&self, host: HostId) -> Option<TrustState> {
        self.read(host, read::trusted).ok()
    }

    /// The trust settings in a member's state, if it has one.
    pub fn trust_settings(&self, host: HostId) -> Option<TrustSettings> {
        let nodes = self.hosts[host].store.view(read::nodes).unwrap_or_default();
        Some(TrustSettings::of(&self.trusted(host)?, &nodes, self.wall(host)))
    }

    /// The open connections: the node that dialed and the node that it reached, with the
    /// certificates that they presented.
    pub fn links(
        &self,
    ) -> impl Iterator<Item = ((NodeId, NodeId), (SimCertificate, SimCertificate))> + '_ {
        self.ca.links.iter().map(|(ends, link)| (*ends, link.shown))
    }

    /// Why a handshake between two members would fail now; `None` if it would succeed.
    pub fn rejection(&self, dialer: HostId, server: HostId) -> Option<HandshakeFailure> {
        match self.own_handshake_failure(dialer, server) {
            Some(HandshakeFailure::Unknown) if self.is_known_to_others(dialer, server) => None,
            rejection => rejection,
        }
    }

    /// Like [`rejection`](Self::rejection), but the dialed member does not consult other members.
    fn own_handshake_failure(&self, dialer: HostId, server: HostId) -> Option<HandshakeFailure> {
        let (Some(from), Some(to)) =
            (&self.hosts[dialer].credentials, &self.hosts[server].credentials)
        else {
            return Some(HandshakeFailure::Unknown);
        };
        if !from.trust_settings.accepts(&to.certificate) {
            return Some(HandshakeFailure::UntrustedServer);
        }
        if !to.trust_settings.accepts(&from.certificate) {
            return Some(HandshakeFailure::UntrustedDialer);
        }

        match self.hosts[server].read(|view| standing(view, from.certificate.node)) {
            NodeStanding::Known(Role::Manager) => None,
            NodeStanding::Removed => Some(HandshakeFailure::Removed),
            _ => Some(HandshakeFailure::Unknown),
        }
    }

    /// Whether `stranger` is a member according to another member that `asking` knows and reaches.
    fn is_known_to_others(&self, stranger: HostId, asking: HostId) -> bool {
        let stranger = self.hosts[stranger]
            .credentials
            .as_ref()
            .map(|credentials| credentials.certificate.node);
        let Some(stranger) = stranger else { return false };

        // A member that has just joined has no state, so it knows no members.
        let members = |host: HostId| {
            let members = self.hosts[host].store.view(read::members);
            members.unwrap_or_default().into_iter().map(|member| member.record.id)
        };

        let own = self.hosts[asking].id;
        let asked = members(asking).filter(|id| *id != stranger && *id != own);
        asked.filter_map(|id| self.running(id)).any(|host| {
            let id = self.hosts[host].id;
            let is_reachable = !self.network.is_parted(own, id);
            is_reachable
                && self.own_handshake_failure(asking, host).is_none()
                && members(host).any(|id| id == stranger)
        })
    }

    /// Whether a frame arrives over a connection. Opens a connection if there is none.
    pub(crate) fn connected(&mut self, from: NodeId, to: NodeId) -> bool {
        let (Some(dialer), Some(server)) = (self.host_by_id.get(&from).copied(), self.running(to))
        else {
            return false;
        };

        let open = self.ca.links.get(&(from, to)).map(|link| link.shown.0.serial);
        let shows = self.hosts[dialer]
            .credentials
            .as_ref()
            .filter(|credentials| credentials.certificate.node == from);
        let Some(certificate) = shows.map(|credentials| credentials.certificate) else {
            // This frame is from a former member of the host.
            return open.is_some();
        };

        if open == Some(certificate.serial) {
            return true;
        }
        match self.rejection(dialer, server) {
            None => {
                let other = self.hosts[server]
                    .credentials
                    .as_ref()
                    .expect("the dialed member was accepted")
                    .certificate;
                // A frame that a process sent before it exited may arrive later, but opens no
                // connection.
                if self.running(from).is_some() {
                    self.ca.links.insert((from, to), SimConnection { shown: (certificate, other) });
                }
                true
            }
            // A member with a newer certificate dials again. It uses the old connection until that
            // succeeds.
            Some(_) if open.is_some() => true,
            Some(why) => {
                self.counts.rejected += 1;
                self.trace.line(self.scheduler.now(), || {
                    format!("m{server} and m{dialer}: handshake failed, {why:?}")
                });
                let delay = Duration::from_millis(self.streams.trust.random_range(1..100));
                self.scheduler
                    .after(delay, ScheduledEvent::Input(from, EngineInput::Unreachable(to)));
                false
            }
        }
    }

    /// Closes all connections of a process that has exited.
    pub(crate) fn disconnect(&mut self, host: HostId) {
        let id = self.hosts[host].id;
        self.ca.links.retain(|(from, to), _| *from != id && *to != id);
    }

    /// Schedules a check of a member's certificate and trusted roots.
    pub(crate) fn check_certificate_soon(&mut self, host: HostId) {
        let delay =
            span(&mut self.streams.trust, Duration::from_micros(100), Duration::from_millis(20));
        self.check_certificate_after(host, delay);
    }

    fn check_certificate_after(&mut self, host: HostId, delay: Duration) {
        let incarnation = self.hosts[host].incarnation;
        let at = self.now() + delay;
        let due = self.ca.certificate_checks.get(&host).filter(|(of, _)| *of == incarnation);
        if due.is_none_or(|(_, due)| at < *due) {
            self.ca.certificate_checks.insert(host, (incarnation, at));
            self.scheduler.at(at, ScheduledEvent::CheckCertificate(host, incarnation));
        }
    }

    /// Checks a member's certificate and trusted roots. The leader also advances rotations.
    pub(crate) fn run_certificate_check(&mut self, host: HostId) {
        let incarnation = self.hosts[host].incarnation;
        // A later check has replaced this one.
        if self
            .ca
            .certificate_checks
            .get(&host)
            .is_some_and(|(of, at)| *of == incarnation && *at > self.now())
        {
            return;
        }

        self.ca.certificate_checks.remove(&host);
        let rotating = self.check_certificate(host);
        let interval = if rotating { INTERVAL_DURING_ROTATION } else { USUAL_INTERVAL };
        let delay = interval / 2 + span(&mut self.streams.trust, Duration::ZERO, interval / 2);
        self.check_certificate_after(host, delay);
    }

    fn check_certificate(&mut self, host: HostId) -> bool {
        let (Some(trusted), Some(credentials)) =
            (self.trusted(host), self.hosts[host].credentials.clone())
        else {
            return false;
        };

        // After a restart, the state may be older than the saved trust settings.
        if trusted.trust_revision < credentials.trust_settings.trust_revision {
            return true;
        }

        self.update_trust_settings(host);
        let moved = self.renew(host, &trusted, &credentials.certificate);
        if trusted.rotation.is_some() {
            self.report(host, &trusted);
            self.advance_rotation(host);
        }
        self.confirm_key(host, &credentials.certificate);
        trusted.rotation.is_some() || !moved
    }

    fn update_trust_settings(&mut self, host: HostId) {
        let Some(trust_settings) = self.trust_settings(host) else { return };
        let credentials = self.hosts[host].credentials.as_mut().expect("the host has credentials");
        if credentials.trust_settings != trust_settings {
            credentials.trust_settings = trust_settings;
            let incarnation = self.hosts[host].incarnation;
            self.scheduler
                .after(DISTRUST_GRACE_PERIOD, ScheduledEvent::CheckConnections(host, incarnation));
        }
    }

    /// Closes connections whose peer is no longer trusted.
    pub(crate) fn recheck(&mut self, host: HostId) {
        let id = self.hosts[host].id;
        let Some(credentials) = &self.hosts[host].credentials else { return };
        let before = self.ca.links.len();
        let trust_settings = &credentials.trust_settings;
        self.ca.links.retain(|(from, to), link| {
            (*from != id || trust_settings.accepts(&link.shown.1))
                && (*to != id || trust_settings.accepts(&link.shown.0))
        });
        self.counts.closed += (before - self.ca.links.len()) as u64;
    }

    /// Whether the member's certificate is up to date. Requests a new one if it is not.
    fn renew(&mut self, host: HostId, trusted: &TrustState, certificate: &SimCertificate) -> bool {
        let id = self.hosts[host].id;
        let record = self.record_of(host, id);
        let serial = certificate.serial.to_be_bytes();
        let newest = record.is_some_and(|record| {
            record.issuer == trusted.issuing_root().digest && record.serial == serial[..]
        });
        let introducing = trusted
            .rotation
            .as_ref()
            .is_some_and(|rotation| rotation.phase == RotationPhase::Introduce);
        let saving_certificate =
            self.ca.saving_certificate.get(&host) == Some(&self.hosts[host].incarnation);

        if newest
            || introducing
            || saving_certificate
            || self.has_proposed(host, |proposal| matches!(proposal, TrustProposal::Certificate(_)))
        {
            return newest || introducing;
        }

        let previous_key = Some(certificate.key());
        let certificate =
            SimCertificate::of(trusted.issuing_root(), id, self.streams.trust.next_u64());
        let node = certificate.record(Role::Manager, &self.hosts[host].name, self.wall(host));
        let node = CertifiedNode { previous_key, ..node };
        self.propose(
            host,
            TrustChange::Issue { node: node.into(), renewal: true, now: self.wall(host) },
            TrustProposal::Certificate(Box::new(certificate)),
        );
        false
    }

    fn record_of(&self, host: HostId, id: NodeId) -> Option<CertifiedNode> {
        self.read(host, |view| read::node(view, id)).ok().flatten()
    }

    /// Reports the nodes that presented their newest certificate. An older certificate of the same
    /// root proves nothing, because its owner may have lost the newest one in a crash.
    fn report(&mut self, host: HostId, trusted: &TrustState) {
        let id = self.hosts[host].id;
        let mut seen: BTreeSet<(NodeId, RootDigest, u64)> = BTreeSet::new();
        for ((from, to), link) in &self.ca.links {
            let other = if *from == id { link.shown.1 } else { link.shown.0 };
            if *from == id || *to == id {
                seen.insert((other.node, other.root, other.serial));
            }
        }

        let conf = self.hosts[host].applied().map(|at| at.conf).unwrap_or_default();
        let alone = conf.voters.len() + conf.learners.len() == 1;
        let own = self.hosts[host].credentials.as_ref().map(|credentials| credentials.certificate);
        if alone && let Some(certificate) = own {
            seen.extend([(id, certificate.root, certificate.serial)]);
        }

        let newly_verified = |(id, root, serial): (NodeId, RootDigest, u64)| {
            let is_trusted = trusted.roots.iter().any(|known| known.digest == root);
            let record = self
                .record_of(host, id)
                .filter(|node| node.issuer == root && node.verified != Some(root));
            let newest = |certified: &CertifiedNode| certified.serial == serial.to_be_bytes()[..];
            record.filter(|record| is_trusted && newest(record)).map(|record| (id, record))
        };

        let nodes: BTreeMap<_, _> = seen.into_iter().filter_map(newly_verified).collect();
        if !nodes.is_empty()
            && !self.has_proposed(host, |proposal| matches!(proposal, TrustProposal::Report))
        {
            self.propose(host, TrustChange::verified(nodes.values()), TrustProposal::Report);
        }
    }

    /// Records that the member has received its newest certificate. Until then, it counts as a user
    /// of its previous root, and is excluded together with that root.
    fn confirm_key(&mut self, host: HostId, certificate: &SimCertificate) {
        let (id, key) = (self.hosts[host].id, certificate.key());
        if self.record_of(host, id).is_some_and(|record| record.is_confirmed_by(&key))
            && !self.has_proposed(host, |proposal| matches!(proposal, TrustProposal::Confirm))
        {
            let change = TrustChange::Confirmed { nodes: vec![(id, key)], now: self.wall(host) };
            self.propose(host, change, TrustProposal::Confirm);
        }
    }

    /// Proposes the next step of a rotation, if this member leads.
    fn advance_rotation(&mut self, host: HostId) {
        let leadership = self.hosts[host].engine().map(|engine| engine.leadership());
        let leads = leadership.is_some_and(|leadership| {
            leadership.leader == Some(self.hosts[host].id) && leadership.ready
        });
        if !leads || self.has_proposed(host, |proposal| matches!(proposal, TrustProposal::Drive)) {
            return;
        }

        let now = self.wall(host);
        let change = match self.hosts[host].read(|view| read::rotation_action(view, now)) {
            RotationAction::Stable | RotationAction::Wait { .. } => return,
            RotationAction::Reissue { id, .. } => TrustChange::Reissue { id },
            RotationAction::Settle { id, .. } => {
                TrustChange::Settle { id, tokens: self.new_tokens(host), now }
            }
        };
        self.propose(host, change, TrustProposal::Drive);
    }

    fn new_tokens(&mut self, host: HostId) -> Vec<(String, SealedSecret)> {
        let tokens = self.hosts[host].read(read::tokens);
        let mut secret = || SealedSecret(format!("{:x}", self.streams.trust.next_u64()).into());
        tokens.into_iter().map(|(id, _)| (id, secret())).collect()
    }

    fn has_proposed(&self, host: HostId, which: impl Fn(&TrustProposal) -> bool) -> bool {
        self.ca.proposals.values().any(|(at, _, proposal)| *at == host && which(proposal))
    }

    fn propose(&mut self, host: HostId, change: TrustChange, proposal: TrustProposal) {
        self.trace.line(self.scheduler.now(), || format!("m{host} proposes {change:?}"));
        let request = NodeRequest::from(Command::Trust(change));
        if let Some(ticket) = self.ask(host, request, TIMEOUT) {
            self.ca.proposals.insert(ticket, (host, self.hosts[host].incarnation, proposal));
        }
    }

    /// Handles a response if it belongs to a proposal of this file. Returns whether it did.
    pub(crate) fn handle_trust_response(
        &mut self,
        ticket: Ticket,
        result: &Result<NodeResponse, Error>,
    ) -> bool {
        let Some((host, incarnation, proposal)) = self.ca.proposals.remove(&ticket) else {
            return false;
        };
        match proposal {
            TrustProposal::Certificate(certificate) if result.is_ok() => {
                let max_delay = MAX_SAVE_TIME.max(self.hosts[host].speed.sync);
                let delay = span(&mut self.streams.trust, Duration::from_micros(50), max_delay);
                self.ca.saving_certificate.insert(host, incarnation);
                self.scheduler
                    .after(delay, ScheduledEvent::CertificateSaved(host, incarnation, certificate));
            }
            _ => {}
        }
        true
    }

    /// Switches a member to a new certificate once it is on disk.
    pub(crate) fn install_certificate(&mut self, host: HostId, certificate: SimCertificate) {
        let credentials = self.hosts[host].credentials.as_mut().expect("a member has credentials");
        credentials.certificate = certificate;
        self.ca.saving_certificate.remove(&host);
        self.counts.issued += 1;
        self.trace.line(self.scheduler.now(), || {
            format!("m{host} has certificate {:x} of {}", certificate.serial, certificate.root)
        });
        self.check_certificate_soon(host);
    }

    // ---- actions of operators ----

    /// Whether the leader does not trust a member's certificate.
    pub fn is_excluded(&self, host: HostId) -> bool {
        let leader = self.leader().filter(|leader| *leader != host);
        let trust_settings = leader.and_then(|leader| self.trust_settings(leader));
        match (trust_settings, &self.hosts[host].credentials) {
            (Some(trust_settings), Some(credentials)) if self.hosts[host].member => {
                !trust_settings.accepts(&credentials.certificate)
            }
            _ => false,
        }
    }

    /// Whether a rotation could exclude a member: one is in progress, or was requested recently.
    pub fn may_exclude(&self) -> bool {
        let lately =
            self.ca.rotated.is_some_and(|at| self.now() < at + TIMEOUT + Duration::from_secs(3));
        let rotates = |host| self.trusted(host).is_some_and(|trusted| trusted.rotation.is_some());
        lately || (0..self.hosts.len()).any(rotates)
    }

    /// Replaces an excluded member with a new member, which has none of its data.
    pub fn readmit(&mut self, host: HostId) {
        self.counts.readmitted += 1;
        self.trace.line(self.scheduler.now(), || format!("m{host} is readmitted"));
        self.lose_disk(host);
    }

    /// Requests a rotation from a member and ignores the response. `number` identifies the new
    /// root.
    pub fn rotate(&mut self, host: HostId, number: u64, deadline: i64, stolen: bool) {
        let Some(trusted) = self.trusted(host) else { return };
        let active = trusted.active_root();
        let mut authority = authority(number, Some(active.digest));
        // The cross certificates that lead to earlier roots come after the new one.
        let earlier = active.cross.as_deref().unwrap_or_default();
        authority.cross = Some([&active.digest.0[..], earlier].concat().into());

        let id =
            trusted.rotation.as_ref().map_or(0, |rotation| rotation.id).max(trusted.trust_revision)
                + 1;
        let now = self.wall(host);
        let deadline = now.saturating_add(deadline);
        self.ca.rotated = Some(self.now());
        self.request_trust_change(
            host,
            TrustChange::Rotate { id, authority, deadline, stolen, now },
        );
    }

    /// Asks a member to abort a rotation.
    pub fn abort_rotation(&mut self, host: HostId, deadline: i64) {
        let now = self.wall(host);
        self.ca.rotated = Some(self.now());
        self.request_trust_change(
            host,
            TrustChange::Abort { deadline: now.saturating_add(deadline), now },
        );
    }

    /// Issues a certificate to a client that never appears again.
    pub fn lose_client(&mut self, host: HostId, lifetime: i64) {
        let Some(trusted) = self.trusted(host) else { return };
        let id = NodeId(self.streams.trust.next_u64() | 1);
        let now = self.wall(host);
        let certificate =
            SimCertificate::of(trusted.issuing_root(), id, self.streams.trust.next_u64());
        let node = CertifiedNode {
            expires: Some(from_seconds(now + lifetime)),
            ..certificate.record(Role::Client, "lost", now)
        };
        self.request_trust_change(
            host,
            TrustChange::Issue { node: node.into(), renewal: false, now },
        );
    }

    pub(crate) fn request_trust_change(&mut self, host: HostId, change: TrustChange) {
        self.trace.line(self.scheduler.now(), || format!("m{host} is asked to propose {change:?}"));
        let request = NodeRequest::from(Command::Trust(change));
        // The response is ignored.
        let _ = self.ask(host, request, TIMEOUT);
    }

    /// Handles a change to the trusted roots or the known nodes in a member's state.
    pub(crate) fn trust_changed(&mut self, host: HostId) {
        if self.options.text {
            let trusted = self.trusted(host);
            let trust_revision = trusted.as_ref().map(|trusted| trusted.trust_revision);
            let rotation = trusted.and_then(|trusted| trusted.rotation);
            let nodes = self.hosts[host].store.view(read::nodes).unwrap_or_default();
            let known = |certified: &CertifiedNode| {
                (certified.id, certified.issuer.0[7], certified.verified.map(|by| by.0[7]))
            };
            let nodes: Vec<_> = nodes.iter().map(known).collect();
            self.trace.line(self.scheduler.now(), || {
                format!(
                    "m{host} knows {nodes:?} at trust revision {trust_revision:?}, {rotation:?}"
                )
            });
        }
        self.happened.push(ClusterEvent::TrustChanged(host));
        self.check_certificate_soon(host);
    }
}

/// Returns whether a node with a valid chain is accepted. A member without a state accepts every
/// such node.
fn standing(view: &dyn StateView, id: NodeId) -> Result<NodeStanding, StorageFailure> {
    if read::holds_state(view)? {
        read::standing(view, id)
    } else {
        Ok(NodeStanding::Known(Role::Manager))
    }
}
