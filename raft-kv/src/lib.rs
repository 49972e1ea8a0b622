//! A Raft consensus engine and multi-version key-value store with etcd's semantics, as a library.
//!
//! Each process that links this crate runs one member of a cluster in it. No other process and no
//! separate PKI is needed, and all connections use TLS.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use raft_kv::{Config, Node};
//!
//! let _log = raft_kv::logging::init();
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
//! * [`orchestration`]: objects, tasks and controllers of an orchestrator, on top of the store.
//! * [`locks`]: sessions, locks and elections. [`testing`]: a cluster in one line.
//! * [`enroll`] gets a client its certificate; [`certificates`] has the rest. [`backups`],
//!   [`history`] and [`repair`] protect the data.
//! * [`logging`]: a log that can't stop the member.
//!
//! The crate `raft-kv-server` serves workers and etcd clients, and workers link `raft-kv-worker`.
//! The crate `raft-kv-sim` runs your programs on a simulated cluster, where crashes, partitions and
//! wrong clocks become unit tests.
//!
//! Building it needs a C++ compiler and libclang, for RocksDB. A panic in one of the member's own
//! threads aborts the process.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]
// This crate connects the inner crates in `crates/` to threads, disk and network. Each module
// imports only from those below it:
//
//   tests          several members in one process
//   testing        a cluster for the tests of users
//   orchestration  the typed layer of that crate, on a `Client`
//   client         `Client` and `LocalMember`
//   service        permissions and handlers of all requests; `Node`, which runs a member
//   recovery       repair after disk damage, and new epochs after the loss of a quorum
//   backup         backups, archives and restores
//   ca             issues and renews certificates, checks tokens, rotates the root
//   member         the running member: configuration, data directory, keys, proposals and reads
//   runtime        the threads around the engine: Raft, log, apply, snapshots
//   error          the errors of starts, backups, restores and checks
//   logging        the queue between `tracing` and standard error
//
// Invariants: a request takes the same path and passes the same checks, whether it comes from this
// process or over QUIC. An error says whether the request was rejected, not done, or has an unknown
// outcome. A failing disk stops the member.
//
// It must not know gRPC, HTTP, etcd's messages and file formats, or the command line.

// Parts of the crate are reachable only through `serving`. The build with that feature finds the
// code that is really unused.
#![cfg_attr(not(any(test, feature = "serving")), allow(dead_code, unused_imports))]
// These macros can block and panic. `logging` has replacements.
#![cfg_attr(not(test), deny(clippy::print_stdout, clippy::print_stderr))]

mod backup;
mod ca;
mod client;
mod error;
pub mod limits;
pub mod logging;
mod member;
pub mod orchestration;
mod recovery;
mod runtime;
mod service;
pub mod testing;
#[cfg(test)]
mod tests;
mod text;

pub use bytes::Bytes;
pub use client::{Client, Events, LocalMember, Watch};
pub use error::{DataDirError, StartError};
pub use member::config::{Config, Tuning};
pub use member::memory::Memory;
pub use raft_kv_pki::Credentials;
pub use raft_kv_remote::enroll::enroll;
pub use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
pub use raft_kv_types::{
    ClusterId, Compare, DeleteRequest, DeleteResponse, Event, EventKind, Header, KeyRange,
    KeyValue, Leadership, LeaseId, NodeId, PutRequest, PutResponse, RangeRequest, RangeResponse,
    Revision, Role, Term, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchBatch, WatchRequest,
};
pub use service::node::Node;

/// Users, roles and permissions.
pub mod auth {
    pub use crate::service::access::auth::hash_password;
    pub use raft_kv_types::error::AuthRejection;
    pub use raft_kv_types::{
        AuthChange, AuthQuery, AuthQueryResponse, Caller, PasswordHash, Permission, PermissionKind,
    };
}

