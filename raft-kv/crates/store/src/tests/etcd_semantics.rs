//! Special cases of etcd and guarantees of this state machine, one by one.

use super::*;
use crate::limits::{COMPACT_STEP_KEYS, MAX_RETRY_CLIENTS};

fn compare(key: &str, op: CompareOp, target: CompareTarget) -> Compare {
    Compare { range: KeyRange::key(bytes(key)), op, target }
}

fn txn(compares: Vec<Compare>, success: Vec<TxnOp>, failure: Vec<TxnOp>) -> Txn {
    Txn { compares, success, failure }
}

fn op(command: Command) -> TxnOp {
    match command {
        Command::Put(request) => TxnOp::Put(request),
        Command::Delete(request) => TxnOp::Delete(request),
        Command::Txn(request) => TxnOp::Txn(request),
        other => panic!("{other:?} is no operation of a transaction"),
    }
}

fn answer_txn(reply: Result<CommandResponse, Rejection>) -> TxnResponse {
    match reply {
        Ok(CommandResponse::Txn(response)) => response,
        other => panic!("not a transaction's answer: {other:?}"),
    }
}

fn compact(revision: Revision) -> Command {
    Command::Compact { revision }
}

#[test]
fn a_compare_of_a_missing_key() {
    let mut bench = Bench::new();
    let mut holds = |op, target| {
        let request = txn(vec![compare("missing", op, target)], vec![], vec![]);
        answer_txn(bench.ask(Command::Txn(request))).succeeded
    };

    for op in [CompareOp::Equal, CompareOp::NotEqual, CompareOp::Less, CompareOp::Greater] {
        assert!(
            !holds(op, CompareTarget::Value(bytes(""))),
            "a missing key's value never compares: {op:?}"
        );
        assert!(
            !holds(op, CompareTarget::Value(bytes("x"))),
            "a missing key's value never compares: {op:?}"
        );
    }

    assert!(holds(CompareOp::Equal, CompareTarget::Version(0)));
    assert!(holds(CompareOp::Less, CompareTarget::Mod(5)));
    assert!(holds(CompareOp::Equal, CompareTarget::Create(0)));
    assert!(holds(CompareOp::NotEqual, CompareTarget::Lease(5)));
}

#[test]
fn a_compare_over_a_range_must_hold_for_every_key() {
    let mut bench = Bench::new();
    bench.put("a", "1").unwrap();
    bench.put("b", "2").unwrap();
    let mut holds = |target| {
        let compares = vec![Compare { range: KeyRange::all(), op: CompareOp::Equal, target }];
        answer_txn(bench.ask(Command::Txn(txn(compares, vec![], vec![])))).succeeded
    };
    assert!(holds(CompareTarget::Version(1)));
    assert!(!holds(CompareTarget::Value(bytes("1"))));
}

#[test]
fn only_changes_create_revisions() {
    let mut bench = Bench::new();
    assert_eq!(bench.machine.revision(), 1);

    for quiet in [
        delete(KeyRange::all()),
        Command::LeaseGrant { id: 1, ttl: 5 },
        Command::LeaseRevoke { id: 1 },
        Command::Txn(txn(vec![], vec![TxnOp::get("a")], vec![])),
        Command::Noop,
        put_leased("a", 77),
    ] {
        bench.run(quiet.clone());
        assert_eq!(bench.machine.revision(), 1, "{quiet:?}");
    }

    let two = txn(vec![], vec![op(put("a", "")), op(put("b", ""))], vec![]);
    let applied = bench.run(Command::Txn(two));
    assert_eq!(bench.machine.revision(), 2);
    assert_eq!(applied.changes.len(), 1);
    assert_eq!(applied.changes[0].events.len(), 2);

    // The first entry of a new leader only changes the applied index.
    let applied = bench.payload(CommittedPayload::Proposals(Bytes::new()));
    assert_eq!(applied.outcomes, vec![]);
    assert_eq!(applied.changes, vec![]);
}

