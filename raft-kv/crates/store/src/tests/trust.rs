//! Roots, nodes and join tokens against a simple reference model. After any sequence of changes,
//! the state machine and the model reject the same changes and contain the same data.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::test_runner::Config;
use raft_kv_types::ext::CertifiedNodeExt;

use super::*;

/// Client and worker nodes, and the members, which are all voters.
const NODES: [u64; 6] = [7, 8, 9, 20, 21, 22];
const VOTERS: [u64; 3] = [7, 8, 9];
const TOKENS: [&str; 4] = ["t1", "t2", "t3", "t4"];
/// The number of sequences and their maximum length.
const CASES: u32 = 200;
const LONGEST: usize = 60;

/// Random numbers that determine a step: its kind and its parameters.
type RandomStep = (u8, u8, u8, u8);

fn root(number: u8) -> RootDigest {
    RootDigest([number; 32])
}

/// The initial state of rotation tests: three voters, each with a certificate of the first root.
pub fn three_voters() -> Bench {
    let mut bench = Bench::new();
    for id in [8, 9] {
        let node = CertifiedNode {
            expires: until(1000),
            ..certified(NodeId(id), Role::Manager, "", root(1))
        };
        bench.trust(TrustChange::Issue { node: node.into(), renewal: false, now: 0 }).unwrap();
        let record = member(NodeId(id), &format!("n{id}"));
        let voters = (7..=id).map(NodeId).collect();
        let after = ConfState { voters, ..ConfState::default() };
        bench.configure(ConfChange::AddLearner(record), after);
    }
    bench
}

impl Bench {
    pub(super) fn trusted(&self) -> TrustState {
        self.view(read::trusted).unwrap()
    }

    pub(super) fn rotation_action(&self, now: i64) -> RotationAction {
        self.view(|view| read::rotation_action(view, now)).unwrap()
    }
}

#[derive(Clone, PartialEq, Debug)]
struct Node {
    role: Role,
    issuer: u8,
    serial: Vec<u8>,
    verified: Option<u8>,
    /// Whether it may not have received its newest certificate.
    unconfirmed: bool,
    ends: i64,
    token: String,
    readmit: i64,
}

/// The properties of a rotation that affect its result.
#[derive(Clone, Debug)]
struct ModelRotation {
    id: u64,
    reissuing: bool,
    target: u8,
    deadline: i64,
    stolen: bool,
    aborting: bool,
}

/// The expected state, in the simplest form.
#[derive(Clone)]
struct Model {
    trust_revision: u64,
    roots: Vec<u8>,
    replaced: Vec<u8>,
    moving: Option<ModelRotation>,
    revoked_keys: BTreeMap<u8, i64>,
    nodes: BTreeMap<u64, Node>,
    revoked: BTreeMap<u64, i64>,
    tokens: BTreeMap<String, TokenRecord>,
}

const REVOCATION: i64 = 366 * 24 * 3600;

impl Model {
    fn new() -> Self {
        let (role, token) = (Role::Manager, String::new());
        let node = Node {
            role,
            issuer: 1,
            serial: vec![1],
            verified: None,
            unconfirmed: false,
            ends: 1000,
            token,
            readmit: 0,
        };
        Self {
            trust_revision: 1,
            roots: vec![1],
            replaced: Vec::new(),
            moving: None,
            revoked_keys: BTreeMap::new(),
            nodes: VOTERS.map(|id| (id, node.clone())).into(),
            revoked: BTreeMap::new(),
            tokens: [("t1".to_owned(), super::token(Role::Manager))].into(),
        }
    }

    fn issuing(&self) -> u8 {
        self.moving
            .as_ref()
            .filter(|moving| moving.reissuing)
            .map_or(self.roots[0], |moving| moving.target)
    }

    /// The nodes that have not been verified with a certificate of the target root.
    fn pending(&self, moving: &ModelRotation, now: i64) -> Vec<u64> {
        let moved = |node: &Node| {
            let seen =
                node.verified == Some(moving.target) || moving.aborting && node.verified.is_none();
            node.issuer == moving.target && seen
        };
        let counts = |id: &u64, node: &Node| node.ends > now || VOTERS.contains(id);
        let pending = self.nodes.iter().filter(|(id, node)| counts(id, node) && !moved(node));
        pending.map(|(id, _)| *id).collect()
    }

