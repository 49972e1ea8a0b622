//! The purge, which takes all access away from an attacker in one log entry.

use std::time::SystemTime;

use serde::Serialize;

use crate::{NodeId, Role, setters, wire_report, wire_struct};

/// What a purge removes besides all tokens, all logins, and all administrators that are not kept.
/// The node that sends it is always kept.
///
/// Nodes are given by their name, their ID, or its beginning.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Purge {
    /// The earliest time at which the attacker may have had access, by the leader's clock. Nodes
    /// and users that were added since then are removed, and so are nodes that got a certificate
    /// from a member that is removed.
    pub since: Option<SystemTime>,
    /// The nodes whose keys were stolen. They may have been removed already.
    pub remove: Vec<String>,
    /// Nodes that are trusted, even if they are administrators or new.
    pub keep: Vec<String>,
    /// Users that are trusted, even if they have the role root or are new.
    pub keep_users: Vec<String>,
    /// Whether the sender starts the rotation of the root itself, with a custom one. Otherwise the
    /// cluster generates a root as soon as it has a new data key.
    pub has_custom_root: bool,
    /// How many seconds the rotation waits for connected nodes; 0 for 30, and 1 more for every 20
    /// nodes.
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
    /// Its ID.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// Its role.
    pub role: Role,
    /// Why it is removed or listed, for people.
    pub reason: String,
}
wire_report!(ReportedNode { id, name, role, reason });

impl ReportedNode {
    /// A node that a report lists for `reason`.
    pub fn new(id: NodeId, name: &str, role: Role, reason: &str) -> Self {
        Self { id, name: name.into(), role, reason: reason.into() }
    }
}

/// What a purge does, or has done.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct PurgeReport {
    /// The nodes that are removed.
    pub removed: Vec<ReportedNode>,
    /// The nodes that stay and deserve a look: members, administrators, and those with a new
    /// certificate.
    pub kept: Vec<ReportedNode>,
    /// The number of the other nodes that stay.
    pub other_nodes: u64,
    /// The IDs of the tokens, which are all deleted.
    pub tokens: Vec<String>,
    /// The users that are deleted.
    pub deleted_users: Vec<String>,
    /// The users that can't log in until they get a new password.
    pub disabled_passwords: Vec<String>,
    /// The users whose passwords stay valid. The attacker may have the hashes.
    pub remaining_passwords: Vec<String>,
    /// The users that stay, and whose password or roles were changed since the compromise.
    pub changed_users: Vec<String>,
    /// The roles that were added or changed since the compromise. They stay as they are.
    pub changed_roles: Vec<String>,
    /// The names of the clients that stay and have an orchestrator's certificate.
    pub orchestrators: Vec<String>,
    /// The IDs of the first 10,000 tasks that were created or changed since the compromise. They
    /// stay. If that time is compacted, all tasks count.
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
