//! Restores a backup as the data directory of a new cluster's first member. Other members join it
//! afterwards.
//!
//! The new cluster has a new ID, so members of the old cluster cannot connect to it. Clients and
//! workers can, if the root CA is kept. The whole backup is verified before any of it is used. The
//! directory holds a member only after everything has been written; see
//! `member/disk/staging.rs`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::SystemTime;

use raft_kv_formats::backup::FormatError;
use raft_kv_pki::ext::UnlockKeyExt;
use raft_kv_pki::{
    BackupKey, ClusterToken, Credentials, DataKeyCipher, Keyring, NodeKey, RootKey, UnlockKey,
};
use raft_kv_rocks::check::verify_files;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::archive::{LaterRevocation, Records};
use raft_kv_store::{RestoreOptions, RestoreResult, StateMachine, StateStore, check_raise};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::time::{from_millis, serialize_seconds, to_millis};
use raft_kv_types::{
    CertificateAuthority, CertifiedNode, ClusterId, DataKey, DataKeyId, MemberRecord, NodeId,
    Revision, Role, SealingKeys, SealingState, Term, TrustState, setters,
};
use serde::Serialize;
use zeroize::Zeroizing;

use super::archive::read::{SelectedFiles, select_files};
use super::clocks::check_past;
use super::contents::read_all;
use super::incremental::RestoreTo;
use super::location::{Location, blocking};
use super::provisional;
use super::replay::{LaterState, Replayed};
use super::secrets::{ObjectKeys, users_with_passwords};
use super::summary::{BackupSummary, backup_error};
use crate::ca::data_keys::{TOKEN_KEY, UNLOCK_KEY, new_token_key};
use crate::ca::initial::initial_authority;
use crate::ca::issue::{LeafSigner, authority_of, root_key};
use crate::ca::tokens::cluster_token_record;
use crate::error::{BackupError, RestoreError};
use crate::member::clock::now_millis;
use crate::member::config::{Config, Tuning};
use crate::member::context::random;
use crate::member::disk::data_dir::{DataDir, stage_member};
use crate::member::disk::files::{make_dir, remove_dir};
use crate::member::disk::staging::{Staging, StagingPurpose};
use crate::member::numbering::{unused_revision, unused_term};

/// Options of a restore.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RestorePlan {
    /// The key that the backup is encrypted with, if any.
    pub key: Option<BackupKey>,
    /// By how much the revision is raised above that of the backup; at least 1. It must exceed the
    /// number of writes that the old cluster may have made since. By default, the new revision is a
    /// number that is taken from the clock, and above all revisions in the backups.
    pub raise: Option<Revision>,
    /// The moment to restore from an archive.
    pub to: RestoreTo,
    /// Whether access that was revoked after that point becomes valid again. Otherwise, all
    /// revocations that the backups record are preserved, and the restore is rejected if one cannot
    /// be.
    pub undo_revocations: bool,
    /// Whether the secrets in the backup are left out, because an attacker may know them. The new
    /// cluster gets a new root and new data keys. It has no nodes, tokens or passwords, and
    /// autolock is off. It excludes `cluster_token`.
    pub new_secrets: bool,
    /// Whether the restore succeeds although secret objects can't be decrypted.
    pub allow_loss: bool,
    /// The nodes in the backup whose certificates are to be revoked, each given by its name, its ID
    /// or a prefix of its ID.
    pub without: Vec<String>,
    /// The cluster token with which other members can join.
    pub cluster_token: Option<ClusterToken>,
}

setters!(RestorePlan {
    key: impl Into<Option<BackupKey>>,
    raise: impl Into<Option<Revision>>,
    to: RestoreTo,
    undo_revocations: bool,
    new_secrets: bool,
    allow_loss: bool,
    without: Vec<String>,
    cluster_token: impl Into<Option<ClusterToken>>,
});

impl RestorePlan {
    /// Rejects options that exclude each other.
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        if self.new_secrets && self.cluster_token.is_some() {
            let why = "it may have been stolen; restore without it, start the member, and run \
                       `raft-kv token rotate cluster`";
            return Err(Rejection::invalid("cluster token", why));
        }
        Ok(())
    }
}

