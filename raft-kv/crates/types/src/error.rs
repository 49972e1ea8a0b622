//! Errors, grouped by what the caller should do next.
//!
//! There are three kinds of failure. A bug stops the process, invalid input returns a
//! [`Rejection`], and a failing disk returns [`StorageFailure`] and stops the process. A message
//! never contains a member's address.

use std::sync::Arc;
use std::time::Duration;

use easy_ext::ext;

use crate::codec::{Malformed, Reader, Sink, Wire};
use crate::{AlarmKind, LeaseId, NodeId, Revision, wire_enum, wire_struct};

/// Why a request failed. Each variant says what to do next.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The request is invalid or not allowed, and nothing was changed. Correct it before sending it
    /// again.
    #[error("rejected: {0}")]
    Rejected(#[from] Rejection),
    /// The request was not carried out. It is safe to retry after a pause.
    #[error("not done: {0}")]
    NotDone(NotDone),
    /// The request may have been carried out, or may still be. Check the state before retrying.
    #[error("outcome unknown: {0}")]
    Unknown(Unknown),
    /// This node has stopped permanently; the process should exit.
    #[error("stopped: {0}")]
    Stopped(Stopped),
}
wire_enum!(Error {
    1 => Rejected(rejection),
    2 => NotDone(why),
    3 => Unknown(why),
    4 => Stopped(why),
});

/// Why a node has stopped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
#[non_exhaustive]
pub struct Stopped {
    /// What happened, and what to do.
    pub why: String,
    /// Whether a write failed because the disk is full. The node can then be started again as soon as
    /// there is space.
    pub is_disk_full: bool,
}
wire_struct!(Stopped { why, is_disk_full });

impl From<String> for Stopped {
    fn from(why: String) -> Self {
        Self { why, is_disk_full: false }
    }
}

impl From<&str> for Stopped {
    fn from(why: &str) -> Self {
        why.to_owned().into()
    }
}

impl From<StorageFailure> for Stopped {
    fn from(failure: StorageFailure) -> Self {
        Self { why: failure.to_string(), is_disk_full: failure.is_disk_full }
    }
}

impl Error {
    /// Whether a read that has failed with this error may succeed if the same client repeats it. This
    /// does not make it safe to repeat a write: see [`Error::Unknown`].
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Rejected(Rejection::HandshakeFailed { .. }) => true,
            Self::Rejected(_) | Self::Unknown(Unknown::UnreadableResponse) | Self::Stopped(_) => {
                false
            }
            Self::NotDone(_) | Self::Unknown(_) => true,
        }
    }

    /// Whether a read that has failed with this error may succeed on another member. Unlike with
    /// [`is_transient`](Self::is_transient), this includes a member that has stopped.
    pub fn may_succeed_elsewhere(&self) -> bool {
        self.is_transient() || matches!(self, Self::Stopped(_))
    }
}

#[ext(ErrorExt)]
#[doc(hidden)]
pub impl Error {
    /// Returns a substitute for an encoded error whose reason only a newer version can decode. The
    /// first byte still shows whether the request may have changed anything.
    fn of_newer_build(encoded: &[u8]) -> Self {
        let why = || "the member has given a reason that only a newer client can show".to_owned();
        match encoded {
            [1, ..] => Rejection::invalid("request", why()).into(),
            [2, ..] => Self::NotDone(NotDone::Unreachable(why())),
            _ => Self::Unknown(Unknown::UnreadableResponse),
        }
    }

    /// The same error as it is shown to a worker. Workers must not learn about members or about
    /// other clients' data, so such details are removed.
    fn for_worker(self) -> Self {
        match self {
            Self::Rejected(rejection) => Self::Rejected(rejection.for_worker()),
            Self::NotDone(why) => Self::NotDone(match why {
                NotDone::Unreachable(_) | NotDone::Lagging { .. } | NotDone::StorageFailed(_) => {
                    NotDone::Unreachable(
                        "the request can't be served at the moment; try again later".into(),
                    )
                }
                NotDone::NoLeader
                | NotDone::NotLeader
                | NotDone::Busy
                | NotDone::ShuttingDown
                | NotDone::Deadline
                | NotDone::ChangeInProgress
                | NotDone::NoState
                | NotDone::Blocked
                | NotDone::DiskFull
                | NotDone::LimitReached { .. }
                | NotDone::TooManyJoinFailures { .. }
                | NotDone::TooManyWrongPasswords { .. } => why,
            }),
            Self::Unknown(why) => Self::Unknown(why),
            Self::Stopped(_) => {
                Self::Stopped("the node has stopped; connect to another member".into())
            }
        }
    }
}

