//! The client for worker sessions. It connects to one of the given endpoints, receives the tasks of
//! its node, sends heartbeats, and repeats its reports until they are acknowledged. After a
//! reconnect it resumes with the token of its last state.
//!
//! An update is only applied to the state for which it was made.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use raft_kv_net::connect_first;
use raft_kv_net::limits::NEXT_ENDPOINT_DELAY;
use raft_kv_net::pki::{Credentials, TLS_NAME};
use raft_kv_orchestration::limits::{
    MAX_DESCRIPTION_BYTES, MAX_ORCHESTRATION_NAME_BYTES, MAX_STATUSES_PER_REPORT,
};
use raft_kv_orchestration::session::{AssignedTask, RequiredObject, SessionUpdate};
use raft_kv_orchestration::{ObjectKey, TaskStatus};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::etcd_client::connect_tcp;
use crate::raftkv::manager_says::Says as ManagerMessage;
use crate::raftkv::worker_client::WorkerClient as Stub;
use crate::raftkv::worker_says::Says;
use crate::raftkv::{
    ManagerSays, WorkerDescription, WorkerEndedWhy, WorkerHeartbeat, WorkerOpen, WorkerReport, WorkerSays,
};
use crate::worker_messages;

/// Timeout for the connection and for the first response.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Initial pause before the next endpoint is tried. It doubles up to [`LONGEST_PAUSE`].
const PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// A manager has half of a heartbeat interval to respond, so that more than one interval is left for a move. If the
/// next one is late, too, the cause may be the network or the load, and the time doubles up to this factor.
const MAX_SLOWNESS: u32 = 8;
/// How many unanswered requests for a session are remembered.
const MAX_UNANSWERED_OPENS: u32 = 4;
/// Maximum size of a received message, in bytes.
const MAX_MESSAGE: usize = 64 * 1024 * 1024;

/// The client for the session of a worker. All work happens while [`next`](Self::next) is polled.
#[derive(Debug)]
pub struct WorkerClient {
    tls: Arc<ClientConfig>,
    endpoints: Vec<String>,
    endpoint: usize,
    pause: Duration,
    /// The last interval between heartbeats that a manager has asked for.
    beat: Duration,
    /// The factor of the time that a manager has to respond.
    slowness: u32,
    /// The requests for a session that got no beat. A slow manager may still carry one out, which ends the current
    /// session as if another worker had taken it.
    unanswered_opens: u32,
    description: WorkerDescription,
    token: Bytes,
    tasks: BTreeMap<String, AssignedTask>,
    objects: BTreeMap<ObjectKey, RequiredObject>,
    changes: Changes,
    reporter: Reporter,
    connection: Option<SessionConnection>,
    number: u64,
}

/// The changes that [`next`](WorkerClient::next) returns.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// Whether everything was sent again, so that the previous state is obsolete.
    pub complete: bool,
    /// IDs of new and changed tasks.
    pub tasks: Vec<String>,
    /// IDs of tasks that no longer belong to this node.
    pub removed: Vec<String>,
    /// Keys of new, changed and removed objects.
    pub objects: Vec<ObjectKey>,
}

/// Why a worker must not open another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Ended {
    /// Another worker with the same certificate has opened a session.
    #[error("another worker opened a session with the certificate of this node; one of them must join again")]
    Taken,
    /// The managers rejected a message of this worker.
    #[error("the managers rejected a message of this worker; check that the versions are compatible")]
    Mistake,
}

/// Reports the status of tasks. Clones belong to the same worker.
#[derive(Clone, Debug, Default)]
pub struct Reporter(Arc<PendingReports>);

#[derive(Debug, Default)]
struct PendingReports {
    /// The newest status of each task that no manager has acknowledged.
    statuses: Mutex<BTreeMap<String, TaskStatus>>,
    more: Notify,
}

impl Reporter {
    /// Reports the status of a task. The report is repeated until it is stored. A later status
    /// replaces it. Its texts are [truncated](TaskStatus::truncate). A state that only managers can set is logged
    /// and not sent: a worker reports those from `Accepted` to `Rejected`.
    pub fn report(&self, id: impl Into<String>, mut status: TaskStatus) {
        let id = id.into();
        if !worker_messages::is_reportable(status.state) || id.len() > MAX_ORCHESTRATION_NAME_BYTES {
            return tracing::warn!(
                task = id,
                state = status.state.as_str(),
                "a worker can't report this status"
            );
        }
        status.truncate();
        self.0.statuses.lock().insert(id, status);
        self.0.more.notify_one();
    }

    /// Number of statuses that are not acknowledged yet.
    pub fn waiting(&self) -> usize {
        self.0.statuses.lock().len()
    }
}

