//! Maintenance requests on this member: alarms, checksums and member records.

use std::time::Duration;

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_formats::node_config::{check_addr, check_client_url};
use raft_kv_store::{Command, StateView};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{AlarmRequest, MemberRecord, NodeId, Revision};

use super::context::{RequestOrigin, Service};
use crate::member::read_limiter::read_large;

impl Service {
    /// Raises, clears or lists alarms. Returns the alarms that are raised afterwards.
    pub(crate) async fn alarm(
        &self,
        origin: &RequestOrigin,
        request: AlarmRequest,
        timeout: Duration,
    ) -> ServiceResult {
        let only = match request {
            AlarmRequest::List(only) => {
                self.member.barrier(timeout).await?;
                only
            }
            AlarmRequest::Activate(..) | AlarmRequest::Deactivate(..) => {
                self.apply(origin, Command::Alarm(request), timeout).await?;
                None
            }
        };
        let mut alarms = self.member.read(raft_kv_store::read::alarms)?;
        alarms.retain(|(_, kind)| only.is_none_or(|only| only == *kind));
        Ok((self.member.now()?, Response::Alarms(alarms)))
    }

    /// Computes this member's checksum of its key space.
    pub(crate) async fn hash_kv(
        &self,
        origin: &RequestOrigin,
        revision: Revision,
        timeout: Duration,
    ) -> ServiceResult {
        let read = move |view: &dyn StateView| {
            let current = raft_kv_store::read::current_revision(view)?;
            Ok(raft_kv_store::read::hash_kv(view, revision)?.map(|hash| (current, hash)))
        };
        let (current, hash) = read_large(&self.member.runtime, origin.node, timeout, read).await?;
        Ok((self.member.header(current), Response::Hash(hash)))
    }

    /// Learns where other members are, and returns the addresses that this one knows.
    pub(crate) fn member_addresses(
        &self,
        origin: &RequestOrigin,
        addresses: Vec<(NodeId, String)>,
    ) -> ServiceResult {
        let others = self.member.others.upgrade().ok_or(Error::NotDone(NotDone::ShuttingDown))?;
        others.learn_addresses(origin.node, addresses);
        Ok((self.member.now()?, Response::MemberAddresses(others.addresses_for_others())))
    }

    /// Changes a member's name or address. Returns the members.
    pub(crate) async fn member_update(
        &self,
        origin: &RequestOrigin,
        record: MemberRecord,
        timeout: Duration,
    ) -> ServiceResult {
        check_addr(&record.addr)?;
        check_client_url(&record.client_url)?;
        self.member.barrier(timeout).await?;
        self.member.read(|view| raft_kv_store::read::admit_update(view, &record))??;
        let (header, answer) = self.apply(origin, Command::MemberUpdate(record), timeout).await?;
        let raft_kv_store::CommandResponse::Members(members) = answer else {
            unreachable!("a member update returns the members");
        };
        Ok((header, Response::Members(members)))
    }
}
