//! Requests and responses between clients and members. Callers in the process and over QUIC use the
//! same types. Wire tags are shared between versions and never change their meaning.

use std::time::SystemTime;

#[cfg(any(test, feature = "test-hooks"))]
pub mod sample_requests;

use bytes::Bytes;
use raft_kv_store::CommandResponse;
use raft_kv_store::command::Command;
use raft_kv_types::error::Error;
use raft_kv_types::time::serialize_seconds;
use raft_kv_types::{
    AlarmKind, AlarmRequest, Alert, AuthChange, AuthQuery, AuthQueryResponse, CaRequest, CaResponse,
    ClusterId, EnrollRequest, FeedList, Header, HistoryQuery, HistoryQueryResponse, IdempotencyKey, Index,
    IssuedFor, LeaseId, LeaseStatus, Member, MemberKind, MemberRecord, NodeId, Placements, PointQuery,
    PointQueryResponse, QuotaRequest, RangeRequest, RangeResponse, ReadmitRequest, Revision, Role,
    SealingKeys, SecretString, StateHash, TenantChange, TenantStatus, Term, TreePage, TreeRequest, Txn,
    TxnResponse, Usage, WatchBatch, WatchRequest, wire_enum, wire_struct,
};
use serde::Serialize;

use crate::info::{ClusterVersions, Info};

