//! A watcher that tracks the versions of all keys under a prefix, using only events. If it misses
//! an event, either a version is skipped or its keys end up differing from the store's.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use raft_kv::{RangeRequest, WatchBatch, WatchRequest};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::requests::Requests;

/// How long a watcher that is behind may go without receiving an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How a watcher is connected.
#[derive(Clone, Copy, Debug)]
pub enum Protocol {
    Etcd { prev_kv: bool },
    Quic,
}

/// Watches until it is dropped.
pub struct Mirror {
    protocol: Protocol,
    prefix: &'static str,
    seen: Arc<Mutex<Seen>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct Seen {
    versions: HashMap<Vec<u8>, i64>,
    events: u64,
    /// The first thing that was wrong.
    fault: Option<String>,
}

impl Seen {
    /// Adds an event. A delete event has version 0.
    fn add(&mut self, key: &[u8], version: i64) {
        self.events += 1;
        let before = match version {
            0 => self.versions.remove(key),
            _ => self.versions.insert(key.to_vec(), version),
        };

        let follows =
            if version == 0 { before.is_some() } else { version == before.unwrap_or(0) + 1 };
        if !follows {
            let key = key.escape_ascii();
            self.fault
                .get_or_insert_with(|| format!("{key}: version {version} follows {before:?}"));
        }
    }
}

impl Mirror {
    /// Watches `prefix` from the first revision on.
    pub fn start(requests: &Requests, protocol: Protocol, prefix: &'static str) -> Self {
        let seen = Arc::new(Mutex::new(Seen::default()));
        let (requests, shared) = (requests.clone(), seen.clone());

        let mut task = JoinSet::new();
        task.spawn(async move {
            let result = match protocol {
                Protocol::Etcd { prev_kv } => {
                    follow_etcd(&requests, prefix, prev_kv, &shared).await
                }
                Protocol::Quic => follow_quic(&requests, prefix, &shared).await,
            };
            let why = result.err().unwrap_or_default();
            shared.lock().fault.get_or_insert(format!("the watch has ended: {why}"));
        });
        Self { protocol, prefix, seen, _task: task }
    }

    /// The number of events so far.
    pub fn events(&self) -> u64 {
        self.seen.lock().events
    }

    /// Waits until the watcher has the same keys as the store, which must not change in the
    /// meantime. Returns a description of the problem, if there is one.
    pub async fn compare(&self, requests: &Requests) -> Result<Option<String>, String> {
        let request = RangeRequest::prefix(self.prefix).keys_only();
        let stored = requests.client.range(request).await.map_err(|error| error.to_string())?.body;
        let stored: Vec<(Bytes, i64)> =
            stored.kvs.into_iter().map(|kv| (kv.key, kv.version)).collect();

        let mut last_event = (self.events(), Instant::now());
        let fault = loop {
            if self.events() > last_event.0 {
                last_event = (self.events(), Instant::now());
            }
            match self.differs_from(&stored) {
                Ok(false) => return Ok(None),
                Ok(true) if last_event.1.elapsed() < EVENT_TIMEOUT => sleep(POLL_INTERVAL).await,
                Ok(true) => break "its keys differ from those of the store".to_owned(),
                Err(fault) => break fault,
            }
        };
        Ok(Some(format!("the watcher of {} with {:?}: {fault}", self.prefix, self.protocol)))
    }

    fn differs_from(&self, stored: &[(Bytes, i64)]) -> Result<bool, String> {
        let Seen { versions, fault, .. } = &*self.seen.lock();
        fault.clone().map_or(Ok(()), Err)?;

        let is_known = |(key, version): &(Bytes, i64)| versions.get(&key[..]) == Some(version);
        Ok(versions.len() != stored.len() || !stored.iter().all(is_known))
    }
}

async fn follow_etcd(
    requests: &Requests,
    prefix: &'static str,
    prev_kv: bool,
    seen: &Mutex<Seen>,
) -> Result<(), String> {
    let mut watch = requests.etcd_watch(prefix, 1, prev_kv).await?;
    loop {
        let events = watch.next().await?;
        let mut seen = seen.lock();
        for kv in events.into_iter().filter_map(|event| event.kv) {
            seen.add(&kv.key, kv.version);
        }
    }
}

async fn follow_quic(requests: &Requests, prefix: &str, seen: &Mutex<Seen>) -> Result<(), String> {
    let request = WatchRequest::prefix(prefix.to_owned()).from_revision(1);
    let mut watch = requests.client.watch(request).await.map_err(|error| error.to_string())?;
    loop {
        let changes = match watch.next().await.map_err(|error| error.to_string())? {
            Some(WatchBatch::Changes(changes)) => changes,
            Some(WatchBatch::Part(part)) => vec![part],
            Some(WatchBatch::Progress(_)) => continue,
            Some(WatchBatch::Compacted(_)) | None => return Err("it was compacted".to_owned()),
        };
        let mut seen = seen.lock();
        for event in changes.iter().flat_map(|change| &change.events) {
            seen.add(&event.kv.key, event.kv.version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_event_is_found() {
        for (versions, is_complete) in [
            (&[1, 2, 0, 1][..], true),
            (&[2], false),
            (&[1, 3], false),
            (&[1, 1], false),
            (&[0], false),
        ] {
            let mut seen = Seen::default();
            for version in versions.iter() {
                seen.add(b"k", *version);
            }
            assert_eq!(seen.fault.is_none(), is_complete, "{versions:?}");
        }
    }
}
