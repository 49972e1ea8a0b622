//! Reads the state from any thread, through a frozen view of the store.
//!
//! All functions depend only on the view and change nothing. The caller decides whether a view is
//! recent enough.

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    BackupStatus, ClusterId, ClusterVersion, ConfChange, DiffPage, DiffRequest, HistoryPage,
    HistoryRequest, Index, KeyCollector, KeyRange, KeyValue, LeaseId, Member, MemberRecord, NodeId,
    RangeRequest, RangeResponse, Revision, RotationPhase, SnapshotMeta, StateHash, TreePage,
    TreeRequest, Txn, TxnResponse, UndoPreview, UndoRequest,
};

pub use crate::apply::cost_check::{check_cost, depends_on_keys, loaded_bytes, loaded_keys};
use crate::apply::error::{ApplyError, StateResult, split_rejection};
pub use crate::apply::idempotency::is_repeated;
pub use crate::apply::limited_view::read_limited;
use crate::apply::request_budget::RequestBudget;
pub use crate::apply::space_check::{check_space, dry_run};
use crate::command::validate::validate_txn;
pub use crate::history::authors::attributions;
pub use crate::history::compact::is_collected;
pub use crate::history::diff::DiffPosition;
pub use crate::history::gaps::gaps_before;
pub use crate::history::points::{
    PointSpace, PointsDue, due as points_due, kept_bytes, list as points, point, point_space,
    schedules,
};
pub use crate::history::relist::relist_revision;
pub use crate::history::retention::{
    has_too_many_revisions, history_usage, is_compaction_due, is_time_report_due,
};
pub use crate::history::retention_record::RetentionRecord;
pub use crate::history::{EventPage, HistoryPosition};
use crate::history::{key_history, undo};
pub use crate::job::record::running_job;
use crate::job::record::{Job, has_staged_changes};
use crate::kv::count_cache::CachedCount;
pub use crate::kv::fences::count as fence_count;
pub use crate::kv::hash::hash;
pub use crate::kv::range::RangeMeasure;
use crate::kv::range::check_revision;
use crate::kv::versions::versions;
use crate::kv::{count_cache, range, txn};
pub use crate::lease::{all as leases, granted as lease, grants as lease_grants};
use crate::limits::MAX_RESPONSE_BYTES;
pub use crate::members::changes::removed;
use crate::members::cluster_version;
pub use crate::members::epoch::epoch;
pub use crate::members::forming;
pub use crate::members::incarnations::incarnations;
pub use crate::members::kinds::kinds;
pub use crate::quota::active_alarms::{
    alarms, blocking_alarm, check_read, is_space_low, low_disks,
};
pub use crate::quota::alarm::needs_space;
pub use crate::quota::live_usage::{recount, usage};
pub use crate::tables::format::separate_value;
use crate::tables::format::{StoredValue, load, load_meta, meta};
use crate::tables::{StateView, Table};
pub use crate::trust::{
    check_readmission, check_revocation, had_other_members, node, node_count, nodes, plan_purge,
    predecessors, revocation, revoked_members, rotation_action, seal_step, sealing, standing,
    token, tokens, trusted,
};
use crate::{history, members, trust};

/// Returns what has been reported about the cluster's backups.
pub fn backup_status(view: &dyn StateView) -> Result<BackupStatus, StorageFailure> {
    Ok(load(view, Table::Meta, meta::BACKUPS)?.unwrap_or_default())
}

/// Returns the last entry that may contain secrets sealed with a retired data key; 0 if there was
/// none. Members erase their logs up to it.
pub fn erase_to(view: &dyn StateView) -> Result<Index, StorageFailure> {
    Ok(load(view, Table::Meta, meta::ERASE_TO)?.unwrap_or_default())
}

/// Reads a range of keys of at most [`MAX_RESPONSE_BYTES`]. Also returns the current revision of
/// the store.
pub fn range(
    view: &dyn StateView,
    request: &RangeRequest,
) -> StateResult<(Revision, RangeResponse)> {
    range_counted(view, request, &mut None, MAX_RESPONSE_BYTES)
}

