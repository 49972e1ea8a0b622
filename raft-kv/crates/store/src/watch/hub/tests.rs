//! The guarantees of watches compared with a plain log, and known watch bugs of etcd by name.

use raft_kv_types::{EventKind, KeyRange, KeyValue};

use super::*;

fn kv(key: &str, revision: Revision) -> KeyValue {
    KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        value: Bytes::from(revision.to_string()),
        lease: 0,
    }
}

fn put(key: &str, revision: Revision) -> Event {
    Event { kind: EventKind::Put, kv: kv(key, revision), prev: Some(kv(key, revision - 1)) }
}

fn delete(key: &str, revision: Revision) -> Event {
    let gone = KeyValue {
        key: Bytes::copy_from_slice(key.as_bytes()),
        mod_revision: revision,
        ..KeyValue::default()
    };
    Event { kind: EventKind::Delete, kv: gone, prev: Some(kv(key, revision - 1)) }
}

fn change(revision: Revision, keys: &str) -> RevisionEvents {
    RevisionEvents { revision, events: keys.split(' ').map(|key| put(key, revision)).collect() }
}

/// A hub with the history of its store.
struct HubTest {
    hub: WatchHub,
    log: BTreeMap<Revision, RevisionEvents>,
    /// The store may have been compacted further than the hub knows.
    compacted: Revision,
}

const EVERYTHING: usize = usize::MAX;

impl HubTest {
    /// Starts at revision 1, like an empty store.
    fn new(recent_bytes: usize) -> Self {
        Self {
            hub: WatchHub::new(WatchHubOptions { recent_bytes }, 1),
            log: BTreeMap::new(),
            compacted: 0,
        }
    }

    fn publish(&mut self, change: RevisionEvents) -> Vec<WatcherId> {
        self.log.insert(change.revision, change.clone());
        self.hub.publish(vec![change])
    }

    /// Writes the same keys at each of the revisions.
    fn fill(
        &mut self,
        revisions: std::ops::RangeInclusive<Revision>,
        keys: &str,
    ) -> Vec<WatcherId> {
        revisions.flat_map(|revision| self.publish(change(revision, keys))).collect()
    }

    /// Publishes a revision by its summary only. Returns the watchers that must read it.
    fn publish_large(&mut self, change: &RevisionEvents) -> Vec<WatcherId> {
        let mut large = LargeRevision { revision: change.revision, ..LargeRevision::default() };
        large.add(&change.events);
        self.hub.publish_large(&large)
    }

    fn watch(&mut self, range: KeyRange, start_revision: Revision) -> WatcherId {
        self.hub.add(WatchRequest { range, start_revision, ..WatchRequest::default() }).unwrap()
    }

    fn read(&self, from: Revision, to: Revision) -> HistoryChunk {
        let changes = || self.log.range(from..=to).map(|(_, change)| change.clone()).collect();
        let changes = if from < self.compacted { Err(self.compacted) } else { Ok(changes()) };
        HistoryChunk { range: HistoryRange { from, part: 0, to }, changes, rest: None }
    }

    /// Polls until the watcher is idle, and reads at most `slice` revisions of history at a time.
    fn drain(&mut self, id: WatcherId, max_bytes: usize, slice: Revision) -> Vec<WatchBatch> {
        let mut batches = Vec::new();
        loop {
            match self.hub.poll(id, max_bytes) {
                WatchPoll::Idle => return batches,
                WatchPoll::Again => {}
                WatchPoll::Batch(batch) => batches.push(batch),
                WatchPoll::Read(HistoryRange { from, part, to }) => {
                    assert!(part == 0 && from <= to && to <= self.hub.head());
                    let read_to = to.min(from + slice - 1);
                    batches.extend(self.hub.supply(id, &self.read(from, read_to)));
                }
            }
        }
    }

    /// The revisions that a watcher receives now.
    fn revisions(&mut self, id: WatcherId) -> Vec<Revision> {
        let batches = self.drain(id, EVERYTHING, 3);
        batches.iter().flat_map(changes_of).map(|change| change.revision).collect()
    }
}

