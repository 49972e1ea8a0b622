//! Every limit: a request at the limit is accepted, and one above it is rejected without any
//! change.

use raft_kv_types::footprint::Footprint;

use super::*;
use crate::limits::*;

/// Checks that `command` is rejected before it is proposed and when it is applied, without any
/// change.
fn rejected(bench: &mut Bench, command: Command, expect: impl Fn(&Rejection) -> bool) {
    let admitted = validate(&command).expect_err("admission refuses it");
    assert!(expect(&admitted), "{admitted:?}");
    let (keys, revision) = (bench.hash() >> 32, bench.machine.revision());
    assert_eq!(bench.ask(command), Err(admitted));
    assert_eq!(bench.hash() >> 32, keys);
    assert_eq!(bench.machine.revision(), revision);
}

fn accepted(bench: &mut Bench, command: Command) {
    assert_eq!(validate(&command), Ok(()));
    bench.ask(command).expect("it is within its bounds");
}

fn put_sized(key: usize, value: usize) -> PutRequest {
    PutRequest::new(vec![b'k'; key], vec![b'v'; value])
}

fn nested(depth: usize) -> Txn {
    let success = if depth == 1 { vec![] } else { vec![TxnOp::Txn(nested(depth - 1))] };
    Txn { success, ..Default::default() }
}

#[test]
fn keys_values_and_requests() {
    let bench = &mut Bench::new();
    accepted(bench, Command::Put(put_sized(MAX_KEY_BYTES, MAX_VALUE_BYTES)));
    rejected(bench, Command::Put(put_sized(MAX_KEY_BYTES + 1, 0)), |why| {
        matches!(why, Rejection::KeyTooLarge { .. })
    });
    rejected(bench, Command::Put(put_sized(1, MAX_VALUE_BYTES + 1)), |why| {
        matches!(why, Rejection::ValueTooLarge { .. })
    });
    rejected(bench, Command::Put(put_sized(0, 1)), |why| *why == Rejection::EmptyKey);
    // The page after the longest key can be requested.
    let after = |len| delete(KeyRange::span(vec![b'a'; len], vec![b'z'; len]));
    accepted(bench, after(MAX_KEY_BYTES + 1));
    rejected(bench, after(MAX_KEY_BYTES + 2), |why| matches!(why, Rejection::KeyTooLarge { .. }));
    let two =
        vec![TxnOp::Put(put_sized(1, MAX_VALUE_BYTES)), TxnOp::Put(put_sized(2, MAX_VALUE_BYTES))];
    rejected(bench, txn(two), |why| matches!(why, Rejection::RequestTooLarge { .. }));
}

#[test]
fn operations_and_depth() {
    let bench = &mut Bench::new();
    accepted(bench, txn(vec![TxnOp::get("a"); MAX_STORE_TXN_OPS]));
    rejected(
        bench,
        txn(vec![TxnOp::get("a"); MAX_STORE_TXN_OPS + 1]),
        |why| matches!(why, Rejection::TooManyOps { list, len: 32769, max: 32768 } if list == "success"),
    );

    // A nested transaction may only have as many operations as its parent left over.
    let inner = |len| TxnOp::Txn(Txn { failure: vec![TxnOp::get("a"); len], ..Default::default() });
    accepted(bench, txn(vec![inner(MAX_STORE_TXN_OPS - 1)]));
    rejected(
        bench,
        txn(vec![inner(MAX_STORE_TXN_OPS)]),
        |why| matches!(why, Rejection::TooManyOps { list, max: 32767, .. } if list == "failure"),
    );

    accepted(bench, Command::Txn(nested(MAX_TXN_DEPTH)));
    rejected(bench, Command::Txn(nested(MAX_TXN_DEPTH + 1)), |why| {
        matches!(why, Rejection::NestedTooDeep { .. })
    });

    // The deepest allowed transaction can also be encoded and decoded.
    let deepest = Command::Txn(nested(MAX_TXN_DEPTH));
    let proposal = Proposal::from(deepest);
    let written = vec![proposal].to_bytes();
    assert_eq!(Vec::<Proposal>::from_bytes(written.clone()).unwrap().to_bytes(), written);
}