#[test]
fn a_deleted_key_starts_over() {
    let mut bench = Bench::new();
    bench.put("k", "1").unwrap();
    bench.put("k", "2").unwrap();
    bench.ask(delete(KeyRange::key(bytes("k")))).unwrap();
    bench.put("k", "3").unwrap();

    let kv = bench.get("k", 0).unwrap();
    assert_eq!(kv.create_revision, 5);
    assert_eq!(kv.mod_revision, 5);
    assert_eq!(kv.version, 1);

    assert_eq!(bench.get("k", 4), None, "it was deleted then");
    let kv = bench.get("k", 3).unwrap();
    assert_eq!(kv.create_revision, 2);
    assert_eq!(kv.mod_revision, 3);
    assert_eq!(kv.version, 2);

    let events = bench.history(4).unwrap();
    let deleted = &events[0].events[0];
    assert_eq!(deleted.kind, EventKind::Delete);
    assert_eq!(deleted.kv, KeyValue { key: bytes("k"), mod_revision: 4, ..Default::default() });
    assert_eq!(deleted.prev.as_ref().unwrap().value, bytes("2"));
    assert_eq!(events[1].events[0].prev, None, "before it was made again there was nothing");
}

#[test]
fn a_tombstone_at_the_compacted_revision_is_still_watched() {
    let mut bench = Bench::new();
    bench.put("k", "1").unwrap();
    bench.ask(delete(KeyRange::key(bytes("k")))).unwrap();
    bench.put("other", "").unwrap();

    assert_eq!(bench.ask(compact(3)), Ok(CommandResponse::Done));

    for collected in [false, true] {
        let changes = bench.history(3).unwrap();
        assert_eq!(changes.iter().map(|change| change.revision).collect::<Vec<_>>(), [3, 4]);
        assert_eq!(changes[0].events[0].kind, EventKind::Delete);
        assert_eq!(
            changes[0].events[0].prev, None,
            "what was before is compacted; collected: {collected}"
        );
        assert_eq!(bench.get("k", 3), None);

        assert_eq!(bench.history(2), Err(Rejection::Compacted { requested: 2, compacted: 3 }));
        let below = RangeRequest::new(KeyRange::all()).at_revision(2);
        assert_eq!(bench.range(&below), Err(Rejection::Compacted { requested: 2, compacted: 3 }));

        bench.collect_all();
    }
}

#[test]
fn the_bounds_of_compaction() {
    let mut bench = Bench::new();
    assert_eq!(bench.machine.compacted(), -1);
    let compacted = |requested, compacted| Err(Rejection::Compacted { requested, compacted });
    assert_eq!(bench.ask(compact(-1)), compacted(-1, -1));
    assert_eq!(bench.ask(compact(0)), Ok(CommandResponse::Done), "a fresh store accepts 0 once");
    assert_eq!(bench.ask(compact(0)), compacted(0, 0));
    assert_eq!(bench.ask(compact(2)), Err(Rejection::FutureRevision { requested: 2, current: 1 }));
    assert_eq!(bench.ask(compact(1)), Ok(CommandResponse::Done));
    bench.reopen();
    assert_eq!(bench.machine.compacted(), 1);
    assert_eq!(bench.machine.revision(), 1);
}

#[test]
fn a_put_without_a_lease_leaves_the_old_one() {
    let mut bench = Bench::new();
    bench.ask(Command::LeaseGrant { id: 5, ttl: 10 }).unwrap();
    bench.ask(put_leased("k", 5)).unwrap();
    let keep =
        PutRequest { key: bytes("k"), ignore_lease: true, value: bytes("v"), ..Default::default() };
    bench.ask(Command::Put(keep)).unwrap();
    assert_eq!(bench.get("k", 0).unwrap().lease, 5, "ignore_lease keeps it");
    bench.put("k", "").unwrap();
    assert_eq!(bench.get("k", 0).unwrap().lease, 0);
    bench.ask(Command::LeaseRevoke { id: 5 }).unwrap();
    assert!(bench.get("k", 0).is_some());
    assert_eq!(bench.ask(put_leased("k", 5)), Err(Rejection::LeaseNotFound { id: 5 }));
}