    fn may_settle(&self, now: i64) -> bool {
        let Some(moving) = self.moving.as_ref().filter(|moving| moving.reissuing) else {
            return false;
        };
        let pending = self.pending(moving, now);
        let moved =
            VOTERS.iter().filter(|id| !pending.contains(id) && self.nodes.contains_key(id)).count();
        moved >= 2 && (pending.is_empty() || moving.stolen || now >= moving.deadline)
    }

    fn remove_expired(&mut self, now: i64) {
        self.nodes.retain(|id, node| node.ends >= now || VOTERS.contains(id));
        self.revoked.retain(|_, until| *until >= now);
    }

    /// Uses a join token once, if possible.
    fn take(&mut self, id: &str, role: Role, now: i64) -> bool {
        let fits = |candidate: &&mut TokenRecord| {
            candidate.role == role
                && to_seconds_or_max(candidate.expires) > now
                && candidate.uses != Some(0)
        };
        let token = self.tokens.get_mut(id).filter(fits);
        let Some(token) = token else { return false };
        token.uses = token.uses.map(|uses| uses - 1);
        true
    }

    /// Returns whether the change was accepted. After a rejected change, the model may be partially
    /// changed and must be discarded.
    fn change(&mut self, change: &TrustChange) -> bool {
        match change {
            TrustChange::Issue { renewal: false, .. } | TrustChange::TokenCreate { .. }
                if self.moving.as_ref().is_some_and(|moving| moving.stolen) =>
            {
                false
            }
            TrustChange::Rotate { id, authority, deadline, stolen, now } => {
                let (number, deadline) = (authority.digest.0[0], *deadline);
                let stolen = *stolen || self.moving.as_ref().is_some_and(|moving| moving.stolen);
                let revoked_keys = self.revoked_keys.get(&number).is_some_and(|until| until > now);
                if self.roots.contains(&number)
                    || revoked_keys
                    || self.roots.len() >= 4
                    || *id <= self.trust_revision
                {
                    return false;
                }

                self.trust_revision += 1;
                self.roots.push(number);
                let (id, target) = (*id, number);
                self.moving = Some(ModelRotation {
                    id,
                    reissuing: false,
                    target,
                    deadline,
                    stolen,
                    aborting: false,
                });
                true
            }
            TrustChange::Reissue { id } => {
                let Some(moving) = self.moving.as_mut().filter(|moving| moving.id == *id) else {
                    return false;
                };
                self.trust_revision += u64::from(!moving.reissuing);
                moving.reissuing = true;
                true
            }
            TrustChange::Abort { deadline, .. } => {
                let (deadline, target) = (*deadline, self.roots[0]);
                let can_abort = |moving: &&mut ModelRotation| !moving.aborting && !moving.stolen;
                let Some(moving) = self.moving.as_mut().filter(can_abort) else {
                    return false;
                };

                let id = moving.id + 1;
                self.trust_revision += 1;
                *moving = ModelRotation {
                    id,
                    reissuing: true,
                    target,
                    deadline,
                    stolen: false,
                    aborting: true,
                };
                true
            }
            TrustChange::Settle { id, tokens, now } => self.settle(*id, tokens, *now),
            TrustChange::Issue { node, renewal, now } => self.issue(node, *renewal, *now),
            TrustChange::VerifiedCertificates { nodes } => {
                for (id, serial) in nodes {
                    if let Some(node) =
                        self.nodes.get_mut(&id.0).filter(|node| node.serial == serial[..])
                    {
                        node.verified = Some(node.issuer);
                    }
                }
                true
            }
            TrustChange::TokenCreate { id, token, now } => {
                if self.tokens.contains_key(id) {
                    return false;
                }

                self.tokens.retain(|_, token| {
                    to_seconds_or_max(token.expires) > *now && token.uses != Some(0)
                });
                self.tokens.insert(id.clone(), token.clone());
                true
            }
            TrustChange::TokenRotate { id, secret, now } => {
                self.tokens.get_mut(id).is_some_and(|token| {
                    *token = TokenRecord {
                        secret: secret.clone(),
                        created: from_seconds(*now),
                        ..token.clone()
                    };
                    true
                })
            }
            TrustChange::TokenRevoke { id } => self.tokens.remove(id).is_some(),
            TrustChange::NodeRemove { id, now } => {
                self.remove_expired(*now);
                if VOTERS.contains(&id.0) {
                    return false;
                }
                let gone = self.nodes.remove(&id.0);
                gone.map(|node| self.revoked.insert(id.0, node.ends)).is_some()
            }
            TrustChange::NodeRole { id, role } if !VOTERS.contains(&id.0) => {
                self.nodes.get_mut(&id.0).map(|node| node.role = *role).is_some()
            }
            TrustChange::Readmit { id, until } => {
                self.nodes.get_mut(&id.0).map(|node| node.readmit = *until).is_some()
            }
            TrustChange::RemoveExpired { now } => {
                self.remove_expired(*now);
                true
            }
            _ => false,
        }
    }