#[derive(Debug)]
struct SessionConnection {
    outgoing: mpsc::Sender<WorkerSays>,
    incoming: Streaming<ManagerSays>,
    has_beat: bool,
    beat_at: Instant,
    /// When the worker began to wait for a response, unless a message has arrived since.
    asked: Option<Instant>,
    unacknowledged: Option<SentReport>,
}

#[derive(Debug)]
struct SentReport {
    number: u64,
    /// By the ID of the task.
    statuses: Vec<(String, TaskStatus)>,
}

enum SessionEvent {
    Nothing,
    Changed,
    Disconnected,
    Ended(Ended),
}

impl WorkerClient {
    /// Creates the client of a worker that presents `credentials` and connects to one of
    /// `endpoints` (`HOST:PORT`). It does not connect yet.
    ///
    /// # Errors
    /// A message that says what is wrong with the arguments.
    pub fn new(
        endpoints: Vec<String>,
        credentials: &Credentials,
        name: impl Into<String>,
        description: Bytes,
    ) -> Result<Self, String> {
        if endpoints.is_empty() {
            return Err("the list of endpoints is empty".into());
        }
        if description.len() > MAX_DESCRIPTION_BYTES {
            return Err(format!("the description has more than {MAX_DESCRIPTION_BYTES} bytes; shorten it"));
        }
        Ok(Self {
            tls: config(credentials).map_err(|error| error.to_string())?,
            endpoint: rand::random_range(0..endpoints.len()),
            endpoints,
            pause: PAUSE,
            beat: CONNECT_TIMEOUT,
            slowness: 1,
            unanswered_opens: 0,
            description: WorkerDescription { name: name.into(), description },
            token: Bytes::new(),
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            changes: Changes::default(),
            reporter: Reporter::default(),
            connection: None,
            number: 0,
        })
    }

    /// The tasks of this node by ID.
    pub fn tasks(&self) -> &BTreeMap<String, AssignedTask> {
        &self.tasks
    }

    /// The objects that the tasks refer to.
    pub fn objects(&self) -> &BTreeMap<ObjectKey, RequiredObject> {
        &self.objects
    }

    /// The reporter for the status of tasks. Reports are sent while [`next`](Self::next) is polled.
    pub fn reporter(&self) -> Reporter {
        self.reporter.clone()
    }

    /// The endpoint of the current session, if there is one.
    pub fn endpoint(&self) -> Option<&str> {
        self.connection.is_some().then(|| self.endpoints[self.endpoint].as_str())
    }

    /// Replaces the endpoints for the next connection. An empty list is ignored.
    pub fn set_endpoints(&mut self, endpoints: Vec<String>) {
        if !endpoints.is_empty() {
            self.endpoints = endpoints;
            self.endpoint = 0;
        }
    }

    /// Replaces the certificate and reconnects.
    ///
    /// # Errors
    /// A message that says what is wrong with the credentials.
    pub fn renew(&mut self, credentials: &Credentials) -> Result<(), String> {
        self.tls = config(credentials).map_err(|error| error.to_string())?;
        self.disconnect();
        Ok(())
    }

    /// Waits until tasks or objects change. It reconnects as often as necessary. Dropping the
    /// future loses nothing.
    ///
    /// # Errors
    /// [`Ended`] if the worker must not try again.
    pub async fn next(&mut self) -> Result<Changes, Ended> {
        loop {
            if self.connection.is_none() {
                match self.open_session().await {
                    Ok(connection) => self.connection = Some(connection),
                    Err(error) => {
                        tracing::debug!(endpoint = self.endpoints[self.endpoint], %error, "failed to open a session");
                        self.switch_endpoint().await;
                        continue;
                    }
                }
            }
            match self.next_event().await {
                SessionEvent::Nothing => {}
                SessionEvent::Changed => {
                    self.pause = PAUSE;
                    return Ok(std::mem::take(&mut self.changes));
                }
                SessionEvent::Disconnected => {
                    self.disconnect();
                    self.switch_endpoint().await;
                }
                SessionEvent::Ended(ended) => {
                    self.disconnect();
                    return Err(ended);
                }
            }
        }
    }

    /// Switches to the next endpoint after a growing pause. The pause is random, so that not all
    /// workers reconnect at the same time.
    async fn switch_endpoint(&mut self) {
        self.endpoint = (self.endpoint + 1) % self.endpoints.len();
        let pause = self.pause.mul_f64(rand::random_range(0.5..1.5));
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
        sleep(pause).await;
    }

    fn disconnect(&mut self) {
        let Some(report) = self.connection.take().and_then(|connection| connection.unacknowledged) else {
            return;
        };
        let mut waiting = self.reporter.0.statuses.lock();
        for (id, status) in report.statuses {
            waiting.entry(id).or_insert(status);
        }
    }

