//! The network between members. Each directed link can have delays, loss, duplicates, reordering
//! and cuts. The network decides whether and when a frame arrives, and never reads its content.
//!
//! Like the production transport, a link has two streams. Bulk frames, such as log entries, wait in
//! a bounded queue until the link's bandwidth has carried them. Urgent frames overtake them.
//!
//! Each stream preserves the order of its frames unless reordering is enabled. It may lose
//! individual frames, whereas the production transport loses frames only together with the
//! connection. Code that tolerates the former also tolerates the latter.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use raft_kv_types::{NodeId, setters};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::scheduler::span;

/// Longest delay of a slow frame.
const MAX_SLOW_DELAY: Duration = Duration::from_secs(2);

/// Longest time until a frame is delivered again.
const MAX_REPLAY_DELAY: Duration = Duration::from_secs(8);
/// Longest time until the transport has resent a damaged frame.
const MAX_RESEND_DELAY: Duration = Duration::from_millis(600);

/// The bandwidth of a link unless it is changed, in bytes per second: 1 Gbit/s.
const DEFAULT_BANDWIDTH: u64 = 125_000_000;
/// The maximum number of bytes of bulk frames that wait for one link, as in the real transport's
/// outbox.
const MAX_QUEUED_BYTES: u64 = 16 << 20;

/// The stream of a link on which a frame travels.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FrameStream {
    /// For small frames that must not wait, such as heartbeats. They need no bandwidth.
    Urgent,
    /// For all other frames.
    Bulk {
        /// The size of the frame.
        bytes: u64,
    },
}

/// Behavior of the links.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct NetworkOptions {
    /// Shortest delay.
    pub least_delay: Duration,
    /// Longest usual delay.
    pub most_delay: Duration,
    /// Probability that a frame takes up to two seconds.
    pub slow: f64,
    /// Probability that a frame is lost.
    pub loss: f64,
    /// Probability that a frame is delivered twice, if that is allowed for it.
    pub duplicates: f64,
    /// The probability that a frame may overtake earlier frames.
    pub reorder: f64,
    /// Probability that a frame is damaged in transit, so that the transport drops and resends it.
    pub corrupt: f64,
    /// Probability that a frame is delivered again much later, if that is allowed for it.
    pub replay: f64,
}

setters!(NetworkOptions {
    least_delay: Duration,
    most_delay: Duration,
    slow: f64,
    loss: f64,
    duplicates: f64,
    reorder: f64,
    corrupt: f64,
    replay: f64,
});

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            least_delay: Duration::from_micros(100),
            most_delay: Duration::from_millis(2),
            slow: 0.0,
            loss: 0.0,
            duplicates: 0.0,
            reorder: 0.0,
            corrupt: 0.0,
            replay: 0.0,
        }
    }
}

/// Counters of the network.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NetworkCounts {
    /// Frames sent.
    pub sent: u64,
    /// Bytes of the bulk frames among them.
    pub bulk_bytes: u64,
    /// Frames lost at random.
    pub lost: u64,
    /// Frames lost at a cut link.
    pub cut: u64,
    /// Frames delivered twice.
    pub duplicated: u64,
    /// Frames that overtook others.
    pub reordered: u64,
    /// Frames damaged in transit and resent.
    pub corrupted: u64,
    /// Frames delivered again much later.
    pub replayed: u64,
}

/// The links between all members.
#[derive(Debug)]
pub struct Network {
    random: ChaCha8Rng,
    options: NetworkOptions,
    /// The bandwidth of each link, in bytes per second.
    bandwidth: u64,
    /// When each link will have carried the bulk frames in its queue.
    busy_until: BTreeMap<(NodeId, NodeId), Duration>,
    /// For each link: the arrival times of its last urgent frame and its last bulk frame.
    last: BTreeMap<(NodeId, NodeId), [Duration; 2]>,
    cuts: BTreeSet<(NodeId, NodeId)>,
    /// Links that hold back all frames during a span of time, without losing any.
    clogs: BTreeMap<(NodeId, NodeId), (Duration, Duration)>,
    last_replay: Duration,
    counts: NetworkCounts,
}

impl Network {
    /// Creates a network without cuts. All randomness comes from `random`.
    pub fn new(random: ChaCha8Rng, options: NetworkOptions) -> Self {
        let counts = NetworkCounts::default();
        Self {
            random,
            options,
            bandwidth: DEFAULT_BANDWIDTH,
            busy_until: BTreeMap::new(),
            last: BTreeMap::new(),
            cuts: BTreeSet::new(),
            clogs: BTreeMap::new(),
            last_replay: Duration::ZERO,
            counts,
        }
    }

    /// Sets the behavior of all links from now on.
    pub fn set_options(&mut self, options: NetworkOptions) {
        self.options = options;
    }

