//! `mirror`: copies the source like `import`, then applies each revision of the source as one
//! transaction, in order and exactly once, until it is stopped. It survives broken connections. If
//! the source has compacted revisions that are missing here, all keys are compared again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use raft_kv::Revision;
use raft_kv_grpc::etcd_client::{WatchSession, is_temporary};
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use raft_kv_grpc::mvccpb::Event;
use raft_kv_grpc::mvccpb::event::EventType;
use tokio::time::MissedTickBehavior;

use crate::args::ImportArgs;
use crate::failure::{Failure, Kind};
use crate::migration::reader::{KeyRecord, MARKER, source_failure};
use crate::migration::target::Write;
use crate::migration::{Migration, head};
use crate::output::Output;
use crate::signals::Signals;

/// Interval between progress requests on the watch.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the leases are compared and the lag is measured.
const LEASE_INTERVAL: Duration = Duration::from_secs(2);
/// A progress notification is accepted only if no event has arrived for this long: some versions of
/// etcd send it ahead of events.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// A watch without any response for this long is opened again.
const WATCH_TIMEOUT: Duration = Duration::from_secs(30);

pub async fn run(args: &ImportArgs, output: &mut Output) -> Result<(), Failure> {
    let mut signals = Signals::new()?;
    let mut migration = Migration::begin(args, output).await?;
    let mut stop_at = None;
    loop {
        let revision = tokio::select! {
            copied = migration.copy() => copied?,
            () = signals.next() => {
                let why = "interrupted while copying; run the same command again to continue";
                return Err(Failure::new(Kind::NotDone, why));
            }
        };
        if args.until_caught_up && stop_at.is_none() {
            stop_at = Some(head(&migration.source).await?.0);
        }
        let mut mirror = Mirror { applied: revision, progress: revision, stop_at, ..Mirror::default() };
        match mirror.follow(&mut migration, &mut signals).await? {
            FollowResult::CaughtUp(revision) => {
                migration.leases.sync().await?;
                if let Some(verified) = migration.verify(revision).await? {
                    return migration.finish(revision, &verified, output).await;
                }
                // The source has compacted the revision: compare at a newer one.
                stop_at = Some(head(&migration.source).await?.0);
            }
            FollowResult::EventsMissing(why) => {
                migration.progress.message("mirror", why);
                if mirror.stop_at.is_some() {
                    stop_at = Some(head(&migration.source).await?.0);
                }
            }
        }
    }
}

/// Why the mirror stopped following the source.
enum FollowResult {
    /// This cluster has reached the revision at which the mirror was to stop.
    CaughtUp(Revision),
    /// Events are missing: all keys have to be compared again. The text says why.
    EventsMissing(&'static str),
}

/// The progress of the mirror, in revisions of the source.
#[derive(Default)]
struct Mirror {
    /// This cluster has the state that the source had at this revision.
    applied: Revision,
    /// The source has reported that the watch has no further events up to this revision.
    progress: Revision,
    /// The newest known revision of the source.
    newest: Revision,
    /// The revision at which to stop.
    stop_at: Option<Revision>,
    /// Events that were received and not yet applied.
    pending_events: VecDeque<Event>,
}

impl Mirror {
    /// Watches the source from the revision after `applied`, and opens the watch again when it
    /// breaks.
    async fn follow(
        &mut self,
        migration: &mut Migration,
        signals: &mut Signals,
    ) -> Result<FollowResult, Failure> {
        loop {
            self.pending_events.clear();
            let following = migration.source.watch(create(self.applied + 1)).await;
            let following = following.map_err(|status| source_failure(&status))?;
            if let Some(end) = self.stream(following, migration, signals).await? {
                return Ok(end);
            }
            tracing::debug!(
                "the watch was interrupted, resuming at revision {} of the source",
                self.applied + 1
            );
            tokio::time::sleep(PROGRESS_INTERVAL).await;
        }
    }

