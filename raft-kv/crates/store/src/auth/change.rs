//! Changes of users, roles and permissions, and enabling and disabling authentication, with the
//! rules of etcd.
//!
//! While authentication is enabled, the user `root` keeps its role, so nobody is locked out. A
//! change without effect does not increase the revision of users and roles.

use std::collections::BTreeMap;

use raft_kv_types::error::{AuthRejection, Rejection};
use raft_kv_types::validate::range_len;
use raft_kv_types::{AuthChange, KeyRange, PasswordHash, Permission, PurgeReport, SealedSecret};

use super::records::{
    AuthStatus, ROOT, RoleRecord, UserRecord, role, role_key, status, status_key, user, user_key,
    users,
};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::limits::{
    MAX_AUTH_NAME_BYTES, MAX_ROLE_BYTES, MAX_ROLES, MAX_SECRET_BYTES, MAX_USER_PERMISSION_BYTES,
    MAX_USERS, PERMISSION_BYTES,
};
use crate::tables::Table;
use crate::trust::check_key;

/// Maximum number of roles of one user.
const MAX_USER_ROLES: usize = 256;
/// Maximum number of permissions of one role.
const MAX_ROLE_PERMISSIONS: usize = 1024;

/// Whether the change had an effect.
type ChangeResult = Result<bool, ApplyError>;

fn rejected<T>(why: AuthRejection) -> Result<T, ApplyError> {
    Err(Rejection::Auth(why).into())
}

/// Rejects a change with invalid values. Does not depend on the existing users and roles.
pub fn validate(change: &AuthChange) -> Result<(), Rejection> {
    let names: &[&String] = match change {
        AuthChange::Enable { token_key } => {
            check_sealed("token key", token_key)?;
            &[]
        }
        AuthChange::Disable => &[],
        AuthChange::UserAdd { name, password } | AuthChange::UserPassword { name, password } => {
            password.as_ref().map_or(Ok(()), check_password)?;
            &[name]
        }
        AuthChange::UserDelete { name } => &[name],
        AuthChange::UserGrant { name, role } | AuthChange::UserRevoke { name, role } => {
            &[name, role]
        }
        AuthChange::RoleAdd { role } | AuthChange::RoleDelete { role } => &[role],
        AuthChange::RoleGrant { role, permission } => {
            check_range(&permission.range)?;
            &[role]
        }
        AuthChange::RoleRevoke { role, range } => {
            range_len(range)?;
            &[role]
        }
    };

    match names.iter().find(|name| name.len() > MAX_AUTH_NAME_BYTES) {
        Some(name) => {
            let why = format!("it has {} bytes, the limit is {MAX_AUTH_NAME_BYTES}", name.len());
            Err(Rejection::invalid("name", why))
        }
        None => Ok(()),
    }
}

/// The log may only contain sealed secrets.
fn check_sealed(field: &str, secret: &SealedSecret) -> Result<(), Rejection> {
    if secret.key().is_none() || secret.0.len() > MAX_SECRET_BYTES {
        return Err(Rejection::invalid(
            field,
            "it is not sealed; send it to a member, which seals it",
        ));
    }
    Ok(())
}

fn check_password(hash: &PasswordHash) -> Result<(), Rejection> {
    match hash {
        PasswordHash::Sealed(hash) => check_sealed("password's hash", hash),
        PasswordHash::Clear(_) => check_sealed("password's hash", &SealedSecret::default()),
    }
}

/// Returns a password hash in its stored form. A hash that is sealed with a retired data key is
/// rejected, because no member could decrypt it.
fn stored(
    batch: &ApplyBatch,
    password: &Option<PasswordHash>,
) -> Result<Option<SealedSecret>, ApplyError> {
    match password {
        None => Ok(None),
        Some(PasswordHash::Sealed(hash)) => {
            check_key(batch, hash)?;
            Ok(Some(hash.clone()))
        }
        // Validation rejects this before it is proposed. If the log contains one anyway, storing it
        // does no further harm.
        Some(PasswordHash::Clear(hash)) => Ok(Some(SealedSecret(hash.clone().into()))),
    }
}

