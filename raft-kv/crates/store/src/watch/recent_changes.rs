//! The recent changes, which all watchers share and whose total size is limited.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_kv_types::ext::KeyValueExt;
use raft_kv_types::{Event, KeyValue, Revision, RevisionEvents};

/// The changes of all revisions above `floor`, without gaps.
#[derive(Debug)]
pub(super) struct RecentChanges {
    changes: VecDeque<RevisionEvents>,
    /// The size of `changes`, in bytes.
    bytes: usize,
    limit: usize,
    /// The newest revision that has been evicted.
    floor: Revision,
}

impl RecentChanges {
    pub(super) fn new(limit: usize, head: Revision) -> Self {
        Self { changes: VecDeque::new(), bytes: 0, limit, floor: head }
    }

    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    /// The newest revision.
    pub(super) fn head(&self) -> Revision {
        self.floor + self.changes.len() as Revision
    }

    /// Appends the next revision, and evicts the oldest revisions if the size exceeds the limit.
    pub(super) fn push(&mut self, mut change: RevisionEvents) {
        assert_eq!(change.revision, self.head() + 1, "revisions are published in order and once");
        change.events.shrink_to_fit();
        change.events.iter_mut().for_each(give_own_memory);
        self.bytes += change_bytes(&change);
        self.changes.push_back(change);

        while self.bytes > self.limit {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes -= change_bytes(&oldest);
            self.floor = oldest.revision;
        }
    }

    /// Removes all changes. The next revision must follow `head`.
    pub(super) fn restart(&mut self, head: Revision) {
        *self = Self::new(self.limit, head);
    }

    /// Returns the changes from `revision` on, which must be above the floor.
    pub(super) fn from(&self, revision: Revision) -> impl Iterator<Item = &RevisionEvents> {
        let skip =
            usize::try_from(revision - self.floor - 1).expect("the revision is above the floor");
        self.changes.range(skip.min(self.changes.len())..)
    }
}

/// Copies the key and the values of an event. They may be slices of a much larger log entry, which
/// would otherwise stay in memory without counting toward the limit.
fn give_own_memory(Event { kv, prev, .. }: &mut Event) {
    let prev_value = prev.as_ref().map_or(&[][..], |prev| &prev.value);
    let mut all = Bytes::from([&kv.key[..], &kv.value, prev_value].concat());
    kv.key = all.split_to(kv.key.len());
    kv.value = all.split_to(kv.value.len());
    if let Some(prev) = prev {
        prev.key = kv.key.clone();
        prev.value = all;
    }
}

/// The size of a change, in bytes.
pub(super) fn change_bytes(change: &RevisionEvents) -> usize {
    64 + change.events.iter().map(event_bytes).sum::<usize>()
}

fn event_bytes(event: &Event) -> usize {
    event.kv.footprint() + event.prev.as_ref().map_or(0, KeyValue::footprint)
}
