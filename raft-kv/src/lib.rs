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
//! | To do this | Use |
//! |---|---|
//! | Run a member, or join an existing cluster | [`Node::start`], [`Config::join`] |
//! | Read, write and watch keys | [`Client`], from [`Node::client`] or [`Client::connect`] |
//! | Find out whether a failed request is safe to retry | [`Error`] |
//! | Run code only on the leader | [`Node::leadership`], [`Node::controller`] |
//! | Store an orchestrator's objects and tasks | [`orchestration`] |
//! | Acquire a lock, or run an election | [`locks`] |
//! | Back up, restore or roll back the data | [`backups`], [`history`], [`repair`] |
//! | Obtain a certificate, or rotate the root CA | [`enroll`], [`certificates`] |
//! | Write log messages without blocking the member | [`logging`] |
//! | Start a cluster in a test | [`testing`] |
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
//   start          how a member creates, joins or reopens a cluster, and starts its tasks
//   listener       accepts QUIC connections, and reads their requests
//   orchestration  the typed layer of that crate, on a `Client`
//   node           `Node`: the handle of a running member, and its shutdown
//   archiver       the loop that keeps a continuous archive up to date
//   client         `Client` and `LocalMember`
//   alerts         the checks that raise alerts about members and the cluster
//   requests       the permissions and the handler of each request
//   recovery       repair after disk damage, and new epochs after the loss of a quorum
//   backup         the files of backups and archives, and restores from them
//   ca             issues and renews certificates, checks tokens, rotates the root
//   member         what a member owns: its settings, memory, disk, health and peer connections
//   threads        the threads around the engine: Raft, log, apply, flush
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

mod alerts;
mod archiver;
mod backup;
mod ca;
mod client;
mod error;
mod internal_limits;
pub mod limits;
mod listener;
pub mod logging;
mod member;
mod node;
pub mod orchestration;
mod recovery;
mod requests;
mod start;
pub mod testing;
#[cfg(test)]
mod tests;
mod text;
mod threads;

#[doc(no_inline)]
pub use bytes::Bytes;
pub use client::{Client, Events, LocalMember, Reply, Watch};
pub use error::{DataDirError, StartError};
pub use member::config::{Config, Tuning};
pub use member::memory::Memory;
pub use node::Node;
pub use raft_kv_pki::Credentials;
pub use raft_kv_remote::enroll::enroll;
pub use raft_kv_types::error::{Error, NotDone, Rejection, Stopped, Unknown};
pub use raft_kv_types::{
    ClusterId, Compare, DeleteRequest, DeleteResponse, Event, EventKind, Header, KeyRange,
    KeyValue, Leadership, LeaseId, NodeId, PutRequest, PutResponse, RangeRequest, RangeResponse,
    Revision, Role, Term, Txn, TxnOp, TxnOpResponse, TxnResponse, WatchBatch, WatchRequest,
};

/// Users, roles and permissions, which work as in etcd. Read them with [`Client::query_auth`], and
/// change them with [`Client::change_auth`].
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use raft_kv::KeyRange;
/// use raft_kv::auth::{AuthChange, Permission, PermissionKind};
///
/// let role = String::from("service-reader");
/// client.change_auth(AuthChange::RoleAdd { role: role.clone() }).await?;
///
/// let permission = Permission { kind: PermissionKind::Read, range: KeyRange::prefix("services/") };
/// client.change_auth(AuthChange::RoleGrant { role, permission }).await?;
/// # Ok(())
/// # }
/// ```
pub mod auth {
    pub use crate::requests::access::auth::hash_password;
    pub use raft_kv_types::error::AuthRejection;
    pub use raft_kv_types::{
        AuthChange, AuthQuery, AuthQueryResponse, Caller, PasswordHash, Permission, PermissionKind,
    };
}

/// Backups and continuous archives.
///
/// [`Client::backup`] writes a single backup, and [`Client::archive`] keeps writing every change.
/// The functions in this module verify and restore both, without a running cluster.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use raft_kv::backups::{BackupKey, RestorePlan, restore_backup, verify_backup};
/// use raft_kv::{Config, Node};
///
/// // Store the key in a safe place. Without it, the backup cannot be restored.
/// let key = BackupKey::generate();
/// client.backup("nightly.rkb", Some(&key), false).await?;
///
/// // Verifying reads the whole file, so keep it off the runtime's threads.
/// let key_copy = key.clone();
/// tokio::task::spawn_blocking(move || verify_backup("nightly.rkb", Some(&key_copy))).await??;
///
/// // Later, on a new machine:
/// let config = Config::new("data/restored", "manager-1", "192.0.2.1:2380".parse()?);
/// restore_backup(config.clone(), "nightly.rkb", &RestorePlan::default().key(key)).await?;
/// let node = Node::start(config).await?;
/// # Ok(())
/// # }
/// ```
pub mod backups {
    pub use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
    pub use crate::backup::archive::read::{
        ArchiveGap, ArchivePeriod, ArchiveSummary, list_archive, verify_archive,
    };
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
    pub use raft_kv_types::BackupStatus;
}