/// Backups and archives: their locations and plans, and how to verify and restore them.
/// [`Client::backup`](crate::Client::backup) makes one.
pub mod backups {
    pub use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
    pub use crate::backup::archive::read::{ArchiveGap, ArchiveSummary, verify_archive};
    pub use crate::backup::incremental::{ArchiveEnd, RestoreTo};
    pub use crate::backup::location::{BackupStream, Location};
    #[cfg(feature = "cloud-storage")]
    pub use crate::backup::object::ObjectLocation;
    pub use crate::backup::restore::{RestorePlan, RestoredCluster, restore_backup};
    pub use crate::backup::secrets::Encryption;
    pub use crate::backup::summary::BackupSummary;
    pub use crate::backup::verify::verify_backup;
    pub use crate::error::{BackupError, RestoreError};
    #[cfg(feature = "cloud-storage")]
    pub use object_store;
    pub use raft_kv_formats::messages::{BackupInfo, KeyedContent};
    pub use raft_kv_pki::BackupKey;
    pub use raft_kv_types::{BackupStatus, KeptCounts, KeptKey};
}

/// Certificates and their files, join tokens, CA rotations and autolock.
pub mod certificates {
    pub use crate::ca::custom_root::read_custom_root;
    pub use crate::client::NewRotation;
    pub use crate::member::disk::unlock::{is_locked, running_unlock_key, unlock};
    pub use crate::service::node::{credentials_of, credentials_unlocked};
    pub use raft_kv_net::LiveTrust;
    pub use raft_kv_pki::renewal_status::RenewalStatus;
    pub use raft_kv_pki::{
        ClusterToken, Identity, MemberToken, NodeKey, PemFiles, UnlockKey, read_credentials,
        read_credentials_in, replace_credentials, write_credentials,
    };
    pub use raft_kv_remote::enroll::{enroll_unlocked, readmit, readmit_in};
    pub use raft_kv_remote::renewal::renew_once;
    pub use raft_kv_types::{
        AutolockStatus, CLUSTER_TOKEN_ID, CaRotation, CaStatus, CertifiedNode, CustomRoot,
        DataKeyId, IssuedFor, KeyDigest, Purge, PurgeReport, Replacement, ReportedNode, RootDigest,
        RotationPhase, Secret, SecretString, TokenRecord,
    };
}

/// The members of a cluster and their roles.
pub mod cluster {
    pub use raft_kv_types::error::MemberField;
    pub use raft_kv_types::{
        ClusterVersion, Index as LogIndex, Member, MemberKind, MemberRecord, MemberRole, RaftRole,
    };
}

/// The less common settings of a member, and checks that a program can make before it starts one.
pub mod config {
    pub use crate::member::config::{
        ClusterToJoin, ExternalSigner, FreeSpace, Overrides, Peers, Readmission, UnlockMode,
    };
    pub use crate::member::disk::data_dir::holds_member;
    pub use crate::member::network::addresses::check_advertised;
    pub use crate::service::node::stored_config;
    pub use raft_kv_engine::flush_schedule::LogRetention;
    pub use raft_kv_formats::node_config::{AddrSource, NodeConfig, check_addr, check_name};
    pub use raft_kv_net::{KeyPairFiles, PeerCertificates};
}

/// The history of keys with its authors, differences, undo, and rollback points.
pub mod history {
    pub use crate::client::NewPoint;
    pub use raft_kv_types::{
        Attribution, Author, AuthorKind, DiffCounts, DiffPage, DiffRequest, HistoryBytes,
        HistoryPage, HistoryRequest, HistoryUsage, KeyChange, Moment, PointList, PointOrigin,
        PointSchedule, Retention, RollbackPoint, RollbackProgress, RollbackResult, ScheduleStatus,
        SecretRollback, StateClass, UndoPreview, UndoRequest,
    };
}

/// The less common parts of requests for keys and leases, and of their responses.
pub mod kv {
    pub use crate::client::RangeStream;
    pub use crate::service::handlers::ranges::RangeChunk;
    pub use raft_kv_types::{
        CompareField, CompareOp, CompareTarget, IdempotencyKey, LeaseStatus, RevisionEvents,
        SortOrder, SortTarget, TreeEntry, TreePage, TreeRequest,
    };
}

/// Sessions, locks and elections. Begin with [`Client::session`](crate::Client::session).
pub mod locks {
    pub use crate::client::{Candidate, CandidateKey, Election, Lock, Session};
}