#[test]
fn ignored_fields_must_exist_and_not_be_set() {
    let mut bench = Bench::new();
    let base = PutRequest::new("k", "");
    let value = PutRequest { ignore_value: true, ..base.clone() };
    let lease = PutRequest { ignore_lease: true, ..base.clone() };
    assert_eq!(bench.ask(Command::Put(value.clone())), Err(Rejection::KeyNotFound));
    assert_eq!(bench.ask(Command::Put(lease.clone())), Err(Rejection::KeyNotFound));
    bench.put("k", "kept").unwrap();
    let both = PutRequest { value: bytes("x"), ..value.clone() };
    assert_eq!(bench.ask(Command::Put(both)), Err(Rejection::ValueProvided));
    let both = PutRequest { lease: 3, ..lease };
    assert_eq!(bench.ask(Command::Put(both)), Err(Rejection::LeaseProvided));
    let prev = bench.ask(Command::Put(PutRequest { prev_kv: true, ..value })).unwrap();
    let CommandResponse::Put(PutResponse { prev: Some(prev) }) = prev else { panic!("{prev:?}") };
    assert_eq!(prev.value, bytes("kept"));
    assert_eq!(prev.version, 1);
    let kv = bench.get("k", 0).unwrap();
    assert_eq!(kv.value, bytes("kept"));
    assert_eq!(kv.version, 2);
}

#[test]
fn a_read_in_a_transaction_sees_what_was_put_before_it() {
    let mut bench = Bench::new();
    bench.put("k", "old").unwrap();
    let at = |revision| TxnOp::Range(RangeRequest::key("k").at_revision(revision));
    let request =
        txn(vec![], vec![TxnOp::get("k"), op(put("k", "new")), TxnOp::get("k"), at(2)], vec![]);
    let response = answer_txn(bench.ask(Command::Txn(request)));
    let values: Vec<(Bytes, Revision)> = response
        .responses
        .iter()
        .filter_map(|response| match response {
            TxnOpResponse::Range(range) => {
                Some((range.kvs[0].value.clone(), range.kvs[0].mod_revision))
            }
            _ => None,
        })
        .collect();
    assert_eq!(values, [(bytes("old"), 2), (bytes("new"), 3), (bytes("old"), 2)]);
}

#[test]
fn nested_compares_look_at_the_state_before() {
    let mut bench = Bench::new();
    let inner = txn(
        vec![compare("k", CompareOp::Equal, CompareTarget::Version(0))],
        vec![op(put("seen", "before"))],
        vec![op(put("seen", "after"))],
    );
    let outer = txn(vec![], vec![op(put("k", "")), TxnOp::Txn(inner)], vec![]);
    bench.ask(Command::Txn(outer)).unwrap();
    assert_eq!(bench.get("seen", 0).unwrap().value, bytes("before"));
}

#[test]
fn revisions_inside_a_transaction_are_checked_before_anything_is_written() {
    let mut bench = Bench::new();
    bench.put("k", "").unwrap();
    let future = RangeRequest::new(KeyRange::all()).at_revision(3);
    let request = txn(vec![], vec![op(put("k", "new")), TxnOp::Range(future.clone())], vec![]);
    let rejected = Err(Rejection::FutureRevision { requested: 3, current: 2 });
    assert_eq!(bench.ask(Command::Txn(request)), rejected, "not even the revision it would make");
    assert_eq!(bench.get("k", 0).unwrap().value, bytes(""));
    let untaken = txn(vec![], vec![op(put("k", "new"))], vec![TxnOp::Range(future)]);
    assert!(bench.ask(Command::Txn(untaken)).is_ok(), "the other path is not looked at");
}

/// Outside of a transaction, a negative revision means the current one, even after a compaction.
#[test]
fn a_revision_below_zero_inside_a_transaction_is_an_old_one() {
    let mut bench = Bench::new();
    bench.put("k", "").unwrap();
    bench.put("k", "").unwrap();

    let check = |bench: &mut Bench, revision, compacted: Option<Revision>| {
        let old = RangeRequest::new(KeyRange::all()).at_revision(revision);
        assert!(bench.range(&old).is_ok());
        let expect = || match compacted {
            Some(compacted) => Err(Rejection::Compacted { requested: revision, compacted }),
            None => Ok(()),
        };

        let reads = txn(vec![], vec![TxnOp::Range(old.clone())], vec![]);
        let read =
            bench.view(|view| read::txn_read_only(view, &reads, usize::MAX).unwrap().map(drop));
        assert_eq!(read, expect());

        let writes = txn(vec![], vec![op(put("k", "")), TxnOp::Range(old)], vec![]);
        assert_eq!(bench.ask(Command::Txn(writes)).map(drop), expect());
    };

    check(&mut bench, -1, None);
    check(&mut bench, -2, Some(-1));

    bench.ask(compact(2)).unwrap();
    check(&mut bench, -1, Some(2));
    check(&mut bench, 0, None);
}