/// Why a request was not carried out.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotDone {
    /// The cluster has no known leader.
    #[error("the cluster has no leader; try again in a second")]
    NoLeader,
    /// The member that received the request is no longer the leader.
    #[error("the leader has changed; try again")]
    NotLeader,
    /// A request queue is full.
    #[error("too many requests; try again later")]
    Busy,
    /// The node is shutting down, or has shut down. Retry through another member.
    #[error("this node is shutting down; connect to another member")]
    ShuttingDown,
    /// The deadline passed before the request was proposed.
    #[error("the request timed out before it was proposed; try again")]
    Deadline,
    /// Another membership change is in progress, or a new leader is not ready for one yet.
    #[error("another membership change is in progress; try again when it is complete")]
    ChangeInProgress,
    /// No endpoint could be reached.
    #[error("{0}")]
    Unreachable(String),
    /// The member has just joined and has no state yet.
    #[error(
        "this member has just joined and has no data yet; try again in a second, or connect to \
        another member"
    )]
    NoState,
    /// The member has no disk space for new entries, or for the snapshot that it needs. It resumes
    /// when there is space again.
    #[error(
        "this member cannot keep up because its disk is full; free some space on it, or use \
         another member"
    )]
    DiskFull,
    /// The client has used up its share of a limited resource, such as watches. The share is
    /// smaller when many clients use the same resource.
    #[error("this client has used up its share of the {what}; use fewer, or try again later")]
    LimitReached {
        /// The resource that is limited, for example `backups in progress`.
        what: String,
    },
    /// Too many join attempts with an invalid token. The token of this request was not checked.
    #[error(
        "too many join attempts with an invalid token; try again in {seconds} s",
        seconds = .retry_after.as_secs()
    )]
    TooManyJoinFailures {
        /// The time until the next attempt is accepted, in whole seconds.
        retry_after: Duration,
    },
    /// Too many wrong passwords for this user from this client. The password of this request was
    /// not checked.
    #[error(
        "too many wrong passwords for this user from this client; try again in {seconds} s",
        seconds = .retry_after.as_secs()
    )]
    TooManyWrongPasswords {
        /// The time until the next attempt is accepted, in whole seconds.
        retry_after: Duration,
    },
    /// The member cannot confirm that its data is as recent as its `max_lag` requires.
    #[error(
        "this member may be more than {max_lag:?} behind the cluster; read from another member"
    )]
    Lagging {
        /// The allowed lag.
        max_lag: Duration,
    },
    /// The write conflicts with a running rollback or large delete, and could not wait until that
    /// had finished.
    #[error("a rollback or a large delete is blocking this write; try again when it has finished")]
    Blocked,
    /// The member could not read or write the files of a backup or a snapshot. Another member may
    /// succeed.
    #[error("{0}")]
    StorageFailed(String),
}
wire_enum!(NotDone {
    1 => NoLeader,
    2 => NotLeader,
    3 => Busy,
    4 => ShuttingDown,
    5 => Deadline,
    6 => ChangeInProgress,
    7 => Unreachable(why),
    8 => NoState,
    9 => LimitReached { what },
    20 => TooManyJoinFailures { retry_after as whole_seconds },
    21 => TooManyWrongPasswords { retry_after as whole_seconds },
    22 => Lagging { max_lag as micros },
    23 => Blocked,
    24 => DiskFull,
    25 => StorageFailed(why),
});

#[ext(NotDoneExt)]
#[doc(hidden)]
pub impl NotDone {
    /// Creates a [`NotDone::LimitReached`] for `what`.
    fn limit_reached(what: impl Into<String>) -> Self {
        Self::LimitReached { what: what.into() }
    }
}

/// Why the outcome of a request is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Unknown {
    /// The deadline passed after the request was forwarded or proposed.
    #[error("the request timed out while the cluster was processing it")]
    Deadline,
    /// The leader changed after the request was forwarded or proposed.
    #[error("the leader changed while the cluster was processing the request")]
    LeaderChanged,
    /// The connection was lost after the request was sent.
    #[error("the connection was lost after the request was sent")]
    ConnectionLost,
    /// This member caught up by a snapshot, which does not contain the response.
    #[error(
        "this member fell behind and installed a snapshot, which does not contain the response"
    )]
    SkippedBySnapshot,
    /// The node stopped after the request was forwarded or proposed.
    #[error("this node stopped while the cluster was processing the request")]
    ShuttingDown,
    /// The transaction was executed, but its ranges had grown too large for a response since it was
    /// sent.
    #[error(
        "the transaction was executed, but its ranges are too large for a response; read them in a \
         request of their own"
    )]
    ResponseTooLarge,
    /// The response is of a kind that this build does not know.
    #[error("the response can't be decoded; upgrade this client if the member has a newer version")]
    UnreadableResponse,
}
wire_enum!(Unknown {
    1 => Deadline,
    2 => LeaderChanged,
    3 => ConnectionLost,
    4 => ShuttingDown,
    5 => SkippedBySnapshot,
    6 => ResponseTooLarge,
    7 => UnreadableResponse,
});

