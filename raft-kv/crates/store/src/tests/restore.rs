//! Restoring a copy of a state as a new cluster: what is kept, what is removed, and which nodes are
//! accepted.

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

fn restored(bench: Bench, plan: &RestoreOptions) -> (Bench, RestoreResult) {
    let store = bench.machine.store().clone();
    let restored = StateMachine::restore(&store, plan).unwrap().unwrap();
    let machine = StateMachine::open(store).unwrap().unwrap();
    assert_eq!(machine.applied(), restored.applied);
    (Bench { machine, term: restored.applied.term }, restored)
}

/// Nodes that the copy had revoked stay revoked. Members of the original cluster and nodes that
/// were removed later are revoked as well.
#[test]
pub fn revoked_nodes_stay_revoked() {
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
    // A client may have renewed its certificate after the copy was made.
    let client = bench.node(2).unwrap();
    assert!(client.accepts_key(&KeyDigest([9; 32]), from_seconds(20)));
    assert!(!client.uses_key(&KeyDigest([9; 32])), "it can't be used to get anything that lasts longer");
    let (predecessors, members, tokens) = bench.view(|view| {
        (read::predecessors(view).unwrap(), read::members(view).unwrap(), read::tokens(view).unwrap())
    });
    assert_eq!(predecessors, [ClusterId(99)]);
    assert!(bench.view(read::had_other_members).unwrap());
    assert_eq!(members.iter().map(|it| it.record.id).collect::<Vec<_>>(), [NEW]);
    assert_eq!(tokens, [("new".to_owned(), token(Role::Manager))], "the original cluster has another one");
}

/// The revision and the term are raised, and no earlier revision is readable.
#[test]
pub fn the_revision_goes_up_and_history_is_gone() {
    let (mut bench, restored) = restored(before(), &plan(false));
    let revision = restored.before + 1000;
    assert_eq!(
        (restored.revision, bench.machine.revision(), bench.machine.compacted()),
        (revision, revision, revision)
    );
    assert!(restored.applied.term > 1 << 20 && restored.applied.conf.voters == [NEW]);
    let get = |revision| RangeRequest::key("k").at_revision(revision);
    let (_, found) = bench.view(|view| read::range(view, &get(0))).unwrap().unwrap();
    assert_eq!((&found.kvs[0].value[..], found.kvs[0].version), (&b"4"[..], 5));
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

/// Applying the events of all revisions again reproduces the keys, including deletes and revisions
/// with several keys.
#[test]
fn replayed_changes_reproduce_the_keys() {
    let (mut one, mut other) = (Bench::new(), Bench::new());
    let key = |number: u64| KeyRange::key(format!("k{}", number % 7));
    let put = |number: u64, lease| {
        let (key, value) = (key(number).key, bytes(&"v".repeat(usize::try_from(number % 9 * 80).unwrap())));
        PutRequest { key, value, lease, ..PutRequest::default() }
    };
    one.ask(Command::LeaseGrant { id: 5, ttl: 60 }).unwrap();
    let delete = |range| DeleteRequest { range, prev_kv: false };
    let mut changes = Vec::new();
    for number in 0..200 {
        let command = match number % 9 {
            3 => Command::Delete(delete(key(number * 5))),
            5 => Command::Delete(delete(KeyRange::prefix("k"))),
            7 => Command::Put(put(number, 5)),
            8 => Command::Txn(Txn {
                success: vec![TxnOp::Put(put(number, 0)), TxnOp::Delete(delete(key(number + 1)))],
                ..Txn::default()
            }),
            _ => Command::Put(put(number * 3, 0)),
        };
        changes.extend(one.entries(&[vec![command]]).changes);
    }
    for change in &changes {
        other.machine.replay(change).unwrap();
    }
    assert_eq!(one.machine.revision(), other.machine.revision());
    let all = |bench: &Bench| {
        let request = RangeRequest::new(KeyRange::all());
        let mut found = bench.view(|view| read::range(view, &request)).unwrap().unwrap().1.kvs;
        // The lease does not exist where the changes are applied again.
        found.iter_mut().for_each(|kv| kv.lease = 0);
        found
    };
    assert_eq!(all(&one), all(&other));
    // A revision cannot be repeated, skipped or invented.
    let last = changes.last().unwrap().clone();
    let skipped = RevisionEvents { revision: last.revision + 2, ..last.clone() };
    let foreign = RevisionEvents { revision: last.revision + 1, ..last.clone() };
    for wrong in [last, skipped, foreign] {
        assert!(other.machine.replay(&wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn without_the_data_keys_the_old_trust_state_is_replaced() {
    let (bench, _) = restored(before(), &plan(true));
    assert_eq!([2, 6].map(|id| bench.standing(id)), [NodeStanding::Unknown, NodeStanding::Unknown]);
    assert_eq!([3, 4].map(|id| bench.standing(id)), [NodeStanding::Removed, NodeStanding::Removed]);
    let (trusted, sealing, predecessors) = bench.view(|view| {
        (read::trusted(view).unwrap(), read::sealing(view).unwrap(), read::predecessors(view).unwrap())
    });
    assert_eq!((trusted.roots, sealing.active, sealing.unlock), (vec![authority(9)], 5, None));
    assert_eq!(predecessors, []);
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
        (next.member.id, next.node.id) = (id, id);
        bench = restored(bench, &next).0;
    }
    let known = bench.view(|view| read::predecessors(view)).unwrap();
    assert_eq!((known.len(), known.last()), (crate::limits::MAX_PREDECESSORS, Some(&ClusterId(218))));
}
