//! Keeps the old versions that rollback points preserve within their size limit. The leader
//! measures them whenever they may be close to the limit, and removes the oldest point if they
//! exceed it. It raises an alert before that, or before the points fill a disk that is smaller than
//! their limit.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use raft_kv_store::Command;
use raft_kv_store::read::{self, PointSpace};
use raft_kv_types::AlertKind;
use raft_kv_types::PointChange;
use raft_kv_types::error::Error;

use crate::internal_limits::MIN_POINT_BYTES;
use crate::member::context::MemberContext;
use crate::member::health::alert_list::Finding;
use crate::member::health::background_tasks::{NextRound, RoundResult};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two steps of a scan.
const SCAN_PAUSE: Duration = Duration::from_millis(5);
/// The points are measured again each time `1 / STEPS` of their room has been written.
const STEPS: u64 = 16;

pub(crate) struct PointSpaceTask {
    member: Arc<MemberContext>,
    /// The state at the beginning of the last scan.
    measured: PointSpace,
    scan: Option<Scan>,
}

#[derive(Clone, Default)]
struct Scan {
    /// The bytes that the scan has found so far.
    kept: u64,
    /// The key at which the scan continues.
    next: Bytes,
}

impl PointSpaceTask {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, measured: PointSpace::default(), scan: None }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let leads = self.member.leads();
        let space =
            if leads { self.member.read(read::point_space)? } else { PointSpace::default() };

        let limit = space.limit;
        if self.warning(space.at_most, limit).is_none() {
            *self = Self::new(self.member.clone());
            // A follower's alert comes from the leader.
            if leads {
                self.report(None);
            }
            return Ok(NextRound::after(CHECK_INTERVAL));
        }
        // A rollback keeps the versions of its target even if the point is removed. Removing that
        // point would free nothing, and we would go on to remove all the others.
        if self.member.read(read::has_job)? {
            return Ok(NextRound::after(CHECK_INTERVAL));
        }

        // Restart the scan if a point is gone. Otherwise, the bytes that were counted for that
        // point could cause another point to be removed.
        let has_changed = limit != self.measured.limit || space.pins != self.measured.pins;
        let has_lost_points =
            self.measured.pins.iter().any(|pin| space.pins.binary_search(pin).is_err());
        let step = limit.min(self.disk_surplus().max(MIN_POINT_BYTES)) / STEPS;
        let is_outdated = has_changed || space.written.abs_diff(self.measured.written) >= step;
        if has_lost_points || (self.scan.is_none() && is_outdated) {
            self.measured = space;
            self.scan = Some(Scan::default());
        }

        let Some(scan) = self.scan.clone() else { return Ok(NextRound::after(CHECK_INTERVAL)) };
        let (bytes, next) = self.member.read(|view| read::kept_bytes(view, &scan.next))?;
        let kept = scan.kept + bytes;
        if next.is_none() {
            self.report(self.warning(kept, limit));
            if kept > limit {
                self.remove_oldest(kept, limit).await?;
            }
        }

        self.scan = next.map(|next| Scan { kept, next });
        Ok(NextRound::after(SCAN_PAUSE))
    }

    /// Raises the alert with the text `warning`, or ends it.
    fn report(&self, warning: Option<String>) {
        let finding = warning.map(Finding::about_cluster);
        self.member.alerts.report(AlertKind::PointsNearLimit, finding, Instant::now());
    }

    /// Returns the text of the alert, if points that keep this many bytes call for one.
    fn warning(&self, kept: u64, limit: u64) -> Option<String> {
        const ADVICE: &str = "remove some with `raft-kv rollback point rm`";

        if kept > limit / 5 * 4 {
            return Some(format!(
                "rollback points use more than 80 % of their limit of {} MiB, and the oldest \
                 points are removed at the limit; {ADVICE}, or raise the quota",
                limit >> 20
            ));
        }

        // Points that keep very little are not the reason why a disk is full.
        let fills_disk = kept > MIN_POINT_BYTES && kept / 4 > self.disk_surplus();
        fills_disk.then(|| {
            format!(
                "rollback points use more than 80 % of the disk space that is left for them on \
                 the leader; {ADVICE}, or use larger disks"
            )
        })
    }

    /// The free bytes on this member's disk beyond its reserve.
    fn disk_surplus(&self) -> u64 {
        self.member.disk.last().map_or(u64::MAX, |disk| disk.free.saturating_sub(disk.reserve))
    }

    async fn remove_oldest(&mut self, kept: u64, limit: u64) -> Result<(), Error> {
        let points = self.member.read(read::points)?;
        let Some(oldest) = points.into_iter().min_by_key(|point| point.revision) else {
            return Ok(());
        };

        // Whatever the outcome, the points are measured again before another one is removed.
        *self = Self::new(self.member.clone());
        let name = oldest.name;
        tracing::warn!(
            point = name,
            kept,
            limit,
            "rollback points exceed their limit; removing the oldest one"
        );

        self.member
            .propose(
                Command::Point(PointChange::Remove { name }),
                self.member.runtime.request_timeout(),
            )
            .await
            .map(drop)
    }
}
