//! Checks CA rotations, which must not exclude members unnecessarily and must leave nothing of the
//! old root behind. The invariants are:
//!
//! - There is always a trusted root.
//! - All members have the same trusted roots at the same trust revision.
//! - A rotation settles only after a quorum has moved. It waits for the other nodes, unless the key
//!   was stolen or the deadline has passed.
//! - No running member is rejected by another one for long.
//! - Nothing that a replaced root has signed is accepted again, except the certificates that nodes
//!   still have from it.
//! - Each serial number is used once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_types::time::{to_seconds, to_seconds_or_max};
use raft_kv_types::{
    CaRotation, CertificateAuthority, CertifiedNode, ConfState, Index, NodeId, RootDigest,
    TrustState,
};

use super::{CheckResult, violation};
use crate::certificates::{SimCertificate, TrustSettings};
use crate::trust::HandshakeFailure;

/// How long a running member may be rejected by another member. This is also how long a connection
/// may stay open after a member's state has stopped trusting its root.
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// Counters of CA rotations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RotationCounts {
    /// Roots introduced.
    pub introduced: u64,
    /// Roots introduced on top of another rotation.
    pub on_top: u64,
    /// Rotations that settled.
    pub settled: u64,
    /// Rotations that were aborted.
    pub aborted: u64,
    /// Rotations that settled without all nodes that they should have waited for.
    pub settled_without_all: u64,
    /// Members that were excluded.
    pub excluded: u64,
    /// Checks that found a rotation waiting for nodes.
    pub waited: u64,
    /// Checks that found a rotation without a quorum after its deadline.
    pub blocked: u64,
}

/// The certificate that a member presents in handshakes, and the certificates that it accepts.
#[derive(Clone, Debug)]
pub struct MemberTrust {
    /// Its ID.
    pub id: NodeId,
    /// Whether it runs and is not suspended.
    pub up: bool,
    /// The certificate that it presents.
    pub certificate: SimCertificate,
    /// The trust settings that it uses.
    pub trust_settings: TrustSettings,
    /// The trust settings in its state, if it has one.
    pub state: Option<TrustSettings>,
    /// The applied index of its state.
    pub applied: Index,
}

/// The history of the trusted roots, and which members reject each other.
#[derive(Debug, Default)]
pub struct RotationCheck {
    /// The trusted roots at each trust revision.
    epochs: BTreeMap<u64, TrustState>,
    /// The replaced roots, each with the first trust revision that lacks it.
    replaced_roots: BTreeMap<RootDigest, (u64, CertificateAuthority)>,
    /// Nodes that were excluded when a rotation settled.
    excluded: BTreeSet<NodeId>,
    serials: BTreeMap<Bytes, (NodeId, RootDigest)>,
    /// The times of the proposals to settle, by rotation.
    settling: BTreeMap<u64, Vec<i64>>,
    /// The index of the first entry after which a node is known.
    known_at: BTreeMap<NodeId, Index>,
    rejected: BTreeMap<(NodeId, NodeId), Duration>,
    untrusted_since: BTreeMap<(NodeId, NodeId, bool), Duration>,
    /// The trust revision of each member's state, and since when the member has been able to act on
    /// it.
    changed: BTreeMap<NodeId, (u64, Duration)>,
    /// Counters of this check.
    pub counts: RotationCounts,
}

/// Returns whether a node has moved to the root `target`.
fn moved(record: &CertifiedNode, target: RootDigest, aborting: bool) -> bool {
    record.issuer == target
        && (record.verified == Some(target) || aborting && record.verified.is_none())
}

impl RotationCheck {
    /// Records that a leader proposed to settle a rotation, at the time `now` on its clock.
    pub fn settles(&mut self, rotation: u64, now: i64) {
        self.settling.entry(rotation).or_default().push(now);
    }

