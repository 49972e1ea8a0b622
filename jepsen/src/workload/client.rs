//! A test client: one process of the history with its own connection, which runs one operation at a
//! time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv::{Client, Error, PutRequest, Reply, Unknown};
use raft_kv_grpc::orchestration_messages::to_error;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::cluster::MemberDirectory;
use crate::history::{Event, Kind, Recorder};

/// Time limit of one operation.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause of a client that reached no member.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Pause before a member is asked again in a final check.
const AGAIN: Duration = Duration::from_millis(100);
/// See [`RunState::overtime`].
const OVERTIME: Duration = Duration::from_secs(30);

/// State shared by all clients of a run. Clones refer to the same run.
#[derive(Clone)]
pub struct RunState {
    /// How to reach the members.
    pub directory: MemberDirectory,
    /// The history.
    pub recorder: Recorder,
    /// Set when the clients must stop.
    pub over: Arc<AtomicBool>,
    /// The last revision of the run, which watchers have to reach; 0 until it is known.
    pub goal: Arc<AtomicI64>,
    /// The seed of every client's random choices, combined with the client's number.
    pub seed: u64,
    /// Maximum pause of a client between two operations.
    pub think: Duration,
    processes: Arc<AtomicI64>,
    /// For each watcher, the revision that it waits for.
    watchers: Arc<Mutex<BTreeMap<i64, i64>>>,
    /// Number of writes done through each member.
    beats: Arc<Mutex<Vec<u64>>>,
}

impl RunState {
    /// The state at the beginning of a run.
    pub fn new(directory: MemberDirectory, recorder: Recorder, seed: u64, think: Duration) -> Self {
        let beats = Arc::new(Mutex::new(vec![0; directory.len()]));
        let (over, goal, processes, watchers) = Default::default();
        Self { directory, recorder, over, goal, seed, think, processes, watchers, beats }
    }

    /// Whether the clients must stop.
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Relaxed)
    }

    /// Returns a function that says whether the clients' overtime is used up. Overtime lets clients
    /// complete what they have begun. It starts when they are told to stop, and has no faults.
    pub fn overtime(&self) -> impl FnMut() -> bool + use<> {
        let (state, mut since) = (self.clone(), None);
        move || state.is_over() && since.get_or_insert_with(Instant::now).elapsed() > OVERTIME
    }

    /// A new process number for the history.
    pub fn process(&self) -> i64 {
        self.processes.fetch_add(1, Ordering::Relaxed)
    }

    /// Records an operation that has already completed and whose timing does not matter, under a
    /// new process.
    pub fn record_done(&self, end: Event) {
        let process = self.process();
        self.recorder.record(Event { process, ..Event::new(end.f) });
        self.recorder.record(Event { process, kind: Kind::Ok, ..end });
    }

    /// Records that a watcher received everything before `next`.
    pub fn record_received(&self, watcher: i64, next: i64) {
        self.watchers.lock().insert(watcher, next);
    }

    /// The oldest revision that a watcher still needs. The history before it may be compacted.
    pub fn needed(&self) -> i64 {
        self.watchers.lock().values().copied().min().unwrap_or(i64::MAX)
    }

    /// Counts a write through one member.
    pub fn beat(&self, member: usize) {
        self.beats.lock()[member] += 1;
    }

    /// Number of writes through each member.
    pub fn beats(&self) -> Vec<u64> {
        self.beats.lock().clone()
    }

    /// Final check after all faults have ended: calls `ask` for each member until it succeeds, at
    /// most for `limit` each.
    ///
    /// # Errors
    /// A member did not answer in time. The error names the member and `what` was requested.
    pub async fn check_each<F: Future<Output = bool>>(
        &self,
        what: &str,
        limit: Duration,
        ask: impl Fn(Self, usize) -> F,
    ) -> Result<(), String> {
        for member in 0..self.directory.len() {
            let began = Instant::now();
            while !ask(self.clone(), member).await {
                if began.elapsed() > limit {
                    let (name, limit) = (self.directory.name(member), limit.as_secs());
                    return Err(format!(
                        "{name} did not return {what} within {limit} s after the last fault"
                    ));
                }
                sleep(AGAIN).await;
            }
        }
        Ok(())
    }

    /// Creates a client that uses the member `home`, and fails over to the other members.
    pub fn client_preferring(&self, home: usize) -> RecordingClient {
        self.client(home, false)
    }

    /// Creates a client that uses only the member `home`.
    pub fn client_pinned_to(&self, home: usize) -> RecordingClient {
        self.client(home, true)
    }

    fn client(&self, home: usize, is_pinned: bool) -> RecordingClient {
        let process = self.process();
        let rng = ChaCha8Rng::seed_from_u64(self.seed ^ ((process as u64 + 1) << 32));
        let (state, connection, channel) = (self.clone(), None, None);
        RecordingClient {
            state,
            process,
            home,
            is_pinned,
            timeout: TIMEOUT,
            connection,
            channel,
            rng,
        }
    }
}

/// A client that records its operations in the history.
pub struct RecordingClient {
    state: RunState,
    process: i64,
    home: usize,
    is_pinned: bool,
    timeout: Duration,
    connection: Option<Client>,
    channel: Option<Channel>,
    rng: ChaCha8Rng,
}

impl RecordingClient {
    /// Its random generator.
    pub fn rng(&mut self) -> &mut ChaCha8Rng {
        &mut self.rng
    }

