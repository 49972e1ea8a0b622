//! A worker of a raft-kv cluster. It enrolls with a token, keeps its certificate current, receives
//! its tasks and reports their status. It uses only gRPC, and needs neither RocksDB nor a C++
//! compiler.
//!
//! ```no_run
//! # async fn example(token: String) -> Result<(), raft_kv_worker::Error> {
//! use raft_kv_worker::{Agent, Config, TaskState};
//!
//! let config = Config::new("data/worker", "node-1").manager("192.0.2.1:2379");
//! let mut agent = Agent::start(config.token(token)).await?;
//! loop {
//!     let changes = agent.next().await?;
//!     for id in changes.stop.into_iter().chain(changes.inherited) {
//!         agent.reporter().report(id, TaskState::Shutdown);
//!     }
//!     for id in changes.start {
//!         println!("run {}", agent.tasks()[&id].spec.escape_ascii());
//!         agent.reporter().report(id, TaskState::Running);
//!     }
//! }
//! # }
//! ```
//!
//! The managers must run a `ClientListener` of the crate `raft-kv-server`.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod certificate;
mod enrollment;
mod journal;
mod renewer;

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_grpc::worker_client::ConnectError;
pub use raft_kv_grpc::worker_client::{Changes, Ended, Reporter};
use raft_kv_grpc::worker_client::{WorkerClient, channel};
pub use raft_kv_orchestration::session::{AssignedTask, RequiredObject};
pub use raft_kv_orchestration::{ObjectKey, TaskState, TaskStatus};
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::renewal_status::RENEWAL_ADVICE;
use raft_kv_pki::{Credentials, read_credentials_in, write_credentials};
pub use raft_kv_types::NodeId;
use raft_kv_types::backoff::Backoff;
pub use raft_kv_types::error::Error as ClusterError;
use raft_kv_types::error::Rejection;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::enrollment::{check_role, enroll, join_token, manager_addrs};
use crate::journal::{Journal, JournalEvent};
use crate::renewer::{Renewer, Standing};

/// The first pause before the managers are contacted again at startup. It doubles up to
/// [`MAX_RETRY_PAUSE`], with random jitter.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(200);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// After this many consecutive failures, a rejected certificate is no longer treated as a temporary
/// problem.
const MAX_REJECTIONS: u32 = 3;
/// How long [`Agent::close`] waits for the managers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker's settings. The same settings work for its first start and for every later start.
#[derive(Clone)]
#[must_use]
pub struct Config {
    dir: PathBuf,
    name: String,
    managers: Vec<String>,
    token: Option<String>,
    description: Bytes,
}

impl Config {
    /// Creates the settings for a worker that keeps its certificate and the list of its started
    /// tasks in `dir`, which is created if necessary. `name` is used when the worker enrolls, and
    /// does not change afterwards.
    pub fn new(dir: impl Into<PathBuf>, name: impl Into<String>) -> Self {
        Self {
            dir: dir.into(),
            name: name.into(),
            managers: Vec::new(),
            token: None,
            description: Bytes::new(),
        }
    }

    /// Adds a manager's client address as `HOST:PORT`, usually with port 2379. This can also be the
    /// address of a TCP load balancer. A worker that reaches a manager directly learns the
    /// addresses of all other managers, including managers that join later.
    pub fn manager(mut self, addr: impl Into<String>) -> Self {
        self.managers.push(addr.into());
        self
    }