/// What a member reports about itself, and what it measures.
pub mod monitoring {
    pub use crate::member::health::metrics::MemberMetrics;
    pub use crate::member::memory_shares::MemoryShare;
    pub use crate::runtime::{EventCounts, StageDurations};
    pub use crate::service::memory_use::MemoryUse;
    pub use raft_kv_engine::pending_requests::ProposalCounts;
    pub use raft_kv_formats::info::{BackgroundFailure, Follower, Info, ScrubStatus};
    pub use raft_kv_net::PeerTraffic;
    pub use raft_kv_rocks::state::StateDurations;
    pub use raft_kv_types::histogram::Histogram;
    pub use raft_kv_types::{CatchUpProblem, StateHash, TransferCounts, TransferStatus};
}

/// The quota of a cluster, and its alarms.
pub mod quota {
    pub use raft_kv_types::{AlarmKind, AlarmRequest, Usage};
}

/// Checks of a data directory, and the recovery from the loss of a quorum.
pub mod repair {
    pub use crate::recovery::check::{CheckReport, check_data_dir};
    pub use crate::recovery::new_epoch::{recover_from_quorum_loss, survey_recovery};
    pub use crate::recovery::report::{RecoverOptions, RecoverStatus, Recovery};
    pub use raft_kv_consensus::check::{Problem, Severity};
    pub use raft_kv_consensus::log::LogSummary;
    pub use raft_kv_rocks::check::StateSummary;
    pub use raft_kv_types::error::StorageFailure;
}

/// Conversions between [`SystemTime`](std::time::SystemTime) and numbers since 1970.
pub mod unix_time {
    pub use raft_kv_types::time::{from_millis, from_seconds, to_millis, to_seconds};
}

/// The parts with which `raft-kv-server` and the command line are built. They are not part of the
/// public API, and can change in any release. This module exists only with the feature `serving`.
#[cfg(any(test, feature = "serving"))]
pub mod serving {
    pub use raft_kv_net::{
        BudgetShare, ConnectionMemory, FairBudget, FairQueue, KnownSources, MemoryPool,
        ResponseQueue, Turn, log_panic, run_handshake, source_of,
    };
    pub use raft_kv_net::{
        ClientCertificate, ClientPolicy, EtcdClientTls, ExternalRights, HandshakeError, HttpsPeer,
        REPLACED, TlsVersion, UNKNOWN_ROOT, bind_error, bind_tcp,
    };
    pub use raft_kv_pki::endpoints::connect_first;
    pub use raft_kv_pki::{
        CERT_FILES, ENROLLMENT_NAME, TLS_NAME, certificate_validity, is_renewal_due, write_private,
    };
    pub use raft_kv_store::check_room;
    pub use raft_kv_store::read::RangeMeasure;
    pub use raft_kv_types::advice::Advice;
    pub use raft_kv_types::log_limit::LogLimit;
    pub use raft_kv_types::{CaResponse, EnrollRequest, KeyCollector, KeyValueRef, ReadmitRequest};

    pub use crate::client::AdminAction;
    pub use crate::member::disk::local_socket;
    pub use crate::member::health::background_tasks::{BackgroundTasks, NextRound, RoundResult};
    pub use crate::member::health::task_health::TaskError;
    pub use crate::runtime::stages::{Stage, StageRecorder};
    pub use crate::service::access::token_uses::TokenInUse;
    pub use crate::service::handlers::renewals::{ClusterTrust, TrustWatch};
    pub use crate::service::handlers::watch_set::{RevisionPart, WatchSet};

    /// The interface through which `raft-kv-migration` imports and exports the data of etcd.
    pub mod migration {
        pub use raft_kv_formats::state_record::StateRecord;

        pub use crate::backup::export::{
            Export, ExportSummary, ExportedValues, export_backup_with, export_write_failed,
        };
        pub use crate::backup::summary::backup_error;
        pub use crate::member::disk::data_dir::name_in_the_way;
        pub use crate::member::disk::etcd_guard::{
            ETCD_DIR, KEPT_ETCD_DIR, MEMBERS_FILE, keep_etcd_out,
        };
        pub use crate::member::disk::staging::{Staging, StagingPurpose};
        pub use crate::service::handlers::export::{ExportStream, SendBlock};
        pub use crate::service::start::conversion_peers::{
            ConversionPeers, PeerState, listed_members, review_settings, settle_address,
        };
        pub use crate::service::start::gate::voters_of_new_cluster;
        pub use crate::service::start::import::{
            ImportedCluster, RecordSource, restore_records, stage_records,
        };
        pub use crate::service::start::wait_log::WaitLog;
    }
}
