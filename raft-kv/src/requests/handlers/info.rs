//! What a member reports about itself. This works even without a leader.

use std::collections::BTreeMap;
use std::time::SystemTime;

use raft_kv_consensus::raft::{FollowerProgress, RaftStatus};
use raft_kv_formats::info::{Follower, Info};
use raft_kv_pki as pki;
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::{StateView, read};
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::{BackupStatus, Caller, CatchUpProblem, KeyFamily, Member, NodeId, Usage};

use crate::limits::MAX_VALUE_BYTES;
use crate::member::context::AWAITING_VOTERS;
use crate::requests::context::Service;

/// Returns the member's report, with the details that `caller` may see.
pub(crate) async fn info(service: &Service, caller: &Caller) -> Result<Info, Error> {
    let member = &service.member;
    let (status, _) = member.runtime.status().await?;
    let disk_low = member.runtime.disk_outlook().await?.low_members;

    // A member that has paused for lack of space falls behind too, but a faster link would not help.
    let mut problems = member.runtime.catch_up_problems().await?;
    problems.retain(|id, problem| {
        *problem != CatchUpProblem::SlowerThanWrites || !disk_low.contains(id)
    });

    // Read the compacted revision first, so that it can never exceed the current revision.
    let compacted = member.read(read::compacted)?;
    let revision = member.read(read::current_revision)?;

    let learner = |listed: &Member| listed.record.id == member.me && !listed.role.votes();
    let leaf = member.trust.credentials().chain.first().cloned().unwrap_or_default();
    let (from, ends) = pki::certificate_validity(&leaf)?;
    let stats = member.runtime.log_stats();
    let disk = member.disk.last().unwrap_or_default();

    Ok(Info {
        cluster: member.cluster,
        member: member.me,
        name: member.name.clone(),
        addr: member.record()?.addr,
        leader: status.leader,
        term: status.term,
        learner: member.read(read::members)?.iter().any(learner),
        committed: status.commit,
        applied: status.applied,
        revision,
        compacted: compacted.max(0),
        state_bytes: member.runtime.state().disk_bytes(),
        version: env!("CARGO_PKG_VERSION").into(),
        root_digest: member.read(read::trusted)?.active_root().digest.to_string(),
        certificate_expires: ends,
        watchers: member.runtime.watches().len() as u64,
        log_syncs: stats.fsyncs,
        proposals: stats.writes,
        certificate_expires_soon: pki::is_renewal_due(from, ends, SystemTime::now()),
        usage: member.read(read::usage)?,
        disk_free: disk.free,
        log_bytes: disk.log_bytes,
        disk_low,
        disk_full: !member.read(read::low_disks)?.is_empty(),
        write_refusal: member.read(write_refusal)?,
        snapshots: member.snapshots(),
        scrub: *service.scrub_status.lock(),
        log_first: status.first_index,
        epoch: member.read(read::epoch)?,
        cluster_version: member.read(read::cluster_version)?,
        supported_version: raft_kv_store::cluster_version::supported(),
        kind: member.read(read::kinds)?.remove(&member.me),
        followers: followers(&status, &problems),
        background_failures: member.tasks.failures(),
        memory: service.memory.0,
        job: member.read(read::running_job)?,
        backups: member.read(|view| backup_status(view, caller))?,
    })
}

/// Says why the cluster rejects new data, if it does.
fn write_refusal(view: &dyn StateView) -> Result<Option<String>, StorageFailure> {
    if read::forming(view)?.is_some() {
        return Ok(Some(AWAITING_VOTERS.to_owned()));
    }
    if let Some(kind) = read::blocking_alarm(view)? {
        return Ok(Some(Rejection::AlarmActive { kind }.to_string()));
    }

    // Writes are rejected before they exceed the quota, so the last bytes usually remain unused.
    let Usage { bytes: live, quota, .. } = read::usage(view)?;
    let is_reached = |quota: &u64| {
        let unused = quota.saturating_sub(live);
        unused <= (quota / 100).min(MAX_VALUE_BYTES as u64)
    };
    Ok(quota.filter(is_reached).map(|quota| Rejection::QuotaExceeded { live, quota }.to_string()))
}

/// The status of the backups. The archiver's error can name its storage, so it is shown only to
/// callers who may read the alerts, which contain the same text.
fn backup_status(view: &dyn StateView, caller: &Caller) -> Result<BackupStatus, StorageFailure> {
    let mut status = read::backup_status(view)?;
    if let Some(problem) = &mut status.problem
        && authorize(view, caller, &AccessRequest::Range(&KeyFamily::Alert.keys()))?.is_err()
    {
        *problem = "ask an administrator for the error".to_owned();
    }
    Ok(status)
}

/// The progress of the other members, if this member leads.
fn followers(status: &RaftStatus, problems: &BTreeMap<NodeId, CatchUpProblem>) -> Vec<Follower> {
    let follower = |(member, progress): (&NodeId, &FollowerProgress)| Follower {
        member: *member,
        lag: status.commit.saturating_sub(progress.matched),
        active: progress.recent_active,
        problem: problems.get(member).copied(),
    };
    status.progress.iter().filter(|(member, _)| **member != status.id).map(follower).collect()
}