    /// Sets a join token for the role `worker`. It is used only if the directory has no certificate
    /// yet.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(token.into()), ..self }
    }

    /// Describes the machine to the managers. The description can have any format, and can be up to
    /// 128 KiB long.
    pub fn description(self, description: impl Into<Bytes>) -> Self {
        Self { description: description.into(), ..self }
    }

    /// Creates and locks the directory, so that a second process cannot take over a healthy
    /// process's session.
    fn lock(&self) -> Result<File, Rejection> {
        std::fs::create_dir_all(&self.dir).map_err(|error| self.unwritable(error))?;
        let file = File::create(self.dir.join("lock")).map_err(|error| self.unwritable(error))?;

        match file.try_lock() {
            Ok(()) => Ok(file),
            Err(TryLockError::Error(error)) => Err(self.unwritable(error)),
            Err(TryLockError::WouldBlock) => {
                let why = format!(
                    "another process uses {}; stop it, or give this one a directory of its own",
                    self.dir.display()
                );
                Err(Rejection::invalid("directory", why))
            }
        }
    }

    /// Reads the certificate, or enrolls.
    async fn credentials(&self) -> Result<Credentials, Error> {
        if self.dir.join("key.pem").exists() {
            return Ok(read_credentials_in(&self.dir)?);
        }
        let missing = || {
            Rejection::invalid("token", "a new worker needs one; see `raft-kv token create worker`")
        };
        let token =
            self.token.as_ref().filter(|token| !token.trim().is_empty()).ok_or_else(missing)?;
        let token = join_token(token)?;

        let credentials =
            until_a_manager_responds(|| enroll(&token, &self.managers, &self.name)).await?;
        check_role(&credentials)?;
        write_credentials(&self.dir, &credentials).map_err(|error| self.unwritable(error))?;
        Ok(credentials)
    }

    fn unwritable(&self, error: impl std::fmt::Display) -> Rejection {
        Rejection::invalid("directory", format!("{} can't be written: {error}", self.dir.display()))
    }
}

/// Why a worker cannot start or continue. Failures of managers and of the network are not reported
/// as errors, because they are retried.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting, the token or the certificate is invalid, or the outcome of the enrollment is
    /// unknown.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The managers have ended the session permanently.
    #[error(transparent)]
    Ended(#[from] Ended),
    /// A verified manager rejects the worker's certificate. Usually, the worker has missed the
    /// rotation after a key compromise, or is newer than the backup from which the managers were
    /// restored.
    ///
    /// Unlike after other errors, the worker continues once an operator has readmitted it, or has
    /// written a join token to the file `reenroll-token` in its directory. Let the tasks keep
    /// running, and call [`Agent::next`] again.
    #[error("this worker is locked out: {0}")]
    LockedOut(ClusterError),
    /// No connection to a manager could be established.
    #[error(transparent)]
    Connection(ConnectError),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Self::Cluster(rejection.into())
    }
}

/// A running worker.
pub struct Agent {
    id: NodeId,
    _lock: File,
    session: WorkerClient,
    /// Changes that are waiting for their new tasks to be written to the journal. They survive a
    /// cancelled call.
    recording: Option<Changes>,
    journal: Journal,
    /// The reason that the program has given for being unable to run tasks, if any.
    own_problem: Option<String>,
    /// The credentials that the session uses.
    credentials: Credentials,
    /// The task that renews the certificate in time, and follows rotations of the root.
    renewer: JoinSet<()>,
    standing: watch::Receiver<Standing>,
    /// The client addresses in the settings.
    given: Vec<String>,
    /// Whether the program was told that this worker is locked out.
    is_locked_out: bool,
}

impl Agent {
    /// Starts a worker with the certificate in its directory. A new worker enrolls first, and waits
    /// indefinitely until a manager responds.
    ///
    /// # Errors
    /// Returns [`Error::Cluster`] if `config` lists no manager, if the token or the certificate is
    /// invalid, or if the directory cannot be used or is in use by another worker.
    pub async fn start(mut config: Config) -> Result<Self, Error> {
        config.managers = manager_addrs(&config.managers)?;

        let lock = config.lock()?;
        let credentials = config.credentials().await?;
        let id = check_role(&credentials)?;
        credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;

        let Config { dir, name, managers: given, description, .. } = config;
        let mut session = WorkerClient::new(given.clone(), &credentials, description)?;
        session.inherit(journal::read(&dir)?);
        if let Some(instance) = instance_of(&lock) {
            session.set_instance(instance);
        }

        let renewer = Renewer::new(&dir, credentials.clone(), given.clone())?;
        let standing = renewer.subscribe();
        let mut task = JoinSet::new();
        #[expect(clippy::disallowed_methods, reason = "`next` reports a panic")]
        task.spawn(renewer.run_with_session(session.link(), name));

        let mut agent = Self {
            id,
            _lock: lock,
            session,
            recording: None,
            journal: Journal::new(&dir),
            own_problem: None,
            credentials,
            renewer: task,
            standing,
            given,
            is_locked_out: false,
        };
        agent.order_managers();
        Ok(agent)
    }

