//! A Raft consensus engine and multi-version key-value store with etcd's semantics, as a library.
//!
//! Each process that links this crate runs one member of a cluster in it. No other process and no
//! separate PKI is needed, and all connections use TLS.
//!
//! ```no_run
//! # #[cfg(feature = "node")]
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use raft_kv::{Config, Node};
//!
//! let config = Config::new("data/manager-1", "manager-1", "192.0.2.1:2380".parse()?);
//! let node = Node::start(config).await?; // creates a cluster, or reopens the member
//! let client = node.client();
//! client.put("services/web", "replicas=3").await?;
//! let mut changes = client.watch_prefix("services/").await?;
//! # node.shutdown().await?;
//! # Ok(())
//! # }
//! ```
//!
//! * [`Node`] runs a member. [`Config::join`] lets it join an existing cluster.
//!   [`Node::leadership`] reports when it leads; the term serves as a fencing token.
//! * [`Client`] reads, writes and watches keys, from the member's process or from anywhere else
//!   ([`Client::connect`]). [`LocalMember`] offers what only works in the member's process.
//! * [`Error`] says whether a request was rejected, certainly not done, or has an unknown outcome.
//! * [`enroll`] gets a client or worker its certificate. [`Client::backup`], [`restore_backup`] and
//!   [`recover_from_quorum_loss`] protect the data.
//! * [`orchestration`]: tasks and desired state of a container orchestrator, on top of the store.
//! * [`serving`]: parts for a program that serves its own API on a member, as `raft-kv start` does.
//! * `sim`, with the feature of this name: runs your own programs on a simulated cluster, in one
//!   thread and from one seed. Crashes, partitions and wrong clocks become unit tests.
//!
//! Without the default feature `node` the crate contains only its pure core: no RocksDB, no
//! sockets. `docs/src/get-started/link.md` in the repository shows how to set up a project.

// The layers. Each imports only from those above it in this list. ARCHITECTURE.md describes them;
// `cargo xtask check` enforces the order.
//
// The crate's root exports the API. Hidden modules are public only for the other crates of this
// repository: the server, benchmarks, fuzz targets and tests of single layers.

// 0 types and errors
#[doc(hidden)]
pub mod codec;
#[doc(hidden)]
pub mod error;
#[doc(hidden)]
pub mod histogram;
pub mod limits;
#[doc(hidden)]
pub mod log_limit;
#[doc(hidden)]
pub mod mutation;
#[doc(hidden)]
pub mod types;
// 1 pure
#[doc(hidden)]
pub mod pki;
#[doc(hidden)]
pub mod raft;
#[doc(hidden)]
pub mod state_machine;
#[doc(hidden)]
pub mod watch;
// 2 disk and network
#[cfg(feature = "net")]
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod storage;
// 3 the loop of one member
#[doc(hidden)]
pub mod node;
// 4 the running member: its data directory, proposals and reads
mod member;
// 5 its certificate authority
#[cfg(feature = "node")]
mod ca;
// 6 backups
#[cfg(any(feature = "node", feature = "sim"))]
mod backup;
// 7 recovery from damage and lost quorums
#[cfg(feature = "node")]
mod recovery;
// 8 requests to the member
#[cfg(feature = "node")]
mod service;
// 9 the API
#[doc(hidden)]
pub mod client;
// 10 typed objects
pub mod orchestration;
// Unit tests with whole members use the test clusters of `tests/members`.
#[cfg(all(test, feature = "node"))]
extern crate self as raft_kv;
#[cfg(feature = "sim")]
pub mod sim;
#[cfg(all(test, feature = "node"))]
#[path = "../tests/members/support.rs"]
mod support;