fn changes_of(batch: &WatchBatch) -> &[RevisionEvents] {
    match batch {
        WatchBatch::Changes(changes) => changes,
        other => panic!("events were expected, not {other:?}"),
    }
}

/// A hub at the revision `head`, a watcher that is behind its ring, and the history that it asks
/// for.
fn behind(head: Revision) -> (HubTest, WatcherId, HistoryRange) {
    let mut world = HubTest::new(400);
    let id = world.watch(KeyRange::key("a"), 0);
    world.fill(2..=head, "a");
    let WatchPoll::Read(range) = world.hub.poll(id, EVERYTHING) else {
        panic!("it is behind the ring")
    };
    (world, id, range)
}

#[test]
fn a_watcher_catches_up_while_writes_continue() {
    let (mut world, id, range) = behind(20);
    world.fill(21..=21, "a");
    world.hub.supply(id, &world.read(range.from, range.to)).unwrap();
    assert!(matches!(world.hub.poll(id, EVERYTHING), WatchPoll::Batch(_)));
}

#[test]
fn only_matching_watchers_are_returned_once() {
    let mut world = HubTest::new(1 << 20);
    let key = world.watch(KeyRange::key("a"), 0);
    let prefix = world.watch(KeyRange::prefix("b"), 0);
    let all = world.watch(KeyRange::all(), 0);
    assert_eq!(world.publish(change(2, "a")), [key, all]);
    assert_eq!(world.publish(change(3, "a b1 b2")), [prefix]);
    assert_eq!(world.revisions(key), [2, 3]);
    assert_eq!(world.revisions(prefix), [3]);
    assert_eq!(world.revisions(all), [2, 3]);
    assert_eq!(world.hub.poll(all, EVERYTHING), WatchPoll::Idle);
    world.hub.remove(key);
    world.hub.remove(key);
    assert_eq!(world.publish(change(4, "a")), [all]);
    assert_eq!(world.hub.poll(key, EVERYTHING), WatchPoll::Idle);
}

/// Only the size of keys and values is limited, and not that of the messages that they came in.
#[test]
fn events_and_watchers_keep_no_message_in_memory() {
    let message = Bytes::from(b"key, new, old".to_vec());
    let version =
        |value| KeyValue { key: message.slice(..3), value: message.slice(value), ..kv("", 2) };
    let event = Event { kind: EventKind::Put, kv: version(5..8), prev: Some(version(10..13)) };
    let mut world = HubTest::new(1 << 20);
    let range = KeyRange::span(message.slice(..3), message.slice(5..8));
    let id =
        world.hub.add(WatchRequest { range, prev_kv: true, ..WatchRequest::default() }).unwrap();
    world.hub.publish(vec![RevisionEvents { revision: 2, events: vec![event] }]);
    assert!(message.is_unique());
    let batches = world.drain(id, EVERYTHING, 1);
    let Event { kv, prev, .. } = &changes_of(&batches[0])[0].events[0];
    let prev = prev.as_ref().unwrap();
    assert_eq!([&kv.key, &kv.value, &prev.key, &prev.value], ["key", "new", "key", "old"]);
}

#[test]
fn unmatched_events_cause_no_reads() {
    let mut world = HubTest::new(400);
    let id = world.watch(KeyRange::key("a"), 0);
    assert!(world.fill(2..=100, "b").is_empty());
    world.compacted = 90;
    world.hub.compacted(90);
    assert_eq!(world.publish(change(101, "a")), [id]);
    assert_eq!(
        world.hub.poll(id, EVERYTHING),
        WatchPoll::Batch(WatchBatch::Changes(vec![RevisionEvents {
            revision: 101,
            events: vec![Event { prev: None, ..put("a", 101) }],
        }]))
    );
}