    fn settle(&mut self, id: u64, new: &[(String, SealedSecret)], now: i64) -> bool {
        let Some(moving) = self.moving.clone().filter(|moving| moving.id == id) else {
            return false;
        };
        if !self.may_settle(now) {
            return false;
        }

        self.moving = None;
        self.trust_revision += 1;
        self.revoked_keys.retain(|_, until| *until > now);

        if moving.aborting {
            let crossed = self.roots.iter().filter(|root| **root != moving.target);
            self.revoked_keys.extend(crossed.map(|root| (*root, now + REVOCATION)));
        } else {
            self.tokens.retain(|id, _| new.iter().any(|(named, _)| named == id));
            for (id, secret) in new {
                if let Some(token) = self.tokens.get_mut(id) {
                    token.secret = secret.clone();
                    token.created = from_seconds(now);
                }
            }
        }

        let uses = |node: &Node, root: u8| node.issuer == root || node.verified == Some(root);
        self.replaced.retain(|root| self.nodes.values().any(|node| uses(node, *root)));
        let replaced = std::mem::replace(&mut self.roots, vec![moving.target]).into_iter().rev();
        self.replaced.splice(0..0, replaced);
        let mut known = BTreeSet::from([moving.target]);
        self.replaced.retain(|root| !moving.stolen && known.insert(*root));
        self.replaced.truncate(crate::limits::MAX_MISSED_ROTATIONS);

        true
    }

    fn issue(&mut self, node: &CertifiedNode, renewal: bool, now: i64) -> bool {
        let (id, issuer) = (node.id.0, node.issuer.0[0]);
        if issuer != self.issuing() || self.revoked.contains_key(&id) {
            return false;
        }

        self.remove_expired(now);
        let known = self.nodes.get(&id).cloned();
        let fits = match &known {
            Some(known) => renewal && known.role == node.role,
            None => !renewal || VOTERS.contains(&id),
        };
        let came_with = known.as_ref().map(|known| known.token.clone());
        let pays = !node.token.is_empty();

        let accepted = |root: &u8| self.roots.contains(root) || self.replaced.contains(root);
        let excluded = |known: &Node| {
            let uses_lost_root =
                known.unconfirmed && known.verified.is_some_and(|root| !accepted(&root));
            !accepted(&known.issuer) || uses_lost_root
        };

        let returns = pays
            || known
                .as_ref()
                .is_some_and(|node| node.role == Role::Worker && !accepted(&node.issuer));
        let may_return = |known: &Node| {
            !excluded(known) || !known.role.is_member() && (!returns || known.readmit > now)
        };
        if !fits || !known.as_ref().is_none_or(may_return) {
            return false;
        }

        if pays && !self.take(&node.token, node.role, now) {
            return false;
        }

        // Verifications with another root do not count for the new certificate.
        let verified = known.as_ref().and_then(|known| match known.issuer == issuer {
            true => known.verified,
            false => Some(known.issuer),
        });
        let verified = verified
            .filter(|root| !returns || self.roots.contains(root) || self.replaced.contains(root));

        let token = came_with.unwrap_or(node.token.clone());
        let (role, serial, ends) =
            (node.role, node.serial.to_vec(), to_seconds_or_max(node.expires));
        let unconfirmed = node.previous_key.is_some();
        let node = Node { role, issuer, serial, verified, unconfirmed, ends, token, readmit: 0 };

        self.nodes.insert(id, node);
        true
    }

