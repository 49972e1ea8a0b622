//! The purge: a single log entry after which none of an attacker's credentials are valid.
//!
//! It revokes nodes, deletes all tokens, invalidates all logins, and marks the data keys as stolen
//! so that they seal nothing new. The leader then does the rest: it removes the revoked members
//! from the configuration, replaces the data key, and only then replaces the root. This order
//! ensures that no new secret reaches a node that the purge has removed.
//!
//! Anything that the attacker has added is newer than the compromise, so records do not need to
//! name their creator. The times come from the log entries, and only the leader sets those.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::ReportedNodeExt;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    CertifiedNode, IssuedFor, KeyFamily, NodeId, Purge, PurgeReport, ReportedNode, Role, readable,
};

use super::records::{
    node, nodes, put_trusted, revocation, revocations, token_key, tokens, trusted,
};
use super::{nodes as certified, sealing};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::history::key_history::{Revisions, revision_at};
use crate::kv::versions::versions;
use crate::limits::MAX_AUTH_NAME_BYTES;
use crate::tables::{StateView, Table};
use crate::{auth, members};

/// The number of nodes and users that a purge can name.
const MAX_PURGE_NAMES: usize = 1024;
/// The maximum number of tasks that a report lists.
const MAX_LISTED: u64 = 10_000;

pub(super) fn validate(purge: &Purge) -> Result<(), Rejection> {
    let mut names = purge.remove.iter().chain(&purge.keep).chain(&purge.keep_users);
    if names.clone().count() > MAX_PURGE_NAMES || names.any(|name| name.len() > MAX_AUTH_NAME_BYTES)
    {
        let why =
            format!("give at most {MAX_PURGE_NAMES}, each of at most {MAX_AUTH_NAME_BYTES} bytes");
        return Err(Rejection::invalid("names", why));
    }
    Ok(())
}

/// Returns what `purge` would do if the node `sender` sent it.
pub fn plan_purge(view: &dyn StateView, purge: &Purge, sender: NodeId) -> StateResult<PurgeReport> {
    split_rejection(plan(view, purge, sender, None))
}

/// Returns the members that a purge has revoked, and that the leader has not removed yet.
pub fn revoked_members(view: &dyn StateView) -> Result<Vec<NodeId>, StorageFailure> {
    let mut revoked = Vec::new();
    for member in members::records(view)? {
        revoked.extend(revocation(view, member.id)?.map(|_| member.id));
    }
    Ok(revoked)
}

/// Applies a purge that the node `sender` has requested. In a recovery, `former` is that node's
/// previous ID.
pub(crate) fn purge(
    batch: &mut ApplyBatch,
    purge: &Purge,
    sender: NodeId,
    former: Option<NodeId>,
) -> Result<PurgeReport, ApplyError> {
    let report = plan(batch.view(), purge, sender, former)?;
    for removed in &report.removed {
        certified::revoke_member(batch, removed.id, &removed.name)?;
    }

    let remaining = nodes(batch.view())?;
    let mut leaving = revoked_members(batch.view())?;
    let absent = remaining.iter().filter(|node| node.has_missed_purge);
    leaving.extend(absent.map(|node| node.id));
    if !batch.state.applied.conf.is_quorum(|id| !leaving.contains(&id)) {
        let why = "the remaining voters are not a majority; run `raft-kv recover --stolen` on a \
                   member that you trust";
        return Err(Rejection::invalid("members to remove", why).into());
    }

    // The attacker may have readmitted a node, and can forge a certificate that looks newer than a
    // backup.
    for record in remaining.into_iter().filter(|node| node.readmit.is_some() || node.is_restored) {
        certified::put(batch, &CertifiedNode { readmit: None, is_restored: false, ..record })?;
    }
    certified::revoke_all_earlier(batch)?;

    for id in &report.tokens {
        batch.overlay.remove(Table::Trust, token_key(id));
    }
    auth::purge(batch, &report)?;

    // A recovery has no log entry, but has just issued a certificate.
    let now = batch
        .entry
        .authors
        .time()
        .or(node(batch.view(), sender)?.map(|node| to_millis(node.issued)));
    sealing::mark_stolen(batch, now)?;

    let mut trusted = trusted(batch.view())?;
    trusted.rotation_requested = true;
    trusted.awaits_custom_root = purge.has_custom_root;
    trusted.requested_deadline = purge.deadline_seconds;
    put_trusted(batch, trusted);
    batch.revoked = true;
    Ok(report)
}

