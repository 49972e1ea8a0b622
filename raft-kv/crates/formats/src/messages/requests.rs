//! The table of all requests to a member, with the tag, fields, response and policy of each.
//!
//! A new request needs a row here, a handler in `requests/dispatch.rs` of the crate `raft-kv`, and a
//! method of the client. A new type of response goes into `responses.rs`. Tests fail until the
//! request is also in `sample_requests.rs`, in the tests of `policy.rs` and `messages.rs`, and, if
//! it is audited, in the audit log.

use bytes::Bytes;
use raft_kv_orchestration::{Availability, Changed, Labels, Object, ObjectKey, TaskState};
use raft_kv_store::CommandResponse;
use raft_kv_store::auth::AccessRequest::{
    self, Admin, Everything, LeaseKeys, LeaseRenewal, Named, Open,
};
use raft_kv_types::{
    AlarmKind, AlarmRequest, Alert, AlertKind, AuthChange, AuthQuery, AuthQueryResponse,
    BackupReport, CaRequest, CaResponse, DiffPage, DiffRequest, EnrollRequest, HistoryPage,
    HistoryRequest, HistoryUsage, IdempotencyKey, IssuedFor, LeaseId, LeaseStatus, Member,
    MemberKind, MemberRecord, NodeId, PointList, QuotaRequest, RangeRequest, RangeResponse,
    ReadmitRequest, Retention, Revision, Role, SecretBytes, SecretString, StateHash, TreePage,
    TreeRequest, Txn, TxnResponse, UndoPreview, UndoRequest, Unreadable, Usage, WatchRequest,
    wire_enum, wire_struct,
};
use tracing::Level;

use super::policy::AuthorizeOn::{Current, Served, UpToDate};
use super::policy::ServedBy::{Connection, JoinConnection};
use super::policy::{RequestPolicy, read, repeatable_write, write};
use super::responses::{
    ArchivedRecords, AuthoredBatch, BackupPart, FromResponse, Joined, Response,
};
use crate::info::Info;

/// A request whose type determines the type of its response. These types are in [`call`].
pub trait Call: Into<Request> {
    /// The content of its response, or of each response in a stream.
    type Response: FromResponse;
}

/// Defines [`Request`], its encoding, its policy and the types in [`call`] from rows of the form
/// `tag => Name(fields) -> response = policy;`.
macro_rules! requests {
    ($(
        $(#[$doc:meta])*
        $tag:literal => $name:ident $(($item:ident: $item_type:ty))? $({ $($field:ident: $field_type:ty),* })?
            -> $response:ty = $policy:expr;
    )*) => {
        /// A request to a member.
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "the text of a request explains its fields")]
        pub enum Request {
            $($(#[$doc])* $name $(($item_type))? $({ $($field: $field_type),* })?,)*
        }
        wire_enum!(Request { $($tag => $name $(($item))? $({ $($field),* })?),* });

        impl Request {
            /// Returns the request's effect, who may send it, and where it is served.
            #[allow(unused_variables, reason = "most policies do not depend on the fields")]
            pub fn policy(&self) -> RequestPolicy<'_> {
                match self {
                    $(Self::$name $(($item))? $({ $($field),* })? => $policy,)*
                }
            }
        }

        /// A type for each kind of [`Request`], with the same fields.
        #[allow(missing_docs, reason = "the variants of `Request` have the text")]
        pub mod call {
            use super::*;
            $(requests!(@type $name $(($item_type))? $({ $($field: $field_type),* })?);)*
        }

        $(impl Call for call::$name {
            type Response = $response;
        }
        impl From<call::$name> for Request {
            fn from(call::$name $(($item))? $({ $($field),* })?: call::$name) -> Self {
                Self::$name $(($item))? $({ $($field),* })?
            }
        })*
    };
    (@type $name:ident { $($field:ident: $type:ty),* }) => {
        #[derive(Clone, Debug)]
        pub struct $name { $(pub $field: $type),* }
    };
    (@type $name:ident $(($type:ty))?) => {
        #[derive(Clone, Debug)]
        pub struct $name $((pub $type))?;
    };
}