    /// Compares the state of the state machine with the model.
    fn compare(&self, bench: &Bench) -> Result<(), TestCaseError> {
        let trusted = bench.trusted();
        let roots: Vec<u8> = trusted.roots.iter().map(|root| root.digest.0[0]).collect();
        prop_assert!(!roots.is_empty(), "never zero roots");
        prop_assert_eq!(&roots, &self.roots);

        let replaced: Vec<u8> = trusted.replaced.iter().map(|root| root.digest.0[0]).collect();
        prop_assert_eq!(&replaced, &self.replaced);

        prop_assert_eq!(trusted.trust_revision, self.trust_revision);
        let moving = trusted
            .rotation
            .as_ref()
            .map(|rotation| (rotation.id, rotation.target.0[0], rotation.aborting));
        prop_assert_eq!(
            moving,
            self.moving.as_ref().map(|rotation| (rotation.id, rotation.target, rotation.aborting))
        );

        let revoked_keys: BTreeMap<u8, i64> =
            trusted.revoked_keys.iter().map(|(key, at)| (key.0[0], *at)).collect();
        prop_assert_eq!(&revoked_keys, &self.revoked_keys);

        let number = |root: &RootDigest| root.0[0];
        let nodes = bench.view(read::nodes).unwrap().into_iter().map(|node| {
            let (issuer, verified) = (number(&node.issuer), node.verified.as_ref().map(number));
            let unconfirmed = node.is_unconfirmed();
            let CertifiedNode { role, serial, expires, token, readmit, .. } = node;
            let (ends, readmit) = (to_seconds_or_max(expires), readmit.map_or(0, to_seconds));
            (
                node.id.0,
                Node {
                    role,
                    issuer,
                    serial: serial.to_vec(),
                    verified,
                    unconfirmed,
                    ends,
                    token,
                    readmit,
                },
            )
        });
        prop_assert_eq!(nodes.collect::<BTreeMap<_, _>>(), self.nodes.clone());

        let tokens: BTreeMap<_, _> = bench.view(read::tokens).unwrap().into_iter().collect();
        prop_assert_eq!(&tokens, &self.tokens);

        for id in NODES {
            let revoked = bench.view(|view| read::revocation(view, NodeId(id))).unwrap();
            prop_assert_eq!(
                revoked.map(|revocation| revocation.until),
                self.revoked.get(&id).copied()
            );
            let standing = match (self.revoked.contains_key(&id), self.nodes.get(&id)) {
                (true, _) => NodeStanding::Removed,
                (_, Some(node)) => NodeStanding::Known(node.role),
                (_, None) => NodeStanding::Unknown,
            };
            prop_assert_eq!(bench.standing(id), standing);
        }

        Ok(())
    }
}

/// Generates a change that may be valid or invalid in the current state.
fn draw(model: &Model, (kind, a, b, c): RandomStep, now: i64) -> TrustChange {
    let pick = |of: u8, from: usize| usize::from(of) % from;
    let id = NodeId(NODES[pick(a, NODES.len())]);
    let role = if VOTERS.contains(&id.0) {
        Role::Manager
    } else {
        [Role::Client, Role::Worker][pick(b / 8, 8) / 7]
    };
    let token = TOKENS[pick(b, TOKENS.len())].to_owned();

    let meant = model.moving.as_ref().map_or(1, |moving| moving.id);
    let meant = if c % 8 == 0 { meant + 1 } else { meant };
    let secret = SealedSecret(format!("s{a}{b}{c}").into());

    match kind % 32 {
        0 | 1 => TrustChange::Rotate {
            // Sometimes the proposer had not seen the last change.
            id: model.trust_revision + u64::from(c % 16 != 1),
            authority: authority(1 + a % 12),
            deadline: now + i64::from(b % 32),
            stolen: c % 4 == 0,
            now,
        },
        2..=4 => TrustChange::Reissue { id: meant },
        5 => TrustChange::Abort { deadline: now + i64::from(b % 32), now },
        6..=9 => {
            let named = TOKENS.iter().enumerate().filter(|(at, _)| a & (1 << at) != 0);
            let tokens = named.map(|(_, id)| ((*id).to_owned(), secret.clone())).collect();
            TrustChange::Settle { id: meant, tokens, now }
        }
        10..=17 => {
            let issuer = if c % 16 == 0 { root(1 + b % 12) } else { root(model.issuing()) };
            let record = certified(id, role, "", issuer);
            let token = if c % 4 == 1 { token } else { String::new() };
            let ends = now + 1 + i64::from(b % 64) * if VOTERS.contains(&id.0) { 100 } else { 1 };
            let renewal = model.nodes.contains_key(&id.0) ^ (c % 8 == 2);
            let serial = Bytes::from(vec![b / 64]);
            let previous_key = (renewal && b % 2 == 1).then_some(KeyDigest([1; 32]));
            TrustChange::Issue {
                node: CertifiedNode { token, expires: until(ends), serial, previous_key, ..record }
                    .into(),
                renewal,
                now,
            }
        }
        18..=24 => {
            let seen = |id: &u64| {
                model.nodes.get(id).map(|node| (NodeId(*id), node.serial.clone().into()))
            };
            let mut nodes: Vec<(NodeId, Bytes)> = NODES.iter().filter_map(seen).collect();
            nodes.retain(|(id, _)| c % 4 == 0 || id.0 % 3 == u64::from(a % 3));
            nodes.push((id, vec![b / 64].into()));
            TrustChange::VerifiedCertificates { nodes }
        }
        25 => {
            let uses = [None, Some(1), Some(2)][pick(a, 3)];
            let expires = (b % 2 != 0).then(|| from_seconds(now + i64::from(b % 16)));
            let role = [Role::Client, Role::Worker, Role::Manager][pick(c, 3)];
            let token_record = TokenRecord { role, secret, expires, uses, ..super::token(role) };
            TrustChange::TokenCreate { id: token, token: token_record, now }
        }
        26 => TrustChange::TokenRotate { id: token, secret, now },
        27 => TrustChange::TokenRevoke { id: token },
        28 => TrustChange::NodeRemove { id, now },
        29 => TrustChange::NodeRole { id, role: [Role::Client, Role::Worker][pick(b, 2)] },
        30 => TrustChange::Readmit { id, until: now + i64::from(b) },
        _ => TrustChange::RemoveExpired { now },
    }
}

