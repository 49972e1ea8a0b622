//! How a simulated member applies committed entries, flushes, makes checkpoints and transfers
//! snapshots.

use std::time::Duration;

use raft_kv_consensus::raft::PeerMessage;
use raft_kv_engine::apply::ApplyWork;
use raft_kv_engine::engine::EngineInput;
use raft_kv_engine::wire::PeerFrame;
use raft_kv_store::{StateStore, StateView, read};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{CommittedEntry, NodeId, Revision, RevisionEvents, SnapshotMeta};
use rand::RngExt;

use crate::HostId;
use crate::bitrot::SimStore;
use crate::cluster::{COMPARE_EVERY, Cluster, ClusterEvent, ScheduledEvent, WatchKey};
use crate::member::ApplyTask;
use crate::scheduler::span;

/// The longest time that installing a received snapshot takes.
const MAX_INSTALL_TIME: Duration = Duration::from_millis(600);
/// The pause before a snapshot is sent again to a member that had no room for it.
const DISK_FULL_PAUSE: Duration = Duration::from_secs(1);

impl Cluster {
    pub(crate) fn queue_for_apply(&mut self, host: HostId, item: ApplyTask) {
        let process = self.hosts[host].process_mut();
        process.apply_queue.push_back(item);
        self.apply_soon(host);
    }

    pub(crate) fn apply_soon(&mut self, host: HostId) {
        let max_delay = self.hosts[host].speed.apply;
        let remaining_hang = self.hosts[host].apply_hung_until.saturating_sub(self.now());
        let process = self.hosts[host].process_mut();
        if !process.applying && !process.apply_queue.is_empty() {
            process.applying = true;
            let incarnation = process.incarnation;

            // Replacing a whole state takes longer.
            let is_install =
                matches!(process.apply_queue.front(), Some(ApplyTask::Work(ApplyWork::Install(_))));
            let max_delay = if is_install { max_delay.max(MAX_INSTALL_TIME) } else { max_delay };
            let delay = span(&mut self.streams.delays, Duration::from_micros(10), max_delay);
            self.scheduler.after(remaining_hang + delay, ScheduledEvent::Apply(host, incarnation));
        }
    }

    pub(crate) fn run_apply_task(&mut self, host: HostId) {
        let process = self.hosts[host].process_mut();
        process.applying = false;
        let Some(task) = process.next_apply_task(COMPARE_EVERY) else { return };
        match self.begin_task(host, task) {
            Ok(()) => self.apply_soon(host),
            Err(failed) => self.failed(host, failed),
        }
    }

    fn begin_task(&mut self, host: HostId, task: ApplyTask) -> Result<(), StorageFailure> {
        match task {
            ApplyTask::Work(ApplyWork::Entries(entries)) => self.apply(host, entries)?,
            ApplyTask::Work(ApplyWork::Install(meta)) => self.install(host, &meta)?,
            ApplyTask::Checkpoint => self.checkpoint(host),
            ApplyTask::Flush => {
                self.hosts[host].check_state_fits()?;
                self.flush(host);
            }
        }
        Ok(())
    }

    /// Whether a member's state has an unfinished job.
    pub(crate) fn has_job(&self, host: HostId) -> bool {
        self.hosts[host].read(read::has_job)
    }

