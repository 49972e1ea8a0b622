//! Maintenance requests on this member: alarms, checksums and member records.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_formats::node_config::{check_addr, check_client_url};
use raft_kv_store::{Command, StateView};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{AlarmRequest, MemberRecord, NodeId, Revision};

use crate::member::context::MemberContext;
use crate::member::read_limiter::read_large;
use crate::requests::access::origin::RequestOrigin;

/// Raises, clears or lists alarms. Returns the alarms that are raised afterwards.
pub(crate) async fn alarm(
    member: &MemberContext,
    origin: &RequestOrigin,
    request: AlarmRequest,
    timeout: Duration,
) -> ServiceResult {
    let only = match request {
        AlarmRequest::List(only) => {
            member.barrier(timeout).await?;
            only
        }
        AlarmRequest::Activate(..) | AlarmRequest::Deactivate(..) => {
            origin.propose(member, Command::Alarm(request), timeout).await?;
            None
        }
    };

    let mut alarms = member.read(raft_kv_store::read::alarms)?;
    alarms.retain(|(_, kind)| only.is_none_or(|only| only == *kind));
    Ok((member.current_header()?, Response::Alarms(alarms)))
}

/// Computes this member's checksum of its key space.
pub(crate) async fn hash_kv(
    member: &MemberContext,
    origin: &RequestOrigin,
    revision: Revision,
    timeout: Duration,
) -> ServiceResult {
    let read = move |view: &dyn StateView| {
        let current = raft_kv_store::read::current_revision(view)?;
        Ok(raft_kv_store::read::hash_kv(view, revision)?.map(|hash| (current, hash)))
    };
    let (current, hash) =
        read_large(&member.runtime, origin.node, origin.queue_timeout(timeout), read).await?;

    Ok((member.header(current), Response::Hash(hash)))
}

/// Exchanges addresses with another member: records the addresses that it has sent, and returns the
/// addresses that this member knows.
///
/// This does not wait for a barrier, because the cluster may have no quorum until the other member
/// gets the response.
pub(crate) fn member_addresses(
    member: &MemberContext,
    origin: &RequestOrigin,
    addresses: Vec<(NodeId, String)>,
) -> ServiceResult {
    let others = member.others.upgrade().ok_or(Error::NotDone(NotDone::ShuttingDown))?;
    others.learn_addresses(origin.node, addresses);
    Ok((member.current_header()?, Response::MemberAddresses(others.addresses_for_others())))
}

/// Changes a member's name or address. Returns the members.
pub(crate) async fn update_member(
    member: &MemberContext,
    origin: &RequestOrigin,
    record: MemberRecord,
    timeout: Duration,
) -> ServiceResult {
    check_addr(&record.addr)?;
    check_client_url(&record.client_url)?;

    member.barrier(timeout).await?;
    member.read(|view| raft_kv_store::read::admit_update(view, &record))??;

    let (header, response) = origin.propose(member, Command::MemberUpdate(record), timeout).await?;
    let raft_kv_store::CommandResponse::Members(members) = response else {
        unreachable!("a member update returns the members");
    };
    Ok((header, Response::Members(members)))
}