requests! {
    /// Reads keys.
    1 => Range(request: RangeRequest) -> RangeResponse =
        read(AccessRequest::Range(&request.range), Served).served_without_state();
    /// Changes the store. A retry with the same idempotency key receives the original response and
    /// is not applied again. The reason is recorded together with the author, whom the member
    /// identifies.
    2 => Command { command: raft_kv_store::Command, idempotency_key: Option<IdempotencyKey>, reason: String }
        -> CommandResponse = write(AccessRequest::Command(command), Current);
    /// A transaction that only reads.
    3 => ReadTxn(txn: Txn) -> TxnResponse =
        read(AccessRequest::ReadTxn(txn), Served).served_without_state();
    /// Removes the versions of keys that were replaced before `revision`. With `physical`, the
    /// member responds only after it has removed them from its store.
    4 => Compact { revision: Revision, physical: bool } -> () = write(Everything, Current);
    /// Renews a lease for its full time to live.
    5 => LeaseKeepAlive(id: LeaseId) -> LeaseStatus = repeatable_write(LeaseRenewal(*id), Current);
    /// The remaining time of a lease, and with `keys` also its keys.
    6 => LeaseTimeToLive { id: LeaseId, keys: bool } -> LeaseStatus =
        if *keys { read(LeaseKeys(*id), Served) } else { read(Named, Current) };
    /// All leases.
    7 => Leases -> Vec<(LeaseId, u64)> = read(AccessRequest::Leases, Served);
    /// The members.
    8 => Members -> Vec<Member> = read(Named, UpToDate).served_at_startup();
    /// Makes a learner a voter.
    9 => MemberPromote(id: NodeId) -> Vec<Member> = write(Admin, UpToDate).admits_members();
    /// Removes a member permanently. A voter that still responds is removed only with `force`.
    10 => MemberRemove { id: NodeId, force: bool } -> Vec<Member> =
        write(Admin, UpToDate).admits_members().dials_members();
    /// The responding member and its view of the cluster. Works without a leader.
    11 => Info -> Box<Info> = read(Named, Current).served_at_startup();
    /// A certificate for a client, for the public key in the certificate signing `request` (DER).
    13 => IssueCertificate { name: String, role: Role, issued_for: IssuedFor, request: Bytes }
        -> (Vec<Bytes>, Vec<Bytes>) = write(Admin, UpToDate).current_certificate();
    /// Moves leadership to a member, or to the most up-to-date one.
    14 => MoveLeader(to: Option<NodeId>) -> () = write(Admin, UpToDate).admits_members();
    /// Watches keys. The response is a stream, which includes the authors of the changes if
    /// `with_authors` is set.
    15 => Watch { request: WatchRequest, with_authors: bool } -> AuthoredBatch =
        read(AccessRequest::Watch(&request.range), Current).served_by(Connection);
    /// A new member joins the cluster with a token instead of a certificate.
    16 => Join(request: JoinRequest) -> Joined = write(Admin, Current).served_by(JoinConnection);
    /// A member that has lost its log asks to be added again under a new ID. Its certificate proves
    /// its old ID. The fields mean the same as in [`JoinRequest`].
    17 => Rejoin { request: Bytes, name: String, addr: String, client_url: String } -> Joined =
        write(Admin, Current).role(Role::Manager).current_certificate().served_by(Connection).served_at_startup();
    /// Changes users, roles or permissions.
    18 => Auth(change: AuthChange) -> () = write(Admin, Current).current_certificate();
    /// Reads users, roles or permissions.
    19 => AuthQuery(query: raft_kv_types::AuthQuery) -> AuthQueryResponse = auth_policy(query).served_without_state();
    /// Creates a token for a user with a password. It changes no state.
    20 => Authenticate { name: String, password: SecretString } -> SecretString =
        read(Open, Current).audit(Level::DEBUG);
    /// Raises, clears or lists alarms.
    21 => Alarm(request: AlarmRequest) -> Vec<(NodeId, AlarmKind)> = match request {
        AlarmRequest::List(_) => read(Named, UpToDate).served_at_startup(),
        AlarmRequest::Activate(..) | AlarmRequest::Deactivate(..) => write(Admin, Current),
    };
    /// The responding member's checksum of its key space at a revision; 0 means the current one.
    22 => HashKv(revision: Revision) -> StateHash = read(Admin, Current);
    /// Changes a member's name or address.
    23 => MemberUpdate(record: MemberRecord) -> Vec<Member> = write(Admin, Current).admits_members();
    /// A request to the cluster's certificate authority.
    25 => Trust(request: CaRequest) -> CaResponse = ca_policy(request);
    /// A client or worker requests its first certificate with a token instead of a certificate.
    26 => Enroll(request: EnrollRequest) -> CaResponse =
        write(Admin, Current).served_by(JoinConnection);
    /// A node whose certificate is no longer trusted requests a new one with a token.
    27 => Readmit(request: ReadmitRequest) -> CaResponse =
        write(Admin, Current).served_by(JoinConnection);
    /// Like `Rejoin`, for a member whose certificate is no longer accepted. It authenticates with a
    /// token and its old key instead.
    54 => RejoinWithToken { proof: ReadmitRequest, name: String, addr: String, client_url: String }
        -> Joined = write(Admin, Current).served_by(JoinConnection);
    /// Lists the rollback points and schedules: only names and times, no keys.
    28 => Points -> PointList = read(Named, UpToDate);
    /// Streams a backup of all keys and values. If the backup will be encrypted, `key_created` is
    /// the creation time of the backup key, and the backup includes the data keys that decrypt all
    /// of the cluster's secrets.
    29 => Backup { key_created: Option<i64> } -> BackupPart = {
        let backup = read(Admin, UpToDate).audit(Level::INFO).served_by(Connection);
        if key_created.is_some() { backup.current_certificate() } else { backup }
    };
    /// Reads or sets the quota on live bytes. It returns only totals, no keys.
    30 => Quota(request: QuotaRequest) -> Usage = match request {
        QuotaRequest::Show => read(Named, UpToDate),
        QuotaRequest::Set(_) => write(Admin, Current),
    };
    /// A page of the changes of leases, nodes, users and settings, for an incremental
    /// backup. With `key_created`, also the data keys.
    31 => ArchivedRecords { page: raft_kv_store::archive::PageRequest, key_created: Option<i64> } -> ArchivedRecords = {
        let records = read(Admin, UpToDate);
        if key_created.is_some() { records.current_certificate() } else { records }
    };
    /// Reads the limits on the history and its size, or sets the limits first.
    32 => HistoryLimits(new: Option<Retention>) -> HistoryUsage = match new {
        None => read(Named, UpToDate),
        Some(_) => write(Admin, Current),
    };
    /// A member that cannot find the other members asks for their addresses. It also sends the
    /// addresses that it knows: its own, and the addresses of its connected peers. Members repeat
    /// this request for as long as they have no leader.
    35 => MemberAddresses(addresses: Vec<(NodeId, String)>) -> Vec<(NodeId, String)> =
        repeatable_write(Admin, Current).role(Role::Manager).audit(Level::DEBUG).admits_members().served_at_startup();
    /// The members in the responding member's own state, which may be outdated. Works without a
    /// leader.
    36 => LocalMembers -> Vec<Member> = read(Named, Current).served_at_startup();
    /// A node with a cluster token asks whether the responding member's cluster accepts that token.
    /// The node cannot verify the member yet, so instead of the secret it sends a `proof` of
    /// [`TokenClaim::Node`](raft_kv_pki::TokenClaim::Node). A member that has no data also sets
    /// `new_member`.
    37 => FindCluster { proof: Bytes, new_member: Option<WaitingMember> } -> Response =
        read(Admin, Current).served_by(JoinConnection);
    /// The active alerts, as far as the responding member knows them. Works without a leader. The
    /// handler omits the details for a caller who may not read the stored alerts.
    38 => Alerts -> Vec<Alert> = read(Named, Current).served_without_state();
    /// The leader sends the alerts that are not stored, and receives the responding member's alerts
    /// about itself.
    55 => ExchangeAlerts(alerts: Vec<Alert>) -> Vec<Alert> =
        repeatable_write(Admin, Current).role(Role::Manager).audit(Level::DEBUG).admits_members().served_at_startup();
    /// Information about the orchestrator that only the leader has. The handler checks access to
    /// the reserved keys.
    52 => AskLeader -> crate::info::LeaderReport =
        read(Named, Current).served_without_state().dials_members();
    /// A page of the changes of keys. The handler checks their range.
    39 => History(request: HistoryRequest) -> HistoryPage = read(Open, Served);
    /// Lists keys as a tree. The handler checks their prefix.
    40 => Tree(request: TreeRequest) -> TreePage = read(Open, Served);
    /// A page of the differences between two moments. The handler checks their range.
    42 => Diff(request: DiffRequest) -> DiffPage = read(Open, Served);
    /// Previews an undo. The handler checks the permissions that the undo needs.
    46 => UndoPreview(request: UndoRequest) -> Box<UndoPreview> = read(Open, Served);
    /// Whether a rollback would be accepted. The handler checks the permissions that the rollback
    /// needs.
    47 => RollbackCheck { point: String, prefix: Option<Bytes>, secrets: raft_kv_types::SecretRollback } -> () =
        read(Open, Served);
    /// Encrypts the content of the secret object `id`. The handler checks that the caller is a
    /// manager.
    48 => SealSecret { id: String, plain: SecretBytes } -> Result<SecretBytes, Unreadable> = read(Open, Served);
    /// Decrypts the content of the secret object `id`. This fails if the caller is not a manager,
    /// or if the data key is lost.
    49 => OpenSecret { id: String, sealed: SecretBytes } -> Result<SecretBytes, Unreadable> = read(Open, Served);
    /// Announces a member that will join from `addr`.
    50 => MemberAdd { addr: String, is_learner: bool } -> Vec<Member> =
        write(Admin, UpToDate).current_certificate();
    /// Removes the fence with this key.
    51 => ResetFence(key: Bytes) -> () = write(Admin, UpToDate);
    /// Changes a task, an object, a worker or an alert. The response is the object or the task
    /// afterwards, if the change concerns one. The handler checks that the caller may orchestrate.
    56 => Orchestrate(change: OperatorChange) -> Option<Box<Changed>> = write(Open, Current).served_by(Connection);
    /// Reports a backup. An archiver does so every few seconds, which is too often for the audit log.
    53 => RecordBackup(report: BackupReport) -> () = match report {
        BackupReport::ArchiverRetired => repeatable_write(Admin, Current),
        _ => repeatable_write(Admin, Current).audit(Level::DEBUG),
    };
}

