//! The consumer of a change feed. It reads from the stored position at any member, and acknowledges what
//! it has received. It is often away while clients compact the history, and must never miss a change.

use std::time::Duration;

use raft_kv_store::{Command, read};
use raft_kv_types::{Feed, FeedChange, KeyRange, Revision, WatchBatch, WatchRequest};
use rand::Rng;
use rand_chacha::ChaCha8Rng;

use crate::checks::changes::ChangeHistory;
use crate::checks::watches::WatchCheck;
use crate::checks::{CheckResult, Violation};
use crate::cluster::{Cluster, WatchKey};
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::scheduler::{Counts, stream};

const CHECK: &str = "a feed misses nothing";
const NAME: &str = "all";
/// Interval between the steps of the consumer.
pub(crate) const INTERVAL: Duration = Duration::from_millis(300);

/// The consumer of a feed of all keys.
pub(crate) struct FeedReader {
    random: ChaCha8Rng,
    watch: Option<(WatchKey, WatchCheck)>,
    /// All changes up to this revision were received. `None` until the feed exists.
    pub(crate) received: Option<Revision>,
    /// The highest position that the feed may have.
    acknowledged: Revision,
    away_until: Duration,
    pub(crate) counts: Counts,
}

impl FeedReader {
    pub(crate) fn new(seed: u64) -> Self {
        let random = stream(seed, "feed");
        let counts = Counts::default();
        Self { random, watch: None, received: None, acknowledged: 0, away_until: Duration::ZERO, counts }
    }

    /// Creates the feed, starts to read it, acknowledges, or goes away. `requested` is the highest revision of
    /// all compaction requests.
    pub(crate) fn step(
        &mut self,
        cluster: &mut Cluster,
        requested: Revision,
        may_leave: bool,
    ) -> CheckResult {
        if may_leave && self.random.random_bool(0.1) {
            self.watch.take().into_iter().for_each(|(key, _)| cluster.unwatch(key));
            self.away_until = cluster.now() + Duration::from_millis(self.random.random_range(0..4000));
        }
        let host = self.random.random_range(0..cluster.hosts_with_keys());
        let feeds = cluster.read(host, read::feeds).ok().filter(|_| cluster.now() >= self.away_until);
        let Some(feeds) = feeds else { return Ok(()) };
        let Some(&Feed { id, position, .. }) = feeds.iter().find(|feed| feed.name == NAME) else {
            cluster.ask(
                host,
                Command::Feed(FeedChange::Create(Feed::new(NAME))).into(),
                DEFAULT_REQUEST_TIMEOUT,
            );
            return Ok(());
        };
        let received = *self.received.get_or_insert(position);
        if position > received {
            let detail = format!("its position is {position}, but its reader has only revision {received}");
            return Err(Violation::new(CHECK, detail));
        }
        self.acknowledged = received;
        if received > position {
            let change = FeedChange::Acknowledge { name: NAME.into(), id, position: received };
            cluster.ask(host, Command::Feed(change).into(), DEFAULT_REQUEST_TIMEOUT);
        }
        let is_open = |key: &WatchKey| {
            cluster.hosts()[key.host].process.as_ref().is_some_and(|it| it.incarnation == key.incarnation)
        };
        if !self.watch.as_ref().is_some_and(|(key, _)| is_open(key)) {
            let request = WatchRequest::new(KeyRange::all()).from_revision(position + 1);
            let key = cluster.watch(host, request.clone()).and_then(Result::ok);
            self.watch = key.map(|key| (key, WatchCheck::new(request, position)));
            self.counts
                .add("feeds resumed behind a requested compaction", u64::from(requested > received + 1));
        }
        Ok(())
    }

    /// A watcher received a batch.
    pub(crate) fn watched(
        &mut self,
        key: WatchKey,
        batch: &WatchBatch,
        changes: &ChangeHistory,
    ) -> CheckResult {
        let Some((_, check)) = self.watch.as_mut().filter(|(own, _)| *own == key) else { return Ok(()) };
        // The position was read before an acknowledgement arrived. The history before that one may be gone.
        let compacted = self.acknowledged + 1;
        check.handed(changes, batch, compacted).map_err(|failed| Violation::new(CHECK, failed.detail))?;
        self.received = self.received.max(Some(check.done()));
        if matches!(batch, WatchBatch::Compacted(_)) {
            self.watch = None;
        }
        Ok(())
    }
}
