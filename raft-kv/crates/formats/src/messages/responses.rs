//! A member's responses, and how a caller extracts the content that it expects.

use std::collections::BTreeMap;
use std::time::SystemTime;

use bytes::Bytes;
use easy_ext::ext;
use raft_kv_store::CommandResponse;
use raft_kv_store::archive::{Page, Position};
use raft_kv_types::error::Error;
use raft_kv_types::time::serialize_seconds;
use raft_kv_types::{
    AlarmKind, Alert, Attribution, AuthQueryResponse, AutolockStatus, CaResponse, CaStatus,
    ClusterId, DeleteResponse, DiffPage, Header, HistoryPage, HistoryUsage, Index, LeaseId,
    LeaseStatus, Member, NodeId, PointChangeResponse, PointList, PutResponse, RangeResponse,
    Revision, RollbackPoint, RollbackResult, SealingKeys, SecretString, StateHash, Term,
    TokenRecord, TreePage, TxnResponse, UndoPreview, Usage, WatchBatch, wire_enum, wire_report,
    wire_struct,
};
use serde::Serialize;

use crate::info::Info;

/// The content of one kind of response.
pub trait FromResponse: Sized {
    /// Extracts the content, or returns the response if it is of another kind.
    fn from_response(response: Response) -> Result<Self, Box<Response>>;
}

/// Implements [`FromResponse`] from rows of the form `type: pattern => value;`. For example, the row
/// `Usage: Response::Usage(usage) => usage;` lets a caller that expects a `Usage` extract it.
macro_rules! contents {
    ($($type:ty: $pattern:pat => $value:expr;)*) => {$(
        impl FromResponse for $type {
            fn from_response(response: Response) -> Result<Self, Box<Response>> {
                if let $pattern = response { Ok($value) } else { Err(Box::new(response)) }
            }
        }
    )*};
}