/// Why a request was rejected. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The key is empty.
    #[error("the key is empty; use a key of at least one byte")]
    EmptyKey,
    /// The key is too long.
    #[error("the key has {len} bytes, the limit is {max}; use a shorter key")]
    KeyTooLarge {
        /// Length of the key, in bytes.
        len: u64,
        /// Longest allowed key, in bytes.
        max: u64,
    },
    /// The value is too large.
    #[error("the value has {len} bytes, the limit is {max}; split it or store a reference")]
    ValueTooLarge {
        /// Size of the value, in bytes.
        len: u64,
        /// Largest allowed value, in bytes.
        max: u64,
    },
    /// The request as a whole is too large.
    #[error("the request has {len} bytes, the limit is {max}; split it")]
    RequestTooLarge {
        /// Size of the request, in bytes.
        len: u64,
        /// Largest allowed request, in bytes.
        max: u64,
    },
    /// A transaction has too many operations.
    #[error("the transaction has {len} {list} entries, the limit is {max}; split it")]
    TooManyOps {
        /// The list that is too long: `compare`, `success` or `failure`.
        list: String,
        /// Number of entries in the list.
        len: u64,
        /// Largest allowed number of entries.
        max: u64,
    },
    /// Transactions are nested too deeply.
    #[error("transactions are nested more than {max} levels deep; flatten the request")]
    NestedTooDeep {
        /// Largest allowed depth.
        max: u64,
    },
    /// A transaction changes the same key twice.
    #[error("the transaction changes the key \"{key}\" twice; change each key only once")]
    DuplicateKey {
        /// The key, escaped for display.
        key: String,
    },
    /// The end of a range is not greater than its start.
    #[error("invalid range: the end must be greater than the start")]
    EmptyRange,
    /// The revision is negative where only 0 or a positive number is valid.
    #[error("invalid revision {revision}; use 0 or a positive number")]
    NegativeRevision {
        /// The given revision.
        revision: Revision,
    },
    /// The requested revision has been compacted.
    #[error(
        "revision {requested} has been compacted; the oldest available revision is {compacted}"
    )]
    Compacted {
        /// The requested revision.
        requested: Revision,
        /// The oldest revision that can be read.
        compacted: Revision,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} does not exist yet; the current revision is {current}")]
    FutureRevision {
        /// The requested revision.
        requested: Revision,
        /// The current revision.
        current: Revision,
    },
    /// `ignore_value` or `ignore_lease` was set for a key that does not exist.
    #[error(
        "the key does not exist, so its value or lease can't be kept; put it without ignore_value \
         and ignore_lease"
    )]
    KeyNotFound,
    /// Both a value and `ignore_value` were given.
    #[error("both a value and ignore_value are set; use only one of them")]
    ValueProvided,
    /// Both a lease and `ignore_lease` were given.
    #[error("both a lease and ignore_lease are set; use only one of them")]
    LeaseProvided,
    /// The lease does not exist or has expired.
    #[error("lease {id:x} does not exist or has expired; grant a new one")]
    LeaseNotFound {
        /// The requested lease.
        id: LeaseId,
    },
    /// A lease with this ID already exists.
    #[error("lease {id:x} already exists; use another ID, or 0 to have one assigned")]
    LeaseExists {
        /// The requested lease.
        id: LeaseId,
    },
    /// A lease's ID or time to live (TTL) is out of range.
    #[error("invalid lease {field} {value}; it must be from {min} to {max}")]
    LeaseOutOfBounds {
        /// `id` or `ttl`.
        field: String,
        /// The given value.
        value: i64,
        /// Smallest allowed value.
        min: i64,
        /// Largest allowed value.
        max: i64,
    },
    /// A retried request is older than the newest one executed for this client, so its response is
    /// no longer kept.
    #[error(
        "request {seq} of this client is older than its request {newest}, so its response is no \
        longer available"
    )]
    RequestSuperseded {
        /// Sequence number of the retried request.
        seq: u64,
        /// Newest sequence number executed for this client.
        newest: u64,
    },
    /// A leader proposed this command, but a later leader's term had begun when the entry was
    /// written.
    #[error(
        "this command comes from the leader of term {decided}, which was replaced in term {applied}"
    )]
    StaleLeader {
        /// Term of the leader that proposed the command.
        decided: u64,
        /// Term of the log entry.
        applied: u64,
    },
    /// The command has to wait for a running rollback or large delete. Members handle this
    /// themselves, and report [`NotDone::Blocked`] to a client that cannot wait.
    #[error("this command has to wait for a rollback or a large delete")]
    BlockedByJob,
    /// No member has this ID.
    #[error("no member has the ID {id}; `raft-kv member ls` lists all members")]
    MemberNotFound {
        /// The requested member.
        id: NodeId,
    },
    /// Another member already uses this name or address.
    #[error(
        "the {field} {value:?} is used by member {owner}; choose another one, or remove that \
         member first"
    )]
    MemberConflict {
        /// Which of the two it is.
        field: MemberField,
        /// The given name or address.
        value: String,
        /// The member that uses it.
        owner: NodeId,
    },
    /// The member cannot be removed because the cluster needs it.
    #[error("can't remove member {id}: {why}")]
    MemberRequired {
        /// The member.
        id: NodeId,
        /// The rule that forbids it, and what to do.
        why: String,
    },
    /// The change does not apply to this member in its current state.
    #[error("member {id} {why}")]
    InvalidMemberChange {
        /// The member.
        id: NodeId,
        /// Why it does not apply, and what to do.
        why: String,
    },
    /// The cluster has the maximum number of members.
    #[error("the cluster already has {max} members, which is the limit; remove one first")]
    TooManyMembers {
        /// Largest allowed number of members.
        max: u64,
    },
    /// The join token is invalid.
    #[error("invalid join token: {why}")]
    InvalidJoinToken {
        /// What is wrong with it, and what to do.
        why: String,
    },
    /// The certificate is not accepted.
    #[error("certificate rejected: {why}")]
    CertificateRejected {
        /// Why, and what to do.
        why: String,
    },
    /// The TLS handshake failed, and no authenticated manager has given a reason. Either side's
    /// certificate may be wrong, but anyone who controls the server's address can also cause this
    /// error. A long-running program should therefore retry. The error is permanent if a join token
    /// belongs to another cluster, or is older than the last CA rotation.
    #[error("certificate rejected: {why}")]
    HandshakeFailed {
        /// Why, and what to do.
        why: String,
    },
    /// The node has been removed from the cluster, and cannot return with a new certificate.
    #[error(
        "certificate rejected: this node was removed from the cluster; it must join again, and if \
         it is a member, with an empty data directory"
    )]
    NodeRemoved,
    /// The worker has missed the rotation after a key compromise. It gets no certificate until an
    /// operator readmits it.
    #[error(
        "certificate rejected: this worker is excluded; run `raft-kv node readmit --workers` on a \
         member"
    )]
    WorkerExcluded,
    /// The backup key is older than a key compromise.
    #[error(
        "invalid backup key: it dates from before `ca rotate --stolen` or a restore with new \
         secrets (or a clock is wrong), so an attacker may have it; run `raft-kv backup key \
         FILE`, and start a new archive or a full backup"
    )]
    BackupKeyOutdated,
    /// The role of the caller's certificate does not allow this request.
    #[error(
        "a {role} certificate does not allow this request; use the certificate of a member: run \
         the command on its machine, with `--data-dir DIR`"
    )]
    NotAllowed {
        /// The role of the caller's certificate.
        role: String,
    },
    /// Another field of the request is invalid.
    #[error("invalid {field}: {why}")]
    Invalid {
        /// The field.
        field: String,
        /// What is wrong with it, and what to do.
        why: String,
    },
    /// A request or a stored value cannot be decoded.
    #[error("data can't be decoded: {what}; it may come from a newer version of raft-kv")]
    Malformed {
        /// The first part that could not be decoded.
        what: String,
    },
    /// An error about users, roles or permissions.
    #[error("{0}")]
    Auth(AuthRejection),
    /// An active alarm forbids this request.
    #[error("{}", alarmed(*.kind))]
    AlarmActive {
        /// The kind of alarm.
        kind: AlarmKind,
    },
    /// The response would exceed the maximum size of a response.
    #[error(
        "the response would exceed {max} bytes; read the keys in pages, or without sorting and \
         filters in a request of their own"
    )]
    ResponseTooLarge {
        /// Largest allowed response, in bytes.
        max: u64,
    },
    /// An external client tried to write directly to a key under the prefix that is reserved for
    /// tasks and state.
    #[error(
        "keys with the prefix \"_rk/\" are reserved for tasks and state; use the typed API \
        (raft_kv::orchestration) in a manager's process"
    )]
    ReservedPrefix,
    /// The object was changed after it was read.
    #[error(
        "{what} was changed: the request is based on version {given}, but the current version is \
        {stored}; read it again and retry"
    )]
    VersionConflict {
        /// The object.
        what: String,
        /// The version that the request is based on.
        given: Revision,
        /// The current version.
        stored: Revision,
    },
    /// The object already exists.
    #[error("{what} already exists; choose another ID, or update the existing one")]
    Exists {
        /// The object.
        what: String,
    },
    /// The object does not exist.
    #[error("there is no {what}")]
    ObjectNotFound {
        /// The object, and perhaps what to do.
        what: String,
    },
    /// Another object of this kind already has this name.
    #[error("another {kind} has the name {name:?}; choose another name")]
    NameTaken {
        /// The kind of object.
        kind: String,
        /// The name.
        name: String,
    },
    /// Another object refers to this one.
    #[error("{what} is used by {by}; remove that first")]
    InUse {
        /// The object.
        what: String,
        /// The object that refers to it.
        by: String,
    },
    /// The change is not allowed in the task's current state.
    #[error("task {task}: {why}")]
    InvalidTaskChange {
        /// The task.
        task: String,
        /// The rule that forbids it, and what to do.
        why: String,
    },
    /// The write comes from a leader that has since been replaced.
    #[error(
        "this write comes from the leader of term {term}, which was replaced in term {held}; stop \
         its tasks"
    )]
    Fenced {
        /// Term of the leader that sent the write.
        term: u64,
        /// Newest known term.
        held: u64,
    },
    /// The write's term has not acquired its fence, or acquired it only before a restore or a
    /// recovery.
    #[error(
        "this term has not acquired the fence since the cluster was created, restored or \
         recovered; call `Fence::acquire` (JSON: `fence/acquire`) with a term above every earlier \
         term (highest known: {held})"
    )]
    FenceClosed {
        /// Newest known term; 0 if there is none.
        held: u64,
    },
    /// A batch of changes is too large for one transaction.
    #[error("the batch has {len} {what}, the limit is {max}; split it")]
    BatchTooLarge {
        /// The kind of item of which there are too many.
        what: String,
        /// Their number.
        len: u64,
        /// Largest allowed number.
        max: u64,
    },
    /// A newer session of the same node has replaced this one.
    #[error(
        "this session was replaced by a newer session of the same node; two workers may be using \
         the same certificate"
    )]
    SessionReplaced,
    /// The member has the maximum number of worker sessions.
    #[error("this member has the maximum number of worker sessions; connect to another member")]
    TooManySessions,
    /// The cluster has the maximum number of fences.
    #[error(
        "the cluster already has {max} fences, which is the limit; reuse an existing fence, and \
         keep the same name across leader changes"
    )]
    TooManyFences {
        /// The limit.
        max: u64,
    },
    /// The write would exceed the storage quota.
    #[error(
        "the write would exceed the quota of {quota} bytes; the live keys and values already take \
         up {live} bytes. Delete keys, or raise the quota with `raft-kv quota set`"
    )]
    QuotaExceeded {
        /// Size of all live keys and values before the write, in bytes.
        live: u64,
        /// The quota, in bytes.
        quota: u64,
    },
    /// Too few voters have enough free disk space for the request. Even a delete takes space until
    /// the history is compacted.
    #[error(
        "the request needs {needed} bytes of disk space, but there is room for only {room}; \
         free some space on the members, or split the request into smaller parts"
    )]
    NoDiskRoom {
        /// An estimate of what the request would write, in bytes.
        needed: u64,
        /// The bytes that a quorum of the voters has room for.
        room: u64,
    },
    /// The receiver of a snapshot does not have enough free disk space for it.
    #[error(
        "the snapshot needs {needed} bytes on the receiver's disk, but only {free} are free; free \
         some space there, and the snapshot is sent again automatically"
    )]
    InsufficientDiskSpace {
        /// Required free space, in bytes: the rest of the snapshot and the disk reserve.
        needed: u64,
        /// Free space, in bytes.
        free: u64,
    },
    /// Keys have changed since the revision to undo.
    #[error(
        "the undo would overwrite later changes to {keys} of its keys, for example to \"{key}\" \
         in revision {changed}; undo the later changes first, or force the undo"
    )]
    UndoConflict {
        /// The first of these keys, escaped.
        key: String,
        /// The revision of its last change.
        changed: Revision,
        /// The number of these keys.
        keys: u64,
    },
}
wire_enum!(Rejection {
    1 => EmptyKey,
    2 => KeyTooLarge { len, max },
    3 => ValueTooLarge { len, max },
    4 => RequestTooLarge { len, max },
    5 => TooManyOps { list, len, max },
    6 => NestedTooDeep { max },
    7 => DuplicateKey { key },
    8 => EmptyRange,
    10 => NegativeRevision { revision },
    11 => Compacted { requested, compacted },
    12 => FutureRevision { requested, current },
    13 => KeyNotFound,
    14 => ValueProvided,
    15 => LeaseProvided,
    16 => LeaseNotFound { id },
    17 => LeaseExists { id },
    18 => LeaseOutOfBounds { field, value, min, max },
    19 => RequestSuperseded { seq, newest },
    20 => StaleLeader { decided, applied },
    21 => MemberNotFound { id },
    22 => MemberConflict { field, value, owner },
    23 => MemberRequired { id, why },
    24 => InvalidMemberChange { id, why },
    25 => TooManyMembers { max },
    26 => InvalidJoinToken { why },
    27 => CertificateRejected { why },
    28 => NotAllowed { role },
    29 => Invalid { field, why },
    30 => Malformed { what },
    31 => Auth(why),
    32 => AlarmActive { kind },
    33 => ResponseTooLarge { max },
    40 => QuotaExceeded { live, quota },
    41 => InsufficientDiskSpace { needed, free },
    42 => NoDiskRoom { needed, room },
    45 => ReservedPrefix,
    46 => VersionConflict { what, given, stored },
    47 => Exists { what },
    48 => ObjectNotFound { what },
    49 => NameTaken { kind, name },
    50 => InUse { what, by },
    51 => InvalidTaskChange { task, why },
    52 => Fenced { term, held },
    53 => BatchTooLarge { what, len, max },
    54 => FenceClosed { held },
    55 => SessionReplaced,
    56 => TooManySessions,
    57 => UndoConflict { key, changed, keys },
    58 => BackupKeyOutdated,
    59 => TooManyFences { max },
    60 => HandshakeFailed { why },
    61 => NodeRemoved,
    62 => WorkerExcluded,
    63 => BlockedByJob,
});

