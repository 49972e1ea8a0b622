//! Members and clients, and everything else that the crate's root exports from the layers below.

#[cfg(feature = "node")]
mod archiver;
#[cfg(feature = "node")]
mod auth;
#[cfg(feature = "node")]
mod backup;
#[cfg(feature = "node")]
mod backup_content;
#[cfg(feature = "node")]
mod certificates;
#[cfg(feature = "node")]
#[allow(clippy::module_inception)]
mod client;
#[cfg(feature = "node")]
mod enroll;
#[cfg(feature = "node")]
mod feeds;
#[cfg(feature = "node")]
mod history;
#[cfg(feature = "node")]
mod leases;
#[cfg(feature = "node")]
mod local_member;
#[cfg(feature = "node")]
mod members;
#[cfg(all(test, feature = "node"))]
mod nodes_tests;
#[cfg(all(test, feature = "node"))]
mod points_tests;
#[cfg(feature = "node")]
mod quota;
#[cfg(feature = "node")]
mod range_stream;
#[cfg(feature = "node")]
mod remote;
#[cfg(feature = "node")]
mod renewal;
#[cfg(feature = "node")]
mod renewal_status;
#[cfg(feature = "node")]
mod rollback_points;
#[cfg(feature = "node")]
mod tenants;
#[cfg(feature = "node")]
mod watch;
#[cfg(feature = "node")]
mod weak_service;

pub use crate::member::messages as api;
#[cfg(any(feature = "node", feature = "sim"))]
#[doc(hidden)]
pub use crate::{backup::format as container, member::node_config as remembered};

#[cfg(feature = "node")]
pub use crate::backup::archive::plan::{ArchiveEvent, ArchivePlan, ArchiveStatus, FullReason};
#[cfg(feature = "node")]
pub use crate::backup::archive::read::{ArchiveGap, ArchiveSummary, verify_archive};
#[cfg(feature = "node")]
pub use crate::backup::incremental::RestoreTo;
#[cfg(feature = "node")]
pub use crate::backup::location::Location;
#[cfg(feature = "node")]
pub use crate::backup::object::ObjectLocation;
#[cfg(feature = "node")]
pub use crate::backup::restore::{RestorePlan, RestoredCluster, restore_backup};
#[cfg(feature = "node")]
pub use crate::backup::summary::BackupSummary;
#[cfg(feature = "node")]
pub use crate::backup::verify::verify_backup;
#[cfg(feature = "node")]
pub use crate::ca::custom_root::read_custom_root;
#[cfg(feature = "node")]
pub use crate::member::config::{
    Config, ExternalSigner, FreeSpace, Overrides, Readmission, Tuning, UnlockMode,
};
#[cfg(feature = "node")]
pub use crate::member::data_dir::holds_member;
#[cfg(feature = "node")]
#[doc(hidden)]
pub use crate::member::local_socket;
#[cfg(feature = "node")]
pub use crate::member::messages::BackupInfo;
#[cfg(feature = "node")]
pub use crate::member::start_error::StartError;
#[cfg(feature = "node")]
pub use crate::member::unlock::{is_locked, unlock};
#[cfg(feature = "node")]
pub use crate::node::replica::LogRetention;
#[cfg(feature = "node")]
pub use crate::recovery::check::{CheckReport, check_data_dir};
#[cfg(feature = "node")]
pub use crate::recovery::new_epoch::{recover_from_quorum_loss, survey_recovery};
#[cfg(feature = "node")]
pub use crate::recovery::report::{RecoverOptions, RecoverStatus, Recovery};
#[cfg(feature = "node")]
pub use crate::service::auth::hash_password;
#[cfg(feature = "node")]
pub use crate::service::node::{Node, credentials_of, credentials_unlocked, stored_config};
#[cfg(feature = "node")]
pub use crate::service::ranges::RangeChunk;
#[cfg(feature = "node")]
pub use crate::service::snapshot::Snapshot;
#[cfg(feature = "node")]
pub use crate::service::watch_set::WatchSet;
#[cfg(feature = "node")]
pub use crate::state_machine::read::RangeMeasure;
#[cfg(feature = "node")]
pub use certificates::NewRotation;
#[cfg(feature = "node")]
pub use client::Client;
#[cfg(feature = "node")]
pub use enroll::{enroll, readmit, readmit_in};
#[cfg(feature = "node")]
pub use feeds::{FeedBatch, FeedReader};
#[cfg(feature = "node")]
pub use local_member::{AdminAction, LocalMember};
#[cfg(feature = "node")]
pub use range_stream::RangeStream;
#[cfg(feature = "node")]
pub use renewal::renew_once;
#[cfg(feature = "node")]
pub use renewal_status::RenewalStatus;
#[cfg(feature = "node")]
pub use rollback_points::NewPoint;
#[cfg(feature = "node")]
pub use watch::Watch;