#[test]
fn one_path_changes_a_key_at_most_once() {
    let p = |key: &str| op(put(key, ""));
    let d = |key: &str| op(delete(KeyRange::key(bytes(key))));
    let all = || op(delete(KeyRange::all()));
    let both = |then: Vec<TxnOp>, otherwise: Vec<TxnOp>| TxnOp::Txn(txn(vec![], then, otherwise));
    let then = |ops: Vec<TxnOp>| both(ops, vec![]);
    let end_before_key = || op(delete(KeyRange::span(bytes("z"), bytes("a"))));

    let cases: Vec<(&str, Vec<TxnOp>, bool)> = vec![
        ("two keys", vec![p("a"), p("b")], true),
        ("put twice", vec![p("a"), p("a")], false),
        ("put, delete", vec![p("a"), d("a")], false),
        ("delete, put", vec![d("a"), p("a")], false),
        ("range delete over a put", vec![p("q"), all()], false),
        (
            "put just behind a range",
            vec![op(delete(KeyRange::span(bytes("a"), bytes("b")))), p("b")],
            true,
        ),
        ("deletes overlap", vec![d("a"), all(), d("a")], true),
        ("an empty range deletes nothing", vec![end_before_key(), p("m")], true),
        ("nested put, outer put", vec![then(vec![p("a")]), p("a")], false),
        ("outer put, nested put", vec![p("a"), then(vec![p("a")])], false),
        ("nested delete, outer put", vec![then(vec![d("a")]), p("a")], false),
        ("outer delete, nested put", vec![d("a"), then(vec![p("a")])], false),
        ("nested put, outer delete", vec![then(vec![p("a")]), all()], false),
        ("siblings: put, put", vec![then(vec![p("a")]), then(vec![p("a")])], false),
        ("siblings: delete, put", vec![then(vec![d("a")]), then(vec![p("a")])], false),
        (
            "siblings: put, delete (etcd overlooks it)",
            vec![then(vec![p("a")]), then(vec![d("a")])],
            false,
        ),
        ("branches exclude each other", vec![both(vec![p("a")], vec![p("a")])], true),
        ("branches exclude each other: delete", vec![both(vec![d("a")], vec![p("a")])], true),
        ("either branch against its side", vec![both(vec![], vec![p("a")]), p("a")], false),
        ("deep down", vec![then(vec![then(vec![p("a")])]), d("a")], false),
    ];

    for (name, ops, fine) in cases {
        for request in [txn(vec![], ops.clone(), vec![]), txn(vec![], vec![], ops)] {
            let expect = if fine { Ok(()) } else { Err("twice") };
            let result = validate(&Command::Txn(request)).map_err(|rejection| match rejection {
                Rejection::DuplicateKey { .. } => "twice",
                other => panic!("{name}: {other}"),
            });
            assert_eq!(result, expect, "{name}");
        }
    }

    // The two branches of the outer transaction are also independent.
    assert_eq!(validate(&Command::Txn(txn(vec![], vec![p("a")], vec![d("a")]))), Ok(()));
}

#[test]
fn a_range_whose_end_is_not_after_its_key_is_empty() {
    let mut bench = Bench::new();
    bench.put("m", "").unwrap();

    for (key, end) in [("z", "a"), ("m", "m")] {
        let range = KeyRange::span(bytes(key), bytes(end));
        let request = RangeRequest::new(range.clone());
        assert_eq!(bench.range(&request), Ok(RangeResponse::default()));
        assert_eq!(
            bench.range(&RangeRequest { revision: 1, ..request }),
            Ok(RangeResponse::default())
        );
        let none = DeleteResponse { deleted: 0, prevs: vec![] };
        assert_eq!(bench.ask(delete(range)), Ok(CommandResponse::Delete(none)));
    }

    let negative = RangeRequest { range: KeyRange::all(), limit: -1, ..Default::default() };
    assert_eq!(
        bench.range(&negative).map(|found| found.kvs.len()),
        Ok(1),
        "a negative limit is none"
    );
}

