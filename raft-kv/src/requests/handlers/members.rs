//! Lists, adds, promotes and removes members, and moves the leadership.

use std::time::Duration;

use raft_kv_engine::request::NodeRequest;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{ConfChange, MemberAction, MemberKind, NodeId, TrustChange};

use crate::member::context::random;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::Service;

impl Service {
    /// Returns the members, using a linearizable read.
    pub(crate) async fn members(&self, timeout: Duration) -> ServiceResult {
        self.member.barrier(timeout).await?;
        self.local_members()
    }

    /// Returns the members according to the local state. This needs no quorum.
    pub(crate) fn local_members(&self) -> ServiceResult {
        let header = self.member.current_header()?;
        Ok((header, Response::Members(self.member.read(raft_kv_store::read::members)?)))
    }

    pub(crate) async fn add_member(
        &self,
        origin: &RequestOrigin,
        addr: String,
        is_learner: bool,
        timeout: Duration,
    ) -> ServiceResult {
        let id = NodeId(random());
        self.record_member_request(origin, id, MemberAction::Add).await?;

        let kind = is_learner.then_some(MemberKind::Learner);
        let (header, members) = self.member.announce_member(id, addr, kind, timeout).await?;
        Ok((header, Response::Members(members)))
    }

    pub(crate) async fn promote_member(
        &self,
        origin: &RequestOrigin,
        id: NodeId,
        timeout: Duration,
    ) -> ServiceResult {
        self.record_member_request(origin, id, MemberAction::Promote).await?;

        let (header, members) =
            self.member.change_membership(ConfChange::Promote(id), timeout).await?;
        Ok((header, Response::Members(members)))
    }

    pub(crate) async fn remove_member(
        &self,
        origin: &RequestOrigin,
        id: NodeId,
        force: bool,
        timeout: Duration,
    ) -> ServiceResult {
        self.record_member_request(origin, id, MemberAction::Remove).await?;

        let (header, members) = self.member.remove_member(id, force, timeout).await?;
        Ok((header, Response::Members(members)))
    }

    pub(crate) async fn move_leader(&self, to: Option<NodeId>, timeout: Duration) -> ServiceResult {
        self.member.runtime.request(NodeRequest::Transfer { to }, timeout).await?;
        Ok((self.member.current_header()?, Response::Done))
    }

    /// Makes every member log which client requested a membership change.
    async fn record_member_request(
        &self,
        origin: &RequestOrigin,
        id: NodeId,
        action: MemberAction,
    ) -> Result<(), Error> {
        match self.ca_for(origin).propose_trust(TrustChange::MemberRequest { id, action }).await {
            // The membership change itself has not been proposed yet, so its outcome is not in
            // doubt.
            Err(Error::Unknown(_)) => Err(Error::NotDone(NotDone::Deadline)),
            recorded => recorded,
        }
    }
}