    /// Checks the trusted roots, nodes and configuration in a member's state at the index `at`.
    pub fn holds(
        &mut self,
        at: Index,
        trusted: &TrustState,
        nodes: &[CertifiedNode],
        conf: &ConfState,
    ) -> CheckResult {
        if trusted.roots.is_empty() {
            return violation(
                "there is always a trusted root",
                format!("none at trust revision {}", trusted.trust_revision),
            );
        }

        for node in nodes {
            self.known_at.entry(node.id).and_modify(|known| *known = at.min(*known)).or_insert(at);
            let holder = (node.id, node.issuer);
            let first = *self.serials.entry(node.serial.clone()).or_insert(holder);
            if first != holder {
                return violation(
                    "serial numbers are unique",
                    format!("{first:?} and {holder:?} have the same one"),
                );
            }
        }

        match self.epochs.get(&trusted.trust_revision) {
            // Data keys may be replaced without a new trust revision.
            Some(known)
                if (&known.rotation, &known.revoked_keys)
                    != (&trusted.rotation, &trusted.revoked_keys) =>
            {
                let detail = format!(
                    "at trust revision {}: {known:?} and {trusted:?}",
                    trusted.trust_revision
                );
                violation("members trust the same roots", detail)
            }
            Some(_) => Ok(()),
            None => self.check_new_revision(at, trusted, nodes, conf),
        }
    }

    /// Checks a trust revision that no member has had before.
    fn check_new_revision(
        &mut self,
        at: Index,
        trusted: &TrustState,
        nodes: &[CertifiedNode],
        conf: &ConfState,
    ) -> CheckResult {
        let before = self
            .epochs
            .range(..trusted.trust_revision)
            .next_back()
            .map(|(_, before)| before.clone());
        let is_newest = self.epochs.range(trusted.trust_revision..).next().is_none();
        self.epochs.insert(trusted.trust_revision, trusted.clone());
        // If a later state is already known, the roots that were replaced since are recorded there.
        if !is_newest {
            return Ok(());
        }
        let Some(before) = before else { return Ok(()) };

        let kept = |root: &RootDigest| trusted.roots.iter().any(|known| known.digest == *root);
        for root in before.roots.iter().filter(|root| !kept(&root.digest)) {
            self.replaced_roots.insert(root.digest, (trusted.trust_revision, root.clone()));
        }

        let begun = trusted
            .roots
            .iter()
            .filter(|root| before.roots.iter().all(|known| known.digest != root.digest));
        self.counts.introduced += begun.count() as u64;
        self.counts.on_top +=
            u64::from(before.rotation.is_some() && trusted.roots.len() > before.roots.len());

        if trusted.trust_revision != before.trust_revision + 1 {
            // Several steps were applied at once, so the nodes excluded in between are unknown. All
            // nodes that have not moved count as excluded.
            let root = Some(trusted.active_root().digest);
            let pending =
                nodes.iter().filter(|node| Some(node.issuer) != root || node.verified != root);
            self.excluded.extend(pending.map(|node| node.id));
            return Ok(());
        }

        match &before.rotation {
            Some(ended) if trusted.rotation.is_none() => {
                self.settled(at, ended, trusted, nodes, conf)
            }
            _ => Ok(()),
        }
    }

    fn settled(
        &mut self,
        at: Index,
        ended: &CaRotation,
        after: &TrustState,
        nodes: &[CertifiedNode],
        conf: &ConfState,
    ) -> CheckResult {
        self.counts.settled += 1;
        self.counts.aborted += u64::from(ended.aborting);

        let roots: Vec<_> = after.roots.iter().map(|root| root.digest).collect();
        if roots != [ended.target] {
            let detail = format!("after {ended:?} the trusted roots are {roots:?}");
            return violation("only the new root is trusted after a rotation", detail);
        }

        let pending: Vec<_> =
            nodes.iter().filter(|node| !moved(node, ended.target, ended.aborting)).collect();
        let has_quorum_moved = |voters: &[NodeId]| {
            let has_moved = |id: &&NodeId| {
                nodes.iter().any(|node| node.id == **id)
                    && pending.iter().all(|node| node.id != **id)
            };
            voters.is_empty() || voters.iter().filter(has_moved).count() > voters.len() / 2
        };
        if !has_quorum_moved(&conf.voters) {
            let detail = format!("{ended:?} settled while {pending:?} had not moved, of {conf:?}");
            return violation("no rotation settles before a quorum has moved", detail);
        }

        let times = self.settling.get(&ended.id).cloned().unwrap_or_default();
        let latest = times.iter().copied().max().unwrap_or(i64::MAX);
        // A rotation does not wait for clients whose certificate has expired. A node that became
        // known in this entry may be newer than the decision.
        let is_member = |id: NodeId| conf.votes(id) || conf.learners.contains(&id);
        let must_wait_for = |node: &&&CertifiedNode| {
            (to_seconds_or_max(node.expires) > latest || is_member(node.id))
                && self.known_at[&node.id] < at
        };
        let awaited: Vec<_> = pending.iter().filter(must_wait_for).map(|node| node.id).collect();
        if !awaited.is_empty() && !ended.stolen && latest < to_seconds(ended.deadline) {
            let detail = format!("{ended:?} settled at {latest} without {awaited:?}");
            return violation("no node is excluded before the deadline", detail);
        }

        self.counts.settled_without_all += u64::from(!awaited.is_empty());
        self.counts.excluded +=
            pending.iter().filter(|node| conf.voters.contains(&node.id)).count() as u64;
        self.excluded.extend(pending.iter().map(|node| node.id));
        Ok(())
    }

