//! The cost of range reads, and optimizations that must not change results: cached counts, values
//! read by scans, and checksums of members that removed different versions.

use std::cell::RefCell;
use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;
use raft_kv_types::ext::StorageFailureExt;

use super::*;
use crate::count_cache::ScanNotes;
use crate::history::compact;
use crate::kv::count_cache;
use crate::kv::count_cache::CountCache;

/// A view that counts the reads through it: lookups by key, and pairs returned by scans.
#[derive(Default)]
pub struct ReadCounts {
    pub gets: BTreeMap<Table, usize>,
    pairs: BTreeMap<Table, usize>,
}

pub struct CountingView<'a>(pub &'a dyn StateView, pub RefCell<ReadCounts>);

impl StateView for CountingView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        *self.1.borrow_mut().gets.entry(table).or_default() += 1;
        self.0.get(table, key)
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> tables::Pairs<'a> {
        let pairs = self.0.scan(table, from, to);
        Box::new(pairs.inspect(move |_| *self.1.borrow_mut().pairs.entry(table).or_default() += 1))
    }
}

/// A value that is large enough to be stored separately.
fn long(of: &str) -> String {
    of.repeat(format::MAX_INLINE_BYTES + 1)
}

fn key_of(number: usize) -> String {
    format!("k{number:03}")
}

/// One hundred keys with large values, each written twice.
fn hundred() -> Bench {
    let mut bench = Bench::new();
    for text in ["x", "y"] {
        for number in 0..100 {
            bench.put(&key_of(number), &long(text)).unwrap();
        }
    }
    bench
}

fn all() -> RangeRequest {
    RangeRequest::prefix("k")
}

impl ReadCounts {
    /// The number of lookups by key, and of pairs returned by scans.
    fn of(&self, table: Table) -> (usize, usize) {
        let of = |map: &BTreeMap<Table, usize>| map.get(&table).copied().unwrap_or(0);
        (of(&self.gets), of(&self.pairs))
    }

    fn reads_values_of(&self, keys: usize) -> bool {
        self.of(Table::Values) == (keys, 0)
    }
}

fn cost<R>(bench: &Bench, read: impl FnOnce(&dyn StateView) -> R) -> (R, ReadCounts) {
    bench.view(|view| {
        let counting = CountingView(view, RefCell::default());
        let response = read(&counting);
        (response, counting.1.into_inner())
    })
}

/// Reads a range with a cached count.
fn counted(
    view: &dyn StateView,
    request: &RangeRequest,
    mut remembered: Option<count_cache::CachedCount>,
) -> Result<(Revision, RangeResponse), Rejection> {
    read::range_counted(view, request, &mut remembered, usize::MAX).unwrap()
}

#[test]
fn only_returned_values_are_read() {
    let bench = hundred();
    let base = all();
    let compare = |target| Compare { range: KeyRange::prefix("k"), op: CompareOp::Greater, target };

    let cases: Vec<(&str, RangeRequest, usize)> = vec![
        ("count_only", RangeRequest { count_only: true, ..base.clone() }, 0),
        ("keys_only", RangeRequest { keys_only: true, ..base.clone() }, 0),
        ("keys_only of old", RangeRequest { keys_only: true, revision: 50, ..base.clone() }, 0),
        ("a page", RangeRequest { limit: 7, ..base.clone() }, 7),
        ("a page of old", RangeRequest { limit: 7, revision: 50, ..base.clone() }, 7),
        (
            "the newest three",
            RangeRequest {
                limit: 3,
                sort_target: SortTarget::Mod,
                sort_order: SortOrder::Descend,
                ..base.clone()
            },
            3,
        ),
        ("filtered", RangeRequest { min_mod_revision: 200, ..base.clone() }, 2),
        ("all", base.clone(), 100),
        (
            "keys_only by value",
            RangeRequest { keys_only: true, sort_target: SortTarget::Value, ..base },
            100,
        ),
    ];

    for (what, request, expect) in cases {
        let (response, cost) = cost(&bench, |view| read::range(view, &request).unwrap().unwrap());
        assert!(cost.reads_values_of(expect), "{what}: {:?}", cost.of(Table::Values));
        if request.keys_only {
            assert!(
                response.1.kvs.iter().all(|kv| kv.value.is_empty() && kv.version > 0),
                "{what}"
            );
        }
    }

    let txn = |target| Txn { compares: vec![compare(target)], ..Default::default() };
    for (target, expect) in
        [(CompareTarget::Version(0), 0), (CompareTarget::Value(bytes("a")), 100)]
    {
        let request = txn(target);
        let ((_, response), cost) =
            cost(&bench, |view| read::txn_read_only(view, &request, usize::MAX).unwrap().unwrap());
        assert!(response.succeeded);
        assert!(cost.reads_values_of(expect), "{request:?}: {:?}", cost.of(Table::Values));
    }
}

