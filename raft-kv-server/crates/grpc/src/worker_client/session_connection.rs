//! Opens the stream of one session, and keeps track of the messages that are in flight on it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_orchestration::TaskReport;
use raft_kv_orchestration::limits::{DEFAULT_HEARTBEAT, MAX_STATUSES_PER_REPORT};
use raft_kv_pki::TLS_NAME;
use raft_kv_pki::endpoints::connect_first;
use rustls::ClientConfig;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::connect::{ConnectError, connect};
use super::reporter::Reporter;
use crate::raftkv::session_request::Payload as WorkerMessage;
use crate::raftkv::session_response::Payload as ManagerMessage;
use crate::raftkv::worker_service_client::WorkerServiceClient;
use crate::raftkv::{OpenSession, SessionRequest, SessionResponse, WorkerHeartbeat, WorkerReport};
use crate::worker_messages;

/// The minimum timeout for connecting. Other endpoints are tried in the meantime.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a received message, in bytes.
const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct SessionConnection {
    pub(super) channel: Channel,
    pub(super) outgoing: mpsc::Sender<SessionRequest>,
    pub(super) incoming: Streaming<SessionResponse>,
    pub(super) endpoint: String,
    pub(super) opened: Instant,
    pub(super) beat_at: Instant,
    /// When the worker began to wait for a response, unless a message has arrived since.
    pub(super) asked: Option<Instant>,
    /// When each request that still awaits a `beat` was sent, oldest first.
    pub(super) unanswered: VecDeque<Instant>,
    /// Set if this session lasts only until another session is open. The manager still receives
    /// heartbeats until then.
    pub(super) leaving: Option<Leaving>,
    /// Whether a whole update has arrived.
    pub(super) has_updated: bool,
    pub(super) unacknowledged: Option<SentReport>,
    /// The problem that the manager has last been told about.
    pub(super) problem: String,
    pub(super) has_sent_close: bool,
}

impl SessionConnection {
    /// When the worker looks for another session, unless the manager has responded by then. `None`
    /// if the worker expects no response, or is leaving already.
    pub(super) fn response_deadline(&self, timeout: Duration) -> Option<Instant> {
        let asked = self.asked?;
        self.leaving.is_none().then(|| asked + timeout)
    }

    /// Sends a heartbeat, and schedules the next one after `interval`. Returns whether the session
    /// is intact.
    pub(super) fn send_heartbeat(&mut self, interval: Duration) -> bool {
        self.beat_at = Instant::now() + interval;
        // The wait counts from the first heartbeat without a response.
        self.asked.get_or_insert_with(Instant::now);
        self.unanswered.push_back(Instant::now());

        self.send(WorkerMessage::Heartbeat(WorkerHeartbeat {}))
    }

