//! Sends changes to the watchers of a simulated member.

use std::time::Duration;

use raft_kv_store::watch::{HistoryChunk, HistorySearch, Query, WatchPoll};
use raft_kv_store::{StateStore, StateView};
use raft_kv_types::WatchBatch;
use raft_kv_types::error::StorageFailure;

use crate::cluster::{Cluster, ClusterEvent, ScheduledEvent, WatchKey};
use crate::scheduler::span;

/// Maximum size of one batch for a watcher, in bytes.
const WATCH_BATCH_BYTES: usize = 512;

impl Cluster {
    pub(crate) fn serve_watch(&mut self, key: WatchKey) {
        let host = key.host;
        let process = self.hosts[host].process_mut();
        let batch = match process.hub.poll(key.id, WATCH_BATCH_BYTES) {
            WatchPoll::Idle => return,
            WatchPoll::Again => return self.serve_watch(key),
            WatchPoll::Batch(batch) => Some(batch),
            WatchPoll::Read(wanted) => {
                let request = process.hub.request(key.id).expect("it was just polled").clone();
                self.counts.watch_reads += 1;
                let read = |view: &dyn StateView| {
                    read_history(view, Query { request, wanted, max_matches: 8 })
                };
                let history = match self.hosts[host].visible_state().view(read) {
                    Ok(history) => history,
                    Err(failed) => return self.failed(host, failed),
                };
                self.hosts[host].process_mut().hub.supply(key.id, &history)
            }
        };
        if let Some(batch) = batch {
            let is_compacted = matches!(batch, WatchBatch::Compacted(_));
            self.happened.push(ClusterEvent::Watched(key, batch));
            if is_compacted {
                return;
            }
        }
        let delay =
            span(&mut self.streams.delays, Duration::from_micros(10), Duration::from_micros(500));
        self.scheduler.after(delay, ScheduledEvent::Watch(key));
    }
}

fn read_history(view: &dyn StateView, query: Query) -> Result<HistoryChunk, StorageFailure> {
    let wanted = query.wanted;
    let mut search = HistorySearch::default();
    search.add(view, query, ())?;
    loop {
        if let Some(((), matches)) = search.step(view, 16)?.pop() {
            return matches.read(view, wanted, WATCH_BATCH_BYTES);
        }
    }
}