fn check(dice: &[RandomStep]) -> Result<(), TestCaseError> {
    let (mut bench, mut model, mut now) = (three_voters(), Model::new(), 1);
    for dice in dice {
        now += i64::from(dice.3 % 4);
        let change = draw(&model, *dice, now);
        let mut next = model.clone();
        let done = next.change(&change);
        let result = bench.trust(change.clone());
        prop_assert_eq!(result.is_ok(), done, "{:?} at {} got {:?}", change, now, result);
        if done {
            model = next;
        }
        model.compare(&bench)?;
    }
    Ok(())
}

/// Runs the same random sequences each time. Panics if the state machine and the model differ.
#[test]
fn random_changes_match_the_model() {
    let dice = prop::collection::vec(any::<RandomStep>(), 1..LONGEST);
    run_cases(CASES, Config::default().max_shrink_iters, &dice, |dice| check(&dice)).unwrap();
}

proptest! {
    #![proptest_config(Config { cases: 64, ..Config::default() })]
    #[test]
    fn other_random_changes_match_the_model(dice in prop::collection::vec(any::<RandomStep>(), 1..LONGEST)) {
        check(&dice)?;
    }
}

fn begin(bench: &mut Bench, number: u8, stolen: bool, deadline: i64) {
    let id = u64::from(number);
    let rotate =
        TrustChange::Rotate { id, authority: authority(number), deadline, stolen, now: 10 };
    bench.trust(rotate).unwrap();
    let RotationAction::Reissue { id: next, pending } = bench.rotation_action(10) else {
        panic!("it has begun")
    };
    assert_eq!(next, id);
    assert!(pending.contains(&NodeId(7)), "no node is ready in the first phase");
    bench.trust(TrustChange::Reissue { id }).unwrap();
}

fn renew(bench: &mut Bench, id: u64, number: u8) {
    let node = CertifiedNode {
        expires: until(1000),
        ..certified(NodeId(id), Role::Manager, "", root(number))
    };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: true, now: 11 }).unwrap();
}

fn shown(bench: &mut Bench, id: u64, number: u8) {
    bench.trust(verified(vec![(NodeId(id), root(number))])).unwrap();
}

/// Regression test for seed 3247 of the simulator.
///
/// A member was verified, the rotation was aborted, and the member was issued another certificate
/// of the old root, which it lost in a crash. The earlier verification must not count for that
/// certificate. Otherwise the rotation settles without a member that only has a certificate of the
/// revoked root.
#[test]
fn a_verification_before_an_aborted_rotation_does_not_count() {
    let mut bench = three_voters();
    let node = |serial, number| {
        let record = certified(NodeId(8), Role::Manager, "", root(number));
        CertifiedNode { expires: until(1000), serial: bytes(serial), ..record }
    };
    let issue =
        |node: CertifiedNode| TrustChange::Issue { node: node.into(), renewal: true, now: 11 };
    bench.trust(issue(node("first", 1))).unwrap();
    let pending = TrustChange::verified(&[node("first", 1)]);
    begin(&mut bench, 2, false, 50);
    bench.trust(issue(node("second", 2))).unwrap();
    bench.trust(TrustChange::Abort { deadline: 50, now: 12 }).unwrap();
    bench.trust(issue(node("lost", 1))).unwrap();
    let verified = |bench: &Bench| bench.node(8).unwrap().verified;
    bench.trust(pending).unwrap();
    assert_eq!(verified(&bench), Some(root(2)));
    bench.trust(TrustChange::verified(&[node("lost", 1)])).unwrap();
    assert_eq!(verified(&bench), Some(root(1)));
}