/// A field whose value must be unique among the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberField {
    /// The address for other members.
    Address,
    /// The name.
    Name,
}
wire_enum!(MemberField { 1 => Address, 2 => Name });

impl std::fmt::Display for MemberField {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Name => "name",
            Self::Address => "address",
        })
    }
}

/// The message for an active alarm.
fn alarmed(kind: AlarmKind) -> String {
    match kind {
        AlarmKind::NoSpace | AlarmKind::Corrupt => format!(
            "the alarm {kind:?} is active; see `etcdctl alarm list`, fix its cause, then run \
             `etcdctl alarm disarm`"
        ),
        AlarmKind::DiskLow => "the members' disks are nearly full, so writes that need space are \
                               rejected; free some space on the members that `raft-kv status` \
                               lists, or delete keys. The alarm clears automatically"
            .into(),
    }
}

impl Rejection {
    /// The same rejection as it is shown to a worker; see [`Error::for_worker`].
    fn for_worker(self) -> Self {
        match self {
            // These contain only numbers and what the worker itself sent.
            Self::EmptyKey
            | Self::KeyTooLarge { .. }
            | Self::ValueTooLarge { .. }
            | Self::RequestTooLarge { .. }
            | Self::NestedTooDeep { .. }
            | Self::EmptyRange
            | Self::NegativeRevision { .. }
            | Self::Compacted { .. }
            | Self::FutureRevision { .. }
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::LeaseNotFound { .. }
            | Self::LeaseExists { .. }
            | Self::RequestSuperseded { .. }
            | Self::StaleLeader { .. }
            | Self::BlockedByJob
            | Self::TooManyMembers { .. }
            | Self::Auth(_)
            | Self::AlarmActive { .. }
            | Self::QuotaExceeded { .. }
            | Self::NoDiskRoom { .. }
            | Self::InsufficientDiskSpace { .. }
            | Self::NodeRemoved
            | Self::WorkerExcluded
            | Self::BackupKeyOutdated
            | Self::SessionReplaced
            | Self::TooManySessions
            | Self::TooManyFences { .. }
            | Self::ResponseTooLarge { .. } => self,
            Self::InvalidJoinToken { .. } => {
                Self::InvalidJoinToken { why: "request a new one".into() }
            }
            Self::CertificateRejected { .. } | Self::HandshakeFailed { .. } => {
                Self::CertificateRejected {
                    why: "it is no longer trusted, or no new certificate could be issued; try \
                         again later, and if that does not help, let this node join again"
                        .into(),
                }
            }
            Self::TooManyOps { .. }
            | Self::DuplicateKey { .. }
            | Self::LeaseOutOfBounds { .. }
            | Self::Invalid { .. } => Self::invalid("request", "one of its values is out of range"),
            Self::Malformed { .. } => Self::Malformed { what: "invalid data".into() },
            Self::ReservedPrefix
            | Self::VersionConflict { .. }
            | Self::UndoConflict { .. }
            | Self::Exists { .. }
            | Self::ObjectNotFound { .. }
            | Self::NameTaken { .. }
            | Self::InUse { .. }
            | Self::InvalidTaskChange { .. }
            | Self::Fenced { .. }
            | Self::FenceClosed { .. }
            | Self::BatchTooLarge { .. }
            | Self::NotAllowed { .. }
            | Self::MemberNotFound { .. }
            | Self::MemberConflict { .. }
            | Self::MemberRequired { .. }
            | Self::InvalidMemberChange { .. } => Self::NotAllowed { role: "worker".into() },
        }
    }

