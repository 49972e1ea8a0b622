//! The Cluster service: the members of the cluster.

use raft_kv::cluster::{Member, MemberRecord, MemberRole};
use raft_kv::serving::AdminAction;
use raft_kv::{Error, LocalMember, NodeId, Rejection, Reply};
use raft_kv_grpc::etcdserverpb::cluster_server::Cluster;
use raft_kv_grpc::etcdserverpb::{
    self as pb, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use tonic::{Request, Response, Status};

use super::convert;
use crate::api::status::{status, text};
use crate::api::{EtcdApi, RpcResult};

impl EtcdApi {
    /// The client for a change of the members. Rejects callers without permission before any
    /// lookup, so that they do not learn which members exist.
    async fn manager<T>(
        &self,
        request: &Request<T>,
        change: AdminAction,
    ) -> Result<LocalMember, Status> {
        let client = self.client_of(request)?;
        client.may_perform(change).await.map_err(status)?;
        Ok(client)
    }

    /// The members as etcd messages.
    fn listed(&self, members: Vec<Member>) -> Vec<pb::Member> {
        let waiting = self.own_client().waiting_learners();
        let scheme = if self.options().has_https_peers { "https" } else { "http" };
        let message = |Member { record, role }| {
            // An announced voter needs no promotion.
            let is_learner =
                if record.is_announced() { waiting.contains(&record.id) } else { !role.votes() };
            let has_url = !record.client_url.is_empty();
            pb::Member {
                id: record.id.0,
                name: record.name,
                peer_ur_ls: vec![format!("{scheme}://{}", record.addr)],
                client_ur_ls: Vec::from_iter(has_url.then_some(record.client_url)),
                is_learner,
            }
        };
        members.into_iter().map(message).collect()
    }
}

#[tonic::async_trait]
impl Cluster for EtcdApi {
    async fn member_add(&self, request: Request<MemberAddRequest>) -> RpcResult<MemberAddResponse> {
        let MemberAddRequest { peer_ur_ls: ref urls, is_learner } = *request.get_ref();
        let client = self
            .manager(&request, AdminAction::AddMember { addr: urls.concat(), is_learner })
            .await?;

        let addr = address(urls)?;
        let before = client.members().await.map_err(status)?.body;
        let is_new = before.iter().all(|member| member.record.addr != addr);
        let max = self.options().max_learners;
        if is_learner && is_new && self.own_client().waiting_learners().len() >= max {
            return Err(status(Rejection::TooManyMembers { max: max as u64 }.into()));
        }

        // A new member votes only once it has caught up, so unlike in etcd it cannot cost the
        // quorum.
        let Reply { header, body: members } =
            client.add_member(&addr, is_learner).await.map_err(status)?;

        let position = members.iter().position(|member| member.record.addr == addr);
        let members = self.listed(members);
        let member = position.map(|position| members[position].clone());
        Ok(Response::new(MemberAddResponse {
            header: convert::header_without_revision(header),
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> RpcResult<MemberRemoveResponse> {
        // As in etcd, a member that responds is removed too. The request can't say whether that is
        // intended.
        let id = NodeId(request.get_ref().id);
        let force = true;
        let client = self.manager(&request, AdminAction::RemoveMember { id, force }).await?;
        let Reply { header, body: members } =
            client.remove_member(id, force).await.map_err(status)?;
        let members = self.listed(members);
        Ok(Response::new(MemberRemoveResponse {
            header: convert::header_without_revision(header),
            members,
        }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> RpcResult<MemberUpdateResponse> {
        let id = NodeId(request.get_ref().id);
        let addr = request.get_ref().peer_ur_ls.concat();
        let wanted = MemberRecord { id, addr, ..MemberRecord::default() };
        let client = self.manager(&request, AdminAction::UpdateMember(wanted)).await?;

        let request = request.into_inner();
        let members = client.members().await.map_err(status)?.body;
        let known = members.into_iter().find(|member| member.record.id == id);
        let member = known.ok_or_else(|| status(Rejection::MemberNotFound { id }.into()))?;
        let addr = address(&request.peer_ur_ls)?;
        let record = MemberRecord { addr, ..member.record };

        let Reply { header, body: members } = client.update_member(record).await.map_err(status)?;
        let members = self.listed(members);
        Ok(Response::new(MemberUpdateResponse {
            header: convert::header_without_revision(header),
            members,
        }))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> RpcResult<MemberListResponse> {
        let client = self.client_of(&request)?;
        // Without a quorum, this list shows which members have to be brought back.
        let listed = if request.get_ref().linearizable {
            client.members().await
        } else {
            client.local_members().await
        };

        let Reply { header, body: members } = listed.map_err(status)?;
        let members = self.listed(members);
        Ok(Response::new(MemberListResponse {
            header: convert::header_without_revision(header),
            members,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> RpcResult<MemberPromoteResponse> {
        let id = NodeId(request.get_ref().id);
        let client = self.manager(&request, AdminAction::PromoteMember(id)).await?;

        let members = client.members().await.map_err(status)?.body;
        let is_voter = |member: &Member| member.record.id == id && member.role.votes();
        if members.iter().any(is_voter) {
            return Err(Status::failed_precondition(text::NOT_LEARNER));
        }

        let is_replica = members
            .iter()
            .any(|member| member.record.id == id && member.role == MemberRole::Replica);
        let Reply { header, body: members } =
            client.promote_member(id).await.map_err(|error| match error {
                Error::Rejected(Rejection::InvalidMemberChange { .. }) if !is_replica => {
                    Status::failed_precondition(text::LEARNER_NOT_READY)
                }
                other => status(other),
            })?;

        let members = self.listed(members);
        Ok(Response::new(MemberPromoteResponse {
            header: convert::header_without_revision(header),
            members,
        }))
    }
}

/// The address in a list of exactly one URL.
fn address(urls: &[String]) -> Result<String, Status> {
    let bad = || Status::invalid_argument(text::BAD_URLS);
    let [url] = urls else { return Err(bad()) };
    let url: http::Uri = url.parse().map_err(|_| bad())?;
    let has_known_scheme = matches!(url.scheme_str(), Some("http" | "https"));
    let has_no_path = matches!(url.path(), "" | "/") && url.query().is_none();
    match (url.host(), url.port_u16()) {
        (Some(host), Some(port)) if has_known_scheme && has_no_path && !host.is_empty() => {
            Ok(format!("{host}:{port}"))
        }
        _ => Err(bad()),
    }
}

#[cfg(test)]
mod tests;