/// A request to a member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Request {
    /// Reads keys.
    Range(RangeRequest),
    /// Changes the store: put, delete, a transaction that writes, leases.
    Command {
        /// What to change.
        command: Command,
        /// The client's ID for the command. A repeat with the same ID gets the first response and
        /// is not applied again.
        once: Option<IdempotencyKey>,
    },
    /// A transaction that only reads.
    ReadTxn(Txn),
    /// Removes old versions of keys.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
        /// Respond only after this member has removed the old versions from its store.
        physical: bool,
    },
    /// Renews a lease for its full time to live.
    LeaseKeepAlive(LeaseId),
    /// The remaining time of a lease.
    LeaseTimeToLive {
        /// The lease.
        id: LeaseId,
        /// Also list its keys.
        keys: bool,
    },
    /// All leases.
    Leases,
    /// The members.
    Members,
    /// The members in the responding member's own state, which may be outdated.
    LocalMembers,
    /// Makes a learner a voter.
    MemberPromote(NodeId),
    /// Removes a member permanently.
    MemberRemove {
        /// The member.
        id: NodeId,
        /// Whether to remove a voter that responds.
        force: bool,
    },
    /// The responding member and its view of the cluster.
    Info,
    /// A certificate for a client or tool.
    IssueCertificate {
        /// Its name, which the certificate contains.
        name: String,
        /// Its role. Managers get their certificate by joining, not by this request.
        role: Role,
        /// The rights of a client.
        issued_for: IssuedFor,
        /// The certificate signing request (DER). Only its public key is used.
        request: Bytes,
    },
    /// Moves leadership to a member, or to the most up-to-date one.
    MoveLeader(Option<NodeId>),
    /// Watches keys. The response is a stream of [`Response::Watch`].
    Watch(WatchRequest),
    /// Joins the cluster with a join token instead of a certificate.
    Join(JoinRequest),
    /// A member that has lost its log asks to be added again under a new ID. Its certificate proves
    /// its old ID.
    Rejoin {
        /// The certificate signing request (DER).
        request: Bytes,
        /// The member's name.
        name: String,
        /// The address of the member for other members and clients.
        addr: String,
        /// The URL of its etcd API; empty if it has none.
        client_url: String,
    },
    /// Changes users, roles or permissions.
    Auth(AuthChange),
    /// Reads users, roles or permissions.
    AuthQuery(AuthQuery),
    /// Creates a token for a user with a password.
    Authenticate {
        /// The user.
        name: String,
        /// Its password.
        password: SecretString,
    },
    /// Raises, clears or lists alarms.
    Alarm(AlarmRequest),
    /// The responding member's checksum of its key space at a revision; 0 means the current one.
    HashKv(Revision),
    /// Changes a member's name or address.
    MemberUpdate(MemberRecord),
    /// Raises the store's revision to at least this, and removes all history.
    RaiseRevision(Revision),
    /// A request to the cluster's certificate authority.
    Trust(CaRequest),
    /// A client or worker requests its first certificate with a token instead of a certificate.
    Enroll(EnrollRequest),
    /// A node whose certificate is no longer trusted requests a new one with a token.
    Readmit(ReadmitRequest),
    /// Reads rollback points. Commands change them.
    Points(PointQuery),
    /// Reads or sets the quota on live bytes.
    Quota(QuotaRequest),
    /// A backup of the whole state, as a stream of [`Response::Backup`].
    Backup {
        /// Whether to include the data encryption keys.
        keys: bool,
    },
    /// The times of revisions, as their authors are recorded.
    RevisionTimes {
        /// Only revisions after this one.
        since: Revision,
    },
    /// The cluster version, and the version that the responding member supports.
    ClusterVersions,
    /// A member that can't find the others asks for their addresses and sends those that it knows:
    /// its own, and those of connected members.
    MemberAddresses(Vec<(NodeId, String)>),
    /// A node with a cluster token asks whether the responding member's cluster knows the token. The
    /// node can't verify the member yet, so the request contains no secret.
    FindCluster {
        /// The proof of [`TokenClaim::Node`](raft_kv_net::pki::TokenClaim::Node).
        proof: Bytes,
        /// Sent by a new member: it has no data.
        new_member: Option<WaitingMember>,
    },
    /// The alerts that the responding member keeps in memory.
    UnstoredAlerts,
    /// Reads the history of keys. A command undoes a change.
    History(HistoryQuery),
    /// Lists keys as a tree.
    Tree(TreeRequest),
    /// Lists the change feeds that the caller may read. Commands change them.
    Feeds,
    /// Like [`Join`](Self::Join), for a read replica, a spare or a witness.
    JoinAs(JoinRequest, MemberKind),
    /// The placements in the responding member's own state, which may be outdated.
    Placements,
    /// Lists the tenants.
    Tenants,
    /// Changes the limits of a tenant. The response lists that tenant.
    ChangeTenant(TenantChange),
}
wire_enum!(Request {
    1 => Range(request), 2 => Command { command, once }, 3 => ReadTxn(request),
    4 => Compact { revision, physical }, 5 => LeaseKeepAlive(id), 6 => LeaseTimeToLive { id, keys },
    7 => Leases, 8 => Members, 9 => MemberPromote(id), 10 => MemberRemove { id, force }, 11 => Info,
    13 => IssueCertificate { name, role, issued_for, request }, 14 => MoveLeader(to),
    15 => Watch(request), 16 => Join(request), 17 => Rejoin { request, name, addr, client_url },
    18 => Auth(change), 19 => AuthQuery(query), 20 => Authenticate { name, password },
    21 => Alarm(request), 22 => HashKv(revision), 23 => MemberUpdate(record), 24 => RaiseRevision(to), 25 => Trust(call), 26 => Enroll(request), 27 => Readmit(request), 28 => Points(call),
    30 => Quota(call),
    29 => Backup { keys },
    33 => RevisionTimes { since }, 34 => ClusterVersions, 35 => MemberAddresses(addresses),
    36 => LocalMembers, 37 => FindCluster { proof, new_member }, 38 => UnstoredAlerts, 39 => History(query),
    40 => Tree(request), 41 => Feeds, 42 => JoinAs(request, kind), 43 => Placements, 44 => Tenants,
    45 => ChangeTenant(change),
});

