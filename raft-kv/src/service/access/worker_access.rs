//! Requests that workers may send to a member. A worker gets its own certificate and record. Behind a
//! relay, it gets nothing that identifies a manager.
//!
//! Every response to a worker passes through [`filter_response`]. A new response is denied until
//! it is allowed here.

use std::time::SystemTime;

use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_net::RequestStream;
use raft_kv_net::pki::Identity;
use raft_kv_remote::managers::{MAX_NAMED_ENDPOINTS, with_resolved};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    CaResponse, CaStatus, Header, ManagerAddress, Member, MemberRecord, MemberRole, NodeId, Role,
};

use crate::ca::issue::Ca;
use crate::member::context::MemberContext;
use crate::service::handlers::ca_requests::status_without_nodes;

/// Whether the request comes from a worker.
pub(crate) fn is_worker(identity: Option<Identity>) -> bool {
    identity.is_some_and(|identity| identity.role == Role::Worker)
}

fn not_allowed() -> Error {
    Rejection::NotAllowed { role: Role::Worker.to_string() }.into()
}

/// Rejects a request that a worker may not send.
pub(crate) fn admit(identity: Option<Identity>, call: &Request) -> Result<(), Error> {
    if is_worker(identity) && call.policy().role != Role::Worker {
        Err(not_allowed())
    } else {
        Ok(())
    }
}

/// Filters a response for its receiver. Responses to workers and joining nodes say nothing about
/// the managers and the store.
pub(crate) fn filter_response(
    identity: Option<Identity>,
    answered: ServiceResult,
) -> ServiceResult {
    let without_header = |(header, reply): (Header, Response)| {
        (Header { cluster: header.cluster, ..Header::default() }, reply)
    };
    let worker = match identity {
        Some(worker) if worker.role == Role::Worker => worker,
        Some(_) => return answered,
        None => return answered.map(without_header),
    };
    match answered.map(without_header) {
        Ok((_, reply)) if !may_receive(worker.node, &reply) => Err(not_allowed()),
        answered => answered.map_err(Error::for_worker),
    }
}

fn may_receive(worker: NodeId, reply: &Response) -> bool {
    match reply {
        Response::Done | Response::Trust(CaResponse::Certificate { .. } | CaResponse::Done) => true,
        // Only sent if the worker `is_direct`.
        Response::Trust(CaResponse::Managers(_)) => true,
        Response::Trust(CaResponse::Status(status)) => {
            status.nodes.iter().all(|node| node.id == worker)
                && status.pending.iter().chain(&status.renewing).all(|node| *node == worker)
        }
        _ => false,
    }
}

/// Whether a node that connects to `endpoints` knows where a member is, and so may learn where the
/// others are.
pub(crate) async fn is_direct(member: &MemberContext, mut endpoints: Vec<String>) -> bool {
    endpoints.truncate(MAX_NAMED_ENDPOINTS);
    if endpoints.is_empty() || member.trust.hides_addresses() {
        return false;
    }
    let Ok(own) = member.record() else { return false };
    let own = Vec::from_iter(client_addr(&own).into_iter().chain([own.addr]));
    let is_named = |addrs: &[String]| addrs.iter().any(|addr| endpoints.contains(addr));
    is_named(&own) || is_named(&with_resolved(own).await)
}

/// The address at which a member serves workers, if it does.
fn client_addr(record: &MemberRecord) -> Option<String> {
    Some(record.client_url.strip_prefix("https://")?.trim_end_matches('/').to_owned())
}

/// The voters that serve workers.
pub(crate) fn managers(member: &MemberContext) -> Result<Vec<ManagerAddress>, Error> {
    let address = |Member { record, role, .. }| {
        let client_addr = client_addr(&record)?;
        (role == MemberRole::Voter)
            .then_some(ManagerAddress { member_addr: record.addr, client_addr })
    };
    Ok(member.read(raft_kv_store::read::members)?.into_iter().filter_map(address).collect())
}

/// The certificate authority's record of the requesting node, and of no other.
pub(crate) async fn own_status(ca: &Ca, stream: &RequestStream) -> ServiceResult {
    let node = stream.identity.ok_or_else(not_allowed)?.node;
    ca.member.barrier(ca.member.runtime.request_timeout()).await?;
    let (trusted, record) = ca.member.read(|view| {
        Ok((raft_kv_store::read::trusted(view)?, raft_kv_store::read::node(view, node)?))
    })?;
    let moved = |target| record.as_ref().is_some_and(|record| record.issuer == target);
    let pending = trusted.rotation.as_ref().is_some_and(|rotation| !moved(rotation.target));
    let nodes = Vec::from_iter(record);
    let pending = Vec::from_iter(pending.then_some(node));
    let status = CaStatus { nodes, pending, ..status_without_nodes(trusted, SystemTime::now())? };
    ca.response(CaResponse::Status(status))
}

