//! Writers and watchers that run during a test. No write may fail, and no event may be lost or
//! duplicated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinHandle;

use super::support::until;
use crate::{Client, Error, WatchBatch};

/// Each write has a unique number.
pub struct Load {
    end: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    writers: Vec<JoinHandle<Result<u64, Error>>>,
    watchers: Vec<JoinHandle<Result<Vec<String>, Error>>>,
}

impl Load {
    /// Starts a writer or a watcher for each of the clients. A writer pauses after each write.
    pub async fn start(writers: &[Client], watchers: &[Client], pause: Duration) -> Self {
        let (end, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));

        let mut watching = Vec::new();
        for client in watchers {
            let mut watch = client.watch(crate::WatchRequest::prefix("load/")).await.unwrap();
            watching.push(tokio::spawn(async move {
                let mut events = Vec::new();
                while let Some(batch) = watch.next().await? {
                    let WatchBatch::Changes(changes) = batch else { continue };
                    for event in changes.iter().flat_map(|change| &change.events) {
                        if event.kv.key == "load/end" {
                            return Ok(events);
                        }
                        events.push(String::from_utf8(event.kv.value.to_vec()).unwrap());
                    }
                }
                Ok(events)
            }));
        }

        let write = |(number, client): (usize, &Client)| {
            let (client, end, written) = (client.clone(), end.clone(), written.clone());
            tokio::spawn(async move {
                let mut completed = 0;
                while !end.load(Ordering::Relaxed) {
                    client.put("load/n", format!("{number} {completed}")).await?;
                    completed += 1;
                    written.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(pause).await;
                }
                Ok(completed)
            })
        };
        let writers = writers.iter().enumerate().map(write).collect();

        Self { end: end.clone(), written: written.clone(), writers, watchers: watching }
    }

    /// Waits for `writes` more writes, or until one fails.
    pub async fn go_on(&self, writes: u64) {
        let enough = self.written.load(Ordering::Relaxed) + writes;
        until("writes continue", async || {
            let failed = self.writers.iter().any(JoinHandle::is_finished);
            failed || self.written.load(Ordering::Relaxed) >= enough
        })
        .await;
    }

    /// Stops the load and returns the first problem.
    pub async fn stop(self, own: &Client) -> Result<(), String> {
        self.end.store(true, Ordering::Relaxed);
        let mut written = Vec::new();
        for (number, writer) in self.writers.into_iter().enumerate() {
            let completed = writer.await.unwrap().map_err(|error| format!("a write: {error}"))?;
            written.extend((0..completed).map(|at| format!("{number} {at}")));
        }
        written.sort();
        own.put("load/end", "").await.map_err(|error| error.to_string())?;
        for watcher in self.watchers {
            let mut events = watcher.await.unwrap().map_err(|error| format!("a watch: {error}"))?;
            events.sort();
            if events != written {
                return Err(format!("{} events of {} writes", events.len(), written.len()));
            }
        }
        if written.is_empty() { Err("nothing was written".into()) } else { Ok(()) }
    }
}
