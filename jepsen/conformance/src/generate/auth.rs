//! Generates sequences that test authentication. A sequence begins with changes while
//! authentication is still disabled. After it has been enabled, different users send requests,
//! interleaved with changes to users, roles and permissions. The last steps disable authentication
//! again.

use raft_kv_grpc::authpb::{Permission, UserAddOptions};
use raft_kv_grpc::etcdserverpb::*;

use super::Generator;
use crate::request::{ApiRequest, SequenceStep};

const USERS: &[&str] = &["u0", "u1", "u2", "u3"];
const ROLES: &[&str] = &["r0", "r1", "r2"];
const ROOT: &str = "root";

fn step(user: Option<&str>, request: ApiRequest) -> SequenceStep {
    SequenceStep::Request { user: user.map(str::to_owned), request }
}

fn login(name: &str, password: &str) -> ApiRequest {
    ApiRequest::Authenticate(AuthenticateRequest { name: name.into(), password: password.into() })
}

fn add(name: &str) -> ApiRequest {
    let password = format!("p-{name}");
    ApiRequest::UserAdd(AuthUserAddRequest { name: name.into(), password, ..Default::default() })
}

fn add_role(name: &str) -> ApiRequest {
    ApiRequest::RoleAdd(AuthRoleAddRequest { name: name.into() })
}

fn grant(user: String, role: String) -> ApiRequest {
    ApiRequest::UserGrantRole(AuthUserGrantRoleRequest { user, role })
}

impl Generator {
    pub(super) fn auth_step(&mut self) -> SequenceStep {
        let steps = self.auth.as_mut().expect("the sequence is about users");
        *steps += 1;
        let at = *steps;

        let enable = ApiRequest::AuthEnable(AuthEnableRequest {});
        match at {
            1..=50 => self.setup_step(),
            // The first two attempts must fail, because the user `root` or its role is still
            // missing.
            51 | 53 | 56 => step(None, enable),
            52 => step(None, add(ROOT)),
            54 => step(None, add_role(ROOT)),
            55 => step(None, grant(ROOT.into(), ROOT.into())),
            57 => step(None, login(ROOT, "p-root")),
            // Create users, roles and permissions, so that some of the later requests are allowed.
            58..=61 => step(Some(ROOT), add(USERS[at - 58])),
            62..=64 => step(Some(ROOT), add_role(ROLES[at - 62])),
            65..=72 => step(Some(ROOT), self.grant_permission()),
            73..=80 => step(Some(ROOT), grant(self.name(), self.pick(ROLES).into())),
            81..=84 => step(None, login(USERS[at - 81], &format!("p-{}", USERS[at - 81]))),
            _ => self.step_of_any_user(),
        }
    }

    fn step_of_any_user(&mut self) -> SequenceStep {
        if self.one_in(120) {
            let user = self.user();
            return self.watch_step(user);
        }

        match self.number(20) {
            0..=2 => {
                let user = if self.one_in(5) { self.user() } else { Some(ROOT.to_owned()) };
                SequenceStep::Request { user, request: self.auth_request() }
            }
            3 => {
                let name = self.name();
                let password =
                    if self.one_in(5) { "wrong".to_owned() } else { format!("p-{name}") };
                step(None, login(&name, &password))
            }
            _ => {
                let user = self.user();
                let request = loop {
                    let request = self.any_request();
                    // An alarm blocks the requests of all users, and only root may clear it.
                    if !matches!(&request, ApiRequest::Alarm(alarm) if alarm.action == 1) {
                        break request;
                    }
                    self.alarm = None;
                };
                SequenceStep::Request { user, request }
            }
        }
    }

    /// The steps that disable authentication.
    pub(super) fn auth_end(&mut self) -> Vec<SequenceStep> {
        let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
        vec![
            step(None, login(ROOT, "p-root")),
            SequenceStep::CompareWatches,
            step(Some(ROOT), ApiRequest::UserList(AuthUserListRequest {})),
            step(Some(ROOT), ApiRequest::AuthDisable(AuthDisableRequest {})),
            step(None, ApiRequest::Range(all)),
        ]
    }