    /// Waits until tasks or objects change, or the session is [lost](Changes::lost). The worker
    /// connects, sends heartbeats and delivers reports only during this call, so call it again
    /// immediately, and run the tasks elsewhere. Cancel safe.
    ///
    /// # Errors
    /// Returns [`Error::Ended`] if no further session is possible, and [`Error::Cluster`] if this
    /// worker was removed or its certificate has expired. Returns [`Error::LockedOut`] once each
    /// time that the worker is locked out.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        loop {
            if let Some(changes) = self.recorded().await? {
                return Ok(changes);
            }

            let changes = tokio::select! {
                changes = self.session.next() => changes?,
                Ok(()) = self.standing.changed() => {
                    self.follow_renewal()?;
                    continue;
                }
                event = self.journal.next_event() => {
                    self.follow_journal(event);
                    continue;
                }
                // The tasks can keep running for as long as the certificate is valid.
                Some(Err(error)) = self.renewer.join_next() => {
                    tracing::error!(%error, "certificate renewal has stopped; restart the worker");
                    continue;
                }
            };
            if changes.start.is_empty() {
                return Ok(changes);
            }

            if self.journal.problem().is_some() {
                return Ok(self.reject_unrecorded(changes));
            }
            self.journal.begin_write(self.session.started());
            self.recording = Some(changes);
        }
    }

    /// Waits until the journal contains the new tasks, if there are any, and returns their changes.
    async fn recorded(&mut self) -> Result<Option<Changes>, Ended> {
        if self.recording.is_none() {
            return Ok(None);
        }
        tokio::select! {
            biased;
            event = self.journal.next_event() => self.follow_journal(event),
            // Keep sending heartbeats, so that a slow disk does not get this worker marked as down.
            ended = self.session.keep_alive() => return Err(ended),
        }

        // Tasks may have been deleted during the write, and their IDs may have been used again.
        let mut changes = self.recording.take().unwrap_or_default();
        for ids in [&mut changes.start, &mut changes.inherited, &mut changes.tasks] {
            ids.retain(|id| self.session.is_unchanged(id));
        }
        Ok(Some(self.reject_unrecorded(changes)))
    }

    /// Rejects the new tasks in `changes` if the journal cannot be written. Running tasks continue.
    fn reject_unrecorded(&self, mut changes: Changes) -> Changes {
        if let Some(problem) = self.journal.problem() {
            tracing::error!(problem, "new tasks are rejected, because they cannot be recorded");
            let status = TaskStatus::from(TaskState::Rejected).error(problem);
            for id in changes.start.drain(..) {
                self.reporter().report(id, status.clone());
            }
        }
        changes
    }

    fn follow_journal(&mut self, event: JournalEvent) {
        match event {
            JournalEvent::Outcome => self.announce_problem(),
            JournalEvent::RetryDue => self.journal.begin_write(self.session.started()),
        }
    }

    fn announce_problem(&mut self) {
        let problem = self.own_problem.as_deref().or(self.journal.problem());
        self.session.set_problem(problem.unwrap_or_default());
    }

    /// Tells the managers why this worker cannot run tasks. Pass `None` once it can again. While it
    /// has a problem, the worker is `unhealthy`: it keeps its tasks, but receives no new tasks.
    ///
    /// The agent reports a full or hung disk automatically. Use this method for anything else, such
    /// as a container runtime that is down, and before you stop the tasks for a shutdown.
    pub fn set_problem(&mut self, problem: Option<&str>) {
        self.own_problem = problem.map(str::to_owned);
        self.announce_problem();
    }

    /// Shuts the worker down cleanly. It takes no more tasks, rejects the tasks that it has not
    /// started, sends the remaining reports, and releases its session for its next process.
    ///
    /// This waits at most five seconds for the managers. If none responds, the session times out,
    /// just as it does if the agent is dropped.
    pub async fn close(mut self) {
        let status = TaskStatus::from(TaskState::Rejected).error("its worker has shut down");
        for id in self.recording.take().unwrap_or_default().start {
            self.reporter().report(id, status.clone());
        }

        // A process without a session has nothing to release, and must not delay its own exit.
        let has_session = self.manager().is_some();
        if has_session && tokio::time::timeout(CLOSE_TIMEOUT, self.session.close()).await.is_err() {
            tracing::warn!("no manager has confirmed the shutdown; the session will time out");
        }
    }

    fn follow_renewal(&mut self) -> Result<(), Error> {
        self.order_managers();
        let Standing { credentials: current, failed, .. } = self.standing.borrow().clone();
        if current != self.credentials {
            self.session.renew(&current)?;
            self.id = check_role(&current)?;
            self.credentials = current;
        }

        let Some((error, times)) = failed else {
            self.is_locked_out = false;
            return Ok(());
        };

        if error == ClusterError::Rejected(Rejection::NodeRemoved) {
            return Err(error.into());
        }

        // While the session works, a failed renewal is no reason to disturb the tasks.
        if self.manager().is_some() {
            return Ok(());
        }
        self.credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;

        // A failed handshake does not count, because anyone at a manager's address can cause it.
        let is_rejected = matches!(
            error,
            ClusterError::Rejected(
                Rejection::WorkerExcluded | Rejection::CertificateRejected { .. }
            )
        );
        if is_rejected
            && times >= MAX_REJECTIONS
            && !std::mem::replace(&mut self.is_locked_out, true)
        {
            return Err(Error::LockedOut(error));
        }
        Ok(())
    }

    /// Orders the endpoints, with the learned managers first. Rendezvous hashing gives each worker
    /// its own order, and a new manager attracts only the workers that rank it first.
    fn order_managers(&mut self) {
        let learned = self.standing.borrow().managers.clone();
        let mut all = [&learned[..], &self.given].concat();
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        all.sort_by_key(|addr| (!learned.contains(addr), hasher.hash_one((self.id, addr))));
        all.dedup();
        self.session.set_endpoints(all);
    }

    /// The ID by which managers assign tasks to this worker. It changes if the worker enrolls
    /// again.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The client address of the manager that currently serves this worker's session, if there is a
    /// session.
    pub fn manager(&self) -> Option<&str> {
        self.session.endpoint()
    }

    /// The tasks of this worker by ID.
    pub fn tasks(&self) -> &BTreeMap<String, AssignedTask> {
        self.session.tasks()
    }

    /// The objects that the tasks refer to, for example secrets.
    pub fn objects(&self) -> &BTreeMap<ObjectKey, RequiredObject> {
        self.session.objects()
    }

    /// Returns a handle that reports the status of tasks. It can be used from any thread.
    pub fn reporter(&self) -> Reporter {
        self.session.reporter()
    }

    /// Connects to a manager's client port with the current certificate, to call the manager's own
    /// gRPC services. Connect again after an error: the certificate may have been replaced.
    ///
    /// # Errors
    /// Returns [`Error::Connection`] if the connection or its TLS handshake fails.
    pub fn connect(
        &self,
        client_addr: &str,
    ) -> impl Future<Output = Result<Channel, Error>> + use<> {
        let client_addr = client_addr.to_owned();
        let credentials = self.standing.borrow().credentials.clone();
        async move { channel(&client_addr, &credentials).await.map_err(Error::Connection) }
    }
}