fn plan(
    view: &dyn StateView,
    purge: &Purge,
    sender: NodeId,
    former: Option<NodeId>,
) -> Result<PurgeReport, ApplyError> {
    validate(purge)?;

    let mut report = PurgeReport {
        tokens: tokens(view)?.into_iter().map(|(id, _)| id).collect(),
        authentication: auth::status(view)?.enabled,
        autolock: sealing::sealing(view)?.unlock.is_some(),
        ..Default::default()
    };

    plan_users(view, purge, &mut report)?;
    if let Some(since) = purge.since {
        (report.tasks, report.task_count) = written_since(view, KeyFamily::Task, since)?;
        (report.fences, _) = written_since(view, KeyFamily::Fence, since)?;
    }

    plan_nodes(view, purge, (sender, former), &mut report)?;
    Ok(report)
}

/// Adds the nodes that are removed and those that are kept to `report`.
fn plan_nodes(
    view: &dyn StateView,
    purge: &Purge,
    (sender, former): (NodeId, Option<NodeId>),
    report: &mut PurgeReport,
) -> Result<(), ApplyError> {
    // A member is selected and reported by its name in the member list.
    let mut all = nodes(view)?;
    let member_names: BTreeMap<_, _> =
        members::records(view)?.into_iter().map(|member| (member.id, member.name)).collect();
    for node in &mut all {
        if let Some(name) = member_names.get(&node.id) {
            node.name.clone_from(name);
        }
    }

    let mut suspects = Suspects::new(view, purge, (sender, former), &all)?;
    suspects.find(&all)?;
    suspects.check_trusted(&all)?;

    for (&id, name) in &member_names {
        // There is no record of which key such a member has, or of when it joined.
        let is_unrecorded = node(view, id)?.is_none() && revocation(view, id)?.is_none();
        if is_unrecorded {
            let reason = "has no recorded certificate";
            report.removed.push(ReportedNode::new(id, name, Role::Manager, reason));
        }
    }

    for node in &all {
        let reported = |reason: &str| ReportedNode::new(node.id, &node.name, node.role, reason);
        if let Some(reason) = suspects.removed.get(&node.id) {
            report.removed.push(reported(reason));
            continue;
        }

        if node.issued_for == IssuedFor::Orchestrator {
            report.orchestrators.push(node.name.clone());
        }
        let is_member = member_names.contains_key(&node.id);
        match reason_to_list(&suspects, node, sender, is_member)? {
            Some(reason) => report.kept.push(reported(&reason)),
            None => report.other_nodes += 1,
        }
    }
    Ok(())
}

/// Why the report lists a node that is kept; `None` if the node is only counted.
fn reason_to_list(
    suspects: &Suspects,
    node: &CertifiedNode,
    sender: NodeId,
    is_member: bool,
) -> Result<Option<String>, StorageFailure> {
    // A certificate's time is rounded down to whole seconds.
    let is_renewed =
        suspects.purge.since.is_some_and(|since| node.issued + Duration::from_secs(1) > since);

    let reason = if node.id == sender {
        "runs this command"
    } else if suspects.trusted.contains(&node.id) {
        match suspects.suspicion(node)? {
            Some(why) => return Ok(Some(format!("named; otherwise removed: {why}"))),
            None => "named",
        }
    } else if is_member {
        "member"
    } else if auth::administers(suspects.view, &node.issued_for)? {
        "its user is kept"
    } else if is_renewed {
        "renewed its certificate since the compromise"
    } else if node.issued_for == IssuedFor::Orchestrator {
        "orchestrator"
    } else {
        return Ok(None);
    };
    Ok(Some(reason.to_owned()))
}

