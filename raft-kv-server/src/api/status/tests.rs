//! Tests each row of the error table.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_kv::NodeId;
use raft_kv::serving::NotDoneExt;
use raft_kv_types::codec::Wire;

use super::*;

const ADDRESS: &str = "10.1.2.3:2380";

/// Every error with its expected code and text. A text that begins with a bracket is raft-kv's own,
/// and only its beginning is compared.
fn table() -> Vec<(Error, Code, &'static str)> {
    use Code::*;
    let (len, max, why) = (9, 5, String::from("why"));
    let rejections = vec![
        (Rejection::EmptyKey, InvalidArgument, "etcdserver: key is not provided"),
        (Rejection::KeyTooLarge { len, max }, InvalidArgument, "etcdserver: request is too large"),
        (
            Rejection::ValueTooLarge { len, max },
            InvalidArgument,
            "etcdserver: request is too large",
        ),
        (
            Rejection::RequestTooLarge { len, max },
            InvalidArgument,
            "etcdserver: request is too large",
        ),
        (
            Rejection::TooManyOps { list: "success".into(), len, max },
            InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
        (
            Rejection::NestedTooDeep { max },
            InvalidArgument,
            "etcdserver: too many operations in txn request",
        ),
        (
            Rejection::DuplicateKey { key: "k".into() },
            InvalidArgument,
            "etcdserver: duplicate key given in txn request",
        ),
        (Rejection::EmptyRange, InvalidArgument, "mvcc: watcher range is empty"),
        (Rejection::NegativeRevision { revision: -1 }, InvalidArgument, "[invalid revision -1"),
        (
            Rejection::Compacted { requested: 1, compacted: 2 },
            OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            Rejection::FutureRevision { requested: 3, current: 2 },
            OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (Rejection::KeyNotFound, InvalidArgument, "etcdserver: key not found"),
        (Rejection::ValueProvided, InvalidArgument, "etcdserver: value is provided"),
        (Rejection::LeaseProvided, InvalidArgument, "etcdserver: lease is provided"),
        (Rejection::LeaseNotFound { id: 7 }, NotFound, "etcdserver: requested lease not found"),
        (Rejection::LeaseExists { id: 7 }, FailedPrecondition, "etcdserver: lease already exists"),
        (
            Rejection::LeaseOutOfBounds { field: "ttl".into(), value: 10, min: 1, max: 9 },
            OutOfRange,
            "etcdserver: too large lease TTL",
        ),
        (
            Rejection::LeaseOutOfBounds { field: "id".into(), value: -1, min: 1, max: 9 },
            InvalidArgument,
            "[invalid lease id -1",
        ),
        (
            Rejection::RequestSuperseded { seq: 1, newest: 2 },
            FailedPrecondition,
            "[request 1 of this client",
        ),
        (
            Rejection::StaleLeader { decided: 1, applied: 2 },
            Unavailable,
            "etcdserver: leader changed",
        ),
        (Rejection::BlockedByJob, Unavailable, "[this command has to wait"),
        (Rejection::SessionReplaced, Aborted, "[this session was replaced"),
        (Rejection::TooManySessions, ResourceExhausted, "[this member has the maximum"),
        (Rejection::TooManyFences { max: 5 }, ResourceExhausted, "[the cluster already has 5"),
        (Rejection::ReservedPrefix, PermissionDenied, "[keys with the prefix \"_rk/\""),
        (
            Rejection::VersionConflict { what: "a".into(), given: 1, stored: 2 },
            Aborted,
            "[a was changed",
        ),
        (
            Rejection::UndoConflict { key: "a".into(), changed: 3, keys: 1 },
            Aborted,
            "[the undo would overwrite",
        ),
        (Rejection::FenceClosed { held: 2 }, Aborted, "[this term has not acquired the fence"),
        (
            Rejection::Fenced { term: 1, held: 2 },
            Aborted,
            "[this write comes from the leader of term 1",
        ),
        (Rejection::Exists { what: "a".into() }, AlreadyExists, "[a already exists"),
        (Rejection::ObjectNotFound { what: "a".into() }, NotFound, "[there is no a"),
        (
            Rejection::NameTaken { kind: "service".into(), name: "a".into() },
            AlreadyExists,
            "[another service",
        ),
        (
            Rejection::InUse { what: "a".into(), by: "b".into() },
            FailedPrecondition,
            "[a is used by b",
        ),
        (
            Rejection::InvalidTaskChange { task: "a".into(), why: "no".into() },
            FailedPrecondition,
            "[task a: no",
        ),
        (
            Rejection::BatchTooLarge { what: "keys".into(), len: 2, max: 1 },
            InvalidArgument,
            "[the batch has 2",
        ),
        (
            Rejection::InsufficientDiskSpace { needed: 2, free: 1 },
            ResourceExhausted,
            "[the snapshot needs 2 bytes",
        ),
        (Rejection::ResponseTooLarge { max }, ResourceExhausted, "[the response would exceed"),
        (Rejection::MemberNotFound { id: NodeId(1) }, NotFound, "etcdserver: member not found"),
        (
            Rejection::MemberConflict {
                field: MemberField::Address,
                value: ADDRESS.into(),
                owner: NodeId(1),
            },
            FailedPrecondition,
            "etcdserver: Peer URLs already exists",
        ),
        (
            Rejection::MemberConflict {
                field: MemberField::Name,
                value: "n".into(),
                owner: NodeId(1),
            },
            FailedPrecondition,
            "[another member has that name",
        ),
        (
            Rejection::MemberRequired { id: NodeId(1), why: why.clone() },
            FailedPrecondition,
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        (
            Rejection::InvalidMemberChange { id: NodeId(1), why: why.clone() },
            FailedPrecondition,
            "[member 0000",
        ),
        (
            Rejection::TooManyMembers { max },
            FailedPrecondition,
            "etcdserver: too many learner members in cluster",
        ),
        (Rejection::InvalidJoinToken { why: why.clone() }, Unauthenticated, "[invalid join token"),
        (
            Rejection::CertificateRejected { why: why.clone() },
            Unauthenticated,
            "[certificate rejected",
        ),
        (Rejection::HandshakeFailed { why: why.clone() }, Unauthenticated, "[certificate rejected"),
        (Rejection::NodeRemoved, Unauthenticated, "[certificate rejected"),
        (Rejection::WorkerExcluded, Unauthenticated, "[certificate rejected"),
        (Rejection::BackupKeyOutdated, InvalidArgument, "[invalid backup key"),
        (
            Rejection::NotAllowed { role: "worker".into() },
            PermissionDenied,
            "etcdserver: permission denied",
        ),
        (Rejection::invalid("field", "why"), InvalidArgument, "[invalid field"),
        (Rejection::Malformed { what: why.clone() }, InvalidArgument, "[data can't be decoded"),
        (
            Rejection::NoDiskRoom { needed: 2, room: 1 },
            ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            Rejection::QuotaExceeded { live: 1, quota: 2 },
            ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            Rejection::AlarmActive { kind: AlarmKind::DiskLow },
            ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            Rejection::AlarmActive { kind: AlarmKind::NoSpace },
            ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            Rejection::AlarmActive { kind: AlarmKind::Corrupt },
            DataLoss,
            "etcdserver: corrupt cluster",
        ),
    ];

    let auth = [
        (AuthRejection::Denied, PermissionDenied, "etcdserver: permission denied"),
        (AuthRejection::NoUser, InvalidArgument, "etcdserver: user name is empty"),
        (AuthRejection::InvalidToken, Unauthenticated, "etcdserver: invalid auth token"),
        (AuthRejection::OldRevision, InvalidArgument, "etcdserver: revision of auth store is old"),
        (
            AuthRejection::Failed,
            InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
        (
            AuthRejection::NotEnabled,
            FailedPrecondition,
            "etcdserver: authentication is not enabled",
        ),
        (AuthRejection::RootMissing, FailedPrecondition, "etcdserver: root user does not exist"),
        (
            AuthRejection::RootRoleMissing,
            FailedPrecondition,
            "etcdserver: root user does not have root role",
        ),
        (
            AuthRejection::InvalidAuthManagement,
            InvalidArgument,
            "etcdserver: invalid auth management",
        ),
        (AuthRejection::UserExists, FailedPrecondition, "etcdserver: user name already exists"),
        (AuthRejection::UserNotFound, FailedPrecondition, "etcdserver: user name not found"),
        (AuthRejection::UserEmpty, InvalidArgument, "etcdserver: user name is empty"),
        (AuthRejection::RoleExists, FailedPrecondition, "etcdserver: role name already exists"),
        (AuthRejection::RoleNotFound, FailedPrecondition, "etcdserver: role name not found"),
        (AuthRejection::RoleEmpty, InvalidArgument, "etcdserver: role name is empty"),
        (
            AuthRejection::RoleNotGranted,
            FailedPrecondition,
            "etcdserver: role is not granted to the user",
        ),
        (
            AuthRejection::PermissionNotGranted,
            FailedPrecondition,
            "etcdserver: permission is not granted to the role",
        ),
        (AuthRejection::PermissionMissing, InvalidArgument, "etcdserver: permission not given"),
        (
            AuthRejection::NoPassword,
            InvalidArgument,
            "etcdserver: authentication failed, invalid user ID or password",
        ),
        (AuthRejection::NotAdministrator, PermissionDenied, "[this request needs an administrator"),
        (AuthRejection::ReservedKeys, PermissionDenied, "[this request also covers the keys"),
        (AuthRejection::NotOrchestrator, PermissionDenied, "[only managers can change tasks"),
    ];

    let not_done = [
        (NotDone::NoLeader, Unavailable, "etcdserver: no leader"),
        (NotDone::NotLeader, Unavailable, "etcdserver: leader changed"),
        (NotDone::Busy, Unavailable, "etcdserver: too many requests; try again"),
        (NotDone::ShuttingDown, Unavailable, "etcdserver: server stopped"),
        (NotDone::Deadline, Unavailable, "etcdserver: request timed out"),
        (NotDone::ChangeInProgress, Unavailable, "etcdserver: unhealthy cluster"),
        (
            NotDone::Unreachable(format!("{ADDRESS} does not respond")),
            Unavailable,
            "etcdserver: unhealthy cluster",
        ),
        (NotDone::StorageFailed("a file".into()), Unavailable, "etcdserver: unhealthy cluster"),
        (NotDone::Blocked, Unavailable, "[a rollback or a large delete"),
        (NotDone::DiskFull, Unavailable, "[this member cannot keep up"),
        (NotDone::NoState, Unavailable, "etcdserver: no leader"),
        (
            NotDone::Lagging { max_lag: Duration::from_secs(2) },
            Unavailable,
            "[this member may be more than 2s",
        ),
        (
            NotDone::limit_reached("watches"),
            ResourceExhausted,
            "[this client has used up its share of the",
        ),
        (
            NotDone::TooManyJoinFailures { retry_after: Duration::ZERO },
            ResourceExhausted,
            "etcdserver: too many requests",
        ),
        (
            NotDone::TooManyWrongPasswords { retry_after: Duration::ZERO },
            ResourceExhausted,
            "[too many wrong passwords",
        ),
    ];

    let lost = "etcdserver: request timed out, possibly due to connection lost";
    let failed = "etcdserver: request timed out, possibly due to previous leader failure";
    use raft_kv::Unknown as U;
    let unknown = [
        (U::Deadline, Unavailable, "etcdserver: request timed out"),
        (U::LeaderChanged, Unavailable, failed),
        (U::ConnectionLost, Unavailable, lost),
        (U::ShuttingDown, Unavailable, "etcdserver: server stopped"),
        (U::SkippedBySnapshot, Unavailable, "etcdserver: request timed out"),
        (U::ResponseTooLarge, ResourceExhausted, "[the transaction was executed"),
        (U::UnreadableResponse, Unavailable, "[the response can't be decoded"),
    ];
    let stopped =
        (Error::Stopped("/data: no space".into()), Unavailable, "etcdserver: server stopped");

    rejections
        .into_iter()
        .chain(auth.map(|(why, code, text)| (why.into(), code, text)))
        .map(|(why, code, text)| (Error::Rejected(why), code, text))
        .chain(not_done.map(|(why, code, text)| (Error::NotDone(why), code, text)))
        .chain(unknown.map(|(why, code, text)| (Error::Unknown(why), code, text)))
        .chain([stopped])
        .collect()
}

#[test]
fn errors_have_the_code_and_text_of_etcd() {
    for (error, code, expect) in table() {
        let result = status(error.clone());
        assert_eq!(result.code(), code, "{error:?}");
        match expect.strip_prefix('[') {
            Some(own) => {
                assert!(result.message().starts_with(own), "{error:?}: {}", result.message())
            }
            None => assert_eq!(result.message(), expect, "{error:?}"),
        }
        assert!(!result.message().contains(ADDRESS), "{error:?} names an address");
    }
}

/// Each variant is identified by its tags in the wire format.
#[test]
fn table_contains_every_error() {
    let tags: BTreeSet<Vec<u8>> = table()
        .into_iter()
        .map(|(error, ..)| {
            let depth = match error {
                Error::Rejected(Rejection::Auth(_)) => 3,
                Error::Stopped(_) => 1,
                _ => 2,
            };
            error.to_bytes()[..depth].to_vec()
        })
        .collect();

    // This check finds variants without a row above. A new variant without an arm in `status` does
    // not compile.
    let auth = 31;
    let rejections = (1..=8)
        .chain(10..=33)
        .chain(40..=42)
        .chain(45..=63)
        .filter(|tag| *tag != auth)
        .map(|tag| vec![1, tag]);
    let all = rejections
        .chain((1..=22).map(|tag| vec![1, auth, tag]))
        .chain((1..=9).chain(20..=25).map(|tag| vec![2, tag]))
        .chain((1..=7).map(|tag| vec![3, tag]))
        .chain([vec![4]]);
    assert_eq!(tags, all.collect());
}

#[test]
fn the_end_of_a_stream_does_not_quote_a_long_request() {
    let status = rejected(Rejection::invalid("kind", "x".repeat(1 << 20)));
    let sent = crate::api::response_stream::trailers(&status).into_trailers().unwrap();

    let received = Status::from_header_map(&sent).unwrap();
    assert_eq!(received.code(), status.code());
    assert!(received.message().len() < UNCOUNTED_RESPONSE_BYTES);
}