#[test]
fn leases_end_with_their_keys_in_order() {
    let mut bench = Bench::new();

    let granted = bench.run(Command::LeaseGrant { id: 1, ttl: -3 });
    assert_eq!(
        granted.outcomes[0].result,
        Ok(CommandResponse::Lease { id: 1, ttl: 2 }),
        "raised to the smallest"
    );
    assert_eq!(granted.leases, [LeaseChange::Granted { id: 1, ttl: 2, node: None }]);

    bench.run(Command::LeaseGrant { id: 2, ttl: 9 });
    bench.run(Command::LeaseGrant { id: 3, ttl: 9 });
    assert_eq!(
        bench.ask(Command::LeaseGrant { id: 3, ttl: 9 }),
        Err(Rejection::LeaseExists { id: 3 })
    );

    for (key, lease) in [("c", 1), ("a", 1), ("b", 3)] {
        bench.ask(put_leased(key, lease)).unwrap();
    }
    let before = bench.machine.revision();

    let stale = bench.run(Command::LeaseExpire { ids: vec![1], term: 9 });
    assert_eq!(stale.outcomes[0].result, Err(Rejection::StaleLeader { decided: 9, applied: 1 }));
    assert!(stale.leases.is_empty() && bench.machine.revision() == before);

    let applied = bench.run(Command::LeaseExpire { ids: vec![1, 8, 2, 3, 1], term: 1 });
    let revisions: Vec<(Revision, Vec<Bytes>)> = applied
        .changes
        .iter()
        .map(|change| {
            (change.revision, change.events.iter().map(|event| event.kv.key.clone()).collect())
        })
        .collect();
    let expected = vec![(before + 1, vec![bytes("a"), bytes("c")]), (before + 2, vec![bytes("b")])];
    assert_eq!(revisions, expected, "a revision for each lease with keys, none for others");

    let ended = |id| LeaseChange::Ended { id };
    assert_eq!(applied.leases, [ended(1), ended(2), ended(3)]);
}

#[test]
fn a_retried_request_is_not_executed_again() {
    let mut bench = Bench::new();
    let with_prev = |value: &str| {
        let request = PutRequest {
            key: bytes("k"),
            value: bytes(value),
            prev_kv: true,
            ..Default::default()
        };
        Command::Put(request)
    };

    bench.put("k", "0").unwrap();
    let first = bench.ask_with_key(9, 1, with_prev("1"));
    let revision = bench.machine.revision();

    bench.reopen();
    assert_eq!(bench.ask_with_key(9, 1, with_prev("1")), first);
    assert_eq!(bench.machine.revision(), revision);

    // Rejections are stored too: a request that was reported as rejected must not be executed
    // later.
    let rejected = bench.ask_with_key(9, 2, put_leased("k", 5));
    assert_eq!(rejected, Err(Rejection::LeaseNotFound { id: 5 }));
    bench.ask(Command::LeaseGrant { id: 5, ttl: 9 }).unwrap();
    assert_eq!(bench.ask_with_key(9, 2, put_leased("k", 5)), rejected);

    assert_eq!(
        bench.ask_with_key(9, 1, with_prev("1")),
        Err(Rejection::RequestSuperseded { seq: 1, newest: 2 })
    );
    assert!(
        bench.ask_with_key(8, 1, with_prev("1")).is_ok(),
        "another client's numbers are its own"
    );

    // This also applies within one batch.
    let command = with_key(IdempotencyKey { client: 7, seq: 1 }, with_prev("x"));
    let applied = bench.entries(&[vec![command.clone()], vec![command]]);
    assert_eq!(applied.outcomes[0], ProposalResult { ..applied.outcomes[1].clone() });
    assert_eq!(applied.changes.len(), 1);
}

