//! Converts every error of the crate `raft-kv` to the gRPC code and text of etcd. Clients match on
//! both.
//!
//! An error that has no equivalent in etcd gets the closest code and its own text. No text may
//! contain the address of a member. A test lists every error, so that a new error cannot get a code
//! by accident.

use std::borrow::Cow;

use raft_kv::auth::AuthRejection;
use raft_kv::cluster::MemberField;
use raft_kv::quota::AlarmKind;
use raft_kv::serving::limits::UNCOUNTED_RESPONSE_BYTES;
use raft_kv::{Error, NotDone, Rejection, Unknown};
use tonic::{Code, Status};

/// Error texts of etcd that services use directly.
pub mod text {
    /// A range, put or delete without a key.
    pub const EMPTY_KEY: &str = "etcdserver: key is not provided";
    /// An operation without a request, or `ignore_value` for a missing key.
    pub const KEY_NOT_FOUND: &str = "etcdserver: key not found";
    /// An unknown sort order or target.
    pub const INVALID_SORT: &str = "etcdserver: invalid sort option";
    /// More than 128 operations in a list.
    pub const TOO_MANY_OPS: &str = "etcdserver: too many operations in txn request";
    /// An invalid member address.
    pub const BAD_URLS: &str = "etcdserver: given member URLs are invalid";
    /// The promotion of a voter.
    pub const NOT_LEARNER: &str = "etcdserver: can only promote a learner member";
    /// The promotion of a learner that is not caught up.
    pub const LEARNER_NOT_READY: &str =
        "etcdserver: can only promote a learner member which is in sync with leader";
    /// A member that cannot become leader.
    pub const BAD_TRANSFEREE: &str = "etcdserver: bad leader transferee";
    /// A request that only the leader serves.
    pub const NOT_LEADER: &str = "etcdserver: not leader";
    /// The cluster has no leader.
    pub const NO_LEADER: &str = "etcdserver: no leader";
    /// A request that learners do not serve.
    pub const LEARNER: &str = "etcdserver: rpc not supported for learner";
    /// A request for which there is no room at the moment. The text differs from etcd's, because
    /// the Go client would otherwise replace the code with etcd's code.
    pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests; try again";
    /// A request that exceeds a size limit.
    pub const TOO_LARGE: &str = "etcdserver: request is too large";
}

/// The status that an etcd client expects for `error`.
pub fn status(error: Error) -> Status {
    match error {
        Error::Rejected(rejection) => rejected(rejection),
        Error::NotDone(why) => not_done(&why),
        Error::Unknown(why) => unknown(&why),
        // The details of a disk failure are only logged.
        _ => Status::unavailable("etcdserver: server stopped"),
    }
}

/// Keeps only the beginning and the end of a long error text. The text may quote a whole request,
/// and errors are sent without a budget.
pub fn shortened(text: &str) -> Cow<'_, str> {
    const KEPT_BYTES: usize = UNCOUNTED_RESPONSE_BYTES / 4;
    if text.len() <= 2 * KEPT_BYTES {
        return text.into();
    }

    let beginning = String::from_utf8_lossy(&text.as_bytes()[..KEPT_BYTES]);
    let end = String::from_utf8_lossy(&text.as_bytes()[text.len() - KEPT_BYTES..]);
    format!("{beginning}...{end}").into()
}

/// Returns a replacement for `status` if its text has to be [`shortened`].
pub fn with_shortened_text(status: &Status) -> Option<Status> {
    let Cow::Owned(text) = shortened(status.message()) else { return None };
    Some(Status::with_metadata(status.code(), text, status.metadata().clone()))
}

