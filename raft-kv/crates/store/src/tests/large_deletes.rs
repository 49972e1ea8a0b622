//! Deletes and ends of leases that run in steps. The model in `points.rs` also crashes within them.

use raft_kv_types::footprint::Footprint;

use super::*;
use crate::auth::KeyRangeSet;
use crate::limits::{
    APPLY_STEP_BYTES, APPLY_STEP_KEYS, MAX_EXPIRY_BYTES, MAX_KEY_BYTES, MAX_TXN_OPS,
};

const LEASE: LeaseId = 7;
const KEYS: usize = 3 * APPLY_STEP_KEYS;

fn key(at: usize) -> Bytes {
    bytes(&format!("k/{at:05}"))
}

/// A member with [`KEYS`] keys on [`LEASE`], and one other key.
fn filled() -> Bench {
    let mut bench = Bench::new();
    bench.ask(Command::LeaseGrant { id: LEASE, ttl: 9 }).unwrap();
    bench.put("other", "stays").unwrap();
    bench.ask(super::points::create("empty", None, 1)).unwrap();

    let puts: Vec<_> =
        (0..KEYS).map(|at| TxnOp::Put(PutRequest::new(key(at), "v").with_lease(LEASE))).collect();
    for puts in puts.chunks(MAX_TXN_OPS) {
        bench.ask(txn(puts.to_vec())).unwrap();
    }
    bench
}

fn commands() -> [Command; 3] {
    [
        Command::Delete(DeleteRequest::prefix("k/")),
        Command::LeaseRevoke { id: LEASE },
        Command::LeaseExpire { ids: vec![LEASE + 1, LEASE], term: 1 },
    ]
}

#[test]
fn no_batch_has_all_keys_and_readers_see_all_or_none() {
    for command in commands() {
        let mut bench = filled();
        let before = bench.machine.revision();
        let count = |bench: &Bench| bench.range(&RangeRequest::prefix("k/")).unwrap().count;
        let all_but_the_first = KeyRangeSet::of([KeyRange::span(key(1), "l")].iter());

        let mut output = bench.apply(command.clone());
        let mut partial_states = 0;
        while bench.machine.job().is_some() {
            partial_states += 1;
            assert_eq!(count(&bench), KEYS as i64);

            let since_point = DiffRequest::since_point("empty", None).limit(1);
            let page = bench.view(|view| read::diff(view, &since_point)).unwrap().unwrap();
            assert_eq!(page.kept[0].key, key(0));

            let keys = bench.view(|view| read::lease_keys(view, LEASE)).unwrap().unwrap();
            assert_eq!(keys, Vec::from_iter((0..KEYS).map(key)));
            let may_list = bench.view(|view| lease::lists_only(view, LEASE, &all_but_the_first));
            assert!(!may_list.unwrap(), "the first key is still one of the lease");

            assert_eq!(bench.put("other", "waits"), Err(Rejection::BlockedByJob));
            output.append(bench.apply(Command::ContinueJob));
        }
        assert_eq!(partial_states, 2, "{command:?}");

        let bounds = Some((key(0), key(KEYS - 1)));
        let large = LargeRevision { revision: before + 1, puts: 0, deletes: KEYS as u64, bounds };
        assert_eq!(output.large, vec![large]);
        assert_eq!(output.changes, Vec::new());
        assert_eq!(count(&bench), 0);
        assert_eq!(bench.machine.usage().keys, 1);
        let history = bench.history(before + 1).unwrap();
        assert_eq!(history.len(), 1);
        assert_eq!(history[0].events.len(), KEYS);
    }
}

/// These keys would fit into two steps, and into a transaction, if each counted only once.
#[test]
fn long_keys_count_several_times() {
    let per_step = APPLY_STEP_BYTES / Footprint::Change.of(MAX_KEY_BYTES, 0) + 1;
    let mut bench = Bench::new();
    for at in 0..9 * per_step {
        bench.put(&format!("{at:03}{}", "k".repeat(MAX_KEY_BYTES - 3)), "").unwrap();
    }
    let all = DeleteRequest::new(KeyRange::all());

    let rejected = bench.ask(txn(vec![TxnOp::Delete(all.clone())])).unwrap_err();
    assert!(rejected.to_string().contains("extra bytes per key"), "{rejected}");

    let before = bench.machine.applied().index;
    bench.ask(Command::Delete(all)).unwrap();
    assert_eq!(bench.machine.applied().index - before, 9);
}

#[test]
fn few_leases_with_long_keys_expire_together() {
    let per_entry = MAX_EXPIRY_BYTES / Footprint::Change.of(MAX_KEY_BYTES, 0);
    let ids = Vec::from_iter(1..=per_entry as LeaseId + 1);
    let mut bench = Bench::new();
    for &id in &ids {
        let key = format!("{id:03}{}", "k".repeat(MAX_KEY_BYTES - 3));
        bench.ask(Command::LeaseGrant { id, ttl: 9 }).unwrap();
        bench.ask(Command::Put(PutRequest::new(key, "").with_lease(id))).unwrap();
    }

    bench.ask(Command::LeaseExpire { ids, term: bench.term }).unwrap();
    assert_eq!(bench.machine.usage().keys, 1);
}

#[test]
fn a_retry_gets_the_number_of_deleted_keys() {
    let mut bench = filled();
    let deleted = DeleteResponse { deleted: KEYS as i64, prevs: Vec::new() };
    for _ in 0..2 {
        let response = bench.ask_with_key(1, 1, Command::Delete(DeleteRequest::prefix("k/")));
        assert_eq!(response, Ok(CommandResponse::Delete(deleted.clone())));
    }
}

#[test]
fn a_deposed_leader_ends_no_large_lease() {
    let mut bench = filled();
    bench.term = 2;
    let result = bench.ask(Command::LeaseExpire { ids: vec![LEASE], term: 1 });
    assert_eq!(result, Err(Rejection::StaleLeader { decided: 1, applied: 2 }));
    assert_eq!(bench.machine.usage().keys, KEYS as u64 + 1);
}
