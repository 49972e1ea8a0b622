//! Turns a copy of a state into the initial state of another cluster with one member.
//!
//! Keys, leases, users and revoked nodes are kept. Members, rollback points, alarms and the tokens
//! for members are removed. The revision and the term are raised above anything that the original
//! cluster may have used.
//!
//! As in [`raise`](crate::history::raise_revision), the history is discarded, so clients that
//! resume from an older revision are told that it was compacted and start over. The new cluster
//! must never accept a node that the copy had revoked, or a member of the original cluster.

use std::collections::BTreeSet;

use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    CertifiedNode, ClusterId, ConfState, MemberKinds, MemberRecord, NodeId, Revision, SnapshotMeta,
    TokenRecord,
};

use super::genesis::RestoreOptions;
use super::{changes, epoch, incarnations};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::history::raise_revision;
use crate::kv::fences;
use crate::limits::MAX_RAISED_REVISION;
use crate::machine::PreparedBatch;
use crate::quota::{active_alarms, alarm};
use crate::tables::format::{load_meta, member_key, members_end, meta};
use crate::tables::{STORE, StateBatch, StateStore, Table};
use crate::{StateMachine, auth, read, trust};

/// An upper bound on the changes to users and roles that the original cluster may have made after
/// the copy.
const AUTH_CHANGES: u64 = 1 << 20;

/// The result of a restore.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RestoreResult {
    /// The index and term where the log begins.
    pub applied: SnapshotMeta,
    /// The current revision, which is also the oldest readable one.
    pub revision: Revision,
    /// The revision of the copy.
    pub before: Revision,
    /// The cluster that the copy came from.
    pub predecessor: ClusterId,
}

/// Returns the raised revision. Rejects an increase that is not positive or that leaves too few
/// revisions.
pub fn check_raise(revision: Revision, raise: Revision) -> Result<Revision, Rejection> {
    let to = revision.checked_add(raise).filter(|to| raise > 0 && *to <= MAX_RAISED_REVISION);
    to.ok_or_else(|| {
        let most = MAX_RAISED_REVISION.saturating_sub(revision);
        Rejection::invalid("revision increase", format!("{raise} is not from 1 to {most}"))
    })
}

/// Makes a restored cluster accept changes only once it has this many voters and replicas, and
/// flushes the store. Nothing else may be using the store.
pub fn await_members(store: &impl StateStore, members: u64) -> Result<(), StorageFailure> {
    let value = (members > 1).then(|| members.to_bytes());
    store.write(StateBatch {
        writes: vec![(Table::Meta, bytes::Bytes::from_static(meta::FORMING), value)],
    })?;
    store.flush()
}

/// Adds a token to a restored cluster that has no other member yet, and flushes the store. Nothing
/// else may be using the store.
pub fn add_token(
    store: &impl StateStore,
    (id, token): (String, TokenRecord),
) -> Result<(), StorageFailure> {
    store.write(StateBatch {
        writes: vec![(Table::Trust, trust::token_key(&id), Some(token.to_bytes()))],
    })?;
    store.flush()
}

impl<S: StateStore> StateMachine<S> {
    /// Replaces the records of the only member of a cluster that has never run. Flushes the store.
    pub fn set_first_member(
        &mut self,
        member: &MemberRecord,
        node: &CertifiedNode,
    ) -> Result<(), StorageFailure> {
        self.write_directly(|batch| {
            batch.overlay.put(Table::Members, member_key(member.id), member);
            trust::store_epoch_member(batch, node)
        })?;
        self.store.flush()
    }

    /// Turns the copy in `store` into the initial state of another cluster and flushes it. Nothing
    /// else may use the store. After a crash during this function the store is unusable, and the
    /// copy must be provided again.
    pub fn restore(store: &S, plan: &RestoreOptions) -> StateResult<RestoreResult> {
        let Some(mut machine) = Self::open(store.clone())? else {
            return Err(StorageFailure::damaged(STORE, "the copy contains no state"));
        };
        machine.discard_job()?;

        let prepared = store.view(|view| {
            split_rejection((|| {
                let before = machine.revision();
                check_raise(before, plan.raise)?;

                let mut batch = machine.new_batch(view);
                replace_cluster(&mut batch, plan)?;
                fences::close_all(&mut batch, before + plan.raise)?;
                raise_revision::raise(
                    &mut batch,
                    before + plan.raise,
                    to_millis(plan.node.issued),
                )?;

                let SnapshotMeta { index, term, .. } = machine.applied();
                let term = term + plan.raise_term;
                let restored = RestoreResult {
                    applied: SnapshotMeta { index, term, conf: batch.state.applied.conf.clone() },
                    revision: batch.state.revision,
                    before,
                    predecessor: machine.cluster,
                };
                Ok((PreparedBatch::of(batch, index, term).writes, restored))
            })())
        })?;

        match prepared {
            Err(rejection) => Ok(Err(rejection)),
            Ok((batch, restored)) => {
                store.write(batch)?;
                store.flush()?;
                Ok(Ok(restored))
            }
        }
    }
}

fn replace_cluster(batch: &mut ApplyBatch, plan: &RestoreOptions) -> Result<(), ApplyError> {
    let old: ClusterId = load_meta(batch.view(), meta::CLUSTER)?;
    assert!(
        plan.cluster.0 != 0 && plan.cluster != old && plan.member.id.0 != 0,
        "a new cluster has a new ID"
    );

    batch.overlay.put(Table::Meta, bytes::Bytes::from_static(meta::CLUSTER), &plan.cluster);
    // The copy's backup status describes the original cluster, not this one.
    batch.overlay.remove(Table::Meta, meta::BACKUPS);
    epoch::advance(batch)?;

    // Remove everything that belongs to the original members.
    let members: BTreeSet<NodeId> =
        read::members(batch.view())?.iter().map(|member| member.record.id).collect();
    let from = member_key(NodeId(0));
    let to = members_end();
    let keys: Vec<_> = batch
        .view()
        .scan(Table::Members, &from, Some(&to))
        .map(|pair| pair.map(|(key, _)| key))
        .collect::<Result<_, StorageFailure>>()?;
    for key in keys {
        batch.overlay.remove(Table::Members, key);
    }

    for (id, _) in active_alarms::alarms(batch.view())? {
        alarm::forget(batch, id)?;
    }
    for (id, _) in incarnations::incarnations(batch.view())? {
        incarnations::forget(batch, id)?;
    }
    changes::change_kinds(batch, MemberKinds::clear)?;

    batch.state.applied.conf = ConfState { voters: vec![plan.member.id], ..ConfState::default() };
    let gone = members.iter().chain(&plan.without).copied().collect();
    trust::restore(batch, old, plan, &gone)?;
    batch.overlay.put(Table::Members, member_key(plan.member.id), &plan.member);
    users(batch, plan)?;
    Ok(())
}

/// Keeps the users with their roles. If the passwords cannot be decrypted, they are removed, and
/// users must authenticate by certificate until they get a new password.
fn users(batch: &mut ApplyBatch, plan: &RestoreOptions) -> Result<(), StorageFailure> {
    let mut status = auth::status(batch.view())?;
    status.revision += AUTH_CHANGES;
    if status.enabled || !status.token_key.0.is_empty() {
        status.token_key = plan.token_key.clone();
    }

    if plan.fresh.is_some() {
        for (name, record) in auth::users(batch.view())? {
            batch.overlay.put(Table::Trust, auth::user_key(&name), &record.without_password());
        }
    }
    batch.overlay.put(Table::Trust, auth::status_key(), &status);
    Ok(())
}
