//! Decides when a node renews its certificate, without I/O.
//!
//! The Go module follows the same rules, and `testdata/renewal_schedule.json` tests both.

use std::time::{Duration, SystemTime};

use raft_kv_types::error::Rejection;

use crate::crypto::{BACK_DATE, Credentials, certificate_validity};

/// The minimum time between two scheduled renewals, in case a new certificate is due immediately.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait before the time is checked again, because the system clock can jump.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// When one certificate is renewed.
#[derive(Clone, Copy, Debug)]
pub struct RenewalSchedule {
    due: SystemTime,
    /// This node's random position within any period in which it may renew, from 0 to 1. It keeps a
    /// fleet from renewing all at once.
    position: f64,
}

impl RenewalSchedule {
    /// Schedules the renewal of `credentials` between 50% and 80% of the certificate's lifetime.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if the certificate can't be read.
    pub fn of(credentials: &Credentials) -> Result<Self, Rejection> {
        let leaf = credentials.chain.first().map(Vec::as_slice).unwrap_or_default();
        let (from, until) = certificate_validity(leaf)?;
        Ok(Self::new(from, until, rand::random()))
    }

    fn new(from: SystemTime, until: SystemTime, position: f64) -> Self {
        // The lifetime starts when the certificate is issued, which is later than its start of
        // validity. However, external signers may not backdate certificates.
        let issued = if from + BACK_DATE < until { from + BACK_DATE } else { from };

        let lifetime = until.duration_since(issued).unwrap_or_default();
        Self { due: issued + lifetime.mul_f64(0.5 + 0.3 * position), position }
    }

    /// Adjusts the schedule for a certificate that the node has received at `now`.
    pub fn received_at(self, now: SystemTime) -> Self {
        Self { due: self.due.max(now + MIN_RENEWAL_INTERVAL), ..self }
    }

    /// Brings the renewal forward, because the cluster has announced at `now` that another root
    /// issues certificates, and that nodes should renew `within` this time.
    pub fn root_changed(&mut self, now: SystemTime, within: Duration) {
        if let Some(latest) = now.checked_add(within.mul_f64(self.position)) {
            self.due = self.due.min(latest);
        }
    }

    /// Returns how long to wait before calling this method again, or `None` if the renewal is due.
    pub fn wait(&self, now: SystemTime) -> Option<Duration> {
        let left = self.due.duration_since(now).ok().filter(|left| !left.is_zero())?;
        Some(left.min(CHECK_INTERVAL))
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    /// All times are in seconds.
    #[derive(Deserialize)]
    struct Case {
        name: String,
        valid: (u64, u64),
        position: f64,
        received: Option<u64>,
        /// The time and the period of each announcement.
        #[serde(default)]
        root_changes: Vec<(u64, u64)>,
        due: u64,
    }

    #[test]
    fn renewals_are_due_at_the_same_times_as_in_go() {
        let table = include_str!("../testdata/renewal_schedule.json");
        let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);

        for case in serde_json::from_str::<Vec<Case>>(table).unwrap() {
            let Case { name, valid: (from, until), position, received, root_changes, due } = case;
            let mut schedule = RenewalSchedule::new(at(from), at(until), position);
            if let Some(received) = received {
                schedule = schedule.received_at(at(received));
            }
            for (announced, within) in root_changes {
                schedule.root_changed(at(announced), Duration::from_secs(within));
            }

            let margin = Duration::from_millis(1);
            assert_eq!(schedule.wait(at(due - 60)), Some(CHECK_INTERVAL), "{name}");
            assert!(
                schedule.wait(at(due) - margin).is_some_and(|left| left < 2 * margin),
                "{name}"
            );
            assert_eq!(schedule.wait(at(due) + margin), None, "{name}");
        }
    }
}