    /// Its current process number in the history.
    pub fn process(&self) -> i64 {
        self.process
    }

    /// The run it belongs to.
    pub fn state(&self) -> &RunState {
        &self.state
    }

    /// The index of its preferred member.
    pub fn home(&self) -> usize {
        self.home
    }

    /// Whether it must stop.
    pub fn is_over(&self) -> bool {
        self.state.is_over()
    }

    /// Sets the time limit of an operation.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Pauses for a random time.
    pub async fn think(&mut self) {
        let max_micros = self.state.think.as_micros() as u64;
        if max_micros > 0 {
            let pause = self.rng.random_range(max_micros / 6..=max_micros);
            sleep(Duration::from_micros(pause)).await;
        }
    }

    /// Its connection, which is kept until the next error; `None` if no member answers.
    pub async fn connection(&mut self) -> Option<Client> {
        if self.connection.is_none() {
            let members = if self.is_pinned {
                vec![self.home]
            } else {
                self.state.directory.all_from(self.home)
            };
            // While all clients renew their certificates, a handshake can take longer than a short
            // operation.
            let connected =
                timeout(self.timeout.max(TIMEOUT), self.state.directory.connect(&members)).await;
            self.connection =
                connected.ok()?.ok().map(|connection| connection.with_timeout(self.timeout));
        }
        self.connection.clone()
    }

    /// Its gRPC channel, which is kept until the next error; `None` if the member that it tried
    /// does not answer.
    pub async fn channel(&mut self) -> Option<Channel> {
        if self.channel.is_none() {
            let (member, directory) = (self.any_member(), &self.state.directory);
            let connected =
                timeout(self.timeout, directory.channel_as(&directory.client_files(), member))
                    .await;
            self.channel = connected.ok().and_then(Result::ok);
        }
        if self.channel.is_none() {
            sleep(RETRY_DELAY).await;
        }
        self.channel.clone()
    }

    /// Returns a random member, or the home member if the client is restricted to it.
    pub fn any_member(&mut self) -> usize {
        if self.is_pinned {
            self.home
        } else {
            self.rng.random_range(0..self.state.directory.len())
        }
    }

    /// Runs a put as one operation. Returns its end event if it was done.
    pub async fn put(&mut self, invoke: Event, request: PutRequest) -> Option<Event> {
        self.operate(invoke, async |connection| connection.put_with(request).await, |_, _| {}).await
    }

    /// Runs one operation, and records its begin and end events. `answer` adds the response to the
    /// end event, which is returned if the operation succeeded.
    pub async fn operate<T, R: Into<Reply<T>>>(
        &mut self,
        invoke: Event,
        operation: impl AsyncFnOnce(Client) -> Result<R, Error>,
        answer: impl FnOnce(&mut Event, T),
    ) -> Option<Event> {
        let Some(connection) = self.connection().await else {
            sleep(RETRY_DELAY).await;
            return None;
        };

        let home = self.state.directory.name(self.home).into();
        let invoke = Event { process: self.process, node: Some(home), ..invoke };
        self.state.recorder.record(invoke.clone());

        let mut end = Event { kind: Kind::Ok, ..invoke };
        match operation(connection).await.map(Into::into) {
            Ok(Reply { header, body: value }) => {
                match self.state.directory.find(header.member) {
                    Some(index) => end.node = Some(self.state.directory.name(index).into()),
                    None if header.term > 0 => end.member = Some(header.member.to_string()),
                    None => {}
                }
                // An operation that consists of several requests has no response header of its own.
                end.revision = (header.revision > 0).then_some(header.revision);
                end.term = (header.term > 0).then_some(header.term);
                answer(&mut end, value);
            }
            Err(error) => {
                end.kind = kind_of(&error);
                end.error = Some(error.to_string());
                if !matches!(error, Error::Rejected(_)) {
                    // The next operation connects again.
                    self.connection = None;
                    self.channel = None;
                }
            }
        }

        self.state.recorder.record(end.clone());
        match end.kind {
            Kind::Ok => return Some(end),
            // The operation may still take effect, so the client continues as a new process.
            Kind::Info => self.process = self.state.process(),
            _ => {}
        }
        None
    }
}

/// Waits for the response to a gRPC call.
///
/// # Errors
/// The error of the store, if the response names it. All other failures have an unknown outcome.
pub async fn grpc<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
    match timeout(TIMEOUT, call).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => {
            Err(to_error(&status).unwrap_or(Error::Unknown(Unknown::ConnectionLost)))
        }
        Err(_) => Err(Error::Unknown(Unknown::Deadline)),
    }
}

/// The outcome of an operation that returned this error.
fn kind_of(error: &Error) -> Kind {
    match error {
        Error::Rejected(_) | Error::NotDone(_) => Kind::Fail,
        _ => Kind::Info,
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::{NotDone, Rejection};

    use super::*;

    #[test]
    fn errors_map_to_outcomes() {
        let check = |error: Error, expect: Kind| assert_eq!(kind_of(&error), expect);
        check(Rejection::EmptyKey.into(), Kind::Fail);
        check(Error::NotDone(NotDone::Busy), Kind::Fail);
        check(Error::Unknown(Unknown::Deadline), Kind::Info);
        check(Error::Stopped("disk".into()), Kind::Info);
    }
}
