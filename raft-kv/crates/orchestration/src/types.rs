//! The objects, tasks and nodes of an orchestrator. In stored types, new fields are only ever added
//! at the end.

use std::time::SystemTime;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use raft_kv_types::{NodeId, Revision, Unreadable, setters, wire_enum, wire_struct};
use serde::Serialize;

use crate::limits::MAX_STATUS_TEXT_BYTES;

/// User-defined names and values, sorted by name. Names are unique.
pub type Labels = Vec<(String, String)>;

/// Identifies an object by its kind (`service`, `network`, `secret`, …) and ID.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize)]
pub struct ObjectKey {
    /// A kind defined by the orchestrator.
    pub kind: String,
    /// Unique within the kind, and not empty. Do not reuse the ID of a deleted object, because the
    /// store does not prevent that, and tasks may still refer to the ID.
    pub id: String,
}
wire_struct!(ObjectKey { kind, id });

pub(crate) const SECRET_KIND: &str = "secret";

impl ObjectKey {
    /// Whether the object's kind is `secret`. The spec of a secret is stored encrypted. Only
    /// managers, and workers whose tasks refer to the secret, receive the spec; for anyone else it
    /// is empty. An update with an empty spec keeps the stored spec.
    pub fn is_secret(&self) -> bool {
        self.kind == SECRET_KIND
    }

    /// Identifies an object.
    pub fn new(kind: impl Into<String>, id: impl Into<String>) -> Self {
        Self { kind: kind.into(), id: id.into() }
    }
}

/// A part of the desired state: a service, a network, a secret, or any other kind that the
/// orchestrator defines.
#[derive(Clone, PartialEq, Eq)]
pub struct Object {
    /// The object's kind and ID.
    pub key: ObjectKey,
    /// Unique within the kind. The name can be reused after the object is deleted.
    pub name: String,
    /// Labels, by which objects can be listed.
    pub labels: Labels,
    /// Other objects that this one requires. They can't be deleted before it. Objects can be listed
    /// by their references.
    pub refs: Vec<ObjectKey>,
    /// The desired state, in the orchestrator's own format.
    pub spec: Bytes,
    /// Set if this is a secret whose `spec` is empty here, although it has one.
    pub unreadable: Option<Unreadable>,
    /// The observed state, in the orchestrator's own format. It is changed separately and without a
    /// version check.
    pub status: Bytes,
    /// The revision of the last change, except for changes of the status. 0 for an object that is
    /// not stored yet. Not part of the stored value.
    pub version: Revision,
    /// Time of creation, by the clock of the manager.
    pub created: SystemTime,
    /// Time of the last change.
    pub updated: SystemTime,
}
wire_struct!(Object {
    key, name, labels, refs, spec, unreadable, status, version, created as millis, updated as millis
});

/// Hides the spec of a secret.
impl std::fmt::Debug for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut fields = f.debug_struct("Object");
        fields.field("key", &self.key).field("name", &self.name).field("version", &self.version);
        if !self.key.is_secret() {
            fields.field("spec", &self.spec);
        }
        fields
            .field("labels", &self.labels)
            .field("refs", &self.refs)
            .field("status", &self.status);
        fields.finish_non_exhaustive()
    }
}

setters!(Object { labels: Labels, refs: Vec<ObjectKey> });

impl Object {
    /// A new object without labels, references and status. The store sets version and times.
    pub fn new(key: ObjectKey, name: impl Into<String>, spec: impl Into<Bytes>) -> Self {
        Self {
            key,
            name: name.into(),
            labels: Labels::new(),
            refs: Vec::new(),
            spec: spec.into(),
            unreadable: None,
            status: Bytes::new(),
            version: 0,
            created: SystemTime::UNIX_EPOCH,
            updated: SystemTime::UNIX_EPOCH,
        }
    }
}

/// The observed or desired state of a task. Each state has the same number as in SwarmKit. A task's
/// observed state never goes back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum TaskState {
    /// Created.
    New,
    /// Waiting for a node.
    Pending,
    /// Assigned to a node. From here on only that node reports the state.
    Assigned,
    /// Accepted by the node.
    Accepted,
    /// The node is preparing the resources for the task.
    Preparing,
    /// Ready to start.
    Ready,
    /// Starting.
    Starting,
    /// Running.
    Running,
    /// Ended successfully.
    Complete,
    /// Stopped on request.
    Shutdown,
    /// Ended with an error.
    Failed,
    /// Rejected by the node.
    Rejected,
    /// To be removed; only a desired state.
    Remove,
    /// Given up because its node was down for too long, or did not have it after a restore.
    Orphaned,
}
wire_enum!(TaskState {
    0 => New,
    1 => Pending,
    2 => Assigned,
    3 => Accepted,
    4 => Preparing,
    5 => Ready,
    6 => Starting,
    7 => Running,
    8 => Complete,
    9 => Shutdown,
    10 => Failed,
    11 => Rejected,
    12 => Remove,
    13 => Orphaned,
});