    /// Sends a message. Returns whether the session is intact.
    pub(super) fn send(&self, payload: WorkerMessage) -> bool {
        self.outgoing.try_send(SessionRequest { payload: Some(payload) }).is_ok()
    }
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Leaving {
    /// The manager is late, but the worker stays if it responds. If the manager is merely
    /// overloaded, opening new sessions would add to the load.
    UnlessItResponds,
    Permanently,
}

#[derive(Debug)]
pub(super) struct SentReport {
    pub(super) number: u64,
    pub(super) statuses: Vec<TaskReport>,
}

/// Everything that a request for a session needs.
pub(super) struct SessionAttempt {
    pub(super) tls: Arc<ClientConfig>,
    pub(super) endpoints: Vec<String>,
    pub(super) open: OpenSession,
    pub(super) response_timeout: Duration,
    /// How long to wait before also trying the next endpoint. This must leave enough time for that
    /// endpoint to respond before the session expires.
    pub(super) next_delay: Duration,
}

#[derive(Debug)]
pub(super) struct OpenFailure {
    /// The endpoint that has accepted the connection, if any.
    pub(super) endpoint: Option<String>,
    pub(super) why: String,
    pub(super) cause: FailureCause,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum FailureCause {
    Unreachable,
    /// The handshake failed, or the manager closed the connection right afterwards. With TLS 1.3,
    /// that is all that a client sees when its certificate is rejected.
    Refused,
    /// The manager has accepted the connection, but has not responded in time.
    Late,
}

impl SessionAttempt {
    /// Opens a session at the first endpoint that accepts a connection. Returns it with its first
    /// message.
    pub(super) async fn send(self) -> Result<(SessionConnection, ManagerMessage), OpenFailure> {
        let Self { tls, endpoints, open, response_timeout, next_delay } = &self;
        let time = CONNECT_TIMEOUT.max(*next_delay * 4);
        let connect_to = |index: usize| async move {
            let endpoint = &endpoints[index];
            Ok((endpoint.clone(), connect(endpoint, tls.clone(), TLS_NAME, time).await?))
        };

        // Open a session on only one of the connections, because a second session would replace the
        // first.
        let connected = connect_first(endpoints.len(), *next_delay, connect_to).await;
        let (endpoint, channel) = connected.map_err(|errors: Vec<ConnectError>| {
            let is_refused = errors.iter().any(|error| error.rejection.is_some());
            let cause = if is_refused { FailureCause::Refused } else { FailureCause::Unreachable };
            OpenFailure { endpoint: None, why: ConnectError::describe(&errors), cause }
        })?;

        let (outgoing, receiver) = mpsc::channel(16);
        let problem = open
            .description
            .as_ref()
            .map(|description| description.problem.clone())
            .unwrap_or_default();
        let open = SessionRequest { payload: Some(WorkerMessage::Open(open.clone())) };
        outgoing.try_send(open).expect("space for the first message");
        let sent = Instant::now();

        let response = async {
            let mut stub = WorkerServiceClient::new(channel.clone())
                .max_decoding_message_size(MAX_MESSAGE_BYTES);
            let mut incoming = stub.session(ReceiverStream::new(receiver)).await?.into_inner();
            let first = incoming.message().await?.and_then(|message| message.payload);
            Ok::<_, Status>((
                incoming,
                first.ok_or_else(|| Status::unavailable("the stream has ended"))?,
            ))
        };

        let failure = |why: &str, cause| OpenFailure {
            endpoint: Some(endpoint.clone()),
            why: why.into(),
            cause,
        };
        let (incoming, first) = timeout(*response_timeout, response)
            .await
            .map_err(|_| failure("no response", FailureCause::Late))?
            .map_err(|status| match std::error::Error::source(&status) {
                Some(_) => failure(status.message(), FailureCause::Refused),
                // This status came from the manager, so the manager has accepted the certificate.
                None => failure(status.message(), FailureCause::Unreachable),
            })?;

        let opened = Instant::now();
        let beat_at = opened + DEFAULT_HEARTBEAT;
        let connection = SessionConnection {
            channel,
            outgoing,
            incoming,
            endpoint,
            opened,
            beat_at,
            asked: None,
            unanswered: [sent].into(),
            leaving: None,
            has_updated: false,
            unacknowledged: None,
            problem,
            has_sent_close: false,
        };
        Ok((connection, first))
    }
}

/// Sends the waiting statuses. Returns whether the session is intact.
pub(super) fn send_reports(
    connection: &mut SessionConnection,
    reporter: &Reporter,
    number: &mut u64,
) -> bool {
    let mut waiting = reporter.0.statuses.lock();
    if waiting.is_empty() {
        return true;
    }

    let ids: Vec<String> = waiting.keys().take(MAX_STATUSES_PER_REPORT).cloned().collect();
    let statuses = Vec::from_iter(ids.iter().filter_map(|id| waiting.remove(id)));
    *number += 1;

    let sent = statuses.iter().cloned().map(worker_messages::status).collect();
    let report = WorkerReport { number: *number, statuses: sent };
    connection.unacknowledged = Some(SentReport { number: *number, statuses });
    connection.send(WorkerMessage::Report(report))
}