    /// Sets the bandwidth of each link for the frames that are sent from now on.
    ///
    /// # Panics
    /// If it is 0. Use [`cut`](Self::cut) instead.
    pub fn set_bandwidth(&mut self, bytes_per_second: u64) {
        assert!(bytes_per_second > 0, "a link needs some bandwidth");
        self.bandwidth = bytes_per_second;
    }

    /// Cuts the link in this direction only.
    pub fn cut(&mut self, from: NodeId, to: NodeId) {
        self.cuts.insert((from, to));
    }

    /// Cuts all links between two groups, in both directions.
    pub fn split(&mut self, one: &[NodeId], other: &[NodeId]) {
        for a in one {
            for b in other.iter().filter(|b| *b != a) {
                self.cut(*a, *b);
                self.cut(*b, *a);
            }
        }
    }

    /// Holds back everything that is sent on a link between `from` and `until`, and delivers it
    /// after `until`.
    pub fn clog(&mut self, link: (NodeId, NodeId), from: Duration, until: Duration) {
        self.clogs.insert(link, (from, until));
    }

    /// Decides whether a frame is delivered again much later, and when. Only for frames that may be
    /// delivered twice.
    pub fn replays(&mut self, now: Duration) -> Option<Duration> {
        if !self.chance(self.options.replay) {
            return None;
        }
        self.counts.replayed += 1;
        let at = now + span(&mut self.random, MAX_SLOW_DELAY, MAX_REPLAY_DELAY);
        self.last_replay = self.last_replay.max(at);
        Some(at)
    }

    /// Returns when the last replayed frame arrives. Until then, members may receive messages from
    /// former leaders.
    pub fn last_replay(&self) -> Duration {
        self.last_replay
    }

    /// Removes all cuts and clogs.
    pub fn heal(&mut self) {
        self.clogs.clear();
        self.cuts.clear();
    }

