//! Removes clients and workers from the cluster, and readmits nodes.
//!
//! Members are removed by a membership change, which also revokes their certificates.

use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{CaResponse, NodeId, TrustChange};

use super::issue::Ca;
use crate::member::clock::now_seconds;

/// Seconds within which a readmitted node must return.
const READMISSION_PERIOD: i64 = 24 * 3600;

impl Ca {
    /// Rejects an ID that the cluster does not know. The error says whether the node was removed.
    fn check_known(&self, id: NodeId) -> Result<(), Error> {
        let (record, revoked) = self.member.read(|view| {
            Ok((raft_kv_store::read::node(view, id)?, raft_kv_store::read::revocation(view, id)?))
        })?;

        match (record, revoked) {
            (Some(_), _) => Ok(()),
            (None, Some(revoked)) => {
                let why = format!(
                    "{id} was removed ({} {}); to return, it must join again with a token and gets \
                     a new id",
                    revoked.role, revoked.name
                );
                Err(Rejection::invalid("node ID", why).into())
            }
            (None, None) => {
                let what = format!("node {id}; `raft-kv node ls` lists all nodes");
                Err(Rejection::ObjectNotFound { what }.into())
            }
        }
    }

    /// Removes a node that is not a member.
    pub(crate) async fn remove_node(&self, id: NodeId) -> Result<CaResponse, Error> {
        self.check_known(id)?;
        self.propose_trust(TrustChange::NodeRemove { id, now: now_seconds() }).await?;
        Ok(CaResponse::Done)
    }

    /// Lets an excluded node return. A client or worker keeps its ID, whereas a member is replaced.
    pub(crate) async fn readmit_node(&self, id: NodeId) -> Result<CaResponse, Error> {
        self.check_known(id)?;
        self.propose_trust(TrustChange::Readmit { id, until: now_seconds() + READMISSION_PERIOD })
            .await?;
        Ok(CaResponse::Done)
    }
}
