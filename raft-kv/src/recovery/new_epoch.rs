//! Recovery from permanent quorum loss: one surviving member continues alone, as a new epoch of the
//! cluster.
//!
//! A recovery works on the data directory of a stopped member. It builds the new epoch's member in
//! a staging directory, and keeps the old member's files in a subdirectory.
//!
//! The member receives a new Raft ID, so that no ID belongs to both epochs. As a result, messages,
//! votes and acknowledgements from one epoch cannot be mistaken for the other epoch's.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::SystemTime;

use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log;
use raft_kv_consensus::log::{LogInspection, RaftLog};
use raft_kv_formats::node_config::NodeConfig;
use raft_kv_pki::{Credentials, write_private};
use raft_kv_rocks::check::verify_state;
use raft_kv_rocks::checkpoint;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{NewEpoch, StateMachine, StateStore, StateView, read};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    CommittedPayload, ConfChange, ConfState, Member, MemberRecord, MemberRole, NodeId, Revision,
    SnapshotMeta,
};
use rustix::io::Errno;

use super::old_epochs;
use super::report::{RecoverOptions, RecoverStatus, Recovery};
use crate::ca::external_signer::Signer;
use crate::ca::issue::{LeafSigner, roots_of};
use crate::error::DataDirError;
use crate::internal_limits::MAX_RAISED_REVISION;
use crate::member::config::log_options;
use crate::member::context::random;
use crate::member::disk::data_dir::{DataDir, create_log, log_files, write_config_in};
use crate::member::disk::files::{failed, make_dir};
use crate::member::disk::keyring_file::KEYRING_FILE;
use crate::member::disk::keystore::Keystore;
use crate::member::disk::staging::{Staging, StagingPurpose};
use crate::member::network::addresses::client_url;
use crate::member::numbering::{unused_revision, unused_term};

/// Reports what [`recover_from_quorum_loss`] would do, without starting a recovery.
///
/// # Errors
/// [`DataDirError`] if the directory contains no member, or is in use, locked or damaged. It also
/// fails if the options are invalid, or lack an external signer that the cluster needs.
pub fn survey_recovery(
    data_dir: impl AsRef<Path>,
    options: &RecoverOptions,
) -> Result<RecoverStatus, DataDirError> {
    let dir = DataDir::open(data_dir.as_ref())?;
    reject_damaged_state(&dir)?;
    let summary = checkpoint::inspect(&dir.join("state"), read_summary)?.unwrap_or(Ok(None))?;
    let member = StoppedMember::inspect(&dir, summary, options)?;
    if member.needs_no_recovery {
        return Ok(RecoverStatus::Alone(member.recovery));
    }

    // The signer is not used yet, but a dry run must report that it is missing.
    external_signer(member.is_key_external, options)?;

    let mut recovery = member.recovery;
    if let Some(purge) = &options.purge {
        let others = recovery.others.iter().map(|member| member.record.id.to_string());
        let purge = purge.clone().remove(purge.remove.iter().cloned().chain(others).collect());

        let plan = checkpoint::inspect(&dir.join("state"), |view| {
            read::plan_purge(view, &purge, recovery.old_id)
        })?;
        recovery.purged = match plan.transpose()? {
            Some(Ok(report)) => Some(report),
            // The log has not been applied, so the purge may name a node that the state database
            // does not contain yet. In that case, report no plan instead of failing.
            None | Some(Err(Rejection::ObjectNotFound { .. })) => None,
            Some(Err(rejection)) => return Err(rejection.into()),
        };
    }

    Ok(RecoverStatus::Possible(recovery))
}

/// Creates a new epoch of the cluster with only the member in `data_dir`.
/// The certificates of the other members are revoked; those of clients and
/// workers stay valid.
///
/// ```no_run
/// # async fn example() -> Result<(), raft_kv::DataDirError> {
/// use std::path::Path;
///
/// use raft_kv::repair::{RecoverOptions, RecoverStatus, recover_from_quorum_loss, survey_recovery};
///
/// let (dir, options) = (Path::new("data/manager-1"), RecoverOptions::default());
/// if let RecoverStatus::Possible(recovery) = survey_recovery(dir, &options)? {
///     println!("{recovery:?}"); // what may be lost
///     recover_from_quorum_loss(dir, &options).await?;
/// }
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// The same as for [`survey_recovery`]. It also fails if no certificate can be issued, because the
/// external signer fails or the root key is encrypted with a data key that this member does not
/// have. After an error or a crash, the directory contains either the unchanged old member or the
/// complete new member.
pub async fn recover_from_quorum_loss(
    data_dir: impl AsRef<Path>,
    options: &RecoverOptions,
) -> Result<RecoverStatus, DataDirError> {
    let dir = DataDir::open(data_dir.as_ref())?;
    reject_damaged_state(&dir)?;
    let path = dir.join("state");
    let state = match path.exists() {
        true => Some(StateDb::open(&path, options.tuning.memory.state_options())?),
        false => None,
    };
    let summary = match &state {
        Some(state) => state.view(read_summary)?,
        None => None,
    };

    let member = StoppedMember::inspect(&dir, summary, options)?;
    if member.needs_no_recovery {
        return Ok(RecoverStatus::Alone(member.recovery));
    }
    let state = state.expect("`inspect` rejects a member without a state");

    let staging = Staging::begin(dir.path(), StagingPurpose::Recover)?;
    let recovery = stage_new_member(&dir, staging.path(), member, state, options).await?;
    staging.set_old_member_aside(&recovery.set_aside)?;
    staging.install()?;
    Ok(RecoverStatus::Done(recovery))
}