#[test]
fn the_least_recently_used_client_is_evicted() {
    let mut bench = Bench::new();
    let named = |client| with_key(IdempotencyKey { client, seq: 1 }, put("k", ""));
    let all: Vec<_> = (0..MAX_RETRY_CLIENTS).map(named).collect();
    bench.entries(&[all]);
    bench.ask_with_key(0, 2, Command::Noop).unwrap();
    bench.ask_with_key(MAX_RETRY_CLIENTS, 1, Command::Noop).unwrap();
    let revision = bench.machine.revision();
    bench.ask_with_key(2, 1, put("k", "")).unwrap();
    assert_eq!(bench.machine.revision(), revision, "still known");
    assert_eq!(
        bench.ask_with_key(0, 1, Command::Noop),
        Err(Rejection::RequestSuperseded { seq: 1, newest: 2 })
    );
    bench.ask_with_key(1, 1, put("k", "")).unwrap();
    assert_eq!(bench.machine.revision(), revision + 1, "forgotten, so done again");
}

#[test]
fn a_removed_member_id_is_never_reused() {
    let mut bench = Bench::new();
    let record = |id, name: &str| member(NodeId(id), name);
    let request = Some(RequestId { member: VOTER, boot: 1, seq: 1 });
    let conf = |voters: &[u64], learners: &[u64]| ConfState {
        voters: voters.iter().copied().map(NodeId).collect(),
        learners: learners.iter().copied().map(NodeId).collect(),
    };

    let mut change = |change: ConfChange, after: ConfState| {
        let applied =
            bench.payload(CommittedPayload::Config { change, request, after: after.clone() });
        assert!(applied.members_changed);
        assert_eq!(bench.machine.applied().conf, after);
        bench.reopen();
        assert_eq!(bench.machine.applied().conf, after);
        match &applied.outcomes[0].result {
            Ok(CommandResponse::Members(members)) => {
                members.iter().map(|member| (member.record.id.0, member.role)).collect::<Vec<_>>()
            }
            other => panic!("{other:?}"),
        }
    };

    use MemberRole::{Learner, Voter};
    let added = change(ConfChange::AddLearner(record(8, "two")), conf(&[7], &[8]));
    assert_eq!(added, [(7, Voter), (8, Learner)]);
    assert_eq!(
        change(ConfChange::Promote(NodeId(8)), conf(&[7, 8], &[])),
        [(7, Voter), (8, Voter)]
    );
    assert_eq!(change(ConfChange::Remove(VOTER), conf(&[8], &[])), [(8, Voter)]);

    assert!(bench.view(|view| read::removed(view, VOTER)).unwrap());

    let admit = |change: ConfChange| bench.view(|view| read::admit_change(view, &change)).unwrap();
    assert!(matches!(
        admit(ConfChange::AddLearner(record(7, "x"))),
        Err(Rejection::InvalidMemberChange { .. })
    ));
    assert!(matches!(
        admit(ConfChange::AddLearner(record(9, "two"))),
        Err(Rejection::MemberConflict { .. })
    ));
    assert_eq!(admit(ConfChange::AddLearner(record(9, "x"))), Ok(()));
    assert!(matches!(admit(ConfChange::Remove(NodeId(8))), Err(Rejection::MemberRequired { .. })));
    assert_eq!(
        admit(ConfChange::Promote(NodeId(5))),
        Err(Rejection::MemberNotFound { id: NodeId(5) })
    );

    let unknown = Command::MemberUpdate(record(7, "x"));
    assert_eq!(bench.ask(unknown), Err(Rejection::MemberNotFound { id: NodeId(7) }));

    assert!(bench.ask(Command::MemberUpdate(record(8, "renamed"))).is_ok());
    let members = bench.view(read::members).unwrap();
    assert_eq!(members.len(), 1);
    assert_eq!(members[0].record.name.as_str(), "renamed");
}

