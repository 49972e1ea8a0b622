//! Finds access that one state grants and that a later state of the same cluster has revoked.
//!
//! No permission is ever copied from the later state, because the purpose of a restore may be to
//! get rid of something that an attacker has added. The only exception is the key of a renewed
//! certificate, since its node has no other key. Because an attacker may have done the renewal,
//! each such node is reported.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    AuthChange, CertifiedNode, NodeId, Permission, PermissionKind, SealedSecret, TrustState,
};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::split_rejection;
use crate::auth::UserRecord;
use crate::tables::{StateView, Table};
use crate::{auth, mutation, trust};

/// Access that was revoked after the state that is being restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaterRevocation {
    /// A description of the event, for the operator.
    pub what: String,
    remedy: Remedy,
}

/// How a revocation is repeated in the earlier state.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Remedy {
    RemoveNode(NodeId),
    /// Keep the later record of a node that has renewed its certificate, or has used its newest
    /// certificate for the first time.
    KeepRenewal {
        node: Box<CertifiedNode>,
        has_new_key: bool,
    },
    RemoveToken(String),
    RemovePassword(String),
    Auth(AuthChange),
    /// The revocation cannot be repeated, because that needs a secret from the later state.
    Impossible,
}

impl LaterRevocation {
    /// Represents revocations that are unknown because a backup cannot be read.
    pub fn unreadable(why: &str) -> Self {
        Self::unknown(format!("there may be others that can't be read ({why})"))
    }

    /// Represents revocations that no backup contains. `what` explains why there may be some.
    pub fn unknown(what: String) -> Self {
        Self { what, remedy: Remedy::Impossible }
    }

    /// Returns the node whose access was revoked, if any.
    pub fn node(&self) -> Option<NodeId> {
        match &self.remedy {
            Remedy::RemoveNode(id) => Some(*id),
            Remedy::KeepRenewal { node, .. } => Some(node.id),
            _ => None,
        }
    }

    /// Returns the message for the operator if the revocation is kept.
    pub fn when_kept(&self) -> String {
        let next = match self.remedy {
            Remedy::RemovePassword(_) => ", so it must be set again with `raft-kv passwd`",
            Remedy::KeepRenewal { has_new_key: true, .. } => {
                ", so the later key remains valid; remove the node if its key was stolen"
            }
            _ => "",
        };
        format!("{}{next}", self.what)
    }

    /// Repeats the revocation, and returns whether that was possible.
    pub(super) fn apply(&self, batch: &mut ApplyBatch) -> Result<bool, StorageFailure> {
        match &self.remedy {
            _ if mutation!(RestoreUndoesRevocations) => {}
            Remedy::RemoveNode(id) => trust::revoke_member(batch, *id, "")?,
            Remedy::KeepRenewal { node, .. } => trust::keep_renewal(batch, node)?,
            Remedy::RemoveToken(id) => batch.overlay.remove(Table::Trust, trust::token_key(id)),
            Remedy::RemovePassword(name) => {
                if let Some(user) = auth::user(batch.view(), name)? {
                    batch.overlay.put(Table::Trust, auth::user_key(name), &user.without_password());
                }
            }
            Remedy::Auth(change) => {
                return Ok(split_rejection(auth::change(batch, change))?.is_ok());
            }
            Remedy::Impossible => return Ok(false),
        }
        Ok(true)
    }
}

type Found<'a> = &'a mut dyn FnMut(String, Remedy);

/// Returns the access that a cluster restored from `then` would grant again even though `later` has
/// revoked it, in an order in which the revocations can be [kept](super::Replay::keep).
///
/// A cluster that is restored without its secrets accepts none of the old certificates, tokens and
/// passwords anyway.
pub fn later_revocations(
    then: &dyn StateView,
    later: &dyn StateView,
    with_secrets: bool,
) -> Result<Vec<LaterRevocation>, StorageFailure> {
    let mut all = Vec::new();
    let found = &mut |what, remedy| all.push(LaterRevocation { what, remedy });

    if with_secrets {
        keys(then, later, found)?;
        nodes_and_tokens(then, later, found)?;
    }

    if auth::status(later)?.enabled && !auth::status(then)?.enabled {
        found("authentication was enabled".into(), Remedy::Impossible);
    }
    for (name, user) in auth::users(then)? {
        rights_of_user(&name, &user, auth::user(later, &name)?, with_secrets, found);
    }
    roles(then, later, found)?;

    Ok(all)
}

