//! The client's methods for the members: their list, status and alarms.

use raft_kv_formats::info::{ClusterVersions, Info};
use raft_kv_formats::messages::{Request, Response};
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    AlarmKind, AlarmRequest, Alert, Header, Member, MemberRecord, NodeId, Placements, Revision, StateHash,
};

use super::client::Client;
use crate::member::outgoing::expect_response;

impl Client {
    /// The members.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn members(&self) -> Result<(Header, Vec<Member>), Error> {
        expect_response!(self.call(Request::Members).await, Response::Members(members) => members)
    }

    /// The members in the state of the member that responds. Works without a leader, but may be
    /// outdated.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn local_members(&self) -> Result<(Header, Vec<Member>), Error> {
        expect_response!(self.call(Request::LocalMembers).await, Response::Members(members) => members)
    }

    /// The labels of the members, and the settings of read replicas and spares. Like
    /// [`local_members`](Self::local_members), this works without a leader, but may be outdated.
    ///
    /// # Errors
    /// [`Rejection::Malformed`] from a member of a build without labels, and see [`Error`].
    pub async fn placements(&self) -> Result<Placements, Error> {
        Ok(expect_response!(self.call(Request::Placements).await, Response::Placements(all) => all)?.1)
    }

    /// Changes a member's name or address.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::MemberConflict`], and see [`Error`].
    pub async fn member_update(&self, record: MemberRecord) -> Result<(Header, Vec<Member>), Error> {
        expect_response!(self.call(Request::MemberUpdate(record)).await, Response::Members(members) => members)
    }

    /// Makes a learner or a spare a voter. Learners that have caught up become voters automatically.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::InvalidMemberChange`], and see [`Error`].
    pub async fn member_promote(&self, id: NodeId) -> Result<(Header, Vec<Member>), Error> {
        expect_response!(self.call(Request::MemberPromote(id)).await, Response::Members(members) => members)
    }

    /// Removes a member permanently. A voter that responds is removed only with `force`.
    ///
    /// # Errors
    /// [`Rejection::MemberNotFound`], [`Rejection::MemberRequired`];
    /// [`Rejection::InvalidMemberChange`] without the necessary `force`; and see [`Error`].
    pub async fn member_remove(&self, id: NodeId, force: bool) -> Result<(Header, Vec<Member>), Error> {
        let call = Request::MemberRemove { id, force };
        expect_response!(self.call(call).await, Response::Members(members) => members)
    }

    /// Moves leadership to a voter, or to the most up-to-date one.
    ///
    /// # Errors
    /// [`Rejection::InvalidMemberChange`], and see [`Error`].
    pub async fn move_leader(&self, to: Option<NodeId>) -> Result<Header, Error> {
        Ok(self.call(Request::MoveLeader(to)).await?.0)
    }

    /// The responding member and its view of the cluster.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn info(&self) -> Result<(Header, Info), Error> {
        expect_response!(self.call(Request::Info).await, Response::Info(info) => *info)
    }

    /// The cluster version, and the version that the responding member supports.
    ///
    /// # Errors
    /// [`Rejection::Malformed`] from a member of a build without cluster versions, and see [`Error`].
    pub async fn cluster_versions(&self) -> Result<ClusterVersions, Error> {
        Ok(expect_response!(self.call(Request::ClusterVersions).await, Response::ClusterVersions(versions) => versions)?.1)
    }

    /// The alerts that the responding member keeps in memory: those of a cluster without workers, if it
    /// leads. Requires an administrator.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn unstored_alerts(&self) -> Result<Vec<Alert>, Error> {
        Ok(expect_response!(self.call(Request::UnstoredAlerts).await, Response::Alerts(alerts) => alerts)?.1)
    }

    /// Raises, clears or lists alarms. Returns the alarms that are raised afterwards.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn alarm(&self, request: AlarmRequest) -> Result<(Header, Vec<(NodeId, AlarmKind)>), Error> {
        expect_response!(self.call(Request::Alarm(request)).await, Response::Alarms(alarms) => alarms)
    }

    /// The responding member's checksum of its key space at a revision; 0 means the current one.
    ///
    /// # Errors
    /// [`Rejection::Compacted`], [`Rejection::FutureRevision`], and see [`Error`].
    pub async fn hash_kv(&self, revision: Revision) -> Result<(Header, StateHash), Error> {
        expect_response!(self.call(Request::HashKv(revision)).await, Response::Hash(hash) => hash)
    }
}