#[test]
fn members_can_exchange_their_addresses() {
    let mut bench = Bench::new();
    let one = genesis().member;
    let two = member(NodeId(8), "two");
    let after = ConfState { voters: vec![one.id], learners: vec![two.id] };
    let change = ConfChange::AddLearner(two.clone());
    bench.configure(change, after);

    // An operator can't record an address twice, but moved members announce theirs one by one.
    let moved = [
        MemberRecord { addr: two.addr.clone(), ..one.clone() },
        MemberRecord { addr: one.addr.clone(), ..two.clone() },
    ];
    let admitted = bench.view(|view| read::admit_update(view, &moved[0])).unwrap();
    assert!(matches!(admitted, Err(Rejection::MemberConflict { .. })), "{admitted:?}");

    for record in &moved {
        bench.ask(Command::MemberUpdate(record.clone())).unwrap();
    }
    let members = bench.view(read::members).unwrap();
    assert_eq!(members.into_iter().map(|member| member.record).collect::<Vec<_>>(), moved);

    let renamed = bench.ask(Command::MemberUpdate(MemberRecord { name: one.name, ..two }));
    assert!(matches!(renamed, Err(Rejection::MemberConflict { .. })), "{renamed:?}");
}

#[test]
fn tokens_and_the_root() {
    let mut bench = Bench::new();
    let ids = |bench: &Bench| {
        let tokens = bench.view(read::tokens).unwrap();
        tokens.into_iter().map(|(id, _)| id).collect::<Vec<_>>()
    };
    assert_eq!(ids(&bench), ["t1"]);
    let token = token(Role::Worker);
    let create = TrustChange::TokenCreate { id: "t0".into(), token: token.clone(), now: 5 };
    bench.trust(create).unwrap();
    assert_eq!(ids(&bench), ["t0", "t1"]);
    assert_eq!(bench.view(|view| read::token(view, "t0")).unwrap(), Some(token));
    bench.trust(TrustChange::TokenRevoke { id: "t1".into() }).unwrap();
    assert_eq!(ids(&bench), ["t0"]);
    assert!(bench.trust(TrustChange::TokenRevoke { id: "t1".into() }).is_err());
    let trusted = bench.view(read::trusted).unwrap();
    assert_eq!(trusted.roots, [authority(1)]);
    assert!(!format!("{trusted:?}").contains("key\""), "the key is never shown");
}

#[test]
fn compaction_removes_versions_in_bounded_steps() {
    let mut bench = Bench::new();
    let keys = COMPACT_STEP_KEYS as u64 * 5 / 2;
    for _ in 0..2 {
        let all: Vec<_> = (0..keys).map(|at| put(&format!("{at:06}"), "v")).collect();
        bench.entries(&[all]);
    }

    // Creates one revision with more changes than one step may remove.
    bench.ask(Command::Delete(DeleteRequest::new(KeyRange::all()))).unwrap();
    assert_eq!(bench.records(Table::Past), 2 * keys as usize);
    assert!(!bench.machine.collect().unwrap(), "nothing is compacted yet");

    bench.ask(compact(bench.machine.revision())).unwrap();
    let hash = bench.hash();

    let mut before = bench.records(Table::Past);
    let mut steps = 0;
    while bench.machine.collect().unwrap() {
        let now = bench.records(Table::Past);
        assert!(before - now <= COMPACT_STEP_KEYS && bench.hash() == hash);
        before = now;
        steps += 1;
        bench.reopen();
    }

    assert!(steps >= 5, "{steps}");
    assert_eq!(bench.records(Table::Past), 0);
    assert_eq!(bench.hash(), hash);
    assert_eq!(bench.history(bench.machine.revision()).unwrap()[0].events.len(), keys as usize);
}

#[test]
fn keys_with_many_versions_are_read_at_each_revision() {
    let mut bench = Bench::new();

    for at in 0..120 {
        // Long sequences of versions of one key, with more versions than are skipped one by one.
        let key = ["a", "a\0", "b", "c"][at / 10 % 4];
        bench.put(key, &format!("{at}")).unwrap();
    }
    bench.ask(delete(KeyRange::key(bytes("b")))).unwrap();

    for revision in 1..=bench.machine.revision() {
        let request = RangeRequest::new(KeyRange::all()).at_revision(revision);
        let kvs = bench.range(&request).unwrap().kvs;
        let one_by_one =
            ["a", "a\0", "b", "c"].into_iter().filter_map(|key| bench.get(key, revision));
        assert_eq!(kvs, one_by_one.collect::<Vec<_>>(), "at {revision}");
        let newest = kvs.iter().map(|kv| kv.mod_revision).max();
        assert!(
            newest == Some(revision) || revision == 1 || revision == 122,
            "at {revision}: {newest:?}"
        );
    }
}