    /// Checks the leader's report that a rotation is waiting.
    pub fn waits(
        &mut self,
        pending: &[NodeId],
        blocked: bool,
        known: impl Fn(NodeId) -> bool,
    ) -> CheckResult {
        self.counts.waited += 1;
        self.counts.blocked += u64::from(blocked);
        if pending.is_empty() || !pending.iter().all(|id| known(*id)) {
            return violation(
                "a waiting rotation names the pending nodes",
                format!("pending: {pending:?}, blocked: {blocked}"),
            );
        }
        Ok(())
    }

    /// Checks all members at one moment. `cut` returns whether a link is cut, and `rejection`
    /// returns why the second member rejects the first.
    pub fn check_members(
        &mut self,
        now: Duration,
        members: &[MemberTrust],
        cut: impl Fn(NodeId, NodeId) -> bool,
        rejection: impl Fn(usize, usize) -> Option<HandshakeFailure>,
    ) -> CheckResult {
        self.forget_readmitted(members);
        for (at, one) in members.iter().enumerate() {
            self.forged(now, one)?;
            for (position, other) in
                members.iter().enumerate().filter(|(position, _)| *position != at)
            {
                let ends = (one.id, other.id);
                let excused = !one.up
                    || !other.up
                    || cut(one.id, other.id)
                    || cut(other.id, one.id)
                    || self.excluded.contains(&one.id)
                    || self.excluded.contains(&other.id);
                let why = if excused { None } else { rejection(at, position) };

                let is_not_yet_known =
                    self.known_at.get(&one.id).is_none_or(|known| other.applied < *known);
                match why {
                    None | Some(HandshakeFailure::Removed) => {
                        self.rejected.remove(&ends);
                    }
                    Some(HandshakeFailure::Unknown) if is_not_yet_known => {
                        self.rejected.remove(&ends);
                    }
                    Some(why) => {
                        let since = *self.rejected.entry(ends).or_insert(now);
                        if now - since > TIMEOUT {
                            let detail =
                                format!("{why:?} since {since:?}: {one:?} dials {other:?}");
                            return violation(
                                "no running member is rejected by another for long",
                                detail,
                            );
                        }
                    }
                }
            }
        }
        Ok(())
    }

    /// Stops excusing the excluded members that have a current certificate and current roots again.
    fn forget_readmitted(&mut self, members: &[MemberTrust]) {
        let Some((_, trusted)) = self.epochs.iter().next_back() else { return };
        let target = trusted.issuing_root();
        let is_readmitted = |id: &NodeId| {
            members.iter().any(|member| {
                member.id == *id
                    && member.certificate.root == target.digest
                    && member.trust_settings.trust_revision >= trusted.trust_revision
            })
        };
        self.excluded.retain(|id| !is_readmitted(id));
    }

