//! The client for worker sessions. It connects to one of the given endpoints, receives the tasks of
//! its node, sends heartbeats, and repeats its reports until they are acknowledged. After a
//! reconnect it resumes with the token of its last state.
//!
//! Each worker orders the endpoints differently, and returns to its first endpoint when that
//! becomes available again. This keeps a fleet's sessions spread across the managers. A worker
//! keeps its current session until the new session is open.
//!
//! An update is applied only to the state that it was computed for.

mod connect;
mod reporter;
mod session_connection;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_orchestration::limits::{
    DEFAULT_HEARTBEAT, MANAGER_TIMEOUT_PERCENT, MAX_CLAIMS, MAX_DESCRIPTION_BYTES,
    MAX_PROBLEM_BYTES, MAX_RECONNECT_PAUSE_PERCENT,
};
use raft_kv_orchestration::session::{AssignedTask, RequiredObject, SessionUpdate};
use raft_kv_orchestration::{Claim, ObjectKey, TaskReport, TaskState, TaskStatus, mutation};
use raft_kv_pki::Credentials;
use raft_kv_pki::tls::manager_tls_config;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::Rejection;
use rand::seq::SliceRandom;
use rustls::ClientConfig;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::transport::Channel;

pub use self::connect::{ConnectError, channel, connect, connect_with_pings};
pub use self::reporter::Reporter;
use self::session_connection::{
    FailureCause, Leaving, OpenFailure, SessionAttempt, SessionConnection, send_reports,
};
use crate::raftkv::session_request::Payload as WorkerMessage;
use crate::raftkv::session_response::Payload as ManagerMessage;
use crate::raftkv::{
    CloseSession, OpenSession, SessionEndReason, SessionResponse, WorkerDescription,
};
pub use crate::started_tasks::Changes;
use crate::started_tasks::StartedTasks;
use crate::worker_messages;

/// Initial pause before the next endpoint is tried. It doubles up to
/// [`MAX_RECONNECT_PAUSE_PERCENT`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// If several managers in a row respond late, the cause is probably the network or the load. The
/// response timeout then doubles, up to this factor.
const MAX_SLOWNESS: u32 = 8;
/// After this many heartbeat intervals at another endpoint, the worker tries its first one again.
const RETURN_INTERVALS: std::ops::Range<f64> = 5.0..15.0;
/// If this many consecutive sessions are taken over immediately, another worker must have the same
/// certificate and instance. A single takeover proves nothing, because a slow manager may have
/// carried out one of this worker's earlier requests late.
const MAX_TAKEN_SESSIONS: u32 = 5;
/// After this many refusals, the certificate is assumed to be the cause. Fewer are not enough,
/// because a manager that is stopping or full also refuses connections.
const MIN_REFUSALS: u32 = 3;

/// The longest pause between two attempts to open a session, for this heartbeat interval.
fn longest_pause(heartbeat: Duration) -> Duration {
    heartbeat * MAX_RECONNECT_PAUSE_PERCENT / 100
}

/// The client for the session of a worker. All work happens while [`next`](Self::next) is polled.
#[derive(Debug)]
pub struct WorkerClient {
    tls: Arc<ClientConfig>,
    /// The endpoints, in order of preference.
    endpoints: Vec<String>,
    /// The endpoint that failed most recently. The next session is opened at the endpoint after it.
    failed: Option<String>,
    backoff: Backoff,
    /// The heartbeat interval that a manager most recently requested.
    beat: Duration,
    /// The factor by which the response timeout is currently multiplied.
    slowness: u32,
    /// The number of consecutive sessions that were taken over within one heartbeat interval.
    taken: u32,
    /// The number of refused attempts since the last session.
    refusals: u32,
    /// Whether a failed attempt has been logged since the last session.
    has_warned: bool,
    /// Whether a restored cluster has asked for the started tasks.
    must_claim: bool,
    description: WorkerDescription,
    /// See [`set_instance`](Self::set_instance).
    instance: u64,
    /// Whether this process has ever had a session.
    had_session: bool,
    /// Whether the session is to be closed once all reports are stored.
    is_closing: bool,
    /// Identifies the state that this worker has received, so that a new session can resume from
    /// it.
    token: Bytes,
    tasks: BTreeMap<String, AssignedTask>,
    objects: BTreeMap<ObjectKey, RequiredObject>,
    /// The changes that the caller has not taken yet.
    changes: Changes,
    /// Whether `changes` ends with a complete update, and the session has not been lost since.
    has_news: bool,
    /// Whether the session was lost, and the caller does not know yet.
    is_lost: bool,
    reporter: Reporter,
    connection: Option<SessionConnection>,
    link: watch::Sender<Link>,
    /// The request for a session that is in progress, if any. It survives the cancellation of
    /// `next`.
    opening: JoinSet<Result<(SessionConnection, ManagerMessage), OpenFailure>>,
    /// When the pause before that request ends.
    sends_at: Instant,
    /// When to try the first endpoint again, if the session is at another endpoint.
    return_at: Instant,
    /// When the session will be lost, unless a manager acknowledges a later heartbeat. `None` if
    /// there is no session to lose.
    lost_at: Option<Instant>,
    /// The number of the last report that was sent.
    number: u64,
}