#[test]
fn history_comes_in_whole_revisions() {
    let mut bench = Bench::new();
    for at in 0..10 {
        let two = vec![op(put("a", &format!("{at}"))), op(put("b", "0123456789"))];
        bench.ask(Command::Txn(txn(vec![], two, vec![]))).unwrap();
    }
    let page = |from, to, bytes| {
        bench
            .view(|view| read::history(view, read::HistoryPosition::start_of(from), to, bytes))
            .unwrap()
            .unwrap()
            .changes
    };
    assert_eq!(page(3, 99, 0).len(), 1, "at least one");
    let two_revisions = page(3, 99, 60 + 4 * size_of::<raft_kv_types::Event>());
    assert_eq!(Vec::from_iter(two_revisions.iter().map(|change| change.revision)), [3, 4]);
    assert!(page(0, 99, usize::MAX).iter().all(|change| change.events.len() == 2));
    assert_eq!(page(5, 7, usize::MAX).len(), 3);
    assert_eq!(page(12, 99, 9), vec![]);
    assert_eq!(page(7, 5, 9), vec![]);
}

#[test]
fn a_read_only_transaction_needs_no_entry() {
    let mut bench = Bench::new();
    bench.put("k", "v").unwrap();
    let compares = vec![compare("k", CompareOp::Equal, CompareTarget::Value(bytes("v")))];
    let request = txn(compares, vec![TxnOp::get("k"), TxnOp::get("none")], vec![]);
    let read = bench.view(|view| read::txn_read_only(view, &request, usize::MAX)).unwrap();
    let written = answer_txn(bench.ask(Command::Txn(request)));
    assert_eq!(read, Ok((2, written)));
    let writes = txn(vec![], vec![], vec![op(put("k", ""))]);
    assert!(matches!(
        bench.view(|view| read::txn_read_only(view, &writes, usize::MAX)).unwrap(),
        Err(Rejection::Invalid { .. })
    ));
}

#[test]
fn opening_an_invalid_store_fails() {
    assert!(StateMachine::open(MemoryStore::new()).unwrap().is_none());

    let bench = Bench::new();
    let store = bench.machine.store().clone();
    store.crash(0);

    let machine = StateMachine::open(store.clone()).unwrap().expect("creation was flushed");
    assert_eq!(machine.applied().index, 1);
    assert_eq!(machine.applied().term, 1);
    assert_eq!(machine.cluster(), ClusterId(99));

    let set = |key: &'static [u8], value: Option<Bytes>| {
        store
            .write(StateBatch { writes: vec![(Table::Meta, Bytes::from_static(key), value)] })
            .unwrap();
    };

    set(format::meta::REVISION, None);
    let damaged = StateMachine::open(store.clone()).unwrap_err();
    assert!(damaged.why.contains("\"revision\" is missing"), "{damaged}");

    set(format::meta::CLUSTER_VERSION, Some((cluster_version::NEWEST + 1).to_bytes()));
    let newer = StateMachine::open(store.clone()).unwrap_err();
    let versions = format!("versions {} to {}", cluster_version::OLDEST, cluster_version::NEWEST);
    assert!(newer.why.contains(&versions) && newer.next.contains("the newer raft-kv"), "{newer}");

    set(format::meta::CLUSTER_VERSION, Some((cluster_version::OLDEST - 1).to_bytes()));
    let older = StateMachine::open(store).unwrap_err();
    assert!(older.next.contains("an intermediate release"), "{older}");
}

#[test]
#[should_panic(expected = "entries directly follow")]
fn a_gap_in_the_log_is_a_bug() {
    let mut bench = Bench::new();
    let payload = CommittedPayload::Proposals(Bytes::new());
    let _ = bench.machine.apply(vec![CommittedEntry { index: 3, term: 1, payload }]);
}

#[test]
#[should_panic(expected = "does not contain valid proposals")]
fn a_malformed_entry_is_a_bug() {
    Bench::new().payload(CommittedPayload::Proposals(bytes("?")));
}
