//! The nodes that a rotation after a key compromise waits for: those that are connected, or were
//! since it began. They are about to renew, and would be excluded otherwise. Waiting for any others
//! would only help the attacker.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv_formats::messages::call;
use raft_kv_orchestration::session::node_with_session;
use raft_kv_store::read;
use raft_kv_types::error::Error;
use raft_kv_types::{CaRequest, CaResponse, KeyFamily, Member, NodeId, RangeRequest};

use crate::member::context::MemberContext;

/// How long a leader waits for all nodes. Some may be between two connections.
const RECONNECT_TIME: Duration = Duration::from_secs(2);
/// How long a member has to name its clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// What the leader knows about the nodes of one rotation.
pub(crate) struct AwaitedNodes {
    pub(super) rotation: u64,
    since: Instant,
    connected: BTreeSet<NodeId>,
}

impl AwaitedNodes {
    pub(super) async fn find(member: &MemberContext, rotation: u64) -> Result<Self, Error> {
        Ok(Self { rotation, since: Instant::now(), connected: connected_nodes(member).await? })
    }

    /// Whether one of the `pending` nodes is worth waiting for.
    pub(super) async fn include_any(
        &mut self,
        member: &MemberContext,
        pending: &[NodeId],
    ) -> Result<bool, Error> {
        let has_any =
            |connected: &BTreeSet<NodeId>| pending.iter().any(|id| connected.contains(id));
        if self.since.elapsed() < RECONNECT_TIME || has_any(&self.connected) {
            return Ok(true);
        }
        self.connected.extend(connected_nodes(member).await?);
        Ok(has_any(&self.connected))
    }
}

/// The members that respond, the clients that renew through them, and the workers with a session.
async fn connected_nodes(member: &MemberContext) -> Result<BTreeSet<NodeId>, Error> {
    let with_clients = |Member { record, .. }| async move {
        let clients = match record.id == member.me {
            true => member.renewals.watching_nodes(),
            false => {
                match member
                    .ask_member(record.id, call::Trust(CaRequest::Status), RESPONSE_TIMEOUT)
                    .await
                {
                    Ok(CaResponse::Status(status)) => status.renewing,
                    _ => return Vec::new(),
                }
            }
        };
        [clients, vec![record.id]].concat()
    };
    let others = join_all(member.read(read::members)?.into_iter().map(with_clients)).await;
    let request = RangeRequest::new(KeyFamily::Session.keys()).keys_only();
    let (_, sessions) = member.read(|view| read::range(view, &request))??;
    let workers = sessions.kvs.iter().filter_map(|kv| node_with_session(&kv.key));
    Ok(workers.chain(others.into_iter().flatten()).collect())
}
