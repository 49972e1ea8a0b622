//! Searches compared with the whole history, and what they cost.

use proptest::prelude::*;
use raft_kv_types::{DeleteRequest, KeyRange, Revision, RevisionEvents};

use super::*;
use crate::Command;
use crate::bench::{Bench, put};

fn query(keys: KeyRange, from: Revision, to: Revision) -> Query {
    let request = WatchRequest { range: keys, prev_kv: true, ..WatchRequest::default() };
    Query { request, wanted: HistoryRange { from, part: 0, to }, max_matches: 3 }
}

/// The events for each query, or the compacted revision. One search begins before each step.
fn deliver(view: &dyn StateView, queries: &[Query]) -> Vec<Result<Vec<RevisionEvents>, Revision>> {
    let mut delivered = vec![Ok(Vec::new()); queries.len()];
    let mut waiting: Vec<_> = queries.iter().cloned().enumerate().collect();
    let mut search = HistorySearch::default();
    while !(waiting.is_empty() && search.is_empty()) {
        if let Some((at, query)) = waiting.pop() {
            search.add(view, query.clone(), (at, query)).unwrap();
        }
        for ((at, mut query), matches) in search.step(view, 1).unwrap() {
            while matches.covers(query.wanted) {
                let chunk = matches.read(view, query.wanted, 10).unwrap();
                query.wanted.from = chunk.range.to + 1;
                delivered[at] =
                    delivered[at].clone().and_then(|before| Ok([before, chunk.changes?].concat()));
            }
            waiting.extend((query.wanted.from <= query.wanted.to).then_some((at, query)));
        }
    }
    delivered
}

fn is_complete(bench: &Bench, queries: &[Query]) -> bool {
    let expect = |query: &Query| {
        let mut all =
            bench.history(query.wanted.from).map_err(|_| bench.view(read::compacted).unwrap())?;
        all.iter_mut().for_each(|change| {
            change.events.retain(|event| query.request.range.contains(&event.kv.key))
        });
        all.retain(|change| !change.events.is_empty() && change.revision <= query.wanted.to);
        Ok(all)
    };
    bench.view(|view| deliver(view, queries)).into_iter().eq(queries.iter().map(expect))
}

fn keys() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        "[ab][0-3]".prop_map(KeyRange::key),
        "[ab]".prop_map(KeyRange::prefix),
        Just(KeyRange::all())
    ]
}

fn write() -> impl Strategy<Value = Command> {
    prop_oneof![
        4 => "[ab][0-3]".prop_map(|key| put(&key, "value")),
        1 => keys().prop_map(|range| Command::Delete(DeleteRequest { range, ..DeleteRequest::default() })),
    ]
}

proptest! {
    #[test]
    fn each_search_finds_all_of_its_events(
        entries in prop::collection::vec(prop::collection::vec(write(), 1..4), 1..20),
        compacted in 0..10i64,
        watchers in prop::collection::vec((keys(), 1..20i64, 0..40i64), 1..12),
        max_matches in prop_oneof![1..4usize, 4..40usize],
    ) {
        let mut bench = Bench::new();
        bench.entries(&entries);
        bench.run(Command::Compact { revision: compacted });
        bench.collect_all();
        let head = bench.machine.revision();
        let queries = watchers.into_iter().map(|(keys, from, len)| query(keys, from.min(head), head.min(from + len)));
        let queries = queries.map(|query| Query { max_matches, ..query });
        prop_assert!(is_complete(&bench, &Vec::from_iter(queries)));
    }
}

/// A store in which the keys `k2` to `k1001` were written at these revisions.
fn thousand_puts() -> Bench {
    let mut bench = Bench::new();
    bench.entries(&Vec::from_iter(
        (2..=1001).map(|number| vec![put(&format!("k{number}"), "value")]),
    ));
    bench
}

#[test]
fn a_search_does_not_skip_to_one_that_is_ahead() {
    let bench = thousand_puts();
    let queries = [2, 900].map(|from| query(KeyRange::prefix("k50"), from, 1001));
    assert!(is_complete(&bench, &queries));
}

#[test]
fn many_searches_cost_about_as_much_as_one() {
    let bench = thousand_puts();
    let records_read = |keys: KeyRange, count: i64| {
        let queries =
            Vec::from_iter((0..count).map(|number| query(keys.clone(), 3 + number, 1001)));
        let mut left = u64::MAX;
        bench
            .view(|view| {
                read::read_limited(view, &mut left, |view| Ok::<_, ()>(deliver(view, &queries)))
            })
            .unwrap();
        u64::MAX - left
    };
    let one = records_read(KeyRange::prefix("quiet"), 1);
    assert!(one >= 999 && records_read(KeyRange::prefix("quiet"), 100) < one * 3 / 2);
    assert!(records_read(KeyRange::key("k2"), 1) < 10, "a key that has not changed needs no pass");
}

/// Everything that a read returns is held in memory, even if the hub would filter it out later.
#[test]
fn only_what_a_watcher_gets_is_loaded() {
    let mut bench = Bench::new();
    bench.put("k", "first").unwrap();
    bench.put("k", "second").unwrap();
    bench.ask(Command::Delete(DeleteRequest::key("k"))).unwrap();

    let check = |request: WatchRequest, expect: &[(Revision, bool)]| {
        let query = Query { request, ..query(KeyRange::all(), 3, 4) };
        let changes = bench.view(|view| deliver(view, &[query])).remove(0).unwrap();
        let has_previous =
            |found: &RevisionEvents| (found.revision, found.events[0].prev.is_some());
        assert_eq!(Vec::from_iter(changes.iter().map(has_previous)), expect);
    };
    let plain = WatchRequest { range: KeyRange::key("k"), ..WatchRequest::default() };
    check(plain.clone(), &[(3, false), (4, false)]);
    check(WatchRequest { prev_kv: true, no_delete: true, ..plain.clone() }, &[(3, true)]);
    check(WatchRequest { prev_kv: true, no_put: true, ..plain }, &[(4, true)]);
}