/// A permission must cover at least one key.
fn check_range(range: &KeyRange) -> Result<(), Rejection> {
    range_len(range)?;
    let open = range.is_single() || range.end.as_ref() == b"\0";
    if range.key.is_empty() || !(open || range.key < range.end) {
        return Err(Rejection::Auth(AuthRejection::InvalidAuthManagement));
    }
    Ok(())
}

/// Applies a change.
pub fn change(batch: &mut ApplyBatch, change: &AuthChange) -> Result<CommandResponse, ApplyError> {
    let mut status = status(batch.view())?;
    let changed = match change {
        AuthChange::Enable { token_key } => enable(batch, &mut status, token_key)?,
        AuthChange::Disable => std::mem::take(&mut status.enabled),
        AuthChange::UserAdd { name, password } => user_add(batch, &mut status, name, password)?,
        AuthChange::UserDelete { name } => user_delete(batch, &mut status, name)?,
        AuthChange::UserPassword { name, password } => {
            user_password(batch, &status, name, password)?
        }
        AuthChange::UserGrant { name, role } => user_grant(batch, name, role)?,
        AuthChange::UserRevoke { name, role } => user_revoke(batch, &status, name, role)?,
        AuthChange::RoleAdd { role } => role_add(batch, &mut status, role)?,
        AuthChange::RoleDelete { role } => role_delete(batch, &mut status, role)?,
        AuthChange::RoleGrant { role, permission } => role_grant(batch, role, permission)?,
        AuthChange::RoleRevoke { role, range } => role_revoke(batch, role, range)?,
    };
    if changed {
        advance(batch, status);
    }
    Ok(CommandResponse::Done)
}

/// Deletes the users and passwords that a purge has listed, and invalidates all logins.
pub(crate) fn purge(batch: &mut ApplyBatch, report: &PurgeReport) -> Result<(), ApplyError> {
    let mut status = status(batch.view())?;
    for name in &report.deleted_users {
        user_delete(batch, &mut status, name)?;
    }

    for name in &report.disabled_passwords {
        let record = existing_user(batch, name)?.without_password();
        batch.overlay.put(Table::Trust, user_key(name), &record);
    }

    // Leave the token key empty, because a new key would have to be sealed with a data key that the
    // attacker has.
    status.token_key = SealedSecret::default();
    status.purged = status.revision + 1;
    advance(batch, status);
    Ok(())
}

/// Stores the status with the next revision.
fn advance(batch: &mut ApplyBatch, mut status: AuthStatus) {
    status.revision += 1;
    batch.overlay.put(Table::Trust, status_key(), &status);
    batch.cache.authorizers.clear();
    batch.output.auth_changed = Some(status.revision);
}

/// The time of the current entry.
fn now(batch: &ApplyBatch) -> i64 {
    batch.entry.authors.time().unwrap_or_default()
}

fn enable(batch: &ApplyBatch, status: &mut AuthStatus, token_key: &SealedSecret) -> ChangeResult {
    if status.enabled {
        return Ok(false);
    }
    match user(batch.view(), ROOT)? {
        None => return rejected(AuthRejection::RootMissing),
        Some(root) if !root.is_root() => return rejected(AuthRejection::RootRoleMissing),
        Some(_) => {}
    }

    check_key(batch, token_key)?;
    status.enabled = true;
    status.token_key = token_key.clone();
    Ok(true)
}

fn full(what: &str, max: u64) -> ApplyError {
    Rejection::invalid(what, format!("there are already {max}, which is the limit")).into()
}

