//! The virtual clock: a queue of events ordered by time and sequence number, the random streams of
//! a seed, and the trace.
//!
//! Two runs of one seed must process the same events in the same order. The hash of the trace shows
//! whether they did. Nothing here may use a real clock or other randomness.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Returns the random stream for one concern. Each concern has its own stream, so that adding a
/// draw in one place does not change the draws everywhere else.
///
/// The name determines the stream. Renaming a concern changes the trace of every seed.
pub fn stream(seed: u64, concern: &str) -> ChaCha8Rng {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    random.set_stream(u64::from(crc32c::crc32c(concern.as_bytes())));
    random
}

/// Returns a random duration between two bounds. Short durations are more likely.
pub fn span(random: &mut ChaCha8Rng, min: Duration, max: Duration) -> Duration {
    let part: f64 = random.random::<f64>();
    min + max.saturating_sub(min).mul_f64(part * part)
}

/// One of `items`, if there is any.
pub(crate) fn pick<T: Copy>(random: &mut ChaCha8Rng, items: &[T]) -> Option<T> {
    (!items.is_empty()).then(|| items[random.random_range(0..items.len())])
}

/// Picks an index into `weights`, with a probability proportional to its weight.
pub(crate) fn pick_weighted(
    random: &mut ChaCha8Rng,
    mut weights: impl Iterator<Item = u32> + Clone,
) -> Option<usize> {
    let at = random.random_range(0..weights.clone().sum::<u32>().max(1));
    let mut sum = 0;
    weights.position(|weight| {
        sum += weight;
        at < sum
    })
}

/// How often each event occurred, by name.
#[derive(Default)]
pub(crate) struct Counts(pub(crate) BTreeMap<&'static str, u64>);

impl Counts {
    pub(crate) fn add(&mut self, what: &'static str, count: u64) {
        *self.0.entry(what).or_default() += count;
    }
}

/// A queue of future events. Events at the same time are processed in the order in which they were
/// added.
pub struct Scheduler<E> {
    now: Duration,
    sequence: u64,
    taken: u64,
    /// The time, sequence number and slot of each event. Events are large, so they stay in their
    /// slots while the queue is sorted.
    queue: BinaryHeap<Reverse<(Duration, u64, usize)>>,
    slots: Vec<Option<E>>,
    free: Vec<usize>,
}

impl<E> Default for Scheduler<E> {
    fn default() -> Self {
        let queue = BinaryHeap::new();
        let slots = Vec::new();
        let free = Vec::new();
        Self { now: Duration::ZERO, sequence: 0, taken: 0, queue, slots, free }
    }
}

impl<E> Scheduler<E> {
    /// The simulated time.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Number of events taken so far.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Schedules an event `delay` from now.
    pub fn after(&mut self, delay: Duration, event: E) {
        self.at(self.now + delay, event);
    }

    /// Schedules an event at a time. A time in the past counts as now.
    pub fn at(&mut self, at: Duration, event: E) {
        let at = at.max(self.now);
        self.sequence += 1;
        let slot = self.free.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            self.slots.push(Some(event));
        } else {
            self.slots[slot] = Some(event);
        }
        self.queue.push(Reverse((at, self.sequence, slot)));
    }

    /// When the next event is due.
    pub fn next_at(&self) -> Option<Duration> {
        self.queue.peek().map(|Reverse((at, ..))| *at)
    }

    /// Takes the next event and advances the clock to it.
    pub fn take(&mut self) -> Option<E> {
        let Reverse((at, _, slot)) = self.queue.pop()?;
        self.now = at;
        self.taken += 1;
        self.free.push(slot);
        self.slots[slot].take()
    }

    /// Advances the clock, which must not skip an event.
    pub fn advance_to(&mut self, at: Duration) {
        assert!(self.next_at().is_none_or(|next| next >= at), "time must not jump over an event");
        self.now = self.now.max(at);
    }
}

/// A hash of everything that happened and, on request, lines of text.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    lines: Option<Vec<String>>,
}

impl Trace {
    /// Creates an empty trace. With `text`, it also keeps lines of text.
    pub fn new(text: bool) -> Self {
        Self { hash: 0xcbf2_9ce4_8422_2325, lines: text.then(Vec::new) }
    }

    /// Adds numbers to the hash.
    pub fn fold(&mut self, numbers: &[u64]) {
        for number in numbers {
            let mixed = (self.hash ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            self.hash = mixed ^ (mixed >> 29);
        }
    }

    /// Adds bytes to the hash.
    pub fn fold_bytes(&mut self, bytes: &[u8]) {
        self.fold(&[u64::from(crc32c::crc32c(bytes)), bytes.len() as u64]);
    }

    /// Adds a line of text, if the trace keeps them.
    pub fn line(&mut self, now: Duration, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.lines {
            lines.push(format!("{:>12.6} {}", now.as_secs_f64(), line()));
        }
    }

    /// The current hash.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The lines of text so far.
    pub fn lines(&self) -> &[String] {
        self.lines.as_deref().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_ordered_by_time_then_insertion() {
        let mut scheduler = Scheduler::default();
        let ms = Duration::from_millis;
        for (at, event) in [(5, 'c'), (1, 'a'), (5, 'd'), (3, 'b')] {
            scheduler.at(ms(at), event);
        }
        let mut seen = Vec::new();
        while let Some(event) = scheduler.take() {
            seen.push((scheduler.now(), event));
        }
        assert_eq!(seen, [(ms(1), 'a'), (ms(3), 'b'), (ms(5), 'c'), (ms(5), 'd')]);
        scheduler.at(ms(1), 'e');
        assert_eq!(scheduler.next_at(), Some(ms(5)), "a time in the past counts as now");
        assert_eq!(scheduler.taken(), 4);
    }

    #[test]
    fn streams_depend_on_seed_and_concern() {
        let draw = |seed, concern| stream(seed, concern).random::<u64>();
        assert_eq!(draw(1, "network"), draw(1, "network"));
        assert_ne!(draw(1, "network"), draw(1, "faults"));
        assert_ne!(draw(1, "network"), draw(2, "network"));
    }

    #[test]
    fn hash_depends_on_order() {
        let hash = |parts: &[&[u64]]| {
            let mut trace = Trace::new(false);
            for part in parts.iter() {
                trace.fold(part);
            }
            trace.hash()
        };
        assert_eq!(hash(&[&[1, 2], &[3]]), hash(&[&[1], &[2, 3]]));
        assert_ne!(hash(&[&[1, 2]]), hash(&[&[2, 1]]));
    }
}
