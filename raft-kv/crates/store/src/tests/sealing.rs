//! Data keys: after any sequence of requests, every secret can be decrypted with keys that a quorum
//! has on disk.

use std::collections::{BTreeMap, BTreeSet};

use raft_kv_types::ext::CertifiedNodeExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};

use super::users::sealed;
use super::*;

pub const SEEDS: u64 = 60;

pub(super) fn with_key(key: DataKeyId, text: &str) -> SealedSecret {
    SealedSecret([&SealedSecret::head(key)[..], text.as_bytes()].concat().into())
}

pub(super) fn activation(id: DataKeyId) -> TrustChange {
    TrustChange::KeyActivate { id, token_key: with_key(id, "token key") }
}

fn learner(id: u64) -> Command {
    let node = CertifiedNode::new(NodeId(id), Role::Manager, format!("m{id}"), RootDigest([1; 32]));
    Command::Trust(TrustChange::Issue { node: node.into(), renewal: false, now: 1 })
}

impl Bench {
    fn sealing(&self) -> SealingState {
        self.view(read::sealing).unwrap()
    }

    fn step(&self, now: i64) -> DataKeyAction {
        self.view(|view| read::seal_step(view, now, 100)).unwrap()
    }

    fn next_key(&mut self) -> Result<CommandResponse, Rejection> {
        self.trust(TrustChange::KeyNext { id: self.sealing().newest + 1, now: 10 })
    }

    /// Executes the leader's steps until nothing is left to do.
    fn drive(&mut self) {
        loop {
            let change = match self.step(10) {
                DataKeyAction::Settled | DataKeyAction::Wait { .. } => return,
                DataKeyAction::Activate(id) => activation(id),
                DataKeyAction::Settle(id) => TrustChange::KeySettle { id },
                DataKeyAction::Create(_) => {
                    self.next_key().unwrap();
                    continue;
                }
                DataKeyAction::Reseal(secrets) => {
                    let active = self.sealing().active;
                    let sealed_again = |(location, old): (SecretLocation, SealedSecret)| {
                        let new = SealedSecret(
                            [&SealedSecret::head(active)[..], &old.0[12..]].concat().into(),
                        );
                        ResealedSecret { location, old, new }
                    };
                    TrustChange::Reseal { items: secrets.into_iter().map(sealed_again).collect() }
                }
            };
            self.trust(change).unwrap();
        }
    }
}

#[test]
fn a_data_key_rotation_seals_every_secret_again() {
    let mut bench = Bench::new();
    let user =
        AuthChange::UserAdd { name: "u".into(), password: Some(PasswordHash::Sealed(sealed("h"))) };
    bench.ask(Command::Auth(user)).unwrap();
    let secret = TokenRecord { secret: sealed("t"), ..token(Role::Worker) };
    bench.trust(TrustChange::TokenCreate { id: "t2".into(), token: secret, now: 1 }).unwrap();
    bench.trust(TrustChange::Unlock { key: Some(sealed("unlock")), version: 0 }).unwrap();
    assert!(
        bench.trust(TrustChange::Unlock { key: None, version: 0 }).is_err(),
        "of another version"
    );
    assert_eq!(bench.step(0), DataKeyAction::Create(2), "another lock, another data key");

    bench.next_key().unwrap();
    assert_eq!(bench.step(10), DataKeyAction::Wait { pending: vec![VOTER] });
    assert!(bench.trust(activation(2)).is_err(), "on nobody's disk");
    bench.trust(TrustChange::KeyStored { id: 2, node: NodeId(99) }).unwrap();
    assert!(bench.trust(activation(2)).is_err(), "a stranger does not count");
    bench.trust(TrustChange::KeyStored { id: 2, node: VOTER }).unwrap();
    assert_eq!(bench.step(10), DataKeyAction::Activate(2));
    bench.trust(activation(2)).unwrap();
    assert!(
        bench.trust(TrustChange::KeySettle { id: 2 }).is_err(),
        "something is sealed with the old one"
    );
    // A rotation that is requested in the meantime starts afterwards.
    assert!(bench.next_key().is_err());
    bench.trust(TrustChange::Unlock { key: Some(with_key(2, "unlock")), version: 1 }).unwrap();
    // A secret that changes while it is being sealed again keeps its new value.
    let DataKeyAction::Reseal(secrets) = bench.step(10) else { panic!("{:?}", bench.step(10)) };
    assert_eq!(secrets.len(), 2);
    bench
        .trust(TrustChange::TokenRotate { id: "t2".into(), secret: with_key(2, "new"), now: 1 })
        .unwrap();
    let items = secrets.into_iter().map(|(location, old)| ResealedSecret {
        location,
        old,
        new: with_key(2, "new"),
    });
    bench.trust(TrustChange::Reseal { items: items.collect() }).unwrap();
    let kept = bench.view(|view| read::token(view, "t2")).unwrap().unwrap();
    assert_eq!(kept.secret, with_key(2, "new"));
    let applied = bench.run(Command::Trust(TrustChange::KeySettle { id: 2 }));
    assert!(applied.outcomes[0].result.is_ok() && applied.forget_log);
    let pending =
        AuthChange::UserAdd { name: "v".into(), password: Some(PasswordHash::Sealed(sealed("h"))) };
    assert!(bench.ask(Command::Auth(pending)).is_err(), "sealed with a key that was given up");
    assert_eq!(bench.step(10), DataKeyAction::Create(3));
}

