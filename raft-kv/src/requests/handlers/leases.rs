//! Lease requests that need no log entry.

use std::collections::HashMap;
use std::time::Duration;

use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::AccessRequest;
use raft_kv_types::error::Error;
use raft_kv_types::{LeaseId, LeaseStatus};

use crate::limits::MAX_RESPONSE_BYTES;
use crate::member::context::Consistency;
use crate::member::context::MemberContext;
use crate::requests::access::auth::read_authorized;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::access::response_memory::ResponseMemory;

pub(crate) async fn keep_alive(
    member: &MemberContext,
    id: LeaseId,
    timeout: Duration,
) -> ServiceResult {
    // Read the header before the renewal. Otherwise, the client could see a successful renewal at a
    // revision in which the lease had already expired.
    let header = member.current_header()?;
    let status = lease_status(member, NodeRequest::Lease { id, renew: true }, timeout).await?;
    Ok((header, Response::Lease(status)))
}

pub(crate) async fn time_to_live(
    member: &MemberContext,
    responses: &ResponseMemory,
    origin: &RequestOrigin,
    id: LeaseId,
    with_keys: bool,
    timeout: Duration,
) -> ServiceResult {
    let mut status = lease_status(member, NodeRequest::Lease { id, renew: false }, timeout).await?;
    if with_keys {
        let _reserved = responses.reserve(origin, MAX_RESPONSE_BYTES, timeout).await?;
        let keys = origin.read_latest(member, timeout, move |view, caller| {
            let keys = || raft_kv_store::read::lease_keys(view, id);
            read_authorized(
                view,
                caller,
                &AccessRequest::LeaseKeys(id),
                Consistency::Serializable,
                keys,
            )
        });
        status.keys = keys.await?.1;
    }

    Ok((member.current_header()?, Response::Lease(status)))
}

async fn lease_status(
    member: &MemberContext,
    request: NodeRequest,
    timeout: Duration,
) -> Result<LeaseStatus, Error> {
    match member.runtime.request(request, timeout).await? {
        NodeResponse::Lease(status) => Ok(status),
        other => unreachable!("unexpected result of a lease request: {other:?}"),
    }
}

/// Lists all leases in the order in which they expire. Only the leader knows about renewals, so
/// other members order the leases by their time to live.
pub(crate) async fn list(
    member: &MemberContext,
    responses: &ResponseMemory,
    origin: &RequestOrigin,
    timeout: Duration,
) -> ServiceResult {
    let _reserved = responses.reserve(origin, MAX_RESPONSE_BYTES, timeout).await?;
    let leases = origin.read_latest(member, timeout, |view, caller| {
        read_authorized(view, caller, &AccessRequest::Leases, Consistency::Serializable, || {
            raft_kv_store::read::leases(view).map(Ok)
        })
    });
    let (header, mut leases) = leases.await?;

    let positions: HashMap<LeaseId, usize> =
        member.runtime.leases_by_expiry().await?.into_iter().zip(0..).collect();
    leases.sort_by_key(|(id, ttl)| (positions.get(id).copied().unwrap_or(usize::MAX), *ttl, *id));
    Ok((
        header,
        Response::Leases(leases.into_iter().map(|(id, ttl)| (id, ttl.unsigned_abs())).collect()),
    ))
}
