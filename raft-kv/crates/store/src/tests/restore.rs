//! Restoring a copy of a state as a new cluster: what is kept, what is removed, and which nodes are
//! accepted.

use raft_kv_types::ext::CertifiedNodeExt;

use super::*;

const NEW: NodeId = NodeId(70);

pub fn plan(fresh: bool) -> RestoreOptions {
    let node = CertifiedNode {
        expires: until(9000),
        ..CertifiedNode::new(NEW, Role::Manager, "new", RootDigest([1; 32]))
    };
    RestoreOptions {
        cluster: ClusterId(100),
        member: member(NEW, "new"),
        node,
        token_key: SealedSecret(bytes("token key")),
        fresh: fresh.then(|| (authority(9), 5)),
        without: vec![NodeId(4), NodeId(5)],
        tokens: vec![("new".into(), token(Role::Manager))],
        raise: 1000,
        raise_term: 1 << 20,
        object_keys: Default::default(),
    }
}

fn issue(bench: &mut Bench, id: u64, role: Role) {
    let record = CertifiedNode::new(NodeId(id), role, format!("n{id}"), RootDigest([1; 32]));
    let node = CertifiedNode { expires: until(5000), issued: from_seconds(10), ..record };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: false, now: 10 }).unwrap();
}

/// A cluster with clients 2 to 4, of which 3 was removed, a worker, a point, an alarm and some
/// keys.
fn before() -> Bench {
    let mut bench = Bench::new();
    for (id, role) in [(2, Role::Client), (3, Role::Client), (4, Role::Client), (6, Role::Worker)] {
        issue(&mut bench, id, role);
    }
    bench.trust(TrustChange::NodeRemove { id: NodeId(3), now: 11 }).unwrap();
    for number in 0..5 {
        bench.put("k", &number.to_string()).unwrap();
    }
    bench.ask(Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::Corrupt))).unwrap();
    bench
}

pub fn restored(bench: Bench, plan: &RestoreOptions) -> (Bench, RestoreResult) {
    let store = bench.machine.store().clone();
    let restored = StateMachine::restore(&store, plan).unwrap().unwrap();
    let machine = StateMachine::open(store).unwrap().unwrap();
    assert_eq!(machine.applied(), restored.applied);
    (Bench::with_machine(machine, restored.applied.term), restored)
}

/// Nodes that the copy had revoked stay revoked. Members of the original cluster and nodes that
/// were removed later are revoked as well.
#[test]
fn revoked_nodes_stay_revoked() {
    let (bench, _) = restored(before(), &plan(false));

    for (id, expect) in [
        (NodeId(2), NodeStanding::Known(Role::Client)),
        (NodeId(3), NodeStanding::Removed),
        (NodeId(4), NodeStanding::Removed),
        (NodeId(5), NodeStanding::Removed),
        (NodeId(6), NodeStanding::Known(Role::Worker)),
        (VOTER, NodeStanding::Removed),
        (NEW, NodeStanding::Known(Role::Manager)),
    ] {
        assert_eq!(bench.standing(id.0), expect, "{id}");
    }

    let (predecessors, members, tokens) = bench.view(|view| {
        (
            read::predecessors(view).unwrap(),
            read::members(view).unwrap(),
            read::tokens(view).unwrap(),
        )
    });
    assert_eq!(predecessors, [ClusterId(99)]);
    assert!(bench.view(read::had_other_members).unwrap());
    assert_eq!(members.iter().map(|member| member.record.id).collect::<Vec<_>>(), [NEW]);
    assert_eq!(
        tokens,
        [("new".to_owned(), token(Role::Manager))],
        "the original cluster has another one"
    );
}

/// Gives client 2 the certificate with this number, which is both its key and the start of its
/// validity, and revokes its earlier certificates.
fn renew(bench: &mut Bench, number: u8) {
    renew_without_revoking(bench, number);
    revoke_earlier(bench);
}

fn renew_without_revoking(bench: &mut Bench, number: u8) {
    let (old, key) = (bench.node(2).unwrap(), KeyDigest([number; 32]));
    let (previous_key, valid_from) = (Some(old.key), from_seconds(number.into()));
    let node =
        CertifiedNode { key, previous_key, valid_from, replaced: None, is_restored: false, ..old };
    bench.trust(TrustChange::Issue { node: node.into(), renewal: true, now: 20 }).unwrap();
    bench.trust(TrustChange::Confirmed { nodes: vec![(NodeId(2), key)], now: 20 }).unwrap();
}

fn revoke_earlier(bench: &mut Bench) {
    let key = bench.node(2).unwrap().key;
    bench.trust(TrustChange::RevokeEarlier { id: NodeId(2), key, now: 20 }).unwrap();
}

