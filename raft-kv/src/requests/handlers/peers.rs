//! Admits members without a token, as etcd does.
//!
//! **Property:** a member without a token can join only in the place of an announced member. If
//! this member uses peer certificates, the new member must also present a certificate for its
//! address. As a result, a removed member cannot return on its own, and no voter can be displaced.
//! A peer cannot enroll clients. After a purge, no peers are admitted at all, because the attacker
//! still has their certificates.
//!
//! The members in the initial list are announced while the cluster is bootstrapping. After that,
//! the list no longer admits anyone.

use std::net::IpAddr;
use std::time::Instant;

use bytes::Bytes;
use raft_kv_formats::messages::{JoinRequest, Response};
use raft_kv_net::PeerProver;
use raft_kv_pki::{Prover, TlsSessionId, TokenClaim};
use raft_kv_store::read;
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{Member, MemberRole, NodeId};

use crate::ca::issue::Ca;
use crate::member::config::Peers;
use crate::member::context::random;

/// A temporary error. The new member logs the reason, and tries again.
fn not_yet(why: impl Into<String>) -> Error {
    Error::NotDone(NotDone::Unreachable(why.into()))
}

/// Checks a peer's proof, and responds with this member's own proof.
pub(crate) async fn prove_to_peer(
    ca: &Ca,
    peers: Option<&Peers>,
    from: IpAddr,
    session: TlsSessionId,
    proof: Bytes,
) -> Result<Response, Error> {
    let peers = peers.ok_or_else(|| {
        not_yet(format!("it admits only members with a token; set {}", Advice::Token))
    })?;
    // Rate-limit failures, because each attempt reads files and checks a signature.
    ca.join_limiter.admit(from, Instant::now())?;

    let certificates = peers.certificates.clone();
    let respond = move || {
        let prover =
            PeerProver::read(certificates.as_ref()).map_err(|why| not_yet(why.to_string()))?;
        prover.verify_node(TokenClaim::Node, &session, &proof).map_err(not_yet)?;
        prover.verify_source(from, &proof).map_err(not_yet)?;
        Ok(Response::FoundCluster { proof: prover.prove(TokenClaim::Member, &session) })
    };

    let response = tokio::task::spawn_blocking(respond)
        .await
        .map_err(|_| Error::NotDone(NotDone::ShuttingDown))?;
    response.inspect_err(|_| ca.record_failed_proof(from))
}

/// Returns the ID of the announced member whose place this peer may take.
pub(crate) async fn place_of_peer(
    ca: &Ca,
    peers: Option<&Peers>,
    request: &JoinRequest,
) -> Result<NodeId, Error> {
    let JoinRequest { name, addr, kind, .. } = request;
    if kind.is_some() {
        return Err(Rejection::invalid("kind of member", "a read replica needs a token").into());
    }

    ca.member.barrier(ca.member.runtime.request_timeout()).await?;
    if ca.member.read(read::sealing)?.stolen > 0 {
        let why = format!(
            "after a key compromise, it needs a token; create one with `raft-kv token create \
             manager`, and set {}",
            Advice::Token
        );
        return Err(Rejection::invalid("new member", why).into());
    }

    announce_first_members(ca, peers).await?;
    let members = ca.member.read(read::members)?;
    let rejected = |why: &str| Err(Rejection::invalid(format!("new member at {addr}"), why).into());
    let Some(Member { record, role }) = members.iter().find(|member| member.record.addr == *addr)
    else {
        return rejected(
            "the cluster does not expect it; run `etcdctl member add` with its peer URL first",
        );
    };

    let was_interrupted = record.name == *name && *role == MemberRole::Learner;
    if !record.is_announced() && !was_interrupted {
        return rejected(
            "it has joined before, but has no data now; run `etcdctl member remove` and `member \
             add` first",
        );
    }
    Ok(record.id)
}

/// Announces the members in the initial list. Bootstrapping cannot finish until a member joins, so
/// calling this before each join ensures that they are all announced in time.
async fn announce_first_members(ca: &Ca, peers: Option<&Peers>) -> Result<(), Error> {
    for addr in peers.iter().flat_map(|peers| &peers.members) {
        let is_known =
            ca.member.read(read::members)?.iter().any(|member| member.record.addr == *addr);
        if is_known || ca.member.read(read::forming)?.is_none() {
            continue;
        }

        let timeout = ca.member.runtime.request_timeout();
        match ca.member.announce_member(NodeId(random()), addr.clone(), None, timeout).await {
            // Another peer's request announced this member first.
            Err(Error::Rejected(Rejection::MemberConflict { .. })) => {
                ca.member.barrier(timeout).await?
            }
            announced => drop(announced?),
        }
    }
    Ok(())
}
