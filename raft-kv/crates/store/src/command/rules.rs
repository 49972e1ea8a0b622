//! The rules for each kind of command, in one table. A new command does not compile until it has a
//! row in this table.

use raft_kv_types::{ClusterVersion, PointChange};

use super::{Command, RetentionChange};

/// Who may send a command, and when it is accepted.
#[derive(Clone, Copy)]
pub struct CommandRules {
    /// The cluster version that introduced the command, or its newest part.
    pub since: ClusterVersion,
    /// Whether only administrators and members may execute the command.
    pub is_administrative: bool,
    /// Whether the command is rejected while a member's state is corrupt.
    pub needs_intact_state: bool,
    /// Whether the command may use space that later commands do not free automatically.
    pub may_need_space: bool,
    /// Whether the command may create or pin a revision. If so, it must wait while a job has no
    /// reserved revisions left.
    pub needs_revision: bool,
}

const PLAIN: CommandRules = CommandRules {
    since: 1,
    is_administrative: false,
    needs_intact_state: false,
    may_need_space: false,
    needs_revision: false,
};
const STATE: CommandRules = CommandRules { needs_intact_state: true, ..PLAIN };
const KEYS: CommandRules = CommandRules { needs_revision: true, ..STATE };
const SETTINGS: CommandRules = CommandRules { is_administrative: true, ..PLAIN };

impl Command {
    #[inline]
    pub(crate) fn rules(&self) -> CommandRules {
        match self {
            // Versions that a new point keeps cannot be removed, whereas a rollback may free space.
            Self::Put(_)
            | Self::Txn(_)
            | Self::Undo { .. }
            | Self::Point(PointChange::Create { .. }) => {
                CommandRules { may_need_space: true, ..KEYS }
            }
            Self::LeaseGrant { .. } => CommandRules { may_need_space: true, ..STATE },
            Self::Compact { .. } | Self::SessionLeaseGrant { .. } => STATE,
            Self::Delete(_)
            | Self::LeaseRevoke { .. }
            | Self::Point(PointChange::Rollback { .. }) => KEYS,
            // Rollback points protect the keys from faulty and malicious clients, which must not be
            // able to remove them.
            Self::Point(_) | Self::LeaseExpire { .. } | Self::ResetFence { .. } => {
                CommandRules { is_administrative: true, ..KEYS }
            }
            Self::Retention(
                RetentionChange::Enforce { .. }
                | RetentionChange::LimitRevisions
                | RetentionChange::DiskShare(_),
            )
            | Self::RecordIncarnation { .. } => {
                CommandRules { needs_intact_state: true, ..SETTINGS }
            }
            Self::Retention(_)
            | Self::Quota { .. }
            | Self::RecordBackup(_)
            | Self::MemberUpdate(_)
            | Self::Trust(_)
            | Self::Auth(_)
            | Self::Alarm(_)
            | Self::ContinueJob
            | Self::RaiseClusterVersion { .. } => SETTINGS,
            Self::Noop => PLAIN,
            #[cfg(any(test, feature = "test-hooks"))]
            Self::FutureCommand { .. } => {
                CommandRules { since: crate::members::cluster_version::NEWEST + 1, ..SETTINGS }
            }
        }
    }
}