    fn setup_step(&mut self) -> SequenceStep {
        let request = match self.number(5) {
            0..=2 => self.auth_request(),
            3 => login("u0", "p-u0"),
            _ => loop {
                let request = self.any_request();
                if !matches!(&request, ApiRequest::Alarm(_)) {
                    break request;
                }
                self.alarm = None;
            },
        };
        step(None, request)
    }

    fn user(&mut self) -> Option<String> {
        match self.number(14) {
            0..=1 => Some(ROOT.to_owned()),
            2 => Some("stranger".to_owned()),
            _ => Some(self.pick(USERS).to_owned()),
        }
    }

    fn name(&mut self) -> String {
        match self.number(16) {
            0 => String::new(),
            1 => "stranger".to_owned(),
            _ => self.pick(USERS).to_owned(),
        }
    }

    fn role(&mut self) -> String {
        match self.number(16) {
            0 => String::new(),
            1 => "nothing".to_owned(),
            2 => ROOT.to_owned(),
            _ => self.pick(ROLES).to_owned(),
        }
    }

    /// Grants a random permission, but avoids granting one for the same key and range twice. etcd
    /// recognizes an existing permission only if it is the first one for its key, so it would store
    /// a duplicate.
    fn grant_permission(&mut self) -> ApiRequest {
        let role = self.role();
        let (key, range_end) = loop {
            let (key, range_end) = self.range();
            let ends = self.granted.entry((role.clone(), key.clone())).or_default();
            if ends.insert(range_end.clone()) || ends.len() == 1 {
                break (key, range_end);
            }
        };

        let perm_type = self.pick(&[0, 1, 2, 2, 0, 1, 2, 2]);
        let perm = Permission { perm_type, key: key.into(), range_end: range_end.into() };
        let perm = if self.one_in(25) { None } else { Some(perm) };
        ApiRequest::RoleGrantPermission(AuthRoleGrantPermissionRequest { name: role, perm })
    }

    fn auth_request(&mut self) -> ApiRequest {
        let (name, role) = (self.name(), self.role());
        match self.number(20) {
            0..=1 => match self.number(6) {
                0 => ApiRequest::UserAdd(AuthUserAddRequest { name, ..Default::default() }),
                1 => {
                    let options = Some(UserAddOptions { no_password: true });
                    ApiRequest::UserAdd(AuthUserAddRequest { name, options, ..Default::default() })
                }
                _ => add(&name),
            },
            2 => ApiRequest::UserGet(AuthUserGetRequest { name }),
            3 => ApiRequest::UserList(AuthUserListRequest {}),
            4 if self.one_in(2) => ApiRequest::UserDelete(AuthUserDeleteRequest { name }),
            5 => {
                let password = format!("p-{name}");
                ApiRequest::UserChangePassword(AuthUserChangePasswordRequest {
                    name,
                    password,
                    ..Default::default()
                })
            }
            6..=7 => grant(name, role),
            8 => ApiRequest::UserRevokeRole(AuthUserRevokeRoleRequest { name, role }),
            9 => add_role(&role),
            10..=11 => ApiRequest::RoleGet(AuthRoleGetRequest { role }),
            12 => ApiRequest::RoleList(AuthRoleListRequest {}),
            13 if self.one_in(3) && role != ROOT => {
                ApiRequest::RoleDelete(AuthRoleDeleteRequest { role })
            }
            14..=15 => self.grant_permission(),
            16..=17 => {
                let (key, range_end) = self.range();
                let (key, range_end) = (key.into(), range_end.into());
                ApiRequest::RoleRevokePermission(AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                })
            }
            18 => ApiRequest::AuthStatus(AuthStatusRequest {}),
            _ => ApiRequest::UserGet(AuthUserGetRequest { name }),
        }
    }
}
