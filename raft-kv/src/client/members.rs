//! The client's methods for the members: their list, status and alarms.

use raft_kv_formats::info::Info;
use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    AlarmKind, AlarmRequest, Alert, Header, Member, MemberRecord, NodeId, Revision, StateHash,
};

use super::client::Client;

impl Client {
    /// The members.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn members(&self) -> Result<(Header, Vec<Member>), Error> {
        self.send(call::Members).await
    }

    /// The members in the state of the member that responds. Works without a leader, but may be
    /// outdated.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn local_members(&self) -> Result<(Header, Vec<Member>), Error> {
        self.send(call::LocalMembers).await
    }

    /// Changes a member's name or address.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::MemberConflict`], and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn update_member(
        &self,
        record: MemberRecord,
    ) -> Result<(Header, Vec<Member>), Error> {
        self.send(call::MemberUpdate(record)).await
    }

    /// Announces a member, as etcd's `MemberAdd` does. It is listed without a name until it joins
    /// with the address `addr` (`host:port`). It votes once it has caught up or, with `is_learner`,
    /// once it is promoted. A member with a token needs no announcement.
    ///
    /// # Errors
    /// [`Rejection::MemberConflict`], [`Rejection::TooManyMembers`], and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn add_member(
        &self,
        addr: impl Into<String>,
        is_learner: bool,
    ) -> Result<(Header, Vec<Member>), Error> {
        self.send(call::MemberAdd { addr: addr.into(), is_learner }).await
    }

    /// Makes a learner a voter. Learners that have caught up become voters automatically.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::InvalidMemberChange`], and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn promote_member(&self, id: NodeId) -> Result<(Header, Vec<Member>), Error> {
        self.send(call::MemberPromote(id)).await
    }

    /// Removes a member permanently. A voter that responds is removed only with `force`.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::MemberRequired`];
    /// [`Rejection::InvalidMemberChange`] without the necessary `force`; and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
    ) -> Result<(Header, Vec<Member>), Error> {
        let call = call::MemberRemove { id, force };
        self.send(call).await
    }

    /// Moves leadership to a voter, or to the most up-to-date one.
    ///
    /// # Errors
    /// [`Rejection::InvalidMemberChange`], and those of any [write](Self#errors). If cancelled, it
    /// may still take effect.
    pub async fn move_leader(&self, to: Option<NodeId>) -> Result<Header, Error> {
        Ok(self.send(call::MoveLeader(to)).await?.0)
    }

    /// The responding member and its view of the cluster.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn info(&self) -> Result<(Header, Info), Error> {
        self.send(call::Info).await.map(|(header, info)| (header, *info))
    }

    /// The alerts that the leader keeps in memory: those of a cluster without workers, and those
    /// that it could not store. Requires the permission to read the stored alerts.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn unstored_alerts(&self) -> Result<Vec<Alert>, Error> {
        Ok(self.send(call::UnstoredAlerts).await?.1)
    }

    /// Raises, clears or lists alarms. Returns the alarms that are raised afterwards.
    ///
    /// # Errors
    /// Those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn alarm(
        &self,
        request: AlarmRequest,
    ) -> Result<(Header, Vec<(NodeId, AlarmKind)>), Error> {
        self.send(call::Alarm(request)).await
    }

    /// The responding member's checksum of its key space at a revision; 0 means the current one.
    ///
    /// # Errors
    /// [`Rejection::Compacted`], [`Rejection::FutureRevision`], and those of any
    /// [read](Self#errors). Cancel safe.
    pub async fn hash_kv(&self, revision: Revision) -> Result<(Header, StateHash), Error> {
        self.send(call::HashKv(revision)).await
    }
}