    /// Whether a newer certificate, or newer roots, may help.
    pub fn needs_new_credentials(&self) -> bool {
        matches!(self, Self::CertificateRejected { .. } | Self::HandshakeFailed { .. })
    }

    /// Creates a [`Rejection::Invalid`] for `field` with the reason `why`.
    pub fn invalid(field: impl Into<String>, why: impl Into<String>) -> Self {
        Self::Invalid { field: field.into(), why: why.into() }
    }
}

/// Errors about authentication, users, roles and permissions.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AuthRejection {
    /// The caller does not have the required permission.
    #[error("permission denied; a user with the role root can grant it")]
    Denied,
    /// Authentication is enabled and the request names no user.
    #[error(
        "authentication is enabled, but the request names no user; log in, or use a certificate \
         that was issued for a user"
    )]
    NoUser,
    /// The token is unknown, has expired, or belongs to a user that was changed.
    #[error("the token is invalid or has expired; log in again")]
    InvalidToken,
    /// Users or roles were changed after this request was checked.
    #[error("users or roles were changed after this request was checked; send it again")]
    OldRevision,
    /// The user name or the password is wrong. The error does not say which.
    #[error("the user name or the password is wrong")]
    Failed,
    /// Authentication is not enabled.
    #[error("authentication is not enabled; enable it with `etcdctl auth enable`")]
    NotEnabled,
    /// The user `root` does not exist.
    #[error("the user root does not exist; add it first")]
    RootMissing,
    /// The user `root` does not have the role `root`.
    #[error("the user root does not have the role root; grant it first")]
    RootRoleMissing,
    /// The change would remove what the user `root` needs while authentication is enabled, or the
    /// permission covers no key.
    #[error(
        "invalid change: while authentication is enabled, the user root must keep the role root, \
         and a permission must cover at least one key"
    )]
    InvalidAuthManagement,
    /// A user with this name already exists.
    #[error("a user with this name already exists")]
    UserExists,
    /// No user has this name.
    #[error("no user has this name")]
    UserNotFound,
    /// The user name is empty.
    #[error("the user name is empty")]
    UserEmpty,
    /// A role with this name already exists.
    #[error("a role with this name already exists")]
    RoleExists,
    /// No role has this name.
    #[error("no role has this name")]
    RoleNotFound,
    /// The role name is empty.
    #[error("the role name is empty")]
    RoleEmpty,
    /// The user does not have this role.
    #[error("the user does not have this role")]
    RoleNotGranted,
    /// The role has no permission on exactly this range.
    #[error("the role has no permission on exactly this range")]
    PermissionNotGranted,
    /// The request contains no permission.
    #[error("the request contains no permission")]
    PermissionMissing,
    /// The user has no password.
    #[error("the user has no password; it can only authenticate by certificate")]
    NoPassword,
    /// The request needs an administrator, and authentication is disabled.
    #[error(
        "this request needs an administrator: use the data directory of a member (`--data-dir`), \
         or a certificate that was issued with `--admin`"
    )]
    NotAdministrator,
    /// The request could change tasks and state, and authentication is disabled.
    #[error(
        "this request also covers the keys with the prefix \"_rk/\", which are reserved for tasks \
         and state; choose a narrower range, or send it as an administrator (`--data-dir`, or an \
         `--admin` certificate)"
    )]
    ReservedKeys,
    /// The request changes tasks or state, and authentication is disabled.
    #[error(
        "only managers can change tasks and state: use a certificate that was issued with \
         `--orchestrator` or `--admin`, or the data directory of a member (`--data-dir`)"
    )]
    NotOrchestrator,
}
wire_enum!(AuthRejection {
    1 => Denied,
    2 => NoUser,
    3 => InvalidToken,
    4 => OldRevision,
    5 => Failed,
    6 => NotEnabled,
    7 => RootMissing,
    8 => RootRoleMissing,
    9 => InvalidAuthManagement,
    10 => UserExists,
    11 => UserNotFound,
    12 => UserEmpty,
    13 => RoleExists,
    14 => RoleNotFound,
    15 => RoleEmpty,
    16 => RoleNotGranted,
    17 => PermissionNotGranted,
    18 => PermissionMissing,
    19 => NoPassword,
    20 => NotAdministrator,
    21 => ReservedKeys,
    22 => NotOrchestrator,
});