#[cfg(test)]
mod tests {
    use raft_kv_types::codec::Wire;
    use raft_kv_types::error::NotDone;
    use raft_kv_types::{CertifiedNode, ClusterId, RootDigest};

    use super::*;

    const SECRET: &str = "manager-3.internal:2380";

    fn worker() -> Option<Identity> {
        Some(Identity { cluster: ClusterId(1), node: NodeId(5), role: Role::Worker })
    }

    fn header() -> Header {
        Header { cluster: ClusterId(1), member: NodeId(2), revision: 3, term: 4 }
    }

    #[test]
    fn errors_for_workers_contain_no_foreign_text() {
        let text = || SECRET.to_owned();
        let id = NodeId(0x1122_3344_5566_7788);
        let rejections = [
            Rejection::InvalidJoinToken { why: text() },
            Rejection::CertificateRejected { why: text() },
            Rejection::HandshakeFailed { why: text() },
            Rejection::NotAllowed { role: text() },
            Rejection::Invalid { field: text(), why: text() },
            Rejection::Malformed { what: text() },
            Rejection::MemberNotFound { id },
            Rejection::MemberConflict {
                field: raft_kv_types::error::MemberField::Name,
                value: text(),
                owner: id,
            },
            Rejection::MemberRequired { id, why: text() },
            Rejection::InvalidMemberChange { id, why: text() },
            Rejection::TooManyOps { list: text(), len: 1, max: 1 },
            Rejection::DuplicateKey { key: text() },
            Rejection::LeaseOutOfBounds { field: text(), value: 1, min: 1, max: 1 },
        ];
        let others = [Error::Stopped(text()), Error::NotDone(NotDone::Unreachable(text()))];
        for error in rejections.into_iter().map(Error::Rejected).chain(others) {
            let bytes = filter_response(worker(), Err(error.clone())).to_bytes();
            for secret in [SECRET.as_bytes(), &id.0.to_be_bytes(), &id.0.to_le_bytes()] {
                assert!(!bytes.windows(secret.len()).any(|part| part == secret), "{error:?}");
            }
            assert_eq!(filter_response(None, Err(error.clone())), Err(error));
        }
    }

    /// Whether any response that identifies another node gets through.
    fn leaks() -> bool {
        let record =
            |id| CertifiedNode::new(NodeId(id), Role::Manager, SECRET, RootDigest::default());
        let status = CaStatus { nodes: vec![record(5), record(6)], ..Default::default() };
        let pending = CaStatus { pending: vec![NodeId(6)], ..Default::default() };
        let renewing = CaStatus { renewing: vec![NodeId(6)], ..Default::default() };
        let member = MemberRecord { addr: SECRET.into(), ..MemberRecord::default() };
        let member =
            raft_kv_types::Member { record: member, role: raft_kv_types::MemberRole::Voter };
        let replies = [
            Response::Trust(CaResponse::Status(status)),
            Response::Trust(CaResponse::Status(pending)),
            Response::Trust(CaResponse::Status(renewing)),
            Response::Trust(CaResponse::Tokens(Vec::new())),
            Response::Members(vec![member]),
            Response::Info(Box::default()),
            Response::Token(SECRET.into()),
        ];
        replies.into_iter().any(|reply| filter_response(worker(), Ok((header(), reply))).is_ok())
    }

    #[test]
    fn a_worker_gets_its_own_record_and_certificate() {
        assert!(!leaks());
        let own = CertifiedNode::new(NodeId(5), Role::Worker, "w", RootDigest::default());
        let status = CaStatus { nodes: vec![own], pending: vec![NodeId(5)], ..Default::default() };
        let issuing = RootDigest::default();
        for reply in [
            CaResponse::Status(status),
            CaResponse::Certificate { chain: Vec::new(), roots: Vec::new(), issuing },
            CaResponse::Done,
        ] {
            let answered = Ok((header(), Response::Trust(reply.clone())));
            // The header names only the cluster.
            let plain = Header { cluster: header().cluster, ..Header::default() };
            let expect = Ok((plain, Response::Trust(reply)));
            assert_eq!(filter_response(worker(), answered.clone()), expect);
            assert_eq!(filter_response(None, answered), expect, "a joining node");
        }
    }
}
