//! Finds the other members after their addresses have changed, for example all at once in a new
//! network.
//!
//! Members without a leader tell each other the addresses that they know. So each of them needs
//! only one new address to find the others. When they have a leader again, each member records its
//! own address in the cluster.

use std::sync::Arc;
use std::time::Duration;

use raft_kv_formats::messages::call;
use raft_kv_net::Endpoint;
use tokio::task::JoinSet;

use super::other_members::OtherMembers;
use crate::member::context::MemberContext;
use raft_kv_remote::outgoing::send_request;

/// How long a member is without a leader before it asks for addresses: longer than an election.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for asking one member.
const TIMEOUT: Duration = Duration::from_secs(2);

/// While there is no leader, asks the other members and the members at `endpoints` for addresses.
/// Runs until the node ends.
pub(crate) async fn find_members(
    member: Arc<MemberContext>,
    others: Arc<OtherMembers>,
    endpoint: Endpoint,
    endpoints: Vec<String>,
) {
    let mut leadership = member.runtime.leadership();
    // Endpoints are given if the members have moved, so there is no reason to wait.
    let mut timeout = if endpoints.is_empty() { LEADERLESS_TIMEOUT } else { Duration::ZERO };
    loop {
        let led = leadership.wait_for(|leadership| leadership.leader.is_some());
        let led = tokio::time::timeout(timeout, led).await.map(|led| led.map(drop));
        match led {
            Ok(Ok(())) => {
                if leadership.wait_for(|leadership| leadership.leader.is_none()).await.is_err() {
                    return;
                }
                timeout = LEADERLESS_TIMEOUT;
            }
            Ok(Err(_)) => return,
            Err(_) => {
                ask_for_addresses(&others, &endpoint, &endpoints).await;
                timeout = ROUND_INTERVAL;
            }
        }
    }
}

async fn ask_for_addresses(others: &OtherMembers, endpoint: &Endpoint, endpoints: &[String]) {
    let given_peers = endpoints.iter().map(|addr| (None, addr.clone()));
    let known_peers = others.peer_addresses().into_iter().map(|(id, addr)| (Some(id), addr));
    let request = call::MemberAddresses(others.addresses_for_others());

    let mut queries = JoinSet::new();
    for (id, addr) in given_peers.chain(known_peers) {
        let endpoint = endpoint.clone();
        let request = request.clone();
        #[expect(clippy::disallowed_methods, reason = "this function waits for the results")]
        queries.spawn(async move {
            let answered = send_request(endpoint.connect_to(&addr, id), request, TIMEOUT).await;
            (id.is_none().then_some(addr), answered)
        });
    }

    while let Some(answered) = queries.join_next().await {
        match answered {
            Ok((given_peers, Ok(mut addresses))) => {
                // An address that the operator has given works from here, whereas the advertised
                // address may not.
                if let (Some((_, advertised)), Some(addr)) = (addresses.first_mut(), given_peers) {
                    *advertised = addr;
                }
                let responder = addresses.first().map(|(id, _)| *id);
                others.learn_addresses(responder, addresses);
            }
            Ok((_, Err(error))) => tracing::debug!(%error, "failed to ask a member for addresses"),
            _ => {}
        }
    }
}
