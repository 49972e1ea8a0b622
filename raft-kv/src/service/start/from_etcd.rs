//! Creates the first member of a new cluster with the keys, leases, users and roles of etcd.
//!
//! As in any restore, the directory counts as a member only after everything has been written.

use std::time::SystemTime;

use raft_kv_formats::etcd::EtcdRecord;
use raft_kv_pki::{ClusterToken, Keyring, write_private};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Import, ImportOptions, StateStore, await_members, check_raise, read};
use raft_kv_types::error::Rejection;
use raft_kv_types::time::to_millis;
use raft_kv_types::{AuthChange, ClusterId, NodeId, Revision, SealedSecret};
use serde::Serialize;

use super::create_member::NewCluster;
use crate::backup::etcd_snapshot::{EtcdSnapshot, EtcdSummary};
use crate::backup::incremental::RestoreTo;
use crate::backup::location::blocking;
use crate::backup::provisional;
use crate::backup::restore::RestorePlan;
use crate::ca::data_keys::{TOKEN_KEY, new_token_key, password_of};
use crate::error::StartError;
use crate::member::config::Config;
use crate::member::context::random;
use crate::member::disk::data_dir::{DataDir, RESTORING_FILE};
use crate::member::numbering::{unused_revision, unused_term};
use crate::service::access::auth::check_hash;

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

/// Formats a summary such as "revision 7; keys: 3, leases: 1, users: 0".
impl std::fmt::Display for ClusterFromEtcd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { revision, keys, backup: EtcdSummary { leases, users, .. }, .. } = self;
        write!(f, "revision {revision}; keys: {keys}, leases: {leases}, users: {users}")
    }
}

/// Like [`restore_backup`](crate::backups::restore_backup), but for an etcd snapshot. Keys keep
/// their revisions, and users keep their passwords. The current revision is raised, because etcd
/// may have created later revisions after the snapshot was taken.
///
/// # Errors
/// [`StartError`] if the plan uses options that only raft-kv backups support, if a key, user or
/// role exceeds a limit, or if the directory is not empty. No member is left behind.
pub async fn restore_etcd_snapshot(
    config: Config,
    snapshot: EtcdSnapshot,
    plan: &RestorePlan,
) -> Result<ClusterFromEtcd, StartError> {
    plan.check()?;
    if plan.key.is_some() || plan.to != RestoreTo::End || !plan.without.is_empty() {
        let why = "the file is a snapshot of etcd; leave out --key-file, --to and --without";
        return Err(Rejection::invalid("restore", why).into());
    }

    let known = snapshot.summary().revision;
    let raise = plan.raise.unwrap_or_else(|| unused_revision(known, SystemTime::now()) - known);
    let revision = check_raise(known, raise)?;

    let source =
        Source { snapshot, revision, is_restore: true, keeps_passwords: !plan.new_secrets };
    create(&config, source, plan.cluster_token.as_ref(), 1).await
}

/// Creates a member in `config.data_dir` that continues at the revision of a stopped etcd cluster.
/// The new cluster accepts changes once it has this number of `voters`.
pub(crate) async fn continue_from_etcd(
    config: &Config,
    database: EtcdSnapshot,
    voters: usize,
) -> Result<ClusterFromEtcd, StartError> {
    let token =
        config.join.as_ref().map(|join| join.token.0.parse::<ClusterToken>()).transpose()?;
    let revision = database.summary().revision;
    let source = Source { snapshot: database, revision, is_restore: false, keeps_passwords: true };
    create(config, source, token.as_ref(), voters).await
}

/// etcd's data, and how to import it.
struct Source {
    snapshot: EtcdSnapshot,
    revision: Revision,
    is_restore: bool,
    keeps_passwords: bool,
}

