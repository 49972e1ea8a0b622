//! The audit events that every member logs when it applies a change to trust, users or members, a
//! rollback, or a compaction. Because every member logs them, the member that received the request
//! cannot hide it.
//!
//! An event never contains a password, a token or a key.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    AuthChange, Author, AuthorKind, ConfChange, IssuedFor, KeyRange, MemberAction, NodeId,
    PointChange, TrustChange, readable,
};

use super::batch::{ApplyBatch, AuditEvent};
use crate::command::{Command, CommandResponse};
use crate::tables::StateView;
use crate::{members, trust};

/// Adds the audit event for a successful command, if it has one.
pub(super) fn command(
    batch: &mut ApplyBatch,
    command: &Command,
    response: &CommandResponse,
) -> Result<(), StorageFailure> {
    let view = batch.view();

    let (action, object) = match (command, response) {
        (_, CommandResponse::Purged(report)) => {
            let removed: Vec<_> = report.removed.iter().map(|node| node.id.to_string()).collect();
            ("purge", removed.join(" "))
        }
        (Command::Trust(change), _) => match trust_action(view, change)? {
            Some(described) => described,
            None => return Ok(()),
        },
        (Command::Auth(change), _) => auth_action(change),
        (Command::MemberUpdate(record), _) => {
            ("member-update", format!("{}, new address {}", label(view, record.id)?, record.addr))
        }
        (Command::Point(PointChange::Rollback { point, prefix, .. }), _) => {
            let prefix = prefix
                .as_ref()
                .map_or(String::new(), |prefix| format!(", prefix {}", readable(prefix)));
            ("rollback", format!("{point}{prefix}"))
        }
        (Command::Compact { revision }, _) => ("compact", revision.to_string()),
        (Command::ResetFence { key }, _) => ("reset-fence", raft_kv_types::readable(key)),
        _ => return Ok(()),
    };

    let author = batch.entry.authors.current();
    let caller = caller(view, author)?;
    let through = label(view, author.member)?;
    batch.output.audit.push(AuditEvent {
        index: batch.entry.index,
        action,
        caller,
        through,
        object,
    });
    Ok(())
}

/// Adds the audit event for a membership change. `proposer` is the member that requested it, or
/// `None` if the leader did. The client behind the request is named in an earlier event; see
/// [`TrustChange::MemberRequest`].
pub(super) fn membership(
    batch: &mut ApplyBatch,
    change: &ConfChange,
    proposer: Option<NodeId>,
) -> Result<(), StorageFailure> {
    let view = batch.view();

    let (action, object) = match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            ("member-add", format!("{}, address {}", label(view, record.id)?, record.addr))
        }
        ConfChange::Promote(id) => ("member-promote", label(view, *id)?),
        ConfChange::Remove(id) => ("member-rm", label(view, *id)?),
    };

    let through = proposer.map_or(Ok("the leader".into()), |id| label(view, id))?;
    batch.output.audit.push(AuditEvent {
        index: batch.entry.index,
        action,
        caller: through.clone(),
        through,
        object,
    });
    Ok(())
}

/// Describes the author of a command for the audit log.
fn caller(view: &dyn StateView, author: &Author) -> Result<String, StorageFailure> {
    let node = match author.node {
        Some(id) => label(view, id)?,
        None if author.kind == AuthorKind::ExternalClient => {
            format!("client {} (client CA)", author.name)
        }
        None => String::new(),
    };
    Ok(if author.user.is_empty() { node } else { format!("user {}, {node}", author.user) })
}

/// Describes a node, for example as `administrator laptop (5d1c0a72e94b3f86)`.
fn label(view: &dyn StateView, id: NodeId) -> Result<String, StorageFailure> {
    if let Some(member) = members::records(view)?.into_iter().find(|member| member.id == id) {
        return Ok(format!("member {} ({id})", member.name));
    }

    Ok(match (trust::node(view, id)?, trust::revocation(view, id)?) {
        (Some(node), _) => {
            format!("{} {} ({id})", rights(node.role.as_str(), &node.issued_for), node.name)
        }
        (None, Some(removed)) => format!("{} {} ({id})", removed.role, removed.name),
        (None, None) => format!("node ({id})"),
    })
}

fn rights(role: &str, issued_for: &IssuedFor) -> String {
    match issued_for {
        IssuedFor::Anyone => role.into(),
        IssuedFor::Orchestrator => "orchestrator".into(),
        IssuedFor::Administrator => "administrator".into(),
        IssuedFor::User { name, .. } => format!("{role} of the user {name}:"),
    }
}

