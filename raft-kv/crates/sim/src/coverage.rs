//! The counters of a run, which show what was done and that the faults had an effect.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_orchestration::{TaskState, WorkerState};
use raft_kv_types::error::Rejection;
use raft_kv_types::{Event, EventKind, KeyFamily, KeyRange};

use crate::checks::history::{Operation, OperationOutcome};
use crate::checks::points::RollbackRecord;
use crate::checks::progress::task_state;
use crate::checks::workers::has_state;
use crate::fault_kinds::Fault;
use crate::invariants::InvariantChecks;
use crate::managers::LOCK_PREFIX;
use crate::run::SeedRun;
use crate::scheduler::Counts;

/// How long a fault's effects, such as a stopped process or a missing leader, may outlast it.
const FAULT_AFTERMATH: Duration = Duration::from_millis(1500);
/// A request that takes longer than this counts as delayed. Without faults, no request takes this
/// long.
const DELAY_THRESHOLD: Duration = Duration::from_millis(300);

/// The counters that show that features have interacted, in runs with [all of them
/// together](crate::RunOptions::together).
pub const MEETINGS: [&str; 13] = [
    "rollbacks across the release of a lock",
    "rollbacks across the end of a task",
    "rollbacks across the rise of a fence",
    "rollbacks across the death of a worker",
    "rollbacks across the change of an object",
    "undos of the release of a lock",
    "undos of the end of a task",
    "undos of the rise of a fence",
    "undos of the change of an object",
    "archive steps with all records",
    "nodes revoked",
    "later revocations kept in a restore",
    "fences acquired again after a restore",
];

type IsWanted = fn(&Event) -> bool;

/// The changes for which rollbacks and undos have special rules, each with the names of its two
/// counters.
const PROTECTED_CHANGES: [(&str, &str, IsWanted); 5] = [
    ("rollbacks across the release of a lock", "undos of the release of a lock", |event| {
        event.kv.key.starts_with(LOCK_PREFIX.as_bytes()) && event.kind == EventKind::Delete
    }),
    ("rollbacks across the end of a task", "undos of the end of a task", |event| {
        is_of(event, KeyFamily::TaskStatus) && task_state(event).is_some_and(TaskState::is_final)
    }),
    ("rollbacks across the rise of a fence", "undos of the rise of a fence", |event| {
        is_of(event, KeyFamily::Fence)
    }),
    ("rollbacks across the death of a worker", "undos of the death of a worker", |event| {
        is_of(event, KeyFamily::Worker) && has_state(event, WorkerState::Unreachable)
    }),
    ("rollbacks across the change of an object", "undos of the change of an object", |event| {
        is_of(event, KeyFamily::Object)
    }),
];

fn is_of(event: &Event, family: KeyFamily) -> bool {
    KeyFamily::of(&event.kv.key) == Some(family)
}

/// Counts, for each kind of fault, how many overlapped a request that failed or was delayed.
fn effective_faults(
    spans: &[(Fault, Duration, Duration)],
    history: &[Operation],
) -> BTreeMap<Fault, u64> {
    let hit = |operation: &&Operation| match operation.outcome {
        OperationOutcome::Unknown | OperationOutcome::NotDone => true,
        OperationOutcome::Rejected(Rejection::AlarmActive { .. }) => true,
        _ => operation
            .returned
            .is_some_and(|returned| returned - operation.invoked > DELAY_THRESHOLD),
    };
    let hit: Vec<(Duration, Duration)> = history
        .iter()
        .filter(hit)
        .map(|operation| (operation.invoked, operation.returned.unwrap_or(Duration::MAX)))
        .collect();

    let mut effective = BTreeMap::new();
    for (fault, from, to) in spans {
        let overlaps = |(began, ended): &(Duration, Duration)| {
            *began <= *to + FAULT_AFTERMATH && ended >= from
        };
        if hit.iter().any(overlaps) {
            *effective.entry(*fault).or_default() += 1;
        }
    }
    effective
}

impl SeedRun {
    /// For each kind of fault, how many had an effect on requests.
    pub(crate) fn effective_fault_counts(&self) -> BTreeMap<Fault, u64> {
        effective_faults(&self.nemesis.spans, &self.workload.history)
    }

    /// Counts how often a rollback or an undo covered each of the [`PROTECTED_CHANGES`].
    pub(crate) fn meetings(&self) -> Counts {
        let InvariantChecks { changes, points, undos, .. } = &self.invariants;
        let mut counts = Counts::default();
        let has = |range: &KeyRange, revision, is_wanted: IsWanted| {
            let events = changes.get(revision).into_iter().flat_map(|change| &change.events);
            events.filter(|event| range.contains(&event.kv.key)).any(is_wanted)
        };

        for (rollbacks, undone, is_wanted) in PROTECTED_CHANGES {
            for rolled in &points.rolled {
                let mut across = rolled.done.to + 1..=rolled.done.revision;
                let range = rolled.range();
                counts.add(
                    rollbacks,
                    u64::from(across.any(|revision| has(&range, revision, is_wanted))),
                );
            }
            let undos = undos.executed().filter(|undo| has(&undo.range, undo.revision, is_wanted));
            counts.add(undone, undos.count() as u64);
        }
        counts
    }

