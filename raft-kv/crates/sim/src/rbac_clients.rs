//! Clients that send requests as users, and an administrator who changes roles and permissions at
//! the same time.
//!
//! No request is rejected before it reaches the log. `checks/permissions` checks the outcomes.

use std::time::Duration;

use raft_kv_engine::request::NodeRequest;
use raft_kv_store::auth::AuthStatus;
use raft_kv_store::{Command, auth};
use raft_kv_types::{AuthChange, Caller, KeyRange, Permission, PermissionKind, SealedSecret};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::cluster::Cluster;
use crate::scheduler::stream;
use crate::{HostId, KEYS};

/// Number of users and roles besides root.
const USERS: u64 = 3;
const ROLES: u64 = 4;
/// The number of initial changes that are sent in quick succession, because users have hardly any
/// permissions before them.
const QUICK_CHANGES: u32 = 30;
/// Once more than this many grants are outstanding, the administrator revokes one instead of adding
/// another. Otherwise, users would soon be allowed everything.
const PERMISSIONS: usize = 8;
/// Timeout of a change of permissions.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Decides which requests are sent as which user.
pub(crate) struct RbacClients {
    random: ChaCha8Rng,
    /// Fraction of the requests that are sent as a user; 0 if authentication is never enabled.
    share: f64,
    /// The number of changes that the administrator has sent.
    steps: u32,
    /// The role and range of each grant that the administrator has not yet tried to revoke.
    granted: Vec<(String, KeyRange)>,
}

impl RbacClients {
    /// Half of the runs have no users.
    pub(crate) fn new(seed: u64) -> Self {
        let mut random = stream(seed, "guests");
        let share = if random.random_bool(0.5) { random.random_range(0.1..0.5) } else { 0.0 };
        Self { random, share, steps: 0, granted: Vec::new() }
    }

    /// Whether there are users in this run.
    pub(crate) fn is_enabled(&self) -> bool {
        self.share > 0.0
    }

    /// The user of the next request, if any.
    pub(crate) fn pick(&mut self) -> Option<String> {
        (self.share > 0.0 && self.random.random_bool(self.share)).then(|| self.user())
    }

    fn user(&mut self) -> String {
        format!("u{}", self.random.random_range(0..USERS))
    }

    fn role(&mut self) -> String {
        format!("r{}", self.random.random_range(0..ROLES))
    }

    fn range(&mut self) -> KeyRange {
        let mut key = || format!("k{}", self.random.random_range(0..KEYS));
        let one = key();
        let other = key();
        match self.random.random_range(0..12) {
            0 => KeyRange::all(),
            1 => KeyRange::prefix("k"),
            2..=6 if one < other => KeyRange::span(one, other),
            _ => KeyRange::key(one),
        }
    }

    /// Sends the administrator's next change. Returns the time until the following one.
    pub(crate) fn administer(&mut self, cluster: &mut Cluster, host: HostId) -> Duration {
        let command = Command::Auth(self.change(&status(cluster, host)));
        if cluster.ask(host, NodeRequest::from(command), TIMEOUT).is_some() {
            self.steps += 1;
        }
        let max_millis = if self.steps < QUICK_CHANGES { 50 } else { 1500 };
        Duration::from_millis(self.random.random_range(10..max_millis))
    }

    /// The administrator's next change. It first creates the users and roles that the contacted
    /// member does not have yet.
    fn change(&mut self, current: &AuthStatus) -> AuthChange {
        let root = || "root".to_owned();
        match (current.users, current.roles) {
            (0, _) => return AuthChange::UserAdd { name: root(), password: None },
            (users @ 1..=USERS, _) => {
                return AuthChange::UserAdd { name: format!("u{}", users - 1), password: None };
            }
            (_, roles @ 0..ROLES) => return AuthChange::RoleAdd { role: format!("r{roles}") },
            _ if !current.enabled && self.random.random_bool(0.2) => {
                let token_key = SealedSecret([&SealedSecret::head(1)[..], b"key"].concat().into());
                return AuthChange::Enable { token_key };
            }
            _ => {}
        }
        match self.random.random_range(0..40) {
            0 => AuthChange::Disable,
            // Authentication cannot be enabled without this.
            1..=6 if !current.enabled => AuthChange::UserGrant { name: root(), role: root() },
            1..=10 => AuthChange::UserGrant { name: self.user(), role: self.role() },
            11..=14 => AuthChange::UserRevoke { name: self.user(), role: self.role() },
            15.. if self.granted.len() > PERMISSIONS => {
                let at = self.random.random_range(0..self.granted.len());
                let (role, range) = self.granted.swap_remove(at);
                AuthChange::RoleRevoke { role, range }
            }
            _ => self.grant(),
        }
    }

    fn grant(&mut self) -> AuthChange {
        let kinds = [PermissionKind::Read, PermissionKind::Write, PermissionKind::ReadWrite];
        let kind = kinds[self.random.random_range(0..3)];
        let role = self.role();
        let range = self.range();
        self.granted.push((role.clone(), range.clone()));
        AuthChange::RoleGrant { role, permission: Permission { kind, range } }
    }
}

fn status(cluster: &Cluster, host: HostId) -> AuthStatus {
    cluster.read(host, auth::status).unwrap_or_default()
}

/// The caller of a user's request. The member that receives it provides the auth revision.
pub(crate) fn caller(cluster: &Cluster, host: HostId, name: &str) -> Caller {
    Caller::User { name: name.to_owned(), revision: status(cluster, host).revision }
}
