//! Identifies callers, and checks their permissions when a request arrives and when it is applied.

use std::rc::Rc;

use raft_kv_types::error::{AuthRejection, Rejection, StorageFailure};
use raft_kv_types::{Caller, IssuedFor};

use super::authorizer::{AccessRequest, Authorizer};
use super::records::{UserRecord, status, user};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::command::Command;
use crate::tables::StateView;

/// Checks whether `caller` may perform `operation`, according to the users and roles in `view`.
pub fn authorize(
    view: &dyn StateView,
    caller: &Caller,
    operation: &AccessRequest,
) -> StateResult<()> {
    if caller.is_unrestricted() || *operation == AccessRequest::Open {
        return Ok(Ok(()));
    }
    split_rejection((|| Authorizer::of(view, caller)?.check(view, operation))())
}

/// Like [`authorize`], for a caller that was authenticated earlier. It uses the current users and
/// roles, which may have changed since then.
pub fn still_authorized(
    view: &dyn StateView,
    caller: &Caller,
    operation: &AccessRequest,
) -> StateResult<()> {
    authorize(view, &refreshed(view, caller)?, operation)
}

/// [`Authorizer::is_limited`], according to the current users and roles.
pub fn is_limited(view: &dyn StateView, caller: &Caller) -> Result<bool, StorageFailure> {
    let authorizer = split_rejection(Authorizer::of(view, &refreshed(view, caller)?))?;
    Ok(authorizer.is_ok_and(|authorizer| authorizer.is_limited()))
}

/// Returns the caller with the current revision of users and roles. However, if there has been a
/// purge, or if the name now belongs to a different user, the caller keeps its old revision and is
/// therefore rejected.
pub fn refreshed(view: &dyn StateView, caller: &Caller) -> Result<Caller, StorageFailure> {
    let Caller::User { name, revision } = caller else { return Ok(caller.clone()) };
    let status = status(view)?;
    if status.purged > *revision || user(view, name)?.is_some_and(|user| user.created > *revision) {
        return Ok(caller.clone());
    }
    Ok(Caller::User { name: name.clone(), revision: status.revision })
}

/// Returns the caller for a certificate that was issued to the user `name`, who was added at the
/// revision `created`. If that user has been deleted, the caller is anonymous, even if a new user
/// has the same name.
pub fn certificate_user(
    view: &dyn StateView,
    name: &str,
    created: u64,
) -> Result<Caller, StorageFailure> {
    let status = status(view)?;
    let is_same = |user: UserRecord| user.created == created;
    if status.enabled && user(view, name)?.is_some_and(is_same) {
        return Ok(Caller::User { name: name.to_owned(), revision: status.revision });
    }
    Ok(Caller::Anonymous)
}

/// Returns the caller for the common name in a client-CA certificate. Programs that issue such
/// certificates must not be able to make themselves administrators, so users with the root role
/// must log in instead.
pub fn named_user(view: &dyn StateView, name: &str) -> Result<Caller, StorageFailure> {
    let status = status(view)?;
    let is_root = user(view, name)?.is_some_and(|user| user.is_root());
    if !status.enabled || name.is_empty() || is_root {
        return Ok(Caller::Anonymous);
    }
    Ok(Caller::User { name: name.to_owned(), revision: status.revision })
}

/// Returns whether a certificate with these rights belongs to an administrator, or to a user with
/// the root role.
pub fn administers(view: &dyn StateView, issued_for: &IssuedFor) -> Result<bool, StorageFailure> {
    Ok(match issued_for {
        IssuedFor::Anyone | IssuedFor::Orchestrator => false,
        IssuedFor::Administrator => true,
        IssuedFor::User { name, created } => {
            user(view, name)?.is_some_and(|user| user.created == *created && user.is_root())
        }
    })
}

/// Resolves the rights that are requested for a certificate. If they name a user, that user must
/// exist.
pub fn issued_for(view: &dyn StateView, requested: IssuedFor) -> StateResult<IssuedFor> {
    let IssuedFor::User { name, .. } = requested else { return Ok(Ok(requested)) };
    Ok(match user(view, &name)? {
        Some(UserRecord { created, .. }) => Ok(IssuedFor::User { name, created }),
        None => Err(Rejection::ObjectNotFound { what: format!("user {name:?}; add it first") }),
    })
}

/// Rejects a command if its caller may not execute it at this position in the log. Sets
/// `is_limited`.
pub fn admit(batch: &mut ApplyBatch, caller: &Caller, command: &Command) -> Result<(), ApplyError> {
    batch.command.is_limited = false;
    if caller.is_unrestricted() {
        return Ok(());
    }

    let (name, checked) = match caller {
        Caller::User { name, revision } => (Some(name.clone()), Some(*revision)),
        Caller::Internal
        | Caller::Administrator
        | Caller::Orchestrator
        | Caller::EtcdClient
        | Caller::Anonymous
        | Caller::Bearer { .. } => (None, None),
    };

    let authorizer = match batch.cache.authorizers.get(&name) {
        // These callers have no name either, but their permissions differ from the anonymous
        // callers who share the cache entry.
        _ if matches!(caller, Caller::Orchestrator | Caller::EtcdClient) => {
            Rc::new(Authorizer::of(batch.view(), caller)?)
        }
        Some(authorizer) => authorizer.clone(),
        None => {
            let authorizer = Rc::new(Authorizer::of(batch.view(), caller)?);
            batch.cache.authorizers.insert(name, authorizer.clone());
            authorizer
        }
    };

    // The cached permissions belong to one revision, but each command was authenticated at its own
    // revision.
    if checked.is_some_and(|checked| authorizer.has_other_revision(checked)) {
        return Err(Rejection::Auth(AuthRejection::OldRevision).into());
    }

    batch.command.is_limited = authorizer.is_limited();
    authorizer.check(batch.view(), &AccessRequest::Command(command))
}