    /// Processes the events of one watch. Returns `None` if the watch breaks.
    async fn stream(
        &mut self,
        mut following: WatchSession,
        migration: &mut Migration,
        signals: &mut Signals,
    ) -> Result<Option<FollowResult>, Failure> {
        let mut progress_ticks = ticks(PROGRESS_INTERVAL);
        let mut lease_ticks = ticks(LEASE_INTERVAL);
        let mut last_response = Instant::now();
        let mut last_event = Instant::now();
        loop {
            if let Some(stop_at) = self.stop_at {
                let quiet = self.progress >= stop_at && last_event.elapsed() >= SETTLE_TIME;
                if self.applied >= stop_at || quiet {
                    return Ok(Some(FollowResult::CaughtUp(stop_at)));
                }
            }
            tokio::select! {
                message = following.stream.message() => {
                    let response = match message {
                        Ok(Some(response)) => response,
                        Ok(None) => return Ok(None),
                        Err(status) if is_temporary(&status) => return Ok(None),
                        Err(status) => return Err(source_failure(&status)),
                    };
                    last_response = Instant::now();
                    if !response.events.is_empty() {
                        last_event = last_response;
                    }
                    if let Some(end) = self.take(response, migration).await? {
                        return Ok(Some(end));
                    }
                    migration.progress.lag(self.applied, (self.newest - self.applied).max(0));
                }
                _ = progress_ticks.tick() => {
                    let request = RequestUnion::ProgressRequest(WatchProgressRequest {});
                    // If the stream is broken, it reports that itself.
                    let _ = following.requests.try_send(WatchRequest { request_union: Some(request) });
                    if last_response.elapsed() > WATCH_TIMEOUT {
                        return Ok(None);
                    }
                }
                _ = lease_ticks.tick() => {
                    migration.leases.sync().await?;
                    if migration.leases.take_lost() {
                        return Ok(Some(FollowResult::EventsMissing(
                            "a lease expired too early in this cluster, comparing all keys again",
                        )));
                    }
                    self.newest = self.newest.max(head(&migration.source).await?.0);
                    migration.progress.lag(self.applied.max(self.progress), (self.newest - self.applied.max(self.progress)).max(0));
                }
                () = signals.next() => {
                    if self.stop_at.is_some() {
                        return Err(Failure::new(
                            Kind::NotDone,
                            "interrupted; run the same command again to continue",
                        ));
                    }
                    let (revision, _) = head(&migration.source).await?;
                    let text = format!(
                        "stopping at revision {revision} of the source; a second signal stops immediately"
                    );
                    migration.progress.message("mirror", &text);
                    self.stop_at = Some(revision);
                }
            }
        }
    }

    /// Processes a response of the source, and applies every revision that is complete.
    async fn take(
        &mut self,
        response: WatchResponse,
        migration: &mut Migration,
    ) -> Result<Option<FollowResult>, Failure> {
        if response.compact_revision != 0 {
            return Ok(Some(FollowResult::EventsMissing(
                "the source has compacted revisions that are missing here, comparing all keys again",
            )));
        }
        if response.canceled {
            let why = format!("the source canceled the watch: {}", response.cancel_reason);
            return Err(Failure::rejected(why));
        }
        let seen = response.header.map_or(0, |header| header.revision);
        self.newest = self.newest.max(seen);
        if response.events.is_empty() && !response.created && self.pending_events.is_empty() {
            self.progress = self.progress.max(seen);
        }
        // After a fragment, the last revision may continue in the next response.
        let complete = |rest: &VecDeque<Event>, revision| {
            !response.fragment || rest.back().is_some_and(|last| revision_of(last) != revision)
        };
        self.pending_events.extend(response.events);
        while let Some(first) = self.pending_events.front() {
            let revision = revision_of(first);
            if self.stop_at.is_some_and(|stop_at| revision > stop_at) {
                return Ok(Some(FollowResult::CaughtUp(self.stop_at.expect("checked above"))));
            }
            if !complete(&self.pending_events, revision) {
                break;
            }
            let count = self.pending_events.iter().take_while(|event| revision_of(event) == revision).count();
            let writes: Vec<Write> = self.pending_events.drain(..count).filter_map(write_of).collect();
            if revision > self.applied {
                migration.target.follow(revision, &writes, &migration.leases).await?;
                self.applied = revision;
                migration.progress.lag(self.applied, (self.newest - self.applied).max(0));
            }
        }
        Ok(None)
    }
}

fn create(start_revision: Revision) -> WatchRequest {
    let create = WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        progress_notify: true,
        fragment: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

fn revision_of(event: &Event) -> Revision {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

fn write_of(event: Event) -> Option<Write> {
    let is_put = event.r#type() == EventType::Put;
    let kv = event.kv.filter(|kv| kv.key != MARKER)?;
    Some(if is_put {
        Write::Put(KeyRecord { key: kv.key, value: kv.value, lease: kv.lease })
    } else {
        Write::Delete(kv.key)
    })
}

fn ticks(every: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
