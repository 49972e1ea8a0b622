//! Regains control of the cluster from an attacker. The member that receives the request proposes
//! the purge, and the leader performs the remaining steps, so the purge completes even if the
//! sender disappears. The rules are in the store's `trust/purge`.

use std::time::Duration;

use futures_util::future::join_all;
use raft_kv_engine::request::NodeRequest;
use raft_kv_store::{Command, CommandResponse, read};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    ConfChange, CustomRoot, Member, MemberRole, NodeId, Purge, PurgeReport, TrustChange,
};

use super::issue::Ca;

impl Ca {
    /// Returns what a purge would do. The purge is rejected if the root could not be replaced
    /// afterwards, either by `root` or, if that is `None`, by a generated root.
    pub(crate) async fn plan_purge(
        &self,
        purge: &Purge,
        root: Option<CustomRoot>,
    ) -> Result<PurgeReport, Error> {
        super::rotation::check_deadline(purge.deadline_seconds)?;

        let sender = self.origin.node.unwrap_or(self.member.me);
        let plan = self.member.read(|view| read::plan_purge(view, purge, sender))??;
        if plan.removes(self.member.me) {
            let why = format!(
                "the member {} would be removed itself; run the command on a member that you trust",
                self.member.name
            );
            return Err(Rejection::invalid("endpoint", why).into());
        }

        self.ready_voters(&plan, &self.absent_members(&plan).await?)?;
        if root.is_some() || !purge.has_custom_root {
            self.next_authority(&self.member.read(read::trusted)?, root).await?;
        }

        Ok(plan)
    }

    /// Returns the members that would remain after the purge, but that do not respond.
    async fn absent_members(&self, plan: &PurgeReport) -> Result<Vec<NodeId>, Error> {
        let mut staying = self.member.read(read::members)?;
        staying.retain(|member| !plan.removes(member.record.id));

        let if_absent = async |Member { record, .. }| {
            (!self.member.responds(&record).await).then_some(record.id)
        };
        Ok(join_all(staying.into_iter().map(if_absent)).await.into_iter().flatten().collect())
    }

    /// Returns the voters that would remain after the purge and that are not `absent`. Fails if
    /// they are too few to store a new data key.
    fn ready_voters(&self, plan: &PurgeReport, absent: &[NodeId]) -> Result<Vec<Member>, Error> {
        let mut staying = self.member.read(read::members)?;
        staying.retain(|member| member.role.votes() && !plan.removes(member.record.id));

        let mut ready = staying.clone();
        ready.retain(|voter| !absent.contains(&voter.record.id));

        let with_data = |voters: &[Member]| {
            voters.iter().filter(|voter| voter.role == MemberRole::Voter).count()
        };
        let majority = staying.len() / 2 + 1;
        if ready.len() < majority || with_data(&ready) < majority.min(with_data(&staying)).max(1) {
            let why = "too few of the remaining voters respond; start the others, name them with \
                       --remove, or run `raft-kv recover --stolen` on a member that you trust";
            return Err(Rejection::invalid("members", why).into());
        }

        Ok(ready)
    }

    /// Proposes a purge, after ensuring that the remaining members can continue without the others.
    pub(crate) async fn purge(
        &self,
        purge: Purge,
        timeout: Duration,
    ) -> Result<PurgeReport, Error> {
        let plan = self.plan_purge(&purge, None).await?;
        let absent = self.absent_members(&plan).await?;
        self.secure_quorum(&plan, &self.ready_voters(&plan, &absent)?, timeout).await?;

        let command = Command::Trust(TrustChange::Purge { purge: purge.into(), absent });
        let request = NodeRequest::Command { command, origin: self.origin.clone() };
        let (_, CommandResponse::Purged(mut report)) =
            self.member.propose(request, timeout).await?
        else {
            unreachable!("a purge returns its report");
        };

        // The report lacks the voters that were removed beforehand in order to secure a quorum.
        let removed_earlier: Vec<_> =
            plan.removed.into_iter().filter(|node| !report.removes(node.id)).collect();
        report.removed.extend(removed_earlier);
        Ok(*report)
    }

    /// Ensures that the `ready` voters form a quorum, and that one of them is the leader. If they
    /// are too few, other voters are first removed by ordinary membership changes, which require
    /// those voters to cooperate.
    async fn secure_quorum(
        &self,
        plan: &PurgeReport,
        ready: &[Member],
        timeout: Duration,
    ) -> Result<(), Error> {
        let member = &self.member;
        let mut leaving = member.read(read::members)?;
        leaving.retain(|other| other.role.votes() && plan.removes(other.record.id));

        let is_ready = |id: NodeId| ready.iter().any(|voter| voter.record.id == id);
        let successor = ready.iter().map(|voter| voter.record.id).max_by_key(|id| *id == member.me);

        // Only this member's external signer is known to work.
        let needs_signer = member.read(read::trusted)?.active_root().key.is_none();
        let is_unfit = |leader| plan.removes(leader) || (needs_signer && Some(leader) != successor);
        if member.runtime.current_leadership().leader.is_some_and(is_unfit) {
            member.runtime.request(NodeRequest::Transfer { to: successor }, timeout).await?;
        }

        while !member.read(read::applied)?.conf.is_quorum(is_ready)
            && let Some(voter) = leaving.pop()
        {
            member.change_membership(ConfChange::Remove(voter.record.id), timeout).await?;
        }
        Ok(())
    }

    /// Takes the next step after a purge. Only the leader calls this.
    pub(crate) async fn complete_purge(&self) -> Result<(), Error> {
        let member = &self.member;
        for id in member.read(read::revoked_members)? {
            member
                .change_membership(ConfChange::Remove(id), member.runtime.request_timeout())
                .await?;
        }

        let (trusted, sealing) =
            member.read(|view| Ok((read::trusted(view)?, read::sealing(view)?)))?;
        let is_due = trusted.rotation_requested && !trusted.awaits_custom_root;
        if is_due && sealing.is_settled() && member.keyring.active() == sealing.active {
            self.rotate(None, trusted.requested_deadline, true).await?;
        }
        Ok(())
    }
}
