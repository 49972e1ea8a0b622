//! What a caller may do, and everything that requires a permission.
//!
//! The matches over commands and operations are exhaustive, so a new one does not compile until its
//! permission is defined here.

use std::cell::RefCell;
use std::collections::BTreeSet;

use raft_kv_types::error::{AuthRejection, Rejection, StorageFailure};
use raft_kv_types::{
    Caller, DeleteRequest, KeyRange, LeaseId, Permission, PermissionKind, PointChange, PutRequest,
    Txn, TxnOp, UndoRequest, point_range,
};

use super::key_range_set::KeyRangeSet;
use super::records::{ROOT, role, status, user};
use super::reserved_keys::{holds_reserved, removes_reserved};
use crate::apply::error::ApplyError;
use crate::command::Command;
use crate::history::points;
use crate::lease;
use crate::limits::ORCHESTRATION_PREFIX;
use crate::tables::StateView;

/// An operation that requires a permission.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AccessRequest<'a> {
    /// Allowed without a user name.
    Open,
    /// Allowed for every user.
    Named,
    /// Administering the cluster: its members, nodes, tokens, certificates, users, alarms, quota
    /// and backups. Allowed for members and certificates of administrators, and for
    /// root while authentication is enabled.
    Admin,
    /// Changing the tasks and the state of an orchestrator, which workers execute.
    Orchestration,
    /// Executing a command.
    Command(&'a Command),
    /// Reading and writing all keys.
    Everything,
    /// Reading a range of keys.
    Range(&'a KeyRange),
    /// Reading keys in a transaction.
    ReadTxn(&'a Txn),
    /// Watching keys, including their previous values.
    Watch(&'a KeyRange),
    /// Listing the keys that are attached to a lease.
    LeaseKeys(LeaseId),
    /// Renewing a lease, which keeps its keys.
    LeaseRenewal(LeaseId),
    /// Listing all leases.
    Leases,
    /// Reading a user's roles. Allowed for that user and for root.
    User(&'a str),
    /// Reading a role's permissions. Allowed for users with that role and for root.
    Role(&'a str),
}

impl AccessRequest<'_> {
    /// Whether this is more than using keys, leases and watches. While authentication is disabled,
    /// a client's certificate does not allow it.
    pub fn is_privileged(&self) -> bool {
        match self {
            Self::Admin | Self::Orchestration | Self::User(_) | Self::Role(_) => true,
            Self::Command(command) => command.rules().is_administrative,
            Self::Open
            | Self::Named
            | Self::Everything
            | Self::Range(_)
            | Self::ReadTxn(_)
            | Self::Watch(_)
            | Self::LeaseKeys(_)
            | Self::LeaseRenewal(_)
            | Self::Leases => false,
        }
    }
}

/// The permissions of a caller, at one revision of users and roles.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Authorizer {
    revision: u64,
    access: Access,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Access {
    /// Permissions are not checked: the caller is a member or an administrator.
    Unchecked,
    /// Everything that is not [privileged](AccessRequest::is_privileged), because authentication is
    /// disabled. Tasks and state are protected.
    Disabled,
    /// Like `Disabled`, but with access to tasks and state.
    Orchestrator,
    /// All permissions.
    Root,
    /// No permissions, because the request names no user.
    NoUser,
    /// No permissions, because the user does not exist.
    UnknownUser,
    /// The combined permissions of the user's roles.
    User { name: String, roles: Vec<String>, read: KeyRangeSet, write: KeyRangeSet },
}

fn denied<T>() -> Result<T, ApplyError> {
    Err(Rejection::Auth(AuthRejection::Denied).into())
}

impl Authorizer {
    /// Returns the permissions of a caller, according to the users and roles in `view`.
    ///
    /// # Errors
    /// [`AuthRejection::OldRevision`] if users or roles have changed since the caller was
    /// authenticated.
    pub fn of(view: &dyn StateView, caller: &Caller) -> Result<Self, ApplyError> {
        let status = status(view)?;
        let revision = status.revision;
        let access = match caller {
            Caller::Internal | Caller::Administrator => Access::Unchecked,
            Caller::Orchestrator if !status.enabled => Access::Orchestrator,
            Caller::EtcdClient if !status.enabled => Access::Root,
            _ if !status.enabled => Access::Disabled,
            Caller::Anonymous | Caller::Orchestrator | Caller::EtcdClient => Access::NoUser,
            // Tokens are resolved when a request is received, so none should arrive here.
            Caller::Bearer { .. } => {
                return Err(Rejection::Auth(AuthRejection::InvalidToken).into());
            }
            Caller::User { revision: checked, .. } if *checked != revision => {
                return Err(Rejection::Auth(AuthRejection::OldRevision).into());
            }
            Caller::User { name, .. } => access(view, name)?,
        };
        Ok(Self { revision, access })
    }

    /// Whether the caller is a member, an administrator or root.
    pub fn is_administrator(&self) -> bool {
        matches!(self.access, Access::Unchecked | Access::Root)
    }

    /// Whether [`MAX_CLIENT_CHANGED_KEYS`](crate::limits::MAX_CLIENT_CHANGED_KEYS) applies to all
    /// requests of the caller: authentication is enabled, and it is not an administrator.
    pub fn is_limited(&self) -> bool {
        !self.is_administrator() && !matches!(self.access, Access::Disabled | Access::Orchestrator)
    }

    /// Returns whether permissions are checked and were computed at a revision other than
    /// `revision`.
    pub fn has_other_revision(&self, revision: u64) -> bool {
        !matches!(self.access, Access::Unchecked | Access::Disabled | Access::Orchestrator)
            && self.revision != revision
    }

    /// Rejects an operation that the caller may not perform. Leases are looked up in `view`.
    pub fn check(&self, view: &dyn StateView, operation: &AccessRequest) -> Result<(), ApplyError> {
        let user = match &self.access {
            _ if *operation == AccessRequest::Open => return Ok(()),
            Access::Orchestrator if *operation == AccessRequest::Orchestration => return Ok(()),
            Access::Disabled | Access::Orchestrator if operation.is_privileged() => {
                return Err(Rejection::Auth(match operation {
                    AccessRequest::Orchestration => AuthRejection::NotOrchestrator,
                    _ => AuthRejection::NotAdministrator,
                })
                .into());
            }
            Access::Orchestrator => return check_new_point(view, operation),
            Access::Disabled => {
                let covers_reserved = match operation {
                    AccessRequest::Command(command) => removes_reserved(view, command)?,
                    // Renewing a worker's lease would keep a dead worker marked as ready.
                    AccessRequest::LeaseRenewal(id) => holds_reserved(view, *id)?,
                    _ => false,
                };
                if covers_reserved {
                    return Err(Rejection::Auth(AuthRejection::ReservedKeys).into());
                }
                return check_new_point(view, operation);
            }
            Access::Unchecked | Access::Root => return Ok(()),
            Access::NoUser => return Err(Rejection::Auth(AuthRejection::NoUser).into()),
            Access::UnknownUser => return denied(),
            Access::User { name, roles, read, write } => {
                UserAccess { view, name, roles, read, write, writable_leases: RefCell::default() }
            }
        };

        if user.all(operation)? { check_new_point(view, operation) } else { denied() }
    }
}

/// Enforces the clients' limit on rollback points, which reserves some points for administrators
/// and schedules.
fn check_new_point(view: &dyn StateView, operation: &AccessRequest) -> Result<(), ApplyError> {
    match operation {
        AccessRequest::Command(Command::Point(PointChange::Create { name, .. })) => {
            points::check_client_limit(view, name)
        }
        _ => Ok(()),
    }
}

/// Combines the permissions of all of a user's roles.
fn access(view: &dyn StateView, name: &str) -> Result<Access, StorageFailure> {
    let Some(user) = user(view, name)? else { return Ok(Access::UnknownUser) };
    if user.is_root() {
        return Ok(Access::Root);
    }

    let mut permissions: Vec<Permission> = Vec::new();
    for name in user.roles.iter().filter(|name| *name != ROOT) {
        permissions.extend(role(view, name)?.unwrap_or_default().permissions);
    }

    let kinds = |wanted: PermissionKind| {
        let fits = move |permission: &&Permission| {
            permission.kind == wanted || permission.kind == PermissionKind::ReadWrite
        };
        KeyRangeSet::of(permissions.iter().filter(fits).map(|permission| &permission.range))
    };
    let read = kinds(PermissionKind::Read);
    let write = kinds(PermissionKind::Write);
    Ok(Access::User { name: name.to_owned(), roles: user.roles, read, write })
}

/// The permissions of a user, with the state that they are checked against.
struct UserAccess<'a> {
    view: &'a dyn StateView,
    name: &'a str,
    roles: &'a [String],
    read: &'a KeyRangeSet,
    write: &'a KeyRangeSet,
    /// The leases to which the user is known to be allowed to attach keys. This is cached because
    /// searching a lease's keys can be slow, and a transaction can name the same lease many times.
    writable_leases: RefCell<BTreeSet<LeaseId>>,
}

impl UserAccess<'_> {
    fn all(&self, operation: &AccessRequest) -> Result<bool, StorageFailure> {
        Ok(match operation {
            AccessRequest::Open | AccessRequest::Named => true,
            AccessRequest::Admin => false,
            AccessRequest::Orchestration => {
                self.write.cover(&KeyRange::prefix(ORCHESTRATION_PREFIX))
            }
            AccessRequest::Everything => self.everything(),
            AccessRequest::Command(command) => {
                !command.rules().is_administrative && self.command(command)?
            }
            AccessRequest::Range(range) | AccessRequest::Watch(range) => self.read.cover(range),
            AccessRequest::ReadTxn(request) => self.txn(request)?,
            AccessRequest::LeaseKeys(id) => {
                self.read.is_everything() || lease::lists_only(self.view, *id, self.read)?
            }
            AccessRequest::LeaseRenewal(id) => self.leased(*id, self.write)?,
            AccessRequest::Leases => self.all_leases()?,
            AccessRequest::User(name) => *name == self.name,
            AccessRequest::Role(name) => self.roles.iter().any(|role| role == name),
        })
    }

    fn command(&self, command: &Command) -> Result<bool, StorageFailure> {
        Ok(match command {
            Command::Put(request) => self.put(request)?,
            Command::Delete(request) => self.delete(request),
            Command::Txn(request) => self.txn(request)?,
            Command::Compact { .. } => self.everything(),
            Command::Point(PointChange::Rollback { prefix, .. }) => {
                let range = point_range(prefix.as_ref());
                self.read.cover(&range) && self.write.cover(&range)
            }
            // Keeping history affects all users, as compaction does.
            Command::Point(_) => self.everything(),
            // This must not depend on the keys of the revision, or a rejection would reveal them.
            Command::Undo { request: UndoRequest { range, .. }, .. } => {
                self.read.cover(range) && self.write.cover(range)
            }
            Command::LeaseRevoke { id } => self.leased(*id, self.write)?,
            Command::LeaseGrant { .. } | Command::Noop => true,
            _ => false,
        })
    }

    fn everything(&self) -> bool {
        self.read.is_everything() && self.write.is_everything()
    }

    /// Requires permission for every condition and for the operations of both branches, because it
    /// is not known in advance which one is executed.
    fn txn(&self, request: &Txn) -> Result<bool, StorageFailure> {
        if !request.compares.iter().all(|compare| self.read.cover(&compare.range)) {
            return Ok(false);
        }

        for op in request.success.iter().chain(&request.failure) {
            let is_allowed = match op {
                TxnOp::Range(request) => self.read.cover(&request.range),
                TxnOp::Put(request) => self.put(request)?,
                TxnOp::Delete(request) => self.delete(request),
                TxnOp::Txn(nested) => self.txn(nested)?,
            };
            if !is_allowed {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A key may only be attached to a lease that the caller could also revoke, because the key is
    /// deleted when the lease expires. This requires write permission for all of the lease's keys.
    fn put(&self, request: &PutRequest) -> Result<bool, StorageFailure> {
        let key = KeyRange::key(request.key.clone());
        if !self.write.cover(&key) || (request.prev_kv && !self.read.cover(&key)) {
            return Ok(false);
        }

        if request.lease == 0 || self.writable_leases.borrow().contains(&request.lease) {
            return Ok(true);
        }

        let is_allowed = self.leased(request.lease, self.write)?;
        if is_allowed {
            self.writable_leases.borrow_mut().insert(request.lease);
        }
        Ok(is_allowed)
    }

    fn delete(&self, request: &DeleteRequest) -> bool {
        self.write.cover(&request.range) && (!request.prev_kv || self.read.cover(&request.range))
    }

    /// Whether `ranges` contains all keys that are attached to the lease.
    fn leased(&self, id: LeaseId, ranges: &KeyRangeSet) -> Result<bool, StorageFailure> {
        Ok(ranges.is_everything() || lease::is_within(self.view, id, ranges)?)
    }

    /// As in etcd, listing all leases requires read permission for the keys of every lease.
    fn all_leases(&self) -> Result<bool, StorageFailure> {
        if self.read.is_everything() {
            return Ok(true);
        }
        for (id, _) in lease::all(self.view)? {
            if !self.leased(id, self.read)? {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
