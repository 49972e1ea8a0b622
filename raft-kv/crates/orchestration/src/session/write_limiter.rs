//! Limits how much each worker can write to the cluster through a member. Every change stays in the
//! history until it is compacted, and the quota counts only current data.

use std::time::{Duration, SystemTime};

use raft_kv_types::NodeId;
use raft_kv_types::rate_limiter::RateLimiter;

/// The sustained rate at which a worker can write, in bytes per second.
const BYTES_PER_SECOND: u32 = 8 * 1024;
/// A worker that has written nothing for this long can write 2 MiB at once.
const MAX_CREDIT: Duration = Duration::from_secs(256);

/// The writes of each node, by the time since 1970. Only nodes with certificates can write.
#[derive(Debug)]
pub struct WriteLimiter(RateLimiter<NodeId, Duration>);

impl Default for WriteLimiter {
    fn default() -> Self {
        Self(RateLimiter::new(MAX_CREDIT, usize::MAX))
    }
}

impl WriteLimiter {
    /// Counts a write of the node. If the node has written too much, returns how long it has to
    /// wait and counts nothing.
    pub fn admit(&self, node: NodeId, bytes: usize, now: SystemTime) -> Result<(), Duration> {
        let cost = (Duration::from_secs(bytes as u64) / BYTES_PER_SECOND).min(MAX_CREDIT);
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        // The wait exceeds the cost only if the clock was set back.
        let wait = self.0.wait(&node, cost, now).min(cost);
        if !wait.is_zero() {
            return Err(wait);
        }
        self.0.charge(node, cost, now);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_has_its_own_limit() {
        let (limiter, now) =
            (WriteLimiter::default(), SystemTime::UNIX_EPOCH + Duration::from_secs(1000));
        let kib = 1024;
        assert_eq!(limiter.admit(NodeId(1), 2048 * kib, now), Ok(()));
        assert_eq!(limiter.admit(NodeId(1), 64 * kib, now), Err(Duration::from_secs(8)));
        assert_eq!(limiter.admit(NodeId(2), 64 * kib, now), Ok(()));
        assert_eq!(limiter.admit(NodeId(1), 64 * kib, now + Duration::from_secs(8)), Ok(()));
        assert_eq!(
            limiter.admit(NodeId(1), 8 * kib, now),
            Err(Duration::from_secs(1)),
            "the clock went back"
        );
        let later = now + Duration::from_secs(10_000);
        assert_eq!(
            limiter.admit(NodeId(1), usize::MAX, later),
            Ok(()),
            "any write is possible at some time"
        );
    }
}