/// Rejects a damaged state, because after a recovery there is no other member that could repair it.
fn reject_damaged_state(dir: &DataDir) -> Result<(), StorageFailure> {
    verify_state(&dir.join("state")).map_err(|failure| {
        let next = "nothing was changed; recover with another member, or restore a backup";
        if failure.is_damage { failure.with_advice(next) } else { failure }
    })
}

/// The facts about a state that a recovery depends on.
struct StateSummary {
    applied: SnapshotMeta,
    members: Vec<Member>,
    revision: Revision,
    epoch: u64,
    is_key_external: bool,
    fences: u64,
}

/// Returns `None` if the member has no state yet.
fn read_summary(view: &dyn StateView) -> Result<Option<StateSummary>, StorageFailure> {
    if !read::holds_supported_state(view)? {
        return Ok(None);
    }
    Ok(Some(StateSummary {
        applied: read::applied(view)?,
        members: read::members(view)?,
        revision: read::current_revision(view)?,
        epoch: read::epoch(view)?,
        is_key_external: read::trusted(view)?.issuing_root().key.is_none(),
        fences: read::fence_count(view)?,
    }))
}

/// A stopped member that was inspected without changes.
struct StoppedMember {
    node_config: NodeConfig,
    keystore: Keystore,
    log: LogInspection<DirFiles>,
    /// Whether this member forms a quorum on its own and has its complete log.
    needs_no_recovery: bool,
    /// Whether the key that signs certificates is external, according to the state.
    is_key_external: bool,
    recovery: Recovery,
}

impl StoppedMember {
    fn inspect(
        dir: &DataDir,
        summary: Option<StateSummary>,
        options: &RecoverOptions,
    ) -> Result<Self, DataDirError> {
        let node_config = dir.read_config()?;
        let keystore = Keystore::open(dir.path(), options.unlock.as_ref())?;

        let unusable = |why: &str| DataDirError::unusable(dir.path(), why);
        let Some(StateSummary { applied, members, revision, epoch, is_key_external, fences }) =
            summary
        else {
            return Err(unusable(
                "this member has no state yet; recover another member, or restore a backup",
            ));
        };

        // Validate the revision option now, so that a dry run reports it too.
        first_revision(revision, options)?;
        let log = inspect_log(dir, &node_config, &applied, options)?;
        let (conf, members) = membership_at_end_of_log(&log, &applied, members)?;
        let is_sole_voter = conf.voters == [node_config.node];
        let removes_others = options.remove_learners && !conf.learners.is_empty();
        let needs_no_recovery =
            is_sole_voter && !removes_others && !options.without_log && options.purge.is_none();

        let (own, others): (Vec<_>, Vec<_>) =
            members.into_iter().partition(|member| member.record.id == node_config.node);

        let recovery = Recovery {
            cluster: node_config.cluster,
            name: node_config.name.clone(),
            addr: node_config.advertise_addr.clone(),
            old_id: node_config.node,
            new_id: NodeId(0),
            role: own.first().map(|member| member.role),
            epoch,
            others,
            without_log: options.without_log,
            last_index: log.last.index,
            last_term: log.last.term,
            committed: log.hard.commit,
            applied: applied.index,
            revision,
            kept_revision: 0,
            new_revision: 0,
            closed_fences: fences,
            set_aside: String::new(),
            purged: None,
        };
        Ok(Self { node_config, keystore, log, needs_no_recovery, is_key_external, recovery })
    }
}

