//! A restore writes only data. The member in its directory is provisional: it has no name or
//! address unless the restore was given one. `start/restored_member.rs` completes it at its
//! first start.

use raft_kv_formats::node_config::{AddrSource, NodeConfig, check_addr, check_name};
use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, MemberRecord, NodeId};

use crate::member::config::Config;
use crate::member::network::addresses::check_listen_port;

/// Validates the name and the addresses, if they are given.
pub(crate) fn check(config: &Config) -> Result<(), Rejection> {
    if !config.name.is_empty() {
        check_name(&config.name)?;
    }
    check_listen_port(config.listen_addr)?;
    config
        .advertise_addr
        .iter()
        .chain(&config.advertise_client_addr)
        .try_for_each(|addr| check_addr(addr))
}

/// The placeholder record of the member in the state.
pub(crate) fn record(id: NodeId) -> MemberRecord {
    MemberRecord {
        id,
        name: "restored".into(),
        addr: "localhost:0".into(),
        client_url: String::new(),
    }
}

pub(crate) fn node_config(
    config: &Config,
    cluster: ClusterId,
    node: NodeId,
    new_secrets: bool,
) -> NodeConfig {
    NodeConfig {
        cluster,
        node,
        name: config.name.clone(),
        listen_addr: config.listen_addr,
        advertise_addr: config.advertise_addr.clone().unwrap_or_default(),
        addr_source: match config.advertise_addr {
            Some(_) => AddrSource::Assigned,
            None => AddrSource::Detected,
        },
        client: config
            .client_addr
            .map(|listen| (listen, config.advertise_client_addr.clone().unwrap_or_default())),
        members: Vec::new(),
        is_provisional: true,
        distrusts_token: new_secrets,
    }
}