    /// Checks that a member rejects everything signed by a replaced root, once its state says so.
    fn forged(&mut self, now: Duration, member: &MemberTrust) -> CheckResult {
        let Some(state) = &member.state else { return Ok(()) };
        let changed = self.changed.entry(member.id).or_insert((state.trust_revision, now));
        if changed.0 != state.trust_revision || !member.up {
            *changed = (state.trust_revision, now);
        }
        let had_time_to_act = now - changed.1 > TIMEOUT;

        for (trust_revision, root) in self.replaced_roots.values() {
            if state.trust_revision < *trust_revision {
                continue;
            }
            let forged = SimCertificate::of(root, member.id, 0);
            if state.accepts(&forged) || had_time_to_act && member.trust_settings.accepts(&forged) {
                let detail = format!(
                    "{member:?} accepts {forged:?}, whose root was replaced at trust \
                                      revision {trust_revision}"
                );
                return violation("nothing signed by a replaced root is accepted", detail);
            }
        }
        Ok(())
    }

    /// Checks an open connection. `judged` is the member that received the certificate `shown`.
    pub fn open(
        &mut self,
        now: Duration,
        ends: (NodeId, NodeId),
        dialled: bool,
        judged: Option<&MemberTrust>,
        shown: &SimCertificate,
    ) -> CheckResult {
        let key = (ends.0, ends.1, dialled);
        // A member whose state is older than its saved trust settings uses the saved ones.
        let newer = |candidate: &&TrustSettings| {
            judged.is_some_and(|judged| {
                candidate.trust_revision >= judged.trust_settings.trust_revision
            })
        };
        let state = judged
            .filter(|candidate| candidate.up)
            .and_then(|candidate| candidate.state.as_ref())
            .filter(newer);
        if state.is_none_or(|state| state.accepts(shown)) {
            self.untrusted_since.remove(&key);
            return Ok(());
        }

        let since = *self.untrusted_since.entry(key).or_insert(now);
        if now - since > TIMEOUT {
            let detail = format!(
                "{ends:?} is still open, although {judged:?} has not trusted {shown:?} \
                                  since {since:?}"
            );
            return violation("connections under a replaced root are closed", detail);
        }
        Ok(())
    }