fn waits_for(bench: &Bench, now: i64, pending: &[u64], blocked: bool) {
    let pending = pending.iter().copied().map(NodeId).collect();
    assert_eq!(bench.rotation_action(now), RotationAction::Wait { pending, blocked });
}

/// Checks whether a rotation settles, depending on the migrated nodes, a stolen key and the
/// deadline.
#[track_caller]
fn settles(moved: &[u64], stolen: bool, now: i64, expect: bool) {
    let mut bench = three_voters();
    begin(&mut bench, 2, stolen, 50);
    for id in moved {
        renew(&mut bench, *id, 2);
        shown(&mut bench, *id, 2);
    }
    let result = bench.trust(TrustChange::Settle { id: 2, tokens: Vec::new(), now });
    assert_eq!(result.is_ok(), expect, "{moved:?} moved, stolen: {stolen}, at {now}: {result:?}");
}

#[test]
fn a_rotation_settles_with_all_nodes_or_a_quorum() {
    settles(&[7, 8, 9], false, 20, true);
    settles(&[7, 8], false, 20, false);
    settles(&[7, 8], false, 50, true);
    settles(&[7, 8], true, 20, true);
    settles(&[7], true, 20, false);
    settles(&[7], false, 5000, false);
    settles(&[], true, 5000, false);
}

/// Member 9 misses a rotation. Returns whether its certificate is still accepted, whether the root
/// still has its cross certificate, and whether the member can send commands.
fn after_missed_rotation(stolen: bool) -> (bool, bool, bool) {
    let mut bench = three_voters();
    let client = certified(NodeId(20), Role::Client, "", root(1));
    let client = CertifiedNode { expires: until(1000), is_restored: true, ..client };
    bench.trust(TrustChange::Issue { node: client.into(), renewal: false, now: 0 }).unwrap();

    begin(&mut bench, 2, stolen, 50);
    for id in [7, 8] {
        renew(&mut bench, id, 2);
        shown(&mut bench, id, 2);
    }

    bench.trust(TrustChange::Settle { id: 2, tokens: Vec::new(), now: 50 }).unwrap();

    // An excluded node can't use a key from after a backup, whether the restore came first or last.
    let copy = Bench::open(bench.machine.store().snapshot());
    let (restored, _) = super::restore::restored(copy, &super::restore::plan(false));
    for client in [bench.node(20).unwrap(), restored.node(20).unwrap()] {
        assert_eq!(client.may_have_renewed_to(&KeyDigest([6; 32]), from_seconds(900)), !stolen);
    }

    let trusted = bench.trusted();
    assert!(trusted.replaced.iter().all(|root| root.key.is_none()), "replaced roots sign nothing");
    let admitted = bench.view(|view| read::check_node(view, NodeId(9))).unwrap().is_ok();
    (trusted.accepts(root(1)), trusted.roots[0].cross.is_some(), admitted)
}

#[test]
fn only_a_stolen_key_excludes_nodes() {
    assert_eq!(after_missed_rotation(false), (true, true, true));
    assert_eq!(after_missed_rotation(true), (false, false, false));
}

#[test]
fn a_node_that_has_not_received_its_new_certificate_is_excluded_after_a_compromise() {
    let mut bench = three_voters();
    begin(&mut bench, 2, true, 50);
    for id in [7, 8] {
        renew(&mut bench, id, 2);
        shown(&mut bench, id, 2);
    }

    let (key, previous_key) = (KeyDigest([5; 32]), Some(KeyDigest([4; 32])));
    let record = certified(NodeId(9), Role::Manager, "", root(2));
    let node = CertifiedNode { expires: until(1000), key, previous_key, ..record };
    let with_token = CertifiedNode { token: "t1".into(), ..node.clone() };

    bench.trust(TrustChange::Issue { node: node.into(), renewal: true, now: 11 }).unwrap();
    bench.trust(TrustChange::Settle { id: 2, tokens: Vec::new(), now: 50 }).unwrap();

    let status = raft_kv_types::CaStatus { digests: vec![root(2)], ..Default::default() };
    let excluded = |bench: &Bench| [7, 8, 9].map(|id| status.is_excluded(&bench.node(id).unwrap()));
    assert_eq!(excluded(&bench), [false, false, true]);

    let result =
        bench.trust(TrustChange::Issue { node: with_token.into(), renewal: true, now: 51 });
    assert!(result.unwrap_err().to_string().contains("was excluded"));

    // It has received the certificate after all.
    assert!(bench.view(|view| read::check_node(view, NodeId(9))).unwrap().is_ok());
    bench.trust(TrustChange::Confirmed { nodes: vec![(NodeId(9), key)], now: 51 }).unwrap();
    assert_eq!(excluded(&bench), [false; 3]);
    assert_eq!(bench.node(9).unwrap().verified, Some(root(2)));
}