    async fn open_session(&mut self) -> Result<SessionConnection, String> {
        let endpoints = &self.endpoints;
        let first = self.endpoint;
        let tls = &self.tls;
        let connect_to = |index: usize| async move {
            let endpoint = (first + index) % endpoints.len();
            let connecting = connect(endpoints[endpoint].clone(), tls.clone());
            match timeout(CONNECT_TIMEOUT, connecting).await {
                Ok(connected) => {
                    connected.map(|channel| (endpoint, channel)).map_err(|error| error.to_string())
                }
                Err(_) => Err("no response".to_owned()),
            }
        };
        // Only one of the connections gets a session: a second one would end the first.
        let connected = connect_first(endpoints.len(), NEXT_ENDPOINT_DELAY, connect_to).await;
        let (endpoint, channel) = connected.map_err(|errors| errors.join("; "))?;
        self.endpoint = endpoint;
        let within = |_| "no response".to_owned();
        let (outgoing, receiver) = mpsc::channel(16);
        let open = WorkerOpen { resume: self.token.clone(), description: Some(self.description.clone()) };
        outgoing.try_send(WorkerSays { says: Some(Says::Open(open)) }).expect("space for the first message");
        self.unanswered_opens = (self.unanswered_opens + 1).min(MAX_UNANSWERED_OPENS);
        let mut stub = Stub::new(channel).max_decoding_message_size(MAX_MESSAGE);
        let opened =
            timeout(CONNECT_TIMEOUT, stub.session(ReceiverStream::new(receiver))).await.map_err(within)?;
        let incoming = opened.map_err(|status| status.message().to_owned())?.into_inner();
        let now = Instant::now();
        Ok(SessionConnection {
            outgoing,
            incoming,
            has_beat: false,
            beat_at: now + self.beat,
            asked: Some(now),
            unacknowledged: None,
        })
    }

    /// Waits for the next event of the session and processes it.
    async fn next_event(&mut self) -> SessionEvent {
        let Some(connection) = &mut self.connection else { return SessionEvent::Disconnected };
        if connection.unacknowledged.is_none() && !send_reports(connection, &self.reporter, &mut self.number)
        {
            return SessionEvent::Disconnected;
        }
        let given_up = connection.asked.map(|asked| asked + self.beat / 2 * self.slowness);
        tokio::select! {
            // After a pause of this process, the response may be waiting.
            biased;
            () = sleep_until(connection.beat_at) => {
                connection.beat_at = Instant::now() + self.beat;
                connection.asked.get_or_insert_with(Instant::now);
                let sent = connection.outgoing.try_send(WorkerSays { says: Some(Says::Heartbeat(WorkerHeartbeat {})) });
                if sent.is_ok() { SessionEvent::Nothing } else { SessionEvent::Disconnected }
            }
            message = connection.incoming.message() => {
                connection.asked = None;
                match message {
                    Ok(Some(ManagerSays { says: Some(says) })) => self.take(says),
                    Ok(Some(ManagerSays { says: None })) => SessionEvent::Nothing,
                    Ok(None) | Err(_) => SessionEvent::Disconnected,
                }
            }
            () = self.reporter.0.more.notified(), if connection.unacknowledged.is_none() => SessionEvent::Nothing,
            () = sleep_until(given_up.unwrap_or(connection.beat_at)), if given_up.is_some() => {
                self.slowness = (self.slowness * 2).min(MAX_SLOWNESS);
                SessionEvent::Disconnected
            }
        }
    }

    fn take(&mut self, message: ManagerMessage) -> SessionEvent {
        let Some(connection) = &mut self.connection else { return SessionEvent::Disconnected };
        match message {
            ManagerMessage::Beat(beat) => {
                if !std::mem::replace(&mut connection.has_beat, true) {
                    self.unanswered_opens -= 1;
                }
                self.beat = Duration::from_millis(beat.milliseconds.max(1).into());
                connection.beat_at = connection.beat_at.min(Instant::now() + self.beat);
                SessionEvent::Nothing
            }
            ManagerMessage::Acknowledged(acknowledged) => {
                // Whether a status was stored, outdated or not for this node, it must not be
                // repeated.
                if connection
                    .unacknowledged
                    .as_ref()
                    .is_some_and(|report| report.number == acknowledged.number)
                {
                    connection.unacknowledged = None;
                }
                SessionEvent::Nothing
            }
            ManagerMessage::Ended(ended) => match ended.why() {
                WorkerEndedWhy::WorkerEndedTaken if self.unanswered_opens > 0 => {
                    self.unanswered_opens -= 1;
                    SessionEvent::Disconnected
                }
                WorkerEndedWhy::WorkerEndedTaken => SessionEvent::Ended(Ended::Taken),
                WorkerEndedWhy::WorkerEndedMistake => SessionEvent::Ended(Ended::Mistake),
                WorkerEndedWhy::WorkerEndedAgain | WorkerEndedWhy::WorkerEndedSilent => {
                    SessionEvent::Disconnected
                }
            },
            ManagerMessage::Update(update) => match worker_messages::to_update(update) {
                Some(update) => self.apply(update),
                None => SessionEvent::Ended(Ended::Mistake),
            },
        }
    }