/// Inspects the log. If it is damaged and the options ask to discard it, returns an empty stand-in.
fn inspect_log(
    dir: &DataDir,
    node_config: &NodeConfig,
    state: &SnapshotMeta,
    options: &RecoverOptions,
) -> Result<LogInspection<DirFiles>, DataDirError> {
    let advice = format!(
        "recover another member, or restore a backup; if neither is possible, {} continues with \
         the state alone",
        Advice::WithoutLog
    );
    let path = dir.join("log");
    let file = path.display().to_string();
    let identity = log::LogIdentity { cluster: node_config.cluster, node: node_config.node };

    // A link to a disk that is not mounted does not mean that the log is lost.
    let is_missing =
        path.symlink_metadata().is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
    let inspected = if is_missing {
        Err(StorageFailure::damaged(file.clone(), "it is missing"))
    } else {
        RaftLog::inspect(log_files(dir.path())?, log_options(&options.tuning), identity, state)
    };

    let why = "it ends before the last entry that this member acknowledged: the disk has lost \
               entries that may be committed";
    let complete = inspected.and_then(|log| match log.incomplete {
        true => Err(StorageFailure::damaged(file.clone(), why)),
        false => Ok(log),
    });

    match complete {
        Ok(_) if options.without_log => {
            let why = "the log is intact, and discarding it would lose entries; omit this option";
            Err(Rejection::invalid("without-log", why).into())
        }
        Ok(log) => Ok(log),
        // After an error such as a missing permission, the log may still be intact. Discarding it
        // would lose acknowledged writes, so keep the error's own advice.
        Err(failure) if !is_data_loss(&failure) => Err(failure.into()),
        Err(_) if options.without_log => Ok(LogInspection::discarded(state)),
        Err(failure) => Err(failure.with_advice(advice).into()),
    }
}

/// Returns whether `failure` means that a file's content is lost, because it is damaged or because
/// the disk cannot read it.
fn is_data_loss(failure: &StorageFailure) -> bool {
    let io_error = std::error::Error::source(failure).and_then(|source| source.downcast_ref());
    let errno = io_error.and_then(Errno::from_io_error);

    // ext4 and XFS report corrupt metadata as `EBADMSG` or as `EUCLEAN`, which only Linux has.
    #[cfg(target_os = "linux")]
    if errno == Some(Errno::UCLEAN) {
        return true;
    }
    failure.is_damage || matches!(errno, Some(Errno::IO | Errno::BADMSG))
}

/// Returns the configuration and the members as of the end of the log. Later changes to an existing
/// member's record are not taken into account.
fn membership_at_end_of_log(
    log: &LogInspection<DirFiles>,
    state: &SnapshotMeta,
    members: Vec<Member>,
) -> Result<(ConfState, Vec<Member>), StorageFailure> {
    let mut records: BTreeMap<NodeId, MemberRecord> =
        members.into_iter().map(|member| (member.record.id, member.record)).collect();

    let mut conf = state.conf.clone();
    let mut next = state.index + 1;
    loop {
        let entries = log.committed_entries(next, &mut conf)?;
        let Some(last) = entries.last() else { break };
        next = last.index + 1;
        for entry in entries {
            if let CommittedPayload::Config {
                change: ConfChange::AddLearner(record) | ConfChange::AddAs(record, _),
                ..
            } = entry.payload
            {
                records.insert(record.id, record);
            }
        }
    }

    let role = |id: NodeId| match conf.votes(id) {
        true => Some(MemberRole::Voter),
        false => conf.learners.contains(&id).then_some(MemberRole::Learner),
    };

    let members =
        records.into_values().filter_map(|record| Some(Member { role: role(record.id)?, record }));
    let members = members.collect();
    Ok((conf, members))
}

/// Writes the new epoch's member to the directory `staging_dir`.
async fn stage_new_member(
    dir: &DataDir,
    staging_dir: &Path,
    old_member: StoppedMember,
    old_state: StateDb,
    options: &RecoverOptions,
) -> Result<Recovery, DataDirError> {
    let state_dir = staging_dir.join("state");
    old_state.copy_to(&state_dir)?;
    drop(old_state);

    let state = StateDb::open(&state_dir, options.tuning.memory.state_options())?;
    let mut machine = StateMachine::open(state.clone())?.expect("`inspect` has found a state");
    let last_known_commit = raft_kv_engine::replay::apply_log(&old_member.log, &mut machine)?;
    if !old_member.keystore.keyring().holds(state.view(read::sealing)?.active) {
        let why = "this member has not received the newest data key; recover another member, or \
                   restore a backup";
        return Err(DataDirError::unusable(dir.path(), why));
    }

    let new_member = MemberRecord {
        id: NodeId(random()),
        name: old_member.node_config.name.clone(),
        addr: old_member.node_config.advertise_addr.clone(),
        client_url: client_url(old_member.node_config.client.as_ref()),
    };
    let (credentials, node) = certify(&old_member, &state, &new_member, options).await?;

    let kept_revision = machine.revision();
    let revision = first_revision(kept_revision, options)?;
    let term =
        unused_term(old_member.log.hard.term.max(old_member.log.last.term), SystemTime::now());
    let epoch = NewEpoch {
        member: new_member.clone(),
        node,
        term,
        revision,
        last_committed: last_known_commit,
    };

    let purged = match &options.purge {
        Some(purge) => Some(machine.begin_epoch_after_compromise(
            &epoch,
            purge,
            old_member.node_config.node,
        )??),
        None => machine.begin_epoch(&epoch).map(|_| None)?,
    };
    let boundary = machine.applied();

    let closed_fences = state.view(read::fence_count)?;
    drop((machine, state));

    write_member(dir, staging_dir, &old_member, (&credentials, &new_member), boundary, options)?;

    Ok(Recovery {
        new_id: new_member.id,
        kept_revision,
        new_revision: revision,
        closed_fences,
        purged,
        set_aside: old_epochs::free_name(dir, old_member.recovery.epoch),
        ..old_member.recovery
    })
}

