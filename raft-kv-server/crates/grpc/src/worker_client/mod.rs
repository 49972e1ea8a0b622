//! The client for worker sessions. It connects to one of the given endpoints, receives the tasks of
//! its node, sends heartbeats, and repeats its reports until they are acknowledged. After a
//! reconnect it resumes with the token of its last state.
//!
//! Each worker has its own order of the endpoints, and returns to the first one when that serves
//! again. So the sessions of a fleet stay spread. It keeps its session until the new one is open.
//!
//! An update is only applied to the state for which it was made.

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
const PAUSE: Duration = Duration::from_millis(100);
/// If one manager after the other is late, the cause may be the network or the load. The time for a
/// response then doubles up to this factor.
const MAX_SLOWNESS: u32 = 8;
/// After this many heartbeat intervals at another endpoint, the worker tries its first one again.
const RETURN_INTERVALS: std::ops::Range<f64> = 5.0..15.0;
/// Another worker has the same certificate and instance if this many sessions in a row are taken at
/// once. A single one can be taken by an earlier request of this worker, which a slow manager has
/// carried out late.
const MAX_TAKEN_SESSIONS: u32 = 5;
/// The certificate is suspected after this many refusals. A manager that stops or is full causes
/// some, too.
const MIN_REFUSALS: u32 = 3;

/// The longest pause between two attempts to open a session, for this heartbeat interval.
fn longest_pause(heartbeat: Duration) -> Duration {
    heartbeat * MAX_RECONNECT_PAUSE_PERCENT / 100
}

/// The client for the session of a worker. All work happens while [`next`](Self::next) is polled.
#[derive(Debug)]
pub struct WorkerClient {
    tls: Arc<ClientConfig>,
    /// In the order of preference.
    endpoints: Vec<String>,
    /// The endpoint that has failed last. The next session is opened at the one after it.
    failed: Option<String>,
    backoff: Backoff,
    /// The last interval between heartbeats that a manager has asked for.
    beat: Duration,
    /// The factor of the time that a manager has to respond.
    slowness: u32,
    /// The number of sessions in a row that were taken within one heartbeat interval.
    taken: u32,
    /// The number of attempts since the last session that were refused.
    refusals: u32,
    /// Whether a failed attempt since the last session was logged.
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
    token: Bytes,
    tasks: BTreeMap<String, AssignedTask>,
    objects: BTreeMap<ObjectKey, RequiredObject>,
    changes: Changes,
    /// Whether they end with a whole update, and the session was not lost since.
    has_news: bool,
    /// Whether the session was lost, and the caller does not know yet.
    is_lost: bool,
    reporter: Reporter,
    connection: Option<SessionConnection>,
    link: watch::Sender<Link>,
    /// The request for a session that is in progress, if any. It outlives a cancelled call of
    /// `next`.
    opening: JoinSet<Result<(SessionConnection, ManagerMessage), OpenFailure>>,
    /// When the pause before that request ends.
    sends_at: Instant,
    /// When the first endpoint is tried again, if the session is at another one.
    return_at: Instant,
    /// When the session is lost, unless a manager responds to a later heartbeat. `None` if there
    /// is none to lose.
    lost_at: Option<Instant>,
    number: u64,
}

/// A worker's connection to its manager.
#[derive(Clone, Debug)]
pub enum Link {
    /// There is none.
    Missing,
    /// There is none, and attempts fail in a way that the certificate may cause.
    Refused,
    /// That of the session. Other calls can share it.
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
            backoff: Backoff::new(PAUSE, longest_pause(DEFAULT_HEARTBEAT)),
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

    /// The tasks that this worker has started, and that were not removed since. Store them before
    /// you [start](Changes::start) any.
    pub fn started(&self) -> Vec<Claim> {
        self.reporter.0.started.lock().claims()
    }

    /// Takes the tasks that an earlier process has [started](Self::started). Call it before
    /// [`next`](Self::next). If any may still run, the session of that process is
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

    /// Replaces the random number by which managers tell this process from others with the same
    /// certificate. A process that is certain that its predecessor has exited can use the same
    /// number, and then need not wait for that session to time out.
    pub fn set_instance(&mut self, instance: u64) {
        self.instance = instance;
    }

    /// Tells the managers why this worker cannot run tasks, or that it can if `problem` is empty.
    /// They learn of this before any status that is reported later.
    pub fn set_problem(&mut self, problem: &str) {
        // The managers keep no more than this.
        self.description.problem = problem.chars().take(MAX_PROBLEM_BYTES).collect();
    }

    /// Shuts the worker down: takes no more tasks, sends the remaining reports, and closes the
    /// session. This waits for as long as no manager responds.
    pub async fn close(&mut self) {
        self.set_problem("it is shutting down");
        self.is_closing = true;

        // Otherwise these tasks would wait until this worker is down.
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

    /// Follows the connection. It also changes with each further attempt while it is refused.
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
        self.leave(Leaving::ForGood);
        Ok(())
    }

    /// Looks for another session. A request in progress may have the old certificate, or wait for a
    /// manager that hangs.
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

    /// Keeps the session going while the caller is busy with earlier changes. The next call of
    /// [`next`](Self::next) returns what has happened. Dropping the future loses nothing.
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
            // After a pause of this process, the messages that wait for it are outdated.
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
                    // If the manager has died, all its workers are at this point.
                    if self.connection.as_ref().is_some_and(|it| it.opened.elapsed() > self.beat) {
                        self.restart_backoff(longest_pause(self.beat));
                    }
                    self.leave(Leaving::ForGood);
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

    /// Drops all connections, so that the next update is a recent one.
    fn lose_session(&mut self) -> SessionEvent {
        (self.lost_at, self.is_lost, self.has_news) = (None, true, false);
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
            PAUSE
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

    /// Lets the pauses between attempts grow from `first`. The longest pause depends on the
    /// heartbeat interval, which the managers can change.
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

    /// Takes the result of a request for a session.
    fn opened(
        &mut self,
        result: Result<(SessionConnection, ManagerMessage), OpenFailure>,
    ) -> SessionEvent {
        let mut event = SessionEvent::Nothing;
        match result {
            Ok((_, ManagerMessage::Ended(_))) | Err(_) if self.has_lasting_session() => {}
            // The connection is not shared, so that a copy of a worker does not renew its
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

        // The worker is ready, so the tasks that this process has inherited are not being replaced.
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

        // A problem goes first, so that the tasks that it makes fail are retried on other workers.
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
            // After a pause of this process, the response may be waiting.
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
                    // On a slow link, the response is behind a large update, at any manager.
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
                // A request that was sent may have ended this session already.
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
            ManagerMessage::Ended(ended) => match ended.reason() {
                SessionEndReason::Replaced => {
                    self.taken += 1;
                    // A request in progress goes on: it is what has taken the session.
                    self.disconnect();
                    match self.taken < MAX_TAKEN_SESSIONS {
                        true => SessionEvent::Nothing,
                        false => SessionEvent::Ended(Ended::Taken),
                    }
                }
                SessionEndReason::ProtocolError => SessionEvent::Ended(Ended::Mistake),
                SessionEndReason::Restored => {
                    tracing::info!("the cluster was restored; naming this worker's tasks");
                    self.must_claim = true;
                    // Scheduling waits for this worker.
                    self.disconnect();
                    self.restart_backoff(PAUSE);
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
        self.restart_backoff(PAUSE);
        self.slowness = 1;
        if news || self.changes != Changes::default() {
            SessionEvent::Changed
        } else {
            SessionEvent::Nothing
        }
    }
}
