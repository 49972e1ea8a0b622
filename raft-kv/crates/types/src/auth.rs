//! Users, roles and permissions as in etcd v3, and the caller of a request.

use crate::{KeyRange, NodeId, PasswordHash, SealedSecret, wire_enum, wire_report, wire_struct};

/// The caller of a request, as seen by the permissions of the store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum Caller {
    /// The process that runs the member, or another member. Permissions are not checked.
    #[default]
    Internal,
    /// An external client that named no user. While authentication is disabled, it may use all
    /// keys, leases and watches, but not administer the cluster. While it is enabled, it may do
    /// almost nothing.
    Anonymous,
    /// A user, authenticated by a token or a certificate.
    User {
        /// The user's name.
        name: String,
        /// The revision of users and roles that the caller was checked against. If they changed
        /// before the command is applied, the command is rejected and must be sent again.
        revision: u64,
    },
    /// A user whose token was issued for newer users and roles than this member has applied. The
    /// token is checked once the member has caught up. Never written to the log.
    Bearer {
        /// The token.
        token: String,
    },
    /// An external client with an administrator's certificate. Permissions are not checked.
    Administrator,
    /// Like [`Anonymous`](Self::Anonymous), except that it may also change tasks and state while
    /// authentication is disabled.
    Orchestrator,
    /// A client that has the same rights as in etcd, and that named no user. While authentication
    /// is disabled, it may do everything. Unlike an administrator, it is checked again when its
    /// command is applied.
    EtcdClient,
}
wire_enum!(Caller {
    1 => Internal,
    2 => Anonymous,
    3 => User { name, revision },
    4 => Bearer { token },
    5 => Administrator,
    6 => Orchestrator,
    7 => EtcdClient,
});

impl Caller {
    /// Whether the caller has all permissions, regardless of users and roles.
    pub fn is_unrestricted(&self) -> bool {
        matches!(self, Self::Internal | Self::Administrator)
    }
}

/// The kind of access that a permission allows.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum PermissionKind {
    /// Reading.
    #[default]
    Read,
    /// Writing.
    Write,
    /// Reading and writing.
    ReadWrite,
}
wire_enum!(PermissionKind { 0 => Read, 1 => Write, 2 => ReadWrite });

/// One permission of a role.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Permission {
    /// The kind of access that the permission allows.
    pub kind: PermissionKind,
    /// The keys that it covers.
    pub range: KeyRange,
}
wire_struct!(Permission { kind, range });

/// A change of users, roles or permissions, or enabling or disabling authentication.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthChange {
    /// Enables authentication; see [`enable`](Self::enable).
    Enable {
        /// A random key that signs tokens. The member that receives the request sets it.
        token_key: SealedSecret,
    },
    /// Disables authentication: every client with a certificate may use all keys, leases and
    /// watches.
    Disable,
    /// Adds a user.
    UserAdd {
        /// The name; not empty.
        name: String,
        /// The bcrypt hash of the password. `None` for a user that authenticates only by
        /// certificate.
        password: Option<PasswordHash>,
    },
    /// Deletes a user.
    UserDelete {
        /// The user's name.
        name: String,
    },
    /// Changes a user's password and invalidates the user's tokens.
    UserPassword {
        /// The user's name.
        name: String,
        /// The bcrypt hash of the new password, or `None` to remove the password.
        password: Option<PasswordHash>,
    },
    /// Grants a role to a user.
    UserGrant {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Revokes a role from a user.
    UserRevoke {
        /// The user.
        name: String,
        /// The role.
        role: String,
    },
    /// Adds a role.
    RoleAdd {
        /// The name; not empty.
        role: String,
    },
    /// Deletes a role and revokes it from all users.
    RoleDelete {
        /// The role's name.
        role: String,
    },
    /// Grants a permission to a role, or changes the permission that the role has on exactly this
    /// range.
    RoleGrant {
        /// The role.
        role: String,
        /// The permission.
        permission: Permission,
    },
    /// Revokes the permission on exactly this range from a role.
    RoleRevoke {
        /// The role.
        role: String,
        /// The range.
        range: KeyRange,
    },
}
wire_enum!(AuthChange {
    1 => Enable { token_key },
    2 => Disable,
    3 => UserAdd { name, password },
    4 => UserDelete { name },
    5 => UserPassword { name, password },
    6 => UserGrant { name, role },
    7 => UserRevoke { name, role },
    8 => RoleAdd { role },
    9 => RoleDelete { role },
    10 => RoleGrant { role, permission },
    11 => RoleRevoke { role, range },
});

impl AuthChange {
    /// Enables authentication. The user `root` with the role `root` must exist.
    pub fn enable() -> Self {
        Self::Enable { token_key: SealedSecret::default() }
    }
}

/// A query about users and roles.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthQuery {
    /// Whether authentication is enabled.
    Status,
    /// The roles of a user.
    User(String),
    /// The names of all users.
    Users,
    /// The permissions of a role.
    Role(String),
    /// The names of all roles.
    Roles,
}
wire_enum!(AuthQuery { 1 => Status, 2 => User(name), 3 => Users, 4 => Role(role), 5 => Roles });

/// The response to an [`AuthQuery`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AuthQueryResponse {
    /// The state of authentication.
    Status {
        /// Whether authentication is enabled.
        enabled: bool,
        /// Increases with each change of users and roles.
        revision: u64,
    },
    /// Names of roles or users, in ascending order.
    Names(Vec<String>),
    /// The permissions of a role, ordered by range.
    Permissions(Vec<Permission>),
}
wire_enum!(AuthQueryResponse {
    1 => Status { enabled, revision },
    2 => Names(names),
    3 => Permissions(permissions),
});

/// A problem of a member that the whole cluster knows about.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum AlarmKind {
    /// Activated by an operator, as in etcd. Writes that need space are rejected until an operator
    /// deactivates it.
    NoSpace,
    /// The member's state differs from the other members' state.
    Corrupt,
    /// The member's disk is nearly full. This alarm is activated and deactivated automatically. If
    /// the member is a voter, writes that need space are rejected.
    DiskLow,
}
wire_enum!(AlarmKind { 1 => NoSpace, 2 => Corrupt, 3 => DiskLow });

/// Activates, deactivates or lists alarms.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AlarmRequest {
    /// Lists the active alarms, optionally of one kind.
    List(Option<AlarmKind>),
    /// Activates an alarm for a member.
    Activate(NodeId, AlarmKind),
    /// Deactivates an alarm of a member.
    Deactivate(NodeId, AlarmKind),
}
wire_enum!(AlarmRequest {
    1 => List(kind),
    2 => Activate(node, kind),
    3 => Deactivate(node, kind),
});

/// A checksum over the keys of one member. Members with the same revision have the same checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StateHash {
    /// The CRC-32C checksum.
    pub hash: u32,
    /// The newest revision that the checksum covers.
    pub revision: i64,
    /// The oldest readable revision, or -1 before the first compaction.
    pub compacted: i64,
}
wire_report!(StateHash { hash, revision, compacted });