/// The numbers of the certificates with which client 2 can connect.
fn accepted(bench: &Bench) -> Vec<u8> {
    let client = bench.node(2).unwrap();
    let is_accepted = |number: &u8| {
        let (key, valid_from) = (KeyDigest([*number; 32]), from_seconds((*number).into()));
        client.accepts_key(&key, from_seconds(1000)) || client.may_have_renewed_to(&key, valid_from)
    };
    (1..=6).filter(is_accepted).collect()
}

#[test]
fn an_archive_keeps_earlier_certificates_unless_they_were_revoked_later() {
    let mut bench = before();
    renew(&mut bench, 1);
    renew_without_revoking(&mut bench, 2);
    let archive = bench.machine.store().snapshot();
    let accepted_after_restore =
        || accepted(&restored(Bench::open(archive.snapshot()), &plan(false)).0);
    assert_eq!(accepted_after_restore(), [1, 2, 3, 4, 5, 6]);

    revoke_earlier(&mut bench);
    let later = archive
        .view(|then| bench.view(|later| crate::archive::later_revocations(then, later, true)));
    let [revocation] = &later.unwrap()[..] else { panic!("only one node has changed") };
    assert!(crate::archive::Replay::open(archive.clone()).unwrap().keep(revocation).unwrap());
    assert_eq!(accepted_after_restore(), [2, 3, 4, 5, 6]);
}

#[test]
fn revoked_certificates_stay_rejected() {
    let mut bench = before();
    for number in 1..=3 {
        renew(&mut bench, number);
    }
    let (backup, archive) = (bench.machine.store().snapshot(), bench.machine.store().snapshot());
    for number in 4..=5 {
        renew(&mut bench, number);
    }
    assert_eq!(accepted(&bench), [5]);

    let (mut from_backup, _) = restored(Bench::open(backup), &plan(false));
    assert_eq!(accepted(&from_backup), [3, 4, 5, 6]);
    assert!(
        !from_backup.node(2).unwrap().uses_key(&KeyDigest([4; 32])),
        "it gets nothing that lasts longer"
    );
    renew(&mut from_backup, 4);
    assert_eq!(accepted(&from_backup), [4]);

    let later = archive
        .view(|then| bench.view(|later| crate::archive::later_revocations(then, later, true)));
    let [renewals] = &later.unwrap()[..] else { panic!("only one node has changed") };
    assert!(crate::archive::Replay::open(archive.clone()).unwrap().keep(renewals).unwrap());
    assert!(
        renewals
            .when_kept()
            .starts_with("client \"n2\" (0000000000000002) replaced its certificate")
    );
    assert_eq!(accepted(&restored(Bench::open(archive), &plan(false)).0), [5, 6]);
}

#[test]
fn newer_certificates_are_rejected_once_the_recorded_key_was_used() {
    let mut bench = before();
    for number in 1..=3 {
        renew(&mut bench, number);
    }
    let (mut bench, _) = restored(bench, &plan(false));
    for (used, expect) in [(2, &[3, 4, 5, 6][..]), (4, &[3, 4, 5, 6]), (3, &[3])] {
        let nodes = vec![(NodeId(2), KeyDigest([used; 32]))];
        bench.trust(TrustChange::Confirmed { nodes, now: 1000 }).unwrap();
        assert_eq!(accepted(&bench), expect, "after a use of {used}");
    }
}

/// The revision and the term are raised, and no earlier revision is readable.
#[test]
fn the_revision_goes_up_and_history_is_gone() {
    let (mut bench, restored) = restored(before(), &plan(false));
    let revision = restored.before + 1000;

    assert_eq!(restored.revision, revision);
    assert_eq!(bench.machine.revision(), revision);
    assert_eq!(bench.machine.compacted(), revision);
    assert!(restored.applied.term > 1 << 20 && restored.applied.conf.voters == [NEW]);

    let get = |revision| RangeRequest::key("k").at_revision(revision);
    let (_, found) = bench.view(|view| read::range(view, &get(0))).unwrap().unwrap();
    assert_eq!(&found.kvs[0].value[..], &b"4"[..]);
    assert_eq!(found.kvs[0].version, 5);

    let old = bench.view(|view| read::range(view, &get(restored.before))).unwrap();
    assert!(matches!(old, Err(Rejection::Compacted { .. })), "{old:?}");

    assert_eq!(bench.view(read::alarms).unwrap(), []);

    // The new cluster works normally: it applies entries and removes compacted versions.
    bench.put("k", "new").unwrap();
    assert_eq!(bench.machine.revision(), revision + 1);
    bench.collect_all();
    let (_, found) = bench.view(|view| read::range(view, &get(0))).unwrap().unwrap();
    assert_eq!(&found.kvs[0].value[..], b"new");
}