#[test]
fn ranges_in_a_transaction() {
    let bench = &mut Bench::new();
    let all = RangeRequest::new(KeyRange::all());
    let ranges = vec![TxnOp::Range(all); MAX_TXN_OPS - 4];
    let inner =
        |len: usize| TxnOp::Txn(Txn { success: ranges[..len].to_vec(), ..Default::default() });
    let mut ops = vec![inner(MAX_TXN_OPS - 4); 3];
    ops.push(inner(12));
    accepted(bench, txn(ops.clone()));
    ops[3] = inner(13);
    rejected(
        bench,
        txn(ops),
        |why| matches!(why, Rejection::Invalid { field, .. } if field == "transaction"),
    );
}

/// A short transaction can replace many long values, which every member has to read.
#[test]
fn replaced_values() {
    let bench = &mut Bench::new();
    let (keys, value) =
        (MAX_DELETE_BYTES / 2 / MAX_VALUE_BYTES + 1, Bytes::from(vec![1; MAX_VALUE_BYTES]));
    let key = |at: usize| bytes(&format!("{at:04}"));
    for at in 0..keys {
        let put = PutRequest::new(key(at), value.clone());
        bench.ask(Command::Put(put)).unwrap();
    }
    let touch = |keys: usize| {
        let put = |at| PutRequest { key: key(at), ignore_value: true, ..Default::default() };
        txn((0..keys).map(put).map(TxnOp::Put).collect())
    };
    let before = bench.machine.revision();
    let result = bench.ask(touch(keys));
    assert!(matches!(&result, Err(Rejection::Invalid { field, .. }) if field == "transaction"));
    assert_eq!(bench.machine.revision(), before);

    // The values of one entry are written before the next one is applied.
    let index = bench.machine.applied().index;
    let payload = bench.proposals(&vec![touch(keys - 1); 3]);
    let entry = |index| CommittedEntry { index, term: 1, payload: payload.clone() };
    let mut work = bench.machine.begin(vec![entry(index + 1), entry(index + 2)]);
    assert!(bench.machine.advance(&mut work).unwrap());
    assert_eq!(bench.machine.applied().index, index + 1);
}

#[test]
fn leases_tokens_and_members() {
    let bench = &mut Bench::new();
    let out = |why: &Rejection| matches!(why, Rejection::LeaseOutOfBounds { .. });

    accepted(bench, Command::LeaseGrant { id: 1, ttl: MAX_LEASE_TTL });
    rejected(bench, Command::LeaseGrant { id: 2, ttl: MAX_LEASE_TTL + 1 }, out);
    rejected(bench, Command::LeaseGrant { id: 0, ttl: 9 }, out);

    // As in etcd, clients may choose any other ID, and a short time to live.
    accepted(bench, Command::LeaseGrant { id: -5, ttl: 9 });
    accepted(bench, Command::LeaseGrant { id: i64::MIN, ttl: -9 });

    let ids = |len: usize| Command::LeaseExpire { ids: vec![5; len], term: 1 };
    accepted(bench, ids(MAX_LEASES_PER_EXPIRY));
    let invalid = |why: &Rejection| matches!(why, Rejection::Invalid { .. });
    rejected(bench, ids(MAX_LEASES_PER_EXPIRY + 1), invalid);

    let token = |id: String, secret: String| {
        let token = TokenRecord { secret: SealedSecret(secret.into()), ..token(Role::Client) };
        Command::Trust(TrustChange::TokenCreate { id, token, now: 5 })
    };
    accepted(bench, token("i".repeat(MAX_NAME_BYTES), "s".repeat(MAX_SECRET_BYTES)));
    rejected(bench, token("i".repeat(MAX_NAME_BYTES + 1), "s".into()), invalid);
    rejected(bench, token("i".into(), "s".repeat(MAX_SECRET_BYTES + 1)), invalid);
    rejected(bench, token(String::new(), "s".into()), invalid);

    let record = |name: &str, addr: &str| {
        Command::MemberUpdate(MemberRecord { addr: addr.into(), ..member(VOTER, name) })
    };
    accepted(bench, record(&"n".repeat(MAX_NAME_BYTES), &"a".repeat(MAX_ADDR_BYTES)));
    rejected(bench, record("", "a:1"), invalid);
    rejected(bench, record("n", ""), invalid);
    rejected(bench, record("line\nbreak", "a:1"), invalid);
    rejected(bench, record("n", &"a".repeat(MAX_ADDR_BYTES + 1)), invalid);
}

