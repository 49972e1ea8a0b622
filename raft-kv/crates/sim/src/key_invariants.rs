//! Passes the committed changes to keys to the checks that need no other input. These checks
//! therefore hold for any workload, and in a cluster that was restored or recovered.

use raft_kv_store::LeaseChange;
use raft_kv_types::{Event, Index, Term};

use crate::checks::leased_keys::LeasedKeyCheck;
use crate::checks::progress::ProgressCheck;
use crate::checks::workers::WorkerCheck;
use crate::checks::{CheckResult, violation};
use crate::cluster::Cluster;

/// The state of these checks.
#[derive(Default)]
pub(crate) struct KeyInvariants {
    leased_keys: LeasedKeyCheck,
    pub(crate) progress: ProgressCheck,
    workers: WorkerCheck,
    /// The leader's term and last entry at the previous probe.
    appended: Option<(Term, Index)>,
}

impl KeyInvariants {
    /// Checks events when the first member has applied them.
    pub(crate) fn changed(&mut self, events: &[Event]) -> CheckResult {
        events.iter().try_for_each(|event| {
            self.workers.changed(event);
            self.leased_keys.changed(event)?;
            self.progress.changed(event)
        })
    }

    /// Checks changes to leases that a member has applied, along with all events before them.
    pub(crate) fn leases_changed(&mut self, leases: &[LeaseChange]) -> CheckResult {
        leases.iter().try_for_each(|change| match change {
            LeaseChange::Ended { id } => self.leased_keys.ended(*id),
            _ => Ok(()),
        })
    }

    /// Checks the workers. The cluster counts as having worked since the last probe if the same
    /// leader has applied every entry that it had at that time.
    pub(crate) fn probe(&mut self, cluster: &Cluster) -> CheckResult {
        let leader = cluster.leader().map(|host| &cluster.hosts()[host]);
        let leader =
            leader.filter(|host| !host.is_paused(cluster.now())).and_then(|host| host.engine());
        let status = leader.map(|leader| leader.status());

        let before = std::mem::replace(
            &mut self.appended,
            status.as_ref().map(|status| (status.term, status.last_index)),
        );
        let has_worked = status
            .zip(before)
            .is_some_and(|(now, (term, last))| now.term == term && now.applied >= last);

        self.workers.check(cluster.now(), has_worked)
    }

    /// Checks what remains long after all clients, workers and schedulers have died.
    pub(crate) fn at_end(&self) -> CheckResult {
        let keys = &self.leased_keys.live;
        let workers = &self.workers.ready;
        match (keys.is_empty(), workers.is_empty()) {
            (false, _) => {
                violation("leases expire", format!("nobody has renewed the leases of {keys:?}"))
            }
            (_, false) => violation(
                "a dead worker is reported in time",
                format!("{workers:?} are still ready"),
            ),
            _ => Ok(()),
        }
    }
}