    /// Applies entries, and publishes the results.
    fn apply(&mut self, host: HostId, entries: Vec<CommittedEntry>) -> Result<(), StorageFailure> {
        let process = self.hosts[host].process_mut();
        let mut in_progress = process.applier.begin(entries);
        while process.applier.advance(&mut in_progress, || true)? {}
        let outcomes = in_progress.done().outcomes.clone();
        let (mut report, mut changes) = process.applier.finish(in_progress)?;

        // A large revision is not part of `changes`. Publish it in its place among the others, and
        // insert its events so that the checks see them.
        let incarnation = process.incarnation;
        let mut woken = Vec::new();
        let mut published = 0;
        for large in &report.large {
            let revision = large.revision;
            let at = changes.partition_point(|change| change.revision < revision);
            woken.extend(process.hub.publish(changes[published..at].to_vec()));
            woken.extend(process.hub.publish_large(large));
            changes.insert(at, process.applier.store().view(|view| read_events(view, revision))?);
            published = at + 1;
        }
        woken.extend(process.hub.publish(changes[published..].to_vec()));
        for id in woken {
            let delay =
                span(&mut self.streams.delays, Duration::from_micros(10), Duration::from_millis(2));
            self.scheduler.after(delay, ScheduledEvent::Watch(WatchKey { host, incarnation, id }));
        }

        self.trace.fold(&[report.applied.index, report.revision as u64]);
        self.happened.push(ClusterEvent::Applied {
            host,
            at: report.applied.clone(),
            revision: report.revision,
            changes,
            leases: report.leases.clone(),
            outcomes,
            installed: false,
        });

        let has_job = report.job.is_some();
        if has_job {
            self.counts.applies_in_job += 1;
            self.happened.push(ClusterEvent::JobInProgress(host));

            // A full write buffer pauses the job, which also gives other writes time to interleave.
            report.flush_due = self.streams.delays.random_bool(0.3);
            report.flush_overdue = report.flush_due;
        }

        if report.trust {
            self.trust_changed(host);
        }
        self.input(host, EngineInput::Applied(Box::new(report)));

        // The real store also flushes when its write buffer is full, and collects garbage.
        if self.streams.delays.random_bool(if has_job { 0.05 } else { 0.02 }) {
            self.hosts[host].visible_state().flush()?;
        }
        if self.streams.delays.random_bool(0.2) {
            self.hosts[host].process_mut().applier.collect()?;
        }
        Ok(())
    }

    pub(crate) fn install(
        &mut self,
        host: HostId,
        meta: &SnapshotMeta,
    ) -> Result<(), StorageFailure> {
        let process = self.hosts[host].process_mut();
        let accepted = process.received_snapshot.accepted.take();
        let Some((_, store)) =
            accepted.filter(|(at, _)| at.index == meta.index && at.term == meta.term)
        else {
            let why =
                format!("the snapshot up to entry {} that raft accepted is missing", meta.index);
            return Err(StorageFailure::damaged("incoming", why));
        };

        self.counts.installs_in_job += u64::from(self.has_job(host));
        self.hosts[host].store.replace(&store.sound);
        self.hosts[host].bitrot.replace(&store.bitrot);

        let process = self.hosts[host].process_mut();
        let report = process.applier.installed(meta)?;
        let incarnation = process.incarnation;
        for id in process.hub.advance(report.revision) {
            self.scheduler.after(
                Duration::from_micros(100),
                ScheduledEvent::Watch(WatchKey { host, incarnation, id }),
            );
        }

        self.counts.snapshots_installed += 1;
        self.trace.line(self.scheduler.now(), || format!("m{host} installs {meta:?}"));
        self.happened.push(ClusterEvent::Applied {
            host,
            at: report.applied.clone(),
            revision: report.revision,
            changes: Vec::new(),
            leases: Vec::new(),
            outcomes: Vec::new(),
            installed: true,
        });
        self.trust_changed(host);
        self.input(host, EngineInput::Applied(Box::new(report)));
        Ok(())
    }

    pub(crate) fn checkpoint(&mut self, host: HostId) {
        self.counts.checkpoints_in_job += u64::from(self.has_job(host));
        let store = self.hosts[host].visible_state().snapshot();
        let process = self.hosts[host].process_mut();
        let meta = process.applier.applied();
        process.checkpoint = Some((meta.clone(), store));
        self.input(host, EngineInput::CheckpointMade(meta));
    }

    pub(crate) fn flush(&mut self, host: HostId) {
        let process = self.hosts[host].process_mut();
        let incarnation = process.incarnation;
        let meta = process.applier.applied();
        if self.hosts[host].visible_state().flush().is_err() {
            // The state is damaged, so the process is about to exit.
            return;
        }

        let delay =
            span(&mut self.streams.delays, Duration::from_millis(1), Duration::from_millis(100));
        self.scheduler.after(delay, ScheduledEvent::Flushed(host, incarnation, Box::new(meta)));
    }

