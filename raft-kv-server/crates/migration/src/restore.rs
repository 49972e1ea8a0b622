//! Creates the first member of a new cluster from an etcd snapshot.

use raft_kv::backups::{RestoreError, RestorePlan, RestoreTo};
use raft_kv::serving::migration::{ImportedCluster, Staging, restore_records, stage_records};
use raft_kv::{ClusterId, Config, NodeId, Rejection, Revision};
use serde::Serialize;

use crate::snapshot::{EtcdSnapshot, EtcdSummary};

/// A cluster that was created from the data of etcd.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct ClusterFromEtcd {
    /// A summary of the snapshot that the cluster was created from.
    pub backup: EtcdSummary,
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// The ID of the cluster's first member.
    #[serde(rename = "member")]
    pub node: NodeId,
    /// The cluster's current revision. Earlier revisions cannot be read.
    pub revision: Revision,
    /// The number of keys in the cluster.
    pub keys: u64,
}

impl ClusterFromEtcd {
    fn new(backup: EtcdSummary, imported: ImportedCluster) -> Self {
        let ImportedCluster { cluster, node, revision, keys } = imported;
        Self { backup, cluster, node, revision, keys }
    }
}

/// Formats a summary such as "revision 7; keys: 3, leases: 1, users: 0".
impl std::fmt::Display for ClusterFromEtcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { revision, keys, backup: EtcdSummary { leases, users, .. }, .. } = self;
        write!(f, "revision {revision}; keys: {keys}, leases: {leases}, users: {users}")
    }
}

/// Like [`restore_backup`](raft_kv::backups::restore_backup), but for an etcd snapshot. Keys keep
/// their revisions, and users keep their passwords. The current revision is raised, because etcd
/// may have created later revisions after the snapshot was taken.
///
/// # Errors
/// Fails if the plan uses options that only raft-kv backups support, if a key, user or role exceeds
/// a limit, or if the directory is not empty. No member is left behind.
pub async fn restore_etcd_snapshot(
    config: Config,
    snapshot: EtcdSnapshot,
    plan: &RestorePlan,
) -> Result<ClusterFromEtcd, RestoreError> {
    if plan.key.is_some() || plan.to != RestoreTo::End || !plan.without.is_empty() {
        let why = "the file is a snapshot of etcd; leave out --key-file, --to and --without";
        return Err(Rejection::invalid("restore", why).into());
    }

    let summary = snapshot.summary().clone();
    Ok(ClusterFromEtcd::new(summary, restore_records(&config, snapshot, plan).await?))
}

/// Stages a member that continues at the revision of a stopped etcd cluster. The new cluster
/// accepts changes once it has this number of `voters`.
pub(crate) async fn stage_database(
    config: &Config,
    staging: &Staging,
    database: EtcdSnapshot,
    voters: usize,
) -> Result<ClusterFromEtcd, RestoreError> {
    let summary = database.summary().clone();
    Ok(ClusterFromEtcd::new(summary, stage_records(config, staging, database, voters).await?))
}
