//! Creates the first member of a new cluster from the keys, leases, users and roles of another
//! store. The caller decodes that store's files; this module must not know their format.

use std::time::SystemTime;

use raft_kv_formats::state_record::StateRecord;
use raft_kv_pki::{ClusterToken, Keyring};
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{Import, ImportOptions, StateStore, await_members, check_raise, read};
use raft_kv_types::error::Rejection;
use raft_kv_types::time::to_millis;
use raft_kv_types::{AuthChange, ClusterId, NodeId, Revision, SealedSecret};

use super::create_member::NewCluster;
use crate::backup::location::blocking;
use crate::backup::provisional;
use crate::backup::restore::{RestorePlan, finish_restore};
use crate::ca::data_keys::{TOKEN_KEY, new_token_key, password_of};
use crate::error::RestoreError;
use crate::member::config::Config;
use crate::member::context::random;
use crate::member::disk::data_dir::DataDir;
use crate::member::disk::staging::{Staging, StagingPurpose};
use crate::member::numbering::{unused_revision, unused_term};
use crate::requests::access::auth::check_hash;

/// The data of another store.
pub trait RecordSource: Send + 'static {
    /// The name by which error messages refer to the store.
    const STORE: &str;

    /// The store's current revision.
    fn revision(&self) -> Revision;

    /// Whether the store requires its clients to authenticate.
    fn is_auth_enabled(&self) -> bool;

    /// Whether the data originally came from raft-kv, and may therefore contain tasks and state.
    fn may_have_reserved_keys(&self) -> bool;

    /// Passes every record to `take`. This method may block.
    ///
    /// # Errors
    /// Returns the first error of `take`, or the reason why the data cannot be read.
    fn read_all(
        &mut self,
        take: impl FnMut(StateRecord) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError>;
}

/// A cluster that was created from the data of another store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImportedCluster {
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// The ID of the cluster's first member.
    pub node: NodeId,
    /// The cluster's current revision. Earlier revisions cannot be read.
    pub revision: Revision,
    /// The number of keys in the cluster.
    pub keys: u64,
}

/// How the data is imported.
struct ImportPlan {
    revision: Revision,
    /// Whether the other store may have accepted writes that the data does not contain.
    is_restore: bool,
    keeps_passwords: bool,
    token: Option<ClusterToken>,
    /// The cluster accepts changes once it has this many voters.
    voters: usize,
}

/// Like [`restore_backup`](crate::backups::restore_backup), but for a snapshot of another store.
/// Keys keep their revisions, and users keep their passwords. The current revision is raised,
/// because the store may have created later revisions after the snapshot was taken.
///
/// # Errors
/// Fails if a key, user or role exceeds a limit, or if the directory is not empty.
pub async fn restore_records(
    config: &Config,
    source: impl RecordSource,
    plan: &RestorePlan,
) -> Result<ImportedCluster, RestoreError> {
    plan.check()?;
    provisional::check(config)?;

    let source_revision = source.revision();
    let raise = plan
        .raise
        .unwrap_or_else(|| unused_revision(source_revision, SystemTime::now()) - source_revision);
    let plan = ImportPlan {
        revision: check_raise(source_revision, raise)?,
        is_restore: true,
        keeps_passwords: !plan.new_secrets,
        token: plan.cluster_token.clone(),
        voters: 1,
    };

    let dir = DataDir::open_vacant(&config.data_dir)?;
    let staging = Staging::begin(dir.path(), StagingPurpose::Restore)?;
    let staged = stage(config, &staging, source, plan).await;
    finish_restore(&staging, staged)
}

/// Stages a member that continues at the exact revision of a stopped store, but does not install
/// it. The new cluster accepts changes once it has this number of `voters`.
///
/// # Errors
/// Fails if a key, user or role exceeds a limit, or if the disk fails.
pub async fn stage_records(
    config: &Config,
    staging: &Staging,
    source: impl RecordSource,
    voters: usize,
) -> Result<ImportedCluster, RestoreError> {
    provisional::check(config)?;

    let token = config.join.as_ref().map(|join| join.token.0.parse()).transpose()?;
    let revision = source.revision();
    let plan = ImportPlan { revision, is_restore: false, keeps_passwords: true, token, voters };
    stage(config, staging, source, plan).await
}