/// A worker's connection to its manager.
#[derive(Clone, Debug)]
pub enum Link {
    /// There is no connection.
    Missing,
    /// There is no connection, and attempts fail in a way that suggests a problem with the
    /// certificate.
    Refused,
    /// The session's connection, which other calls can share.
    Open(Channel),
}

/// Why a worker must not open another session.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Ended {
    /// Another worker with the same certificate keeps taking the session, and the managers cannot
    /// tell the two apart. This happens if a running virtual machine is cloned.
    #[error(
        "another worker opened a session with the certificate of this node; one of them must join \
         again"
    )]
    Taken,
    /// The managers rejected a message of this worker.
    #[error(
        "the managers rejected a message of this worker; check that the versions are compatible"
    )]
    Mistake,
    /// This worker has closed its session.
    #[error("this worker has closed its session")]
    Closed,
}

async fn sleep_until_or_never(deadline: Option<Instant>) {
    match deadline {
        // The timer of a deadline that has passed may not have fired yet.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Waits for the result of the request for a session. Without a request, it never returns.
async fn next_opened<T: 'static>(requests: &mut JoinSet<T>) -> T {
    match requests.join_next().await {
        Some(Ok(result)) => result,
        Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // There is no request, or the runtime shuts down.
        _ => std::future::pending().await,
    }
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
    /// Fails if `endpoints` is empty, the description exceeds [`MAX_DESCRIPTION_BYTES`], or the
    /// credentials are invalid.
    pub fn new(
        mut endpoints: Vec<String>,
        credentials: &Credentials,
        description: Bytes,
    ) -> Result<Self, Rejection> {
        if endpoints.is_empty() {
            return Err(Rejection::invalid("endpoints", "the list is empty"));
        }
        if description.len() > MAX_DESCRIPTION_BYTES {
            let why = format!("it has more than {MAX_DESCRIPTION_BYTES} bytes; shorten it");
            return Err(Rejection::invalid("description", why));
        }

        endpoints.shuffle(&mut rand::rng());
        Ok(Self {
            tls: manager_tls_config(credentials)?,
            failed: None,
            endpoints,
            backoff: Backoff::new(FIRST_PAUSE, longest_pause(DEFAULT_HEARTBEAT)),
            beat: DEFAULT_HEARTBEAT,
            slowness: 1,
            taken: 0,
            refusals: 0,
            has_warned: false,
            must_claim: false,
            description: WorkerDescription { description, problem: String::new() },
            instance: rand::random(),
            had_session: false,
            is_closing: false,
            token: Bytes::new(),
            tasks: BTreeMap::new(),
            objects: BTreeMap::new(),
            changes: Changes::default(),
            has_news: false,
            is_lost: false,
            reporter: Reporter::default(),
            connection: None,
            link: watch::Sender::new(Link::Missing),
            opening: JoinSet::new(),
            sends_at: Instant::now(),
            return_at: Instant::now(),
            lost_at: None,
            number: 0,
        })
    }

    /// The tasks of this node by ID.
    pub fn tasks(&self) -> &BTreeMap<String, AssignedTask> {
        &self.tasks
    }

    /// The tasks that this worker has started, and that have not been removed since. Persist this
    /// list before you [start](Changes::start) any task.
    pub fn started(&self) -> Vec<Claim> {
        self.reporter.0.started.lock().claims()
    }

    /// Takes over the tasks that an earlier process [started](Self::started). Call this before
    /// [`next`](Self::next). If any of them may still be running, that process's session counts as
    /// [lost](Changes::lost) unless a manager responds within [`DEFAULT_HEARTBEAT`].
    pub fn inherit(&mut self, started: Vec<Claim>) {
        let may_run = started.iter().any(|task| !task.state.is_final());
        self.lost_at = may_run.then(|| Instant::now() + DEFAULT_HEARTBEAT);
        *self.reporter.0.started.lock() = StartedTasks::inherit(started);
    }

    /// Whether the task with this ID in [`tasks`](Self::tasks) is still the same task that the last
    /// [changes](Self::next) referred to.
    pub fn is_unchanged(&self, id: &str) -> bool {
        self.tasks.get(id).is_some_and(|task| self.reporter.0.started.lock().knows(task))
    }

    /// Replaces the random number that managers use to tell this process apart from others with the
    /// same certificate. If a process is certain that its predecessor has exited, it can reuse the
    /// predecessor's number, and then need not wait for the old session to time out.
    pub fn set_instance(&mut self, instance: u64) {
        self.instance = instance;
    }

    /// Tells the managers why this worker cannot run tasks. An empty `problem` means that it can.
    /// The managers learn of this before any status that is reported later.
    pub fn set_problem(&mut self, problem: &str) {
        // The managers keep no more than this.
        self.description.problem = problem.chars().take(MAX_PROBLEM_BYTES).collect();
    }

    /// Shuts the worker down. It stops accepting tasks, sends its remaining reports, and closes the
    /// session. This waits indefinitely if no manager responds.
    pub async fn close(&mut self) {
        self.set_problem("it is shutting down");
        self.is_closing = true;

        // Reject the tasks that have not started. Otherwise, they would wait until this worker is
        // marked as down.
        let is_waiting = |task: &&AssignedTask| {
            task.desired == TaskState::Running
                && task.reported < TaskState::Starting
                && !self.reporter.0.started.lock().contains(&task.id)
        };
        let status = TaskStatus::from(TaskState::Rejected).error("its worker has shut down");
        for task in self.tasks.values().filter(is_waiting) {
            let (id, created) = (task.id.clone(), Some(task.created));
            let report = TaskReport { id: id.clone(), created, status: status.clone() };
            self.reporter.0.statuses.lock().insert(id, report);
        }

        self.keep_alive().await;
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
        self.connection.as_ref().map(|connection| connection.endpoint.as_str())
    }

    /// Returns a channel that reports the state of the connection. While connections are being
    /// refused, it also fires after each attempt.
    pub fn link(&self) -> watch::Receiver<Link> {
        self.link.subscribe()
    }

    /// Replaces the endpoints. They are preferred in this order. An empty list is ignored.
    pub fn set_endpoints(&mut self, endpoints: Vec<String>) {
        if !endpoints.is_empty() {
            self.endpoints = endpoints;
        }
    }

    /// Replaces the certificate and reconnects.
    ///
    /// # Errors
    /// Fails if the credentials are invalid.
    pub fn renew(&mut self, credentials: &Credentials) -> Result<(), Rejection> {
        self.tls = manager_tls_config(credentials)?;
        self.leave(Leaving::Permanently);
        Ok(())
    }

    /// Begins to look for another session. Any request in progress is cancelled, because it may use
    /// the old certificate, or be waiting for a hung manager.
    fn leave(&mut self, leaving: Leaving) {
        self.opening = JoinSet::new();
        if let Some(connection) = &mut self.connection {
            connection.leaving = Some(leaving);
        }
    }

    fn has_lasting_session(&self) -> bool {
        self.connection.as_ref().is_some_and(|connection| connection.leaving.is_none())
    }

    /// Waits until tasks or objects change, or the session is [lost](Changes::lost). It reconnects
    /// as often as necessary. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`Ended`] if the worker must not try again.
    pub async fn next(&mut self) -> Result<Changes, Ended> {
        loop {
            if std::mem::take(&mut self.is_lost) {
                return Ok(Changes { lost: true, ..Changes::default() });
            }
            if std::mem::take(&mut self.has_news) || self.has_released_task() {
                return Ok(self.take_changes());
            }
            self.step().await?;
        }
    }

    /// Keeps the session alive while the caller is busy with earlier changes. The next call to
    /// [`next`](Self::next) returns whatever has happened in the meantime. Dropping the future
    /// loses nothing.
    pub async fn keep_alive(&mut self) -> Ended {
        loop {
            if let Err(ended) = self.step().await {
                return ended;
            }
        }
    }

    /// Waits for one event, and processes it.
    async fn step(&mut self) -> Result<(), Ended> {
        self.request_session();
        let lost_at = self.lost_at;
        let event = tokio::select! {
            // Check the deadline first: if this process was suspended, the messages that are
            // waiting for it are outdated.
            biased;
            () = sleep_until_or_never(lost_at) => self.lose_session(),
            event = self.next_event() => event,
        };

        match event {
            SessionEvent::Nothing => {}
            SessionEvent::Changed => self.has_news = true,
            SessionEvent::Disconnected => {
                if self.has_lasting_session() {
                    self.failed = self.endpoint().map(str::to_owned);
                    // If the manager has died, all of its workers reach this point together, so
                    // spread out their reconnects.
                    if self
                        .connection
                        .as_ref()
                        .is_some_and(|connection| connection.opened.elapsed() > self.beat)
                    {
                        self.restart_backoff(longest_pause(self.beat));
                    }
                    self.leave(Leaving::Permanently);
                }
                self.disconnect();
            }
            SessionEvent::Ended(ended) => {
                self.disconnect();
                return Err(ended);
            }
        }
        Ok(())
    }

    /// Whether a task that was held back is due, and the state that it belongs to is current.
    fn has_released_task(&self) -> bool {
        let is_current = self.connection.as_ref().is_some_and(|connection| connection.has_updated)
            && self.changes == Changes::default();
        is_current && self.reporter.0.started.lock().has_released()
    }

    fn take_changes(&mut self) -> Changes {
        let mut changes = std::mem::take(&mut self.changes);
        let unwanted = self.reporter.0.started.lock().decide(&mut changes, &self.tasks);
        for id in unwanted {
            self.reporter.report(id, TaskState::Shutdown);
        }
        changes
    }

    /// Drops all connections, so that the next update that arrives is a recent one.
    fn lose_session(&mut self) -> SessionEvent {
        self.lost_at = None;
        self.is_lost = true;
        self.has_news = false;
        self.opening = JoinSet::new();
        self.disconnect();
        SessionEvent::Nothing
    }

    /// Requests a session if there is none, or if it is time to return to the first endpoint.
    fn request_session(&mut self) {
        let stays = |current| current == self.endpoints[0] || Instant::now() < self.return_at;
        if !self.opening.is_empty()
            || (self.has_lasting_session() && self.endpoint().is_some_and(stays))
        {
            return;
        }

        let mut endpoints = self.endpoints.clone();
        let pause = if self.has_lasting_session() {
            endpoints.truncate(1);
            FIRST_PAUSE
        } else {
            let failed =
                endpoints.iter().position(|endpoint| Some(endpoint) == self.failed.as_ref());
            endpoints.rotate_left(failed.map_or(0, |index| index + 1));
            self.backoff.next_pause()
        };

        let claims = || worker_messages::claims(self.started().into_iter().take(MAX_CLAIMS));
        let open = OpenSession {
            resume: self.token.clone(),
            description: Some(self.description.clone()),
            claims: self.must_claim.then(claims),
            instance: self.instance,
        };

        let request = SessionAttempt {
            tls: self.tls.clone(),
            endpoints,
            open,
            response_timeout: self.response_timeout(),
            next_delay: self.response_timeout().min(self.beat) / 2,
        };

        self.sends_at = Instant::now() + pause;
        #[expect(clippy::disallowed_methods, reason = "`next` waits for the result")]
        self.opening.spawn(async move {
            sleep(pause).await;
            request.send().await
        });
    }

    /// Restarts the backoff with the pause `first`. The longest pause depends on the heartbeat
    /// interval, which the managers can change.
    fn restart_backoff(&mut self, first: Duration) {
        self.backoff = Backoff::new(first, longest_pause(self.beat));
    }

    fn response_timeout(&self) -> Duration {
        self.beat * self.slowness * MANAGER_TIMEOUT_PERCENT / 100
    }

    fn disconnect(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        self.link.send_replace(Link::Missing);

        let Some(report) = connection.unacknowledged else { return };
        let mut waiting = self.reporter.0.statuses.lock();
        for status in report.statuses {
            waiting.entry(status.id.clone()).or_insert(status);
        }
    }

    /// Handles the result of a request for a session.
    fn opened(
        &mut self,
        result: Result<(SessionConnection, ManagerMessage), OpenFailure>,
    ) -> SessionEvent {
        let mut event = SessionEvent::Nothing;
        match result {
            Ok((_, ManagerMessage::Ended(_))) | Err(_) if self.has_lasting_session() => {}
            // Do not share this connection, so that a clone of a worker cannot renew the worker's
            // certificate.
            Ok((_, ManagerMessage::Ended(ended))) if ended.reason() == SessionEndReason::InUse => {
                self.wait_for_other_process();
            }
            Ok((connection, first)) => {
                self.disconnect();
                self.link.send_replace(Link::Open(connection.channel.clone()));
                self.connection = Some(connection);
                self.refusals = 0;
                self.has_warned = false;
                self.failed = None;
                event = self.take(first);
            }
            Err(OpenFailure { endpoint, why, cause }) => {
                if self.connection.is_none() && !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(endpoint, why, "failed to open a session; retrying");
                } else {
                    tracing::debug!(endpoint, why, "failed to open a session");
                }
                self.failed = endpoint;
                match cause {
                    FailureCause::Late => self.slowness = (self.slowness * 2).min(MAX_SLOWNESS),
                    FailureCause::Refused => self.refusals = self.refusals.saturating_add(1),
                    FailureCause::Unreachable => {}
                }
                if self.refusals >= MIN_REFUSALS && self.connection.is_none() {
                    self.link.send_replace(Link::Refused);
                }
            }
        }

        self.return_at = Instant::now() + self.beat.mul_f64(rand::random_range(RETURN_INTERVALS));
        event
    }

    /// Handles the refusal of a session because another process has it.
    fn wait_for_other_process(&mut self) {
        if !std::mem::replace(&mut self.has_warned, true) {
            tracing::warn!(
                "another process has this worker's session; waiting until it has closed the \
                 session or missed its heartbeats"
            );
        }

        // The managers consider the worker ready, so they are not replacing the tasks that this
        // process inherited.
        if !self.had_session && self.lost_at.is_some() {
            self.lost_at = Some(Instant::now() + DEFAULT_HEARTBEAT);
        }
    }

    /// Waits for the next event of the session and processes it.
    async fn next_event(&mut self) -> SessionEvent {
        let response_timeout = self.response_timeout();
        let opening = next_opened(&mut self.opening);
        let Some(connection) = &mut self.connection else {
            let result = opening.await;
            return self.opened(result);
        };

        // Send a problem before any reports, so that the tasks that fail because of it are retried
        // on other workers.
        if connection.problem != self.description.problem {
            connection.problem.clone_from(&self.description.problem);
            if !connection.send(WorkerMessage::Describe(self.description.clone())) {
                return SessionEvent::Disconnected;
            }
        }

        // One report is in flight at a time.
        if connection.unacknowledged.is_none()
            && !send_reports(connection, &self.reporter, &mut self.number)
        {
            return SessionEvent::Disconnected;
        }

        let can_report = connection.unacknowledged.is_none();
        if self.is_closing && can_report && !connection.has_sent_close {
            connection.has_sent_close = true;
            if !connection.send(WorkerMessage::Close(CloseSession {})) {
                return SessionEvent::Disconnected;
            }
        }

        let deadline = connection.response_deadline(response_timeout);

        tokio::select! {
            // Check for messages before the deadline: if this process was suspended, the response
            // may already be waiting.
            biased;
            result = opening => self.opened(result),
            () = sleep_until(connection.beat_at) => {
                let is_sent = connection.send_heartbeat(self.beat);
                if is_sent { SessionEvent::Nothing } else { SessionEvent::Disconnected }
            }
            message = connection.incoming.message() => {
                connection.asked = None;
                match message {
                    Ok(Some(SessionResponse { payload: Some(payload) })) => self.take(payload),
                    Ok(Some(SessionResponse { payload: None })) => SessionEvent::Nothing,
                    Ok(None) | Err(_) => SessionEvent::Disconnected,
                }
            }
            // The next call sends the new statuses.
            () = self.reporter.0.more.notified(), if can_report => SessionEvent::Nothing,
            () = sleep_until_or_never(deadline) => {
                if !connection.has_updated {
                    // On a slow link, the response is queued behind a large update, and would be at
                    // any other manager too.
                    self.slowness = (self.slowness * 2).min(MAX_SLOWNESS);
                }
                if mutation::active(mutation::StayWithHungManager) {
                    self.endpoints = vec![connection.endpoint.clone()];
                }
                self.failed = Some(connection.endpoint.clone());
                self.restart_backoff(longest_pause(self.beat));
                self.leave(Leaving::UnlessItResponds);
                SessionEvent::Nothing
            }
        }
    }

    fn take(&mut self, message: ManagerMessage) -> SessionEvent {
        let Some(connection) = &mut self.connection else { return SessionEvent::Disconnected };
        match message {
            ManagerMessage::Beat(beat) => {
                // The manager has responded after all. Stay with it, unless a request for another
                // session has already been sent, which may have replaced this session.
                if connection.leaving == Some(Leaving::UnlessItResponds)
                    && Instant::now() < self.sends_at
                {
                    connection.leaving = None;
                    self.opening = JoinSet::new();
                    self.failed = None;
                }

                if let Some(sent) = connection.unanswered.pop_front() {
                    self.lost_at = sent.checked_add(Duration::from_millis(beat.lost_after_ms));
                }

                self.must_claim = false;
                self.had_session = true;
                if connection.opened.elapsed() >= self.beat {
                    self.taken = 0;
                }

                self.beat = Duration::from_millis(beat.interval_ms.max(1).into());
                connection.beat_at = connection.beat_at.min(Instant::now() + self.beat);
                SessionEvent::Nothing
            }
            ManagerMessage::Acknowledged(acknowledged) => {
                // A status must not be sent again, whether it was stored, was outdated, or was not
                // for this node.
                if connection
                    .unacknowledged
                    .as_ref()
                    .is_some_and(|report| report.number == acknowledged.number)
                {
                    connection.unacknowledged = None;
                }
                SessionEvent::Nothing
            }
            ManagerMessage::Ended(ended) => match ended.reason() {
                SessionEndReason::Replaced => {
                    self.taken += 1;
                    // Let any request in progress continue, because it is what took over the
                    // session.
                    self.disconnect();
                    if self.taken < MAX_TAKEN_SESSIONS {
                        SessionEvent::Nothing
                    } else {
                        SessionEvent::Ended(Ended::Taken)
                    }
                }
                SessionEndReason::ProtocolError => SessionEvent::Ended(Ended::Mistake),
                SessionEndReason::Restored => {
                    tracing::info!("the cluster was restored; naming this worker's tasks");
                    self.must_claim = true;
                    // Reconnect quickly, because scheduling is waiting for this worker.
                    self.disconnect();
                    self.restart_backoff(FIRST_PAUSE);
                    SessionEvent::Nothing
                }
                SessionEndReason::Closed => SessionEvent::Ended(Ended::Closed),
                SessionEndReason::Unspecified
                | SessionEndReason::Retry
                | SessionEndReason::HeartbeatTimeout
                | SessionEndReason::InUse => SessionEvent::Disconnected,
            },
            ManagerMessage::Update(update) => match worker_messages::to_update(update) {
                Some(update) => {
                    connection.has_updated |= !update.more;
                    self.apply(update)
                }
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
            self.has_news = false;
            return SessionEvent::Nothing;
        }

        self.restart_backoff(FIRST_PAUSE);
        self.slowness = 1;
        if news || self.changes != Changes::default() {
            SessionEvent::Changed
        } else {
            SessionEvent::Nothing
        }
    }
}
