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
use super::reply::Reply;

impl Client {
    /// Returns the members of the cluster.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn members(&self) -> Result<Reply<Vec<Member>>, Error> {
        self.send(call::Members).await
    }

    /// Returns the members according to the responding member's own state. This works without a
    /// leader, but the list may be out of date.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn local_members(&self) -> Result<Reply<Vec<Member>>, Error> {
        self.send(call::LocalMembers).await
    }

    /// Changes a member's name or address.
    ///
    /// # Errors
    /// Returns [`Rejection::MemberNotFound`] or [`Rejection::MemberConflict`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn update_member(&self, record: MemberRecord) -> Result<Reply<Vec<Member>>, Error> {
        self.send(call::MemberUpdate(record)).await
    }

    /// Announces a new member, as etcd's `MemberAdd` does. The member is listed without a name
    /// until it joins from the address `addr` (`host:port`). It becomes a voter once it has caught
    /// up or, if `is_learner` is set, once you promote it. A member that joins with a token does
    /// not need to be announced.
    ///
    /// # Errors
    /// Returns [`Rejection::MemberConflict`] or [`Rejection::TooManyMembers`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn add_member(
        &self,
        addr: impl Into<String>,
        is_learner: bool,
    ) -> Result<Reply<Vec<Member>>, Error> {
        self.send(call::MemberAdd { addr: addr.into(), is_learner }).await
    }

    /// Makes a learner a voter. This is needed only for a member that was explicitly added as a
    /// learner, because other new members become voters as soon as they have caught up.
    ///
    /// # Errors
    /// Returns [`Rejection::MemberNotFound`] or [`Rejection::InvalidMemberChange`]. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn promote_member(&self, id: NodeId) -> Result<Reply<Vec<Member>>, Error> {
        self.send(call::MemberPromote(id)).await
    }

    /// Permanently removes a member. A voter that still responds is removed only if `force` is set.
    ///
    /// # Errors
    /// Returns [`Rejection::MemberNotFound`], [`Rejection::MemberRequired`];
    /// [`Rejection::InvalidMemberChange`] without the necessary `force`. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn remove_member(
        &self,
        id: NodeId,
        force: bool,
    ) -> Result<Reply<Vec<Member>>, Error> {
        let call = call::MemberRemove { id, force };
        self.send(call).await
    }

    /// Transfers the leadership to the voter `to` or, if that is `None`, to the most up-to-date
    /// voter.
    ///
    /// # Errors
    /// Returns [`Rejection::InvalidMemberChange`]. The [common errors](Self#errors) for writes also
    /// apply. If cancelled, it may still take effect.
    pub async fn move_leader(&self, to: Option<NodeId>) -> Result<Header, Error> {
        Ok(self.send(call::MoveLeader(to)).await?.header)
    }

    /// Returns the status of the responding member, and its view of the cluster.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn info(&self) -> Result<Reply<Info>, Error> {
        Ok(self.send(call::Info).await?.map(|info| *info))
    }

    /// Returns the cluster's active alerts, with the critical ones first.
    ///
    /// This works without a quorum, but the list may then contain only the alerts about the
    /// responding member, and the stored alerts that it has. If the caller may not read the keys
    /// below `_rk/e/`, the list has one alert for each cause, with a general text and no subject.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn alerts(&self) -> Result<Vec<Alert>, Error> {
        Ok(self.send(call::Alerts).await?.body)
    }

    /// Raises, clears or lists alarms. Returns the alarms that are raised afterwards.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn alarm(
        &self,
        request: AlarmRequest,
    ) -> Result<Reply<Vec<(NodeId, AlarmKind)>>, Error> {
        self.send(call::Alarm(request)).await
    }

    /// Returns the responding member's checksum of all keys at `revision`, or at the current
    /// revision if that is 0.
    ///
    /// # Errors
    /// Returns [`Rejection::Compacted`] or [`Rejection::FutureRevision`]. The [common
    /// errors](Self#errors) for reads also apply. Cancel safe.
    pub async fn hash_kv(&self, revision: Revision) -> Result<Reply<StateHash>, Error> {
        self.send(call::HashKv(revision)).await
    }
}