/// Certificates and their files, join tokens, CA rotations and autolock.
///
/// A cluster is its own certificate authority. It issues a certificate to every member, worker and
/// client, and these certificates are renewed automatically. The following example replaces the
/// root CA while the cluster keeps serving requests:
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use std::time::Duration;
///
/// use raft_kv::certificates::NewRotation;
///
/// client.rotate_ca(NewRotation::default()).await?;
/// loop {
///     let status = client.ca_status().await?;
///     if status.rotation.is_none() {
///         break;
///     }
///     println!("{} nodes still need a new certificate", status.pending.len());
///     tokio::time::sleep(Duration::from_secs(1)).await;
/// }
/// # Ok(())
/// # }
/// ```
pub mod certificates {
    pub use crate::ca::custom_root::read_custom_root;
    pub use crate::client::NewRotation;
    pub use crate::member::disk::unlock::{is_locked, running_unlock_key, unlock};
    pub use crate::node::{credentials_of, credentials_unlocked};
    pub use raft_kv_pki::renewal_status::RenewalStatus;
    pub use raft_kv_pki::{
        ClusterToken, Identity, MemberToken, NodeKey, PemFiles, UnlockKey, read_credentials,
        read_credentials_in, replace_credentials, write_credentials,
    };
    pub use raft_kv_remote::enroll::{enroll_unlocked, readmit, readmit_in};
    pub use raft_kv_remote::renewal::renew_once;
    pub use raft_kv_types::{
        AutolockStatus, CLUSTER_TOKEN_ID, CaRotation, CaStatus, CertifiedNode, CustomRoot,
        DataKeyId, EarlierCertificate, IssuedFor, KeyDigest, Purge, PurgeReport, Replacement,
        ReportedNode, RootDigest, RotationPhase, Secret, SecretString, TokenRecord,
    };
    #[doc(no_inline)]
    pub use rustls;
}

/// The members of a cluster, and their roles.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use raft_kv::cluster::MemberRole;
///
/// let members = client.members().await?.body;
/// for member in members.iter().filter(|member| member.role == MemberRole::Voter) {
///     println!("{} votes, at {}", member.record.name, member.record.addr);
/// }
/// # Ok(())
/// # }
/// ```
pub mod cluster {
    pub use raft_kv_types::error::MemberField;
    pub use raft_kv_types::{
        ClusterVersion, Index as LogIndex, Member, MemberKind, MemberRecord, MemberRole, RaftRole,
    };
}

/// The less common settings of a member, and checks that a program can make before it starts a
/// member. The main settings are in [`Config`] and [`Tuning`].
///
/// ```no_run
/// # fn example() -> Result<(), raft_kv::DataDirError> {
/// use raft_kv::config::{holds_member, stored_config};
///
/// let data_dir = "data/manager-1";
/// if holds_member(data_dir) {
///     println!("restarting {}", stored_config(data_dir)?.name);
/// }
/// # Ok(())
/// # }
/// ```
pub mod config {
    pub use crate::member::config::{
        ClusterToJoin, ExternalSigner, FreeSpace, Overrides, Peers, Readmission, UnlockMode,
    };
    pub use crate::member::disk::data_dir::holds_member;
    pub use crate::member::network::addresses::check_advertised;
    pub use crate::node::{check_stored_name, stored_config};
    pub use raft_kv_engine::flush_schedule::LogRetention;
    pub use raft_kv_formats::node_config::{AddrSource, NodeConfig, check_addr, check_name};
    pub use raft_kv_net::{KeyPairFiles, PeerCertificates};
}