impl Default for RestorePlan {
    fn default() -> Self {
        Self {
            key: None,
            raise: None,
            to: RestoreTo::End,
            undo_revocations: false,
            new_secrets: false,
            allow_loss: false,
            without: Vec::new(),
            cluster_token: None,
        }
    }
}

/// The result of a restore.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[non_exhaustive]
pub struct RestoredCluster {
    /// The backup it was made from.
    pub backup: BackupSummary,
    /// The new cluster's ID.
    pub cluster: ClusterId,
    /// Its first member's ID.
    #[serde(rename = "member")]
    pub node: NodeId,
    /// The revision of the old cluster that was restored.
    #[serde(rename = "from_revision")]
    pub from: Revision,
    /// The time of the old cluster that was restored.
    #[serde(serialize_with = "serialize_seconds")]
    pub time: SystemTime,
    /// The earlier time from which its leases, nodes, users and settings date, if the backups do
    /// not say when these changed after that.
    #[serde(serialize_with = "serialize_seconds")]
    pub records_time: Option<SystemTime>,
    /// The revocations after that time that stay in effect, as far as the backups record them.
    pub kept_revocations: Vec<String>,
    /// The revocations after that time that were undone; see [`RestorePlan::undo_revocations`].
    pub undone_revocations: Vec<String>,
    /// The nodes that [`RestorePlan::without`] has named, with their roles, names and IDs.
    pub removed_nodes: Vec<String>,
    /// The number of managers' fences. They are closed until they are acquired with a higher term.
    pub closed_fences: u64,
    /// Its current revision. Older ones can't be read.
    pub revision: Revision,
    /// Whether the root CA was kept. If so, clients and workers keep their certificates.
    pub kept_root: bool,
    /// The names of the secret objects that have lost their content; see
    /// [`RestorePlan::allow_loss`].
    pub lost_secrets: Vec<String>,
    /// The users that have lost their passwords, because the secrets of the old cluster were not
    /// restored.
    pub lost_passwords: Vec<String>,
    /// Whether the member's disk is locked with the cluster's unlock key.
    pub locked: bool,
}

/// Restores a backup as the first member of a new cluster in `config.data_dir`, which must not
/// contain a member or any file that the new member would overwrite. `file` is either a single
/// backup, or an archive from which the necessary files are selected. No existing member is
/// contacted.
///
/// The restore does not start the member. Its name, its addresses and the cluster token are set
/// when you first call [`Node::start`](crate::Node::start). The values in `config` and `plan` are
/// only defaults, and the name may be empty.
///
/// If the backup is encrypted, the cluster keeps its root CA and its secrets. If it is not, or if
/// [`RestorePlan::new_secrets`] is set, the cluster receives a new root CA, or the root in
/// [`Config::custom_root`]. All nodes then need new certificates, and users have no passwords until
/// new ones are set. In both cases, the join tokens for members are removed, and the cluster token
/// is replaced by [`RestorePlan::cluster_token`].
///
/// # Errors
/// - [`RestoreError::Rejected`] if the file is missing or is not a backup, the key is wrong, the
///   archive does not reach the requested point, or the restore would undo a revocation or lose a
///   secret object.
/// - [`RestoreError::Backup`] if the backup is damaged, or the object storage fails.
/// - [`RestoreError::DataDir`] if the directory is occupied or in use.
/// - [`RestoreError::Storage`] if reading or writing an open file fails.
pub async fn restore_backup(
    config: Config,
    file: impl Into<Location>,
    plan: &RestorePlan,
) -> Result<RestoredCluster, RestoreError> {
    plan.check()?;
    let files = select_files(file.into(), plan.to, plan.key.as_ref()).await?;
    provisional::check(&config)?;
    config.tuning.check()?;

    let dir = DataDir::open_vacant(&config.data_dir)?;
    let staging = Staging::begin(dir.path(), StagingPurpose::Restore)?;
    let staged = stage_backup(&staging, &config, files, plan).await;
    finish_restore(&staging, staged)
}

