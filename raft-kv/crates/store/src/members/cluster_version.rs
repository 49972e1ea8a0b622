//! The cluster version: which log entries and records the cluster may use, because every member's
//! build supports them.
//!
//! The cluster version is part of the replicated state, and changes only through a log entry. The
//! state machine follows it rather than the version of its own build, so members with different
//! builds compute the same results. It never decreases, so a build that does not support it is
//! always rejected. Decision 0003 explains the reasons.
//!
//! | version | changes |
//! |---|---|
//! | 1 | the first version |

use raft_kv_types::ClusterVersion;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use crate::members::newer_build;
use crate::tables::STORE;

/// The oldest cluster version that this build supports.
pub const OLDEST: ClusterVersion = 1;

/// The newest cluster version that this source code supports.
pub const NEWEST: ClusterVersion = 1;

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
        "this build is too old: start this member with the newer raft-kv that the other members \
         use; its data is unchanged"
    } else {
        "this build is too new: upgrade all members to an intermediate release first"
    };
    Err(StorageFailure::new(
        STORE,
        format!(
            "the cluster version is {cluster_version}, but this build supports only versions \
             {OLDEST} to {supported}"
        ),
        next,
    ))
}
