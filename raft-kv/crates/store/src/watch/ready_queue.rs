//! A queue of watchers that have events, each at most once and in the order in which they were
//! added. The cost depends on the watchers in the queue, not on all watchers.

use std::collections::BTreeMap;

/// The queued watchers of one stream, by their IDs in that stream.
///
/// A watcher that still has events after its turn is added to the end again, so a busy watcher
/// cannot starve others.
#[derive(Debug, Default)]
pub struct ReadyQueue {
    turns: BTreeMap<u64, i64>,
    waiting: BTreeMap<i64, u64>,
    next: u64,
}

impl ReadyQueue {
    /// Adds a watcher to the end of the queue, unless it is already queued.
    pub fn wake(&mut self, id: i64) {
        if self.waiting.contains_key(&id) {
            return;
        }
        self.waiting.insert(id, self.next);
        self.turns.insert(self.next, id);
        self.next += 1;
    }

    /// Removes and returns the first watcher.
    pub fn take(&mut self) -> Option<i64> {
        let (_, id) = self.turns.pop_first()?;
        self.waiting.remove(&id);
        Some(id)
    }

    /// The watchers in order.
    pub fn iter(&self) -> impl Iterator<Item = i64> {
        self.turns.values().copied()
    }

    /// Removes a watcher from the queue.
    pub fn forget(&mut self, id: i64) {
        if let Some(turn) = self.waiting.remove(&id) {
            self.turns.remove(&turn);
        }
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    /// The number of queued watchers.
    pub fn len(&self) -> usize {
        self.turns.len()
    }
}

#[cfg(test)]
mod tests;