/// The member asks for a second certificate before a listener has reported its first one, and loses
/// the response. It can still connect, so if it were excluded, it could never renew or be replaced.
#[test]
fn a_node_that_renews_with_its_new_certificate_is_not_excluded_after_a_compromise() {
    let mut bench = three_voters();
    begin(&mut bench, 2, true, 50);
    for id in [7, 8] {
        renew(&mut bench, id, 2);
        shown(&mut bench, id, 2);
    }

    let renewal = |from: u8, to: u8, now| {
        let (key, previous_key) = (KeyDigest([to; 32]), Some(KeyDigest([from; 32])));
        let record = certified(NodeId(9), Role::Manager, "", root(2));
        let node = CertifiedNode { expires: until(1000), key, previous_key, ..record };
        TrustChange::Issue { node: node.into(), renewal: true, now }
    };
    bench.trust(renewal(4, 5, 11)).unwrap();
    bench.trust(renewal(5, 6, 12)).unwrap();
    assert_eq!(bench.rotation_action(12).into_pending(), [NodeId(9)], "a listener must verify it");

    bench.trust(TrustChange::Settle { id: 2, tokens: Vec::new(), now: 50 }).unwrap();
    assert!(!bench.trusted().excludes(&bench.node(9).unwrap()));
    bench.trust(renewal(5, 7, 51)).unwrap();
}

/// A second rotation on top of one because of a stolen key must not forget the compromise.
#[test]
fn a_rotation_on_top_keeps_the_compromise() {
    let mut bench = three_voters();
    begin(&mut bench, 2, true, 50);
    let id = bench.trusted().trust_revision + 1;
    let rotate =
        TrustChange::Rotate { id, authority: authority(3), deadline: 50, stolen: false, now: 11 };
    bench.trust(rotate).unwrap();
    assert!(bench.trusted().rotation.unwrap().stolen);
}

#[test]
fn no_abort_returns_to_a_stolen_root() {
    let mut bench = three_voters();
    begin(&mut bench, 2, true, 50);

    let rejected = bench.trust(TrustChange::Abort { deadline: 60, now: 20 }).unwrap_err();
    assert!(rejected.to_string().contains("stolen root"), "{rejected}");
    assert!(bench.trusted().trusts_stolen_root());
}

#[test]
fn a_replaced_root_is_kept_while_a_node_has_its_certificate() {
    let mut bench = three_voters();
    let rotations = [(2, &[7, 8][..], &[1][..]), (3, &[7, 8], &[2, 1]), (4, &[7, 8, 9], &[3])];

    for (number, moved, expect) in rotations {
        let id = bench.trusted().trust_revision + 1;
        let change = TrustChange::Rotate {
            id,
            authority: authority(number),
            deadline: 50,
            stolen: false,
            now: 10,
        };
        bench.trust(change).unwrap();
        bench.trust(TrustChange::Reissue { id }).unwrap();

        for member in moved {
            renew(&mut bench, *member, number);
            shown(&mut bench, *member, number);
        }

        bench.trust(TrustChange::Settle { id, tokens: Vec::new(), now: 50 }).unwrap();
        let replaced: Vec<u8> =
            bench.trusted().replaced.iter().map(|root| root.digest.0[0]).collect();
        assert_eq!(replaced, expect, "after rotation {number}");
    }
}

#[test]
fn pending_nodes_are_reported() {
    let mut bench = three_voters();
    begin(&mut bench, 2, false, 50);
    waits_for(&bench, 20, &[7, 8, 9], false);
    renew(&mut bench, 7, 2);
    waits_for(&bench, 20, &[7, 8, 9], false);
    shown(&mut bench, 7, 2);
    waits_for(&bench, 20, &[8, 9], false);
    waits_for(&bench, 50, &[8, 9], true);
    renew(&mut bench, 8, 2);
    shown(&mut bench, 8, 2);
    waits_for(&bench, 49, &[9], false);
    assert_eq!(
        bench.rotation_action(50),
        RotationAction::Settle { id: 2, pending: vec![NodeId(9)] }
    );
}

