//! The six guarantees of etcd's watches (ordered, unique, reliable, atomic, resumable,
//! bookmarkable) for random watchers and histories, compared with a plain list of all changes.

use proptest::prelude::*;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// Publishes one revision. Each change has a key, and whether it is a delete.
    Publish(Vec<(u8, bool)>),
    /// Adds revisions by installing a snapshot.
    Jump(Vec<Vec<(u8, bool)>>),
    Watch {
        range: KeyRange,
        start: i64,
        no_put: bool,
        no_delete: bool,
        prev_kv: bool,
    },
    /// Polls a watcher once. The fields are the watcher, the maximum size, how much history is
    /// read, and how the store is compacted between the request and the read.
    Poll {
        watcher_index: usize,
        max_bytes: usize,
        slice: i64,
        compact_between: bool,
    },
    /// Compacts the history up to this number of revisions before the newest one.
    Compact(i64),
    Progress(usize),
    Remove(usize),
}

fn keys() -> impl Strategy<Value = Vec<(u8, bool)>> {
    prop::collection::btree_map(0u8..8, any::<bool>(), 1..4)
        .prop_map(|keys| keys.into_iter().collect())
}

fn range() -> impl Strategy<Value = KeyRange> {
    let key = |number: u8| vec![b'k', number];
    prop_oneof![
        (0u8..8).prop_map(move |number| KeyRange::key(key(number))),
        (0u8..7, 1u8..4).prop_map(move |(from, len)| KeyRange::span(key(from), key(from + len))),
        (0u8..8).prop_map(move |from| KeyRange::span(key(from), &b"\0"[..])),
        Just(KeyRange::all()),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let watch = (range(), -12i64..8, any::<[bool; 3]>());
    let poll =
        (any::<usize>(), prop_oneof![Just(1usize), Just(600), Just(usize::MAX)], 1i64..6, 0u8..8);
    prop_oneof![
        8 => keys().prop_map(Step::Publish),
        1 => prop::collection::vec(keys(), 1..5).prop_map(Step::Jump),
        3 => watch.prop_map(|(range, start, [no_put, no_delete, prev_kv])| {
            Step::Watch { range, start, no_put: no_put && !no_delete, no_delete, prev_kv }
        }),
        10 => poll.prop_map(|(watcher_index, max_bytes, slice, compact)| {
            Step::Poll { watcher_index, max_bytes, slice, compact_between: compact == 0 }
        }),
        1 => (0i64..10).prop_map(Step::Compact),
        4 => any::<usize>().prop_map(Step::Progress),
        1 => any::<usize>().prop_map(Step::Remove),
    ]
}

/// A watcher's request, and the events that it received.
struct WatcherLog {
    id: WatcherId,
    request: WatchRequest,
    start: Revision,
    future: bool,
    got: Vec<RevisionEvents>,
    compacted: bool,
}

impl WatcherLog {
    /// Compares the received events with the expected ones in `[start, to]`. The error contains the
    /// difference.
    fn check(&self, log: &BTreeMap<Revision, RevisionEvents>, to: Revision) -> Result<(), String> {
        let mut owed = Vec::new();
        for change in
            log.values().filter(|change| change.revision >= self.start && change.revision <= to)
        {
            let mut events = change.events.clone();
            events.retain(|event| {
                let kind = if event.kind == EventKind::Put {
                    !self.request.no_put
                } else {
                    !self.request.no_delete
                };
                kind && self.request.range.contains(&event.kv.key)
            });

            if !self.request.prev_kv {
                for event in events.iter_mut() {
                    event.prev = None;
                }
            }
            if !events.is_empty() {
                owed.push(RevisionEvents { revision: change.revision, events });
            }
        }

        // This single comparison covers order, duplicates, gaps, complete revisions and filters.
        if owed == self.got {
            return Ok(());
        }

        let revisions = |changes: &[RevisionEvents]| {
            changes.iter().map(|change| change.revision).collect::<Vec<_>>()
        };
        Err(format!(
            "watcher {} up to {to}: owed {:?}, got {:?}",
            self.id,
            revisions(&owed),
            revisions(&self.got)
        ))
    }

    fn last(&self) -> Revision {
        self.got.last().map_or(self.start - 1, |change| change.revision)
    }

    fn take(
        &mut self,
        batch: WatchBatch,
        log: &BTreeMap<Revision, RevisionEvents>,
        compacted: Revision,
    ) -> Result<(), String> {
        if self.compacted {
            return Err(format!("watcher {} got {batch:?} after its end", self.id));
        }

        match batch {
            WatchBatch::Changes(changes) => {
                self.got.extend(changes);
                // Resumable: nothing before any delivered batch is missing.
                self.check(log, self.last())
            }
            WatchBatch::Compacted(at) => {
                self.compacted = true;
                // The hub may not know about the newest compaction of the store yet.
                if at > compacted || self.last() + 1 >= at {
                    return Err(format!(
                        "watcher {} got {at}, the store says {compacted}",
                        self.id
                    ));
                }
                Ok(())
            }
            WatchBatch::Progress(_) | WatchBatch::Part(_) => {
                Err("a poll never makes progress notes, nor parts of what was supplied whole"
                    .into())
            }
        }
    }
}

struct HistoryTest {
    world: HubTest,
    watchers: Vec<WatcherLog>,
    /// The number of batches, reads, reported compactions and progress notifications.
    counts: [usize; 4],
}

impl HistoryTest {
    fn change(&self, revision: Revision, keys: &[(u8, bool)]) -> RevisionEvents {
        let events = keys.iter().map(|(number, gone)| {
            let key = format!("k{}", *number as char);
            if *gone { delete(&key, revision) } else { put(&key, revision) }
        });
        RevisionEvents { revision, events: events.collect() }
    }

    fn poll(
        &mut self,
        watcher_index: usize,
        max_bytes: usize,
        slice: i64,
        compact_between: bool,
    ) -> Result<bool, String> {
        let world = &mut self.world;
        let watcher = &mut self.watchers[watcher_index];

        let batch = match world.hub.poll(watcher.id, max_bytes) {
            WatchPoll::Idle => return Ok(false),
            WatchPoll::Again => None,
            WatchPoll::Batch(batch) => Some(batch),
            WatchPoll::Read(HistoryRange { from, to, .. }) => {
                self.counts[1] += 1;
                if compact_between {
                    world.compacted = world.compacted.max(world.hub.head() - 2);
                }
                let read_to = to.min(from + slice - 1);
                world.hub.supply(watcher.id, &world.read(from, read_to))
            }
        };

        if let Some(batch) = batch {
            self.counts[0] += 1;
            self.counts[2] += usize::from(matches!(batch, WatchBatch::Compacted(_)));
            watcher.take(batch, &world.log, world.compacted)?;
        }
        Ok(true)
    }

    fn watch(&mut self, request: WatchRequest) {
        let head = self.world.hub.head();
        let start = if request.start_revision == 0 { head + 1 } else { request.start_revision };
        let id = self.world.hub.add(request.clone()).unwrap();
        let watcher = WatcherLog {
            id,
            request,
            start,
            future: start > head + 1,
            got: Vec::new(),
            compacted: false,
        };
        self.watchers.push(watcher);
    }

    fn progress(&mut self, watcher_index: usize) -> Result<(), String> {
        let watcher = &self.watchers[watcher_index];
        let Some(revision) = self.world.hub.progress(watcher.id) else { return Ok(()) };
        self.counts[3] += 1;
        if watcher.future && revision < watcher.start {
            return Err(format!("progress {revision} before the start {}", watcher.start));
        }
        // Bookmarkable: all events up to this revision were delivered, and none after it.
        watcher.check(&self.world.log, revision)
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        let watcher_index =
            |number: usize, of: &[WatcherLog]| (!of.is_empty()).then(|| number % of.len());

        match step {
            Step::Publish(keys) => {
                let change = self.change(self.world.hub.head() + 1, keys);
                self.world.publish(change);
            }
            Step::Jump(revisions) => {
                for keys in revisions {
                    let revision = self.world.log.last_key_value().map_or(2, |(last, _)| last + 1);
                    self.world.log.insert(revision, self.change(revision, keys));
                }
                self.world.hub.advance(*self.world.log.last_key_value().unwrap().0);
            }
            Step::Watch { range, start, no_put, no_delete, prev_kv } => {
                let start_revision =
                    if *start == 0 { 0 } else { (self.world.hub.head() + start).max(1) };
                let (range, no_put, no_delete, prev_kv) =
                    (range.clone(), *no_put, *no_delete, *prev_kv);
                self.watch(WatchRequest {
                    range,
                    start_revision,
                    no_put,
                    no_delete,
                    prev_kv,
                    ..Default::default()
                });
            }
            Step::Poll { watcher_index: number, max_bytes, slice, compact_between } => {
                if let Some(watcher_index) = watcher_index(*number, &self.watchers) {
                    self.poll(watcher_index, *max_bytes, *slice, *compact_between)?;
                }
            }
            Step::Compact(behind) => {
                self.world.compacted = self.world.compacted.max(self.world.hub.head() - behind);
                self.world.hub.compacted(self.world.compacted);
            }
            Step::Progress(number) => {
                if let Some(watcher_index) = watcher_index(*number, &self.watchers) {
                    self.progress(watcher_index)?;
                }
            }
            Step::Remove(number) => {
                if let Some(watcher_index) = watcher_index(*number, &self.watchers) {
                    let watcher = self.watchers.remove(watcher_index);
                    self.world.hub.remove(watcher.id);
                }
            }
        }

        Ok(())
    }

    /// Polls all watchers to the end. Each must have received all its events or a notification of
    /// the compaction.
    fn finish(&mut self) -> Result<(), String> {
        let head = self.world.hub.head();
        for watcher_index in 0..self.watchers.len() {
            while self.poll(watcher_index, 600, 4, false)? {}
            if !self.watchers[watcher_index].compacted {
                self.watchers[watcher_index].check(&self.world.log, head)?;
            }
            self.progress(watcher_index)?;
        }
        Ok(())
    }
}

fn run(steps: &[Step], recent_bytes: usize) -> Result<[usize; 4], String> {
    let mut run =
        HistoryTest { world: HubTest::new(recent_bytes), watchers: Vec::new(), counts: [0; 4] };
    for step in steps {
        run.step(step)?;
    }
    run.finish()?;
    Ok(run.counts)
}

/// Runs `cases` random histories from a fixed seed. Returns the first error or the total counts.
fn search(cases: u32) -> Result<[usize; 4], String> {
    let config =
        Config { cases, failure_persistence: None, max_shrink_iters: 2000, ..Config::default() };
    let mut runner =
        TestRunner::new_with_rng(config, TestRng::deterministic_rng(RngAlgorithm::ChaCha));
    let total = std::cell::Cell::new([0; 4]);
    let steps = (
        prop::collection::vec(step(), 1..120),
        prop_oneof![Just(0usize), Just(700), Just(2500), Just(1 << 20)],
    );
    let outcome = runner.run(&steps, |(steps, recent_bytes)| {
        let counts = run(&steps, recent_bytes).map_err(TestCaseError::fail)?;
        let before = total.get();
        total.set(std::array::from_fn(|at| before[at] + counts[at]));
        Ok(())
    });
    outcome.map(|()| total.get()).map_err(|failure| failure.to_string())
}

#[test]
fn every_watcher_receives_all_matching_events() {
    let counts = search(500).unwrap_or_else(|failure| panic!("{failure}"));
    // The test is only meaningful if enough of everything happened.
    assert!(counts.into_iter().all(|count| count > 200), "{counts:?}");
}