/// The status that an etcd client expects for `rejection`.
pub fn rejected(rejection: Rejection) -> Status {
    use Code::*;
    let with_own_text = |code| Status::new(code, rejection.to_string());

    let (code, text) = match &rejection {
        Rejection::EmptyKey => (InvalidArgument, text::EMPTY_KEY),
        Rejection::KeyTooLarge { .. }
        | Rejection::ValueTooLarge { .. }
        | Rejection::RequestTooLarge { .. } => (InvalidArgument, text::TOO_LARGE),
        Rejection::TooManyOps { .. } | Rejection::NestedTooDeep { .. } => {
            (InvalidArgument, text::TOO_MANY_OPS)
        }
        Rejection::DuplicateKey { .. } => {
            (InvalidArgument, "etcdserver: duplicate key given in txn request")
        }
        Rejection::EmptyRange => (InvalidArgument, "mvcc: watcher range is empty"),
        Rejection::Compacted { .. } => {
            (OutOfRange, "etcdserver: mvcc: required revision has been compacted")
        }
        Rejection::FutureRevision { .. } => {
            (OutOfRange, "etcdserver: mvcc: required revision is a future revision")
        }
        Rejection::KeyNotFound => (InvalidArgument, text::KEY_NOT_FOUND),
        Rejection::ValueProvided => (InvalidArgument, "etcdserver: value is provided"),
        Rejection::LeaseProvided => (InvalidArgument, "etcdserver: lease is provided"),
        Rejection::LeaseNotFound { .. } => (NotFound, "etcdserver: requested lease not found"),
        Rejection::LeaseExists { .. } => (FailedPrecondition, "etcdserver: lease already exists"),
        Rejection::LeaseOutOfBounds { value, max, .. } if value > max => {
            (OutOfRange, "etcdserver: too large lease TTL")
        }
        Rejection::StaleLeader { .. } => return Status::unavailable("etcdserver: leader changed"),
        Rejection::MemberNotFound { .. } => (NotFound, "etcdserver: member not found"),
        Rejection::MemberConflict { field: MemberField::Name, .. } => {
            return Status::failed_precondition("another member has that name; choose another");
        }
        Rejection::MemberConflict { .. } => {
            (FailedPrecondition, "etcdserver: Peer URLs already exists")
        }
        Rejection::MemberRequired { .. } => (
            FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Rejection::TooManyMembers { .. } => {
            (FailedPrecondition, "etcdserver: too many learner members in cluster")
        }
        Rejection::QuotaExceeded { .. }
        | Rejection::NoDiskRoom { .. }
        | Rejection::AlarmActive { kind: AlarmKind::NoSpace | AlarmKind::DiskLow } => {
            (ResourceExhausted, "etcdserver: mvcc: database space exceeded")
        }
        Rejection::AlarmActive { kind: AlarmKind::Corrupt } => {
            (DataLoss, "etcdserver: corrupt cluster")
        }
        Rejection::Auth(why) => return auth(why),
        Rejection::NotAllowed { .. } => (PermissionDenied, "etcdserver: permission denied"),
        Rejection::RequestSuperseded { .. }
        | Rejection::InvalidMemberChange { .. }
        | Rejection::InUse { .. }
        | Rejection::InvalidTaskChange { .. } => return with_own_text(FailedPrecondition),
        Rejection::InvalidJoinToken { .. }
        | Rejection::CertificateRejected { .. }
        | Rejection::HandshakeFailed { .. }
        | Rejection::NodeRemoved
        | Rejection::WorkerExcluded => {
            return with_own_text(Unauthenticated);
        }
        Rejection::ResponseTooLarge { .. }
        | Rejection::InsufficientDiskSpace { .. }
        | Rejection::TooManyFences { .. }
        | Rejection::TooManySessions => return with_own_text(ResourceExhausted),
        Rejection::BlockedByJob => return with_own_text(Unavailable),
        Rejection::ReservedPrefix => return with_own_text(PermissionDenied),
        Rejection::VersionConflict { .. }
        | Rejection::UndoConflict { .. }
        | Rejection::Fenced { .. }
        | Rejection::FenceClosed { .. }
        | Rejection::SessionReplaced => return with_own_text(Aborted),
        Rejection::Exists { .. } | Rejection::NameTaken { .. } => {
            return with_own_text(AlreadyExists);
        }
        Rejection::ObjectNotFound { .. } => return with_own_text(NotFound),
        _ => return with_own_text(InvalidArgument),
    };
    Status::new(code, text)
}

fn auth(why: &AuthRejection) -> Status {
    use Code::{FailedPrecondition, InvalidArgument, PermissionDenied, Unauthenticated};
    let (code, text) = match why {
        AuthRejection::Denied => (PermissionDenied, "etcdserver: permission denied"),
        AuthRejection::NoUser | AuthRejection::UserEmpty => {
            (InvalidArgument, "etcdserver: user name is empty")
        }
        AuthRejection::InvalidToken => (Unauthenticated, "etcdserver: invalid auth token"),
        AuthRejection::OldRevision => {
            (InvalidArgument, "etcdserver: revision of auth store is old")
        }
        AuthRejection::Failed | AuthRejection::NoPassword => {
            (InvalidArgument, "etcdserver: authentication failed, invalid user ID or password")
        }
        AuthRejection::NotEnabled => {
            (FailedPrecondition, "etcdserver: authentication is not enabled")
        }
        AuthRejection::RootMissing => (FailedPrecondition, "etcdserver: root user does not exist"),
        AuthRejection::RootRoleMissing => {
            (FailedPrecondition, "etcdserver: root user does not have root role")
        }
        AuthRejection::InvalidAuthManagement => {
            (InvalidArgument, "etcdserver: invalid auth management")
        }
        AuthRejection::UserExists => (FailedPrecondition, "etcdserver: user name already exists"),
        AuthRejection::UserNotFound => (FailedPrecondition, "etcdserver: user name not found"),
        AuthRejection::RoleExists => (FailedPrecondition, "etcdserver: role name already exists"),
        AuthRejection::RoleNotFound => (FailedPrecondition, "etcdserver: role name not found"),
        AuthRejection::RoleEmpty => (InvalidArgument, "etcdserver: role name is empty"),
        AuthRejection::RoleNotGranted => {
            (FailedPrecondition, "etcdserver: role is not granted to the user")
        }
        AuthRejection::PermissionNotGranted => {
            (FailedPrecondition, "etcdserver: permission is not granted to the role")
        }
        AuthRejection::PermissionMissing => (InvalidArgument, "etcdserver: permission not given"),
        // etcd has no such error: without authentication, every client is an administrator.
        _ => return Status::permission_denied(why.to_string()),
    };
    Status::new(code, text)
}

fn not_done(why: &NotDone) -> Status {
    match why {
        NotDone::NoLeader | NotDone::NoState => Status::unavailable(text::NO_LEADER),
        NotDone::NotLeader => Status::unavailable("etcdserver: leader changed"),
        // etcd uses the code `ResourceExhausted` for this, but clients treat that as final.
        NotDone::Busy => Status::unavailable(text::TOO_MANY_REQUESTS),
        NotDone::TooManyJoinFailures { .. } => {
            Status::resource_exhausted("etcdserver: too many requests")
        }
        // etcd has no such limits.
        NotDone::LimitReached { .. } | NotDone::TooManyWrongPasswords { .. } => {
            Status::resource_exhausted(why.to_string())
        }
        NotDone::Lagging { .. } | NotDone::Blocked | NotDone::DiskFull => {
            Status::unavailable(why.to_string())
        }
        NotDone::ShuttingDown => Status::unavailable("etcdserver: server stopped"),
        NotDone::Deadline => Status::unavailable("etcdserver: request timed out"),
        _ => Status::unavailable("etcdserver: unhealthy cluster"),
    }
}

/// The request may have been done. etcd uses the same code for this case. Its Go client repeats a
/// write only if it was certainly not sent, whatever the code.
fn unknown(why: &Unknown) -> Status {
    Status::unavailable(match why {
        Unknown::Deadline | Unknown::SkippedBySnapshot => "etcdserver: request timed out",
        Unknown::LeaderChanged => {
            "etcdserver: request timed out, possibly due to previous leader failure"
        }
        Unknown::ConnectionLost => "etcdserver: request timed out, possibly due to connection lost",
        Unknown::ShuttingDown => "etcdserver: server stopped",
        Unknown::ResponseTooLarge => return Status::resource_exhausted(why.to_string()),
        _ => return Status::unavailable(why.to_string()),
    })
}

#[cfg(test)]
mod tests;
