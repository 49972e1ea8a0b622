//! Members whose disk or state machine is slow, or hangs.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const VOTERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

impl TestCluster {
    fn term(&self) -> u64 {
        self.members.values().map(|member| member.replica.leadership().term).max().unwrap()
    }

    /// The number of requests at a member that have succeeded.
    fn successes(&self, id: NodeId) -> usize {
        self.answers[&id].iter().filter(|(_, result)| result.is_ok()).count()
    }
}

/// Every sync takes 3 s. Returns the number of elections, and of the writes and renewals that succeed in time.
fn with_slow_disks() -> (u64, usize) {
    let mut cluster = TestCluster::new(3);
    for member in cluster.members.values_mut() {
        member.replica.election_timeout = 5 * SECOND;
        member.restart();
    }
    cluster.until(|cluster| cluster.leader().is_some());
    let (term, at) = (cluster.term(), cluster.follower());
    cluster.ask(at, Command::LeaseGrant { id: 1, ttl: 10 }.into()).unwrap();
    let mut succeeded = 0;
    for _ in 0..10 {
        VOTERS.into_iter().for_each(|id| cluster.sync_once(id));
        cluster.request(at, vec![put("k", 1)]);
        cluster.run_for(SECOND);
        let before = cluster.successes(at);
        cluster.request(at, vec![NodeRequest::Lease { id: 1, renew: true }]);
        cluster.run_for(2 * SECOND);
        succeeded += cluster.successes(at) - before;
    }
    VOTERS.into_iter().for_each(|id| cluster.sync_once(id));
    cluster.deliver();
    (cluster.term() - term, succeeded + cluster.revision(at) as usize - 1)
}

#[test]
fn a_longer_election_timeout_suits_slow_disks() {
    assert_eq!(with_slow_disks(), (0, 20));
    assert!(mutation::with(Some(mutation::HoldHeartbeatResponses), with_slow_disks).1 < 20);
}