#[test]
fn filters_and_previous_values_are_as_asked() {
    let mut world = HubTest::new(1 << 20);
    let ask = |no_put, no_delete, prev_kv| WatchRequest {
        range: KeyRange::all(),
        no_put,
        no_delete,
        prev_kv,
        ..WatchRequest::default()
    };
    let [puts, deletes, prev] =
        [ask(false, true, false), ask(true, false, false), ask(false, false, true)]
            .map(|request| world.hub.add(request).unwrap());

    let both = RevisionEvents { revision: 2, events: vec![put("a", 2), delete("b", 2)] };
    world.publish(both.clone());
    assert!(world.publish(change(3, "c")).is_empty());

    let mut events = |id| {
        let batches = world.drain(id, EVERYTHING, 1);
        batches
            .iter()
            .flat_map(changes_of)
            .flat_map(|change| change.events.clone())
            .collect::<Vec<_>>()
    };
    let bare = |event: Event| Event { prev: None, ..event };

    assert_eq!(events(puts), [bare(put("a", 2)), bare(put("c", 3))]);
    assert_eq!(events(deletes), [bare(delete("b", 2))]);
    assert_eq!(events(prev), [put("a", 2), delete("b", 2), put("c", 3)]);
}

#[test]
fn a_revision_is_never_split() {
    let mut world = HubTest::new(1 << 20);
    let id = world.watch(KeyRange::all(), 0);
    world.fill(2..=3, "a b c d e f");
    world.publish(change(4, "a"));
    let batches = world.drain(id, 1, 1);
    let sizes: Vec<usize> = batches.iter().map(|batch| changes_of(batch)[0].events.len()).collect();
    assert_eq!(sizes, [6, 6, 1]);
}

fn check_rejection(range: KeyRange, start_revision: Revision, expect: &Rejection) {
    let mut world = HubTest::new(1 << 20);
    let request = WatchRequest { range, start_revision, ..WatchRequest::default() };
    assert_eq!(world.hub.add(request).as_ref(), Err(expect));
    assert!(world.hub.is_empty());
}

#[test]
fn bad_requests_are_refused() {
    check_rejection(KeyRange::span("b", "a"), 0, &Rejection::EmptyRange);
    check_rejection(KeyRange::span("a", "a"), 0, &Rejection::EmptyRange);
    check_rejection(KeyRange::key("a"), -1, &Rejection::NegativeRevision { revision: -1 });
    let long = vec![b'x'; limits::MAX_KEY_BYTES + 1];
    let rejection =
        Rejection::KeyTooLarge { len: long.len() as u64, max: limits::MAX_KEY_BYTES as u64 };
    check_rejection(KeyRange::key(long), 0, &rejection);

    let max = limits::MAX_KEY_BYTES + 1;
    let rejection = Rejection::KeyTooLarge { len: max as u64 + 1, max: max as u64 };
    check_rejection(KeyRange::span("a", vec![b'x'; max + 1]), 0, &rejection);
}

#[test]
fn an_empty_key_is_the_smallest_key_as_in_etcd() {
    let mut world = HubTest::new(1 << 20);
    let all = world.watch(KeyRange::span("", "\0"), 0);
    let one = world.watch(KeyRange::key(""), 0);
    assert_eq!(world.publish(change(2, "a")), [all]);
    assert_eq!(world.publish(change(3, "\0")), [one]);
    assert_eq!(world.revisions(all), [2, 3]);
}

#[test]
fn a_compaction_is_reported_once_and_ends_the_watch() {
    let mut world = HubTest::new(400);
    world.fill(2..=20, "a");
    world.compacted = 10;
    world.hub.compacted(10);
    let below = world.watch(KeyRange::key("a"), 9);
    assert_eq!(world.drain(below, EVERYTHING, 3), [WatchBatch::Compacted(10)]);
    assert!(world.drain(below, EVERYTHING, 3).is_empty());
    assert_eq!(world.hub.progress(below), None);
    assert!(world.publish(change(21, "a")).is_empty());
    let at = world.watch(KeyRange::key("a"), 10);
    assert_eq!(world.revisions(at), (10..=21).collect::<Vec<_>>());
}