/// As in etcd: without an order, one key more than the limit is read, and only these are sorted.
#[test]
fn without_an_order_only_the_first_keys_are_sorted() {
    let mut bench = Bench::new();
    for (key, value) in [("ka", "4"), ("kb", "3"), ("kc", "2"), ("kd", "1")] {
        bench.put(key, value).unwrap();
    }

    let check = |request: RangeRequest, expect: &[&str], more: bool| {
        let request = RangeRequest { sort_target: SortTarget::Value, ..request };
        let response = bench.range(&request).unwrap();
        let keys: Vec<_> =
            response.kvs.iter().map(|kv| std::str::from_utf8(&kv.key).unwrap()).collect();
        assert_eq!(&keys[..], expect, "{request:?}");
        assert_eq!(response.more, more, "{request:?}");
        assert_eq!(response.count, 4, "{request:?}");
    };

    let limited = |limit| RangeRequest { limit, ..all() };
    check(limited(1), &["kb"], true);
    check(limited(2), &["kc", "kb"], true);
    check(limited(3), &["kd", "kc", "kb"], true);
    check(limited(4), &["kd", "kc", "kb", "ka"], false);
    check(limited(i64::MAX), &["kd", "kc", "kb", "ka"], false);
    check(all(), &["kd", "kc", "kb", "ka"], false);

    check(RangeRequest { sort_order: SortOrder::Ascend, ..limited(1) }, &["kd"], true);
    check(RangeRequest { sort_order: SortOrder::Descend, ..limited(1) }, &["ka"], true);
    check(RangeRequest { min_mod_revision: 1, ..limited(1) }, &["kd"], true);
    check(RangeRequest { max_create_revision: 99, ..limited(1) }, &["kd"], true);
}

#[test]
fn keys_only_omits_only_the_value() {
    let mut bench = Bench::new();
    bench.ask(Command::LeaseGrant { id: -7, ttl: 60 }).unwrap();
    let value = bytes(&long("v"));
    let put = PutRequest { key: bytes("k"), value: value.clone(), lease: -7, ..Default::default() };
    bench.ask(Command::Put(put)).unwrap();
    let kv = bench.get("k", 0).unwrap();
    assert_eq!(kv.value.clone(), value);
    assert_eq!(kv.lease, -7);
    for sort_target in [SortTarget::Key, SortTarget::Value] {
        let request = RangeRequest { keys_only: true, sort_target, ..all() };
        let blank = KeyValue { value: Bytes::new(), ..kv.clone() };
        assert_eq!(bench.range(&request).unwrap().kvs, [blank]);
    }
    assert_eq!(bench.view(|view| read::lease_keys(view, -7)).unwrap().unwrap(), [bytes("k")]);
}

#[test]
fn a_later_page_reads_only_its_own_keys() {
    let bench = hundred();
    let mut counts = CountCache::with_min_count(1);
    let mut request = RangeRequest { limit: 10, ..all() };
    let mut left = 100;

    while left > 0 {
        let remembered = counts.lookup(&request.range, request.revision);
        let ((revision, page), cost) =
            cost(&bench, |view| counted(view, &request, remembered.clone()).unwrap());

        assert_eq!(page.kvs.len(), 10);
        assert_eq!(page.count, left);
        // No count is cached for the first page.
        assert!(
            cost.of(Table::Live).1 <= if left == 100 { 101 } else { 11 },
            "{:?}",
            cost.of(Table::Live)
        );
        assert!(cost.reads_values_of(10), "{:?}", cost.of(Table::Values));

        counts.record(&request, revision, &page, ScanNotes::default());
        request.revision = revision;
        request.range = count_cache::range_after(&request.range, &page.kvs[9].key);
        left -= 10;
    }
}

