//! Simulates a bad network, packet by packet and repeatable from a seed. Many machines lack the
//! kernel's own module for this (`netem`). This module handles no sockets; `fault_proxy` forwards
//! packets according to its decisions.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// On a slow link, a packet that would wait longer than this is dropped, as it would be by a router
/// with a full queue.
const QUEUE: Duration = Duration::from_millis(400);
/// Extra delay of a reordered packet, in milliseconds.
const LATE: std::ops::Range<u64> = 5..60;

/// One direction between two members: the indices of sender and receiver.
pub type Link = (usize, usize);

/// The conditions of one link. Probabilities are between 0 and 1. The default has no effect.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct LinkConditions {
    /// Delay of every packet.
    pub delay: Duration,
    /// Maximum additional random delay. Packets stay in order.
    pub jitter: Duration,
    /// Probability that a packet is lost.
    pub lost: f64,
    /// Probability that a packet arrives twice.
    pub duplicated: f64,
    /// Probability that a packet is overtaken by later ones.
    pub reordered: f64,
    /// Probability that a packet arrives corrupted, with a checksum that does not reveal it.
    pub corrupted: f64,
    /// Bandwidth in bytes per second.
    pub rate: Option<u32>,
    /// If set, the link alternates between blocking everything and passing everything, each for
    /// this long.
    pub flap_interval: Option<Duration>,
}

/// One delivery of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Arrival {
    /// The time of arrival.
    pub at: Instant,
    /// If set, the packet is corrupted at this offset of its payload (modulo the payload's length).
    pub corrupted: Option<u32>,
}

/// Simulates the conditions of all links.
#[derive(Debug)]
pub struct LinkSimulator {
    links: BTreeMap<Link, LinkState>,
    /// The bytes that were sent to each member over links with conditions.
    sent_to: BTreeMap<usize, u64>,
    rng: ChaCha8Rng,
}

#[derive(Debug)]
struct LinkState {
    conditions: LinkConditions,
    since: Instant,
    /// When everything that was sent so far will have left a slow link.
    free: Instant,
    /// When the last packet that was not reordered arrives.
    last: Instant,
}

