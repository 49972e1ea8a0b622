//! The workers of a member that hangs or is cut off are silent through no fault of their own. The
//! leader renews their sessions for a while, so that they have twice the usual time to reach
//! another member. It does the same for all sessions after its election or its own pause, when all
//! workers connect at once.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{LeaseId, NodeId, RangeRequest};

use super::dispatcher_state::SessionRecord;
use crate::layout;
use crate::store::KeyValueStore;

/// Maximum number of leases that are renewed at the same time.
const CONCURRENT_RENEWALS: usize = 256;

/// The members that have recently failed to respond to the leader.
#[derive(Debug)]
pub struct LostMembers {
    ttl: Duration,
    outages: BTreeMap<NodeId, Outage>,
    last_round: Option<Duration>,
    /// Until this time, all sessions are renewed.
    grace: Duration,
}

/// When a member has first and last failed to respond.
#[derive(Debug)]
struct Outage {
    first: Duration,
    last: Duration,
}

impl LostMembers {
    /// `ttl` is that of the [sessions](super::SessionSettings::ttl).
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, outages: BTreeMap::new(), last_round: None, grace: Duration::ZERO }
    }

    /// Notes that this member works as the leader at the monotonic time `now`. Call it once per
    /// heartbeat interval.
    pub fn begin_round(&mut self, now: Duration) {
        if self.last_round.replace(now).is_none_or(|last| now > last + self.ttl / 2) {
            self.grace = now + self.ttl;
        }
    }

    /// Notes which members are `silent` at the monotonic time `now`, and renews the sessions that
    /// are due.
    ///
    /// # Errors
    /// Errors of the store.
    pub async fn extend_sessions(
        &mut self,
        store: &impl KeyValueStore,
        silent: &[NodeId],
        now: Duration,
    ) -> Result<(), Error> {
        let excused = self.excused(silent, now);
        let is_for_all = now < self.grace;
        if excused.is_empty() && !is_for_all {
            return Ok(());
        }
        let mut sessions =
            store.range(RangeRequest::new(layout::all_alive()).serializable()).await?.1.kvs;
        sessions.retain(|kv| {
            is_for_all
                || SessionRecord::of(kv).is_some_and(|record| excused.contains(&record.member))
        });
        let leases: Vec<LeaseId> = sessions.iter().map(|kv| kv.lease).collect();
        let renew = |lease| async move {
            match store.lease_keep_alive(lease).await {
                Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => Ok(()),
                other => other,
            }
        };
        stream::iter(leases).map(Ok).try_for_each_concurrent(CONCURRENT_RENEWALS, renew).await
    }

    fn excused(&mut self, silent: &[NodeId], now: Duration) -> Vec<NodeId> {
        // A member that comes and goes has one long outage. Otherwise its dead workers would never
        // be down.
        self.outages.retain(|_, outage| now < outage.last + 3 * self.ttl);
        for member in silent {
            self.outages.entry(*member).or_insert(Outage { first: now, last: now }).last = now;
        }
        let recent = self.outages.iter().filter(|(_, outage)| now < outage.first + self.ttl);
        recent.map(|(member, _)| *member).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_outage_excuses_once() {
        let mut lost = LostMembers::new(Duration::from_secs(2));
        let is_excused = |second: &u64| {
            let silent = Vec::from_iter([1, 4, 7, 20].contains(second).then_some(NodeId(1)));
            !lost.excused(&silent, Duration::from_secs(*second)).is_empty()
        };
        assert_eq!(Vec::from_iter((0..30).filter(is_excused)), [1, 2, 20, 21]);
    }
}
