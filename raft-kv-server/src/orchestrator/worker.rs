//! The sessions of workers over gRPC. A worker is identified only by its certificate. The errors
//! that it receives reveal nothing about other nodes or the cluster.

use std::time::Duration;

use futures_util::future::try_join;
use prost::Message;
use raft_kv::orchestration::session::{
    self, Dispatcher, SessionHandle, SessionOpening, SessionSettings, TOKEN_BYTES,
};
use raft_kv::orchestration::{self, Orchestrator, SystemClock};
use raft_kv::serving::limits::{
    MAX_STATUSES_PER_REPORT, MAX_WORKER_MESSAGE_BYTES, WORKER_UPDATE_BYTES,
};
use raft_kv::serving::{ClientCertificate, LogLimit, NextRound, RequestPermit, RoundResult};
use raft_kv::{Client, Error, NodeId, NotDone, Rejection, Role};
use raft_kv_grpc::raftkv::session_request::Payload as WorkerMessage;
use raft_kv_grpc::raftkv::session_response::Payload as ManagerMessage;
use raft_kv_grpc::raftkv::worker_service_server::{WorkerService, WorkerServiceServer};
use raft_kv_grpc::raftkv::{
    HeartbeatAck, OpenSession, ReportAck, SessionEndReason, SessionEnded, SessionRequest,
    SessionResponse, WorkerDescription, WorkerReport,
};
use raft_kv_grpc::worker_messages;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use crate::api::response_budget::{BudgetPermit, BudgetedService, ResponseBudget};
use crate::api::response_stream::ResponseStream;
use crate::api::{EtcdApi, RpcResult};

/// Maximum number of messages per second in a session. Further messages are delayed.
const MAX_MESSAGES_PER_SECOND: u32 = 100;
/// Number of messages that are buffered for a worker.
const QUEUED_MESSAGES: usize = 2;
/// Timeout for the first message of a worker.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a worker to read a message.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

type Sessions = Dispatcher<Client, SystemClock>;
type MessageSender = mpsc::Sender<(Result<SessionResponse, Status>, BudgetPermit)>;

/// The Worker service of a member.
#[derive(Clone, Debug)]
pub struct WorkerApi {
    etcd: EtcdApi,
    dispatcher: Sessions,
    /// The budget for updates that are being sent. It is separate, so that slow workers cannot
    /// delay other clients.
    budget: ResponseBudget,
}

impl WorkerApi {
    /// The service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi, settings: SessionSettings) -> Self {
        let orchestrator = Orchestrator::new(etcd.own_client().client(), SystemClock);
        let updates = etcd.own_client().memory_pool().worker_updates.clone();
        let budget = ResponseBudget::new(updates.clone(), updates);
        Self { etcd, dispatcher: Dispatcher::new(orchestrator, settings), budget }
    }

    /// The budget for the updates that are being sent to workers.
    pub(crate) fn budget(&self) -> &ResponseBudget {
        &self.budget
    }

    /// Runs one round of the background task that wakes sessions when their data changes.
    pub(crate) async fn notify_sessions(&self) -> RoundResult {
        Ok(NextRound::when(self.dispatcher.watch().await?))
    }

    /// Runs one round of the background task that records heartbeats, and notices workers that have
    /// gone silent.
    pub(crate) async fn track_heartbeats(&self) -> RoundResult {
        let dispatcher = self.dispatcher.clone();
        Ok(NextRound::when(async move { dispatcher.track_heartbeats().await.map(drop) }))
    }

    /// The gRPC server of the service.
    pub fn server(self) -> BudgetedService<WorkerServiceServer<Self>> {
        BudgetedService(
            WorkerServiceServer::new(self).max_decoding_message_size(MAX_WORKER_MESSAGE_BYTES),
        )
    }
}

/// The error for a caller that is not a worker, and for any other request from a worker. It is
/// always the same, so that it reveals nothing.
pub fn permission_denied() -> Status {
    Status::permission_denied("not permitted with this certificate")
}

#[tonic::async_trait]
impl WorkerService for WorkerApi {
    type SessionStream = ResponseStream<SessionResponse>;