impl From<AuthRejection> for Rejection {
    fn from(why: AuthRejection) -> Self {
        Self::Auth(why)
    }
}

impl From<AuthRejection> for Error {
    fn from(why: AuthRejection) -> Self {
        Self::Rejected(why.into())
    }
}

/// The disk of a node failed, or its data is damaged.
///
/// A member that encounters this error must stop instead of retrying, because the disk's contents
/// are unknown after a failed sync.
///
/// If the operating system reported the failure, its [`std::io::Error`] is the
/// [source](std::error::Error::source) of this error. RocksDB reports its causes only as text.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct StorageFailure {
    /// The affected file or directory.
    pub file: String,
    /// What happened.
    pub why: String,
    /// What to do.
    pub next: String,
    /// Whether the [data is damaged](Self::damaged), in contrast to a failing disk.
    pub is_damage: bool,
    /// Whether the disk is full, or the user's disk quota is used up.
    pub is_disk_full: bool,
    source: IoSource,
}
wire_struct!(StorageFailure { file, why, next, is_damage, is_disk_full, source });

impl std::fmt::Display for StorageFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}; {}", self.file, self.why, self.next)
    }
}

impl std::error::Error for StorageFailure {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(self.source.0.as_deref()?)
    }
}

/// The I/O error behind a [`StorageFailure`]. The failure's text already describes that error, so
/// the source is neither encoded nor compared.
#[derive(Debug, Default, Clone)]
struct IoSource(Option<Arc<std::io::Error>>);

