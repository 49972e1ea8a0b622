//! Compares the permission check, which works on combined ranges, with a model that checks each key
//! separately. A few short keys cover every way in which ranges can touch, overlap or be unbounded.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::{Command, CommandResponse, StateStore, auth};
use raft_kv_types::error::{AuthRejection, Rejection};
use raft_kv_types::{
    AuthChange, Caller, DeleteRequest, KeyRange, Permission, PermissionKind, PutRequest,
    SealedSecret,
};

use crate::choices::repeat;
use crate::test_state_machine::TestStateMachine;

/// The bytes of keys: the lowest, the highest, and two consecutive ones.
const BYTES: [u8; 4] = [0, b'a', b'b', 0xff];
/// Maximum length of the bounds of a range. A key that is one byte longer may follow the end of a
/// range.
const LONGEST: usize = 2;
const ROLES: [&str; 2] = ["one", "two"];
/// Maximum number of steps.
const MAX_STEPS: usize = 40;

/// The bytes in [`BYTES`], and the bytes that follow them at the end of a prefix range.
const ENDS: [u8; 6] = [0, 1, b'a', b'b', b'c', 0xff];

/// Every key at which a range can begin, or that directly follows a range. If one set of ranges
/// fails to cover another, one of these keys shows it.
static EVERY_KEY: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let mut all: Vec<Vec<u8>> = vec![vec![]];
    let mut from = 0;
    for _ in 0..=LONGEST {
        let longer: Vec<Vec<u8>> = all[from..]
            .iter()
            .flat_map(|key| ENDS.map(|byte| [&key[..], &[byte]].concat()))
            .collect();
        from = all.len();
        all.extend(longer);
    }
    all.split_off(1)
});

fn key(u: &mut Unstructured) -> Result<Bytes> {
    let len = u.int_in_range(1..=LONGEST)?;
    let bytes = (0..len).map(|_| u.choose(&BYTES).copied()).collect::<Result<Vec<u8>>>()?;
    Ok(bytes.into())
}

fn range(u: &mut Unstructured) -> Result<KeyRange> {
    Ok(match u.int_in_range(0..=7)? {
        0 => KeyRange::all(),
        1 => KeyRange::span(key(u)?, &b"\0"[..]),
        2 => KeyRange::prefix(key(u)?),
        3 | 4 => KeyRange::key(key(u)?),
        _ => KeyRange::span(key(u)?, key(u)?),
    })
}

/// The permissions, by role and range.
#[derive(Default)]
struct PermissionModel(BTreeMap<&'static str, BTreeMap<(Bytes, Bytes), PermissionKind>>);

impl PermissionModel {
    fn allows(&self, wanted: PermissionKind, range: &KeyRange) -> bool {
        let permissions = || self.0.values().flatten();
        let is_granted = |key: &[u8]| {
            permissions().any(|((from, end), kind)| {
                (*kind == wanted || *kind == PermissionKind::ReadWrite)
                    && KeyRange { key: from.clone(), end: end.clone() }.contains(key)
            })
        };
        EVERY_KEY.iter().filter(|key| range.contains(key)).all(|key| is_granted(key))
    }
}

fn prepared() -> TestStateMachine {
    let mut state_machine = TestStateMachine::new();
    let user = |name: &str| AuthChange::UserAdd { name: name.into(), password: None };
    let grant =
        |name: &str, role: &str| AuthChange::UserGrant { name: name.into(), role: role.into() };
    let mut changes = vec![user("root"), grant("root", "root"), user("u")];
    for role in ROLES {
        changes.extend([AuthChange::RoleAdd { role: role.into() }, grant("u", role)]);
    }

    changes.push(AuthChange::Enable {
        token_key: SealedSecret([&SealedSecret::head(1)[..], b"key"].concat().into()),
    });

    for change in changes {
        assert_eq!(state_machine.apply(Command::Auth(change)).0.result, Ok(CommandResponse::Done));
    }
    state_machine
}

fn check_permission(
    state_machine: &TestStateMachine,
    granted: &PermissionModel,
    request: &AccessRequest,
    expected: bool,
) {
    let decision = state_machine.machine.store().view(|view| {
        let revision = auth::status(view)?.revision;
        authorize(view, &Caller::User { name: "u".into(), revision }, request)
    });

    let is_allowed = match decision.expect("the in-memory store does not fail") {
        Ok(()) => true,
        Err(Rejection::Auth(AuthRejection::Denied)) => false,
        Err(other) => panic!("{request:?}: {other}"),
    };
    assert_eq!(is_allowed, expected, "{request:?} with {:?}", granted.0);
}

fn random_step(
    u: &mut Unstructured,
    state_machine: &mut TestStateMachine,
    granted: &mut PermissionModel,
) -> Result<()> {
    use PermissionKind::{Read, ReadWrite, Write};
    let range = range(u)?;
    let exact = (range.key.clone(), range.end.clone());

    match u.int_in_range(0..=7)? {
        0..=3 => {
            let (role, kind) = (*u.choose(&ROLES)?, *u.choose(&[Read, Write, ReadWrite])?);
            let permission = Permission { kind, range };
            let change = AuthChange::RoleGrant { role: role.into(), permission };
            if state_machine.apply(Command::Auth(change)).0.result.is_ok() {
                granted.0.entry(role).or_default().insert(exact, kind);
            }
        }
        4 => {
            let role = *u.choose(&ROLES)?;
            let change = AuthChange::RoleRevoke { role: role.into(), range };
            let result = state_machine.apply(Command::Auth(change)).0.result.is_ok();
            let had = granted.0.entry(role).or_default().remove(&exact).is_some();
            assert_eq!(result, had, "only an existing permission can be revoked");
        }
        5 => {
            let is_allowed = granted.allows(Read, &range);
            check_permission(state_machine, granted, &AccessRequest::Range(&range), is_allowed);
        }
        6 => {
            let prev_kv: bool = u.arbitrary()?;
            let is_allowed =
                granted.allows(Write, &range) && (!prev_kv || granted.allows(Read, &range));
            let command = Command::Delete(DeleteRequest { range, prev_kv });
            check_permission(state_machine, granted, &AccessRequest::Command(&command), is_allowed);
        }
        _ => {
            let is_allowed = granted.allows(Write, &KeyRange::key(range.key.clone()));
            let command = Command::Put(PutRequest { key: range.key, ..PutRequest::default() });
            check_permission(state_machine, granted, &AccessRequest::Command(&command), is_allowed);
        }
    }
    Ok(())
}

/// The fuzz target.
pub fn permissions(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let (mut state_machine, mut granted) = (prepared(), PermissionModel::default());
    repeat(u, MAX_STEPS, |u| random_step(u, &mut state_machine, &mut granted));
}
