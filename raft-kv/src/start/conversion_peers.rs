//! Lets the members of another store compare their data directories before one of them is
//! converted.
//!
//! The members authenticate each other as they do when they bootstrap a cluster. What they tell
//! each other about their directories is opaque to this module.

use std::sync::Arc;

use bytes::Bytes;
use raft_kv_net::{PeerProver, check_listen_addr};
use raft_kv_pki::ext::ClusterTokenExt;
use raft_kv_pki::{ClusterToken, Prover};
use raft_kv_remote::find_cluster::{FoundServer, find_cluster};
use raft_kv_types::error::Error;

use super::form_cluster::{UnresolvedNames, find_own_endpoint};
use super::forming_listener::{Formation, FormingListener};
use crate::error::StartError;
use crate::member::client_endpoint::ClientEndpoint;
use crate::member::config::{Config, validate_config};

/// Returns the member addresses that are listed in the settings.
pub fn listed_members(config: &Config) -> &[String] {
    match (&config.join, &config.peers) {
        (Some(join), _) => &join.endpoints,
        (None, Some(peers)) => &peers.members,
        (None, None) => &[],
    }
}

/// Validates the settings of a member that does not exist yet, and returns its advertised address.
/// If the settings have no such address, it is looked up among the listed members.
///
/// # Errors
/// Returns the error with which [`Node::start`](crate::Node::start) would reject the settings.
pub async fn settle_address(config: &mut Config) -> Result<String, StartError> {
    if config.advertise_addr.is_none() {
        config.advertise_addr =
            find_own_endpoint(config.listen_addr, listed_members(config), UnresolvedNames::GiveUp)
                .await?;
    }

    let addr = validate_config(config)?;
    ClientEndpoint::for_new_member(config, &addr)?;
    Ok(addr)
}

/// Checks the settings without binding the client port, which the other store may still be using.
/// Returns the advertised address if it is valid, and a description of each problem.
pub fn review_settings(config: &Config) -> (Option<String>, Vec<String>) {
    let mut problems = Vec::new();
    let addr = validate_config(config).map_err(|error| problems.push(error.to_string())).ok();
    problems.extend(check_listen_addr(config.listen_addr).err().map(|error| error.to_string()));

    if let Some(peers) = &config.peers {
        let prover = PeerProver::read(peers.certificates.as_ref());
        problems.extend(prover.err().map(|error| error.to_string()));
    }
    (addr, problems)
}

/// Another member's response.
#[derive(Debug)]
pub enum PeerState {
    /// The member is also converting, and has sent this description of its directory.
    Converting(Bytes),
    /// The member already belongs to a raft-kv cluster.
    Running,
    /// The member has an empty data directory, and is waiting for a cluster.
    Empty,
}

/// The member port of a member that is converting its data directory.
pub struct ConversionPeers {
    formation: Arc<Formation>,
    listener: FormingListener,
}

impl ConversionPeers {
    /// Starts to respond to the other `members` with this `description`. If `config` has neither a
    /// cluster token nor peers, no other member can authenticate.
    ///
    /// # Errors
    /// Fails if the token or a peer certificate is invalid, or if the port is in use.
    pub fn open(
        config: &Config,
        members: Vec<String>,
        description: Bytes,
    ) -> Result<Self, StartError> {
        let prover: Box<dyn Prover> = match (&config.join, &config.peers) {
            (Some(join), _) => Box::new(join.token.0.parse::<ClusterToken>()?.secret()),
            (None, Some(peers)) => Box::new(PeerProver::read(peers.certificates.as_ref())?),
            (None, None) => Box::new(ClusterToken::generate().secret()),
        };

        let formation = Arc::new(Formation {
            prover,
            endpoints: members,
            own: None,
            can_create: false,
            converting: Some(description).into(),
        });
        let listener = FormingListener::open(config.listen_addr, formation.clone())?;
        Ok(Self { formation, listener })
    }

    /// Changes the description that the other members receive.
    pub fn describe(&self, description: Bytes) {
        *self.formation.converting.lock() = Some(description);
    }

    /// Asks the member at `addr` for its state.
    ///
    /// # Errors
    /// Fails if that member does not respond, or cannot be authenticated.
    pub async fn ask(&self, addr: &str) -> Result<PeerState, Error> {
        Ok(match find_cluster(&*self.formation.prover, addr, None).await? {
            FoundServer::Converting(description) => PeerState::Converting(description),
            FoundServer::Member(_) => PeerState::Running,
            FoundServer::Waiting { .. } => PeerState::Empty,
        })
    }

    /// Lets the running member at `addr` know that this member regards it as part of its own
    /// cluster. If that member has just bootstrapped a second cluster by mistake, it stops.
    pub async fn claim(&self, addr: &str) {
        self.listener.call(addr).await;
    }

    /// Stops responding, and waits until the port is free.
    pub async fn close(self) {
        self.listener.close().await;
    }
}
