//! A worker of a raft-kv cluster. It enrolls with a token, keeps its certificate current, receives
//! its tasks and reports their status. This crate needs neither RocksDB nor a C++ compiler.
//!
//! ```no_run
//! # async fn example(token: String) -> Result<(), raft_kv_worker::Error> {
//! use raft_kv_worker::{Agent, Config, TaskState};
//!
//! let config = Config::new("data/worker", "node-1").manager("192.0.2.1:2380", "192.0.2.1:2379");
//! let mut agent = Agent::start(config.token(token)).await?;
//! loop {
//!     for id in agent.next().await?.tasks {
//!         // Start or stop the task, as its desired state says. Then report what it does.
//!         let state = agent.tasks()[&id].desired.min(TaskState::Shutdown);
//!         agent.reporter().report(id, state);
//!     }
//! }
//! # }
//! ```
//!
//! The managers must run a `ClientListener` of the crate `raft-kv-server`.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
pub use raft_kv_grpc::worker_client::{Changes, Ended, Reporter};
use raft_kv_grpc::worker_client::{WorkerClient, channel};
use raft_kv_net::pki::Credentials;
use raft_kv_net::{read_credentials_in, write_credentials};
use raft_kv_orchestration::limits::DEFAULT_HEARTBEAT;
pub use raft_kv_orchestration::session::{AssignedTask, RequiredObject};
pub use raft_kv_orchestration::{ObjectKey, TaskState, TaskStatus};
use raft_kv_remote::connection::RemoteConnection;
use raft_kv_remote::enroll::enroll;
use raft_kv_remote::renewal_status::{RENEWAL_ADVICE, RenewalStatus};
use raft_kv_remote::{managers, renewal};
pub use raft_kv_types::NodeId;
pub use raft_kv_types::error::Error as ClusterError;
use raft_kv_types::error::Rejection;
use rand::seq::SliceRandom;
use tokio::sync::watch;
use tonic::transport::Channel;

/// Pause before the managers are contacted again during a start. It doubles up to
/// [`MAX_RETRY_PAUSE`], and is shortened at random.
const FIRST_RETRY_PAUSE: Duration = Duration::from_millis(200);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(10);
/// A longer heartbeat also spreads the connections for renewals, up to this factor.
const MAX_PAUSE_FACTOR: u32 = 6;
/// After this many failed attempts in a row, a rejected certificate is no longer taken for a
/// passing fault.
const MAX_REJECTIONS: u32 = 3;

/// The settings of a worker. The same ones work for its first start and for all later ones.
#[derive(Clone)]
#[must_use]
pub struct Config {
    dir: PathBuf,
    name: String,
    member_addrs: Vec<String>,
    client_addrs: Vec<String>,
    token: Option<String>,
    description: Bytes,
}

impl Config {
    /// A worker that keeps its certificate in `dir`, which is created if necessary.
    pub fn new(dir: impl Into<PathBuf>, name: impl Into<String>) -> Self {
        Self {
            dir: dir.into(),
            name: name.into(),
            member_addrs: Vec::new(),
            client_addrs: Vec::new(),
            token: None,
            description: Bytes::new(),
        }
    }

    /// Adds a manager. Both addresses are `HOST:PORT`: `member_addr` is its UDP port for members,
    /// usually 2380, and `client_addr` its TCP port for clients, usually 2379. The worker learns of
    /// the other managers and of later ones, unless it reaches them through a relay.
    pub fn manager(
        mut self,
        member_addr: impl Into<String>,
        client_addr: impl Into<String>,
    ) -> Self {
        self.member_addrs.push(member_addr.into());
        self.client_addrs.push(client_addr.into());
        self
    }

    /// Sets a join token for the role `worker`. It is used only if the directory has no certificate
    /// yet.
    pub fn token(self, token: impl Into<String>) -> Self {
        Self { token: Some(token.into()), ..self }
    }

    /// Describes the machine to the managers, in any format and at most 128 KiB.
    pub fn description(self, description: impl Into<Bytes>) -> Self {
        Self { description: description.into(), ..self }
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
        // Fail before a use of the token is spent.
        std::fs::create_dir_all(&self.dir).map_err(|error| self.unwritable(error))?;
        let credentials =
            until_a_manager_responds(|| enroll(token, &self.member_addrs, &self.name)).await?;
        check_role(&credentials)?;
        write_credentials(&self.dir, &credentials).map_err(|error| self.unwritable(error))?;
        Ok(credentials)
    }

    fn unwritable(&self, error: impl std::fmt::Display) -> Rejection {
        Rejection::invalid("directory", format!("{} can't be written: {error}", self.dir.display()))
    }
}

/// Why a worker can't start or continue. Failures of managers and of the network are no errors:
/// they are retried.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting, the token or the certificate is invalid, or the outcome of the enrollment is
    /// unknown.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The managers have ended the session for good.
    #[error(transparent)]
    Ended(#[from] Ended),
    /// A verified manager rejects the certificate. Usually this worker has missed the
    /// rotation after a key compromise. Unlike after other errors, it goes on by itself once an
    /// operator has readmitted it: call [`Agent::next`] again.
    #[error("this worker is locked out: {0}")]
    LockedOut(ClusterError),
    /// A TLS connection can't be set up.
    #[error("{0}")]
    Connection(String),
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        Self::Cluster(rejection.into())
    }
}