async fn create(
    config: &Config,
    source: Source,
    token: Option<&ClusterToken>,
    voters: usize,
) -> Result<ClusterFromEtcd, StartError> {
    provisional::check(config)?;
    let dir = DataDir::open(&config.data_dir, true)?;
    dir.ensure_vacant()?;

    let new_secrets = !source.keeps_passwords;
    write_private(&dir.join(RESTORING_FILE), b"restoring the data of etcd\n")?;
    let backup = source.snapshot.summary().clone();

    let write = async {
        let begun =
            NewCluster::begin(config, &dir, provisional::record(NodeId(random())), token, voters)
                .await?;
        let (keys, begun) =
            blocking(move || load(source, &begun).map(|keys| (keys, begun))).await?;

        let revision = begun.state.view(read::current_revision)?;
        let made = provisional::node_config(
            config,
            begun.identity.cluster,
            begun.identity.node,
            new_secrets,
        );
        begun.complete(&config.tuning, &dir, &made)?;
        Ok(ClusterFromEtcd { backup, cluster: made.cluster, node: made.node, revision, keys })
    };

    write.await.map_err(|error| dir.abandon_restore(error))
}

/// Fills the state, and returns the number of keys.
fn load(source: Source, NewCluster { state, keyring, .. }: &NewCluster) -> Result<u64, StartError> {
    let Source { mut snapshot, revision, is_restore, keeps_passwords } = source;
    let now = SystemTime::now();
    let options = ImportOptions {
        revision,
        term: unused_term(1, now),
        is_restore,
        has_reserved_keys: snapshot.summary().from_raft_kv,
        now: to_millis(now),
    };

    let mut import = Import::open(state.clone(), options)?;
    snapshot
        .read_all(|record| load_record(&mut import, record, keeps_passwords.then_some(keyring)))?;

    if snapshot.summary().auth_enabled {
        let token_key = keyring.seal(TOKEN_KEY, new_token_key().as_ref());
        import
            .auth(&AuthChange::Enable { token_key })?
            .map_err(|why| unsupported("authentication", why))?;
    }

    let keys = import.finish()?.map_err(|why| unsupported("data", why))?;
    if is_restore {
        // The number of members to wait for is set when the member first starts.
        await_members(state, u64::MAX)?;
    }
    Ok(keys)
}

/// Imports one record. Without a keyring, passwords are omitted.
fn load_record(
    import: &mut Import<StateDb>,
    record: EtcdRecord,
    keyring: Option<&Keyring>,
) -> Result<(), StartError> {
    match record {
        EtcdRecord::Put(kv) => import.put(kv)?,
        EtcdRecord::Delete { key, revision } => import.delete(key, revision)?,
        EtcdRecord::Lease { id, ttl } => import.lease(id, ttl)?,
        EtcdRecord::Role { name, permissions } => {
            let rejected = |why| unsupported(&format!("role {name:?}"), why);
            import.auth(&AuthChange::RoleAdd { role: name.clone() })?.map_err(rejected)?;
            for permission in permissions {
                import
                    .auth(&AuthChange::RoleGrant { role: name.clone(), permission })?
                    .map_err(rejected)?;
            }
        }
        EtcdRecord::User { name, password_hash, roles } => {
            let rejected = |why| unsupported(&format!("user {name:?}"), why);
            import
                .auth(&AuthChange::UserAdd { name: name.clone(), password: None })?
                .map_err(rejected)?;
            for role in roles {
                import
                    .auth(&AuthChange::UserGrant { name: name.clone(), role })?
                    .map_err(rejected)?;
            }
            let password = password_hash.map(|hash| seal_password(&name, &hash, keyring));
            import.password(&name, password.transpose().map_err(rejected)?)?;
        }
    }
    Ok(())
}

fn seal_password(
    user: &str,
    hash: &[u8],
    keyring: Option<&Keyring>,
) -> Result<SealedSecret, Rejection> {
    let Some(keyring) = keyring.filter(|_| !hash.is_empty()) else {
        return Ok(SealedSecret::default());
    };
    check_hash(&String::from_utf8_lossy(hash))?;
    Ok(keyring.seal(&password_of(user), hash))
}

fn unsupported(what: &str, why: Rejection) -> Rejection {
    Rejection::invalid(
        format!("{what} of etcd"),
        format!("{why}; change or delete it in etcd, and try again"),
    )
}