/// Returns the first names of the keys that may have been written since `since`, and their total
/// number. It uses the times of revisions, because the times within the values could be forged.
fn written_since(
    view: &dyn StateView,
    family: KeyFamily,
    since: SystemTime,
) -> Result<(Vec<String>, u64), StorageFailure> {
    let then = revision_at(view, since)?;
    let is_known = then > Revisions::load(view)?.compacted;

    let keys = family.keys();
    let mut names = Vec::new();
    let mut count = 0;
    for pair in versions(view, &keys, None) {
        let (key, version) = pair?;
        if version.mod_revision > then || !is_known {
            count += 1;
            names.extend((count <= MAX_LISTED).then(|| readable(&key.slice(keys.key.len()..))));
        }
    }
    Ok((names, count))
}

fn plan_users(
    view: &dyn StateView,
    purge: &Purge,
    report: &mut PurgeReport,
) -> Result<(), ApplyError> {
    let is_recent = |at| is_since(purge, at);
    for name in &purge.keep_users {
        if auth::user(view, name)?.is_none() {
            return Err(Rejection::ObjectNotFound { what: format!("user {name:?}") }.into());
        }
    }

    for (name, user) in auth::users(view)? {
        let is_kept = purge.keep_users.contains(&name);
        // The root user is never deleted, because authentication requires it.
        if is_recent(user.added_at) && !is_kept && name != auth::ROOT {
            report.deleted_users.push(name);
            continue;
        }
        if is_recent(user.changed_at) {
            report.changed_users.push(name.clone());
        }
        match user.usable_password() {
            Some(_) if !is_kept && (user.is_root() || is_recent(user.changed_at)) => {
                report.disabled_passwords.push(name);
            }
            Some(_) => report.remaining_passwords.push(name),
            None => {}
        }
    }
    for name in auth::role_names(view)? {
        if auth::role(view, &name)?.is_some_and(|role| is_recent(role.changed_at)) {
            report.changed_roles.push(name);
        }
    }
    Ok(())
}

/// Decides which nodes are removed.
struct Suspects<'a> {
    view: &'a dyn StateView,
    purge: &'a Purge,
    /// The sender, and the nodes that it keeps.
    trusted: BTreeSet<NodeId>,
    /// The nodes to remove, with the reasons.
    removed: BTreeMap<NodeId, &'static str>,
}

impl<'a> Suspects<'a> {
    /// Begins with the nodes that the purge names.
    fn new(
        view: &'a dyn StateView,
        purge: &'a Purge,
        (sender, former): (NodeId, Option<NodeId>),
        all: &[CertifiedNode],
    ) -> Result<Self, ApplyError> {
        let mut trusted = BTreeSet::from_iter([sender].into_iter().chain(former));
        for given in &purge.keep {
            let id = select(given, all)?.ok_or_else(|| not_found(given))?;
            // The attacker may have replaced the node with another node of the same name.
            let is_new =
                node(view, id)?.is_some_and(|node| is_since(purge, to_millis(node.enrolled)));
            if is_new && *given != id.to_string() {
                let why = format!(
                    "{given:?} has joined since the compromise; if you trust it, give its ID {id}"
                );
                return Err(Rejection::invalid("node to keep", why).into());
            }
            trusted.insert(id);
        }

        let mut removed = BTreeMap::new();
        let revoked = revocations(view)?;
        for given in &purge.remove {
            match select(given, all)? {
                Some(id) if trusted.contains(&id) => {
                    let why = format!(
                        "{given:?} is marked to be kept, or its certificate is used for this \
                         command; run the command on another member. If there is no other member, \
                         use `raft-kv recover --stolen`"
                    );
                    return Err(Rejection::invalid("node to remove", why).into());
                }
                Some(id) => drop(removed.insert(id, "named")),
                // An earlier run has removed it.
                None if !NodeId::select(given, &revoked, |(id, revocation)| {
                    (*id, &revocation.name)
                })
                .is_empty() => {}
                None => return Err(not_found(given)),
            }
        }

        Ok(Self { view, purge, trusted, removed })
    }