fn auth_policy(query: &AuthQuery) -> RequestPolicy<'_> {
    match query {
        AuthQuery::Status => read(Open, Current),
        AuthQuery::User(name) => read(AccessRequest::User(name), UpToDate),
        AuthQuery::Role(role) => read(AccessRequest::Role(role), UpToDate),
        AuthQuery::Users | AuthQuery::Roles => read(Admin, UpToDate),
    }
}

fn ca_policy(request: &CaRequest) -> RequestPolicy<'_> {
    match request {
        CaRequest::Status => read(Admin, UpToDate).served_at_startup(),
        CaRequest::Tokens | CaRequest::AutolockStatus => read(Admin, UpToDate),
        CaRequest::PurgePlan { .. } => read(Admin, UpToDate).dials_members(),
        CaRequest::Purge(_) => write(Admin, UpToDate).current_certificate().dials_members(),
        CaRequest::Token(_) | CaRequest::UnlockKey => read(Admin, UpToDate).current_certificate(),
        CaRequest::Keys => read(Admin, UpToDate).role(Role::Manager).current_certificate(),
        CaRequest::FindMember(_) => read(Admin, UpToDate).role(Role::Manager).served_at_startup(),
        CaRequest::Rotate { .. }
        | CaRequest::Abort
        | CaRequest::StopWaiting(_)
        | CaRequest::TokenRevoke(_)
        | CaRequest::NodeRemove(_)
        | CaRequest::NodeReadmit(_)
        | CaRequest::Autolock(_)
        | CaRequest::UnlockKeyRotate(_) => write(Admin, UpToDate).current_certificate(),
        CaRequest::TokenAdd(_) | CaRequest::TokenRotate(_) => {
            write(Admin, UpToDate).current_certificate().admits_members()
        }
        // A retry is safe: if the response was lost, nobody knows the first token's secret.
        CaRequest::TokenCreate { .. } => {
            repeatable_write(Admin, UpToDate).current_certificate().admits_members()
        }
        // The handler checks the certificate's key itself. A retry with the same new key receives
        // another certificate for that key.
        CaRequest::Renew { .. } => {
            let renewal = repeatable_write(Open, Current).audit(Level::DEBUG);
            renewal.served_by(Connection)
        }
        // Only the newest key may do this, which the handler and the state machine both check.
        CaRequest::RevokeEarlier => repeatable_write(Open, Current),
        CaRequest::EarlierKeysInUse => read(Admin, UpToDate).role(Role::Manager),
        CaRequest::Watch => read(Open, Current).served_by(Connection),
    }
}