    async fn session(
        &self,
        request: Request<Streaming<SessionRequest>>,
    ) -> RpcResult<Self::SessionStream> {
        let certificate = request.extensions().get::<ClientCertificate>();
        let certificate = certificate.filter(|shown| shown.identity().role == Role::Worker);
        let certificate = certificate.cloned().ok_or_else(permission_denied)?;
        let node = certificate.identity().node;

        let (messages, stream) = mpsc::channel(QUEUED_MESSAGES);
        let service = Self { budget: self.budget.for_caller(Some(node)), ..self.clone() };
        let response = service.budget.respond_with(ReceiverStream::new(stream));
        RequestPermit::current().spawn(serve(service, certificate, request.into_inner(), messages));
        Ok(response)
    }
}

/// Serves a session until it ends, and sends the reason to the worker.
async fn serve(
    service: WorkerApi,
    certificate: ClientCertificate,
    requests: Streaming<SessionRequest>,
    messages: MessageSender,
) {
    let retry = Err(SessionEnd::Why(SessionEndReason::Retry));
    let result = if service.etcd.has_leader() {
        tokio::select! {
            ended = run_session(&service, &certificate, requests, &messages) => ended,
            _ = service.etcd.own_client().lagging() => retry,
            // Stop as soon as the worker disconnects. A session that is still being opened must not
            // replace the worker's next session.
            () = messages.closed() => Ok(()),
        }
    } else {
        retry
    };

    let why = match result {
        Ok(()) => return,
        Err(SessionEnd::Why(why)) => why,
        Err(SessionEnd::Failed(error)) => {
            log_failure(certificate.identity().node, &error);
            worker_messages::why(&error)
        }
    };

    let end_message = ManagerMessage::Ended(SessionEnded { reason: why.into() });
    // Do not wait for a worker that does not read.
    let _ = messages
        .try_send((Ok(SessionResponse { payload: Some(end_message) }), BudgetPermit::default()));
}

/// Logs why a session could not be opened or continued, because the worker is not told the error.
fn log_failure(node: NodeId, error: &Error) {
    static FAILED: LogLimit = LogLimit::new();
    if matches!(error, Error::Rejected(Rejection::SessionReplaced)) {
        tracing::debug!(%node, "a worker has opened a newer session");
    } else if let Some(omitted) = FAILED.admit() {
        // Log the error as a string, which is escaped, because it can quote the worker.
        tracing::warn!(%node, error = error.to_string(), omitted, "the session of a worker failed");
    }
}

enum SessionEnd {
    Why(SessionEndReason),
    Failed(Error),
}

