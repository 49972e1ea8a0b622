//! What a running member measures. Servers convert it to the format of their monitoring.

use std::time::SystemTime;

use raft_kv_engine::pending_requests::ProposalCounts;
use raft_kv_net::PeerTraffic;
use raft_kv_orchestration::ControllerStatus;
use raft_kv_pki as pki;
use raft_kv_rocks::state::StateDurations;
use raft_kv_store::read;
use raft_kv_types::error::Error;

use crate::member::context::MemberContext;
use crate::threads::{EventCounts, StageDurations};

/// A member's measurements since it started. The histograms are shared with the member, so they
/// keep counting.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct MemberMetrics {
    /// The write requests of this member's clients.
    pub proposals: ProposalCounts,
    /// How long the stages of a request take.
    pub stages: StageDurations,
    /// How often things have happened.
    pub counts: std::sync::Arc<EventCounts>,
    /// How long changes of the state take.
    pub state: StateDurations,
    /// The traffic with each of the other members.
    pub peers: Vec<PeerTraffic>,
    /// When the first certificate of the active CA expires; `None` while this member has no state.
    pub ca_expires: Option<SystemTime>,
    /// When each rollback point was created.
    pub points: Vec<SystemTime>,
    /// The controllers that run in this process.
    pub controllers: Vec<ControllerStatus>,
}

impl MemberContext {
    /// Returns this member's measurements.
    pub(crate) async fn metrics(&self) -> Result<MemberMetrics, Error> {
        let (_, proposals) = self.runtime.status().await?;
        let (ca_expires, points) =
            match self.read(|view| Ok((read::trusted(view)?, read::points(view)?))) {
                Ok((trusted, points)) => {
                    (Some(pki::latest_leaf_expiry(trusted.active_root())?), points)
                }
                // A member that has just joined has no state yet.
                Err(_) => (None, Vec::new()),
            };

        Ok(MemberMetrics {
            proposals,
            counts: self.runtime.counts.clone(),
            stages: self.runtime.durations().clone(),
            state: self.runtime.state().durations().clone(),
            peers: self.others.upgrade().map(|others| others.peers.traffic()).unwrap_or_default(),
            ca_expires,
            points: points.into_iter().map(|point| point.created).collect(),
            controllers: self.orchestration.controllers(),
        })
    }
}
