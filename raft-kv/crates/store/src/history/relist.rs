//! Makes Kubernetes list its objects again after a rollback or an undo.
//!
//! Kubernetes assumes that no two objects change in the same revision: a client of kube-apiserver
//! resumes a broken watch *after* the revision of the last event that it saw. If a rollback restores
//! many objects in one revision, such a client would silently skip the rest of them.
//!
//! The state therefore records the last revision that reverted several of Kubernetes' keys. The etcd
//! API treats the history of these keys as compacted up to that revision, which is the one situation
//! from which every Kubernetes client recovers. No history is actually removed.
//!
//! The prefix is a setting of the member that receives the command. That member adds it to the
//! command, so that all members record the same result.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{KeyRange, Revision, wire_struct};

use crate::apply::batch::ApplyBatch;
use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// The last revision that reverted several keys below Kubernetes' prefix.
struct Relist {
    prefix: Bytes,
    revision: Revision,
}
wire_struct!(Relist { prefix, revision });

/// Whether `key` belongs to Kubernetes, whose keys start with `prefix`.
pub fn is_kubernetes_key(key: &[u8], prefix: Option<&Bytes>) -> bool {
    prefix.is_some_and(|prefix| key.starts_with(prefix))
}

/// Notes that `revision` has reverted this number of `keys` below `prefix`. A single key needs no
/// new list, because its event cannot be received in part.
pub fn note_reverted(
    batch: &mut ApplyBatch,
    revision: Revision,
    prefix: Option<&Bytes>,
    keys: u64,
) {
    if let Some(prefix) = prefix
        && keys > 1
    {
        batch.overlay.put(Table::Meta, meta::RELIST, &Relist { prefix: prefix.clone(), revision });
    }
}

/// Returns the revision at or after which etcd clients must have listed `range` in order to follow
/// its changes. Returns `None` unless all keys of the range belong to Kubernetes, and a rollback or
/// an undo has reverted several of Kubernetes' keys.
pub fn relist_revision(
    view: &dyn StateView,
    range: &KeyRange,
) -> Result<Option<Revision>, StorageFailure> {
    let relist: Option<Relist> = load(view, Table::Meta, meta::RELIST)?;
    Ok(relist.filter(|relist| range.is_below(&relist.prefix)).map(|relist| relist.revision))
}