impl LinkSimulator {
    /// Creates a simulator without any conditions. The same seed and packets give the same
    /// deliveries.
    pub fn new(seed: u64) -> Self {
        Self {
            links: BTreeMap::new(),
            sent_to: BTreeMap::new(),
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Sets the conditions of one link from `now` on. Flapping is added to the existing conditions.
    pub fn set(&mut self, link: Link, conditions: LinkConditions, now: Instant) {
        let before = self.links.get(&link).filter(|_| conditions.flap_interval.is_some());
        let conditions = before.map_or(conditions, |state| LinkConditions {
            flap_interval: conditions.flap_interval,
            ..state.conditions
        });
        self.links.insert(link, LinkState { conditions, since: now, free: now, last: now });
    }

    /// Stops all flapping but keeps other conditions. Returns the links that have no conditions
    /// left.
    pub fn stop_flapping(&mut self) -> Vec<Link> {
        for state in self.links.values_mut() {
            state.conditions.flap_interval = None;
        }
        let calm =
            self.links.iter().filter(|(_, state)| state.conditions == LinkConditions::default());
        let calm: Vec<Link> = calm.map(|(link, _)| *link).collect();
        self.links.retain(|link, _| !calm.contains(link));
        calm
    }

    /// Removes all conditions.
    pub fn clear(&mut self) {
        self.links.clear();
    }

    /// The bytes that were sent to `member` over links with conditions, including lost packets.
    pub fn bytes_sent_to(&self, member: usize) -> u64 {
        self.sent_to.get(&member).copied().unwrap_or(0)
    }

    /// The deliveries of a packet of `bytes` bytes sent at `now`: none, one or two.
    pub fn carry(&mut self, link: Link, bytes: usize, now: Instant) -> Vec<Arrival> {
        let Some(state) = self.links.get_mut(&link) else {
            return vec![Arrival { at: now, corrupted: None }];
        };
        *self.sent_to.entry(link.1).or_default() += bytes as u64;

        let conditions = state.conditions;
        if conditions.is_silent(now.duration_since(state.since))
            || self.rng.random_bool(conditions.lost)
        {
            return Vec::new();
        }

        if let Some(rate) = conditions.rate {
            let free = state.free.max(now)
                + Duration::from_secs_f64(bytes as f64 / f64::from(rate.max(1)));
            if free.duration_since(now) > QUEUE {
                return Vec::new();
            }
            state.free = free;
        }

        let through = if conditions.rate.is_some() { state.free } else { now };
        let mut at = through + conditions.delay + conditions.jitter.mul_f64(self.rng.random());
        if self.rng.random_bool(conditions.reordered) {
            at += Duration::from_millis(self.rng.random_range(LATE));
        } else {
            at = at.max(state.last);
            state.last = at;
        }

        let corrupted = self.rng.random_bool(conditions.corrupted).then(|| self.rng.random());
        let first = Arrival { at, corrupted };
        if self.rng.random_bool(conditions.duplicated) {
            let again = at + Duration::from_millis(self.rng.random_range(LATE));
            return vec![first, Arrival { at: again, ..first }];
        }
        vec![first]
    }
}

impl LinkConditions {
    fn is_silent(&self, since: Duration) -> bool {
        let turn = |each: Duration| since.as_nanos() / each.as_nanos().max(1);
        self.flap_interval.is_some_and(|each| turn(each) % 2 == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINK: Link = (0, 1);
    const MS: Duration = Duration::from_millis(1);

    /// Sends one packet each millisecond; returns the number and arrival time of each delivery.
    fn carried(conditions: LinkConditions, packets: u32) -> Vec<(u32, Duration)> {
        let began = Instant::now();
        let mut simulator = LinkSimulator::new(7);
        simulator.set(LINK, conditions, began);
        let arrivals = (0..packets).flat_map(|number| {
            let now = began + number * MS;
            let came = simulator.carry(LINK, 1000, now);
            came.into_iter()
                .map(move |delivery| (number, delivery.at.duration_since(began)))
                .collect::<Vec<_>>()
        });
        let mut all: Vec<(u32, Duration)> = arrivals.collect();
        all.sort_by_key(|(_, at)| *at);
        all
    }

    fn in_order(came: &[(u32, Duration)]) -> bool {
        came.is_sorted_by_key(|(number, _)| *number)
    }

    #[test]
    fn links_without_conditions_change_nothing() {
        let came = carried(LinkConditions::default(), 100);
        assert!(came.iter().all(|(number, at)| *at == *number * MS) && came.len() == 100);
    }

    #[test]
    fn delay_and_jitter_keep_the_order() {
        let came = carried(
            LinkConditions { delay: 20 * MS, jitter: 30 * MS, ..LinkConditions::default() },
            500,
        );
        assert!(came.len() == 500 && in_order(&came));
        assert!(came.iter().all(|(number, at)| *at >= *number * MS + 20 * MS));
        assert!(came.iter().any(|(number, at)| *at >= *number * MS + 40 * MS));
    }

    #[test]
    fn probabilities_are_respected() {
        let lost = carried(LinkConditions { lost: 0.3, ..LinkConditions::default() }, 1000);
        assert!((600..800).contains(&lost.len()), "{}", lost.len());
        let duplicated =
            carried(LinkConditions { duplicated: 0.3, ..LinkConditions::default() }, 1000);
        assert!((1200..1400).contains(&duplicated.len()), "{}", duplicated.len());
        let reordered =
            carried(LinkConditions { reordered: 0.2, ..LinkConditions::default() }, 1000);
        assert!(reordered.len() == 1000 && !in_order(&reordered));
        let mut simulator = LinkSimulator::new(1);
        simulator.set(
            LINK,
            LinkConditions { corrupted: 0.5, ..LinkConditions::default() },
            Instant::now(),
        );
        let corrupted = (0..1000)
            .filter(|_| simulator.carry(LINK, 1, Instant::now())[0].corrupted.is_some())
            .count();
        assert!((400..600).contains(&corrupted), "{corrupted}");
    }

    #[test]
    fn a_slow_link_drops_packets_when_its_queue_is_full() {
        // 1,000,000 bytes per second are sent, ten times the bandwidth.
        let came =
            carried(LinkConditions { rate: Some(100_000), ..LinkConditions::default() }, 2000);
        assert!((200..260).contains(&came.len()), "{}", came.len());
        assert!(came.iter().all(|(number, at)| *at <= *number * MS + QUEUE));
    }

    #[test]
    fn a_flapping_link_alternates() {
        let came = carried(
            LinkConditions { flap_interval: Some(100 * MS), ..LinkConditions::default() },
            400,
        );
        let numbers: Vec<u32> = came.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers, (100..200).chain(300..400).collect::<Vec<_>>());
    }

    #[test]
    fn links_are_independent_and_repeatable() {
        let conditions = LinkConditions { lost: 0.5, jitter: 9 * MS, ..LinkConditions::default() };
        assert_eq!(carried(conditions, 200), carried(conditions, 200));

        let (now, mut simulator) = (Instant::now(), LinkSimulator::new(1));
        simulator.set(LINK, LinkConditions { lost: 1.0, ..conditions }, now);
        assert_eq!(simulator.carry(LINK, 1, now).len(), 0);
        assert_eq!(simulator.carry((1, 0), 1, now).len(), 1);

        simulator.set(
            LINK,
            LinkConditions { flap_interval: Some(MS), ..LinkConditions::default() },
            now,
        );
        simulator.set(
            (1, 0),
            LinkConditions { flap_interval: Some(MS), ..LinkConditions::default() },
            now,
        );
        assert_eq!(simulator.stop_flapping(), [(1, 0)]);
        assert_eq!(simulator.carry(LINK, 1, now).len(), 0, "what was there before goes on");

        simulator.clear();
        assert_eq!(simulator.carry(LINK, 1, now).len(), 1);
    }
}