// Members and clients.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::{
    Client, Config, ExternalSigner, FreeSpace, LocalMember, LogRetention, Node, Overrides, RangeChunk,
    RangeMeasure, RangeStream, Readmission, Snapshot, StartError, Tuning, UnlockMode, Watch, WatchSet,
    credentials_of, credentials_unlocked, hash_password, holds_member, is_locked, unlock,
};
#[doc(inline)]
pub use member::info::{ClusterVersions, Follower, Info, ScrubStatus};
#[doc(inline)]
pub use raft::{Leadership, RaftRole};
// What a member measures.
#[cfg(feature = "node")]
#[doc(inline)]
pub use histogram::Histogram;
#[cfg(feature = "node")]
#[doc(inline)]
pub use member::metrics::MemberMetrics;
#[cfg(feature = "node")]
#[doc(inline)]
pub use net::PeerTraffic;
#[cfg(feature = "node")]
#[doc(inline)]
pub use node::{pending_requests::ProposalCounts, runtime::StageDurations};
#[cfg(feature = "node")]
#[doc(inline)]
pub use storage::state::StateDurations;
// Errors.
#[doc(inline)]
pub use error::{AuthRejection, Error, NotDone, Rejection, StorageFailure, Unknown};
// Keys and values.
#[doc(inline)]
pub use types::{
    ClusterId, Compare, CompareField, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, Event,
    EventKind, Header, IdempotencyKey, KeyCollector, KeyRange, KeyValue, KeyValueRef, LeaseId, LeaseStatus,
    NodeId, PutRequest, PutResponse, RangeRequest, RangeResponse, Revision, RevisionEvents, SortOrder,
    SortTarget, TreeEntry, TreePage, TreeRequest, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchBatch,
    WatchRequest,
};
// The cluster, its users and its quota.
#[doc(inline)]
pub use types::{
    AlarmKind, AlarmRequest, AuthChange, AuthQuery, AuthQueryResponse, Caller, ClusterVersion, Index, Member,
    MemberRecord, MemberRole, PasswordHash, Permission, PermissionKind, Role, StateHash, Term,
    TransferCounts, TransferStatus, Usage,
};
// Read replicas, spares, witnesses and zones.
#[doc(inline)]
pub use types::{Labels, MemberKind, Placement, Placements, ZONE_LABEL};
// The limits of tenants.
#[doc(inline)]
pub use types::{Tenant, TenantLimits, TenantStatus, TenantUsage};
// Certificates, join tokens and autolock.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::{NewRotation, RenewalStatus, enroll, read_custom_root, readmit, readmit_in, renew_once};
#[cfg(feature = "net")]
#[doc(inline)]
pub use net::{LiveTrust, read_credentials, read_credentials_in, replace_credentials, write_credentials};
#[doc(inline)]
pub use pki::{ClusterToken, Credentials, Identity, NodeKey, PemFiles, UnlockKey};
#[doc(inline)]
pub use types::{
    AutolockStatus, CaRotation, CaStatus, CertifiedNode, CustomRoot, DataKeyId, IssuedFor, KeyDigest,
    RootDigest, RotationPhase, SecretString, TokenRecord,
};
// History and undo.
#[doc(inline)]
pub use types::{
    Attribution, Author, AuthorKind, DiffPage, DiffRequest, HistoryPage, HistoryRequest, KeyChange, Moment,
    UndoPreview, UndoRequest,
};
// Change feeds.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::{FeedBatch, FeedReader};
#[doc(inline)]
pub use types::{Feed, FeedList, FeedState};
// Rollback points.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::NewPoint;
#[doc(inline)]
pub use types::{
    DiffCounts, KeyDifference, PointDiffPage, PointDiffRequest, PointList, PointOrigin, PointSchedule,
    RollbackPoint, RollbackResult, ScheduleStatus,
};
// Backups, archives and recovery.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::{
    ArchiveEvent, ArchiveGap, ArchivePlan, ArchiveStatus, ArchiveSummary, BackupInfo, BackupSummary,
    CheckReport, FullReason, Location, ObjectLocation, RecoverOptions, RecoverStatus, Recovery, RestorePlan,
    RestoreTo, RestoredCluster, check_data_dir, recover_from_quorum_loss, restore_backup, survey_recovery,
    verify_archive, verify_backup,
};
#[cfg(feature = "node")]
pub use object_store;
#[doc(inline)]
pub use pki::BackupKey;
#[cfg(feature = "node")]
#[doc(inline)]
pub use storage::check::{Problem, Severity, StateSummary};
#[cfg(feature = "node")]
#[doc(inline)]
pub use storage::log::LogSummary;
// Checks that a program can make before it starts a member or sends a request.
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::remembered::{NodeConfig, check_addr, check_name};
#[cfg(feature = "node")]
#[doc(inline)]
pub use client::stored_config;
#[doc(inline)]
pub use pki::MemberToken;
#[doc(inline)]
pub use state_machine::{check_room, validate_labels};
#[doc(inline)]
pub use types::CLUSTER_TOKEN_ID;

/// Conversions between [`SystemTime`](std::time::SystemTime) and numbers since 1970.
pub mod unix_time {
    #[doc(inline)]
    pub use crate::types::time::{from_millis, from_seconds, to_millis, to_seconds};
}

/// Certificates and their files, for programs that make TLS connections of their own.
#[cfg(feature = "node")]
pub mod tls {
    #[doc(inline)]
    pub use crate::net::{
        CERT_FILES, ClientCertificate, EtcdClientTls, HandshakeError, HttpsPeer, REPLACED, UNKNOWN_ROOT,
        connect_first, write_private,
    };
    #[doc(inline)]
    pub use crate::pki::{TLS_NAME, certificate_validity, is_renewal_due};
}

/// Parts for a program that serves its own API on a [`LocalMember`]: fair shares of memory and
/// connections, limits for handshakes and log lines, the stages of a request for traces, and sockets
/// in the data directory.
#[cfg(feature = "node")]
pub mod serving {
    #[doc(inline)]
    pub use crate::client::{AdminAction, local_socket};
    #[doc(inline)]
    pub use crate::net::{
        BudgetShare, FairBudget, FairQueue, KnownSources, LogLimit, Turn, run_handshake, source_of,
    };
    #[doc(inline)]
    pub use crate::node::runtime::stages::{Stage, StageRecorder};
}