/// Returns the first revision of the new epoch, given that `kept` is the last revision of the old
/// epoch.
fn first_revision(kept: Revision, options: &RecoverOptions) -> Result<Revision, Rejection> {
    let revision = match options.revisions {
        None => unused_revision(kept, SystemTime::now()),
        Some(raise) if raise >= 1 => kept.saturating_add(raise),
        Some(_) => return Err(Rejection::invalid("revisions", "it must be at least 1")),
    };

    if revision > MAX_RAISED_REVISION {
        let why = format!("the revision {kept} can't be raised by this much");
        return Err(Rejection::invalid("revisions", why));
    }
    Ok(revision)
}

/// Returns the external signer from the options. Fails if the cluster needs a signer and none is
/// given.
fn external_signer(
    is_needed: bool,
    options: &RecoverOptions,
) -> Result<Option<Signer>, DataDirError> {
    if is_needed && options.external_signer.is_none() {
        let why = format!(
            "the cluster's signing key is external; give the signer with {}",
            Advice::ExternalSigner
        );
        return Err(Rejection::invalid("external signer", why).into());
    }
    Ok(options.external_signer.as_ref().map(Signer::new).transpose()?)
}

/// Issues a certificate for the member's new ID.
async fn certify(
    old_member: &StoppedMember,
    state: &StateDb,
    new_member: &MemberRecord,
    options: &RecoverOptions,
) -> Result<(Credentials, raft_kv_types::CertifiedNode), DataDirError> {
    let trusted = state.view(read::trusted)?;
    let authority = trusted.issuing_root();
    let signer = external_signer(authority.key.is_none(), options)?;

    let keyring = old_member.keystore.keyring();
    let leaf_signer = LeafSigner {
        keyring: &keyring,
        external: signer.as_ref(),
        validity: options.tuning.leaf_validity,
    };
    let roots = roots_of(&trusted);
    let cluster = old_member.node_config.cluster;
    let predecessors = state.view(read::predecessors)?;

    let signed = leaf_signer
        .first_member(
            authority,
            &roots,
            (cluster, &predecessors),
            new_member,
            raft_kv_pki::NodeKey::generate(),
        )
        .await;
    let (credentials, node) = signed.map_err(|error| match error {
        Error::Rejected(rejection) => rejection,
        other => Rejection::CertificateRejected { why: other.to_string() },
    })?;

    credentials.check()?;
    Ok((credentials, node))
}

/// Writes all of the new member's files except the state.
fn write_member(
    dir: &DataDir,
    staging_dir: &Path,
    old_member: &StoppedMember,
    (credentials, new_member): (&Credentials, &MemberRecord),
    boundary: SnapshotMeta,
    options: &RecoverOptions,
) -> Result<(), DataDirError> {
    let old = dir.join(KEYRING_FILE);
    let keyring = std::fs::read(&old).map_err(failed(&old, "reading it"))?;
    write_private(&staging_dir.join(KEYRING_FILE), &keyring)?;

    make_dir(&staging_dir.join("cert"))?;
    Keystore::open(staging_dir, options.unlock.as_ref())?.save(credentials)?;

    let identity =
        log::LogIdentity { cluster: old_member.node_config.cluster, node: new_member.id };
    create_log(staging_dir, &options.tuning, identity, boundary)?;

    let members = vec![(new_member.id, new_member.addr.clone())];
    let node_config = NodeConfig { node: new_member.id, members, ..old_member.node_config.clone() };
    Ok(write_config_in(staging_dir, &node_config)?)
}

#[cfg(test)]
mod tests;
