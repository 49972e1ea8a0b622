//! The handle of a running member: its status and its shutdown. The module `start` starts it.

pub(crate) mod exit_guard;

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_formats::info::ScrubStatus;
use raft_kv_formats::node_config::NodeConfig;
use raft_kv_net::Endpoint;
use raft_kv_pki::{Credentials, Identity, UnlockKey};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::StateStore;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Alert, ClusterId, Leadership, NodeId, NodeStanding};
use tokio::sync::watch;

use self::exit_guard::ExitGuard;
use crate::client::{Client, LocalMember, WeakService};
use crate::error::DataDirError;
use crate::member::config::Tuning;
use crate::member::disk::data_dir::{DataDir, read_config_from};
use crate::member::disk::keystore::Keystore;
use crate::member::health::background_tasks::BackgroundTasks;
use crate::member::requests_in_progress::RequestsInProgress;
use crate::recovery::damage;
use crate::requests::context::Service;

/// How long a clean shutdown waits until dropped locks and sessions are released. That takes
/// milliseconds unless the cluster is unavailable, in which case they are left to expire.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a clean shutdown waits for responses to reach their clients.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a clean shutdown then waits for readers and flushes of the state.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A running member, as returned by [`start`](Self::start).
///
/// Dropping it without calling [`shutdown`](Self::shutdown) has the same effect as a crash. No data
/// is lost, but the other members notice only after a timeout. The member also stops if the Tokio
/// runtime that started it is dropped. In each case, its clients then return [`Error::Stopped`].
pub struct Node {
    pub(crate) tasks: BackgroundTasks,
    pub(crate) service: Arc<Service>,
    pub(crate) endpoint: Endpoint,
    /// The external requests that are being served.
    pub(crate) served: RequestsInProgress,
    pub(crate) dir: DataDir,
    pub(crate) client_listener: Mutex<Option<TcpListener>>,
    /// This field is dropped last, after the other fields have released the state.
    pub(crate) _exit_guard: ExitGuard,
}

impl Node {
    /// The handlers of requests, for the client in this process.
    pub(crate) fn service(&self) -> &Arc<Service> {
        &self.service
    }

    /// Returns a client that sends its requests through this member, with all of the member's
    /// permissions. Unlike an external client, it can write the keys below `_rk/`, which hold tasks
    /// and state. Do not write those keys directly, because an invalid value makes its object
    /// unreadable; use [`orchestrator`](Self::orchestrator) instead.
    pub fn client(&self) -> Client {
        self.local().into()
    }

    /// Returns the cluster's active alerts, with the critical ones first, and notifies you whenever
    /// they change. This is the list that [`Client::alerts`] returns, and it is available even
    /// without a quorum. Once the member has stopped, the list no longer changes.
    ///
    /// ```no_run
    /// # async fn example(node: raft_kv::Node) {
    /// let mut alerts = node.watch_alerts();
    /// while alerts.changed().await.is_ok() {
    ///     for alert in alerts.borrow_and_update().iter() {
    ///         println!("{}: {}", alert.kind.as_str(), alert.text);
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch_alerts(&self) -> watch::Receiver<Vec<Alert>> {
        self.local().watch_alerts()
    }

    /// Returns the operations that are available only in this process, such as reading the member's
    /// local state.
    pub fn local(&self) -> LocalMember {
        LocalMember::new(WeakService::new(self.service()))
    }

    /// This member's ID.
    pub fn id(&self) -> NodeId {
        self.service.member.me
    }

    /// The cluster's ID.
    pub fn cluster(&self) -> ClusterId {
        self.service.member.cluster
    }

    /// The address that this member advertised to other members and clients when it started. To
    /// change the cluster's record of this address, use
    /// [`update_member`](crate::Client::update_member).
    pub fn addr(&self) -> &str {
        &self.service.member.started_with.addr
    }

    /// The URL of this member's etcd API in the form `https://host:port`, or an empty string if it
    /// has none.
    pub fn client_url(&self) -> &str {
        &self.service.member.started_with.client_url
    }

    /// Takes the socket for the etcd API, which was bound when the member started. Later calls
    /// return `None`.
    #[cfg(any(test, feature = "serving"))]
    pub fn client_listener(&self) -> Option<TcpListener> {
        self.client_listener.lock().take()
    }