/// Installs a restored member if it was `staged` successfully, and removes its files otherwise.
pub(crate) fn finish_restore<T>(
    staging: &Staging,
    staged: Result<T, RestoreError>,
) -> Result<T, RestoreError> {
    match staged {
        Ok(restored) => {
            staging.install()?;
            Ok(restored)
        }
        // After a disk failure, as after a crash, the empty staging directory prevents the next
        // start from bootstrapping an empty cluster. An unreadable backup has its own advice.
        Err(RestoreError::Storage(failure))
            if !failure.is_damage && Path::new(&failure.file).starts_with(staging.path()) =>
        {
            staging.empty()?;
            Err(failure
                .with_advice("check the disk and its free space, then run this again")
                .into())
        }
        Err(error) => {
            staging.discard()?;
            Err(error)
        }
    }
}

/// Identity and certificate authority of the old cluster, from the backup.
struct OldCluster {
    revision: Revision,
    term: Term,
    trusted: TrustState,
    sealing: SealingState,
}

/// Keys and certificate authority of the new cluster.
struct NewCluster {
    keys: SealingKeys,
    keyring: Keyring,
    fresh: Option<(CertificateAuthority, DataKeyId)>,
}

/// Writes the files of the new member to the staging directory.
async fn stage_backup(
    staging: &Staging,
    config: &Config,
    files: SelectedFiles,
    plan: &RestorePlan,
) -> Result<RestoredCluster, RestoreError> {
    let root = staging.path().join("state");
    let tuning = config.tuning.clone();
    let owned_plan = plan.clone();
    let Rebuilt { backup, state, keys, mut object_keys, time, records_time, revocations, end } =
        blocking(move || rebuild(&root, &tuning, &files, &owned_plan)).await?;

    // Read what is needed of the old cluster, before the restore changes the state.
    let removed = plan.without.iter().map(|given| find_node(&state, given));
    let removed = removed.collect::<Result<BTreeMap<_, _>, _>>()?;
    let closed_fences = state.view(raft_kv_store::read::fence_count)?;
    let old_cluster = read_old_cluster(&state)?;
    let now = SystemTime::now();
    let (raise, raise_term) = raises(plan, &old_cluster, end, now)?;

    let lost_secrets = state.view(|view| object_keys.try_on(view))?;
    check_loss(plan, &lost_secrets)?;
    let lost_passwords =
        if keys.is_none() { state.view(users_with_passwords)? } else { Vec::new() };

    let cluster = ClusterId(random());
    let node = NodeId(random());
    let new_cluster = new_cluster(config, cluster, old_cluster, keys)?;
    let keyring = &new_cluster.keyring;
    let member = provisional::record(node);
    let (credentials, record) =
        provisional_credentials(config, cluster, keyring, &member, now).await?;

    let token = plan.cluster_token.as_ref().map(|token| cluster_token_record(token, keyring));
    let restore = RestoreOptions {
        cluster,
        member,
        node: record,
        token_key: keyring.seal(TOKEN_KEY, new_token_key().as_ref()),
        tokens: token.into_iter().collect(),
        fresh: new_cluster.fresh.clone(),
        object_keys: object_keys.sealed_with(keyring),
        without: removed.keys().copied().collect(),
        raise,
        raise_term,
    };
    let RestoreResult { applied, revision, before: from, .. } =
        StateMachine::restore(&state, &restore)??;
    // The first start of the member decides how many members the cluster waits for.
    raft_kv_store::await_members(&state, u64::MAX)?;
    drop(state);

    let locked = new_cluster.keys.unlock.is_some();
    let node_config = provisional::node_config(config, cluster, node, plan.new_secrets);
    stage_member(staging, &config.tuning, &node_config, new_cluster.keys, &credentials, applied)?;

    let (kept_revocations, undone_revocations) = describe_revocations(plan, revocations, &removed);
    Ok(RestoredCluster {
        backup,
        cluster,
        node,
        from,
        time,
        records_time,
        kept_revocations,
        undone_revocations,
        removed_nodes: removed.into_values().collect(),
        closed_fences,
        revision,
        kept_root: new_cluster.fresh.is_none(),
        lost_secrets,
        lost_passwords,
        locked,
    })
}

/// Returns by how much the revision and the term are raised. The backups may know of later
/// revisions and terms than the restored state.
fn raises(
    plan: &RestorePlan,
    old: &OldCluster,
    (last_revision, last_term): (Revision, Term),
    now: SystemTime,
) -> Result<(Revision, Term), RestoreError> {
    let raise = match plan.raise {
        Some(raise) => raise,
        None => unused_revision(last_revision.max(old.revision), now) - old.revision,
    };
    let raise_term = unused_term(last_term.max(old.term), now) - old.term;

    check_raise(old.revision, raise)?;
    Ok((raise, raise_term))
}

