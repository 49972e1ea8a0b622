//! The cluster version: which log entries and records the cluster may use, because every member's
//! build supports them.
//!
//! It is part of the replicated state and only changes by a log entry. The state machine follows
//! it, and not the version of its own build, so members with different builds compute the same
//! results. It never decreases, so a build that does not support it is always rejected. See
//! docs/src/internals/decisions/0003-cluster-version.md for the reasons.
//!
//! | version | changes |
//! |---|---|
//! | 5 | the first version; older builds do not know about cluster versions |
//! | 6 | [`Command::RaiseClusterVersion`](crate::Command::RaiseClusterVersion), which is proposed once all members support it; [`TrustChange::VerifiedCertificates`](raft_kv_types::TrustChange::VerifiedCertificates); larger values in the records of their versions, and the records of changes say whether the replaced value was in such a record; the revisions of one log entry share records of changes |
//! | 7 | entries have a time, and the records of changes have authors; [`Command::Undo`](crate::Command::Undo), [`Command::Feed`](crate::Command::Feed) and [`Command::Annotated`](crate::Command::Annotated) |
//! | 8 | read replicas, spares and witnesses, with their membership changes and appends; [`Command::MemberLabels`](crate::Command::MemberLabels) and [`Command::Tenant`](crate::Command::Tenant); the records of leases can name tenants |

use raft_kv_types::ClusterVersion;
use raft_kv_types::error::StorageFailure;

use crate::members::newer_build;
use crate::store::STORE;

/// The version of builds without support for cluster versions. It is not part of the state hash,
/// because those builds do not include it either.
pub const FIRST: ClusterVersion = 5;

/// The first version in which revisions have authors.
pub const AUTHORS: ClusterVersion = 7;

/// The first version with change feeds.
pub const FEEDS: ClusterVersion = 7;

/// The first version with read replicas, spares, witnesses and labels.
pub const PLACEMENTS: ClusterVersion = 8;

/// The first version with limits of tenants.
pub const TENANTS: ClusterVersion = 8;

/// The oldest cluster version that this build supports.
pub const OLDEST: ClusterVersion = FIRST;

/// The newest cluster version that this source code supports.
pub const NEWEST: ClusterVersion = 8;

/// The newest cluster version that the running build supports. The simulator can run a newer build.
pub fn supported() -> ClusterVersion {
    NEWEST + ClusterVersion::from(newer_build::runs())
}

/// Checks whether this build supports a state with this cluster version.
pub fn check_supported(cluster_version: ClusterVersion) -> Result<(), StorageFailure> {
    let supported = supported();
    if (OLDEST..=supported).contains(&cluster_version) {
        return Ok(());
    }
    let next = if cluster_version > supported {
        "this build is too old: start this member with the newer raft-kv that the other members use; its \
        data is unchanged"
    } else {
        "this build is too new: upgrade all members to an intermediate release first"
    };
    Err(StorageFailure {
        file: STORE.into(),
        why: format!(
            "the cluster version is {cluster_version}, but this build supports only versions {OLDEST} to {supported}"
        ),
        next: next.into(),
    })
}