impl TaskState {
    /// All states, in their order.
    pub const ALL: [Self; 14] = [
        Self::New,
        Self::Pending,
        Self::Assigned,
        Self::Accepted,
        Self::Preparing,
        Self::Ready,
        Self::Starting,
        Self::Running,
        Self::Complete,
        Self::Shutdown,
        Self::Failed,
        Self::Rejected,
        Self::Remove,
        Self::Orphaned,
    ];

    /// The number in SwarmKit.
    pub fn number(self) -> u32 {
        match self {
            Self::New => 0,
            Self::Pending => 64,
            Self::Assigned => 192,
            Self::Accepted => 256,
            Self::Preparing => 320,
            Self::Ready => 384,
            Self::Starting => 448,
            Self::Running => 512,
            Self::Complete => 576,
            Self::Shutdown => 640,
            Self::Failed => 704,
            Self::Rejected => 768,
            Self::Remove => 800,
            Self::Orphaned => 832,
        }
    }

    /// Returns the state with this number.
    pub fn of_number(number: u32) -> Option<Self> {
        Self::ALL.into_iter().find(|state| state.number() == number)
    }

    /// The lowercase name, for command lines and labels.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Pending => "pending",
            Self::Assigned => "assigned",
            Self::Accepted => "accepted",
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Complete => "complete",
            Self::Shutdown => "shutdown",
            Self::Failed => "failed",
            Self::Rejected => "rejected",
            Self::Remove => "remove",
            Self::Orphaned => "orphaned",
        }
    }

    /// Whether a manager may use this as a task's desired state. The other states only describe what
    /// has happened to a task.
    pub fn can_be_desired(self) -> bool {
        !matches!(self, Self::Failed | Self::Rejected | Self::Orphaned)
    }

    /// Whether the task has ended and will not run again.
    pub fn is_final(self) -> bool {
        self >= Self::Complete
    }
}

/// Status of a task as last reported by its node, or up to `Assigned` by a manager.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskStatus {
    /// The observed state.
    pub state: TaskState,
    /// A human-readable message.
    pub message: String,
    /// The error, or empty.
    pub error: String,
    /// Exit code of the process, if it has ended.
    pub exit_code: Option<u32>,
    /// When the task reached its state. For the report of a worker, that is when a member received
    /// it: the clocks of workers are not trusted.
    pub at: SystemTime,
}
wire_struct!(TaskStatus { state, message, error, exit_code, at as millis });

setters!(TaskStatus {
    message: impl Into<String>,
    error: impl Into<String>,
    exit_code: impl Into<Option<u32>>,
});

/// A status without a time, for a worker to report. The member that receives it adds the time.
impl From<TaskState> for TaskStatus {
    fn from(state: TaskState) -> Self {
        Self::new(state, SystemTime::UNIX_EPOCH)
    }
}

impl TaskStatus {
    /// The most informative part of the status: the error, the exit code, the message, or else the
    /// state.
    pub fn summary(&self) -> String {
        match self.exit_code {
            _ if !self.error.is_empty() => self.error.clone(),
            Some(code) => format!("exit code {code}"),
            None if !self.message.is_empty() => self.message.clone(),
            None => self.state.as_str().into(),
        }
    }

    /// A status without message, error and exit code, observed at the time `at`.
    pub fn new(state: TaskState, at: SystemTime) -> Self {
        Self { state, message: String::new(), error: String::new(), exit_code: None, at }
    }

    /// Shortens the message and the error to [`MAX_STATUS_TEXT_BYTES`] each. A shortened text ends
    /// with `…`.
    pub fn truncate(&mut self) {
        for text in [&mut self.message, &mut self.error] {
            if text.len() > MAX_STATUS_TEXT_BYTES {
                let end = (0..=MAX_STATUS_TEXT_BYTES - '…'.len_utf8())
                    .rfind(|end| text.is_char_boundary(*end));
                text.replace_range(end.unwrap_or(0).., "…");
            }
        }
    }
}

/// The label of a [claimed](Task::is_claimed) task. Its value is the [`spec_digest`] of what the
/// worker runs.
pub const CLAIM_LABEL: &str = "raft-kv.claim";

/// The SHA-256 digest of a task's spec, in lowercase hexadecimal digits.
pub fn spec_digest(spec: &[u8]) -> String {
    HEXLOWER.encode(digest(&SHA256, spec).as_ref())
}