/// Rejects the loss of secret objects, unless the plan allows it.
fn check_loss(plan: &RestorePlan, lost_secrets: &[String]) -> Result<(), Rejection> {
    if lost_secrets.is_empty() || plan.allow_loss {
        return Ok(());
    }

    let why = format!(
        "the backup has no key for these secret objects: {}. Use a backup that was made with a \
         key, or add {allow_loss} and write them again",
        lost_secrets.join(", "),
        allow_loss = Advice::AllowLoss
    );
    Err(Rejection::invalid("restore", why))
}

/// Credentials for the first member, from a temporary root. The real root may need an external
/// signer, which only the start has.
async fn provisional_credentials(
    config: &Config,
    cluster: ClusterId,
    keyring: &Keyring,
    member: &MemberRecord,
    now: SystemTime,
) -> Result<(Credentials, CertifiedNode), RestoreError> {
    let stand_in = authority_of(&RootKey::generate(cluster, now), keyring)?;
    let signer = LeafSigner { keyring, external: None, validity: config.tuning.leaf_validity };
    let roots = [stand_in.root.clone()];
    Ok(signer.first_member(&stand_in, &roots, (cluster, &[]), member, NodeKey::generate()).await?)
}

/// Describes the revocations that were preserved, and the revocations that were undone.
fn describe_revocations(
    plan: &RestorePlan,
    mut revocations: Vec<LaterRevocation>,
    removed: &BTreeMap<NodeId, String>,
) -> (Vec<String>, Vec<String>) {
    // The removed nodes have no access, whatever happened to them later.
    revocations.retain(|revocation| revocation.node().is_none_or(|id| !removed.contains_key(&id)));

    if plan.undo_revocations {
        (Vec::new(), revocations.into_iter().map(|revocation| revocation.what).collect())
    } else {
        (revocations.iter().map(LaterRevocation::when_kept).collect(), Vec::new())
    }
}

/// Returns the ID and a description of the only node with this ID, name or ID prefix.
fn find_node(state: &StateDb, given: &str) -> Result<(NodeId, String), RestoreError> {
    let describe = |id: NodeId, role: Role, name: &str| (id, format!("{role} {name:?} ({id})"));
    let id = given.parse::<NodeId>().ok().filter(|id| id.to_string() == given);
    if let Some(id) = id {
        let revocation = state.view(|view| raft_kv_store::read::revocation(view, id))?;
        if let Some(revoked) = revocation {
            return Ok(describe(id, revoked.role, &revoked.name));
        }
    }
    let nodes = state.view(raft_kv_store::read::nodes)?;
    let why = match &NodeId::select(given, &nodes, |node| (node.id, &node.name))[..] {
        [node] => return Ok(describe(node.id, node.role, &node.name)),
        [] => format!(
            "{given:?} matches no node of the restored state; correct the name. Omit it if the \
             node enrolled after the backup or was already removed, because such a node is \
             rejected anyway"
        ),
        several => {
            let ids: Vec<String> = several.iter().map(|node| node.id.to_string()).collect();
            format!("{given:?} matches several nodes; give one of the IDs {}", ids.join(", "))
        }
    };
    Err(Rejection::invalid("node to remove", why).into())
}

/// The state of the old cluster at the point that is restored.
pub(super) struct Rebuilt {
    backup: BackupSummary,
    pub(super) state: StateDb,
    /// The data keys of all files, if the full backup has them.
    pub(super) keys: Option<SealingKeys>,
    object_keys: ObjectKeys,
    time: SystemTime,
    records_time: Option<SystemTime>,
    /// The later revocations, which are kept or undone as the plan says.
    revocations: Vec<LaterRevocation>,
    /// The highest revision and term that the backups know of, even after that point.
    end: (Revision, Term),
}

