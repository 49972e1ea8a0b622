//! A client that repeatedly writes one small key, and records when a write times out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv::limits::DEFAULT_REQUEST_TIMEOUT;
use raft_kv_grpc::etcdserverpb::PutRequest;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::requests::Requests;
use crate::checker::Verdict;

const PAUSE: Duration = Duration::from_millis(50);

/// Writes until it is dropped.
pub struct SmallWrites {
    log: Arc<Mutex<WriteLog>>,
    _task: JoinSet<()>,
}

#[derive(Default)]
struct WriteLog {
    step: &'static str,
    /// Whether writes are expected to wait now, and whether the write in progress was at any time.
    is_paused: bool,
    was_paused: bool,
    /// The number of writes that were not expected to wait.
    done: u64,
    longest: Duration,
    failures: Vec<String>,
}

impl SmallWrites {
    pub async fn start(requests: &Requests) -> Result<Self, String> {
        let mut client = requests.etcd_client().await?;
        let log = Arc::new(Mutex::new(WriteLog::default()));
        let shared = log.clone();

        let mut task = JoinSet::new();
        task.spawn(async move {
            loop {
                let began = Instant::now();
                let put = client.put(PutRequest { key: "beat".into(), ..PutRequest::default() });
                let failure = match timeout(DEFAULT_REQUEST_TIMEOUT, put).await {
                    Ok(result) => result.err().map(|status| status.message().to_owned()),
                    Err(_) => Some("it timed out".to_owned()),
                };
                shared.lock().add(began.elapsed(), failure);
                sleep(PAUSE).await;
            }
        });
        Ok(Self { log, _task: task })
    }

    pub fn begin_step(&self, step: &'static str) {
        self.log.lock().step = step;
    }

    /// Sets whether a delete or a rollback that blocks writes is running.
    pub fn expect_pause(&self, is_paused: bool) {
        let mut log = self.log.lock();
        log.is_paused = is_paused;
        log.was_paused |= is_paused;
    }

    pub fn verdict(&self) -> Verdict {
        let WriteLog { done, longest, failures, .. } = &*self.log.lock();
        Verdict {
            property: "small writes wait only for large deletes and rollbacks",
            checked: format!("{done} writes, the longest took {} ms", longest.as_millis()),
            violations: failures.clone(),
        }
    }
}

impl WriteLog {
    fn add(&mut self, took: Duration, failure: Option<String>) {
        if std::mem::replace(&mut self.was_paused, self.is_paused) {
            return;
        }
        self.longest = self.longest.max(took);
        match failure {
            Some(why) => self.failures.push(format!("during \"{}\": {why}", self.step)),
            None => self.done += 1,
        }
    }
}