/// Defines [`Response`], its encoding, and [`FromResponse`] for the variants with one unnamed
/// field. Each row has the form `tag => Variant(name: Type)`, where the tag identifies the variant on
/// the wire and must never be reused.
macro_rules! responses {
    ($(
        $(#[$doc:meta])*
        $tag:literal => $name:ident $(($item:ident: $item_type:ty))? $({ $($field:ident: $field_type:ty),* })?,
    )*) => {
        /// The response to a request. The table in `requests.rs` specifies the response for each
        /// request.
        #[derive(Clone, PartialEq, Eq, Debug)]
        #[allow(missing_docs, reason = "most variants only wrap a type that has its own text")]
        pub enum Response {
            $($(#[$doc])* $name $(($item_type))? $({ $($field: $field_type),* })?,)*
        }
        wire_enum!(Response { $($tag => $name $(($item))? $({ $($field),* })?),* });
        contents! { $($($item_type: Response::$name($item) => $item;)?)* }
    };
}

responses! {
    1 => Range(response: RangeResponse),
    2 => Command(response: CommandResponse),
    3 => Diff(page: DiffPage),
    /// Response to requests that return no data.
    4 => Done,
    5 => Lease(status: LeaseStatus),
    /// IDs and granted seconds of all leases, in the order in which they expire.
    6 => Leases(leases: Vec<(LeaseId, u64)>),
    7 => Members(members: Vec<Member>),
    8 => Info(info: Box<Info>),
    9 => Token(token: SecretString),
    /// A certificate chain, leaf first, and the roots to trust (DER).
    10 => Certificate { chain: Vec<Bytes>, roots: Vec<Bytes> },
    11 => Watch(batch: AuthoredBatch),
    12 => Joined(joined: Joined),
    13 => Auth(response: AuthQueryResponse),
    14 => Hash(hash: StateHash),
    /// The alarms that are raised after the request.
    15 => Alarms(alarms: Vec<(NodeId, AlarmKind)>),
    16 => Trust(response: CaResponse),
    17 => Points(list: PointList),
    18 => Backup(part: BackupPart),
    19 => Usage(usage: Usage),
    40 => HistoryUsage(usage: HistoryUsage),
    /// The address of the responding member, followed by the addresses of its connected peers.
    23 => MemberAddresses(addresses: Vec<(NodeId, String)>),
    /// The responding member's cluster accepts the token. `proof` is a proof of
    /// [`TokenClaim::Member`](raft_kv_pki::TokenClaim::Member).
    24 => FoundCluster { proof: Bytes },
    /// The responding member has the same token, but no cluster yet either.
    25 => NoCluster { proof: Bytes, same_endpoints: bool },
    26 => Alerts(alerts: Vec<Alert>),
    41 => LeaderReport(report: crate::info::LeaderReport),
    42 => Orchestrated(changed: Option<Box<raft_kv_orchestration::Changed>>),
    27 => History(page: HistoryPage),
    28 => Tree(page: TreePage),
    32 => UndoPreview(preview: Box<UndoPreview>),
    33 => ArchivedRecords(records: ArchivedRecords),
    34 => Secret(content: Result<raft_kv_types::SecretBytes, raft_kv_types::Unreadable>),
    /// The responding member has a data directory of etcd. The proof is as for `FoundCluster`.
    35 => Converting { proof: Bytes, directory: Bytes },
}

// The results of commands and of requests to the certificate authority are one level deeper.
contents! {
    (): Response::Done | Response::Trust(CaResponse::Done) => ();
    (Vec<Bytes>, Vec<Bytes>): Response::Certificate { chain, roots } => (chain, roots);
    PutResponse: Response::Command(CommandResponse::Put(response)) => response;
    DeleteResponse: Response::Command(CommandResponse::Delete(response)) => response;
    TxnResponse: Response::Command(CommandResponse::Txn(response)) => response;
    (LeaseId, i64): Response::Command(CommandResponse::Lease { id, ttl }) => (id, ttl);
    u64: Response::Command(CommandResponse::Undone { keys }) => keys;
    RollbackResult: Response::Command(CommandResponse::Point(PointChangeResponse::RolledBack(done))) => done;
    RollbackPoint: Response::Command(CommandResponse::Point(
        PointChangeResponse::Created(point) | PointChangeResponse::Removed(point),
    )) => point;
    CaStatus: Response::Trust(CaResponse::Status(status)) => status;
    Vec<(String, TokenRecord)>: Response::Trust(CaResponse::Tokens(tokens)) => tokens;
    (String, String): Response::Trust(CaResponse::Token { id, text }) => (id, text.0);
    raft_kv_types::PurgeReport: Response::Trust(CaResponse::Purge(report)) => *report;
    AutolockStatus: Response::Trust(CaResponse::Lock(status)) => status;
}

impl FromResponse for Response {
    fn from_response(response: Response) -> Result<Self, Box<Response>> {
        Ok(response)
    }
}

/// A response as it is sent: its header and content, or the error.
pub type ServiceResult = Result<(Header, Response), Error>;

/// One message of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthoredBatch {
    /// The changes.
    pub batch: WatchBatch,
    /// The author and the time of each revision, if they were requested.
    pub authors: BTreeMap<Revision, Attribution>,
    /// For each of these revisions that ends a gap, the last revision before that gap. Only a large
    /// rollback leaves a gap. Empty unless the authors were requested.
    pub gaps: BTreeMap<Revision, Revision>,
}
wire_report!(AuthoredBatch { batch, authors; gaps });

impl From<WatchBatch> for AuthoredBatch {
    fn from(batch: WatchBatch) -> Self {
        Self { batch, authors: BTreeMap::new(), gaps: BTreeMap::new() }
    }
}

/// One message of a backup stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupPart {
    /// The description of the backup; always first.
    Begin(BackupInfo),
    /// The next bytes of its content.
    Data(Bytes),
}
wire_enum!(BackupPart { 1 => Begin(info), 2 => Data(bytes) });

/// The records that an incremental backup contains in addition to key events, such as changes to
/// leases and users.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ArchivedRecords {
    /// The records.
    pub page: Page,
    /// The data encryption keys of the state that the records were read from, if requested.
    pub keys: Option<SealingKeys>,
    /// The member's clock, in milliseconds since 1970.
    pub time: i64,
    /// Counts the content that cannot be restored without these keys.
    pub needs_key: KeyedContent,
    /// The root that was active when the records were read, or shortly before.
    pub root: raft_kv_types::RootDigest,
}
wire_struct!(ArchivedRecords { page, keys, time, needs_key, root });