/// The response to the [`Request`] of the same kind.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Response {
    /// Response to a range request.
    Range(RangeResponse),
    /// Response to a command.
    Command(CommandResponse),
    /// Response to a read-only transaction.
    Txn(TxnResponse),
    /// Response to requests that return no data.
    Done,
    /// Response to requests about one lease.
    Lease(LeaseStatus),
    /// IDs and granted seconds of all leases, in the order in which they expire.
    Leases(Vec<(LeaseId, i64)>),
    /// Response to requests that read or change members.
    Members(Vec<Member>),
    /// Response to an info request.
    Info(Box<Info>),
    /// A token.
    Token(SecretString),
    /// A certificate chain (DER) and the roots (DER) to trust.
    Certificate {
        /// The leaf first.
        chain: Vec<Bytes>,
        /// All trusted roots.
        roots: Vec<Bytes>,
    },
    /// One message of a watch.
    Watch(WatchBatch),
    /// Response to a join.
    Joined(Joined),
    /// Response to a request about users and roles.
    Auth(AuthQueryResponse),
    /// Response to a checksum request.
    Hash(StateHash),
    /// The alarms that are raised after the request.
    Alarms(Vec<(NodeId, AlarmKind)>),
    /// Response of the certificate authority.
    Trust(CaResponse),
    /// Response to a request about rollback points.
    Points(PointQueryResponse),
    /// Size of the live keys and values, and the quota.
    Usage(Usage),
    /// One part of a backup.
    Backup(BackupPart),
    /// Revisions and their times, in milliseconds since 1970. The revisions ascend.
    RevisionTimes(Vec<(Revision, i64)>),
    /// Response to a request about the cluster version.
    ClusterVersions(ClusterVersions),
    /// The address of the responding member, which comes first, and those of connected members.
    MemberAddresses(Vec<(NodeId, String)>),
    /// The responding member's cluster knows the token.
    FoundCluster {
        /// The proof of [`TokenClaim::Member`](raft_kv_net::pki::TokenClaim::Member).
        proof: Bytes,
    },
    /// The responding member has no cluster either, but the same token.
    NoCluster {
        /// Whether both have the same list of endpoints.
        same_endpoints: bool,
    },
    /// The alerts that the responding member keeps in memory.
    Alerts(Vec<Alert>),
    /// Response to a request about the history of keys.
    History(HistoryQueryResponse),
    /// One page of the tree of keys.
    Tree(TreePage),
    /// The change feeds that the caller may read.
    Feeds(FeedList),
    /// The placements of the members.
    Placements(Placements),
    /// Tenants with their limits and usage.
    Tenants(Vec<TenantStatus>),
}
wire_enum!(Response {
    1 => Range(response), 2 => Command(answer), 3 => Txn(response), 4 => Done, 5 => Lease(status),
    6 => Leases(leases), 7 => Members(members), 8 => Info(info), 9 => Token(token),
    10 => Certificate { chain, roots }, 11 => Watch(batch), 12 => Joined(joined),
    13 => Auth(view), 14 => Hash(hash), 15 => Alarms(alarms), 16 => Trust(reply), 17 => Points(reply),
    19 => Usage(usage),
    18 => Backup(part),
    21 => RevisionTimes(dates), 22 => ClusterVersions(versions), 23 => MemberAddresses(addresses),
    24 => FoundCluster { proof }, 25 => NoCluster { same_endpoints }, 26 => Alerts(alerts),
    27 => History(response), 28 => Tree(page), 29 => Feeds(list), 30 => Placements(placements),
    31 => Tenants(tenants),
});

/// A response as it is sent: its header and content, or the error.
pub type ServiceResult = Result<(Header, Response), Error>;

/// One message of a backup stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupPart {
    /// The description of the backup; always first.
    Begin(BackupInfo),
    /// The next bytes of its content.
    Data(Bytes),
}
wire_enum!(BackupPart { 1 => Begin(info), 2 => Data(bytes) });

