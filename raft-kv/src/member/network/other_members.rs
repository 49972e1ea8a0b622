//! The addresses of the other members, and connections to them.

use std::collections::BTreeMap;

use raft_kv_formats::node_config::check_addr;
use raft_kv_net::{Endpoint, MemberConnection, PeerNet};
use raft_kv_types::NodeId;
use raft_kv_types::error::Error;

use crate::internal_limits::MAX_MEMBERS_AND_REPLICAS;

/// The other members, as this member reaches them. Their recorded addresses may be outdated.
pub(crate) struct OtherMembers {
    pub(crate) endpoint: Endpoint,
    pub(crate) peers: PeerNet,
    /// This member and its address.
    pub(crate) own: (NodeId, String),
}

impl OtherMembers {
    pub(crate) fn new(endpoint: Endpoint, peers: PeerNet, own: (NodeId, String)) -> Self {
        Self { endpoint, peers, own }
    }

    /// A connection for requests to the member `id`. It is expected at `addr`, unless it is
    /// connected at another address. Fails if another member responds there.
    pub(crate) async fn dialer(&self, addr: &str, id: NodeId) -> Result<MemberConnection, Error> {
        let recorded_addr = self.peers.addresses().remove(&id);
        self.endpoint.connect_to(recorded_addr.as_deref().unwrap_or(addr), Some(id)).await
    }

    /// The addresses at which the other members were reached last, or are expected.
    pub(crate) fn peer_addresses(&self) -> BTreeMap<NodeId, String> {
        self.peers.addresses()
    }

    /// The addresses of this member, which comes first, and of the members that it is connected to.
    pub(crate) fn addresses_for_others(&self) -> Vec<(NodeId, String)> {
        [self.own.clone()].into_iter().chain(self.peers.connected()).collect()
    }

    /// Uses the addresses that the member `from` has sent.
    pub(crate) fn learn_addresses(&self, from: Option<NodeId>, addresses: Vec<(NodeId, String)>) {
        let connected = self.peers.connected();
        for (id, addr) in addresses.into_iter().take(MAX_MEMBERS_AND_REPLICAS) {
            // An open connection proves more than the report of a third member.
            let is_news = from == Some(id) || !connected.contains_key(&id);
            if is_news && check_addr(&addr).is_ok() {
                self.peers.report_address(id, addr);
            }
        }
    }
}