/// A change that an operator makes to the tasks and the state of an orchestrator. Each variant
/// corresponds to a method of [`Orchestrator`](raft_kv_orchestration::Orchestrator) or of its alerts.
#[derive(Clone, PartialEq, Eq, Debug)]
#[allow(missing_docs, reason = "the methods explain the fields")]
pub enum OperatorChange {
    CreateObject(Box<Object>),
    UpdateObject(Box<Object>),
    DeleteObject { key: ObjectKey, version: Revision },
    AssignTask { id: String, worker: NodeId },
    SetDesired { id: String, desired: TaskState },
    DeleteTask(String),
    UpdateWorker { id: NodeId, version: Revision, availability: Availability, labels: Labels },
    DeclareWorkerDown(NodeId),
    DeleteWorker(NodeId),
    EndAlert { kind: AlertKind, subject: String },
}
wire_enum!(OperatorChange {
    1 => CreateObject(object), 2 => UpdateObject(object), 3 => DeleteObject { key, version },
    4 => AssignTask { id, worker }, 5 => SetDesired { id, desired }, 6 => DeleteTask(id),
    7 => UpdateWorker { id, version, availability, labels }, 8 => DeclareWorkerDown(id),
    9 => DeleteWorker(id), 10 => EndAlert { kind, subject }
});

