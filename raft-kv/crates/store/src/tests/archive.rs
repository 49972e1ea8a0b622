//! Archives: a state that is rebuilt from a copy and the changes since equals the original one.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_types::ext::CertifiedNodeExt;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::users::{role_add, role_grant, sealed, user_add, user_grant};
use super::*;
use crate::archive::{
    Journal, Page, PageReader, Position, RecordChanges, Records, Replay, later_revocations,
};
use crate::limits::{MAX_JOURNAL_BYTES, MIN_LEASE_TTL};

fn journaled() -> (Bench, Journal) {
    let (Bench { machine, term, .. }, journal) = (Bench::new(), Journal::default());
    (Bench::with_machine(machine.with_journal(journal.clone()), term), journal)
}

/// The changes after the entry `since`, as an archiver reads them.
fn read_pages(journal: &Journal, view: &dyn crate::StateView, since: u64) -> Vec<RecordChanges> {
    let mut reader = PageReader::new(since);
    loop {
        let page = Page::read(journal, view, &reader.request, 600).unwrap();
        if let Some(changes) = reader.add(page) {
            return changes;
        }
    }
}

fn copy(bench: &Bench) -> MemoryStore {
    bench.machine.store().snapshot()
}

fn issue(id: u64) -> TrustChange {
    let node = CertifiedNode::new(NodeId(id), Role::Client, format!("n{id}"), RootDigest([1; 32]));
    TrustChange::Issue {
        node: CertifiedNode { expires: until(5000), ..node }.into(),
        renewal: false,
        now: 10,
    }
}

fn create_token(id: &str) -> TrustChange {
    let token = TokenRecord { secret: sealed("s"), ..token(Role::Worker) };
    TrustChange::TokenCreate { id: id.into(), token, now: 10 }
}

fn random_command(random: &mut StdRng) -> Command {
    let number = random.random_range(1..4u64);
    let (name, lease) = (format!("n{number}"), number as LeaseId);
    let key = format!("{name}/{}", random.random_range(0..3));
    match random.random_range(0..19) {
        0..3 => put(&key, &"v".repeat(random.random_range(0..9))),
        3..7 => put_leased(&key, random.random_range(1..4)),
        7 => delete(KeyRange::prefix(name)),
        8..11 => Command::LeaseGrant { id: lease, ttl: random.random_range(10..99) },
        11 => Command::LeaseRevoke { id: lease },
        12 => Command::Trust(issue(random.random_range(10..20))),
        13 => Command::Trust(TrustChange::NodeRemove {
            id: NodeId(random.random_range(10..20)),
            now: 10,
        }),
        14 => Command::Trust(create_token(&name)),
        15 => Command::Auth(user_add(&name)),
        16 => Command::Auth(AuthChange::UserDelete { name }),
        17 => Command::Quota { bytes: Some(number << 20) },
        _ => Command::Point(PointChange::SetSchedule(PointSchedule {
            name,
            every: Duration::from_secs(3600),
            keep: 2,
        })),
    }
}

/// All records by class, except for the history and for places in the log.
fn by_class(store: &MemoryStore) -> BTreeMap<String, Vec<(Table, Bytes, Bytes)>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    store.view(|view| {
        for table in Table::ALL {
            for (key, value) in view.scan(table, b"", None).map(Result::unwrap) {
                let class = class_of(table, &key);
                if class != StateClass::History
                    && (table, &key[..]) != (Table::Meta, format::meta::APPLIED)
                {
                    all.entry(format!("{class:?}")).or_default().push((table, key, value));
                }
            }
        }
    });
    all
}

/// Applies the changes up to `to` to a copy of `full`.
pub fn replayed(
    full: &MemoryStore,
    events: &[RevisionEvents],
    records: &[RecordChanges],
    to: Position,
) -> MemoryStore {
    let store = full.snapshot();
    let mut replay = Replay::open(store.clone()).unwrap();

    let advance = |replay: &mut Replay<MemoryStore>, revision: Revision| {
        let missing = replay.position().revision + 1..=revision;
        events
            .iter()
            .filter(|change| missing.contains(&change.revision))
            .for_each(|change| replay.revision(change).unwrap());
    };

    let (early, late): (Vec<_>, Vec<_>) =
        records.iter().partition(|record| record.position.index <= to.index);
    for changes in early {
        advance(&mut replay, changes.position.revision);
        replay.records(changes).unwrap();
    }
    advance(&mut replay, to.revision);
    for changes in late {
        replay.learn_leases(changes).unwrap();
    }

    store
}

