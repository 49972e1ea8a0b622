//! A worker of a raft-kv cluster. It enrolls with a token, keeps its certificate current, receives its tasks and
//! reports their status. This crate needs neither RocksDB nor a C++ compiler.
//!
//! ```no_run
//! # async fn example(token: String) -> Result<(), raft_kv_worker::Error> {
//! use std::time::SystemTime;
//!
//! use raft_kv_worker::{Agent, Config, TaskState, TaskStatus};
//!
//! let config = Config::new("data/worker", "node-1").manager("192.0.2.1:2380", "192.0.2.1:2379");
//! let mut agent = Agent::start(config.token(token)).await?;
//! loop {
//!     for id in agent.next().await?.tasks {
//!         // Start or stop the task, as its desired state says. Then report what it does.
//!         let state = agent.tasks()[&id].desired.min(TaskState::Shutdown);
//!         agent.reporter().report(id, TaskStatus::new(state, SystemTime::now()));
//!     }
//! }
//! # }
//! ```
//!
//! The managers must run a `ClientListener` of the crate `raft-kv-server`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
pub use raft_kv_grpc::worker_client::{Changes, Ended, Reporter};
use raft_kv_grpc::worker_client::{WorkerClient, channel};
use raft_kv_net::pki::Credentials;
use raft_kv_net::{read_credentials_in, write_credentials};
pub use raft_kv_orchestration::session::{AssignedTask, RequiredObject};
pub use raft_kv_orchestration::{ObjectKey, TaskState, TaskStatus};
use raft_kv_remote::connection::RemoteConnection;
use raft_kv_remote::enroll::enroll;
use raft_kv_remote::renewal;
use raft_kv_remote::renewal_status::{RENEWAL_ADVICE, RenewalStatus};
pub use raft_kv_types::NodeId;
pub use raft_kv_types::error::Error as ClusterError;
use raft_kv_types::error::Rejection;
use tokio::sync::watch;
use tonic::transport::Channel;

/// Pause before the managers are contacted again during a start.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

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

    /// Adds a manager. Both addresses are `HOST:PORT`: `member_addr` is its UDP port for members, usually 2380, and
    /// `client_addr` its TCP port for clients, usually 2379. Add all managers, so that any one of them can fail.
    pub fn manager(mut self, member_addr: impl Into<String>, client_addr: impl Into<String>) -> Self {
        self.member_addrs.push(member_addr.into());
        self.client_addrs.push(client_addr.into());
        self
    }

    /// Sets a join token for the role `worker`. It is used only if the directory has no certificate yet.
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
        let missing =
            || Rejection::invalid("token", "a new worker needs one; see `raft-kv token create worker`");
        let token = self.token.as_ref().filter(|token| !token.trim().is_empty()).ok_or_else(missing)?;
        // Fail before a use of the token is spent.
        std::fs::create_dir_all(&self.dir).map_err(|error| self.unwritable(error))?;
        let credentials = until_a_manager_responds(|| enroll(token, &self.member_addrs, &self.name)).await?;
        check_role(&credentials)?;
        write_credentials(&self.dir, &credentials).map_err(|error| self.unwritable(error))?;
        Ok(credentials)
    }

    fn unwritable(&self, error: impl std::fmt::Display) -> Rejection {
        Rejection::invalid("directory", format!("{} can't be written: {error}", self.dir.display()))
    }
}

/// Why a worker can't start or continue. Failures of managers and of the network are no errors: they are retried.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting, the token or the certificate is invalid, or the outcome of the enrollment is unknown.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The managers have ended the session for good.
    #[error(transparent)]
    Ended(#[from] Ended),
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
}

impl Agent {
    /// Enrolls if necessary, and waits without a time limit until a manager responds.
    ///
    /// # Errors
    /// [`Error::Cluster`] if there is no manager in `config`, if the token or the certificate is rejected, or if the
    /// directory can't be used.
    pub async fn start(config: Config) -> Result<Self, Error> {
        if config.member_addrs.is_empty() {
            return Err(
                Rejection::invalid("managers", "there is none; add them with `Config::manager`").into()
            );
        }
        let credentials = config.credentials().await?;
        let id = check_role(&credentials)?;
        credentials.check_date(SystemTime::now(), RENEWAL_ADVICE)?;
        let connect = || RemoteConnection::connect(&config.member_addrs, credentials.clone());
        let connection = Arc::new(until_a_manager_responds(connect).await?);
        renewal::start(&connection, config.dir)?;
        let renewals = connection.renewals().expect("the renewal was started");
        let session = WorkerClient::new(config.client_addrs, &credentials, config.name, config.description);
        Ok(Self { id, session: session.map_err(Error::Connection)?, connection, credentials, renewals })
    }

    /// Waits until tasks or objects change. Heartbeats and reports are sent only during this call, so call it again
    /// at once, and run the tasks elsewhere. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Ended`] if another worker uses the same certificate; [`Error::Cluster`] if the cluster rejects the
    /// certificate, for example because this worker was removed.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        loop {
            tokio::select! {
                changes = self.session.next() => return Ok(changes?),
                Ok(()) = self.renewals.changed() => self.follow_renewal()?,
            }
        }
    }

    fn follow_renewal(&mut self) -> Result<(), Error> {
        if let Some((error @ ClusterError::Rejected(Rejection::CertificateRejected { why }), _)) =
            &self.renewals.borrow().failed
            && why.contains("was removed")
        {
            return Err(error.clone().into());
        }
        let current = self.connection.credentials();
        if current != self.credentials {
            self.session.renew(&current).map_err(Error::Connection)?;
            self.credentials = current;
        }
        Ok(())
    }

    /// The ID by which managers assign tasks to this worker.
    pub fn id(&self) -> NodeId {
        self.id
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

    /// Connects to a manager's client port with the current certificate, to call the manager's own gRPC services.
    /// Connect again after an error: the certificate may have been replaced.
    ///
    /// # Errors
    /// [`Error::Connection`].
    pub fn connect(&self, client_addr: &str) -> impl Future<Output = Result<Channel, Error>> + use<> {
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
        let why = format!("it is for the role {}; enroll with a token for the role worker", identity.role);
        return Err(Rejection::invalid("certificate", why));
    }
    Ok(identity.node)
}

async fn until_a_manager_responds<T, F>(request: impl Fn() -> F) -> Result<T, ClusterError>
where
    F: Future<Output = Result<T, ClusterError>>,
{
    loop {
        match request().await {
            Err(error @ ClusterError::NotDone(_)) => tracing::warn!(%error, "no manager responds; retrying"),
            other => return other,
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