fn user_add(
    batch: &mut ApplyBatch,
    status: &mut AuthStatus,
    name: &str,
    password: &Option<PasswordHash>,
) -> ChangeResult {
    if name.is_empty() {
        return rejected(AuthRejection::UserEmpty);
    }
    if user(batch.view(), name)?.is_some() {
        return rejected(AuthRejection::UserExists);
    }
    if status.users >= MAX_USERS {
        return Err(full("users", MAX_USERS));
    }

    status.users += 1;
    let created = status.revision + 1;
    let password = stored(batch, password)?;
    let record = UserRecord {
        password,
        created,
        password_revision: created,
        roles: Vec::new(),
        added_at: now(batch),
        changed_at: now(batch),
    };
    batch.overlay.put(Table::Trust, user_key(name), &record);
    Ok(true)
}

fn user_delete(batch: &mut ApplyBatch, status: &mut AuthStatus, name: &str) -> ChangeResult {
    if status.enabled && name == ROOT {
        return rejected(AuthRejection::InvalidAuthManagement);
    }
    existing_user(batch, name)?;
    status.users = status.users.saturating_sub(1);
    batch.overlay.remove(Table::Trust, user_key(name));
    Ok(true)
}

/// Changes a user's password. A user without a password does not get one, because it authenticates
/// only by certificate.
fn user_password(
    batch: &mut ApplyBatch,
    status: &AuthStatus,
    name: &str,
    password: &Option<PasswordHash>,
) -> ChangeResult {
    let mut record = existing_user(batch, name)?;
    if record.password.is_some() {
        record.password = stored(batch, password)?;
    }
    record.password_revision = status.revision + 1;
    record.changed_at = now(batch);
    batch.overlay.put(Table::Trust, user_key(name), &record);
    Ok(true)
}

fn user_grant(batch: &mut ApplyBatch, name: &str, granted: &str) -> ChangeResult {
    let mut record = existing_user(batch, name)?;
    // The role `root` has all permissions even without a record.
    if granted != ROOT {
        existing_role(batch, granted)?;
    }

    let Err(at) = record.roles.binary_search_by(|role| role.as_str().cmp(granted)) else {
        return Ok(false);
    };
    if record.roles.len() >= MAX_USER_ROLES {
        return Err(full("the user's roles", MAX_USER_ROLES as u64));
    }

    record.roles.insert(at, granted.to_owned());
    RoleSizes::default().check_user(batch, name, &record.roles)?;

    record.changed_at = now(batch);
    batch.overlay.put(Table::Trust, user_key(name), &record);
    Ok(true)
}

fn user_revoke(
    batch: &mut ApplyBatch,
    status: &AuthStatus,
    name: &str,
    revoked: &str,
) -> ChangeResult {
    if status.enabled && name == ROOT && revoked == ROOT {
        return rejected(AuthRejection::InvalidAuthManagement);
    }

    let mut record = existing_user(batch, name)?;
    let Ok(at) = record.roles.binary_search_by(|role| role.as_str().cmp(revoked)) else {
        return rejected(AuthRejection::RoleNotGranted);
    };
    record.roles.remove(at);
    batch.overlay.put(Table::Trust, user_key(name), &record);
    Ok(true)
}

fn role_add(batch: &mut ApplyBatch, status: &mut AuthStatus, name: &str) -> ChangeResult {
    if name.is_empty() {
        return rejected(AuthRejection::RoleEmpty);
    }
    if role(batch.view(), name)?.is_some() {
        return rejected(AuthRejection::RoleExists);
    }
    if status.roles >= MAX_ROLES {
        return Err(full("roles", MAX_ROLES));
    }
    status.roles += 1;
    let record = RoleRecord { permissions: Vec::new(), changed_at: now(batch) };
    batch.overlay.put(Table::Trust, role_key(name), &record);
    Ok(true)
}

fn role_delete(batch: &mut ApplyBatch, status: &mut AuthStatus, name: &str) -> ChangeResult {
    if status.enabled && name == ROOT {
        return rejected(AuthRejection::InvalidAuthManagement);
    }
    existing_role(batch, name)?;

    for (user, mut record) in users(batch.view())? {
        if let Ok(at) = record.roles.binary_search_by(|role| role.as_str().cmp(name)) {
            record.roles.remove(at);
            batch.overlay.put(Table::Trust, user_key(&user), &record);
        }
    }

    status.roles = status.roles.saturating_sub(1);
    batch.overlay.remove(Table::Trust, role_key(name));
    Ok(true)
}