/// Extracts the full backup into the directory `root`, and replays the changes up to the point in
/// `plan`.
pub(super) fn rebuild(
    root: &Path,
    tuning: &Tuning,
    files: &SelectedFiles,
    plan: &RestorePlan,
) -> Result<Rebuilt, BackupError> {
    let key = plan.key.as_ref();
    let mut later = LaterState::default();
    let mut data_keys = Vec::new();
    // Read the newest state first and remove it again, so that the disk needs room for only one
    // state.
    if let Some((full, changes)) = files.newest.as_ref().filter(|(full, _)| *full != files.full) {
        make_dir(root)?;
        let records = extract_state(&root.join("newest"), tuning, full, key).and_then(
            |(backup, keys, state)| {
                data_keys.extend(keys.into_iter().flat_map(|keys| keys.keys));
                Ok((backup.info, state.view(Records::of)?))
            },
        );
        remove_dir(root)?;
        later = LaterState::read(records, changes, key)?;
    }

    let (backup, keys, state) =
        extract_state(root, tuning, &files.full, key).map_err(|error| match error {
            BackupError::Damaged(failed)
                if files.named != files.full && failed.file == files.full.to_string() =>
            {
                let next = "use another copy of the file; or, if the archive has an earlier full \
                        backup, move this one out of the archive and restore again";
                BackupError::Damaged(failed.with_advice(next))
            }
            other => other,
        })?;

    if let Some((_, changes)) = files.newest.as_ref().filter(|(full, _)| *full == files.full) {
        later =
            LaterState::read(Ok((backup.info.clone(), state.view(Records::of)?)), changes, key)?;
    }

    later.unreadable = later.unreadable.or(files.shortened.clone());
    later.ended = files.ended;
    data_keys.extend(keys.iter().flat_map(|keys| &keys.keys).chain(&later.keys).cloned());

    // Secrets may be readable in any of the states, so collect their keys before and after the
    // replay.
    let mut object_keys = ObjectKeys::default();
    state.view(|view| object_keys.collect(view, &data_keys))?;
    later.records.iter().try_for_each(|records| object_keys.collect(records, &data_keys))?;

    let mut replayed = Replayed::new(state.clone(), (files, &backup.info), plan.to, key)?;
    data_keys.append(&mut replayed.keys);
    state.view(|view| object_keys.collect(view, &data_keys))?;

    let keys = match keys {
        Some(keys) if !plan.new_secrets => Some(SealingKeys { keys: data_keys, ..keys }),
        _ => None,
    };
    let time = from_millis(replayed.time);
    let records_time = replayed.records_time.map(from_millis);

    // If the clock is behind, revisions would be reused. If it was ahead, the changes have
    // timestamps that are too late.
    if plan.raise.is_none() || matches!(plan.to, RestoreTo::Time(_)) {
        let dated = files
            .alive
            .iter()
            .chain([&backup.info])
            .map(|info| info.made)
            .fold(time, SystemTime::max);
        let next = format!(
            "correct it; if the backups have wrong times, restore with {} and without {}",
            Advice::RaiseRevision,
            Advice::RestoreTo
        );
        let checked = check_past(to_millis(dated), now_millis(), &next);
        checked.map_err(|wrong| {
            Rejection::invalid(wrong.file, format!("{}; {}", wrong.why, wrong.next))
        })?;
    }

    let alive = files.alive.as_ref().map(|alive| (alive.revision, alive.term));
    let end = later.end.max(alive.unwrap_or_default());
    let revocations = replayed.finish(later, keys.is_some(), plan.undo_revocations)?;
    Ok(Rebuilt { backup, state, keys, object_keys, time, records_time, revocations, end })
}

/// Extracts the state from the backup into the directory `root` and checks all of it.
fn extract_state(
    root: &Path,
    tuning: &Tuning,
    file: &Location,
    key: Option<&BackupKey>,
) -> Result<(BackupSummary, Option<SealingKeys>, StateDb), BackupError> {
    let dir = StateDb::empty_generation(root)?;
    let extract = |name: &str, _: u64, content: &mut dyn Read| write(&dir.join(name), content);
    let (summary, keys) = read_all(file, key, extract)?;

    let state = StateDb::open(root, tuning.memory.state_options())?;
    let (_, files) = state.data_files()?;
    let checked_state = state.view(|view| -> Result<(), StorageFailure> {
        // A file can have been damaged between the member's check and its copy.
        verify_files(&files)?;
        let applied = raft_kv_store::read::applied(view)?;
        let revision = raft_kv_store::read::current_revision(view)?;
        let info = &summary.info;
        match (applied.index, applied.term, revision) == (info.index, info.term, info.revision) {
            true => Ok(()),
            false => Err(StorageFailure::damaged("state", "it does not match the backup's header")),
        }
    });

    checked_state.map_err(|failed| {
        let why = format!("the state in it can't be read: {failed}");
        backup_error(FormatError::Damaged { offset: 0, why }, file)
    })?;
    Ok((summary, keys, state))
}