    // ---- snapshots ----

    pub(crate) fn send_snapshot(&mut self, host: HostId, to: NodeId, message: PeerMessage) {
        let from = self.hosts[host].id;
        self.counts.snapshots_sent += 1;
        let process = self.hosts[host].process.as_ref().expect("the process runs");
        let meta = message.snapshot_meta().expect("a snapshot message has metadata");
        let time =
            span(&mut self.streams.transfers, Duration::from_millis(2), Duration::from_millis(400));
        let is_lost = self.streams.transfers.random_bool(0.1);

        let store = process.checkpoint.as_ref().filter(|(at, _)| at.index == meta.index);
        match store {
            Some((_, store)) if !is_lost && !self.network.is_cut(from, to) => {
                let store = store.snapshot();
                let message = Box::new(message);
                self.scheduler.after(time, ScheduledEvent::Snapshot { from, to, message, store });
            }
            _ => {
                self.counts.snapshots_lost += 1;
                self.scheduler.after(time, snapshot_sent(from, to, false));
            }
        }
    }

    pub(crate) fn snapshot(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: PeerMessage,
        store: SimStore,
    ) {
        let is_cut = self.network.is_parted(from, to) || !self.connected(from, to);
        let receiver =
            self.running(to).filter(|host| !is_cut && !self.hosts[*host].removed.contains(&from));

        let is_busy = |process: &crate::member::MemberProcess| {
            process.received_snapshot.whole.is_some()
                || process.received_snapshot.accepted.is_some()
        };
        let receiver = receiver.filter(|host| {
            self.hosts[*host].process.as_ref().is_some_and(|process| !is_busy(process))
        });

        let needed = store.sound.bytes() + self.disk_reserve() / 4;
        if let Some(host) = receiver.filter(|host| self.hosts[*host].free() < needed) {
            let free = self.hosts[host].free();
            self.input(host, EngineInput::SnapshotOffered { fits: false });
            let refusal = EngineInput::SnapshotDoesNotFit { to, needed, free };
            self.scheduler.after(Duration::ZERO, ScheduledEvent::Input(from, refusal));
            return self.scheduler.after(DISK_FULL_PAUSE, snapshot_sent(from, to, false));
        }

        // The receiver reads the complete snapshot before it replaces its state.
        let is_damaged = store.bitrot.has_damage(&store.sound);
        self.counts.damaged_snapshots += u64::from(receiver.is_some() && is_damaged);
        // The sender is notified of the arrival before the snapshot is verified.
        let has_arrived = receiver.is_some();
        let receiver = if is_damaged { None } else { receiver };
        self.counts.snapshots_lost += u64::from(receiver.is_none());
        if let Some(host) = receiver {
            let meta = message.snapshot_meta().expect("a snapshot message has metadata");
            let progress = EngineInput::SnapshotProgress { to, index: meta.index };
            self.scheduler.after(Duration::ZERO, ScheduledEvent::Input(from, progress));

            let process = self.hosts[host].process_mut();
            process.received_snapshot.whole = Some((meta, store));
            process.frames.push((from, PeerFrame::Raft(message)));
            self.run_engine_soon(host);
        }
        self.scheduler.after(Duration::from_millis(1), snapshot_sent(from, to, has_arrived));
    }
}

fn snapshot_sent(from: NodeId, to: NodeId, ok: bool) -> ScheduledEvent {
    ScheduledEvent::Input(from, EngineInput::SnapshotSent { to, ok })
}

/// Reads the events of a large revision for the checks.
fn read_events(view: &dyn StateView, revision: Revision) -> Result<RevisionEvents, StorageFailure> {
    let read::EventPage { mut changes, .. } =
        read::history(view, read::HistoryPosition::start_of(revision), revision, usize::MAX)?
            .expect("the revision was just made");
    Ok(changes.remove(0))
}