/// Like [`range()`], but collects the keys into a `K` and can use a cached count of the keys in the
/// range.
///
/// With a cached count, only the keys in the response are read. The request is rejected as soon as
/// those keys exceed `max_bytes`. `remembered` is updated to the revision of the response, or
/// cleared if that is not possible.
pub fn range_counted<K: KeyCollector>(
    view: &dyn StateView,
    request: &RangeRequest,
    remembered: &mut Option<CachedCount>,
    max_bytes: usize,
) -> StateResult<(Revision, RangeResponse<K>)> {
    with_rejection(|| {
        request.validate()?;
        let bounds @ (current, _) = readable_revisions(view, request)?;
        let at = read_at(view, &request.range, request.revision, current)?;

        // The cached count belongs to another revision, so update it to this revision.
        let revision = at.unwrap_or(current);
        if let Some(known) = remembered.take() {
            *remembered = count_cache::update_count(view, &request.range, known, revision, bounds)?;
        }

        let budget = &mut RequestBudget::for_read(max_bytes);
        let response = match remembered.clone() {
            Some(CachedCount { count: 0, .. }) => {
                RangeResponse { kvs: K::default(), more: false, count: 0 }
            }
            Some(CachedCount { count, head: Some(head), .. }) => {
                let range = KeyRange::span(head, request.range.end.clone());
                let from_head = RangeRequest { range, ..request.clone() };
                range::collect(view, &from_head, at, Some(count), budget)?
            }
            known => range::collect(view, request, at, known.map(|known| known.count), budget)?,
        };
        Ok((current, response))
    })
}

/// Runs a read, and separates a rejection of the request from a failure of the store.
fn with_rejection<T>(read: impl FnOnce() -> Result<T, ApplyError>) -> StateResult<T> {
    split_rejection(read())
}

/// Returns the current and the compacted revision, if the revision of the request can be read.
fn readable_revisions(
    view: &dyn StateView,
    request: &RangeRequest,
) -> Result<(Revision, Revision), ApplyError> {
    let (current, compacted) = (current_revision(view)?, compacted(view)?);
    check_revision(view, &request.range, request.revision, current, compacted)?;
    Ok((current, compacted))
}

/// Reads one part of a range: at most `keys` keys in order and about `bytes` bytes, but at least
/// one key. Returns the current revision, the keys, and whether there are more. Of the request,
/// only the range, the revision and `keys_only` are used.
pub fn page(
    view: &dyn StateView,
    request: &RangeRequest,
    keys: usize,
    bytes: usize,
) -> StateResult<(Revision, Vec<KeyValue>, bool)> {
    with_rejection(|| {
        request.validate()?;
        let (current, _) = readable_revisions(view, request)?;
        let at = read_at(view, &request.range, request.revision, current)?;
        let (kvs, more) = range::page(view, request, at, keys, bytes)?;
        Ok((current, kvs, more))
    })
}

/// Returns all current keys in order, without reading values that are stored separately. A key with
/// such a value comes with its size, for [`separate_value`]; all other keys come with `None`.
pub fn keys_with_small_values(
    view: &dyn StateView,
) -> Result<impl Iterator<Item = Result<(KeyValue, Option<u64>), StorageFailure>>, StorageFailure> {
    let at = read_at(view, &KeyRange::all(), 0, current_revision(view)?)?;
    Ok(versions(view, &KeyRange::all(), at).map(move |pair| {
        let (key, stored) = pair?;
        Ok(match stored.value {
            StoredValue::Separate(bytes) => (stored.without_value(key), Some(bytes)),
            StoredValue::Inline(_) => (stored.load(view, key)?, None),
        })
    }))
}

/// Sums the result of `weigh` over all keys in the response to `request`, without reading values;
/// see [`RangeMeasure`]. Also returns the current revision.
pub fn measure(
    view: &dyn StateView,
    request: &RangeRequest,
    weigh: fn(&KeyValue, u64) -> u64,
) -> StateResult<(Revision, RangeMeasure)> {
    with_rejection(|| {
        request.validate()?;
        let (current, _) = readable_revisions(view, request)?;
        let at = read_at(view, &request.range, request.revision, current)?;
        Ok((current, range::measure(view, request, at, weigh)?))
    })
}

/// Returns one page of the keys and folders below a prefix. Rejected if a field is longer than a
/// key.
pub fn tree(view: &dyn StateView, request: &TreeRequest) -> StateResult<TreePage> {
    let at = read_at(view, &KeyRange::all(), 0, current_revision(view)?)?;
    split_rejection(crate::kv::tree::tree(view, request, at))
}

/// Checks that the revision of a request can be read. Returns the current revision.
pub fn check_readable(view: &dyn StateView, request: &RangeRequest) -> StateResult<Revision> {
    split_rejection(readable_revisions(view, request).map(|(current, _)| current))
}