fn write(path: &Path, content: &mut dyn Read) -> Result<(), StorageFailure> {
    let fail =
        |error: io::Error| StorageFailure::io(path.display().to_string(), "writing it", &error);
    let mut out =
        File::options().write(true).create_new(true).mode(0o600).open(path).map_err(fail)?;
    io::copy(content, &mut out).map_err(fail)?;
    out.sync_all().map_err(fail)
}

fn read_old_cluster(state: &StateDb) -> Result<OldCluster, StorageFailure> {
    // Rejects a state whose format this version does not support.
    StateMachine::open(state.clone())?;
    state.view(|view| {
        Ok(OldCluster {
            revision: raft_kv_store::read::current_revision(view)?,
            term: raft_kv_store::read::applied(view)?.term,
            trusted: raft_kv_store::read::trusted(view)?,
            sealing: raft_kv_store::read::sealing(view)?,
        })
    })
}

/// Keeps the old keys and root CA if the backup contains the data keys. Otherwise creates new ones.
fn new_cluster(
    config: &Config,
    cluster: ClusterId,
    old_cluster: OldCluster,
    keys: Option<SealingKeys>,
) -> Result<NewCluster, RestoreError> {
    let OldCluster { sealing, trusted, .. } = old_cluster;
    let Some(mut keys) = keys else {
        let id = sealing.newest + 1;
        let keyring = Keyring::from_keys(vec![DataKey::generate(id)], id)?;
        let authority = initial_authority(config, cluster, &keyring)?;
        let fresh = Some((authority, id));
        let keys = keyring.sealing_keys();
        return Ok(NewCluster { keys, keyring, fresh });
    };

    if config.custom_root.is_some() {
        let why = format!(
            "the cluster keeps the root CA of the backup; add {}, or replace the root with \
             `raft-kv ca rotate` after the start",
            Advice::NewSecrets
        );
        return Err(Rejection::invalid("root", why).into());
    }

    // Keys that had been retired by then, or were created later, stay off the new member's disk.
    let needed = || sealing.old.into_iter().chain([sealing.active]);
    let next = sealing.next.as_ref().map(|next| next.id);
    keys.keys.retain(|key| needed().chain(next).any(|id| id == key.id));
    keys.keys.sort_by_key(|key| key.id);
    keys.keys.dedup_by_key(|key| key.id);
    if needed().any(|id| keys.keys.iter().all(|key| key.id != id)) {
        let why = format!(
            "the data key of that point was replaced before it was archived; choose an earlier \
             or a later one, or add {}",
            Advice::NewSecrets
        );
        return Err(Rejection::invalid("restore", why).into());
    }

    let keyring = Keyring::from_keys(keys.keys.clone(), sealing.active)?;
    root_key(trusted.issuing_root(), &keyring)?;

    let unlock = match &sealing.unlock {
        None => None,
        Some(sealed) => {
            let bytes = Zeroizing::new(keyring.open(UNLOCK_KEY, sealed)?);
            let key = UnlockKey::from_bytes(&bytes).ok_or_else(|| {
                Rejection::invalid("unlock key", "the value in the backup is not 32 bytes long")
            })?;
            let key = key.as_bytes().try_into().expect("an unlock key has 32 bytes");
            Some((sealing.version, DataKey { id: sealing.version, key: Zeroizing::new(key) }))
        }
    };

    let keys = SealingKeys { active: sealing.active, unlock, ..keys };
    Ok(NewCluster { keys, keyring, fresh: None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::disk::data_dir::holds_member;

    #[test]
    fn no_empty_cluster_follows_a_restore_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let staging = Staging::begin(dir.path(), StagingPurpose::Restore).unwrap();

        let file = staging.path().join("state").display().to_string();
        let disk_full = StorageFailure::io(file, "writing", &io::ErrorKind::StorageFull.into());
        finish_restore::<()>(&staging, Err(disk_full.into())).unwrap_err();
        assert!(holds_member(dir.path()));
    }
}