    /// Adds all other suspects. This repeats until nothing changes, because every suspect member
    /// also casts suspicion on the nodes that it has certified.
    fn find(&mut self, all: &[CertifiedNode]) -> Result<(), StorageFailure> {
        let mut has_new_member = true;
        while std::mem::take(&mut has_new_member) {
            for node in all {
                let is_decided =
                    self.trusted.contains(&node.id) || self.removed.contains_key(&node.id);
                if !is_decided && let Some(reason) = self.suspicion(node)? {
                    self.removed.insert(node.id, reason);
                    has_new_member |= node.role.is_member();
                }
            }
        }
        Ok(())
    }

    /// Rejects a purge that would keep a member or an administrator whose key may be the
    /// attacker's.
    fn check_trusted(&self, all: &[CertifiedNode]) -> Result<(), ApplyError> {
        for node in all.iter().filter(|node| self.trusted.contains(&node.id)) {
            let administers =
                node.role == Role::Manager || auth::administers(self.view, &node.issued_for)?;
            if administers && self.is_certified_by_suspect(node)? {
                let why = format!(
                    "{:?} got a certificate from a removed member since the compromise, so the \
                     attacker may have its key; do not keep it, and run the command on another \
                     member, or run `raft-kv recover --stolen`",
                    node.name
                );
                return Err(Rejection::invalid("node to keep", why).into());
            }
        }
        Ok(())
    }

    /// Returns why the node may be under the attacker's control, if there is a reason.
    fn suspicion(&self, record: &CertifiedNode) -> Result<Option<&'static str>, StorageFailure> {
        let is_kept_user = match &record.issued_for {
            IssuedFor::User { name, .. } => self.purge.keep_users.contains(name),
            IssuedFor::Anyone | IssuedFor::Administrator | IssuedFor::Orchestrator => false,
        };
        Ok(if is_since(self.purge, to_millis(record.enrolled)) {
            Some("joined since the compromise")
        } else if record.role.is_member() != members::is_member(self.view, record.id)? {
            Some("has not joined in the regular way")
        } else if self.is_certified_by_suspect(record)? {
            Some("got a certificate from a removed member since the compromise")
        } else if !is_kept_user && auth::administers(self.view, &record.issued_for)? {
            Some("administrator")
        } else {
            None
        })
    }

    /// Returns whether a suspect member has renewed the node's certificate. This matters because a
    /// member can record any key for a node.
    fn is_certified_by_suspect(&self, record: &CertifiedNode) -> Result<bool, StorageFailure> {
        for (member, at) in &record.renewed_by {
            let is_gone = self.removed.contains_key(member) || node(self.view, *member)?.is_none();
            if is_gone && !self.trusted.contains(member) && is_since(self.purge, *at) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Whether the attacker may have had access at this time, which is in milliseconds since 1970.
fn is_since(purge: &Purge, at: i64) -> bool {
    purge.since.is_some_and(|since| at >= to_millis(since))
}

/// Returns the only node that matches this name, ID or ID prefix.
fn select(given: &str, all: &[CertifiedNode]) -> Result<Option<NodeId>, Rejection> {
    match &NodeId::select(given, all, |node| (node.id, &node.name))[..] {
        [] => Ok(None),
        [node] => Ok(Some(node.id)),
        several => {
            let ids: Vec<String> =
                several.iter().take(10).map(|node| node.id.to_string()).collect();
            let why =
                format!("{given:?} matches several nodes; give one of the IDs {}", ids.join(", "));
            Err(Rejection::invalid("node", why))
        }
    }
}

fn not_found(given: &str) -> ApplyError {
    Rejection::ObjectNotFound { what: format!("node {given:?}; `raft-kv node ls` lists all nodes") }
        .into()
}
