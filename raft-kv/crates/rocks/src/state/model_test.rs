//! Compares every kind of read with an ordered map, across merges, flushes, restarts and crashes.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use proptest::prelude::*;
use raft_kv_types::ext::StorageFailureExt;
use tempfile::TempDir;

use super::tests::{open, write};
use super::*;

type Model = BTreeMap<(Table, Bytes), Bytes>;
type Writes = Vec<(Table, Bytes, Option<Bytes>)>;

/// One table with each kind of buffer: a tree that outlives its flush, sorted runs, a tree above a
/// cache of records, and a plain tree.
const TABLES: [Table; 4] = [Table::Live, Table::Past, Table::Meta, Table::Log];
const KEYS: u8 = 12;

#[derive(Clone, Debug)]
enum Step {
    /// Writes enough batches that sorted runs are sometimes merged.
    Write(Vec<Writes>),
    /// Writes a batch while a flush is running, and reads before that flush completes.
    WriteDuringFlush(Writes),
    Flush,
    Restart,
    Crash,
}

fn key() -> impl Strategy<Value = Bytes> {
    (0..KEYS).prop_map(|key| Bytes::from(vec![key]))
}

fn writes() -> impl Strategy<Value = Writes> {
    let table = prop_oneof![prop::sample::select(&TABLES[..]), Just(Table::Past)];
    let value = prop::collection::vec(any::<u8>(), 0..3).prop_map(Bytes::from);
    prop::collection::vec((table, key(), prop::option::of(value)), 0..6)
}

/// A step, and the range that is read after it.
fn step() -> impl Strategy<Value = (Step, Bytes, Option<Bytes>)> {
    let step = prop_oneof![
        8 => prop::collection::vec(writes(), 1..12).prop_map(Step::Write),
        2 => writes().prop_map(Step::WriteDuringFlush),
        1 => Just(Step::Flush),
        1 => Just(Step::Restart),
        1 => Just(Step::Crash),
    ];
    (step, key(), prop::option::of(key()))
}

fn write_to_both(state: &StateDb, model: &mut Model, writes: Writes) {
    write(state, writes.clone());
    for (table, key, value) in writes {
        match value {
            Some(value) => model.insert((table, key), value),
            None => model.remove(&(table, key)),
        };
    }
}

/// Checks lookups of all keys, and both kinds of scan over a range.
fn check_reads(view: &dyn StateView, model: &Model, from: &[u8], to: Option<&[u8]>) {
    for table in TABLES {
        for key in (0..KEYS).map(|key| Bytes::from(vec![key])) {
            let value = view.get(table, &key).unwrap();
            assert_eq!(value.as_ref(), model.get(&(table, key)), "{table:?}");
        }

        let is_within = |key: &[u8]| key >= from && to.is_none_or(|to| key < to);
        let expected = model.iter().filter(|((of, key), _)| *of == table && is_within(key));
        let expected =
            Vec::from_iter(expected.map(|((_, key), value)| (key.clone(), value.clone())));

        let scanned: Result<Vec<_>, _> = view.scan(table, from, to).collect();
        assert_eq!(scanned.unwrap(), expected, "{table:?}");

        let mut visited = Vec::new();
        let result = view.visit(table, from, to, &mut |key, value| {
            visited.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            ControlFlow::Continue(())
        });
        assert_eq!(result, Ok(()), "{table:?}");
        assert_eq!(visited, expected, "{table:?}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_read_equals_that_of_an_ordered_map(steps in prop::collection::vec(step(), 1..20)) {
        let dir = TempDir::new().unwrap();
        let mut state = open(dir.path());
        let (mut model, mut durable) = (Model::new(), Model::new());

        for (step, from, to) in steps {
            let check = |view: &dyn StateView, model: &Model| {
                check_reads(view, model, &from, to.as_deref());
            };
            let before = model.clone();

            match step {
                // A view that is open during a step must not notice it.
                Step::Write(batches) => state.view(|view| {
                    for batch in batches { write_to_both(&state, &mut model, batch); }
                    check(view, &before);
                }),
                Step::WriteDuringFlush(batch) => {
                    let flush = state.shared.begin_flush().unwrap();
                    write_to_both(&state, &mut model, batch);
                    state.view(|view| {
                        check(view, &model);
                        state.shared.finish_flush(flush).unwrap();
                        check(view, &model);
                    });
                    durable = before;
                }
                Step::Flush => state.view(|view| {
                    state.flush().unwrap();
                    check(view, &before);
                    durable = model.clone();
                }),
                Step::Restart => {
                    drop(state);
                    state = open(dir.path());
                    durable = model.clone();
                }
                Step::Crash => {
                    // A store that has failed does not flush when it is closed.
                    state.mark_failed(StorageFailure::damaged("state", "a simulated crash"));
                    drop(state);
                    state = open(dir.path());
                    model = durable.clone();
                }
            }
            state.view(|view| check(view, &model));
        }
    }
}
