//! Takes the cluster back from a thief. The member that receives the request proposes the purge, and the leader
//! does the rest, so that nothing depends on the sender any more. The rules are in the store's `trust/purge`.

use std::time::Duration;

use futures_util::future::join_all;
use raft_kv_replica::request::NodeRequest;
use raft_kv_store::{Command, CommandResponse, read};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{ConfChange, Member, MemberRole, NodeId, Purge, PurgeReport, TrustChange};

use super::issue::Ca;

impl Ca {
    /// What a purge would do.
    pub(crate) fn purge_plan(&self, purge: &Purge) -> Result<PurgeReport, Error> {
        super::rotation::check_deadline(purge.deadline_seconds)?;
        let sender = self.origin.node.unwrap_or(self.member.me);
        let plan = self.member.read(|view| read::purge_plan(view, purge, sender))??;
        if plan.removes(self.member.me) {
            let why = format!(
                "the member {} would be removed itself; run the command on a member that you trust",
                self.member.name
            );
            return Err(Rejection::invalid("endpoint", why).into());
        }
        Ok(plan)
    }

    /// Proposes a purge, once the members that stay can go on alone.
    pub(crate) async fn purge(&self, purge: Purge, timeout: Duration) -> Result<PurgeReport, Error> {
        let plan = self.purge_plan(&purge)?;
        self.secure_quorum(&plan, timeout).await?;
        let command = Command::Trust(TrustChange::Purge(purge.into()));
        let request = NodeRequest::Command { command, origin: self.origin.clone() };
        let (_, CommandResponse::Purged(mut report)) = self.member.apply(request, timeout).await? else {
            unreachable!("a purge returns its report");
        };
        let removed_earlier: Vec<_> =
            plan.removed.into_iter().filter(|node| !report.removes(node.id)).collect();
        report.removed.extend(removed_earlier);
        Ok(*report)
    }

    /// Makes the voters that stay and respond a quorum, and one of them the leader. If they are too few, other
    /// voters are removed in the ordinary way, which needs their help.
    async fn secure_quorum(&self, plan: &PurgeReport, timeout: Duration) -> Result<(), Error> {
        let member = &self.member;
        let voters = member.read(read::members)?.into_iter().filter(|it| it.role.votes());
        let (mut going, staying): (Vec<Member>, Vec<Member>) =
            voters.partition(|it| plan.removes(it.record.id));
        if going.is_empty() {
            return Ok(());
        }
        let responses = join_all(staying.iter().map(|it| member.responds(&it.record))).await;
        let ready: Vec<_> =
            staying.iter().zip(responses).filter_map(|(it, responds)| responds.then_some(it)).collect();
        let is_ready = |id: NodeId| ready.iter().any(|it| it.record.id == id);
        let successor = ready.iter().find(|it| it.role == MemberRole::Voter).map(|it| it.record.id);
        if successor.is_none() || 2 * ready.len() <= staying.len() {
            let why = "too few of the voters that stay respond; start the others, or run `raft-kv recover \
                       --stolen` on one that you trust";
            return Err(Rejection::invalid("members to remove", why).into());
        }
        if member.runtime.current_leadership().leader.is_some_and(|leader| plan.removes(leader)) {
            member.runtime.request(NodeRequest::Transfer { to: successor }, timeout).await?;
        }
        while !member.read(read::applied)?.conf.is_quorum(is_ready)
            && let Some(voter) = going.pop()
        {
            member.change_membership(ConfChange::Remove(voter.record.id), timeout).await?;
        }
        Ok(())
    }

    /// As the leader: takes the next step after a purge.
    pub(crate) async fn complete_purge(&self) -> Result<(), Error> {
        let member = &self.member;
        for id in member.read(read::revoked_members)? {
            member.change_membership(ConfChange::Remove(id), member.runtime.request_timeout()).await?;
        }
        let (trusted, sealing) = member.read(|view| Ok((read::trusted(view)?, read::sealing(view)?)))?;
        let is_due = trusted.rotation_requested && !trusted.awaits_custom_root;
        if is_due && sealing.is_settled() && member.keyring.active() == sealing.active {
            self.rotate(None, trusted.requested_deadline, true).await?;
        }
        Ok(())
    }
}