#[test]
fn without_the_data_keys_the_old_trust_state_is_replaced() {
    let (bench, _) = restored(before(), &plan(true));
    assert_eq!([2, 6].map(|id| bench.standing(id)), [NodeStanding::Unknown, NodeStanding::Unknown]);
    assert_eq!([3, 4].map(|id| bench.standing(id)), [NodeStanding::Removed, NodeStanding::Removed]);
    let (trusted, sealing, predecessors) = bench.view(|view| {
        (
            read::trusted(view).unwrap(),
            read::sealing(view).unwrap(),
            read::predecessors(view).unwrap(),
        )
    });
    assert_eq!(trusted.roots, vec![authority(9)]);
    assert_eq!(sealing.active, 5);
    assert_eq!(sealing.unlock, None);
    assert_eq!(predecessors, []);
}

#[test]
fn only_the_tokens_of_clients_and_workers_are_kept() {
    for (fresh, expect) in [(false, &["new", "worker"][..]), (true, &["new"])] {
        let mut bench = Bench::new();
        let token = TokenRecord { secret: users::sealed("s"), ..token(Role::Worker) };
        bench.trust(TrustChange::TokenCreate { id: "worker".into(), token, now: 10 }).unwrap();
        let tokens = restored(bench, &plan(fresh)).0.view(read::tokens).unwrap();
        assert_eq!(tokens.iter().map(|(id, _)| id).collect::<Vec<_>>(), expect);
    }
}

#[test]
fn a_password_that_was_not_restored_can_be_set_again() {
    let password = Some(PasswordHash::Sealed(users::sealed("old")));
    let mut bench = Bench::new();
    bench.auth_ok([AuthChange::UserAdd { name: "u".into(), password }]);
    let (mut bench, _) = restored(bench, &plan(true));
    let usable = |bench: &Bench| {
        bench.view(|view| auth::user(view, "u")).unwrap().unwrap().usable_password()
    };
    assert_eq!(usable(&bench), None);
    let new = SealedSecret([&SealedSecret::head(5)[..], b"new"].concat().into());
    let password = Some(PasswordHash::Sealed(new.clone()));
    bench.auth_ok([AuthChange::UserPassword { name: "u".into(), password }]);
    assert_eq!(usable(&bench), Some(new));
}

#[test]
fn a_raise_has_bounds() {
    for (revision, raise, expect) in [
        (5, 0, None),
        (5, -1, None),
        (5, 1, Some(6)),
        (5, i64::MAX, None),
        (5, crate::limits::MAX_RAISED_REVISION - 5, Some(crate::limits::MAX_RAISED_REVISION)),
        (5, crate::limits::MAX_RAISED_REVISION - 4, None),
    ] {
        assert_eq!(check_raise(revision, raise).ok(), expect, "{revision} {raise}");
    }
}

#[test]
fn the_number_of_former_clusters_is_limited() {
    let mut bench = before();
    for number in 0..20u64 {
        let id = NodeId(70 + number);
        let mut next = RestoreOptions { cluster: ClusterId(200 + number), ..plan(false) };
        next.member.id = id;
        next.node.id = id;
        bench = restored(bench, &next).0;
    }
    let predecessors = bench.view(|view| read::predecessors(view)).unwrap();
    assert_eq!(predecessors.len(), crate::limits::MAX_PREDECESSORS);
    assert_eq!(predecessors.last(), Some(&ClusterId(218)));
}

#[test]
fn the_limits_on_the_history_stay() {
    let (mut bench, retention) = (before(), Retention::UNLIMITED.revisions(77));
    bench.ask(Command::Retention(RetentionChange::Set(retention))).unwrap();
    let usage = restored(bench, &plan(false)).0.view(read::history_usage).unwrap();
    assert_eq!(usage.retention, retention);
    assert_eq!(usage.bytes, 0);
}

/// Workers that are newer than the backup are asked for their tasks only if this fence is closed.
#[test]
fn an_orchestrator_without_workers_gets_a_closed_fence() {
    for (key, has_fence) in [("_rk/o/service/web", true), ("plain", false)] {
        let mut bench = Bench::new();
        bench.put(key, "").unwrap();

        let (bench, _) = restored(bench, &plan(false));
        let fence = bench.view(|view| view.get(crate::Table::Live, b"_rk/f")).unwrap();
        assert_eq!(fence.is_some(), has_fence, "{key}");
    }
}
