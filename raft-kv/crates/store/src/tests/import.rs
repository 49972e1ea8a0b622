//! A new cluster with the data of another store.

use raft_kv_types::FenceRecord;
use raft_kv_types::codec::Wire;

use super::*;

const LAST: Revision = 50;

fn version(key: &str, value: &str, mod_revision: Revision, lease: LeaseId) -> KeyValue {
    KeyValue {
        key: bytes(key),
        create_revision: 2,
        mod_revision,
        version: 4,
        value: bytes(value),
        lease,
    }
}

fn imported(
    fill: impl FnOnce(&mut Import<MemoryStore>) -> Result<(), StorageFailure>,
) -> Result<Bench, Rejection> {
    imported_with(false, fill)
}

fn imported_with(
    has_reserved_keys: bool,
    fill: impl FnOnce(&mut Import<MemoryStore>) -> Result<(), StorageFailure>,
) -> Result<Bench, Rejection> {
    let store = Bench::new().machine.store().clone();
    let options =
        ImportOptions { revision: LAST, term: 1, is_restore: false, has_reserved_keys, now: 0 };
    let mut import = Import::open(store.clone(), options).unwrap();
    fill(&mut import).unwrap();
    import.finish().unwrap().map(|_| Bench::open(store))
}

#[test]
fn imported_keys_keep_their_revisions_and_leases() {
    let mut bench = imported(|import| {
        import.lease(9, 60)?;
        for number in 0..2500 {
            import.put(version(&format!("leased-{number}"), "v", 5, 9))?;
        }
        import.put(version("lease is missing", "v", 6, 8))?;
        import.put(version("replaced", &long('1'), 7, 9))?;
        import.put(version("deleted", &long('2'), 8, 9))?;
        import.put(version("replaced", &long('3'), LAST, 0))?;
        import.delete(bytes("deleted"), LAST)
    })
    .unwrap();
    assert_eq!(bench.get("replaced", 0), Some(version("replaced", &long('3'), LAST, 0)));
    assert_eq!(bench.get("lease is missing", 0).unwrap().lease, 0);
    assert_eq!(bench.records(Table::Values), 1);
    assert_eq!(bench.view(read::usage), bench.view(read::recount));

    bench.collect_all();
    assert!(matches!(bench.history(LAST - 1), Err(Rejection::Compacted { .. })));
    let kinds: Vec<_> =
        bench.history(LAST).unwrap()[0].events.iter().map(|event| event.kind).collect();
    assert_eq!(kinds, [EventKind::Put, EventKind::Delete]);

    bench.run(Command::LeaseRevoke { id: 9 });
    assert_eq!(bench.machine.usage().keys, 2);
    assert_eq!(bench.machine.revision(), LAST + 1);
}

#[test]
fn import_names_an_invalid_key_unless_it_was_deleted() {
    for (kv, expected) in [
        (version("_rk/t/1", "", 5, 0), "\"_rk/t/1\": the prefix"),
        (version(&"k".repeat(40_000), "", 5, 0), "kkk\": it has 40000 bytes"),
        (version("large", &"v".repeat(2_000_000), 5, 0), "\"large\": its value has"),
    ] {
        let why = imported(|import| import.put(kv.clone())).err().unwrap().to_string();
        assert!(why.contains(expected), "{why}");
        assert!(
            imported(|import| import.put(kv.clone()).and_then(|()| import.delete(kv.key, 6)))
                .is_ok()
        );
    }
}

#[test]
fn imported_fences_are_closed() {
    let fence = |is_closed| FenceRecord { term: 7, is_closed }.to_bytes();
    let open = KeyValue { value: fence(false), ..version("_rk/f/scheduler", "", 5, 0) };
    let bench = imported_with(true, |import| import.put(open)).unwrap();
    let closed = bench.get("_rk/f/scheduler", 0).unwrap();
    assert_eq!(closed.value, fence(true));
    assert_eq!(closed.mod_revision, LAST + 1);
    assert_eq!(bench.view(read::usage), bench.view(read::recount));
}