#[test]
fn events_in_memory_survive_a_compaction() {
    let mut world = HubTest::new(1 << 20);
    let id = world.watch(KeyRange::key("a"), 0);
    world.fill(2..=20, "a");
    world.compacted = 15;
    world.hub.compacted(15);
    assert_eq!(world.revisions(id), (2..=20).collect::<Vec<_>>());
}

/// etcd #17529: a watcher that was too slow for its channel (a "victim") lost events.
#[test]
fn etcd_17529_a_starved_watcher_loses_nothing() {
    let mut world = HubTest::new(500);
    let slow = world.watch(KeyRange::prefix("a"), 0);

    let mut events = Vec::new();
    for round in 0..50 {
        let first = 2 + round * 10;
        world.fill(first..=first + 9, "a1 b a2");
        // In each round, the watcher gets one small batch or one part of the history, while ten
        // revisions are added.
        match world.hub.poll(slow, 1) {
            WatchPoll::Batch(batch) => {
                events.extend(changes_of(&batch).iter().map(|change| change.revision))
            }
            WatchPoll::Read(HistoryRange { from, .. }) => {
                let batch = world.hub.supply(slow, &world.read(from, from));
                events.extend(batch.iter().flat_map(changes_of).map(|change| change.revision));
            }
            WatchPoll::Idle | WatchPoll::Again => panic!("it is owed events"),
        }
    }

    assert_eq!(events, (2..=51).collect::<Vec<_>>());
    events.extend(world.revisions(slow));
    assert_eq!(events, (2..=501).collect::<Vec<_>>());
}

/// etcd #18089: an unsynced watcher silently lost events because of a compaction.
#[test]
fn etcd_18089_a_compaction_before_a_slow_watcher_is_reported() {
    // The store is compacted between the hub's request and the read.
    let (mut world, id, HistoryRange { from, to, .. }) = behind(50);
    world.compacted = 30;
    let history = world.read(from, to);
    assert_eq!(world.hub.supply(id, &history), Some(WatchBatch::Compacted(30)));
    assert!(world.drain(id, EVERYTHING, 3).is_empty());
    // The hub is notified of the compaction while the watcher is catching up.
    let (mut world, id, HistoryRange { from, .. }) = behind(50);
    assert!(world.hub.supply(id, &world.read(from, 10)).is_some());
    world.hub.compacted(30);
    assert_eq!(world.drain(id, EVERYTHING, 3), [WatchBatch::Compacted(30)]);
    // A read from before the compaction is complete and can be used.
    let (mut world, id, HistoryRange { from, to, .. }) = behind(50);
    let history = world.read(from, to - 1);
    world.hub.compacted(30);
    assert!(matches!(world.hub.supply(id, &history), Some(WatchBatch::Changes(_))));
    assert_eq!(world.revisions(id).last(), Some(&50));
}

/// etcd #15271: after a snapshot was installed, watchers received events twice.
#[test]
fn etcd_15271_a_snapshot_repeats_and_skips_nothing() {
    let mut world = HubTest::new(1 << 20);
    let idle = world.watch(KeyRange::key("a"), 0);
    let behind = world.watch(KeyRange::key("a"), 0);
    let other = world.watch(KeyRange::key("b"), 0);
    let future = world.watch(KeyRange::key("a"), 40);

    world.fill(2..=10, "a");
    assert_eq!(world.revisions(idle), (2..=10).collect::<Vec<_>>());

    for revision in 11..=30 {
        world.log.insert(revision, change(revision, "a"));
    }
    assert_eq!(world.hub.advance(30), [idle, other]);
    assert_eq!(world.hub.progress(idle), None);

    world.publish(change(31, "a"));
    assert_eq!(world.revisions(idle), (11..=31).collect::<Vec<_>>());
    assert_eq!(world.revisions(behind), (2..=31).collect::<Vec<_>>());
    assert!(world.revisions(other).is_empty());
    assert_eq!(world.hub.progress(other), Some(31));

    // The revision jumps beyond the start of a future watcher, which receives events from its start
    // on.
    for revision in 32..=45 {
        world.log.insert(revision, change(revision, "a"));
    }
    assert!(world.hub.advance(45).contains(&future));
    assert_eq!(world.revisions(future), (40..=45).collect::<Vec<_>>());
    assert!(world.hub.advance(45).is_empty());
}