impl From<Error> for SessionEnd {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// A message could not be read. A slow network or a busy member is not the worker's fault.
impl From<Status> for SessionEnd {
    fn from(status: Status) -> Self {
        Self::Why(match status.code() {
            Code::DeadlineExceeded | Code::Unavailable => SessionEndReason::Retry,
            _ => SessionEndReason::ProtocolError,
        })
    }
}

/// Returns `Ok` if the worker has disconnected.
async fn run_session(
    WorkerApi { etcd, dispatcher, budget }: &WorkerApi,
    certificate: &ClientCertificate,
    mut requests: Streaming<SessionRequest>,
    messages: &MessageSender,
) -> Result<(), SessionEnd> {
    let protocol_error = || SessionEnd::Why(SessionEndReason::ProtocolError);
    let open = match timeout(OPEN_TIMEOUT, requests.message()).await {
        Ok(Ok(Some(SessionRequest { payload: Some(WorkerMessage::Open(open)) }))) => open,
        Ok(Err(status)) => return Err(status.into()),
        Ok(_) => return Err(protocol_error()),
        Err(_) => return Err(SessionEnd::Why(SessionEndReason::HeartbeatTimeout)),
    };

    let OpenSession { resume, description, claims, instance } = open;
    let node = certificate.identity().node;
    // A worker must not choose its own name. Otherwise, an operator who removes it by name might
    // remove another node.
    let name = etcd.own_client().node_name(node)?;
    let opening = SessionOpening::new(node, "")
        .key(certificate.key().ok_or_else(protocol_error)?)
        .description(to_description(&name, description.unwrap_or_default()))
        .instance(instance)
        .address(certificate.remote_addr().map(|address| address.to_string()).unwrap_or_default())
        // An invalid token is treated like no token.
        .resume(Some(resume).filter(|token| token.len() == TOKEN_BYTES));

    if Box::pin(dispatcher.awaits_claims(node)).await? {
        let claims = claims.ok_or(SessionEnd::Why(SessionEndReason::Restored))?;
        let claims = worker_messages::to_claims(claims).ok_or_else(protocol_error)?;
        Box::pin(dispatcher.accept_claims(&opening, claims)).await?;
    } else {
        // Drop the claims now, or they would stay in memory for the whole session.
        drop(claims);
    }

    // Rare operations are boxed, so that idle sessions need no memory for them.
    let session = Box::pin(dispatcher.open(opening)).await?;
    let handle = session.handle();
    let settings = handle.settings();
    let beat = settings.next_heartbeat(u64::from(node.0 as u32));
    if !send(messages, beat_of(&handle, beat)).await {
        return Ok(());
    }

    let (reports, received) = mpsc::channel(1);
    let requests = answer_requests(&handle, &name, &settings, requests, reports, messages);

    // Poll all of these continuously. A future that is not polled could hold a turn that another is
    // waiting for.
    tokio::select! {
        ended = send_updates(session, budget, messages) => ended,
        ended = try_join(requests, store_reports(&handle, received, messages)) => ended.map(drop),
        // This member may be partitioned, and would then learn of no changes. An ordinary election
        // finishes sooner, and so does not make workers reconnect.
        () = etcd.leaderless(settings.heartbeat) => {
            Err(SessionEnd::Why(SessionEndReason::Retry))
        }
    }
}

fn to_description(name: &str, message: WorkerDescription) -> orchestration::WorkerDescription {
    orchestration::WorkerDescription::new(name, message.description).problem(message.problem)
}

async fn send_updates(
    mut session: session::WorkerSession<Client, SystemClock>,
    budget: &ResponseBudget,
    messages: &MessageSender,
) -> Result<(), SessionEnd> {
    loop {
        let (update, held) = session.next_with(|| budget.take(WORKER_UPDATE_BYTES)).await?;
        let update = worker_messages::update(update);
        let permit = budget.shrink(held, update.encoded_len());

        if !send_with(messages, ManagerMessage::Update(update), permit).await {
            return Ok(());
        }
    }
}

/// Stores a worker's reports. This runs separately from the heartbeats, so a backlog of reports
/// neither adds load nor causes the session to expire.
async fn store_reports(
    handle: &SessionHandle<Client, SystemClock>,
    mut reports: mpsc::Receiver<WorkerReport>,
    messages: &MessageSender,
) -> Result<(), SessionEnd> {
    while let Some(report) = reports.recv().await {
        if !send(messages, Box::pin(reported(handle, report)).await?).await {
            return Err(SessionEnd::Why(SessionEndReason::Retry));
        }
    }
    Ok(())
}

async fn answer_requests(
    handle: &SessionHandle<Client, SystemClock>,
    name: &str,
    settings: &SessionSettings,
    mut requests: Streaming<SessionRequest>,
    reports: mpsc::Sender<WorkerReport>,
    messages: &MessageSender,
) -> Result<(), SessionEnd> {
    let mut rate = MessageRate::new();
    loop {
        let silent = |_| SessionEnd::Why(SessionEndReason::HeartbeatTimeout);
        let message = timeout(settings.ttl(), requests.message()).await.map_err(silent)?;
        let Some(SessionRequest { payload }) = message? else { return Ok(()) };
        rate.wait_for_next_message().await;

        let response = match payload {
            Some(WorkerMessage::Heartbeat(_)) => {
                Box::pin(renewed(handle, settings.heartbeat)).await?
            }
            // Reject an oversized report immediately, so that it does not wait in memory.
            Some(WorkerMessage::Report(report))
                if report.statuses.len() > MAX_STATUSES_PER_REPORT =>
            {
                let why = format!("it has more than {MAX_STATUSES_PER_REPORT} statuses");
                return Err(SessionEnd::Failed(Rejection::invalid("report", why).into()));
            }
            Some(WorkerMessage::Report(report)) => tokio::select! {
                biased;
                _ = reports.send(report) => continue,
                ended = Box::pin(keep_beating(handle, settings.heartbeat, messages)) => return ended,
            },
            Some(WorkerMessage::Describe(description)) => {
                Box::pin(handle.describe(to_description(name, description))).await?;
                continue;
            }
            Some(WorkerMessage::Close(_)) => {
                Box::pin(handle.close()).await?;
                return Err(SessionEnd::Why(SessionEndReason::Closed));
            }
            Some(WorkerMessage::Open(_)) | None => {
                return Err(SessionEnd::Why(SessionEndReason::ProtocolError));
            }
        };
        if !send(messages, response).await {
            return Ok(());
        }
    }
}

/// Records a heartbeat. This has a timeout, because this member may need a leader from which it
/// receives messages, but which it cannot reach.
async fn renewed(
    handle: &SessionHandle<Client, SystemClock>,
    limit: Duration,
) -> Result<ManagerMessage, Error> {
    timeout(limit, handle.heartbeat())
        .await
        .unwrap_or(Err(Error::NotDone(NotDone::Deadline)))
        .map(|beat| beat_of(handle, beat))
}

/// Keeps acknowledging heartbeats while the worker's own heartbeats are stuck behind delayed
/// reports. Otherwise, the worker would conclude that this member has hung.
async fn keep_beating(
    handle: &SessionHandle<Client, SystemClock>,
    interval: Duration,
    messages: &MessageSender,
) -> Result<(), SessionEnd> {
    loop {
        tokio::time::sleep(interval / 3).await;
        if !send(messages, renewed(handle, interval).await?).await {
            return Ok(());
        }
    }
}

fn beat_of(handle: &SessionHandle<Client, SystemClock>, beat: Duration) -> ManagerMessage {
    ManagerMessage::Beat(HeartbeatAck {
        interval_ms: u32::try_from(beat.as_millis()).unwrap_or(u32::MAX),
        lost_after_ms: u64::try_from(handle.lost_after().as_millis()).unwrap_or(u64::MAX),
    })
}

async fn reported(
    handle: &SessionHandle<Client, SystemClock>,
    report: WorkerReport,
) -> Result<ManagerMessage, SessionEnd> {
    let WorkerReport { number, statuses } = report;

    let statuses: Option<Vec<_>> = statuses.into_iter().map(worker_messages::to_status).collect();
    let statuses = statuses.ok_or(SessionEnd::Why(SessionEndReason::ProtocolError))?;

    let reported = handle.report(statuses).await?;
    let reported =
        reported.into_iter().map(|report| worker_messages::reported(report).into()).collect();
    Ok(ManagerMessage::Acknowledged(ReportAck { number, results: reported }))
}

/// Sends a message. Returns false if the worker has disconnected or does not read.
async fn send(messages: &MessageSender, payload: ManagerMessage) -> bool {
    send_with(messages, payload, BudgetPermit::default()).await
}

/// Like [`send`], for a message that holds budget.
async fn send_with(messages: &MessageSender, payload: ManagerMessage, held: BudgetPermit) -> bool {
    let message = Ok(SessionResponse { payload: Some(payload) });
    timeout(READ_TIMEOUT, messages.send((message, held))).await.is_ok_and(|sent| sent.is_ok())
}

/// Limits the message rate of a worker.
struct MessageRate {
    second: Instant,
    count: u32,
}

impl MessageRate {
    fn new() -> Self {
        Self { second: Instant::now(), count: 0 }
    }

    /// Waits until the next second if the limit is reached.
    async fn wait_for_next_message(&mut self) {
        self.count += 1;
        let end = self.second + Duration::from_secs(1);
        if self.count > MAX_MESSAGES_PER_SECOND {
            sleep_until(end).await;
        }
        if Instant::now() >= end {
            *self = Self::new();
        }
    }
}
