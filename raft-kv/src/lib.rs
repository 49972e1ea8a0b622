//! A Raft consensus engine and multi-version key-value store with etcd's semantics, as a library.
//!
//! Each process that links this crate runs one member of a cluster in it. No other process and no
//! separate PKI is needed, and all connections use TLS.
//!
//! ```no_run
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
//!
//! The crate `raft-kv-sim` runs your programs on a simulated cluster, where crashes, partitions and
//! wrong clocks become unit tests. `docs/src/get-started/link.md` in the repository shows how to set up
//! a project.

// This crate connects the inner crates in `crates/` to threads, disk and network. Each module imports
// only from those below it:
//
//   tests          several members in one process
//   orchestration  the typed layer of that crate, on a `Client`
//   client         `Client` and `LocalMember`
//   service        permissions and handlers of all requests; `Node`, which runs a member
//   recovery       repair after disk damage, and new epochs after the loss of a quorum
//   backup         backups, archives and restores
//   ca             issues and renews certificates, checks tokens, rotates the root
//   member         the running member: configuration, data directory, keys, proposals and reads
//   runtime        the threads around the replica: Raft, log, apply, snapshots
//
// Invariants: a request takes the same path and passes the same checks, whether it comes from this
// process or over QUIC. An error says whether the request was rejected, not done, or has an unknown
// outcome. A failing disk stops the member.
//
// It must not know gRPC, HTTP, etcd's messages or the command line.

mod backup;
mod ca;
mod client;
pub mod limits;
mod member;
mod mutation;
pub mod orchestration;
mod recovery;
mod runtime;
mod service;
#[cfg(test)]
mod tests;
mod text;