/// From any full backup to any later entry, with the journal and after a restart has emptied it.
#[test]
fn a_restored_state_equals_the_original_class_by_class() {
    for seed in 0..8 {
        let random = &mut StdRng::seed_from_u64(seed);
        let (mut bench, journal) = journaled();
        let (mut events, mut states) = (Vec::new(), vec![copy(&bench)]);

        for _ in 0..60 {
            let entry: Vec<_> = (0..random.random_range(1..4))
                .map(|_| from_node(VOTER, random_command(random)))
                .collect();
            events.extend(bench.entries(&[entry]).changes);
            states.push(copy(&bench));
        }

        let exact = bench.view(|view| read_pages(&journal, view, 1));

        for (at, original) in states.iter().enumerate().skip(1) {
            let (full, to) =
                (&states[random.random_range(0..at)], original.view(Position::of).unwrap());
            let restarted = Journal::default();
            restarted.reset(to.index);
            let complete = original.view(|view| read_pages(&restarted, view, 1));
            for records in [&exact, &complete] {
                let restored = by_class(&replayed(full, &events, records, to));
                assert_eq!(restored, by_class(original), "seed {seed}, {to:?}");
            }
        }
    }
}

/// The journal lacks the first entries, and in one case also those during the first attempt.
#[test]
fn pages_of_changing_records_add_up_to_the_last_state() {
    for seed in 0..8 {
        let random = &mut StdRng::seed_from_u64(seed);
        let (mut bench, journal) = journaled();

        let mut change = |bench: &mut Bench, commands| {
            (0..commands).for_each(|_| {
                drop(bench.entries(&[vec![from_node(VOTER, random_command(random))]]))
            });
        };
        let restart = |bench: &Bench| journal.reset(bench.machine.applied().index);

        change(&mut bench, 40);
        restart(&bench);

        let mut reader = PageReader::new(1);
        let changes = loop {
            let page = bench.view(|view| Page::read(&journal, view, &reader.request, 600)).unwrap();
            assert!(
                page.changes.iter().all(|part| !part.is_complete || part.writes.len() <= 6),
                "{page:?}"
            );
            if let Some(changes) = reader.add(page) {
                break changes;
            }
            change(&mut bench, 4);
            if seed == 0 && reader.attempts == 1 {
                restart(&bench);
            }
        };

        // The size of a lease's keys is not archived.
        let comparable = |RecordChanges { position, is_complete, writes, .. }: &RecordChanges| {
            let writes = writes.clone().into_iter();
            let writes = writes.map(|(record_key, value)| {
                (value.filter(|_| record_key.0 != Table::Lease), record_key)
            });
            (*position, *is_complete, writes.collect::<Vec<_>>())
        };

        let expected = bench.view(RecordChanges::complete).unwrap();
        assert_eq!(
            changes.iter().map(comparable).collect::<Vec<_>>(),
            [comparable(&expected)],
            "seed {seed}"
        );
        assert_eq!(reader.attempts, if seed == 0 { 2 } else { 1 });
    }
}

/// Between two complete sets of records, it is not known when a lease was granted.
#[test]
fn a_key_keeps_a_lease_that_the_archive_does_not_know() {
    let mut bench = Bench::new();
    let (full, mut events) = (copy(&bench), Vec::new());
    for id in [1, 2] {
        bench.ask(Command::LeaseGrant { id, ttl: 600 }).unwrap();
        events.extend(bench.run(put_leased(&format!("lock{id}"), id)).changes);
    }
    let to = Position { revision: bench.machine.revision(), index: 1 };
    bench.ask(Command::LeaseRevoke { id: 1 }).unwrap();
    let later = bench.view(RecordChanges::complete).unwrap();
    let mut restored = Bench::open(replayed(&full, &events, &[later], to));
    assert_eq!(restored.view(read::leases).unwrap(), [(1, MIN_LEASE_TTL), (2, 600)]);
    restored.ask(Command::LeaseRevoke { id: 1 }).unwrap();
    assert_eq!(
        ["lock1", "lock2"].map(|key| restored.get(key, 0).map(|kv| kv.lease)),
        [None, Some(2)]
    );
}