    /// This member's current certificate and the roots it trusts. Both are updated while the member
    /// runs.
    #[cfg(any(test, feature = "serving"))]
    pub fn trust(&self) -> raft_kv_net::LiveTrust {
        self.service.member.trust.clone()
    }

    /// Returns a TLS configuration for a server of your own, such as an axum or tonic API. It
    /// presents this member's current certificate, and follows renewals and CA rotations.
    ///
    /// A client must present a certificate of this cluster whose node has not been removed, and
    /// `accept` must return true for it. These checks happen in the handshake, so a connection that
    /// is already open outlives a removal. To find out who has sent a request, pass the connection's
    /// first certificate to [`Identity::from_cert`]. For HTTP/2, add `h2` to `alpn_protocols`.
    ///
    /// ```no_run
    /// # fn example(node: raft_kv::Node) {
    /// let mut config = node.tls_server_config(|peer| peer.role == raft_kv::Role::Manager);
    /// config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    /// # }
    /// ```
    pub fn tls_server_config(
        &self,
        accept: impl Fn(Identity) -> bool + Send + Sync + 'static,
    ) -> rustls::ServerConfig {
        self.service.member.trust.application_server_config(Box::new(accept))
    }

    /// Returns a TLS configuration for connecting to another node's server. The server is checked in
    /// the same way as a client is with [`tls_server_config`](Self::tls_server_config). Its host name
    /// is ignored, so use `accept` to require a role or a particular node.
    pub fn tls_client_config(
        &self,
        accept: impl Fn(Identity) -> bool + Send + Sync + 'static,
    ) -> rustls::ClientConfig {
        self.service.member.trust.application_client_config(Box::new(accept))
    }

    /// This member's name.
    pub fn name(&self) -> &str {
        &self.service.member.name
    }

    /// The data directory.
    pub fn data_dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a channel that reports this member's role, its term and the current leader whenever
    /// they change. A manager should take up the leader's duties when the member is both the leader
    /// and ready. The term can serve as a fencing token, because each later leader has a higher
    /// term.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.service.member.runtime.leadership()
    }

    /// Waits until the member has stopped unexpectedly, and returns the reason. This happens if its
    /// disk fails, if it is removed from the cluster, or if [its cluster no longer
    /// exists](Self::leave_lost_cluster).
    pub async fn stopped(&self) -> Error {
        let mut runtime_ended = self.service.member.runtime.ended();
        let error =
            runtime_ended.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());

        if let Some(damage) = damage::find_damage(&self.service.member).await {
            damage::record_damage(self.dir.path(), &damage);
            // RocksDB does not report the details of background errors, so report the damage that
            // was found.
            return Error::Stopped(damage.into());
        }

        error.unwrap_or(Error::Stopped("the node has ended".into()))
    }

    /// Progress of the scrub, which reads this member's disk again to detect corruption.
    pub fn scrub_status(&self) -> ScrubStatus {
        *self.service.scrub_status.lock()
    }

    /// Whether the member has stopped because its data is damaged, because its outdated data leaves
    /// no disk space to catch up, or because it was [readmitted](crate::config::Readmission) after
    /// a CA rotation had excluded it. If so, the next start fetches the data from the other members.
    pub fn is_damaged(&self) -> bool {
        let member = &self.service.member;
        member.runtime.has_found_damage()
            || damage::damage_of(member).is_some()
            || damage::recorded_damage(self.dir.path()).is_some()
    }

    /// Cleans up after a new member that has [stopped](Self::stopped) because its cluster
    /// disappeared before the member received any data. The data directory is emptied, so that
    /// [`start`](Self::start) can join again. Returns `false` if the member stopped for another
    /// reason.
    ///
    /// # Errors
    /// Fails if the data directory cannot be emptied.
    pub async fn leave_lost_cluster(self) -> Result<bool, DataDirError> {
        if !self.service.member.has_lost_cluster.load(Ordering::Acquire) {
            return Ok(false);
        }

        let path = self.data_dir().to_path_buf();
        let _ = self.shutdown().await;

        let dir = DataDir::open(&path)?;
        let state = StateDb::open(&dir.join("state"), Tuning::default().memory.state_options())?;

        // Data may have arrived just before the member stopped, and must then be kept.
        let has_data = state.view(raft_kv_store::read::holds_state)?;
        drop(state);
        if !has_data {
            dir.clear()?;
        }

        Ok(true)
    }

    /// Shuts the member down cleanly. It finishes releasing the [locks](crate::locks::Lock) and
    /// sessions that have been dropped, transfers the leadership, responds to waiting requests,
    /// flushes its state, and closes all connections. A lock that is still held expires as usual.
    ///
    /// Afterwards, the data directory is unlocked, even if clients of this member still exist.
    /// However, an open watch, stream or snapshot keeps the directory in use, and the shutdown
    /// waits at most two seconds for those to be dropped.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member had already failed.
    pub async fn shutdown(mut self) -> Result<(), Error> {
        wait_for(RELEASE_TIMEOUT, || self.service.releases.is_idle()).await;
        let stopped = self.service.member.runtime.stop().await;

        // Clients that have not received their response by then get a connection error.
        wait_for(DRAIN_TIMEOUT, || self.served.is_idle()).await;
        self.endpoint.close().await;
        self.tasks.stop().await;

        // The socket stays open for a short time. Reject all connections on it and release the
        // state.
        self.service.member.trust.set_standing(|_| NodeStanding::Unavailable);
        self.service.member.trust.set_predecessors(|_| false);
        self.service.member.trust.set_records(|_| None);

        let lock = Arc::downgrade(&self.dir.lock());
        drop(self);
        wait_for(CLOSE_TIMEOUT, || lock.strong_count() == 0).await;
        stopped
    }
}