#[test]
fn a_lost_data_key_is_replaced_and_its_number_is_not_used_again() {
    let mut bench = Bench::new();
    bench.next_key().unwrap();
    let lost = 10 + crate::limits::DATA_KEY_LOST_TIMEOUT as i64;
    assert_eq!(bench.step(lost - 1), DataKeyAction::Wait { pending: vec![VOTER] });
    assert_eq!(bench.step(lost), DataKeyAction::Create(3));
    assert!(bench.trust(TrustChange::KeyNext { id: 2, now: lost }).is_err());
    bench.next_key().unwrap();
    bench.trust(TrustChange::KeyStored { id: 2, node: VOTER }).unwrap();
    assert!(bench.trust(activation(2)).is_err() && bench.trust(activation(3)).is_err());
}

#[test]
fn unsealed_or_too_many_secrets_are_rejected() {
    let mut bench = Bench::new();
    let clear = SealedSecret(bytes("clear"));
    assert!(bench.trust(TrustChange::Unlock { key: Some(clear), version: 0 }).is_err());
    for id in [1, u64::MAX] {
        assert!(bench.trust(TrustChange::KeyNext { id, now: 1 }).is_err());
    }
    let item =
        ResealedSecret { location: SecretLocation::UnlockKey, old: sealed("a"), new: sealed("b") };
    let items = vec![item; crate::limits::MAX_RESEALED_SECRETS_PER_CHANGE + 1];
    assert!(bench.trust(TrustChange::Reseal { items }).is_err());
    assert!(bench.trust(activation(1)).is_err());
    assert!(bench.trust(TrustChange::KeySettle { id: 1 }).is_err());
}

/// Executes random requests. After each one, a quorum of the voters must have the keys on disk to
/// decrypt every secret.
pub fn run(seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut bench = Bench::new();
    // The keys on each voter's disk. There is only one voter here.
    let mut disks: BTreeMap<NodeId, BTreeSet<DataKeyId>> =
        BTreeMap::from([(VOTER, BTreeSet::from([1]))]);

    for step in 0..60 {
        let sealing = bench.sealing();
        let key = (1..=sealing.newest + 1).choose(&mut random).unwrap();
        let _ = match random.random_range(0..9) {
            0 => bench.next_key(),
            1 => {
                let password = Some(PasswordHash::Sealed(with_key(key, "h")));
                bench.ask(Command::Auth(AuthChange::UserAdd { name: format!("u{step}"), password }))
            }
            2 => bench.trust(TrustChange::TokenRotate {
                id: "t1".into(),
                secret: with_key(key, "s"),
                now: 1,
            }),
            3 => bench.trust(activation(sealing.newest)),
            4 => bench.trust(TrustChange::KeySettle { id: sealing.active }),
            5 => {
                let unlock = random.random_bool(0.7).then(|| with_key(key, "u"));
                bench.trust(TrustChange::Unlock { key: unlock, version: sealing.version })
            }
            6 => bench.trust(TrustChange::KeyStored { id: key, node: NodeId(50) }),
            7 => {
                bench.drive();
                bench.ask(learner(100 + step))
            }
            _ => {
                if let Some(next) = &sealing.next {
                    disks.get_mut(&VOTER).unwrap().insert(next.id);
                    bench.trust(TrustChange::KeyStored { id: next.id, node: VOTER }).unwrap();
                }
                Ok(CommandResponse::Done)
            }
        };

        // Members delete keys that the state no longer needs.
        let sealing = bench.sealing();
        let disk = disks.get_mut(&VOTER).unwrap();
        disk.retain(|id| *id >= sealing.old.unwrap_or(sealing.active));

        let secrets = bench.view(crate::trust::secrets).unwrap();
        for (location, secret) in secrets.iter().filter(|(_, secret)| secret.key().is_some()) {
            assert!(
                disk.contains(&secret.key().unwrap()),
                "{location:?} can't be opened by {disk:?}"
            );
        }
        assert!(disk.contains(&sealing.active), "what seals now is on no disk");
    }
}

#[test]
fn every_secret_can_be_opened_at_a_quorum() {
    (0..SEEDS).for_each(run);
}
