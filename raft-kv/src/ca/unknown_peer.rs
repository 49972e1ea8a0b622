//! Confirms members that the local state does not include, or includes with an older key.
//!
//! After a restart, a member may find the cluster led by a member that has joined or renewed its
//! certificate in the meantime. Its own state is too old to accept the leader, and only the leader
//! could send it a newer state. So it asks the members it knows. It must never rely on a statement
//! of the unknown member itself, or of a node with an untrusted certificate.
//!
//! If all members have renewed their certificates, it knows the keys of none. Without a leader, it
//! therefore accepts the key that it finds at the address of a member, or at one that it was
//! started with. An attacker with a stolen root key would have to respond there. With a leader, the
//! local state is soon up to date, and decides alone.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
use raft_kv_types::{CaRequest, CaResponse, KeyDigest, MemberRecord, NodeId};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::member::context::MemberContext;
use crate::member::network::transport::MemberTransport;
use raft_kv_remote::outgoing::{send_request, unexpected};

/// Timeout for asking one member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds. It limits the work that a node with a valid certificate but without a
/// record can cause.
const PAUSE: Duration = Duration::from_millis(200);

/// Asks about unknown members and unknown keys of members. `endpoints` are the addresses of members
/// that this one was started with. Runs until the node ends.
pub(crate) async fn vouch(
    member: Arc<MemberContext>,
    transport: Arc<MemberTransport>,
    endpoints: Vec<String>,
) {
    loop {
        for id in member.trust.unknown_managers().await {
            let known = member.find_member(id).ok().flatten();
            let has_leader = member.runtime.current_leadership().leader.is_some();
            if has_leader && known.is_some() {
                continue;
            }
            let shown = match &known {
                Some((record, _)) => {
                    let addresses = [std::slice::from_ref(&record.addr), &endpoints].concat();
                    timeout(TIMEOUT, transport.key_at(&addresses, id)).await.ok().flatten()
                }
                None => None,
            };
            if let Some(key) = shown {
                tracing::info!(member = %id, "accepted the new certificate of a member at its \
                                              address");
                member.trust.vouch(id, key);
            } else if let Some((record, key, by)) = member.confirmation_for(id, &transport).await {
                tracing::info!(
                    member = %id, name = record.name, %by,
                    "another member confirmed an unknown member or certificate"
                );
                member.trust.vouch(id, key);
                transport.add_vouched_member(record);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

impl MemberContext {
    /// The record of a member in this member's state, and the key of its newest certificate.
    pub(crate) fn find_member(
        &self,
        id: NodeId,
    ) -> Result<Option<(MemberRecord, KeyDigest)>, Error> {
        let (found, node) = self.node_records(id)?;
        Ok(found.zip(node.map(|node| node.key)))
    }

    /// The first confirmation of an unknown member with its key, and the member that gave it. A
    /// confirmation of the key that is known here already does not count.
    async fn confirmation_for(
        &self,
        id: NodeId,
        transport: &Arc<MemberTransport>,
    ) -> Option<(MemberRecord, KeyDigest, NodeId)> {
        let known = self.find_member(id).ok()?.map(|(_, key)| key);
        let members = self.read(raft_kv_store::read::members).ok()?;
        let mut asked = JoinSet::new();
        for member in members.into_iter().map(|member| member.record) {
            if member.id != self.me && member.id != id {
                let transport = transport.clone();
                #[expect(
                    clippy::disallowed_methods,
                    reason = "this function waits for the results"
                )]
                asked.spawn(async move { (ask(&transport, &member, id).await, member.id) });
            }
        }
        while let Some(answered) = asked.join_next().await {
            match answered {
                Ok((Ok(Some((record, key))), by)) if record.id == id && Some(key) != known => {
                    return Some((record, key, by));
                }
                Ok((Err(error), by)) => {
                    tracing::debug!(%by, %error, "failed to ask about an unknown member")
                }
                _ => {}
            }
        }
        None
    }
}

/// Asks exactly this member, even if another one now has its address. A member of an old epoch
/// would confirm members of that epoch.
async fn ask(
    transport: &MemberTransport,
    member: &MemberRecord,
    id: NodeId,
) -> Result<Option<(MemberRecord, KeyDigest)>, Error> {
    let request = call::Trust(CaRequest::FindMember(id));
    match send_request(transport.others.dialer(&member.addr, member.id), request, TIMEOUT).await? {
        CaResponse::Member(found) => Ok(found),
        other => Err(unexpected(&other)),
    }
}
