//! The records of users, roles and the state of authentication. Each has its own key in the `Trust`
//! table. They are part of the state that members compare.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Permission, SealedSecret, wire_struct};

use crate::tables::format::{decode, load};
use crate::tables::{StateView, Table};

const STATUS: &[u8] = b"auth";
const USERS: &[u8] = b"user/";
/// The first key after all users.
const USERS_END: &[u8] = b"user0";
const ROLES: &[u8] = b"role/";
/// The first key after all roles.
const ROLES_END: &[u8] = b"role0";

/// The name of the user and of the role with all permissions.
pub const ROOT: &str = "root";

/// The state of authentication.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// Increases with each change of users and roles, and when authentication is enabled or
    /// disabled. Starts at 1.
    pub revision: u64,
    /// The secret key that signs users' tokens. It is replaced whenever authentication is enabled
    /// and whenever the data key is rotated. After a purge, it is empty until the next data key
    /// exists.
    pub token_key: SealedSecret,
    /// The revision of the last purge; 0 if there was none. Callers that were identified before it
    /// are invalid.
    pub purged: u64,
    /// The number of users.
    pub users: u64,
    /// The number of roles.
    pub roles: u64,
}
wire_struct!(AuthStatus { enabled, revision, token_key, purged, users, roles });

impl Default for AuthStatus {
    fn default() -> Self {
        Self {
            enabled: false,
            revision: 1,
            token_key: SealedSecret::default(),
            purged: 0,
            users: 0,
            roles: 0,
        }
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq)]
pub struct UserRecord {
    /// The sealed bcrypt hash of the password. `None` for a user that authenticates only by
    /// certificate, and empty if a restore or a purge has removed it.
    pub password: Option<SealedSecret>,
    /// The revision of users and roles at which the user was added. A user who is deleted and added
    /// again counts as a different user.
    pub created: u64,
    /// The revision of users and roles at which the password last changed. Older tokens are
    /// invalid.
    pub password_revision: u64,
    /// The names of the roles, in ascending order.
    pub roles: Vec<String>,
    /// When the user was added, in milliseconds since 1970.
    pub added_at: i64,
    /// When the user was added, or last received a password or a role.
    pub changed_at: i64,
}
wire_struct!(UserRecord { password, created, password_revision, roles, added_at, changed_at });

impl UserRecord {
    /// The hash that a login is checked against, if there is one.
    pub fn usable_password(&self) -> Option<SealedSecret> {
        self.password.clone().filter(|hash| !hash.0.is_empty())
    }

    /// Returns the record without its password. Logins fail until a new password is set.
    pub(crate) fn without_password(self) -> Self {
        Self { password: self.password.map(|_| SealedSecret::default()), ..self }
    }

    /// Whether the user has all permissions.
    pub fn is_root(&self) -> bool {
        self.roles.iter().any(|role| role == ROOT)
    }
}

/// A role.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct RoleRecord {
    /// The permissions, ordered by range. No range occurs twice.
    pub permissions: Vec<Permission>,
    /// When the role was added, or last got a permission, in milliseconds since 1970.
    pub changed_at: i64,
}
wire_struct!(RoleRecord { permissions, changed_at });

impl RoleRecord {
    /// The size of the keys in its permissions, in bytes.
    pub(crate) fn key_bytes(&self) -> usize {
        self.permissions.iter().map(|held| held.range.key.len() + held.range.end.len()).sum()
    }
}

/// The key of the state of authentication.
pub fn status_key() -> Bytes {
    Bytes::from_static(STATUS)
}

/// The key of a user.
pub fn user_key(name: &str) -> Bytes {
    [USERS, name.as_bytes()].concat().into()
}

/// The key of a role.
pub fn role_key(name: &str) -> Bytes {
    [ROLES, name.as_bytes()].concat().into()
}

/// Returns the state of authentication.
pub fn status(view: &dyn StateView) -> Result<AuthStatus, StorageFailure> {
    Ok(load(view, Table::Trust, STATUS)?.unwrap_or_default())
}

/// Returns the user with this name.
pub fn user(view: &dyn StateView, name: &str) -> Result<Option<UserRecord>, StorageFailure> {
    load(view, Table::Trust, &user_key(name))
}

/// Returns the role with this name.
pub fn role(view: &dyn StateView, name: &str) -> Result<Option<RoleRecord>, StorageFailure> {
    load(view, Table::Trust, &role_key(name))
}

/// Returns all users, ordered by name.
pub fn users(view: &dyn StateView) -> Result<Vec<(String, UserRecord)>, StorageFailure> {
    view.scan(Table::Trust, USERS, Some(USERS_END))
        .map(|pair| {
            let (key, value) = pair?;
            Ok((name_in(&key, USERS), decode(Table::Trust, value)?))
        })
        .collect()
}

/// Returns the names of all users, in ascending order.
pub fn user_names(view: &dyn StateView) -> Result<Vec<String>, StorageFailure> {
    names_between(view, USERS, USERS_END)
}

/// Returns the names of all roles, in ascending order.
pub fn role_names(view: &dyn StateView) -> Result<Vec<String>, StorageFailure> {
    names_between(view, ROLES, ROLES_END)
}

fn names_between(
    view: &dyn StateView,
    from: &[u8],
    to: &[u8],
) -> Result<Vec<String>, StorageFailure> {
    view.scan(Table::Trust, from, Some(to)).map(|pair| Ok(name_in(&pair?.0, from))).collect()
}

/// Names are valid UTF-8, so the conversion loses nothing.
fn name_in(key: &Bytes, prefix: &[u8]) -> String {
    String::from_utf8_lossy(&key[prefix.len()..]).into_owned()
}