#[test]
fn large_responses_are_rejected() {
    let mut bench = Bench::new();
    let keys = MAX_DELETE_BYTES / MAX_VALUE_BYTES + 2;
    let value = Bytes::from(vec![1; MAX_VALUE_BYTES]);

    for at in 0..keys {
        let key = bytes(&format!("{at:04}"));
        bench
            .ask(Command::Put(PutRequest { key, value: value.clone(), ..Default::default() }))
            .unwrap();
    }

    let all = RangeRequest::new(KeyRange::all());
    let too_large = |result: Result<RangeResponse, Rejection>| {
        matches!(result, Err(Rejection::ResponseTooLarge { .. }))
    };
    assert!(too_large(bench.range(&all)));

    let backwards = RangeRequest { sort_order: SortOrder::Descend, ..all.clone() };
    assert!(too_large(bench.range(&backwards)));

    // A page, a range of keys without values and a count are small, even if all keys must be
    // examined for the order.
    let page = bench.range(&RangeRequest { limit: 2, ..backwards }).unwrap();
    assert_eq!(page.kvs.len(), 2);
    assert!(page.more);
    assert_eq!(page.count, keys as i64);
    assert_eq!(page.kvs[0].key, bytes(&format!("{:04}", keys - 1)));

    assert_eq!(
        bench.range(&RangeRequest { keys_only: true, ..all.clone() }).unwrap().kvs.len(),
        keys
    );
    assert_eq!(
        bench.range(&RangeRequest { count_only: true, ..all.clone() }).unwrap().count,
        keys as i64
    );

    // A transaction with such a read is rejected before it is proposed. If the keys were added
    // since then, it is executed, because other members do not read the range.
    let put = TxnOp::put("0000", "");
    let writes = txn(vec![put, TxnOp::Range(all)]);
    assert!(
        bench.view(|view| read::check_cost(view, &Caller::Internal, &writes)).unwrap().is_err()
    );

    let before = bench.machine.revision();
    assert_eq!(bench.ask(writes), Ok(CommandResponse::TooLarge));
    assert_eq!(bench.machine.revision(), before + 1);

    // A delete that would return too much changes nothing.
    assert!(matches!(bench.ask(delete(KeyRange::all())), Err(Rejection::ResponseTooLarge { .. })));
    assert_eq!(bench.machine.revision(), before + 1);

    let silent = Command::Delete(DeleteRequest::new(KeyRange::all()));
    assert_eq!(
        bench.ask(silent),
        Ok(CommandResponse::Delete(DeleteResponse { deleted: keys as i64, prevs: vec![] }))
    );
}

/// Deleting small keys needs more memory than their size, so the limit counts an overhead for each.
#[test]
fn a_delete_in_one_batch_is_limited_in_size() {
    let bench = &mut Bench::new();
    let most = MAX_DELETE_BYTES / Footprint::Change.of(6, 0);

    let ops = |from: usize, to: usize| {
        let op = |at: usize| TxnOp::put(bytes(&format!("{at:06}")), "");
        txn((from..to).map(op).collect())
    };

    let mut at = 0;
    while at <= most {
        let entries: Vec<_> = (at..=most)
            .step_by(MAX_TXN_OPS)
            .take(256)
            .map(|from| vec![ops(from, (from + MAX_TXN_OPS).min(most + 1))])
            .collect();
        at += entries.len() * MAX_TXN_OPS;
        assert!(bench.entries(&entries).outcomes.iter().all(|outcome| outcome.result.is_ok()));
    }

    let revision = bench.machine.revision();
    let all = || delete(KeyRange::all());
    for command in [all(), txn(vec![TxnOp::Delete(DeleteRequest::new(KeyRange::all()))])] {
        let rejected = bench.ask(command).unwrap_err();
        assert!(
            matches!(&rejected, Rejection::Invalid { field, .. } if field == "range"),
            "{rejected:?}"
        );
    }
    assert_eq!(bench.machine.revision(), revision);

    bench.ask(delete(KeyRange::key(bytes("000000")))).unwrap();
    let Ok(CommandResponse::Delete(deleted)) = bench.ask(all()) else {
        panic!("it is at the bound")
    };
    assert_eq!(deleted.deleted as usize, most);
}