/// Identifies a worker's directory, by its `lock` file, during the current boot of this machine.
///
/// The lock proves that any earlier process with the same result has exited, so a worker that
/// restarts after a crash regains its session at once. A copy of the directory, or of the whole
/// disk on another machine, gets a different result. Returns `None` on systems without a boot ID.
fn instance_of(lock: &File) -> Option<u64> {
    let boot = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
    let file = lock.metadata().ok()?;
    Some(BuildHasherDefault::<DefaultHasher>::default().hash_one((boot, file.dev(), file.ino())))
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("id", &self.id).finish_non_exhaustive()
    }
}

async fn until_a_manager_responds<T, F>(request: impl Fn() -> F) -> Result<T, ClusterError>
where
    F: Future<Output = Result<T, ClusterError>>,
{
    let mut backoff = Backoff::new(FIRST_RETRY_PAUSE, MAX_RETRY_PAUSE);
    loop {
        match request().await {
            // Retrying is safe even if a certificate was issued and lost, because nobody has its
            // key.
            Err(error @ (ClusterError::NotDone(_) | ClusterError::Unknown(_))) => {
                tracing::warn!(%error, "no manager responds; retrying")
            }
            other => return other,
        }
        tokio::time::sleep(backoff.next_pause()).await;
    }
}
