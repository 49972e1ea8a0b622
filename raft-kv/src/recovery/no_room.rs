//! Brings back a member that has fallen behind for lack of disk space.
//!
//! The cluster does not wait for a minority, so such a member misses the deletes that would free its
//! space. It may also have no room for a snapshot beside its old data. Once the cluster's current
//! data would fit in place of that old data, the member rejoins like a [damaged](super::damage) one.
//! Its files are removed only after the cluster has committed that replacement.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_formats::info::Info;
use raft_kv_store::read;
use raft_kv_types::error::Error;
use raft_kv_types::{ConfState, NodeId};

use super::damage;
use crate::internal_limits::LASTING_DISK_SHORTAGE;
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::{NextRound, RoundResult};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The background task that makes a member rejoin if only that gives it room to catch up.
pub(crate) struct NoRoomTask {
    member: Arc<MemberContext>,
    dir: PathBuf,
    /// Since when the cluster's data has been small enough.
    fits_since: Option<Instant>,
}

impl NoRoomTask {
    pub(crate) fn new(member: Arc<MemberContext>, dir: PathBuf) -> Self {
        Self { member, dir, fits_since: None }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        // A member without any state has no old data that could be in the way.
        let is_stuck =
            self.member.has_state() && self.member.runtime.disk_outlook().await?.is_stuck;
        let leader = if is_stuck { self.ask_leader().await? } else { None };
        let Some(leader) = leader.filter(|leader| self.would_fit(leader.state_bytes)) else {
            self.fits_since = None;
            return Ok(NextRound::after(CHECK_INTERVAL));
        };

        // Wait, because the member may be about to free enough space without a snapshot.
        let has_waited =
            self.fits_since.get_or_insert_with(Instant::now).elapsed() >= LASTING_DISK_SHORTAGE;
        let conf = self.member.read(read::applied)?.conf;
        if has_waited && others_form_quorum(&leader, &conf, self.member.me) {
            self.stop_to_rejoin();
        }
        Ok(NextRound::after(CHECK_INTERVAL))
    }

    /// Whether a state of `bytes` would leave the reserve free if it replaced this member's files.
    fn would_fit(&self, bytes: u64) -> bool {
        let Some(disk) = self.member.disk.last() else { return false };
        let own_bytes = self.member.runtime.state().disk_bytes() + disk.log_bytes;
        bytes.saturating_add(disk.reserve) <= disk.free.saturating_add(own_bytes)
    }

    fn stop_to_rejoin(&self) {
        damage::record_lack_of_room(&self.dir);

        // A disk without any free space cannot store that record. The next round then tries again.
        if damage::recorded_damage(&self.dir).is_some() {
            let why = "this member has no disk space to catch up; restart it, and it replaces its \
                       old data with the cluster's current data";
            self.member.runtime.fail(Error::Stopped(why.into()));
        }
    }

    /// Returns the leader's status, unless there is no other leader that responds.
    async fn ask_leader(&self) -> Result<Option<Info>, Error> {
        let member = &self.member;
        let leader = member.runtime.current_leadership().leader.filter(|id| *id != member.me);
        let Some(record) = leader.map(|id| member.recorded(id)).transpose()?.flatten() else {
            return Ok(None);
        };
        Ok(member.info_of(&record).await.filter(|info| info.leader == Some(info.member)))
    }
}

/// Whether the `leader` can commit the replacement of the member `me`. Otherwise, that member is more
/// useful with its data, because it resumes as soon as someone frees space on its disk.
fn others_form_quorum(leader: &Info, conf: &ConfState, me: NodeId) -> bool {
    let follows = |id| {
        let follower = leader.followers.iter().find(|follower| follower.member == id);
        follower.is_some_and(|follower| follower.active && follower.problem.is_none())
    };
    let is_healthy = |id| (id == leader.member || follows(id)) && !leader.disk_low.contains(&id);
    conf.is_quorum(|id| id != me && is_healthy(id))
}