/// Finds the root CAs and unlock keys that were replaced.
fn keys(then: &dyn StateView, later: &dyn StateView, found: Found) -> Result<(), StorageFailure> {
    let old = trust::trusted(then)?;
    let new = trust::trusted(later)?;
    let stays = |state: &TrustState, digest| {
        let is_stolen = state.rotation_requested
            || state
                .rotation
                .as_ref()
                .is_some_and(|rotation| rotation.stolen && rotation.target != digest);
        !is_stolen && state.roots.iter().any(|root| root.digest == digest)
    };

    for digest in old.roots.iter().map(|root| root.digest) {
        // A rotation after a key compromise that has already begun continues in the restored
        // cluster, so it needs no report.
        if stays(&old, digest) && !stays(&new, digest) {
            found(format!("root {digest} was replaced"), Remedy::Impossible);
        }
    }

    let old = trust::sealing(then)?;
    let new = trust::sealing(later)?;
    if new.unlock.is_some() && new.version != old.version {
        let what = if old.unlock.is_some() {
            "the unlock key was replaced"
        } else {
            "autolock was enabled"
        };
        found(what.into(), Remedy::Impossible);
    }
    Ok(())
}

/// Finds the nodes and join tokens that lost their access. Members and their tokens are skipped,
/// because every restore removes them.
fn nodes_and_tokens(
    then: &dyn StateView,
    later: &dyn StateView,
    found: Found,
) -> Result<(), StorageFailure> {
    let certificate = |node: &CertifiedNode| (node.key, node.is_unconfirmed(), node.earlier.len());
    let trusted = trust::trusted(then)?;

    for node in trust::nodes(then)?.into_iter().filter(|node| !node.role.is_member()) {
        let label = format!("{} {:?} ({})", node.role, node.name, node.id);
        if trust::revocation(later, node.id)?.is_some() {
            found(format!("{label} was removed"), Remedy::RemoveNode(node.id));
        }

        // An excluded node has no access to take away, and its later certificate would readmit it.
        let is_renewed = |new: &CertifiedNode| {
            trusted.accepts(node.issuer) && certificate(new) != certificate(&node)
        };
        if let Some(new) = trust::node(later, node.id)?.filter(is_renewed) {
            let has_new_key = new.key != node.key;
            let what = match has_new_key {
                true => format!("{label} replaced its certificate"),
                false => format!("an earlier certificate of {label} was retired"),
            };
            found(what, Remedy::KeepRenewal { node: Box::new(new), has_new_key });
        }
    }

    let tokens = trust::tokens(then)?.into_iter();
    for (id, old) in tokens.filter(|(_, token)| !token.role.is_member() && token.uses != Some(0)) {
        // A data key rotation changes the sealed form of a secret without changing the secret.
        let is_other = |new: &SealedSecret| new.key() == old.secret.key() && *new != old.secret;
        let what = match trust::token(later, &id)? {
            None => "was revoked or used up",
            Some(new) if new.created != old.created || is_other(&new.secret) => "was replaced",
            Some(new) if new.uses == Some(0) => "was used up",
            Some(_) => continue,
        };
        found(format!("join token {id:?} {what}"), Remedy::RemoveToken(id));
    }
    Ok(())
}

fn rights_of_user(
    name: &str,
    old: &UserRecord,
    new: Option<UserRecord>,
    with_secrets: bool,
    found: Found,
) {
    let Some(new) = new.filter(|new| new.created == old.created) else {
        let delete = AuthChange::UserDelete { name: name.into() };
        return found(format!("user {name:?} was deleted"), Remedy::Auth(delete));
    };

    if with_secrets
        && old.usable_password().is_some()
        && new.password_revision != old.password_revision
    {
        found(
            format!("the password of user {name:?} was changed"),
            Remedy::RemovePassword(name.into()),
        );
    }

    for role in old.roles.iter().filter(|role| !new.roles.contains(role)) {
        let revoke = AuthChange::UserRevoke { name: name.into(), role: role.clone() };
        found(format!("user {name:?} lost the role {role:?}"), Remedy::Auth(revoke));
    }
}

fn roles(then: &dyn StateView, later: &dyn StateView, found: Found) -> Result<(), StorageFailure> {
    for role in auth::role_names(then)? {
        let Some(new) = auth::role(later, &role)? else {
            found(
                format!("role {role:?} was deleted"),
                Remedy::Auth(AuthChange::RoleDelete { role }),
            );
            continue;
        };

        for Permission { kind, range } in auth::role(then, &role)?.unwrap_or_default().permissions {
            let what =
                format!("role {role:?} lost a permission for \"{}\"", range.key.escape_ascii());
            let role = role.clone();
            let change = match new.permissions.iter().find(|new| new.range == range) {
                Some(new) if new.kind == kind || new.kind == PermissionKind::ReadWrite => continue,
                Some(new) if kind == PermissionKind::ReadWrite => {
                    AuthChange::RoleGrant { role, permission: new.clone() }
                }
                _ => AuthChange::RoleRevoke { role, range },
            };
            found(what, Remedy::Auth(change));
        }
    }
    Ok(())
}
