//! A follower that is behind catches up over a slow link, on which heartbeats overtake entries.

use std::cell::RefCell;
use std::collections::VecDeque;

use raft_kv_types::NodeId;

use super::cluster::{Envelope, RaftCluster};
use super::voters;
use crate::limits::{MAX_APPEND_BYTES, MAX_INFLIGHT_APPENDS};
use crate::raft::{MessagePriority, RaftInput};

const LEADER: NodeId = NodeId(1);
const BEHIND: NodeId = NodeId(3);
/// The number of entries that the follower lacks. Each one fills a message.
const MISSED: usize = 60;
/// The time that the link needs for one of these entries.
const TICKS_PER_ENTRY: usize = 3;

/// The cost of bringing the follower's log up to date.
#[derive(Debug, Default)]
struct CatchUp {
    ticks: usize,
    entries_sent: usize,
}

/// Lets the follower catch up while the leader serves reads. `is_lost` selects, by their position,
/// the messages with entries that the link drops silently.
fn catch_up(reads_per_tick: usize, is_lost: impl Fn(usize) -> bool) -> CatchUp {
    let mut cluster = RaftCluster::new(1, &voters(&[1, 2, 3]));
    cluster.step(LEADER, RaftInput::Campaign);
    cluster.settle(&|_| false);
    let large = "x".repeat(MAX_APPEND_BYTES as usize);
    for _ in 0..MISSED {
        cluster.propose(LEADER, &large);
        cluster.settle(&|envelope| envelope.to == BEHIND);
    }
    cluster.step(LEADER, RaftInput::Unreachable(BEHIND));

    // Like the real transport, the link delivers appends in order, and everything else immediately.
    let link = RefCell::new(VecDeque::new());
    let takes_link = |envelope: &Envelope| {
        let is_slow =
            envelope.to == BEHIND && envelope.message.priority() == MessagePriority::Entries;
        link.borrow_mut().extend(is_slow.then(|| envelope.clone()));
        is_slow
    };
    let entries_queued =
        || link.borrow().iter().map(|envelope| envelope.message.entry_count()).sum::<usize>();

    let mut run = CatchUp::default();
    while cluster.core(BEHIND).last_index() < cluster.core(LEADER).last_index() {
        run.ticks += 1;
        assert!(run.ticks < 10 * MISSED * TICKS_PER_ENTRY, "it never catches up: {run:?}");
        cluster.ticks(1, &takes_link);
        for _ in 0..reads_per_tick {
            cluster.read(LEADER);
            cluster.settle(&takes_link);
        }

        // Empty appends take no time.
        let mut can_carry_entry = run.ticks % TICKS_PER_ENTRY == 0;
        let mut link = link.borrow_mut();
        while let Some(next) = link.front() {
            let has_entry = next.message.entry_count() > 0;
            if has_entry && !std::mem::take(&mut can_carry_entry) {
                break;
            }
            let envelope = link.pop_front().unwrap();
            run.entries_sent += usize::from(has_entry);
            if !(has_entry && is_lost(run.entries_sent)) {
                cluster.deliver(envelope);
            }
        }
    }
    run.entries_sent += entries_queued();
    run
}

#[test]
fn heartbeats_and_reads_cause_no_entry_to_be_sent_twice() {
    for reads_per_tick in [0, 10] {
        let run = catch_up(reads_per_tick, |_| false);
        assert_eq!(run.entries_sent, MISSED, "{run:?}");
        assert!(run.ticks <= (MISSED + 2) * TICKS_PER_ENTRY, "{run:?}");
    }
}

#[test]
fn lost_entries_are_sent_again_even_if_nothing_follows_them() {
    // The first message is the probe, and no entry follows the last one.
    for lost in [1, 2, MISSED / 2, MISSED] {
        let run = catch_up(10, |position| position == lost);
        assert!(run.entries_sent <= MISSED + MAX_INFLIGHT_APPENDS, "{run:?}");
    }
}