    fn apply(&mut self, update: SessionUpdate) -> SessionEvent {
        if update.applies_to.is_empty() {
            self.tasks.clear();
            self.objects.clear();
            self.changes = Changes { complete: true, ..Changes::default() };
        } else if update.applies_to != self.token {
            // An update was missed: reconnect and resume from the current state.
            return SessionEvent::Disconnected;
        }
        let news = !update.is_empty() || update.applies_to.is_empty();
        self.token = update.results_in;
        for id in update.removed {
            self.tasks.remove(&id);
            self.changes.removed.push(id);
        }
        for key in update.removed_objects {
            self.objects.remove(&key);
            self.changes.objects.push(key);
        }
        for object in update.objects {
            self.changes.objects.push(object.key.clone());
            self.objects.insert(object.key.clone(), object);
        }
        for task in update.tasks {
            self.changes.tasks.push(task.id.clone());
            self.tasks.insert(task.id.clone(), task);
        }
        if update.more {
            return SessionEvent::Nothing;
        }
        self.pause = PAUSE;
        self.slowness = 1;
        if news || self.changes != Changes::default() { SessionEvent::Changed } else { SessionEvent::Nothing }
    }
}

/// Sends the waiting statuses. Returns whether the session is intact.
fn send_reports(connection: &mut SessionConnection, reporter: &Reporter, number: &mut u64) -> bool {
    let mut waiting = reporter.0.statuses.lock();
    if waiting.is_empty() {
        return true;
    }
    let ids: Vec<String> = waiting.keys().take(MAX_STATUSES_PER_REPORT).cloned().collect();
    let statuses: Vec<(String, TaskStatus)> = ids.iter().filter_map(|id| waiting.remove_entry(id)).collect();
    *number += 1;
    let sent =
        statuses.iter().map(|(id, status)| worker_messages::status(id.clone(), status.clone())).collect();
    let report = WorkerReport { number: *number, statuses: sent };
    connection.unacknowledged = Some(SentReport { number: *number, statuses });
    connection.outgoing.try_send(WorkerSays { says: Some(Says::Report(report)) }).is_ok()
}

/// Opens a gRPC channel to the client listener of a member with `credentials`.
///
/// # Errors
/// A message that says why the connection failed.
pub async fn channel(endpoint: &str, credentials: &Credentials) -> Result<Channel, String> {
    let tls = config(credentials).map_err(|error| error.to_string())?;
    connect(endpoint.to_owned(), tls).await.map_err(|error| error.to_string())
}

/// The TLS configuration of a node for connections to the client listener of a member.
///
/// # Errors
/// An error for an invalid certificate or key.
pub fn config(own: &Credentials) -> Result<Arc<ClientConfig>, rustls::Error> {
    let mut roots = RootCertStore::empty();
    for root in &own.roots {
        roots.add(CertificateDer::from(root.clone()))?;
    }
    let chain = own.chain.iter().cloned().map(CertificateDer::from).collect();
    let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(own.key.clone()));
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

async fn connect(endpoint: String, tls: Arc<ClientConfig>) -> Result<Channel, tonic::transport::Error> {
    let connector = tower::service_fn(move |_: http::Uri| {
        let endpoint = endpoint.clone();
        let tls = tls.clone();
        async move {
            let stream = connect_tcp(&endpoint).await?;
            let name = ServerName::try_from(TLS_NAME).map_err(io::Error::other)?;
            TlsConnector::from(tls).connect(name, stream).await.map(TokioIo::new)
        }
    });
    Endpoint::from_static("http://raft-kv").connect_with_connector(connector).await
}

#[cfg(test)]
mod tests {
    use raft_kv_orchestration::TaskState;
    use raft_kv_orchestration::limits::MAX_STATUS_TEXT_BYTES;

    use super::*;

    #[test]
    fn nothing_is_reported_that_would_end_the_session() {
        let reporter = Reporter::default();
        let status = |state| TaskStatus::new(state, std::time::UNIX_EPOCH).error("x".repeat(2 << 20));
        reporter.report("a", status(TaskState::Failed));
        reporter.report("b", status(TaskState::Pending));
        assert_eq!(reporter.waiting(), 1);
        assert_eq!(reporter.0.statuses.lock()["a"].error.len(), MAX_STATUS_TEXT_BYTES);
    }
}
