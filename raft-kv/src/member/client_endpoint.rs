//! The socket of the etcd API, which is served by a server in the same process.

use std::net::{SocketAddr, TcpListener};

use raft_kv_formats::node_config::{NodeConfig, check_client_url};
use raft_kv_net::{bind_error, bind_tcp};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::Rejection;

use super::config::{Config, Overrides};
use super::disk::data_dir::DataDir;
use super::network::addresses::{advertised_client, client_url, host_of};
use crate::error::StartError;

/// The socket of the etcd API and its advertised address.
pub(crate) struct ClientEndpoint {
    pub(crate) listener: Option<TcpListener>,
    /// The bound address and the advertised address, or `None` if the etcd API is disabled.
    pub(crate) addresses: Option<(SocketAddr, String)>,
    /// See [`Config::client_url`].
    url: Option<String>,
}

impl ClientEndpoint {
    /// Binds the socket of a new member. If binding fails and the data directory already holds a
    /// member, that is reported instead, because it is the likely cause.
    pub(crate) fn for_new_member(config: &Config, addr: &str) -> Result<Self, StartError> {
        Self::bind(config.client_addr, config.advertise_client_addr.as_deref(), addr)
            .or_else(|error| {
                if DataDir::holds_member(&config.data_dir) {
                    // Called only for its error, which explains why the directory is unusable.
                    DataDir::open_vacant(&config.data_dir)?;
                }
                Err(error)
            })?
            .with_url(config.client_url.clone())
    }

    fn with_url(self, url: Option<String>) -> Result<Self, StartError> {
        url.as_deref().map(check_client_url).transpose()?;
        Ok(Self { url, ..self })
    }

    /// Binds `listen`. `addr` is the member's own advertised address. This happens before any file
    /// is written, so that a start that fails because the port is in use leaves no files behind.
    fn bind(
        listen: Option<SocketAddr>,
        advertise: Option<&str>,
        addr: &str,
    ) -> Result<Self, StartError> {
        let Some(listen) = listen else {
            if advertise.is_some() {
                let why = "the etcd API is disabled; set its address as well";
                return Err(Rejection::invalid("advertise-etcd-addr", why).into());
            }
            return Ok(Self { listener: None, addresses: None, url: None });
        };

        let (listener, port) = bind_tcp(listen)
            .and_then(|listener| listener.local_addr().map(|bound| (listener, bound.port())))
            .map_err(|error| client_listen_error(listen, &error))?;
        let bound = SocketAddr::new(listen.ip(), port);
        let addresses = Some((bound, advertised_client(bound, advertise, addr)?));
        Ok(Self { listener: Some(listener), addresses, url: None })
    }

    /// Binds the socket of a restarted member, which keeps its old addresses unless it is given new
    /// ones. However, if the advertised host was the host of the member's own address, it follows
    /// any change of that address.
    pub(crate) fn for_restart(
        node: &NodeConfig,
        addr_before: &str,
        overrides: &Overrides,
    ) -> Result<Self, StartError> {
        let old = node.client.as_ref();
        let listen = overrides.client_addr.unwrap_or(old.map(|(listen, _)| *listen));
        let given = overrides.advertise_client_addr.as_deref();

        let follows_member = |address: &str| {
            host_of(address) == host_of(addr_before) && addr_before != node.advertise_addr
        };
        let is_kept = |address: &&str| {
            overrides.client_addr.is_none() && !address.is_empty() && !follows_member(address)
        };
        let kept = old.map(|(_, address)| address.as_str()).filter(is_kept);

        Self::bind(listen, given.or(kept), &node.advertise_addr)?
            .with_url(overrides.client_url.clone())
    }

    /// Closes the socket while the member waits for its cluster, so that clients use another
    /// member.
    pub(crate) fn close(&mut self) {
        self.listener = None;
    }

    /// Binds the socket again.
    pub(crate) fn reopen(&mut self) -> Result<(), StartError> {
        if let Some((listen, _)) = self.addresses {
            self.listener =
                Some(bind_tcp(listen).map_err(|error| client_listen_error(listen, &error))?);
        }
        Ok(())
    }

    pub(crate) fn url(&self) -> String {
        self.url.clone().unwrap_or_else(|| client_url(self.addresses.as_ref()))
    }
}

fn client_listen_error(addr: SocketAddr, error: &std::io::Error) -> StartError {
    bind_error(format!("{} {addr}", Advice::ClientAddr), error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_fits_the_reason() {
        let check = |addr: SocketAddr, expect: &str, other: &str| {
            let why = ClientEndpoint::bind(Some(addr), None, "h:1").err().unwrap().to_string();
            assert!(why.contains(expect) && !why.contains(other), "{why}");
        };
        let used = TcpListener::bind("127.0.0.1:0").unwrap();
        check(used.local_addr().unwrap(), "stop that process", "does not have");
        // An address for documentation.
        check("192.0.2.1:2379".parse().unwrap(), "does not have this address", "stop that process");
    }
}
