//! Connects the measurements and reports of [`disk`](crate::disk) with Raft, the log and the other
//! members.

use std::time::Duration;

use raft_kv_consensus::raft::{LogView, PeerMessage, RaftInput};
use raft_kv_store::DiskUsage;
use raft_kv_types::NodeId;
use raft_kv_types::error::StorageFailure;

use crate::apply::ApplyReport;
use crate::disk::{DiskMeasurement, DiskOutlook, DiskReport, DiskSpace};
use crate::engine::{Engine, EngineOutput};
use crate::wire::PeerFrame;

impl<L: LogView> Engine<L> {
    /// Sets the first measurement of the disk, so that not even the replay of the log can fill it.
    #[must_use]
    pub fn with_disk(mut self, measurement: Option<DiskMeasurement>) -> Self {
        self.disk.measured(Duration::ZERO, measurement);
        self.core.set_apply_window(self.disk.window());
        self
    }

    /// Returns this member's conclusions from the latest disk measurements.
    pub fn disk_outlook(&self) -> DiskOutlook {
        let is_exhausted = self.disk.measurement.is_some_and(|disk| disk.room_for_deletes() == 0);
        DiskOutlook {
            space: self.disk.space,
            spare_bytes: self.disk.spare_bytes(),
            is_stuck: is_exhausted || self.lacks_room_for_snapshot(),
            low_members: self.disk_reports.low_members(),
            can_flush: self.disk.can_flush(),
            limit: self.disk_reports.limit(&self.applied.conf),
        }
    }

    /// Whether this member has refused a snapshot for lack of space, and has applied nothing since.
    pub(crate) fn lacks_room_for_snapshot(&self) -> bool {
        self.snapshot_refused_at == Some(self.applied.index)
    }

    /// Handles a measurement of this member's disk.
    pub(crate) fn disk_measured(
        &mut self,
        now: Duration,
        measurement: Option<DiskMeasurement>,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        self.disk.measured(now, measurement);
        self.disk_reports.forget_outdated(now);
        self.report_disk(now, out);
        self.resume_applying(now, out)?;

        // The log gives up the entries for which there is no longer room, without waiting for a flush.
        if self.disk.space < DiskSpace::Ample {
            self.truncate_log(now, None, out)?;
        }
        Ok(())
    }

    /// Records what the apply stage reports about the disks.
    pub(crate) fn note_disk_usage(
        &mut self,
        now: Duration,
        report: &ApplyReport,
        out: &mut EngineOutput<L::Write>,
    ) {
        self.disk_reports.share = report.disk_share;
        if let Some(alarms) = &report.low_disks {
            self.disk_reports.alarms.clone_from(alarms);
        }

        if !report.installed {
            return self.disk.applied(report.disk_usage);
        }
        // The files of a snapshot were already on the disk, so they use no credit. A new member is
        // about to be promoted, so the leader has to know its disk now.
        self.disk.usage = report.disk_usage;
        self.report_disk(now, out);
    }

    /// Tells Raft how far the state machine has progressed, and fetches as many committed entries
    /// as the disk has room for.
    pub(crate) fn resume_applying(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) -> Result<(), StorageFailure> {
        self.core.set_apply_window(self.disk.window());
        self.step(now, RaftInput::Applied(self.applied.index), out)
    }

    /// Sends the last measurement to the leader. A voter also sends it to every possible successor.
    fn report_disk(&mut self, now: Duration, out: &mut EngineOutput<L::Write>) {
        let Some(measurement) = self.disk.measurement else { return };
        let DiskUsage { written, leased } = self.disk.usage;
        let (space, last_index) = (self.disk.space, self.core.last_index());
        let report = DiskReport { measurement, space, last_index, written, leased };
        self.handle_disk_report(now, self.me, report);

        let is_voter = self.applied.conf.votes(self.me);
        let leader = self.leadership.leader.filter(|leader| *leader != self.me);
        let successors = self.other_voters().filter(|id| is_voter && Some(*id) != leader);
        out.frames.extend(successors.chain(leader).map(|to| (to, PeerFrame::Disk(report))));
    }

    pub(crate) fn handle_disk_report(&mut self, now: Duration, from: NodeId, report: DiskReport) {
        let (written, first_index) = (self.disk.usage.written, self.core.log().first_index());
        self.disk_reports.receive(now, from, report, written, first_index);
    }

    /// Takes disk space for as many entries of a message from the leader as fit, and drops the rest.
    /// Returns `false` if the whole message must be dropped. The leader sends dropped entries again.
    pub(crate) fn take_room_for(&mut self, message: &mut PeerMessage) -> bool {
        if message.entry_count() == 0 {
            return true;
        }

        // Only applying entries lets the log shrink, so the log must not take the space for that.
        let can_apply = self.core.handed_out() > self.applied.index;
        let has_backlog =
            || self.core.log().first_within(self.disk.log_bytes()) > self.applied.index + 1;
        if can_apply && self.disk.is_low() && has_backlog() {
            return false;
        }

        let count = self.disk.take_entries(message.entry_sizes());
        message.truncate_entries(count);
        count > 0
    }
}