/// Description of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct BackupInfo {
    /// The cluster it was made from.
    pub cluster: ClusterId,
    /// The member that made it.
    pub member: NodeId,
    /// The revision at which it is consistent.
    pub revision: Revision,
    /// The index of the last log entry that it includes.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The time at which it was made.
    #[serde(serialize_with = "serialize_seconds")]
    pub made: SystemTime,
    /// The version of `raft-kv` that made it.
    pub version: String,
    /// Size of its content in bytes. The content is a tar archive of a checkpoint's files.
    #[serde(rename = "content_bytes")]
    pub bytes: u64,
    /// Number of state files in it.
    pub files: u64,
    /// The revision that an incremental backup starts after; 0 for a full backup.
    pub since: Revision,
    /// Whether it includes the data encryption keys of the cluster's secrets.
    pub keys: bool,
    /// In an archive: the SHA-256 of the previous file; empty elsewhere.
    #[serde(skip)]
    pub follows: Bytes,
}
wire_struct!(BackupInfo + Default {
    cluster,
    member,
    revision,
    index,
    term,
    made as seconds,
    version,
    bytes,
    files,
    since,
    keys,
    follows
});

/// The request of a joining member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinRequest {
    /// The secret part of the join token.
    pub secret: SecretString,
    /// The certificate signing request (DER).
    pub request: Bytes,
    /// The requested name.
    pub name: String,
    /// The address of the member for other members and clients.
    pub addr: String,
    /// The URL of its etcd API, `https://host:port`; empty if it has none.
    pub client_url: String,
}
wire_struct!(JoinRequest { secret, request, name, addr, client_url });

/// A new member that waits for its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitingMember {
    /// The proof of [`TokenClaim::Endpoints`](raft_kv_net::pki::TokenClaim::Endpoints), which does not
    /// reveal them.
    pub endpoints: Bytes,
    /// The position of its own address among its endpoints.
    pub position: u64,
}
wire_struct!(WaitingMember { endpoints, position });