#[test]
fn an_overwrite_does_not_move_the_old_value() {
    let mut bench = Bench::new();
    let values = |bench: &Bench| bench.records(Table::Values);
    for value in [long("a"), long("b"), "short".into(), long("c")] {
        bench.put("k", &value).unwrap();
    }
    assert_eq!(values(&bench), 3);
    let keep = PutRequest { key: bytes("k"), ignore_value: true, ..Default::default() };
    bench.ask(Command::Put(keep)).unwrap();
    assert_eq!(bench.get("k", 0).unwrap().value, bytes(&long("c")));
    assert_eq!(values(&bench), 4);
    bench.ask(delete(KeyRange::key("k"))).unwrap();
    assert_eq!(bench.get("k", 2).unwrap().value, bytes(&long("a")));
    assert_eq!(values(&bench), 4);
    for (compact, left) in [(3, 3), (6, 1), (7, 0)] {
        bench.ask(Command::Compact { revision: compact }).unwrap();
        bench.collect_all();
        assert_eq!(values(&bench), left, "compacted at {compact}");
    }
}

#[test]
fn compaction_reads_no_versions() {
    let mut bench = Bench::new();
    for value in ["a", "b", long("c").as_str(), "d"] {
        bench.put("k", value).unwrap();
    }
    let revision = bench.machine.revision();
    bench.ask(Command::Compact { revision }).unwrap();
    let (removed, cost) = cost(&bench, |view| compact::step(view, revision).unwrap());
    assert!(removed.is_some());
    assert_eq!(cost.of(Table::Past), (0, 0));
    bench.collect_all();
    for table in [Table::Past, Table::Values] {
        assert_eq!(bench.records(table), 0, "{table:?}");
    }
}

#[test]
fn the_revisions_of_an_entry_share_records() {
    let mut bench = Bench::new();
    let entry = |from: usize| (from..from + 100).map(|key| put(&key_of(key), "v")).collect();
    bench.entries(&[entry(0), entry(50)]);

    let records = |bench: &Bench| bench.records(Table::Log);
    assert_eq!(records(&bench), 4, "64 and 36 changes for each entry");

    let check = |bench: &Bench, from: Revision| {
        let revisions = bench.history(from).unwrap().into_iter().map(|change| change.revision);
        assert!(revisions.eq(from..=201), "from {from}");
    };

    for from in [2, 3, 65, 66, 101, 102, 201] {
        check(&bench, from);
    }

    // One record has older and newer revisions than this one. The next compaction continues in it.
    for (revision, left) in [(70, 3), (165, 2), (166, 1)] {
        bench.ask(Command::Compact { revision }).unwrap();
        bench.collect_all();
        assert_eq!(records(&bench), left, "compacted at {revision}");

        check(&bench, revision);
        let superseded = bench.records(Table::Past);
        // Revisions 102 to 151 replaced keys.
        assert_eq!(superseded, if revision == 70 { 50 } else { 0 }, "compacted at {revision}");
    }
}

/// A request to the cache of counts.
#[derive(Clone, Debug)]
enum CacheStep {
    Step(random::Step),
    /// Reads this number of pages of a range.
    Pages(RangeRequest, usize),
}

fn asks() -> impl Strategy<Value = Vec<CacheStep>> {
    let pages = (random::range_request(), 1..4i64, 1..4usize);
    prop::collection::vec(
        prop_oneof![
            1 => random::steps().prop_map(|steps| steps.into_iter().take(3).map(CacheStep::Step).collect::<Vec<_>>()),
            3 => pages.prop_map(|(request, limit, pages)| {
                vec![CacheStep::Pages(RangeRequest { limit, ..request }, pages)]
            }),
        ],
        1..25,
    )
    .prop_map(|lists| lists.concat())
}

/// All responses are the same with and without the cache.
fn check_counts(asks: &[CacheStep]) -> Result<(), TestCaseError> {
    let mut bench = Bench::new();
    let mut counts = CountCache::with_min_count(1);

    for ask in asks {
        match ask {
            CacheStep::Step(random::Step::Apply(entries)) => {
                bench.entries(entries);
            }
            CacheStep::Step(random::Step::Collect) => drop(bench.machine.collect().unwrap()),
            CacheStep::Step(_) => {}
            CacheStep::Pages(request, pages) => {
                let mut request = request.clone();
                for _ in 0..*pages {
                    let remembered = counts.lookup(&request.range, request.revision);
                    let mut updated = remembered.clone();
                    let with = bench.view(|view| {
                        read::range_counted(view, &request, &mut updated, usize::MAX).unwrap()
                    });
                    let without = bench.view(|view| read::range(view, &request).unwrap());
                    prop_assert_eq!(&with, &without, "{:?} with {:?}", &request, remembered);
                    let Ok((revision, response)) = with else { break };
                    let at = if request.revision > 0 { request.revision } else { revision };
                    // Some ranges count as queues.
                    let skipped = at.unsigned_abs() % 2 * 1000;
                    counts.record(&request, at, &response, ScanNotes { skipped, updated });
                    let Some(last) = response.kvs.last() else { break };
                    if request.range.is_single() {
                        break;
                    }
                    request = RangeRequest {
                        range: count_cache::range_after(&request.range, &last.key),
                        revision: at,
                        ..request
                    };
                }
            }
        }
    }

    Ok(())
}