impl PartialEq for IoSource {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for IoSource {}

impl Wire for IoSource {
    fn encode(&self, _: &mut impl Sink) {}

    fn decode(_: &mut Reader) -> Result<Self, Malformed> {
        Ok(Self(None))
    }
}

#[ext(StorageFailureExt)]
#[doc(hidden)]
pub impl StorageFailure {
    /// Creates an error about `file`. `why` says what happened, and `next` says what to do.
    fn new(file: impl Into<String>, why: impl Into<String>, next: impl Into<String>) -> Self {
        Self { file: file.into(), why: why.into(), next: next.into(), ..Self::default() }
    }

    /// Returns the same error with other advice on what to do.
    fn with_advice(self, next: impl Into<String>) -> Self {
        Self { next: next.into(), ..self }
    }

    /// Creates an error for an I/O error on `file` during `action`.
    fn io(file: impl Into<String>, action: &str, error: &std::io::Error) -> Self {
        let is_disk_full = matches!(
            error.kind(),
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded
        );
        let next = match error.kind() {
            _ if is_disk_full => "the disk is full: free some space, then try again",
            std::io::ErrorKind::PermissionDenied => {
                "start this member as the owner of its data directory; if other users own some of \
                 the files, correct that with `chown -R`"
            }
            // RocksDB reports this only in the text of the error.
            _ if error.to_string().contains("Too many open files") => {
                "allow this process to open more files (`ulimit -n`), then restart this member"
            }
            _ => {
                "check the disk, then restart this member; if the disk is faulty, remove the \
                 member and let it join again"
            }
        };

        // An `io::Error` cannot be cloned, so it is rebuilt from its code, or from its kind and text.
        let source = match error.raw_os_error() {
            Some(code) => std::io::Error::from_raw_os_error(code),
            None => std::io::Error::new(error.kind(), error.to_string()),
        };
        let failure = Self::new(file, format!("{action} failed: {error}"), next);
        Self { is_disk_full, source: IoSource(Some(Arc::new(source))), ..failure }
    }

