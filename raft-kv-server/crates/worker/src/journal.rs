//! The journal of the tasks that a worker has started. A task is recorded before it starts, so that
//! it is never run again after a restart.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use prost::Message;
use raft_kv_grpc::raftkv::WorkerClaims;
use raft_kv_grpc::worker_messages::{claims, to_claims};
use raft_kv_orchestration::Claim;
use raft_kv_pki::write_private;
use raft_kv_types::error::{Rejection, StorageFailure};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep_until};

/// The journal's file name, in the certificate's directory. It contains one `WorkerClaims` message.
const FILE: &str = "started";
/// If a write takes longer than this, the disk counts as hung.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// After a failed write, the journal is written again at this interval, to find out when the disk
/// has recovered.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the journal in `dir`. If there is no journal, no task has been started.
pub fn read(dir: &Path) -> Result<Vec<Claim>, Rejection> {
    let path = dir.join(FILE);
    let why = match std::fs::read(&path) {
        Ok(bytes) => match WorkerClaims::decode(&bytes[..]).ok().and_then(to_claims) {
            Some(started) => return Ok(started),
            None => "it is damaged; stop this worker's tasks, and remove it".to_owned(),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => error.to_string(),
    };
    Err(Rejection::invalid("directory", format!("{} can't be read: {why}", path.display())))
}

/// Writes the file in the background, and tracks whether the disk works.
pub struct Journal {
    path: PathBuf,
    state: State,
    /// Why the file cannot be written; `None` if the last write succeeded.
    problem: Option<String>,
}

enum State {
    Idle,
    /// A write is in progress. The deadline is `None` once it has passed. A write cannot be
    /// cancelled, so no other write begins until this write has returned.
    Writing {
        write: JoinHandle<Result<(), StorageFailure>>,
        deadline: Option<Instant>,
    },
    Failed {
        retry_at: Instant,
    },
}

/// An event that a [`Journal`] reports.
pub enum JournalEvent {
    /// A write has succeeded, failed or timed out. [`Journal::problem`] says which.
    Outcome,
    /// It is time to write again after a failure.
    RetryDue,
}

impl Journal {
    pub fn new(dir: &Path) -> Self {
        Self { path: dir.join(FILE), state: State::Idle, problem: None }
    }

    pub fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Begins to replace the file atomically, and to sync it.
    pub fn begin_write(&mut self, started: Vec<Claim>) {
        let path = self.path.clone();
        let write = spawn_blocking(move || write_private(&path, &claims(started).encode_to_vec()));
        self.state = State::Writing { write, deadline: Some(Instant::now() + WRITE_TIMEOUT) };
    }

    /// Waits for the next event. Cancel safe.
    pub async fn next_event(&mut self) -> JournalEvent {
        let (write, deadline) = match &mut self.state {
            State::Idle => return std::future::pending().await,
            State::Failed { retry_at } => {
                sleep_until(*retry_at).await;
                return JournalEvent::RetryDue;
            }
            State::Writing { write, deadline } => (write, deadline),
        };

        let written = tokio::select! {
            biased;
            written = write => written,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                *deadline = None;
                let path = self.path.display();
                self.problem = Some(format!("writing {path} takes more than {WRITE_TIMEOUT:?}"));
                return JournalEvent::Outcome;
            }
        };

        self.problem = match written {
            Ok(Ok(())) => None,
            Ok(Err(failure)) => {
                Some(format!("{} cannot be written: {}", failure.file, failure.why))
            }
            Err(panic) => Some(panic.to_string()),
        };
        self.state = match self.problem {
            None => State::Idle,
            Some(_) => State::Failed { retry_at: Instant::now() + RETRY_INTERVAL },
        };
        JournalEvent::Outcome
    }
}