    /// Whether the link is cut in this direction.
    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cuts.contains(&(from, to))
    }

    /// Whether the link is cut in any direction.
    pub fn is_parted(&self, one: NodeId, other: NodeId) -> bool {
        self.is_cut(one, other) || self.is_cut(other, one)
    }

    /// Counters of this network.
    pub fn counts(&self) -> NetworkCounts {
        self.counts
    }

    /// Sends a frame, and returns its arrival times. It arrives once, never, or twice if it
    /// `may_repeat`.
    pub fn send(
        &mut self,
        now: Duration,
        (from, to): (NodeId, NodeId),
        stream: FrameStream,
        may_repeat: bool,
    ) -> [Option<Duration>; 2] {
        self.counts.sent += 1;
        if self.is_cut(from, to) {
            self.counts.cut += 1;
            return [None, None];
        }
        if self.chance(self.options.loss) {
            self.counts.lost += 1;
            return [None, None];
        }
        let Some(departure) = self.departure(now, (from, to), stream) else {
            return [None, None];
        };

        let first = self.arrival(departure, (from, to), stream);
        if may_repeat && self.chance(self.options.duplicates) {
            self.counts.duplicated += 1;
            return [Some(first), Some(self.arrival(departure, (from, to), stream))];
        }
        [Some(first), None]
    }

    /// Returns when the last urgent frame that is in transit on any link arrives.
    pub(crate) fn last_urgent_arrival(&self) -> Duration {
        self.last.values().map(|[urgent, _]| *urgent).max().unwrap_or_default()
    }

    fn chance(&mut self, chance: f64) -> bool {
        chance > 0.0 && self.random.random_bool(chance)
    }

    /// Queues a frame, and returns when its last byte leaves the sender; `None` if it doesn't fit.
    fn departure(
        &mut self,
        now: Duration,
        link: (NodeId, NodeId),
        stream: FrameStream,
    ) -> Option<Duration> {
        let FrameStream::Bulk { bytes } = stream else { return Some(now) };
        self.counts.bulk_bytes += bytes;

        let time_for = |bytes: u64| Duration::from_nanos(bytes * 1_000_000_000 / self.bandwidth);
        let busy_until = self.busy_until.entry(link).or_default();
        let departure = now.max(*busy_until) + time_for(bytes);
        if departure - now > time_for(MAX_QUEUED_BYTES) {
            return None;
        }
        *busy_until = departure;
        Some(departure)
    }

    /// Returns the arrival time of a frame that leaves the sender at `now`.
    fn arrival(&mut self, now: Duration, link: (NodeId, NodeId), stream: FrameStream) -> Duration {
        let options = self.options;
        let max_delay = if self.chance(options.slow) { MAX_SLOW_DELAY } else { options.most_delay };
        let mut at = now + span(&mut self.random, options.least_delay, max_delay);
        if self.chance(options.corrupt) {
            self.counts.corrupted += 1;
            at += span(&mut self.random, options.most_delay, MAX_RESEND_DELAY);
        }

        if let Some((_, until)) =
            self.clogs.get(&link).filter(|(from, until)| (*from..*until).contains(&now))
        {
            at = at.max(*until);
        }

        let overtakes = self.chance(options.reorder);
        let [last_urgent, last_bulk] = self.last.entry(link).or_default();
        let last = if stream == FrameStream::Urgent { last_urgent } else { last_bulk };
        if at < *last {
            if overtakes {
                self.counts.reordered += 1;
                return at;
            }
            return *last;
        }
        *last = at;
        at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scheduler::stream;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);

    fn arrivals(options: NetworkOptions, frames: u64) -> (Vec<Duration>, NetworkCounts) {
        let mut network = Network::new(stream(7, "test"), options);
        let mut all = Vec::new();
        for frame in 0..frames {
            let now = Duration::from_micros(frame * 10);
            all.extend(network.send(now, (A, B), FrameStream::Urgent, true).into_iter().flatten());
        }
        (all, network.counts())
    }

    #[test]
    fn healthy_link_keeps_order_and_frames() {
        let (all, counts) =
            arrivals(NetworkOptions { slow: 0.1, ..NetworkOptions::default() }, 1000);
        assert!(all.is_sorted() && all.len() == 1000);
        assert_eq!(counts.lost, 0);
        assert_eq!(counts.duplicated, 0);
        assert_eq!(counts.reordered, 0);
    }

    #[test]
    fn enabled_faults_occur() {
        let calm = NetworkOptions::default();
        let (_, counts) = arrivals(NetworkOptions { loss: 0.1, ..calm }, 1000);
        assert!(counts.lost > 50, "{counts:?}");
        let (_, counts) = arrivals(NetworkOptions { duplicates: 0.1, ..calm }, 1000);
        assert!(counts.duplicated > 50, "{counts:?}");
        let (all, counts) = arrivals(NetworkOptions { reorder: 0.5, ..calm }, 1000);
        assert!(counts.reordered > 50 && !all.is_sorted(), "{counts:?}");
        let (all, counts) = arrivals(NetworkOptions { corrupt: 0.1, ..calm }, 1000);
        assert!(counts.corrupted > 50 && all.len() == 1000 && all.is_sorted(), "{counts:?}");
        let mut network = Network::new(stream(7, "test"), NetworkOptions { replay: 1.0, ..calm });
        assert!(
            network
                .replays(MAX_SLOW_DELAY)
                .is_some_and(|at| at >= MAX_SLOW_DELAY * 2 && at == network.last_replay())
        );
    }

    #[test]
    fn clogged_link_delays_frames_without_loss() {
        let mut network = Network::new(stream(7, "test"), NetworkOptions::default());
        let ms = Duration::from_millis;
        network.clog((A, B), ms(10), ms(500));
        let mut at = |now, link| network.send(now, link, FrameStream::Urgent, false)[0].unwrap();
        assert!(at(ms(5), (A, B)) < ms(10));
        assert!(at(ms(20), (B, A)) < ms(30));
        assert!(at(ms(20), (A, B)) >= ms(500) && at(ms(501), (A, B)) < ms(510));
    }

    #[test]
    fn cut_is_directional_and_heals() {
        let mut network = Network::new(stream(7, "test"), NetworkOptions::default());
        let now = Duration::ZERO;
        network.cut(A, B);
        assert_eq!(network.send(now, (A, B), FrameStream::Urgent, true), [None, None]);
        assert!(network.send(now, (B, A), FrameStream::Urgent, true)[0].is_some());
        network.split(&[A], &[A, B]);
        assert!(network.is_cut(B, A) && !network.is_cut(A, A));
        network.heal();
        assert!(network.send(now, (A, B), FrameStream::Urgent, true)[0].is_some());
    }

    #[test]
    fn bulk_frames_wait_in_a_bounded_queue_and_urgent_frames_overtake_them() {
        let mut network = Network::new(stream(7, "test"), NetworkOptions::default());
        network.set_bandwidth(MAX_QUEUED_BYTES / 2);
        let mut seconds_for = |stream| {
            let [arrival, _] = network.send(Duration::ZERO, (A, B), stream, false);
            arrival.map(|at| at.as_secs())
        };

        let half_of_queue = FrameStream::Bulk { bytes: MAX_QUEUED_BYTES / 2 };
        assert_eq!([half_of_queue; 3].map(&mut seconds_for), [Some(1), Some(2), None]);
        assert_eq!(seconds_for(FrameStream::Urgent), Some(0));
    }
}