    /// Creates the error that aborts a read which has exceeded its limit. The view that set the
    /// limit handles it, so it never reaches a user.
    fn read_abandoned() -> Self {
        Self::new("", "the read has exceeded its limit", "")
    }

    /// Creates an error for a `file` whose content is damaged.
    fn damaged(file: impl Into<String>, why: impl Into<String>) -> Self {
        Self { is_damage: true, ..Self::new(file, why, DAMAGED) }
    }
}

/// The advice that is given for damaged data.
const DAMAGED: &str = "the data of this member is damaged; restart it to fetch the data from the \
                       other members. If they reject it, run `raft-kv member rm`, empty its data \
                       directory and let it join again";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_storage_failure_keeps_its_io_error_as_the_source() {
        let missing = std::fs::File::open("/no/such/file").unwrap_err();
        let failure = StorageFailure::io("file", "opening it", &missing).with_advice("create it");

        let source = std::error::Error::source(&failure).unwrap().downcast_ref::<std::io::Error>();
        assert_eq!(source.unwrap().raw_os_error(), missing.raw_os_error());
    }

    #[test]
    fn an_error_that_every_member_would_repeat_is_not_transient() {
        assert!(!Error::Rejected(Rejection::EmptyKey).is_transient());
        assert!(!Error::Unknown(Unknown::UnreadableResponse).is_transient());
        assert!(Error::Unknown(Unknown::ConnectionLost).is_transient());
        assert!(Error::NotDone(NotDone::NoLeader).is_transient());
        assert!(!Error::Stopped("the disk has failed".into()).is_transient());
        assert!(Error::Stopped("the disk has failed".into()).may_succeed_elsewhere());
    }
}
