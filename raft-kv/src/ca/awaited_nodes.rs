//! Decides which nodes a rotation waits for after a key compromise. It waits only for nodes that
//! are connected, or that have been connected since the rotation began, because those nodes are
//! about to renew their certificates and would otherwise be excluded. Waiting for any other node
//! would only give the attacker more time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv_formats::messages::call;
use raft_kv_orchestration::session::node_with_session;
use raft_kv_store::read;
use raft_kv_types::error::Error;
use raft_kv_types::{CaRequest, CaResponse, KeyFamily, Member, NodeId, RangeRequest};

use crate::member::context::MemberContext;

/// How long the leader waits for all nodes at first, because some may be in the middle of
/// reconnecting.
const RECONNECT_TIME: Duration = Duration::from_secs(2);
/// How long another member may take to list its clients.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The leader's view of the nodes in one rotation.
pub(crate) struct AwaitedNodes {
    pub(super) rotation: u64,
    since: Instant,
    connected: BTreeSet<NodeId>,
}

impl AwaitedNodes {
    /// Starts to track the connected nodes for `rotation`.
    pub(super) async fn find(member: &MemberContext, rotation: u64) -> Result<Self, Error> {
        Ok(Self { rotation, since: Instant::now(), connected: connected_nodes(member).await? })
    }

    /// Whether any of the `pending` nodes is worth waiting for.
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

/// Returns the members that respond, the clients that renew their certificates through those
/// members, and the workers that have a session.
async fn connected_nodes(member: &MemberContext) -> Result<BTreeSet<NodeId>, Error> {
    let with_clients = |Member { record, .. }| async move {
        let clients = if record.id == member.me {
            member.renewals.watching_nodes()
        } else {
            let request = call::Trust(CaRequest::Status);
            match member.ask_member(record.id, request, RESPONSE_TIMEOUT).await {
                Ok(CaResponse::Status(status)) => status.renewing,
                _ => return Vec::new(),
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