/// The content, apart from the root CA, that only an encrypted backup can restore.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub struct KeyedContent {
    /// The number of objects of the kind `secret`.
    pub secrets: u64,
    /// The number of users with a password.
    pub passwords: u64,
}
wire_struct!(KeyedContent { secrets, passwords });

impl KeyedContent {
    /// Whether there are neither secrets nor passwords.
    pub fn is_empty(self) -> bool {
        self == Self::default()
    }
}

impl std::fmt::Display for KeyedContent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let counted = |(count, what): (u64, &str)| match count {
            0 => None,
            1 => Some(format!("1 {what}")),
            _ => Some(format!("{count} {what}s")),
        };
        let parts = [(self.secrets, "secret object"), (self.passwords, "password")];
        f.write_str(&Vec::from_iter(parts.into_iter().filter_map(counted)).join(" and "))
    }
}

/// Description of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct BackupInfo {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The member that created the backup.
    pub member: NodeId,
    /// The revision at which the backup is consistent.
    pub revision: Revision,
    /// The index of the last log entry that the backup includes.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// When the backup was created.
    #[serde(serialize_with = "serialize_seconds")]
    pub made: SystemTime,
    /// The version of `raft-kv` that created the backup.
    pub version: String,
    /// The size of the content in bytes. The content is a tar archive of a checkpoint's files.
    #[serde(rename = "content_bytes")]
    pub bytes: u64,
    /// The number of state files in the backup.
    pub files: u64,
    /// The revision that an incremental backup starts after; 0 for a full backup.
    pub since: Revision,
    /// The log entry that an incremental backup starts after.
    #[serde(skip)]
    pub since_index: Index,
    /// Whether an incremental backup lacks the times at which leases, nodes, users and settings
    /// changed.
    #[serde(skip)]
    pub is_approximate: bool,
    /// Whether the backup includes the data encryption keys for the cluster's secrets.
    pub keys: bool,
    /// The content that can be restored only if the backup is encrypted.
    pub needs_key: KeyedContent,
    /// For a file in an archive, the SHA-256 of the previous file; otherwise empty.
    #[serde(skip)]
    pub follows: Bytes,
}
wire_struct!(BackupInfo + Default {
    cluster,
    member,
    revision,
    index,
    term,
    made as millis,
    version,
    bytes,
    files,
    since,
    since_index,
    is_approximate,
    keys,
    needs_key,
    follows
});

#[ext(BackupInfoExt)]
#[doc(hidden)]
pub impl BackupInfo {
    /// Returns the position at which the backup ends.
    fn position(&self) -> Position {
        Position { revision: self.revision, index: self.index }
    }

    /// Returns the position after which an incremental backup starts.
    fn start(&self) -> Position {
        Position { revision: self.since, index: self.since_index }
    }
}

/// The response to a joining member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Joined {
    /// The cluster joined.
    pub cluster: ClusterId,
    /// The permanent ID of the new member.
    pub node: NodeId,
    /// The new member's certificate chain (DER), leaf first.
    pub chain: Vec<Bytes>,
    /// The roots to trust (DER).
    pub roots: Vec<Bytes>,
    /// The members, including the new one.
    pub members: Vec<Member>,
    /// The data encryption keys of the cluster's secrets.
    pub keys: SealingKeys,
}
wire_report!(Joined { cluster, node, chain, roots, members, keys });
