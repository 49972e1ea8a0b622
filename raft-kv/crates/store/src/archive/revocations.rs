//! The access that a state grants and a later state of the same cluster has taken away.
//!
//! No right is taken from the later state, because a restore may be meant to get rid of what an
//! attacker has added. Only the key of a renewed certificate is, since its node has no other one.
//! An attacker may have renewed it, so each such node is named.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    AuthChange, CertifiedNode, NodeId, Permission, PermissionKind, SealedSecret, TrustState,
};

use crate::apply::batch::ApplyBatch;
use crate::apply::error::split_rejection;
use crate::auth::UserRecord;
use crate::tables::{StateView, Table};
use crate::{auth, mutation, trust};

/// Something that was revoked after the time of a state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaterRevocation {
    /// What happened, for the operator.
    pub what: String,
    remedy: Remedy,
}

/// How a revocation is repeated in the earlier state.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Remedy {
    RemoveNode(NodeId),
    /// The later record of a node that has renewed its certificate, or has first used its newest
    /// one.
    KeepRenewal {
        node: Box<CertifiedNode>,
        has_new_key: bool,
    },
    RemoveToken(String),
    RemovePassword(String),
    Auth(AuthChange),
    /// It needs a secret of the later state.
    Impossible,
}

impl LaterRevocation {
    /// Stands for those that are unknown, because a backup can't be read.
    pub fn unreadable(why: &str) -> Self {
        Self::unknown(format!("there may be others that can't be read ({why})"))
    }

    /// Stands for those that no backup has. `what` says why there are some.
    pub fn unknown(what: String) -> Self {
        Self { what, remedy: Remedy::Impossible }
    }

    /// The node whose access it concerns, if any.
    pub fn node(&self) -> Option<NodeId> {
        match &self.remedy {
            Remedy::RemoveNode(id) => Some(*id),
            Remedy::KeepRenewal { node, .. } => Some(node.id),
            _ => None,
        }
    }

    /// What the operator is told if it is kept.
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

    /// Repeats it. Returns whether that is possible.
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

/// What a cluster that is restored from `then` would accept again although `later` does not, in the
/// order in which it can be [kept](super::Replay::keep). A cluster that is restored without its
/// secrets accepts no certificate, token or password of the old one anyway.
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

fn keys(then: &dyn StateView, later: &dyn StateView, found: Found) -> Result<(), StorageFailure> {
    let old = trust::trusted(then)?;
    let new = trust::trusted(later)?;
    let stays = |state: &TrustState, digest| {
        let is_stolen = state.rotation_requested
            || state.rotation.as_ref().is_some_and(|it| it.stolen && it.target != digest);
        !is_stolen && state.roots.iter().any(|root| root.digest == digest)
    };
    for digest in old.roots.iter().map(|root| root.digest) {
        // A rotation because of a key compromise that has begun continues in the restored cluster.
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

/// Members and their tokens are left out, because every restore removes them.
fn nodes_and_tokens(
    then: &dyn StateView,
    later: &dyn StateView,
    found: Found,
) -> Result<(), StorageFailure> {
    let certificate = |node: &CertifiedNode| (node.key, node.is_unconfirmed());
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
                false => format!("the previous certificate of {label} became invalid"),
            };
            found(what, Remedy::KeepRenewal { node: Box::new(new), has_new_key });
        }
    }
    let tokens = trust::tokens(then)?.into_iter();
    for (id, old) in tokens.filter(|(_, token)| !token.role.is_member() && token.uses != Some(0)) {
        // A rotation of the data keys changes the sealed form of the same secret.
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
    for role in auth::names(then, false)? {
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