/// etcd #20221: a watcher with a future start got older events and progress notices.
#[test]
fn etcd_20221_a_future_watcher_gets_nothing_older() {
    let mut world = HubTest::new(400);
    let id = world.watch(KeyRange::key("a"), 10);
    assert!(world.fill(2..=8, "a").is_empty());
    assert_eq!(world.hub.progress(id), None);
    assert!(world.hub.advance(9).is_empty());
    assert_eq!(world.hub.progress(id), None);
    assert_eq!(world.hub.poll(id, EVERYTHING), WatchPoll::Idle);
    assert_eq!(world.fill(10..=10, "a"), [id]);
    assert_eq!(world.revisions(id), [10]);
    assert_eq!(world.hub.progress(id), Some(10));
    // No event matches at its start revision.
    let quiet = world.watch(KeyRange::key("q"), 12);
    world.fill(11..=11, "a");
    assert_eq!(world.hub.progress(quiet), None);
    world.fill(12..=12, "a");
    assert_eq!(world.hub.progress(quiet), Some(12));
}

/// etcd #15220: a progress notification overtook events that had not been delivered yet.
#[test]
fn etcd_15220_progress_never_overtakes_events() {
    let mut world = HubTest::new(400);
    let id = world.watch(KeyRange::key("a"), 0);
    assert_eq!(world.hub.progress(id), Some(1));
    world.fill(2..=20, "a");
    assert_eq!(world.hub.progress(id), None);
    while let WatchPoll::Read(HistoryRange { from, .. }) = world.hub.poll(id, EVERYTHING) {
        assert_eq!(world.hub.progress(id), None);
        world.hub.supply(id, &world.read(from, from));
    }
    // After that poll, the remaining events are no longer in memory.
    assert_eq!(world.hub.progress(id), Some(20));
    let late = world.watch(KeyRange::key("a"), 2);
    assert_eq!(world.hub.progress(late), None);
}

#[test]
fn a_repeated_read_result_is_ignored() {
    let (mut world, id, HistoryRange { from, .. }) = behind(30);
    assert!(world.hub.supply(id, &world.read(from, 10)).is_some());
    assert_eq!(world.hub.supply(id, &world.read(from, 10)), None);
    assert!(matches!(
        world.hub.poll(id, EVERYTHING),
        WatchPoll::Read(HistoryRange { from: 11, .. })
    ));
    assert_eq!(world.hub.supply(id, &world.read(from, 10)), None);
    assert_eq!(world.revisions(id), (11..=30).collect::<Vec<_>>());
    world.hub.remove(id);
    assert_eq!(world.hub.supply(id, &world.read(2, 10)), None);
}

mod guarantees;

/// The events that a watcher of `range` receives for a revision that is read in parts of `size`
/// events, and for the next one. Each string starts with the kind of batch.
fn in_parts(range: KeyRange, size: usize) -> Vec<String> {
    let received = batches_in_parts(range, size);
    let keys = |change: &RevisionEvents| {
        let keys =
            change.events.iter().map(|event| String::from_utf8_lossy(&event.kv.key).into_owned());
        format!("{}:{}", change.revision, keys.collect::<String>())
    };
    received
        .iter()
        .map(|batch| match batch {
            WatchBatch::Part(change) => format!("part {}", keys(change)),
            WatchBatch::Changes(changes) => changes.iter().map(keys).collect::<Vec<_>>().join(" "),
            WatchBatch::Progress(revision) => format!("progress {revision}"),
            WatchBatch::Compacted(revision) => format!("compacted {revision}"),
        })
        .collect()
}