/// The response to a joining member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Joined {
    /// The cluster joined.
    pub cluster: ClusterId,
    /// The permanent ID of the new member.
    pub node: NodeId,
    /// Its certificate chain (DER), leaf first.
    pub chain: Vec<Bytes>,
    /// The roots to trust (DER).
    pub roots: Vec<Bytes>,
    /// The members, including the new one.
    pub members: Vec<Member>,
    /// The data encryption keys of the cluster's secrets.
    pub keys: SealingKeys,
}
wire_struct!(Joined { cluster, node, chain, roots, members, keys });

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft_kv_types::codec::Wire;
    use raft_kv_types::error::{NotDone, Rejection, Unknown};
    use raft_kv_types::{AlertKind, MemberRole};

    use super::*;

    fn requests() -> Vec<Request> {
        sample_requests::sample_requests(NodeId(u64::MAX), "s")
    }

    fn answers() -> Vec<ServiceResult> {
        let header = Header { cluster: ClusterId(1), member: NodeId(2), revision: 3, term: 4 };
        let record =
            MemberRecord { id: NodeId(1), name: "m".into(), addr: "h:1".into(), client_url: "u".into() };
        let members = vec![Member { record, role: MemberRole::Learner }];
        let (chain, roots) = (vec![Bytes::from_static(b"c")], vec![Bytes::from_static(b"r")]);
        let joined = Joined {
            cluster: ClusterId(1),
            node: NodeId(2),
            chain: chain.clone(),
            roots: roots.clone(),
            members: members.clone(),
            keys: raft_kv_net::pki::Keyring::generate().handed(),
        };
        let replies = [
            Response::Range(RangeResponse::default()),
            Response::Command(CommandResponse::Members(members.clone())),
            Response::Txn(TxnResponse::default()),
            Response::Done,
            Response::Lease(LeaseStatus { id: 1, keys: vec!["k".into()], ..LeaseStatus::default() }),
            Response::Leases(vec![(1, 2)]),
            Response::Members(members),
            Response::Info(Box::new(Info {
                name: "n".into(),
                log_syncs: 1,
                proposals: 2,
                ..Info::default()
            })),
            Response::Token("t".into()),
            Response::Certificate { chain, roots },
            Response::Watch(WatchBatch::Compacted(7)),
            Response::Watch(WatchBatch::Progress(7)),
            Response::Watch(WatchBatch::Changes(vec![])),
            Response::Joined(joined),
            Response::Backup(BackupPart::Begin(BackupInfo { version: "1".into(), ..BackupInfo::default() })),
            Response::Backup(BackupPart::Data(Bytes::from_static(b"part"))),
            Response::RevisionTimes(vec![(3, 4), (5, 6)]),
            Response::ClusterVersions(ClusterVersions { cluster: 5, member: 6 }),
            Response::MemberAddresses(vec![(NodeId(1), "h:1".into())]),
            Response::FoundCluster { proof: Bytes::from_static(b"p") },
            Response::NoCluster { same_endpoints: true },
            Response::Alerts(vec![Alert::new(AlertKind::DiskLow, "s", "t", SystemTime::UNIX_EPOCH)]),
        ];
        let errors = [
            Error::Rejected(Rejection::EmptyRange),
            Error::NotDone(NotDone::NoState),
            Error::Unknown(Unknown::ConnectionLost),
            Error::Stopped("disk".into()),
        ];
        replies.into_iter().map(|reply| Ok((header, reply))).chain(errors.map(Err)).collect()
    }

    /// The value survives a round trip, and truncated or extended bytes are rejected.
    fn check<T: Wire + PartialEq + std::fmt::Debug>(value: &T) {
        let bytes = value.to_bytes();
        assert_eq!(&T::from_bytes(bytes.clone()).unwrap(), value);
        for len in 0..bytes.len() {
            assert!(T::from_bytes(bytes.slice(..len)).is_err(), "{len} bytes of {value:?}");
        }
        assert!(T::from_bytes([&bytes[..], &[0]].concat().into()).is_err(), "more than {value:?}");
    }

    #[test]
    fn calls_and_answers_read_back() {
        requests().iter().for_each(check);
        answers().iter().for_each(check);
    }

    #[test]
    fn tags_keep_their_meaning() {
        let tags = |at: usize, requests: &[Request]| {
            let mut tags: Vec<u8> = requests.iter().map(|request| request.to_bytes()[at]).collect();
            tags.dedup();
            tags
        };
        let mut requests = requests();
        assert_eq!(tags(0, &requests), Vec::from_iter((1..=11).chain(13..=30).chain(33..=45)));
        requests.retain(|request| matches!(request, Request::Trust(_)));
        assert_eq!(tags(1, &requests), Vec::from_iter((1..=9).chain(12..=16).chain(30..=34)));
    }

    /// Other tests send the samples, so a new request is tested as soon as it is added there.
    #[test]
    fn every_kind_of_request_has_a_sample() {
        let samples: Vec<Bytes> = requests().iter().map(Wire::to_bytes).collect();
        let kinds: [(&[u8], &str); 7] = [
            (&[], "Request"),
            (&[19], "AuthQuery"),
            (&[21], "AlarmRequest"),
            (&[25], "CaRequest"),
            (&[28], "PointQuery"),
            (&[30], "QuotaRequest"),
            (&[39], "HistoryQuery"),
        ];
        for (start, name) in kinds {
            for tag in 0..=u8::MAX {
                let start = [start, &[tag]].concat();
                let decoded = Request::from_bytes(start.clone().into());
                let exists = !decoded.is_err_and(|error| error.what == format!("unknown kind of {name}"));
                let has_sample = samples.iter().any(|sample| sample.starts_with(&start));
                assert_eq!(has_sample, exists, "{name} with the tag {tag}: see `sample_requests`");
            }
        }
    }

    proptest! {
        #[test]
        fn foreign_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300), tag in 0..20u8) {
            let tagged = Bytes::from([&[tag], &bytes[..]].concat());
            let _ = (Request::from_bytes(tagged.clone()), Response::from_bytes(tagged));
            let _ = (Request::from_bytes(bytes.clone().into()), ServiceResult::from_bytes(bytes.into()));
        }
    }
}