/// Waits until `done` returns true, for `timeout` at most.
async fn wait_for(timeout: Duration, done: impl Fn() -> bool) {
    let waited = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = tokio::time::timeout(timeout, waited).await;
}

impl Drop for Node {
    fn drop(&mut self) {
        self.service.is_gone.store(true, Ordering::Relaxed);
        // Stop the tasks first, so that none of them reacts to the failure.
        self.tasks.abort();
        // After a shutdown this has no effect.
        self.service.member.runtime.fail(Error::NotDone(NotDone::ShuttingDown));
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("id", &self.service.member.me)
            .field("name", &self.service.member.name)
            .finish_non_exhaustive()
    }
}

/// Returns the name and the addresses that are stored in a member's data directory. The member may
/// be running.
///
/// # Errors
/// Fails if the directory contains no member, or cannot be read.
pub fn stored_config(data_dir: impl AsRef<Path>) -> Result<NodeConfig, DataDirError> {
    read_config_from(data_dir.as_ref())
}

/// Checks that the member in `data_dir` is called `name`. [`Node::start`] makes the same check.
///
/// Any name is accepted for a restored member that has never been started. A directory that cannot
/// be read also passes, because opening it reports or repairs the problem.
///
/// # Errors
/// Fails if the member has a different name, because either the name or the directory must then be
/// wrong.
pub fn check_stored_name(data_dir: impl AsRef<Path>, name: &str) -> Result<(), DataDirError> {
    let data_dir = data_dir.as_ref();
    match stored_config(data_dir) {
        Ok(stored) if stored.name != name && !stored.is_provisional => {
            let why = format!(
                "it holds the member {}, not {name}; correct the name or the directory",
                stored.name
            );
            Err(DataDirError::Unusable { dir: data_dir.to_owned(), why })
        }
        _ => Ok(()),
    }
}

/// Reads a member's credentials from its data directory. Also returns the address at which other
/// processes on this machine can reach the member.
///
/// # Errors
/// Fails if the directory contains no member, or cannot be read.
pub fn credentials_of(data_dir: impl AsRef<Path>) -> Result<(Credentials, String), DataDirError> {
    credentials_unlocked(data_dir.as_ref(), None)
}

/// Like [`credentials_of`], for a member whose disk may be locked.
///
/// # Errors
/// The same as for [`credentials_of`], and [`DataDirError::Locked`] without the correct unlock key.
pub fn credentials_unlocked(
    data_dir: impl AsRef<Path>,
    unlock: Option<&UnlockKey>,
) -> Result<(Credentials, String), DataDirError> {
    let data_dir = data_dir.as_ref();
    let node_config = stored_config(data_dir)?;
    let credentials = Keystore::open(data_dir, unlock)?.load()?;
    Ok((credentials, node_config.local_addr().to_string()))
}