fn batches_in_parts(range: KeyRange, size: usize) -> Vec<WatchBatch> {
    let mut world = HubTest::new(1 << 20);
    let id = world.watch(range, 0);

    let large = change(2, "a b c d e f g");
    // The revision is not in memory.
    world.publish_large(&large);
    world.publish(change(3, "a"));

    let records: Vec<RevisionEvents> = large
        .events
        .chunks(size)
        .map(|events| RevisionEvents { revision: 2, events: events.to_vec() })
        .collect();
    let mut received = Vec::new();

    for _ in 0..20 {
        let range = match world.hub.poll(id, EVERYTHING) {
            WatchPoll::Idle => return received,
            WatchPoll::Batch(batch) => {
                received.push(batch);
                continue;
            }
            WatchPoll::Read(range @ HistoryRange { from: 2, .. }) => {
                HistoryRange { to: 2, ..range }
            }
            other => panic!("{other:?}"),
        };

        let part = range.part as usize;
        let rest = (records.len() > part + 1).then_some(range.part + 1);
        let history = HistoryChunk { range, changes: Ok(vec![records[part].clone()]), rest };
        received.extend(world.hub.supply(id, &history));

        assert_eq!(world.hub.supply(id, &history), None, "an answer given twice");
    }
    panic!("it never ends: {received:?}")
}

#[test]
fn a_large_revision_is_delivered_in_parts() {
    let all = KeyRange::all;
    assert_eq!(in_parts(all(), 7), ["2:abcdefg", "3:a"]);
    assert_eq!(in_parts(all(), 3), ["part 2:abc", "part 2:def", "2:g", "3:a"]);
    // A watcher that received a part is notified of the end of the revision; others are not.
    assert_eq!(in_parts(KeyRange::key("b"), 3), ["part 2:b", "progress 2"]);
    assert_eq!(in_parts(KeyRange::key("g"), 3), ["2:g"]);
    assert_eq!(in_parts(KeyRange::key("x"), 3), Vec::<String>::new());
    assert_eq!(in_parts(KeyRange::span("c", "e"), 2), ["part 2:cd", "progress 2"]);
}

/// After a recovery, the current revision can be watched but has no events.
#[test]
fn a_read_can_begin_before_a_large_revision() {
    let mut world = HubTest::new(1 << 20);
    world.hub.advance(5);
    world.publish_large(&change(6, "a b"));
    let id = world.watch(KeyRange::all(), 5);
    let range = HistoryRange { from: 5, part: 0, to: 6 };
    assert_eq!(world.hub.poll(id, EVERYTHING), WatchPoll::Read(range));
    let history = HistoryChunk { range, changes: Ok(vec![change(6, "a")]), rest: Some(1) };
    assert!(matches!(world.hub.supply(id, &history), Some(WatchBatch::Part(_))));
    let rest = HistoryRange { from: 6, part: 1, to: 6 };
    assert_eq!(world.hub.poll(id, EVERYTHING), WatchPoll::Read(rest));
}

#[test]
fn a_large_revision_after_a_gap_wakes_the_watchers_of_its_keys() {
    let mut world = HubTest::new(1 << 20);
    let matching = world.watch(KeyRange::key("d"), 0);
    let starting_in_gap = world.watch(KeyRange::all(), 5);
    let elsewhere = world.watch(KeyRange::prefix("x"), 0);
    let later = world.watch(KeyRange::all(), 10);

    assert_eq!(world.publish_large(&change(9, "a b c d")), [matching, starting_in_gap]);
    assert_eq!(
        world.hub.poll(matching, EVERYTHING),
        WatchPoll::Read(HistoryRange { from: 9, part: 0, to: 9 })
    );
    assert_eq!(world.hub.progress(elsewhere), Some(9));

    let mut woken = world.publish(change(10, "x"));
    woken.sort_unstable();
    assert_eq!(woken, [elsewhere, later]);
}
