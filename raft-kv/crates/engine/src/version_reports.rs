//! Raises the cluster version. Members report the highest version that their build supports, and
//! the leader proposes a higher version once all members support it. The store crate describes how
//! the state machine handles that proposal.

use std::time::Duration;

use raft_kv_consensus::raft::LogView;
use raft_kv_store::{Command, Proposal};
use raft_kv_types::{ClusterVersion, Incarnation, NodeId};

use crate::cluster_version::VersionReport;
use crate::engine::{Engine, EngineOutput};
use crate::limits;
use crate::wire::PeerFrame;

/// How often a member reports, or a leader proposes, while the cluster version could be higher.
const REPORT_INTERVAL: Duration = limits::TICK.saturating_mul(10);

impl<L: LogView> Engine<L> {
    /// On each tick: checks whether the cluster version could be higher.
    pub(crate) fn check_cluster_version(
        &mut self,
        now: Duration,
        out: &mut EngineOutput<L::Write>,
    ) {
        let supported_versions = &mut self.supported_versions;
        let has_just_reported =
            supported_versions.last.is_some_and(|at| now.saturating_sub(at) < REPORT_INTERVAL);
        if supported_versions.cluster >= supported_versions.own
            || has_just_reported
            || self.directory_check.is_passive()
        {
            return;
        }

        match self.leadership.leader {
            Some(leader) if leader == self.me => supported_versions.due = self.leadership.ready,
            Some(leader) => {
                let incarnation = self.directory_check.incarnation();
                let version = supported_versions.own;
                out.frames.push((leader, PeerFrame::SupportedVersion { incarnation, version }));
            }
            None => return,
        }
        supported_versions.last = Some(now);
    }

    /// Handles another member's report.
    pub(crate) fn note_supported_version(
        &mut self,
        now: Duration,
        from: NodeId,
        incarnation: Incarnation,
        version: ClusterVersion,
    ) {
        self.supported_versions
            .reports
            .insert(from, VersionReport { incarnation, version, received: now });
    }

    /// The leader's proposal to raise the cluster version, if all members support a higher one.
    pub(crate) fn propose_cluster_version(&mut self, now: Duration) -> Option<Proposal> {
        if !std::mem::take(&mut self.supported_versions.due) {
            return None;
        }

        let members = self.members.iter().map(|member| member.record.id);
        let members = members.map(|id| (id, self.directory_check.newest_incarnation(id)));
        let (to, counted) = self.supported_versions.common(
            now,
            (self.me, self.directory_check.incarnation()),
            members,
        )?;

        tracing::info!(
            from = self.supported_versions.cluster,
            to,
            "every member supports a higher cluster version: raising it"
        );
        Some(self.internal(Command::RaiseClusterVersion { to, counted }))
    }
}
