//! How well a member keeps up with its log. Raft only knows what is on a member's disk, so
//! followers report this to their leader with the responses to its heartbeats.

use std::collections::VecDeque;
use std::time::Duration;

use raft_kv_types::{Index, wire_report};

use crate::limits::TICK;

/// The minimum time between two reports. Heartbeats for reads are much more frequent than regular
/// heartbeats.
const REPORT_INTERVAL: Duration = Duration::from_millis(75);

/// A member remembers a stall for one or two of these periods. Under overload, every member stalls
/// during its own flushes and looks healthy in between, so a period must span several flushes.
const DELAY_PERIOD: Duration = Duration::from_secs(15);

/// How long a member reports a stall of its client threads that has made it hand over.
const STALL_REPORT_TIME: Duration = Duration::from_secs(60);
/// How long a member then tolerates similar stalls.
const STALL_MEMORY: Duration = Duration::from_secs(10 * 60);

/// A follower's report on its health.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// The last applied entry.
    pub applied: Index,
    /// The last entry that is ready to be applied.
    pub committed: Index,
    /// For how long the oldest committed entry has waited to be applied; zero if there is none.
    pub apply_delay: Duration,
    /// For how much of that time the state machine has not completed a step.
    pub apply_pause: Duration,
    /// The longest wait for the disk, the state machine or the client threads within the last 15 to
    /// 30 seconds.
    pub worst_delay: Duration,
    /// The duration of the stall of the client threads that has recently made the member hand over
    /// the leadership; zero if there was none.
    pub client_stall: Duration,
}
wire_report!(Health { applied, apply_delay as micros, worst_delay as micros, apply_pause as micros, committed, client_stall as micros });

/// Measures the health of this member.
#[derive(Debug, Default)]
pub(crate) struct HealthMeter {
    /// The pending work of the apply stage, oldest first: the time since which the entries up to an
    /// index have been waiting.
    waiting: VecDeque<(Duration, Index)>,
    /// The longest delay in the current [`DELAY_PERIOD`], and in the period before it.
    worst_delays: [Duration; 2],
    period_began: Duration,
    /// When the apply stage last completed a step.
    pub(crate) stepped_at: Duration,
    /// Set while the client threads are stuck.
    clients_wait_since: Option<Duration>,
    /// The last stall of the client threads that has made this member hand over.
    handover_stall: Option<Stall>,
    next_report: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Stall {
    began: Duration,
    ended: Option<Duration>,
}

impl HealthMeter {
    /// Notes that the entries up to `index` can now be applied.
    pub(crate) fn committed(&mut self, now: Duration, index: Index) {
        match self.waiting.back_mut() {
            Some((_, last)) if *last >= index => {}

            // Entries from the same tick share one record, which keeps the queue short.
            Some((since, last)) if now < *since + TICK => *last = index,
            _ => self.waiting.push_back((now, index)),
        }
    }

    pub(crate) fn applied(&mut self, now: Duration, index: Index) {
        self.stepped_at = now;
        while self.waiting.front().is_some_and(|(_, last)| *last <= index) {
            self.waiting.pop_front();
        }
    }

    pub(crate) fn apply_delay(&self, now: Duration) -> Duration {
        self.waiting.front().map_or(Duration::ZERO, |(since, _)| now.saturating_sub(*since))
    }

    pub(crate) fn client_delay(&self, now: Duration) -> Duration {
        self.clients_wait_since.map_or(Duration::ZERO, |since| now.saturating_sub(since))
    }

    /// Notes that the client threads have become stuck, or are running again.
    pub(crate) fn set_clients_hang(&mut self, now: Duration, hang: bool) {
        self.clients_wait_since = hang.then_some(now);
        if let Some(stall) = &mut self.handover_stall {
            stall.ended.get_or_insert(now);
        }
    }

    /// Notes that the current stall of the client threads makes this member hand over.
    pub(crate) fn blame_clients(&mut self) {
        self.handover_stall = self.clients_wait_since.map(|began| Stall { began, ended: None });
    }

    /// Whether the client threads are stuck for a reason that another leader would probably have
    /// too, because this member has already handed over for a stall of about this length.
    ///
    /// For example, a manager may compute a plan whenever it becomes the leader. Without this rule,
    /// the leadership would move on forever, and no plan would ever be stored.
    pub(crate) fn is_client_delay_familiar(&self, now: Duration) -> bool {
        let has_recovered = self.handover_stall.is_some_and(|stall| stall.ended.is_some());
        has_recovered && self.client_delay(now) < 2 * self.handover_stall_within(now, STALL_MEMORY)
    }

    /// See [`Health::client_stall`].
    pub(crate) fn client_stall(&self, now: Duration) -> Duration {
        self.handover_stall_within(now, STALL_REPORT_TIME)
    }

    /// The duration of the stall that has caused a handover, unless it ended more than `age` ago.
    fn handover_stall_within(&self, now: Duration, age: Duration) -> Duration {
        let Some(Stall { began, ended }) = self.handover_stall else { return Duration::ZERO };
        let until = ended.unwrap_or(now);
        if now < until + age { until - began } else { Duration::ZERO }
    }

    /// Records the current delay.
    pub(crate) fn note_delay(&mut self, now: Duration, delay: Duration) {
        if now >= self.period_began + DELAY_PERIOD {
            self.worst_delays = [Duration::ZERO, self.worst_delays[0]];
            self.period_began = now;
        }
        self.worst_delays[0] = self.worst_delays[0].max(delay);
    }

    /// Lets the next report be sent at once.
    pub(crate) fn make_report_due(&mut self) {
        self.next_report = Duration::ZERO;
    }

    /// Returns the report for the leader, unless a report was sent very recently.
    pub(crate) fn report(&mut self, now: Duration, applied: Index) -> Option<Health> {
        if now < self.next_report {
            return None;
        }
        self.next_report = now + REPORT_INTERVAL;

        let apply_delay = self.apply_delay(now);
        let worst_delay = self.worst_delays.into_iter().fold(apply_delay, Ord::max);
        let apply_pause = apply_delay.min(now.saturating_sub(self.stepped_at));
        Some(Health {
            applied,
            committed: self.waiting.back().map_or(applied, |(_, last)| *last),
            apply_delay,
            apply_pause,
            worst_delay,
            client_stall: self.client_stall(now),
        })
    }
}
