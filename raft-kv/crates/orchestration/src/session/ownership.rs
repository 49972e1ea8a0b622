//! Notices when two running processes use the certificate of the same worker.
//!
//! A session belongs to the process that opened it. Another process is refused until the owner has
//! closed the session or has missed its heartbeats. A worker that restarts after a power cut is thus
//! refused for a while, too. Only if the refusals outlast the session's timeout must both processes
//! be alive.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_types::{NodeId, wire_struct};

/// While a second process keeps using a worker's certificate, the alert about it is raised again at
/// this interval.
const DUPLICATE_ALERT_INTERVAL: Duration = Duration::from_secs(20);

/// The process that a session belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Owner {
    /// See [`SessionOpening::instance`](super::SessionOpening::instance).
    pub instance: u64,
    /// The address from which the process connected, for display.
    pub address: String,
}
wire_struct!(Owner { instance, address });

/// The workers for which this member has recently refused a second process. All times are uptimes.
#[derive(Debug, Default)]
pub(super) struct Refusals(Mutex<BTreeMap<NodeId, Conflict>>);

#[derive(Debug)]
struct Conflict {
    /// The instance that has had the session all this time.
    owner: u64,
    last_refusal: Duration,
    alert_due: Duration,
}

impl Refusals {
    /// Records a refusal at the time `now`. Returns whether an alert is due, because `owner` has
    /// kept its session for longer than the `timeout` of a dead process.
    pub fn record(&self, node: NodeId, owner: &Owner, now: Duration, timeout: Duration) -> bool {
        let mut conflicts = self.0.lock();
        conflicts.retain(|_, conflict| now < conflict.last_refusal + timeout);

        let begin =
            || Conflict { owner: owner.instance, last_refusal: now, alert_due: now + timeout };
        let conflict = conflicts.entry(node).or_insert_with(begin);
        if conflict.owner != owner.instance {
            *conflict = begin();
        }
        conflict.last_refusal = now;

        let is_due = now >= conflict.alert_due;
        if is_due {
            conflict.alert_due = now + DUPLICATE_ALERT_INTERVAL;
        }
        is_due
    }
}