/// Returns the revision to read at. `None` means that the newest versions can be read directly,
/// because no job has staged changes in `range`.
fn read_at(
    view: &dyn StateView,
    range: &KeyRange,
    revision: Revision,
    current: Revision,
) -> Result<Option<Revision>, StorageFailure> {
    if revision > 0 && revision != current {
        return Ok(Some(revision));
    }
    Ok(has_staged_changes(view, range)?.then_some(current))
}

/// Computes the checksum of this member's keys up to `revision`, or the current revision for 0 or
/// less.
///
/// It is equal on all members with the same revision and the same compacted revision, regardless of
/// what each has physically removed. It reads the whole store.
pub fn hash_kv(view: &dyn StateView, revision: Revision) -> StateResult<StateHash> {
    with_rejection(|| {
        let current = current_revision(view)?;
        let compacted = compacted(view)?;
        if revision > 0 && revision < compacted {
            // A rollback point's revision can be read, but members differ in the other old versions
            // that they still have.
            return Err(Rejection::Compacted { requested: revision, compacted }.into());
        }
        check_revision(view, &KeyRange::all(), revision, current, compacted)?;

        let revision = if revision > 0 { revision } else { current };
        let hash = crate::kv::hash::keys(view, revision, compacted)?;
        Ok(StateHash { hash, revision, compacted })
    })
}

/// Executes a read-only transaction, and also returns the current revision. A transaction is
/// rejected if it may write, because it must then go through the log, or if its ranges exceed
/// `max_bytes`.
pub fn txn_read_only(
    view: &dyn StateView,
    request: &Txn,
    max_bytes: usize,
) -> StateResult<(Revision, TxnResponse)> {
    with_rejection(|| {
        validate_txn(request)?;
        if !request.is_read_only() {
            let why = "it may write, so it can't be executed as a read";
            return Err(Rejection::invalid("transaction", why).into());
        }

        let current = current_revision(view)?;
        let at = read_at(view, &KeyRange::all(), 0, current)?;
        let budget = RequestBudget::for_read(max_bytes);
        let response = txn::read_only(view, request, at, (current, compacted(view)?), budget)?;
        Ok((current, response))
    })
}

/// Returns the changes from the position `from` up to the revision `to_inclusive`.
///
/// The result contains roughly `max_bytes` of keys and values, but at least one revision if there
/// is any. If the first revision alone is larger, it is returned in parts of one or more records,
/// together with the record to continue with. A revision below the compacted revision is rejected,
/// and events at the compacted revision have no `prev`.
pub fn history(
    view: &dyn StateView,
    from: HistoryPosition,
    to_inclusive: Revision,
    max_bytes: usize,
) -> StateResult<EventPage> {
    with_rejection(|| {
        // Exclude the revision that a job is staging.
        let to = to_inclusive.min(current_revision(view)?);
        history::history(view, compacted(view)?, from, to, max_bytes)
    })
}

/// Returns the keys of a lease in ascending order; none for an unknown lease. Rejected if they
/// exceed the size of a response.
pub fn lease_keys(view: &dyn StateView, id: LeaseId) -> StateResult<Vec<Bytes>> {
    split_rejection(crate::lease::keys(view, id))
}

/// Returns the number of members, excluding members that have been announced but have not joined.
pub fn joined_members(view: &dyn StateView) -> Result<usize, StorageFailure> {
    Ok(members::records(view)?.iter().filter(|record| !record.is_announced()).count())
}

/// Returns the members with their Raft roles, ordered by ID.
pub fn members(view: &dyn StateView) -> Result<Vec<Member>, StorageFailure> {
    members::list(view, &applied(view)?.conf)
}

/// Returns the members whose newest certificate may not be accepted once the current CA rotation
/// settles, and whether a rotation is in progress. The settling entry may already be in the log.
/// Without a rotation, other members reject these members until they have a new certificate.
pub fn stranded(view: &dyn StateView) -> Result<StrandedMembers, StorageFailure> {
    let trusted = trusted(view)?;
    let reissuing =
        trusted.rotation.as_ref().filter(|rotation| rotation.phase == RotationPhase::Reissue);
    let target = reissuing.map(|rotation| rotation.target);
    let stays = |issuer| match target {
        Some(target) => issuer == target,
        None => trusted.accepts(issuer),
    };

    let mut stranded = Vec::new();
    for member in members(view)? {
        let record = node(view, member.record.id)?;
        stranded.extend(record.filter(|record| !stays(record.issuer)).map(|record| record.id));
    }
    Ok(StrandedMembers { ids: stranded, is_rotating: target.is_some() })
}