/// A unit of work on one node. It is created once and runs at most once.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Task {
    /// Unique and never reused.
    pub id: String,
    /// The ID of the task's service.
    pub service: String,
    /// Number of the service's slot that the task fills. A replacement task has the same slot.
    pub slot: u64,
    /// The node that runs the task. It is set once and never changes.
    pub node: Option<NodeId>,
    /// Labels, by which tasks can be listed.
    pub labels: Labels,
    /// Objects that the node needs to run the task, for example secrets and configs. They are sent
    /// together with the task.
    pub refs: Vec<ObjectKey>,
    /// The specification of the task, in the orchestrator's own format.
    pub spec: Bytes,
    /// The state that the managers want.
    pub desired: TaskState,
    /// The observed status. It has its own key, so that a status report writes only a small value.
    pub status: TaskStatus,
    /// The revision of the last change, except for changes of the status. 0 for a task that is not
    /// stored yet. Not part of the stored value.
    pub version: Revision,
    /// Time of creation, by the clock of the manager.
    pub created: SystemTime,
    /// Time of the last change by a manager.
    pub updated: SystemTime,
}
wire_struct!(Task {
    id, service, slot, node, labels, refs, spec, desired, status, version, created as millis,
    updated as millis
});

setters!(Task {
    id: impl Into<String>,
    node: impl Into<Option<NodeId>>,
    labels: Labels,
    refs: Vec<ObjectKey>,
    desired: TaskState,
    status: TaskStatus,
});

impl Task {
    /// Whether the task is in a final state, or was stopped before it had a worker that could
    /// report one.
    pub fn has_ended(&self) -> bool {
        self.status.state.is_final() || (self.node.is_none() && self.desired >= TaskState::Shutdown)
    }

    /// Whether it has ended with an error, or was rejected by its worker.
    pub fn has_failed(&self) -> bool {
        matches!(self.status.state, TaskState::Failed | TaskState::Rejected)
    }

    /// Whether a restored cluster knows it only from its worker. It has no spec and no references
    /// until a manager [adopts](crate::CachedState::resolve_claims) it.
    pub fn is_claimed(&self) -> bool {
        self.claimed_digest().is_some()
    }

    /// Whether it is claimed, and its worker says that it has this spec.
    pub fn claims_spec(&self, spec: &[u8]) -> bool {
        self.claimed_digest().is_some_and(|claimed| claimed == spec_digest(spec))
    }

    pub(crate) fn claimed_digest(&self) -> Option<&str> {
        self.labels.iter().find(|(name, _)| name == CLAIM_LABEL).map(|(_, value)| value.as_str())
    }

    /// Whether its worker gets the objects that it refers to. As in SwarmKit, that ends when the
    /// desired or the reported state is past [`Running`](TaskState::Running).
    pub(crate) fn needs_objects(&self) -> bool {
        !self.refs.is_empty() && self.desired.max(self.status.state) <= TaskState::Running
    }

    /// Gives a new task its worker, so that it needs no further change to start.
    #[must_use]
    pub fn assigned(mut self, worker: NodeId) -> Self {
        self.status.state = TaskState::Assigned;
        self.node(worker)
    }

    /// A new task that is to run, without a node, labels and references. The store generates its ID
    /// and sets version and times.
    pub fn new(service: impl Into<String>, slot: u64, spec: impl Into<Bytes>) -> Self {
        Self {
            id: String::new(),
            service: service.into(),
            slot,
            node: None,
            labels: Labels::new(),
            refs: Vec::new(),
            spec: spec.into(),
            desired: TaskState::Running,
            status: TaskStatus::new(TaskState::New, SystemTime::UNIX_EPOCH),
            version: 0,
            created: SystemTime::UNIX_EPOCH,
            updated: SystemTime::UNIX_EPOCH,
        }
    }
}

/// The failed tasks of a slot that were deleted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct SlotFailures {
    /// The number of these tasks.
    pub count: u64,
    /// The [summary](TaskStatus::summary) of the task that was deleted last.
    pub last_error: String,
}
wire_struct!(SlotFailures { count, last_error });

/// Whether a node can run tasks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// The node accepts new tasks.
    Active,
    /// Existing tasks continue, but the node gets no new ones.
    Pause,
    /// Existing tasks are to be stopped.
    Drain,
}
wire_enum!(Availability { 0 => Active, 1 => Pause, 2 => Drain });

impl Availability {
    /// The lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Pause => "pause",
            Self::Drain => "drain",
        }
    }
}

/// Whether a worker is connected, and can run tasks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum WorkerState {
    /// The node has never connected.
    Unknown,
    /// The node sends heartbeats, and can run tasks.
    Ready,
    /// The node sends heartbeats, but reports a [problem](Worker::problem). Give it no new tasks,
    /// but leave its current tasks.
    Unhealthy,
    /// The node's heartbeats have stopped. Give it no new tasks, but leave its current tasks: they
    /// probably still run.
    Unreachable,
    /// The node has been unreachable for too long, or an operator has declared it down. Replace its
    /// tasks.
    Down,
}
wire_enum!(WorkerState { 0 => Unknown, 1 => Ready, 2 => Down, 3 => Unreachable, 4 => Unhealthy });