async fn stage(
    config: &Config,
    staging: &Staging,
    source: impl RecordSource,
    plan: ImportPlan,
) -> Result<ImportedCluster, RestoreError> {
    let member = provisional::record(NodeId(random()));
    let new = NewCluster::begin(config, staging, member, plan.token.as_ref(), plan.voters).await?;
    let (cluster, node) = (new.identity.cluster, new.identity.node);
    let node_config = provisional::node_config(config, cluster, node, !plan.keeps_passwords);

    let (keys, new) = blocking(move || load(source, &plan, &new).map(|keys| (keys, new))).await?;
    let revision = new.state.view(read::current_revision)?;

    new.complete(&config.tuning, staging, &node_config)?;
    Ok(ImportedCluster { cluster, node, revision, keys })
}

/// Fills the state, and returns the number of keys.
fn load<S: RecordSource>(
    mut source: S,
    plan: &ImportPlan,
    NewCluster { state, keyring, .. }: &NewCluster,
) -> Result<u64, RestoreError> {
    let now = SystemTime::now();
    let options = ImportOptions {
        revision: plan.revision,
        term: unused_term(1, now),
        is_restore: plan.is_restore,
        has_reserved_keys: source.may_have_reserved_keys(),
        now: to_millis(now),
    };

    let mut import = Import::open(state.clone(), options)?;
    let password_keyring = plan.keeps_passwords.then_some(keyring);
    source.read_all(|record| load_record(&mut import, record, password_keyring, S::STORE))?;

    if source.is_auth_enabled() {
        let token_key = keyring.seal(TOKEN_KEY, new_token_key().as_ref());
        import
            .auth(&AuthChange::Enable { token_key })?
            .map_err(|why| unsupported(S::STORE, "authentication", why))?;
    }

    let keys = import.finish()?.map_err(|why| unsupported(S::STORE, "data", why))?;
    if plan.is_restore {
        // The number of members to wait for is set when the member first starts.
        await_members(state, u64::MAX)?;
    }
    Ok(keys)
}

/// Imports one record. Without a keyring, passwords are omitted.
fn load_record(
    import: &mut Import<StateDb>,
    record: StateRecord,
    keyring: Option<&Keyring>,
    store: &str,
) -> Result<(), RestoreError> {
    match record {
        StateRecord::Put(kv) => import.put(kv)?,
        StateRecord::Delete { key, revision } => import.delete(key, revision)?,
        StateRecord::Lease { id, ttl } => import.lease(id, ttl)?,
        StateRecord::Role { name, permissions } => {
            let rejected = |why| unsupported(store, &format!("role {name:?}"), why);
            import.auth(&AuthChange::RoleAdd { role: name.clone() })?.map_err(rejected)?;
            for permission in permissions {
                import
                    .auth(&AuthChange::RoleGrant { role: name.clone(), permission })?
                    .map_err(rejected)?;
            }
        }
        StateRecord::User { name, password_hash, roles } => {
            let rejected = |why| unsupported(store, &format!("user {name:?}"), why);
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
    if hash.is_empty() {
        return Ok(SealedSecret::default());
    }
    let Some(keyring) = keyring else { return Ok(SealedSecret::default()) };

    check_hash(&String::from_utf8_lossy(hash))?;
    Ok(keyring.seal(&password_of(user), hash))
}

/// The error for a part of another `store`'s data that raft-kv cannot hold.
fn unsupported(store: &str, what: &str, why: Rejection) -> Rejection {
    Rejection::invalid(
        format!("{what} of {store}"),
        format!("{why}; change or delete it in {store}, and try again"),
    )
}