/// Returns the action and the object of a trust change, or `None` for steps that members take
/// automatically and that grant no access.
fn trust_action(
    view: &dyn StateView,
    change: &TrustChange,
) -> Result<Option<(&'static str, String)>, StorageFailure> {
    Ok(Some(match change {
        TrustChange::Rotate { authority, .. } => {
            ("ca-rotate", format!("root {}", authority.digest))
        }
        TrustChange::StopWaiting { .. } => ("ca-stop-waiting", String::new()),
        TrustChange::Abort { .. } => ("ca-abort", String::new()),
        TrustChange::Settle { .. } => {
            ("ca-settle", format!("root {}", trust::trusted(view)?.active_root().digest))
        }
        TrustChange::Issue { node, renewal, .. } => {
            let token = if node.token.is_empty() {
                String::new()
            } else {
                format!(", token {}", node.token)
            };
            (
                if *renewal { "cert-renew" } else { "cert-issue" },
                format!("{}{token}", label(view, node.id)?),
            )
        }
        TrustChange::TokenCreate { id, token, .. } => (
            "token-create",
            format!(
                "{id} ({})",
                rights(token.role.as_str(), &token.issued_for).trim_end_matches(':')
            ),
        ),
        TrustChange::RevokeEarlier { id, .. } => ("cert-revoke-old", label(view, *id)?),
        TrustChange::TokenRotate { id, .. } => ("token-rotate", id.clone()),
        TrustChange::TokenRevoke { id } => ("token-revoke", id.clone()),
        TrustChange::NodeRemove { id, .. } => ("node-rm", label(view, *id)?),
        TrustChange::NodeRole { id, .. } => ("node-role", label(view, *id)?),
        TrustChange::Readmit { id, .. } => ("node-readmit", label(view, *id)?),
        TrustChange::KeyActivate { id, .. } => ("data-key-rotate", id.to_string()),
        TrustChange::Unlock { key: Some(_), .. } => ("unlock-key-set", String::new()),
        TrustChange::Unlock { key: None, .. } => ("autolock-off", String::new()),
        TrustChange::MemberRequest { id, action: MemberAction::Add } => {
            ("member-add-request", id.to_string())
        }
        TrustChange::MemberRequest { id, action: MemberAction::Remove } => {
            ("member-rm-request", label(view, *id)?)
        }
        TrustChange::MemberRequest { id, action: MemberAction::Promote } => {
            ("member-promote-request", label(view, *id)?)
        }
        TrustChange::Purge { .. }
        | TrustChange::Reissue { .. }
        | TrustChange::VerifiedCertificates { .. }
        | TrustChange::Confirmed { .. }
        | TrustChange::Failed { .. }
        | TrustChange::RemoveExpired { .. }
        | TrustChange::KeyNext { .. }
        | TrustChange::KeyStored { .. }
        | TrustChange::Reseal { .. }
        | TrustChange::KeySettle { .. }
        | TrustChange::ObjectKey { .. } => return Ok(None),
    }))
}

fn range_text(range: &KeyRange) -> String {
    let key = readable(&range.key);
    let end = readable(&range.end);
    if range.end.is_empty() { key } else { format!("{key}..{end}") }
}

/// Returns the action and the object of a change to users and roles. The actions are named after
/// the commands of `etcdctl`.
pub fn auth_action(change: &AuthChange) -> (&'static str, String) {
    match change {
        AuthChange::Enable { .. } => ("auth-enable", String::new()),
        AuthChange::Disable => ("auth-disable", String::new()),
        AuthChange::UserAdd { name, .. } => ("user-add", name.clone()),
        AuthChange::UserDelete { name } => ("user-delete", name.clone()),
        AuthChange::UserPassword { name, .. } => ("user-passwd", name.clone()),
        AuthChange::UserGrant { name, role } => ("user-grant-role", format!("{name}, role {role}")),
        AuthChange::UserRevoke { name, role } => {
            ("user-revoke-role", format!("{name}, role {role}"))
        }
        AuthChange::RoleAdd { role } => ("role-add", role.clone()),
        AuthChange::RoleDelete { role } => ("role-delete", role.clone()),
        AuthChange::RoleGrant { role, permission } => {
            let kind = format!("{:?}", permission.kind).to_lowercase();
            ("role-grant-permission", format!("{role}, {kind} {}", range_text(&permission.range)))
        }
        AuthChange::RoleRevoke { role, range } => {
            ("role-revoke-permission", format!("{role}, {}", range_text(range)))
        }
    }
}