fn held(bench: &Bench, lease: LeaseId) -> usize {
    let record = bench.view(|view| crate::lease::held(view, lease)).unwrap();
    usize::try_from(record).unwrap()
}

/// A lease's size is correct however a key is attached, changed and detached.
#[test]
fn a_lease_tracks_the_size_of_its_keys() {
    let bench = &mut Bench::new();
    for id in [1, 2] {
        bench.ask(Command::LeaseGrant { id, ttl: 9 }).unwrap();
    }
    let on = |key: &str, value: &str, lease| {
        Command::Put(PutRequest {
            key: bytes(key),
            value: bytes(value),
            lease,
            ..Default::default()
        })
    };
    let kept = |key: &str, value: &str| {
        let (key, value) = (bytes(key), bytes(value));
        Command::Put(PutRequest { key, value, ignore_lease: true, ..Default::default() })
    };
    // The size of a key of one byte, given its total length with the value.
    let key = |bytes: usize| Footprint::Change.of(1, bytes - 1);

    let steps = [
        (on("a", "123", 1), key(4), 0),
        (on("a", "1", 1), key(2), 0),
        (on("b", "", 1), key(2) + key(1), 0),
        (kept("b", "1234"), key(2) + key(5), 0),
        (on("a", "12", 2), key(5), key(3)),
        (on("b", "12", 0), 0, key(3)),
        (on("b", "12", 2), 0, key(3) + key(3)),
        (delete(KeyRange::key(bytes("a"))), 0, key(3)),
        (txn(vec![TxnOp::Put(PutRequest::new("c", "").with_lease(1))]), key(1), key(3)),
        (txn(vec![TxnOp::Put(PutRequest::new("c", "").with_lease(7))]), key(1), key(3)),
    ];
    for (at, (command, first, second)) in steps.into_iter().enumerate() {
        let _ = bench.ask(command);
        assert_eq!(held(bench, 1), first, "step {at}");
        assert_eq!(held(bench, 2), second, "step {at}");
    }
    bench.ask(Command::LeaseRevoke { id: 2 }).unwrap();
    assert_eq!(bench.get("b", 0), None);
    assert_eq!(held(bench, 1), key(1));
}

/// Of several large leases that expire together, one ends in each entry. Small ones do not wait.
#[test]
fn an_expiry_is_limited_in_size() {
    let bench = &mut Bench::new();
    for id in 1..=3 {
        bench.ask(Command::LeaseGrant { id, ttl: 9 }).unwrap();
    }
    let value = Bytes::from(vec![b'v'; MAX_VALUE_BYTES]);
    let on = |lease: LeaseId, at: usize, value: &Bytes| {
        let key = bytes(&format!("{lease}/{at:03}"));
        Command::Put(PutRequest { key, value: value.clone(), lease, ..Default::default() })
    };
    for lease in [1, 2] {
        for at in 0..=MAX_DELETE_BYTES / MAX_VALUE_BYTES {
            bench.ask(on(lease, at, &value)).unwrap();
        }
    }
    bench.ask(on(3, 0, &Bytes::new())).unwrap();

    let expire = |ids: Vec<LeaseId>| Command::LeaseExpire { ids, term: 1 };
    let ended_leases = |applied: ApplyOutput| -> Vec<LeaseId> {
        let id = |change: LeaseChange| match change {
            LeaseChange::Ended { id } => id,
            other => panic!("{other:?}"),
        };
        applied.leases.into_iter().map(id).collect()
    };
    assert_eq!(ended_leases(bench.run(expire(vec![1, 2, 3]))), [3, 1]);
    assert_eq!(ended_leases(bench.run(expire(vec![1, 2, 3]))), [2]);
    assert_eq!(bench.machine.usage().keys, 0);
}
