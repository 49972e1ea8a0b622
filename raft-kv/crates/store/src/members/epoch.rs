//! Recovery from permanent quorum loss: the cluster continues in a new epoch with one surviving
//! member.
//!
//! Like the genesis, a new epoch is written directly to the state rather than through the log,
//! because there is no quorum. Everything except the members is kept: keys, leases, users, join
//! tokens, roots, and the records of clients and workers.
//!
//! Three things must hold afterwards. No other node may act as a manager. The new epoch must not
//! reuse a revision or a term of the previous epoch. And no revision may remain readable for which
//! the previous epoch may have had different data.
//!
//! A recovery happens outside of Raft, and therefore outside of its guarantees: writes that only
//! the lost members had are gone. It corresponds to etcd's `--force-new-cluster`.

use raft_kv_types::error::StorageFailure;
use raft_kv_types::time::to_millis;
use raft_kv_types::{
    CertifiedNode, ConfState, MemberKinds, MemberRecord, NodeId, Purge, PurgeReport, Revision,
    SnapshotMeta, Term,
};

use super::{changes, incarnations};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::history::points;
use crate::kv::fences;
use crate::machine::PreparedBatch;
use crate::quota::alarm;
use crate::tables::format::{load, member_key, meta};
use crate::tables::{StateStore, StateView, Table};
use crate::{ApplyOutput, StateMachine, members, mutation, trust};

/// The parameters of a new epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewEpoch {
    /// The only member, with an ID that was never used before.
    pub member: MemberRecord,
    /// The certificate record of the member. The history begins at the time when it was issued.
    pub node: CertifiedNode,
    /// The term of the last entry before the new epoch. Higher than every term of the previous
    /// epoch.
    pub term: Term,
    /// The first revision of the new epoch. It is higher than every revision of the previous epoch.
    pub revision: Revision,
    /// The last revision that was certainly committed in the previous epoch. Later revisions may
    /// have had other data there, so no rollback point may refer to them.
    pub last_committed: Revision,
}

/// Returns the epoch of the cluster. It starts at 1 and increases with each recovery and each
/// restore.
pub fn epoch(view: &dyn StateView) -> Result<u64, StorageFailure> {
    Ok(load(view, Table::Meta, meta::EPOCH)?.unwrap_or(1))
}

impl<S: StateStore> StateMachine<S> {
    /// Starts a new epoch after the applied state and flushes it. The Raft log must continue after
    /// the returned position. An unfinished job is discarded.
    ///
    /// # Panics
    /// If the member's ID is already known, or if the revision or the term is not higher than the
    /// current value. The caller must check this.
    pub fn begin_epoch(&mut self, new: &NewEpoch) -> Result<SnapshotMeta, StorageFailure> {
        self.begin_epoch_with(new, |_| Ok(()))?.expect("only a purge can be rejected");
        Ok(self.applied())
    }

    /// Like [`begin_epoch`](Self::begin_epoch), combined with a purge that trusts the member whose
    /// previous ID was `old_id`. If the purge is rejected, nothing is changed.
    pub fn begin_epoch_after_compromise(
        &mut self,
        new: &NewEpoch,
        purge: &Purge,
        old_id: NodeId,
    ) -> StateResult<PurgeReport> {
        self.begin_epoch_with(new, |batch| trust::purge(batch, purge, new.member.id, Some(old_id)))
    }

    fn begin_epoch_with<T>(
        &mut self,
        new: &NewEpoch,
        then: impl FnOnce(&mut ApplyBatch) -> Result<T, ApplyError>,
    ) -> StateResult<T> {
        self.discard_job()?;

        let node_status = self.store.view(|view| trust::standing(view, new.member.id))?;
        assert_eq!(
            node_status,
            raft_kv_types::NodeStanding::Unknown,
            "the member of a new epoch has a new ID"
        );

        let applied = self.applied();
        assert!(
            new.term > applied.term && new.revision > self.revision(),
            "the term and revision of a new epoch are higher"
        );

        let prepared = self.store.view(|view| -> Result<_, StorageFailure> {
            let mut batch = self.new_batch(view);
            remove_members(&mut batch)?;
            start_epoch(&mut batch, new)?;
            let result = split_rejection(then(&mut batch))?;
            Ok(result.map(|result| (PreparedBatch::of(batch, applied.index + 1, new.term), result)))
        })?;

        let (prepared, result) = match prepared {
            Ok(prepared) => prepared,
            Err(rejection) => return Ok(Err(rejection)),
        };

        self.write_batch(prepared, &mut ApplyOutput::default())?;
        self.store.flush()?;
        Ok(Ok(result))
    }
}

/// Removes all members, and revokes all other nodes with the manager role, such as a node that was
/// in the middle of joining.
fn remove_members(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    batch.output.members_changed = true;
    for record in members::records(batch.view())? {
        batch.overlay.remove(Table::Members, member_key(record.id));
        trust::revoke_member(batch, record.id, &record.name)?;
        alarm::forget(batch, record.id)?;
        incarnations::forget(batch, record.id)?;
    }
    changes::change_kinds(batch, MemberKinds::clear)?;
    trust::revoke_remaining_managers(batch)
}

/// Records the next epoch, which begins with one member and waits for no others.
pub(super) fn advance(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let epoch = epoch(batch.view())? + 1;
    batch.overlay.put(Table::Meta, bytes::Bytes::from_static(meta::EPOCH), &epoch);
    batch.overlay.remove(Table::Meta, meta::FORMING);
    Ok(())
}

fn start_epoch(batch: &mut ApplyBatch, new: &NewEpoch) -> Result<(), StorageFailure> {
    advance(batch)?;
    batch.overlay.put(Table::Members, member_key(new.member.id), &new.member);
    trust::store_epoch_member(batch, &new.node)?;
    batch.state.applied.conf = ConfState { voters: vec![new.member.id], ..ConfState::default() };

    let forgotten = split_rejection(points::remove_after(batch, new.last_committed))?;
    forgotten.expect("listed points exist");

    if !mutation!(RecoverReusesRevisions) {
        fences::close_all(batch, new.revision)?;
        batch.state.revision = new.revision;
    }
    crate::history::raise_revision::discard_history(batch, to_millis(new.node.issued));
    Ok(())
}