/// The history of keys and its authors, differences between revisions, undo, and rollback points.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use raft_kv::history::NewPoint;
///
/// client.create_point("before-upgrade", NewPoint::default()).await?;
/// client.put("services/web", "image=web:2").await?;
///
/// // The upgrade has failed, so restore every key to its earlier value.
/// client.rollback("before-upgrade", None).await?;
/// # Ok(())
/// # }
/// ```
pub mod history {
    pub use crate::client::NewPoint;
    pub use raft_kv_types::{
        Attribution, Author, AuthorKind, DiffCounts, DiffPage, DiffRequest, HistoryBytes,
        HistoryPage, HistoryRequest, HistoryUsage, KeptCounts, KeptKey, KeyChange, Moment,
        PointList, PointOrigin, PointSchedule, Retention, RollbackPoint, RollbackResult,
        ScheduleStatus, SecretRollback, StateClass, UndoPreview, UndoRequest,
    };
}

/// The less common parts of requests for keys and leases, and of their responses.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// use raft_kv::RangeRequest;
/// use raft_kv::kv::{SortOrder, SortTarget};
///
/// // Read the ten services that were changed most recently.
/// let request = RangeRequest {
///     sort_target: SortTarget::Mod,
///     sort_order: SortOrder::Descend,
///     ..RangeRequest::prefix("services/").limit(10)
/// };
/// let newest = client.range(request).await?.body;
/// # Ok(())
/// # }
/// ```
pub mod kv {
    pub use crate::client::RangeStream;
    pub use crate::requests::handlers::ranges::RangeChunk;
    pub use raft_kv_types::{
        CompareField, CompareOp, CompareTarget, IdempotencyKey, LeaseStatus, RevisionEvents,
        SortOrder, SortTarget, TreeEntry, TreePage, TreeRequest,
    };
}

/// Sessions, locks and elections. Start with [`Client::session`].
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// let session = client.session(std::time::Duration::from_secs(10)).await?;
/// let lock = session.lock("garbage-collection").await?;
/// // Only one process at a time reaches this point.
/// lock.unlock().await?;
/// # Ok(())
/// # }
/// ```
pub mod locks {
    pub use crate::client::{Candidate, CandidateKey, Election, Lock, Session};
}

/// The cluster's alerts, and a member's status and measurements. See [`Client::alerts`],
/// [`Node::watch_alerts`], [`Client::info`] and [`LocalMember::metrics`].
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// let raft_kv::Reply { header, body: info } = client.info().await?;
/// println!("{} is at revision {}; the leader is {:?}", info.member, header.revision, info.leader);
/// # Ok(())
/// # }
/// ```
pub mod monitoring {
    pub use crate::member::health::metrics::MemberMetrics;
    pub use crate::member::memory_shares::MemoryShare;
    pub use crate::requests::memory_use::MemoryUse;
    pub use crate::threads::{EventCounts, StageDurations};
    pub use raft_kv_engine::pending_requests::ProposalCounts;
    pub use raft_kv_formats::info::{BackgroundFailure, Follower, Info, ScrubStatus};
    pub use raft_kv_net::PeerTraffic;
    pub use raft_kv_rocks::state::StateDurations;
    pub use raft_kv_types::histogram::Histogram;
    pub use raft_kv_types::{
        Alert, AlertKind, AlertScope, AlertSeverity, CatchUpProblem, JobKind, JobProgress,
        StateHash, TransferCounts, TransferStatus,
    };
}

/// The limit on the size of a cluster's data, and the alarms that make it reject writes.
///
/// ```no_run
/// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
/// client.set_quota(Some(8 << 30)).await?;
///
/// let usage = client.quota().await?.body;
/// println!("{} of {:?} bytes are in use", usage.bytes, usage.quota);
/// # Ok(())
/// # }
/// ```
pub mod quota {
    pub use raft_kv_types::{AlarmKind, AlarmRequest, Usage};
}

/// Checks the data directory of a stopped member, and recovers a cluster that has permanently lost
/// its quorum.
///
/// ```no_run
/// # async fn example() -> Result<(), raft_kv::DataDirError> {
/// use raft_kv::repair::{RecoverOptions, check_data_dir, recover_from_quorum_loss};
///
/// let survivor = "data/manager-1";
/// if !check_data_dir(survivor, None)?.is_damaged() {
///     recover_from_quorum_loss(survivor, &RecoverOptions::default()).await?;
/// }
/// # Ok(())
/// # }
/// ```
pub mod repair {
    pub use crate::recovery::check::{CheckReport, check_data_dir};
    pub use crate::recovery::new_epoch::{recover_from_quorum_loss, survey_recovery};
    pub use crate::recovery::report::{RecoverOptions, RecoverStatus, Recovery};
    pub use raft_kv_consensus::check::{Problem, Severity};
    pub use raft_kv_consensus::log::LogSummary;
    pub use raft_kv_rocks::check::StateSummary;
    pub use raft_kv_types::error::StorageFailure;
}