/// Searches a role's sorted permissions for `range`, like [`slice::binary_search`].
fn find_permission(record: &RoleRecord, range: &KeyRange) -> Result<usize, usize> {
    let order =
        |held: &Permission| held.range.key.cmp(&range.key).then(held.range.end.cmp(&range.end));
    record.permissions.binary_search_by(order)
}

fn role_grant(batch: &mut ApplyBatch, name: &str, permission: &Permission) -> ChangeResult {
    let mut record = existing_role(batch, name)?;
    match find_permission(&record, &permission.range) {
        Ok(at) if record.permissions[at] == *permission => return Ok(false),
        Ok(at) => record.permissions[at] = permission.clone(),
        Err(_) if record.permissions.len() >= MAX_ROLE_PERMISSIONS => {
            return Err(full("the role's permissions", MAX_ROLE_PERMISSIONS as u64));
        }
        Err(at) => record.permissions.insert(at, permission.clone()),
    }

    if record.key_bytes() > MAX_ROLE_BYTES {
        let why = format!("their keys would exceed {MAX_ROLE_BYTES} bytes; grant prefixes");
        return Err(Rejection::invalid("the role's permissions", why).into());
    }

    let mut sizes = RoleSizes(BTreeMap::from([(name.to_owned(), RoleSizes::of(&record))]));
    for (user, UserRecord { roles, .. }) in users(batch.view())? {
        if roles.iter().any(|role| role == name) {
            sizes.check_user(batch, &user, &roles)?;
        }
    }

    record.changed_at = now(batch);
    batch.overlay.put(Table::Trust, role_key(name), &record);
    Ok(true)
}

/// The sizes of the roles that were read so far, by name.
#[derive(Default)]
struct RoleSizes(BTreeMap<String, usize>);

impl RoleSizes {
    fn of(role: &RoleRecord) -> usize {
        role.key_bytes() + role.permissions.len() * PERMISSION_BYTES
    }

    /// Rejects roles whose combined size is too large, because each request from their user loads
    /// all of them.
    fn check_user(
        &mut self,
        batch: &ApplyBatch,
        user: &str,
        roles: &[String],
    ) -> Result<(), ApplyError> {
        let mut bytes = 0;
        for name in roles {
            if !self.0.contains_key(name) {
                let record = role(batch.view(), name)?.unwrap_or_default();
                self.0.insert(name.clone(), Self::of(&record));
            }
            bytes += self.0[name];
        }
        if bytes <= MAX_USER_PERMISSION_BYTES {
            return Ok(());
        }

        let why = format!(
            "the permissions of the user {user} would exceed {MAX_USER_PERMISSION_BYTES} bytes; \
             grant prefixes instead of single keys"
        );
        Err(Rejection::invalid("permissions", why).into())
    }
}

fn role_revoke(batch: &mut ApplyBatch, name: &str, range: &KeyRange) -> ChangeResult {
    let mut record = existing_role(batch, name)?;
    let Ok(at) = find_permission(&record, range) else {
        return rejected(AuthRejection::PermissionNotGranted);
    };
    record.permissions.remove(at);
    batch.overlay.put(Table::Trust, role_key(name), &record);
    Ok(true)
}

fn existing_user(batch: &ApplyBatch, name: &str) -> Result<UserRecord, ApplyError> {
    user(batch.view(), name)?.ok_or_else(|| Rejection::Auth(AuthRejection::UserNotFound).into())
}

fn existing_role(batch: &ApplyBatch, name: &str) -> Result<RoleRecord, ApplyError> {
    role(batch.view(), name)?.ok_or_else(|| Rejection::Auth(AuthRejection::RoleNotFound).into())
}
