//! What members do for read replicas and spares: the leader replaces voters ([`spares`]) and chooses
//! [`feeders`](crate::feeders), and replicas pass appends on.
//!
//! Only a read replica accepts an append from another member than the leader. It never votes, so such an
//! append can't change what the cluster commits.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, PeerMessage, RelayOrder};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{ConfChange, Member, MemberKind, NodeId, kind_in};

use crate::membership::caught_up;
use crate::replica::{Replica, ReplicaOutput};
use crate::spares::{MemberState, Presence, Replacement};
use crate::wire::PeerFrame;
use crate::{mutation, spares};

impl<L: LogView> Replica<L> {
    /// On each tick of a leader that is ready.
    pub(crate) fn manage_standbys(
        &mut self,
        now: Duration,
        out: &mut ReplicaOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        if self
            .placements
            .values()
            .all(|placement| matches!(placement.kind, None | Some(MemberKind::Witness)))
        {
            self.feeders = Default::default();
            return Ok(());
        }
        let status = self.status_with_recent_responses(now);
        self.feeders.update(now, &self.placements, &status);
        if status.conf.is_joint() {
            if !status.conf.voters.contains(&self.me) {
                return self.transfer_leadership(now, out);
            }
            return self.propose_own_change(now, ConfChange::LeaveJoint, out);
        }
        let state = |member: &Member| {
            let id = member.record.id;
            let placement = self.placements.get(&member.record.id);
            MemberState {
                id,
                votes: member.role.votes(),
                kind: placement.and_then(|placement| placement.kind),
                zone: placement.and_then(|placement| placement.zone()),
                presence: self.presence(now, id),
                is_fit: caught_up(&status, id) && self.may_get_vote(now, id),
            }
        };
        let members: Vec<_> = self.members.iter().map(state).collect();
        spares::next_replacement(&members, self.me)
            .map_or(Ok(()), |it| self.propose_replacement(now, &it, out))
    }

    fn presence(&self, now: Duration, id: NodeId) -> Presence {
        match self.responders.presence(now, id) {
            _ if id == self.me => Presence::Responding(self.responders.time_as_leader(now)),
            // The others will reject its certificate in a moment.
            Presence::Responding(_) if self.stranded.ids.contains(&id) => Presence::Silent(Duration::ZERO),
            presence => presence,
        }
    }

    /// Proposes a replacement, unless another membership change is in progress. The audit log has its line
    /// before any other member learns of it.
    fn propose_replacement(
        &mut self,
        now: Duration,
        &Replacement { spare, voter, reason }: &Replacement,
        out: &mut ReplicaOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        let last = self.core.last_index();
        self.propose_own_change(now, ConfChange::Replace { spare, voter }, out)?;
        if self.core.last_index() > last {
            let label = |id: NodeId| {
                let member = self.members.iter().find(|member| member.record.id == id);
                format!("member {} ({id})", member.map_or("", |member| &member.record.name))
            };
            let action = "member-replace";
            let object = format!("{} by {}", label(voter), label(spare));
            let caller = "this member";
            let from = "local";
            let result = "proposed";
            tracing::info!(target: "audit", action, caller, from, object, result, reason);
        }
        Ok(())
    }

    /// The order for the feeder of the message's receiver, if it has one that gets these entries too.
    pub(crate) fn relay_order(&self, message: &PeerMessage) -> Option<(NodeId, PeerFrame)> {
        let feeder = self.feeders.of(message.to())?;
        let order = RelayOrder::of(message)?;
        let is_in_step =
            self.core.sent_to(message.to()).is_some() && self.core.sent_to(feeder)? >= order.last_index();
        is_in_step.then(|| (feeder, PeerFrame::Relay(Box::new(order))))
    }

    /// Passes on an append of the leader `from`, if this member has its entries.
    pub(crate) fn relay(
        &mut self,
        from: NodeId,
        order: RelayOrder,
        out: &mut ReplicaOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        if order.leader() == from
            && let Some(append) = self.core.fill(order)?.filter(|append| append.to() != self.me)
        {
            out.frames.push((append.to(), PeerFrame::Relayed(append)));
        }
        Ok(())
    }

    /// Whether this member accepts a message that another one has passed on.
    pub(crate) fn accepts_relayed(&self, message: &PeerMessage) -> bool {
        let kind = kind_in(&self.placements, self.me);
        let is_replica = kind == Some(MemberKind::Replica) || mutation!(VoterAcceptsRelayed);
        // A relayed append must not change the known leader or term. Heartbeats do, and are never relayed.
        let is_current =
            (Some(message.from()), message.term()) == (self.leadership.leader, self.leadership.term);
        is_replica && is_current && message.is_append() && !self.directory_check.is_passive()
    }
}
