//! Upgrades of the cluster version: the check of a command against it, and the command that raises
//! it.

use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterVersion, Incarnation, NodeId};

use super::cluster_version::{OLDEST, check_supported};
use super::incarnations::incarnations;
use super::records::ids;
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::mutation;
use crate::tables::Table;
use crate::tables::format::meta;

/// Rejects a command that some members may not support. A member that has not received the state
/// yet has version 0 and accepts commands that every version supports.
pub fn check_command(command: &Command, cluster_version: ClusterVersion) -> Result<(), Rejection> {
    let needed = command.rules().since;
    if needed <= cluster_version.max(OLDEST) {
        return Ok(());
    }
    let why = format!(
        "it requires cluster version {needed}, but the cluster has version {cluster_version}; \
         upgrade all members first (docs/src/operate/members.md, \"Upgrade\")"
    );
    Err(Rejection::invalid("command", why))
}

/// Raises the cluster version.
///
/// Rejected unless `counted` contains every member with its newest recorded incarnation. A missing
/// member has joined or restarted since, possibly with an older build.
pub fn raise(
    batch: &mut ApplyBatch,
    to: ClusterVersion,
    counted: &[(NodeId, Incarnation)],
) -> Result<CommandResponse, ApplyError> {
    if to <= batch.state.cluster_version {
        return Ok(CommandResponse::Done);
    }

    let recorded = incarnations(batch.view())?;
    let newest = |id| {
        recorded
            .iter()
            .find(|(member, _)| *member == id)
            .map_or(0, |(_, incarnation)| incarnation.number)
    };
    let counts = |id| {
        counted
            .iter()
            .any(|(member, incarnation)| *member == id && incarnation.number >= newest(id))
    };

    let conf = &batch.state.applied.conf;
    let other = ids(conf).into_iter().find(|id| !counts(*id));
    if let Some(id) = other
        && !mutation!(RaiseClusterVersionEarly)
    {
        return Err(Rejection::InvalidMemberChange {
            id,
            why: format!("has not reported support for cluster version {to}"),
        }
        .into());
    }

    check_supported(to)?;
    batch.state.cluster_version = to;
    batch.overlay.put(Table::Meta, meta::CLUSTER_VERSION, &to);
    Ok(CommandResponse::Done)
}