/// After an aborted rotation, a node that had migrated counts only once it was verified with its
/// third certificate. It may have lost that one in a crash, and the second one is rejected after
/// the rotation settles.
#[test]
fn a_node_is_verified_again_after_an_abort() {
    let mut bench = three_voters();
    // All members were verified with the first root, as after an earlier rotation.
    for id in &[7, 8, 9] {
        shown(&mut bench, *id, 1);
    }
    begin(&mut bench, 2, false, 50);
    renew(&mut bench, 9, 2);
    bench.trust(TrustChange::Abort { deadline: 60, now: 20 }).unwrap();
    waits_for(&bench, 20, &[9], false);
    renew(&mut bench, 9, 1);
    waits_for(&bench, 20, &[9], false);
    shown(&mut bench, 9, 1);
    assert_eq!(bench.rotation_action(20), RotationAction::Settle { id: 3, pending: Vec::new() });
}

#[test]
fn an_outdated_rotation_is_rejected() {
    let mut bench = three_voters();
    let stale = bench.trusted().trust_revision + 1;
    begin(&mut bench, 2, false, 50);
    for id in &[7, 8, 9] {
        renew(&mut bench, *id, 2);
    }
    for id in &[7, 8, 9] {
        shown(&mut bench, *id, 2);
    }
    bench.trust(TrustChange::Settle { id: 2, tokens: Vec::new(), now: 20 }).unwrap();
    let rotate = |id| TrustChange::Rotate {
        id,
        authority: authority(3),
        deadline: 90,
        stolen: false,
        now: 20,
    };
    bench.trust(rotate(stale)).expect_err("it was made for the root before");
    let current = bench.trusted().trust_revision + 1;
    bench.trust(rotate(current)).unwrap();
}

#[test]
fn a_node_that_never_switched_needs_no_verification() {
    let mut bench = three_voters();
    begin(&mut bench, 2, false, 50);
    bench.trust(TrustChange::Abort { deadline: 60, now: 20 }).unwrap();
    assert_eq!(bench.rotation_action(20), RotationAction::Settle { id: 3, pending: Vec::new() });
    bench.trust(TrustChange::Settle { id: 3, tokens: Vec::new(), now: 20 }).unwrap();
    assert!(
        bench.view(|view| read::token(view, "t1")).unwrap().is_some(),
        "an abort leaves tokens alone"
    );
    assert_eq!(bench.trusted().revoked_keys, [(KeyDigest([2; 32]), 20 + REVOCATION)]);
}

#[test]
fn ten_thousand_joins_and_removals_leave_the_state_bounded() {
    const ROUNDS: u64 = 100;
    const EACH: u64 = 100;
    const LIFE: i64 = 10;

    let mut bench = three_voters();
    let (mut most, before) = (0, bench.records(Table::Trust));

    for round in 0..ROUNDS {
        let now = 10 + round as i64;
        let node = |at: u64| {
            let id = NodeId(100 + round * EACH + at);
            CertifiedNode {
                expires: until(now + LIFE),
                ..certified(id, Role::Client, "c", root(1))
            }
        };

        let join =
            |at| Command::Trust(TrustChange::Issue { node: node(at).into(), renewal: false, now });
        let leave = |at| Command::Trust(TrustChange::NodeRemove { id: node(at).id, now });
        // A few nodes are never removed.
        let commands = (0..EACH).map(join).chain((0..EACH - 3).map(leave)).collect();

        let result = bench.entries(&[commands]);
        assert!(result.outcomes.iter().all(|outcome| outcome.result.is_ok()), "round {round}");
        most = most.max(bench.records(Table::Trust));
    }
    // Each removed node leaves at most a record or a revocation, and an entry in the expiry index,
    // until its certificate would have expired.
    let bound = before + 1 + 2 * (LIFE as usize + 2) * EACH as usize;

    assert!(
        most <= bound,
        "{most} records at most, of {} joins; {bound} are explained",
        ROUNDS * EACH
    );

    for step in 0..=(bound / 64) as i64 {
        bench.trust(TrustChange::RemoveExpired { now: 5000 + step }).unwrap();
    }
    // Apart from the number of nodes and the expiry index, nothing was added or removed.
    let left = bench.records(Table::Trust);
    assert!(left <= before + 1, "{left} records at the end, {before} before");
}