/// Converts between [`SystemTime`](std::time::SystemTime) and the Unix timestamps that some
/// responses contain.
///
/// ```
/// use raft_kv::unix_time::{from_seconds, to_millis};
///
/// assert_eq!(to_millis(from_seconds(60)), 60_000);
/// ```
pub mod unix_time {
    pub use raft_kv_types::time::{from_millis, from_seconds, to_millis, to_seconds};
}

/// The parts with which `raft-kv-server` and the command line are built. They are not part of the
/// public API, and can change in any release. This module exists only with the feature `serving`.
#[cfg(any(test, feature = "serving"))]
pub mod serving {
    pub use raft_kv_consensus::ext::ProblemExt;
    pub use raft_kv_formats::ext::NodeConfigExt;
    pub use raft_kv_formats::messages::OperatorChange;
    pub use raft_kv_net::{
        BudgetShare, ConnectionMemory, FairBudget, FairQueue, KnownSources, LiveTrust, MemoryPool,
        ResponseQueue, Turn, log_panic, run_handshake, source_of, with_reservation,
    };
    pub use raft_kv_net::{
        ClientCertificate, ClientPolicy, EtcdClientTls, ExternalRights, HandshakeError, HttpsPeer,
        REPLACED, TlsVersion, UNKNOWN_ROOT, bind_error, bind_tcp,
    };
    pub use raft_kv_pki::endpoints::connect_first;
    pub use raft_kv_pki::{
        CERT_FILES, ENROLLMENT_NAME, TLS_NAME, certificate_validity, is_renewal_due,
        lock_credentials, write_private,
    };
    pub use raft_kv_store::check_room;
    pub use raft_kv_store::read::RangeMeasure;
    pub use raft_kv_types::advice::Advice;
    pub use raft_kv_types::ext::CertifiedNodeExt;
    pub use raft_kv_types::ext::ErrorExt;
    pub use raft_kv_types::ext::KeyValueExt;
    pub use raft_kv_types::ext::NotDoneExt;
    pub use raft_kv_types::ext::RangeRequestExt;
    pub use raft_kv_types::ext::SecretRollbackExt;
    pub use raft_kv_types::ext::StorageFailureExt;
    pub use raft_kv_types::log_limit::LogLimit;
    pub use raft_kv_types::{CaResponse, EnrollRequest, KeyCollector, KeyValueRef, ReadmitRequest};

    pub use crate::client::AdminAction;
    pub use crate::member::disk::local_socket;
    pub use crate::member::health::background_tasks::{BackgroundTasks, NextRound, RoundResult};
    pub use crate::member::health::task_health::TaskError;
    pub use crate::orchestration::leader_tasks::start_worker_monitor;
    pub use crate::orchestration::operator_changes::orchestrate;
    pub use crate::requests::access::token_uses::TokenInUse;
    pub use crate::requests::handlers::renewals::{ClusterTrust, TrustWatch};
    pub use crate::requests::handlers::watch_set::{RevisionPart, WatchSet};
    pub use crate::threads::request_permit::RequestPermit;
    pub use crate::threads::stages::{Stage, StageRecorder};

    /// All limits and timeouts that the server shares with the library.
    pub mod limits {
        pub use crate::internal_limits::*;
    }

    /// The interface through which `raft-kv-migration` imports and exports the data of etcd.
    pub mod migration {
        pub use raft_kv_formats::state_record::StateRecord;

        pub use crate::backup::export::{
            Export, ExportSummary, ExportedValues, export_backup_with, export_write_failed,
        };
        pub use crate::backup::summary::backup_error;
        pub use crate::member::disk::data_dir::name_in_the_way;
        pub use crate::member::disk::etcd_guard::{
            ETCD_DIR, KEPT_ETCD_DIR, MEMBERS_FILE, write_etcd_guard_file,
        };
        pub use crate::member::disk::staging::{Staging, StagingPurpose};
        pub use crate::requests::handlers::export::{ExportStream, SendBlock};
        pub use crate::start::conversion_peers::{
            ConversionPeers, PeerState, listed_members, review_settings, settle_address,
        };
        pub use crate::start::gate::voters_of_new_cluster;
        pub use crate::start::import::{
            ImportedCluster, RecordSource, restore_records, stage_records,
        };
        pub use crate::start::wait_log::WaitLog;
    }
}
