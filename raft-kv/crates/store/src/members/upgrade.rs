//! Upgrades of the cluster version: which version each command requires, and the command that
//! raises the version.

use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterVersion, ConfChange, MemberRun, NodeId, TrustChange};

use super::cluster_version::{AUTHORS, FEEDS, OLDEST, PLACEMENTS, TENANTS, check_supported};
use super::member_runs::runs;
use crate::apply::apply_batch::ApplyBatch;
use crate::apply::apply_error::ApplyError;
use crate::command::{Command, CommandResponse};
use crate::mutation;
use crate::store::Table;
use crate::store::format::meta;

/// The cluster version that a command requires. A new command requires the version that introduces
/// it, and so does a new part of an existing command.
pub fn required_version(command: &Command) -> ClusterVersion {
    match command {
        Command::As { command, .. } | Command::From { command, .. } => required_version(command),
        Command::Annotated { command, .. } => required_version(command).max(AUTHORS),
        Command::Undo(_) => AUTHORS,
        Command::Feed(_) => FEEDS,
        Command::MemberLabels { .. } => PLACEMENTS,
        Command::Tenant(_) => TENANTS,
        #[cfg(any(test, feature = "test-hooks"))]
        Command::FutureCommand { .. } => super::cluster_version::NEWEST + 1,
        Command::Trust(TrustChange::VerifiedCertificates { .. }) => 6,
        Command::Put(_)
        | Command::Delete(_)
        | Command::Txn(_)
        | Command::Compact { .. }
        | Command::LeaseGrant { .. }
        | Command::LeaseRevoke { .. }
        | Command::LeaseExpire { .. }
        | Command::MemberUpdate(_)
        | Command::Trust(_)
        | Command::Noop
        | Command::Auth(_)
        | Command::Alarm(_)
        | Command::Point(_)
        | Command::Quota { .. }
        | Command::RaiseRevision { .. }
        | Command::RecordRun { .. }
        | Command::RaiseClusterVersion { .. } => OLDEST,
    }
}

/// Rejects a command that some members may not support. A member that has not received the state
/// yet has version 0 and accepts commands that every version supports.
pub fn check_command(command: &Command, cluster_version: ClusterVersion) -> Result<(), Rejection> {
    check_version("command", required_version(command), cluster_version)
}

/// Like [`check_command`], for a membership change.
pub fn check_change(change: &ConfChange, cluster_version: ClusterVersion) -> Result<(), Rejection> {
    let needed = match change {
        ConfChange::AddAs(..) | ConfChange::Replace { .. } => PLACEMENTS,
        ConfChange::AddLearner(_)
        | ConfChange::Promote(_)
        | ConfChange::Remove(_)
        | ConfChange::LeaveJoint => OLDEST,
    };
    check_version("kind of member", needed, cluster_version)
}

fn check_version(
    what: &str,
    needed: ClusterVersion,
    cluster_version: ClusterVersion,
) -> Result<(), Rejection> {
    if needed <= cluster_version.max(OLDEST) || mutation!(SendUnsupportedCommand) {
        return Ok(());
    }
    let why = format!(
        "it requires cluster version {needed}, but the cluster has version {cluster_version}; upgrade all members \
        first (docs/src/operate/members.md, \"Upgrade\")"
    );
    Err(Rejection::invalid(what, why))
}

/// Raises the cluster version.
///
/// Rejected unless `counted` contains every member with its newest recorded run. A missing member
/// has joined or restarted since, possibly with an older build.
pub fn raise(
    draft: &mut ApplyBatch,
    to: ClusterVersion,
    counted: &[(NodeId, MemberRun)],
) -> Result<CommandResponse, ApplyError> {
    if to <= draft.cluster_version {
        return Ok(CommandResponse::Done);
    }
    let seen = runs(draft.view())?;
    let newest = |id| seen.iter().find(|(member, _)| *member == id).map_or(0, |(_, run)| run.number);
    let counts = |id| counted.iter().any(|(member, run)| *member == id && run.number >= newest(id));
    let conf = &draft.conf;
    let members = [&conf.voters, &conf.voters_outgoing, &conf.learners, &conf.learners_next];
    let other = members.into_iter().flatten().copied().find(|id| !counts(*id));
    if let Some(id) = other.filter(|_| !mutation!(RaiseClusterVersionEarly)) {
        return Err(Rejection::InvalidMemberChange {
            id,
            why: format!("has not reported support for cluster version {to}"),
        }
        .into());
    }
    check_supported(to)?;
    draft.cluster_version = to;
    draft.overlay.put(Table::Meta, meta::LEVEL, &to);
    Ok(CommandResponse::Done)
}
