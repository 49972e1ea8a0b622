//! A purge revokes all of an attacker's access in a single log entry.

use std::time::SystemTime;

use easy_ext::ext;
use serde::Serialize;

use crate::{NodeId, Role, setters, wire_report, wire_struct};

/// Specifies what a purge removes. Every purge also removes all tokens, all logins, and all
/// administrators that are not listed in `keep`. The node that sends the request is always kept.
///
/// A node can be identified by its name, its ID, or a prefix of its ID.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Purge {
    /// The earliest time at which the attacker may have had access, by the leader's clock. Nodes
    /// and users that were added since then are removed. So are nodes whose certificate was issued
    /// by a member that the purge removes.
    pub since: Option<SystemTime>,
    /// The nodes whose keys were stolen. They may have been removed already.
    pub remove: Vec<String>,
    /// Nodes to keep, even if they are administrators or were added after `since`.
    pub keep: Vec<String>,
    /// Users to keep, even if they have the `root` role or were added after `since`.
    pub keep_users: Vec<String>,
    /// Whether the sender will start a rotation to a custom root. Otherwise, the cluster generates
    /// a new root as soon as it has a new data key.
    pub has_custom_root: bool,
    /// How long the rotation waits for connected nodes, in seconds. If 0, it waits 30 seconds, plus
    /// one second for every 20 nodes.
    pub deadline_seconds: u64,
}
wire_struct!(Purge {
    since as optional_millis, remove, keep, keep_users, has_custom_root, deadline_seconds
});

setters!(Purge {
    since: impl Into<Option<SystemTime>>,
    remove: Vec<String>,
    keep: Vec<String>,
    keep_users: Vec<String>,
    has_custom_root: bool,
    deadline_seconds: u64,
});

/// A node in a [`PurgeReport`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ReportedNode {
    /// The node's ID.
    pub id: NodeId,
    /// The node's name.
    pub name: String,
    /// The node's role.
    pub role: Role,
    /// A human-readable explanation of why the node is removed or listed.
    pub reason: String,
}
wire_report!(ReportedNode { id, name, role, reason });

#[ext(ReportedNodeExt)]
#[doc(hidden)]
pub impl ReportedNode {
    /// A node that a report lists for `reason`.
    fn new(id: NodeId, name: &str, role: Role, reason: &str) -> Self {
        Self { id, name: name.into(), role, reason: reason.into() }
    }
}

/// The changes that a purge makes, or has made.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PurgeReport {
    /// The nodes that are removed.
    pub removed: Vec<ReportedNode>,
    /// The remaining nodes that an operator should review: members, administrators, and nodes that
    /// recently received a certificate.
    pub kept: Vec<ReportedNode>,
    /// The number of remaining nodes that are not listed in `kept`.
    pub other_nodes: u64,
    /// The IDs of the tokens, which are all deleted.
    pub tokens: Vec<String>,
    /// The users that are deleted.
    pub deleted_users: Vec<String>,
    /// The users that cannot log in until they are given a new password.
    pub disabled_passwords: Vec<String>,
    /// The users whose passwords stay valid. The attacker may have the hashes.
    pub remaining_passwords: Vec<String>,
    /// The remaining users whose password or roles have changed since the compromise.
    pub changed_users: Vec<String>,
    /// The roles that have been added or changed since the compromise. The purge does not modify
    /// them.
    pub changed_roles: Vec<String>,
    /// The names of the remaining clients that hold an orchestrator's certificate.
    pub orchestrators: Vec<String>,
    /// The IDs of the first 10,000 tasks that have been created or changed since the compromise.
    /// The purge does not remove them. If the history of that period has been compacted, all tasks
    /// are included.
    pub tasks: Vec<String>,
    /// The number of all such tasks.
    pub task_count: u64,
    /// The names of the fences that were acquired since the compromise.
    pub fences: Vec<String>,
    /// Whether authentication is enabled.
    pub authentication: bool,
    /// Whether autolock is on. The purge does not replace the unlock key, because an operator must
    /// store it.
    pub autolock: bool,
}
wire_report!(PurgeReport {
    removed,
    kept,
    other_nodes,
    tokens,
    deleted_users,
    disabled_passwords,
    remaining_passwords,
    changed_users,
    changed_roles,
    orchestrators,
    tasks,
    task_count,
    fences,
    authentication,
    autolock
});

impl PurgeReport {
    /// Whether this node is removed.
    pub fn removes(&self, id: NodeId) -> bool {
        self.removed.iter().any(|node| node.id == id)
    }
}