// Backups, archives and recovery.
pub use backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
pub use backup::archive::read::{ArchiveGap, ArchiveSummary, verify_archive};
pub use backup::incremental::RestoreTo;
pub use backup::location::Location;
pub use backup::object::ObjectLocation;
pub use backup::restore::{RestorePlan, RestoredCluster, restore_backup};
pub use backup::summary::BackupSummary;
pub use backup::verify::verify_backup;
// Certificates, join tokens and autolock.
pub use ca::custom_root::read_custom_root;
// Rollback points.
pub use client::NewPoint;
// Locks and elections.
pub use client::{Candidate, CandidateKey, Election};
// Members and clients.
pub use client::{Client, LocalMember, RangeStream, Watch};
// Change feeds.
pub use client::{FeedBatch, FeedReader};
pub use client::{NewRotation, RenewalStatus, enroll, enroll_unlocked, readmit, readmit_in, renew_once};
pub use member::addresses::check_advertised;
pub use member::config::{Config, ExternalSigner, FreeSpace, Overrides, Readmission, Tuning, UnlockMode};
pub use member::data_dir::holds_member;
// What a member measures.
pub use member::metrics::MemberMetrics;
pub use member::start_error::StartError;
pub use member::unlock::{is_locked, running_unlock_key, unlock};
pub use object_store;
pub use raft_kv_consensus::check::{Problem, Severity};
pub use raft_kv_consensus::log::LogSummary;
pub use raft_kv_formats::info::{BackgroundFailure, ClusterVersions, Follower, Info, ScrubStatus};
pub use raft_kv_formats::messages::BackupInfo;
// Checks that a program can make before it starts a member or sends a request.
pub use raft_kv_formats::node_config::{NodeConfig, check_addr, check_name};
pub use raft_kv_net::pki::{
    BackupKey, ClusterToken, Credentials, Identity, MemberToken, NodeKey, PemFiles, UnlockKey,
};
pub use raft_kv_net::{
    LiveTrust, PeerTraffic, read_credentials, read_credentials_in, replace_credentials, write_credentials,
};
pub use raft_kv_replica::flush_schedule::LogRetention;
pub use raft_kv_replica::pending_requests::ProposalCounts;
pub use raft_kv_rocks::check::StateSummary;
pub use raft_kv_rocks::state::StateDurations;
pub use raft_kv_store::read::RangeMeasure;
pub use raft_kv_store::{check_room, validate_labels};
// Errors.
pub use raft_kv_types::error::{AuthRejection, Error, NotDone, Rejection, StorageFailure, Unknown};
pub use raft_kv_types::histogram::Histogram;
pub(crate) use raft_kv_types::is_mutated as mutation;
// The cluster, its users and its quota.
pub use raft_kv_types::{
    AlarmKind, AlarmRequest, AuthChange, AuthQuery, AuthQueryResponse, Caller, ClusterVersion, Index, Member,
    MemberRecord, MemberRole, PasswordHash, Permission, PermissionKind, Role, StateHash, Term,
    TransferCounts, TransferStatus, Usage,
};
pub use raft_kv_types::{
    Attribution, Author, AuthorKind, AutolockStatus, CLUSTER_TOKEN_ID, CaRotation, CaStatus, CertifiedNode,
    CustomRoot, DataKeyId, DiffCounts, DiffPage, DiffRequest, Feed, FeedList, FeedState, HistoryPage,
    HistoryRequest, IssuedFor, KeyChange, KeyDigest, Leadership, Moment, PointList, PointOrigin,
    PointSchedule, Purge, PurgeReport, RaftRole, Replacement, ReportedNode, RollbackPoint, RollbackResult,
    RootDigest, RotationPhase, ScheduleStatus, Secret, SecretString, TokenRecord, UndoPreview, UndoRequest,
};
// Keys and values.
pub use raft_kv_types::{
    ClusterId, Compare, CompareField, CompareOp, CompareTarget, DeleteRequest, DeleteResponse, Event,
    EventKind, Header, IdempotencyKey, KeyCollector, KeyRange, KeyValue, KeyValueRef, LeaseId, LeaseStatus,
    NodeId, PutRequest, PutResponse, RangeRequest, RangeResponse, Revision, RevisionEvents, SortOrder,
    SortTarget, TreeEntry, TreePage, TreeRequest, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchBatch,
    WatchRequest,
};
// The limits on the history.
pub use raft_kv_types::{HistoryBytes, HistoryUsage, Retention};
// The classes of state.
pub use raft_kv_types::{KeptCounts, KeptKey, StateClass, is_imported};
// Read replicas, spares, witnesses and zones.
pub use raft_kv_types::{Labels, MemberKind, Placement, Placements, ZONE_LABEL};
// The limits of tenants.
pub use raft_kv_types::{Tenant, TenantLimits, TenantStatus, TenantUsage};
pub use recovery::check::{CheckReport, check_data_dir};
pub use recovery::new_epoch::{recover_from_quorum_loss, survey_recovery};
pub use recovery::report::{RecoverOptions, RecoverStatus, Recovery};
pub use runtime::StageDurations;
pub use service::auth::hash_password;
pub use service::node::{Node, credentials_of, credentials_unlocked, stored_config};
pub use service::ranges::RangeChunk;
pub use service::snapshot::Snapshot;
pub use service::token_uses::TokenInUse;
pub use service::watch_set::WatchSet;

/// Conversions between [`SystemTime`](std::time::SystemTime) and numbers since 1970.
pub mod unix_time {
    pub use raft_kv_types::time::{from_millis, from_seconds, to_millis, to_seconds};
}

/// Certificates and their files, for programs that make TLS connections of their own.
pub mod tls {
    pub use raft_kv_net::pki::{TLS_NAME, certificate_validity, is_renewal_due};
    pub use raft_kv_net::{
        CERT_FILES, ClientCertificate, EtcdClientTls, HandshakeError, HttpsPeer, REPLACED, UNKNOWN_ROOT,
        connect_first, write_private,
    };
}

/// Parts for a program that serves its own API on a [`LocalMember`]: fair shares of memory and
/// connections, limits for handshakes and log lines, the stages of a request for traces, sockets in
/// the data directory, and background tasks whose failures are reported.
pub mod serving {
    pub use raft_kv_net::{
        BudgetShare, FairBudget, FairQueue, KnownSources, Turn, log_panic, run_handshake, source_of,
    };
    pub use raft_kv_types::log_limit::LogLimit;

    pub use crate::client::AdminAction;
    pub use crate::member::background_tasks::{BackgroundTasks, NextRound, RoundResult};
    pub use crate::member::local_socket;
    pub use crate::member::task_health::TaskError;
    pub use crate::runtime::stages::{Stage, StageRecorder};
}
