//! Requests from this member to another member.

use std::time::Duration;

use raft_kv_formats::info::LeaderReport;
use raft_kv_formats::messages::{Call, Response, call};
use raft_kv_remote::outgoing::{send_request, unexpected};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{CaRequest, CaResponse, KeyDigest, NodeId};

use crate::member::context::MemberContext;

/// The timeout of a request that the other member can answer from memory.
pub(crate) const QUICK_REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

impl MemberContext {
    /// Returns what only the leader knows about the orchestrator.
    pub(crate) async fn report_of_leader(&self) -> Result<LeaderReport, Error> {
        match self.runtime.current_leadership().leader {
            None => Err(Error::NotDone(NotDone::NoLeader)),
            Some(leader) if leader == self.me => Ok(LeaderReport {
                name: self.name.clone(),
                controllers: self
                    .orchestration
                    .controllers()
                    .into_iter()
                    .map(|status| status.name)
                    .collect(),
                counts: self.orchestration.leader_counts.lock().clone(),
            }),
            Some(leader) => self.ask_member(leader, call::AskLeader, QUICK_REQUEST_TIMEOUT).await,
        }
    }

    /// The keys of the earlier certificates that clients are using on the member `id`.
    pub(crate) async fn earlier_keys_in_use_on(&self, id: NodeId) -> Result<Vec<KeyDigest>, Error> {
        if id == self.me {
            return Ok(self.trust.earlier_keys_in_use());
        }
        match self
            .ask_member(id, call::Trust(CaRequest::EarlierKeysInUse), QUICK_REQUEST_TIMEOUT)
            .await?
        {
            CaResponse::EarlierKeysInUse(keys) => Ok(keys),
            other => Err(unexpected(&Response::Trust(other))),
        }
    }

    /// Sends `request` to the member `id`, over a connection of its own.
    pub(crate) async fn ask_member<C: Call>(
        &self,
        id: NodeId,
        request: C,
        timeout: Duration,
    ) -> Result<C::Response, Error> {
        let others = self.others.upgrade().ok_or(Error::NotDone(NotDone::ShuttingDown))?;
        let record = self.recorded(id)?.ok_or(Error::NotDone(NotDone::NoState))?;
        send_request(others.dialer(&record.addr, id), request, timeout).await
    }
}