/// A running worker.
pub struct Agent {
    id: NodeId,
    session: WorkerClient,
    /// It renews the certificate in time, and follows rotations of the root.
    connection: Arc<RemoteConnection>,
    /// What the session uses.
    credentials: Credentials,
    renewals: watch::Receiver<RenewalStatus>,
    /// The client addresses in the settings.
    given: Vec<String>,
    /// Whether the program was told that this worker is locked out.
    is_locked_out: bool,
}

impl Agent {
    /// Reads the certificate. A new worker enrolls, and waits without a time limit until a manager
    /// responds.
    ///
    /// # Errors
    /// [`Error::Cluster`] if there is no manager in `config`, if the token or the certificate is
    /// invalid, or if the directory can't be used.
    pub async fn start(mut config: Config) -> Result<Self, Error> {
        if config.member_addrs.is_empty() {
            return Err(Rejection::invalid(
                "managers",
                "there is none; add them with `Config::manager`",
            )
            .into());
        }
        config.member_addrs.shuffle(&mut rand::rng());
        let credentials = config.credentials().await?;
        let id = check_role(&credentials)?;
        credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;
        let endpoints = managers::with_learned(&config.member_addrs, &config.dir);
        let connection = Arc::new(RemoteConnection::new(&endpoints, credentials.clone())?);
        renewal::start(&connection, config.dir)?;
        let renewals = connection.renewals().expect("the renewal was started");
        let given = config.client_addrs;
        let session =
            WorkerClient::new(given.clone(), &credentials, config.name, config.description)
                .map_err(Error::Connection)?;
        let mut agent =
            Self { id, session, connection, credentials, renewals, given, is_locked_out: false };
        agent.order_managers();
        Ok(agent)
    }

    /// Waits until tasks or objects change, or the session is [lost](Changes::lost). Heartbeats and
    /// reports are sent only during this call, so call it again at once, and run the tasks
    /// elsewhere. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Ended`] if another worker uses the same certificate; [`Error::Cluster`] if this
    /// worker was removed, or its certificate has expired; [`Error::LockedOut`], once each time
    /// that it happens.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        let factor = self.session.heartbeat().div_duration_f32(DEFAULT_HEARTBEAT).round() as u32;
        self.connection.pause_factor.store(factor.clamp(1, MAX_PAUSE_FACTOR), Ordering::Relaxed);
        loop {
            tokio::select! {
                changes = self.session.next() => return Ok(changes?),
                Ok(()) = self.renewals.changed() => self.follow_renewal()?,
            }
        }
    }

    fn follow_renewal(&mut self) -> Result<(), Error> {
        self.order_managers();
        let current = self.connection.credentials();
        if current != self.credentials {
            self.session.renew(&current).map_err(Error::Connection)?;
            self.credentials = current;
        }
        let Some((error, times)) = self.renewals.borrow().failed.clone() else {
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

        // A failed handshake does not count: anyone at the address of a manager can cause one.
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

    /// Puts the learned managers first. The order is that of rendezvous hashing: each worker has
    /// its own, and a new manager moves only those that prefer it.
    fn order_managers(&mut self) {
        let learned =
            Vec::from_iter(self.renewals.borrow().managers.iter().map(|it| it.client_addr.clone()));
        let mut all = [&learned[..], &self.given].concat();
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        all.sort_by_key(|addr| (!learned.contains(addr), hasher.hash_one((self.id, addr))));
        all.dedup();
        self.session.set_endpoints(all);
    }

    /// The ID by which managers assign tasks to this worker.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The client address of the manager with which this worker has its session, if it has one now.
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

    /// Reports the status of tasks, from any thread.
    pub fn reporter(&self) -> Reporter {
        self.session.reporter()
    }

    /// Connects to a manager's client port with the current certificate, to call the manager's own
    /// gRPC services. Connect again after an error: the certificate may have been replaced.
    ///
    /// # Errors
    /// [`Error::Connection`].
    pub fn connect(
        &self,
        client_addr: &str,
    ) -> impl Future<Output = Result<Channel, Error>> + use<> {
        let client_addr = client_addr.to_owned();
        let credentials = self.connection.credentials();
        async move { channel(&client_addr, &credentials).await.map_err(Error::Connection) }
    }
}

impl std::fmt::Debug for Agent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Agent").field("id", &self.id).finish_non_exhaustive()
    }
}

/// Returns the ID in the certificate of a worker. With any other, each session would be rejected.
fn check_role(credentials: &Credentials) -> Result<NodeId, Rejection> {
    let identity = credentials.identity()?;
    if identity.role != raft_kv_types::Role::Worker {
        let why = format!(
            "it is for the role {}; enroll with a token for the role worker",
            identity.role
        );
        return Err(Rejection::invalid("certificate", why));
    }
    Ok(identity.node)
}

async fn until_a_manager_responds<T, F>(request: impl Fn() -> F) -> Result<T, ClusterError>
where
    F: Future<Output = Result<T, ClusterError>>,
{
    let mut pause = FIRST_RETRY_PAUSE;
    loop {
        match request().await {
            Err(error @ ClusterError::NotDone(_)) => {
                tracing::warn!(%error, "no manager responds; retrying")
            }
            other => return other,
        }
        tokio::time::sleep(pause.mul_f64(rand::random_range(0.5..1.0))).await;
        pause = (pause * 2).min(MAX_RETRY_PAUSE);
    }
}