/// The request of a joining member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinRequest {
    /// The secret part of the join token; empty for a peer, which has none.
    pub secret: SecretString,
    /// The certificate signing request (DER).
    pub request: Bytes,
    /// The requested name.
    pub name: String,
    /// The address of the member for other members and clients.
    pub addr: String,
    /// The URL of its etcd API, `https://host:port`; empty if it has none.
    pub client_url: String,
    /// Set for a member that is not to become a voter automatically.
    pub kind: Option<MemberKind>,
    /// The proof that the member knows the unlock key, if it has one.
    pub unlock_proof: Option<Bytes>,
}
wire_struct!(JoinRequest { secret, request, name, addr, client_url, kind, unlock_proof });

/// A new member that waits for its cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WaitingMember {
    /// A proof of [`TokenClaim::Endpoints`](raft_kv_pki::TokenClaim::Endpoints), which shows that
    /// both members have the same list without revealing it.
    pub endpoints: Bytes,
    /// The position of the member's own address in its list.
    pub position: u64,
    /// Whether the member is an ordinary voter, which can be the first member of a cluster.
    pub can_create: bool,
    /// Whether the member is still listening for an existing cluster, or has found one. While this
    /// is set, no new cluster may be created.
    pub is_searching: bool,
}
wire_struct!(WaitingMember { endpoints, position, can_create, is_searching });