#[test]
fn a_revision_cannot_be_repeated_skipped_or_invented() {
    let mut bench = Bench::new();
    let mut replay = Replay::open(copy(&bench)).unwrap();
    let last = bench.run(put("k", "v")).changes.remove(0);
    replay.revision(&last).unwrap();
    for revision in last.revision..last.revision + 3 {
        assert!(
            replay.revision(&RevisionEvents { revision, ..last.clone() }).is_err(),
            "{revision}"
        );
    }
}

#[test]
fn the_journal_is_bounded_and_ignores_keys() {
    let (mut bench, journal) = journaled();
    bench.ask(Command::LeaseGrant { id: 1, ttl: 60 }).unwrap();
    bench.ask(put_leased("k", 1)).unwrap();
    assert_eq!(bench.view(|view| read_pages(&journal, view, 2)), []);
    let writes = [((Table::Trust, bytes("large")), Some(vec![0; MAX_JOURNAL_BYTES].into()))].into();
    let position = bench.view(Position::of).unwrap();
    journal.extend(
        vec![RecordChanges { position, writes, ..RecordChanges::default() }],
        position.index,
    );
    assert_eq!(
        bench.view(|view| read_pages(&journal, view, 2)),
        [bench.view(RecordChanges::complete).unwrap()]
    );
}

#[test]
fn later_revocations_are_named_and_kept() {
    let (mut bench, journal) = journaled();
    let (range, password) = (KeyRange::prefix("a"), || Some(PasswordHash::Sealed(sealed("hash"))));

    bench.auth_ok([
        role_add("r"),
        role_grant("r", PermissionKind::ReadWrite, range.clone()),
        user_add("gone"),
        AuthChange::UserAdd { name: "u".into(), password: password() },
        user_grant("u", "r"),
    ]);
    for change in [issue(10), issue(11), create_token("kept"), create_token("lost")] {
        bench.trust(change).unwrap();
    }

    let then = copy(&bench);
    bench.auth_ok([
        AuthChange::UserDelete { name: "gone".into() },
        AuthChange::UserPassword { name: "u".into(), password: password() },
        AuthChange::UserRevoke { name: "u".into(), role: "r".into() },
        role_grant("r", PermissionKind::Read, range),
        user_add("intruder"),
    ]);
    let authority = CertificateAuthority { key: Some(sealed("key")), ..authority(2) };
    for change in [
        TrustChange::NodeRemove { id: NodeId(10), now: 10 },
        TrustChange::TokenRevoke { id: "lost".into() },
        TrustChange::Rotate { id: 9, authority, deadline: 99, stolen: true, now: 10 },
    ] {
        bench.trust(change).unwrap();
    }

    let mut later = then.view(Records::of).unwrap();
    bench
        .view(|view| read_pages(&journal, view, 1))
        .into_iter()
        .for_each(|changes| later.apply(changes));

    let revocations = || then.view(|view| later_revocations(view, &later, true)).unwrap();
    let mut replay = Replay::open(then.clone()).unwrap();
    let root = format!("root {} was replaced", RootDigest([1; 32]));

    let kept: Vec<_> = revocations()
        .iter()
        .map(|revocation| (revocation.what.clone(), replay.keep(revocation).unwrap()))
        .collect();
    let expect = [
        (&root[..], false),
        (&format!("client \"n10\" ({}) was removed", NodeId(10)), true),
        ("join token \"lost\" was revoked or used up", true),
        ("user \"gone\" was deleted", true),
        ("the password of user \"u\" was changed", true),
        ("user \"u\" lost the role \"r\"", true),
        ("role \"r\" lost a permission for \"a\"", true),
    ];
    assert_eq!(kept, expect.map(|(what, is_kept)| (what.to_owned(), is_kept)));

    assert_eq!(
        revocations().into_iter().map(|revocation| revocation.what).collect::<Vec<_>>(),
        [root]
    );
    assert_eq!(then.view(|view| auth::user_names(view)).unwrap(), ["u"]);
}