    /// Counters that show what was done, and the effects of faults.
    pub(crate) fn event_counts(&self) -> Vec<(&'static str, u64)> {
        let cluster = self.cluster.counts();
        let network = self.cluster.network.counts();
        let trust = self.invariants.trust.counts;
        let space = self.invariants.space.counts;
        let versions = &self.invariants.cluster_versions;
        let permissions = &self.invariants.permissions;
        let disk = |of: fn(&raft_kv_consensus::files::sim_disk::DiskCounts) -> u64| {
            self.cluster.hosts().iter().map(|host| of(&host.disk().counts())).sum::<u64>()
        };
        let all = &self.invariants.points.rolled;
        let count_rollbacks =
            |of: fn(&RollbackRecord) -> bool| all.iter().filter(|rolled| of(rolled)).count() as u64;
        let (renewals, expiries) = self.workload.leases.counts();

        vec![
            ("frames sent", network.sent),
            ("frames lost", network.lost),
            ("frames lost at a cut", network.cut),
            ("frames delivered twice", network.duplicated),
            ("frames reordered", network.reordered),
            ("sectors lost in a crash", disk(|counts| counts.sectors_lost)),
            ("files torn in a crash", disk(|counts| counts.torn)),
            ("names lost in a crash", disk(|counts| counts.names_lost)),
            ("syncs that failed", disk(|counts| counts.syncs_failed)),
            ("writes that failed", disk(|counts| counts.writes_failed)),
            ("disk writes rejected for lack of space", disk(|counts| counts.full)),
            ("bits flipped", disk(|counts| counts.flips)),
            ("batches of state lost in a crash", cluster.batches_lost),
            ("snapshots sent", cluster.snapshots_sent),
            ("snapshots lost", cluster.snapshots_lost),
            ("snapshots installed", cluster.snapshots_installed),
            ("logs compacted", cluster.truncations),
            ("members joined", cluster.joins),
            ("reads of history for watchers", cluster.watch_reads),
            ("watches resumed", self.workload.resumed),
            ("leases granted and renewed", renewals),
            ("leases expired", expiries),
            // CA rotations and handshakes.
            ("roots introduced", trust.introduced),
            ("roots introduced on top of others", trust.on_top),
            ("rotations settled", trust.settled),
            ("rotations aborted", trust.aborted),
            ("rotations settled without pending nodes", trust.settled_without_all),
            ("members excluded", trust.excluded),
            ("rotations seen waiting", trust.waited),
            ("rotations seen blocked", trust.blocked),
            ("certificates installed", cluster.issued),
            ("handshakes rejected", cluster.rejected),
            ("connections closed", cluster.closed),
            ("members readmitted", cluster.readmitted),
            ("members notified that their leader's process is gone", cluster.exit_reports),
            ("members notified of this although it was running", cluster.false_exit_reports),
            ("nodes revoked", self.invariants.revocations.revoked.len() as u64),
            // Rollbacks.
            ("rollbacks done", count_rollbacks(|rollback| rollback.done.events > 0)),
            (
                "rollbacks undone",
                count_rollbacks(|rollback| rollback.done.events > 0 && rollback.is_undo()),
            ),
            (
                "rollbacks with writes between their steps",
                count_rollbacks(|rollback| rollback.has_concurrent_writes),
            ),
            ("rollbacks without effect", count_rollbacks(|rollback| rollback.done.events == 0)),
            ("keys rolled back", all.iter().map(|rolled| rolled.done.events).sum()),
            ("batches applied during a job", cluster.applies_in_job),
            ("rollbacks interrupted by a crash", cluster.stops_in_job),
            ("starts with an unfinished job", cluster.starts_in_job),
            ("checkpoints with an unfinished job", cluster.checkpoints_in_job),
            ("snapshots installed over an unfinished job", cluster.installs_in_job),
            // Quotas, disk space alarms and damage.
            ("quotas set", space.quotas),
            ("quotas set below the usage", space.below),
            ("requests rejected because of the quota", space.over),
            ("requests rejected because of low disk space", space.short),
            ("changes made above the quota", space.shrunk),
            ("members that found their state damaged", cluster.damage_found),
            ("starts that failed because of damage", cluster.damaged_starts),
            ("damaged snapshots rejected", cluster.damaged_snapshots),
            ("disk space alarms raised", space.raised),
            ("disk space alarms cleared", space.ended),
            // Upgrades, and requests that users sent.
            ("cluster versions raised", versions.raised),
            ("proposals to raise the cluster version without effect", versions.rejected),
            ("user requests allowed by their roles", permissions.allowed),
            ("user requests denied by their roles", permissions.denied),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checks::history::OperationInput;

    #[test]
    fn fault_counts_if_it_affects_a_request() {
        let ms = Duration::from_millis;
        let check = |(began, ended), outcome, expect: u64| {
            let mut operation = Operation::new(OperationInput::Points, ms(began));
            operation.returned = Some(ms(ended));
            operation.outcome = outcome;
            let matter = effective_faults(&[(Fault::Kill, ms(10_000), ms(11_000))], &[operation]);
            assert_eq!(matter.get(&Fault::Kill).copied().unwrap_or(0), expect, "{began} {ended}");
        };
        check((10_500, 10_600), OperationOutcome::Renewed, 0);
        check((10_500, 10_900), OperationOutcome::Renewed, 1);
        check((10_500, 10_501), OperationOutcome::NotDone, 1);
        check((9_000, 9_900), OperationOutcome::NotDone, 0);
        check((9_000, 10_100), OperationOutcome::Unknown, 1);
        check((12_400, 12_410), OperationOutcome::NotDone, 1);
        check((12_600, 12_610), OperationOutcome::NotDone, 0);
        check((10_500, 10_501), OperationOutcome::Rejected(Rejection::EmptyKey), 0);
    }
}