fn run_counts(cases: u32, max_shrink_iters: u32) -> Result<(), String> {
    run_cases(cases, max_shrink_iters, &asks(), |asks| check_counts(&asks))
}

#[test]
fn counting_a_queue_keeps_its_head() {
    let mut counts = count_cache::CountCache::default();
    let request = RangeRequest::prefix("queue/").count_only();
    let cached_count =
        count_cache::CachedCount { revision: 5, count: 3, head: Some("queue/7".into()) };
    let response: RangeResponse = RangeResponse { kvs: Vec::new(), more: false, count: 3 };

    counts.record(
        &request,
        5,
        &response,
        ScanNotes { skipped: 1000, updated: Some(cached_count.clone()) },
    );
    assert_eq!(counts.lookup(&request.range, 0), Some(cached_count));
}

#[test]
fn cached_counts_equal_those_of_a_scan() {
    run_counts(random::CASES, 2000).unwrap();
}

#[test]
fn the_count_cache_is_bounded() {
    let mut counts = CountCache::default();
    let of = |number: usize| RangeRequest::prefix(format!("{number}/"));
    let response: RangeResponse = RangeResponse { count: 1000, ..Default::default() };
    let most = crate::limits::MAX_CACHED_COUNTS / 2;

    for number in 0..most {
        counts.record(&of(number), 5, &response, ScanNotes::default());
    }

    // It was used recently, so entries that were not are evicted first.
    assert!(counts.lookup(&of(0).range, 5).is_some());
    counts.record(&of(most), 5, &response, ScanNotes::default());
    assert!(counts.lookup(&of(0).range, 9).is_some());
    assert_eq!(counts.lookup(&of(1).range, 5), None);

    // Entries for later pages evict only each other, not those of whole ranges.
    for number in 0..1000 {
        let kvs = vec![KeyValue { key: bytes(&key_of(number)), ..Default::default() }];
        counts.record(
            &all(),
            5,
            &RangeResponse { kvs, more: true, count: 1000 },
            ScanNotes::default(),
        );
    }
    assert!(counts.lookup(&of(0).range, 5).is_some());

    let page = |number: usize| count_cache::range_after(&all().range, key_of(number).as_bytes());
    assert_eq!(counts.lookup(&page(1), 5), None);
    assert_eq!(counts.lookup(&page(999), 5).map(|known| known.count), Some(999));

    for revision in 6..20 {
        counts.record(&of(0), revision, &response, ScanNotes::default());
    }
    assert_eq!(counts.lookup(&of(0).range, 1).map(|known| known.revision), Some(16));
    assert!(counts.lookup(&of(most).range, 5).is_some());

    let long = RangeRequest::prefix(vec![b'k'; 10_000]);
    counts.record(&long, 5, &response, ScanNotes::default());
    counts.record(&RangeRequest::key("k"), 5, &response, ScanNotes::default());
    let few: RangeResponse = RangeResponse { count: 3, ..Default::default() };
    counts.record(&of(most + 1), 5, &few, ScanNotes::default());

    for range in [long.range, KeyRange::key("k"), of(most + 1).range] {
        assert_eq!(counts.lookup(&range, 5), None);
    }
}

/// Compares the checksums of two members at every possible revision. One of them has applied more
/// and removed old versions.
fn members_agree(collect: bool) -> bool {
    let mut bench = hundred();
    bench.ask(delete(KeyRange::span("k010", "k020"))).unwrap();
    bench.put("k015", &long("z")).unwrap();
    bench.put("short", "s").unwrap();
    bench.ask(Command::Compact { revision: 150 }).unwrap();

    let store = bench.machine.store().snapshot();
    let mut ahead = Bench::open(store);
    if collect {
        ahead.collect_all();
    }

    for number in 0..30 {
        ahead.put(&key_of(number), "more").unwrap();
    }

    let hash = |bench: &Bench, revision| {
        bench.view(|view| read::hash_kv(view, revision)).unwrap().unwrap()
    };
    assert_eq!(hash(&bench, 0), hash(&bench, bench.machine.revision()));

    let mut found = Vec::new();
    for revision in 150..=bench.machine.revision() {
        let (mine, other) = (hash(&bench, revision), hash(&ahead, revision));
        assert_eq!(mine.revision, revision);
        assert_eq!(mine.compacted, 150);
        if mine != other {
            return false;
        }
        found.push(mine.hash);
    }

    found.sort_unstable();
    found.dedup();
    assert_eq!(found.len() as i64, bench.machine.revision() - 149, "no two revisions look alike");

    true
}