impl WorkerState {
    /// All states.
    pub const ALL: [Self; 5] =
        [Self::Ready, Self::Unhealthy, Self::Unreachable, Self::Down, Self::Unknown];

    /// The lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Ready => "ready",
            Self::Unhealthy => "unhealthy",
            Self::Unreachable => "unreachable",
            Self::Down => "down",
        }
    }

    /// Whether a worker in this state has a session, so that its reports are current.
    pub fn is_connected(self) -> bool {
        matches!(self, Self::Ready | Self::Unhealthy)
    }
}

/// Why a worker has left on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Departure {
    /// The worker has closed its session. It may return, for example after an upgrade.
    Closed,
    /// The worker's certificate has been revoked, so it can never return.
    Removed,
}
wire_enum!(Departure { 0 => Closed, 1 => Removed });

/// A worker's description of itself.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WorkerDescription {
    /// The worker's name.
    pub name: String,
    /// The machine's platform and resources, in the orchestrator's own format.
    pub description: Bytes,
    /// Why the worker cannot run tasks; empty if it can. Text beyond
    /// [`MAX_PROBLEM_BYTES`](crate::limits::MAX_PROBLEM_BYTES) is truncated.
    pub problem: String,
}

raft_kv_types::setters!(WorkerDescription { problem: impl Into<String> });

impl WorkerDescription {
    /// The description of a worker that can run tasks.
    pub fn new(name: impl Into<String>, description: impl Into<Bytes>) -> Self {
        Self { name: name.into(), description: description.into(), problem: String::new() }
    }

    /// Whether the record of a worker already says all of this.
    pub(crate) fn matches(&self, worker: &Worker) -> bool {
        (&self.name, &self.description, &self.problem)
            == (&worker.name, &worker.description, &worker.problem)
            && worker.departure.is_none()
    }
}

/// A worker as the orchestrator sees it. The records of its certificates are stored elsewhere.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Worker {
    /// The ID in the node's certificate.
    pub id: NodeId,
    /// The name that the node reports.
    pub name: String,
    /// Labels for listing and placement, set by managers.
    pub labels: Labels,
    /// Set by managers.
    pub availability: Availability,
    /// The node's own description (platform, resources), in the orchestrator's own format.
    pub description: Bytes,
    /// Whether the node is connected.
    pub state: WorkerState,
    /// Time of the last change of `state`.
    pub since: SystemTime,
    /// A human-readable reason why the worker cannot run tasks; empty if no reason is known.
    pub problem: String,
    /// Set if the worker has left on purpose.
    pub departure: Option<Departure>,
    /// The revision of the last change. Not part of the stored value.
    pub version: Revision,
}

impl Worker {
    /// A node that can run tasks and was not seen yet, without labels and description.
    pub fn new(id: NodeId, name: impl Into<String>) -> Self {
        Self {
            id,
            name: name.into(),
            labels: Labels::new(),
            availability: Availability::Active,
            description: Bytes::new(),
            state: WorkerState::Unknown,
            since: SystemTime::UNIX_EPOCH,
            problem: String::new(),
            departure: None,
            version: 0,
        }
    }

    /// Whether the worker's certificate has been revoked.
    pub fn is_removed(&self) -> bool {
        self.departure == Some(Departure::Removed)
    }

    /// Whether the worker may fall silent without anything being wrong, because it has been drained,
    /// shut down or removed.
    pub(crate) fn is_silence_expected(&self) -> bool {
        self.availability == Availability::Drain || self.departure.is_some()
    }

    /// Makes a connected worker ready or unhealthy, depending on whether it has a problem.
    pub(crate) fn with_health(self) -> Self {
        let state = match (self.state.is_connected(), self.problem.is_empty()) {
            (true, true) => WorkerState::Ready,
            (true, false) => WorkerState::Unhealthy,
            (false, _) => self.state,
        };
        Self { state, ..self }
    }
}

// Other crates cannot list all fields of a `non_exhaustive` type, so the compiler does not remind
// them of a new field. If this stops compiling, add the new field to the conversions in
// `grpc/src/orchestration_messages.rs`, and then here.
const _: fn(Task, Worker) = |task, worker| {
    #[rustfmt::skip]
    let Task {
        id: _, service: _, slot: _, node: _, labels: _, refs: _, spec: _, desired: _, status: _,
        version: _, created: _, updated: _,
    } = task;
    #[rustfmt::skip]
    let Worker {
        id: _, name: _, labels: _, availability: _, description: _, state: _, since: _, problem: _,
        departure: _, version: _,
    } = worker;
};