    /// Forgets connections that are no longer open.
    pub fn only_open(&mut self, open: &BTreeSet<(NodeId, NodeId)>) {
        self.untrusted_since.retain(|(from, to, _), _| open.contains(&(*from, *to)));
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::ext::CertifiedNodeExt;
    use raft_kv_types::time::from_seconds;
    use raft_kv_types::{Role, RotationPhase};

    use super::*;
    use crate::certificates::authority;

    fn trusted(trust_revision: u64, roots: &[u64], rotation: Option<(u64, bool)>) -> TrustState {
        let all: Vec<_> =
            roots.iter().map(|root| authority(*root, Some(authority(1, None).digest))).collect();
        let target = all.last().expect("one").digest;
        let rotation = rotation.map(|(id, stolen)| CaRotation {
            id,
            phase: RotationPhase::Reissue,
            target,
            started: from_seconds(0),
            deadline: from_seconds(100),
            stolen,
            aborting: false,
        });
        TrustState { trust_revision, roots: all, rotation, ..TrustState::default() }
    }

    fn record(id: u64, root: u64) -> CertifiedNode {
        let root = authority(root, None).digest;
        let serial = Bytes::copy_from_slice(&[id as u8, root.0[7]]);
        CertifiedNode {
            serial,
            verified: Some(root),
            ..CertifiedNode::new(NodeId(id), Role::Manager, "", root)
        }
    }

    fn conf() -> ConfState {
        ConfState { voters: [1, 2, 3].map(NodeId).into(), ..ConfState::default() }
    }

    /// Settles a rotation of three members at the time `now`. The members in `moved` have new
    /// certificates.
    fn check(moved: &[u64], stolen: bool, now: i64, good: bool) {
        let mut trust = RotationCheck::default();
        let nodes: Vec<_> =
            [1, 2, 3].map(|id| record(id, if moved.contains(&id) { 2 } else { 1 })).into();
        trust.holds(1, &trusted(1, &[1, 2], Some((1, stolen))), &nodes, &conf()).unwrap();
        trust.settles(1, now);
        let verdict = trust.holds(2, &trusted(2, &[2], None), &nodes, &conf());
        assert_eq!(verdict.is_ok(), good, "{moved:?} {stolen} {now}: {verdict:?}");
    }

    #[test]
    fn rotation_settles_with_all_nodes_or_a_justified_quorum() {
        check(&[1, 2, 3], false, 10, true);
        check(&[1, 2], false, 10, false);
        check(&[1, 2], true, 10, true);
        check(&[1, 2], false, 100, true);
        check(&[1], true, 100, false);
    }

    #[test]
    fn remaining_root_and_missing_roots_are_detected() {
        let mut trust = RotationCheck::default();
        trust.holds(1, &trusted(1, &[1, 2], Some((1, false))), &[], &ConfState::default()).unwrap();
        assert!(trust.holds(2, &trusted(2, &[1, 2], None), &[], &ConfState::default()).is_err());
        let mut trust = RotationCheck::default();
        assert!(trust.holds(1, &TrustState::default(), &[], &conf()).is_err());
    }

    #[test]
    fn one_serial_number_has_one_holder() {
        let mut trust = RotationCheck::default();
        let (one, other) =
            (record(1, 1), CertifiedNode { serial: record(1, 1).serial, ..record(2, 1) });
        assert!(
            trust.holds(1, &trusted(1, &[1], None), &[one.clone(), one.clone()], &conf()).is_ok()
        );
        assert!(trust.holds(2, &trusted(1, &[1], None), &[one, other], &conf()).is_err());
    }

    fn member(id: u64, root: u64, believes: &[u64]) -> MemberTrust {
        let certificate = SimCertificate::of(&authority(root, None), NodeId(id), id);
        let roots = believes.iter().map(|root| authority(*root, None).digest).collect();
        let (revoked_keys, kept) = (Vec::new(), Vec::new());
        let trust_settings = TrustSettings { trust_revision: 2, roots, revoked_keys, kept };
        MemberTrust {
            id: NodeId(id),
            up: true,
            certificate,
            state: Some(trust_settings.clone()),
            trust_settings,
            applied: 9,
        }
    }

    #[test]
    fn rejection_is_tolerated_for_one_second() {
        let mut trust = RotationCheck::default();
        let members = [member(1, 1, &[1]), member(2, 1, &[1])];
        let mut at = |ms, why| {
            trust
                .check_members(Duration::from_millis(ms), &members, |_, _| false, |_, _| why)
                .is_ok()
        };
        assert!(
            at(0, Some(HandshakeFailure::UntrustedDialer))
                && at(900, Some(HandshakeFailure::UntrustedDialer))
                && at(950, None)
        );
        assert!(
            at(1200, Some(HandshakeFailure::UntrustedDialer))
                && at(2000, Some(HandshakeFailure::UntrustedDialer))
                && !at(2300, Some(HandshakeFailure::UntrustedDialer))
        );
    }

    #[test]
    fn replaced_root_must_not_be_accepted() {
        let mut trust = RotationCheck::default();
        let nodes = [1, 2, 3].map(|id| record(id, 2));
        trust.holds(1, &trusted(1, &[1, 2], Some((1, false))), &nodes, &conf()).unwrap();
        trust.settles(1, 10);
        trust.holds(2, &trusted(2, &[2], None), &nodes, &conf()).unwrap();
        let mut stand = |believes: &[u64]| {
            let members = [member(1, 2, believes)];
            trust.check_members(Duration::ZERO, &members, |_, _| false, |_, _| None).is_ok()
        };
        assert!(stand(&[2]) && !stand(&[2, 1]));
    }

    #[test]
    fn untrusted_connection_must_be_closed() {
        let mut trust = RotationCheck::default();
        let (one, shown) = (member(1, 2, &[2]), member(2, 1, &[1]).certificate);
        let mut at = |ms, judged| {
            trust
                .open(Duration::from_millis(ms), (NodeId(1), NodeId(2)), true, judged, &shown)
                .is_ok()
        };
        assert!(
            at(0, Some(&one)) && at(1000, Some(&one)) && !at(1001, Some(&one)) && at(1002, None)
        );
    }
}