/// The result of [`stranded`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StrandedMembers {
    /// The members that no other member will accept soon.
    pub ids: Vec<NodeId>,
    /// Whether a running CA rotation can still change that.
    pub is_rotating: bool,
}

/// Rejects a membership change that the records of the members do not allow. Must be called before
/// the change is proposed, because a committed change cannot be rejected.
pub fn admit_change(view: &dyn StateView, change: &ConfChange) -> StateResult<()> {
    split_rejection(members::changes::admit(view, change))
}

/// Rejects a new member that could not be added even after the member `old` was removed.
pub fn admit_replacement(
    view: &dyn StateView,
    change: &ConfChange,
    old: NodeId,
) -> StateResult<()> {
    split_rejection(members::changes::admit_replacement(view, change, old))
}

/// Rejects an operator's change of a member's record if another member uses the name or address.
pub fn admit_update(view: &dyn StateView, record: &MemberRecord) -> StateResult<()> {
    split_rejection(members::changes::check_free(view, record))
}

/// Checks that a node may send commands: it must be known, and certificates of its root must still
/// be accepted.
pub fn check_node(view: &dyn StateView, id: NodeId) -> StateResult<()> {
    split_rejection(trust::check_node(view, id))
}

/// Returns one page of the changes of some keys, the newest first. It is limited like a page of
/// [`diff`]. Rejected if the request or its position is invalid.
pub fn changes(view: &dyn StateView, request: &HistoryRequest) -> StateResult<HistoryPage> {
    split_rejection(key_history::changes(view, request))
}

/// Returns one page of the differences between two states. Rejected if one of them can't be read.
///
/// A page contains at most the requested number of differences and roughly
/// [`MAX_DIFF_PAGE_BYTES`](crate::limits::MAX_DIFF_PAGE_BYTES) of keys and values. It compares at
/// most [`MAX_DIFF_STEPS`](crate::limits::MAX_DIFF_STEPS) keys, so a page can be empty even though
/// more pages follow.
pub fn diff(view: &dyn StateView, request: &DiffRequest) -> StateResult<DiffPage> {
    split_rejection(history::diff::diff(view, request))
}

/// Returns what an undo would do now. Rejected like the undo itself, except for conflicts and lack
/// of space.
pub fn preview_undo(view: &dyn StateView, request: &UndoRequest) -> StateResult<UndoPreview> {
    split_rejection(undo::preview(view, request))
}

/// Whether a job, such as a large rollback, is running. Reads do not see its changes until it ends.
pub fn has_job(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(Job::load(view)?.is_some())
}

/// Whether the store contains a state. A member that has just joined has none yet.
pub fn holds_state(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(view.get(Table::Meta, meta::CLUSTER_VERSION)?.is_some())
}

/// Like [`holds_state`], but returns an error if this build does not support the cluster version.
pub fn holds_supported_state(view: &dyn StateView) -> Result<bool, StorageFailure> {
    match load::<ClusterVersion>(view, Table::Meta, meta::CLUSTER_VERSION)? {
        None => Ok(false),
        Some(held) => cluster_version::check_supported(held).map(|()| true),
    }
}

/// Returns the cluster version.
pub fn cluster_version(view: &dyn StateView) -> Result<ClusterVersion, StorageFailure> {
    load_meta(view, meta::CLUSTER_VERSION)
}

/// Returns the last applied entry and the membership at that entry.
pub fn applied(view: &dyn StateView) -> Result<SnapshotMeta, StorageFailure> {
    load_meta(view, meta::APPLIED)
}

/// Returns the current revision; 1 for an empty store.
pub fn current_revision(view: &dyn StateView) -> Result<Revision, StorageFailure> {
    load_meta(view, meta::REVISION)
}

/// Returns the oldest revision that can be read and watched, or -1 before the first compaction.
pub fn compacted(view: &dyn StateView) -> Result<Revision, StorageFailure> {
    load_meta(view, meta::COMPACTED)
}

/// Returns the ID of the cluster.
pub fn cluster(view: &dyn StateView) -> Result<ClusterId, StorageFailure> {
    load_meta(view, meta::CLUSTER)
}