#[test]
fn checksums_do_not_depend_on_removed_versions() {
    assert!(members_agree(false));
    assert!(members_agree(true));
    let bench = hundred();
    let hash = |revision| bench.view(|view| read::hash_kv(view, revision)).unwrap();
    assert_eq!(hash(202), Err(Rejection::FutureRevision { requested: 202, current: 201 }));
    let mut bench = hundred();
    bench.ask(Command::Compact { revision: 9 }).unwrap();
    let hash = |revision| bench.view(|view| read::hash_kv(view, revision)).unwrap();
    assert_eq!(hash(8), Err(Rejection::Compacted { requested: 8, compacted: 9 }));
    assert!(hash(9).is_ok());
}

#[test]
fn a_changed_value_changes_the_checksum() {
    let bench = hundred();
    let hash = || bench.view(|view| read::hash_kv(view, 0)).unwrap().unwrap().hash;
    let before = hash();
    let key = format::value_key(b"k050", 152);
    let write =
        |value: &str| StateBatch { writes: vec![(Table::Values, key.clone(), Some(bytes(value)))] };
    bench.machine.store().write(write(&long("q"))).unwrap();
    assert_ne!(hash(), before);
    // A value whose length differs from its record is reported as damaged.
    bench.machine.store().write(write("q")).unwrap();
    assert!(bench.view(|view| read::hash_kv(view, 0)).is_err());
}

/// A view in which one record cannot be read.
struct DamagedView<'a>(&'a dyn StateView, Table, Bytes);

impl DamagedView<'_> {
    fn checked<T>(&self, table: Table, key: &[u8], found: T) -> Result<T, StorageFailure> {
        let damaged = table == self.1 && key == self.2;
        if damaged {
            Err(StorageFailure::damaged("state", "a block's checksum"))
        } else {
            Ok(found)
        }
    }
}

impl StateView for DamagedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        self.checked(table, key, ())?;
        self.0.get(table, key)
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> tables::Pairs<'a> {
        Box::new(self.0.scan(table, from, to).map(move |pair| {
            let (key, value) = pair?;
            self.checked(table, &key.clone(), (key, value))
        }))
    }
}

/// Regression test: a limited range at an old revision omitted a key whose version was damaged,
/// because newer keys were returned before the error.
#[test]
fn a_damaged_record_never_causes_a_wrong_response() {
    let mut bench = Bench::new();
    for key in ["k1", "k2", "k3", "k4", "k1", "k3"] {
        bench.put(key, &long(key)).unwrap();
    }
    bench.ask(delete(KeyRange::key("k2"))).unwrap();

    let requests: Vec<RangeRequest> = (0..=8)
        .flat_map(|revision| (0..4).map(move |limit| RangeRequest { revision, limit, ..all() }))
        .flat_map(|request| {
            [false, true].map(|count_only| RangeRequest { count_only, ..request.clone() })
        })
        .collect();

    let mut failures = 0;
    bench.view(|sound| {
        for table in [Table::Live, Table::Past, Table::Values] {
            for pair in sound.scan(table, b"", None) {
                let damaged = DamagedView(sound, table, pair.unwrap().0);
                for request in &requests {
                    match read::range(&damaged, request) {
                        Ok(response) => {
                            assert_eq!(Ok(response), read::range(sound, request), "{request:?}")
                        }
                        Err(_) => failures += 1,
                    }
                }
            }
        }
    });

    assert!(failures > 100, "{failures}");
}

#[test]
fn parts_of_a_range_are_bounded_by_keys_and_bytes() {
    let bench = hundred();
    let page = |revision, keys, most| {
        let request = RangeRequest { revision, ..all() };
        let (_, kvs, more) =
            bench.view(|view| read::page(view, &request, keys, most)).unwrap().unwrap();
        (kvs.len(), more)
    };
    assert_eq!(page(0, 10, usize::MAX), (10, true));
    assert_eq!(page(0, 100, usize::MAX), (100, false));
    assert_eq!(page(50, 100, usize::MAX), (49, false));
    assert_eq!(page(0, 100, 1), (1, true));
    assert_eq!(page(0, 100, 1500), (3, true));
}
