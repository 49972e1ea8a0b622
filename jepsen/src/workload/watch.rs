//! Watches all keys from the first revision. When the watch breaks, it continues after the last
//! revision received, at the next member.

use std::sync::atomic::Ordering;
use std::time::Duration;

use raft_kv::kv::RevisionEvents;
use raft_kv::{Client, EventKind, KeyRange, WatchBatch, WatchRequest};
use tokio::time::{sleep, timeout};

use super::{RunState, Runner, Workload};
use crate::history::{Event, Function, Kind, text_of};

/// The `watch` workload.
pub static WORKLOAD: Workload = Workload {
    name: "watch",
    about: "Watchers, which must receive every revision once (always included)",
    prefix: "",
    runner: Runner::Watchers(|state, home| Box::pin(run(Watcher::new(state, home)))),
    minimum: |run| vec![(Function::Watch, run.seconds * 3)],
    final_check: None,
};

/// A watcher that receives nothing for this long restarts its watch, because its member may be
/// suspended.
const RESTART_IDLE_WATCH_AFTER: Duration = Duration::from_secs(2);
/// The first revision that a key can have.
const FIRST: i64 = 1;

/// A watcher of all keys.
struct Watcher {
    state: RunState,
    process: i64,
    /// The number of the member to use next.
    turn: usize,
    /// The watcher has received everything before this revision.
    next: i64,
}

impl Watcher {
    /// Creates a watcher that starts with the member `home`.
    fn new(state: &RunState, home: usize) -> Self {
        let process = state.process();
        state.record_received(process, FIRST);
        Self { state: state.clone(), process, turn: home, next: FIRST }
    }

    /// Whether it has received every change of the run.
    fn is_done(&self) -> bool {
        let goal = self.state.goal.load(Ordering::Relaxed);
        goal != 0 && self.next > goal
    }

    /// Runs one watch until it breaks, times out or is complete; returns the reason.
    async fn follow(&mut self, connection: &Client, event: &Event) -> String {
        let request = WatchRequest::new(KeyRange::all()).from_revision(self.next);
        let connection = connection.clone().with_timeout(RESTART_IDLE_WATCH_AFTER);
        let mut watch = match connection.watch(request).await {
            Ok(watch) => watch,
            Err(error) => return error.to_string(),
        };

        // The parts of a revision that is sent in several parts. If the watch breaks in between,
        // the revision is sent again from its first part.
        let mut parts: Vec<RevisionEvents> = Vec::new();
        loop {
            if self.is_done() {
                return "complete".to_owned();
            }
            match timeout(RESTART_IDLE_WATCH_AFTER, watch.next()).await {
                Ok(Ok(Some(WatchBatch::Changes(changes)))) => {
                    for change in parts.drain(..).chain(changes) {
                        self.next = change.revision + 1;
                        record_events(&self.state, event, &change);
                    }
                    self.state.record_received(self.process, self.next);
                }
                Ok(Ok(Some(WatchBatch::Part(change)))) => parts.push(change),
                Ok(Ok(Some(WatchBatch::Progress(revision)))) => {
                    if parts.first().is_some_and(|part| part.revision <= revision) {
                        for part in parts.drain(..) {
                            record_events(&self.state, event, &part);
                        }
                        self.next = revision + 1;
                        self.state.record_received(self.process, self.next);
                    }
                }
                Ok(Ok(Some(WatchBatch::Compacted(revision)))) => {
                    return format!("compacted at {revision}");
                }
                Ok(Ok(None)) => return "ended".to_owned(),
                Ok(Err(error)) => return error.to_string(),
                Err(_) => return "timeout".to_owned(),
            }
        }
    }
}

/// Watches until the run is over and everything was received.
async fn run(mut watcher: Watcher) {
    loop {
        let directory = watcher.state.directory.clone();
        let member = watcher.turn % directory.len();
        watcher.turn += 1;
        let node = Some(directory.name(member).into());
        let event =
            Event { process: watcher.process, f: Function::Watch, node, ..Event::default() };

        let connected = timeout(RESTART_IDLE_WATCH_AFTER, directory.connect(&[member])).await;
        if let Ok(Ok(connection)) = connected {
            let recorder = watcher.state.recorder.clone();
            recorder.record(Event { revision: Some(watcher.next), ..event.clone() });
            let error = watcher.follow(&connection, &event).await;
            recorder.record(Event { kind: Kind::Info, error: Some(error), ..event });
        }

        if watcher.is_done() {
            return;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

fn record_events(state: &RunState, event: &Event, change: &RevisionEvents) {
    for one in &change.events {
        state.recorder.record(Event {
            kind: Kind::Ok,
            key: Some(text_of(&one.kv.key).into()),
            // A deleted key has no value.
            value: (one.kind == EventKind::Put).then(|| text_of(&one.kv.value).into()),
            lease: (one.kv.lease != 0).then_some(one.kv.lease),
            found_at: Some(one.kv.mod_revision),
            revision: Some(change.revision),
            ..event.clone()
        });
    }
}
