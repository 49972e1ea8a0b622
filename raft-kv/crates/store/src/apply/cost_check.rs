//! Estimates, before a command is proposed, how much work it will be for every member.
//!
//! Every member applies all commands sequentially. The cost of most commands depends only on their
//! size. However, commands that name ranges or leases can be very expensive even though they are
//! short.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{
    Caller, CompareTarget, DeleteRequest, KeyRange, PointChange, PutRequest, RangeRequest,
    Revision, Txn, TxnOp,
};

use super::error::{ApplyError, StateResult, split_rejection};
use super::overlay::Overlay;
use super::request_budget::RequestBudget;
use crate::auth::{self, Authorizer};
use crate::command::{Command, may_take_steps};
use crate::history::points::{check_client_point, check_client_rollback};
use crate::history::undo;
use crate::job::record::Job;
use crate::kv::txn;
use crate::kv::versions::version_at;
use crate::limits::{
    CHANGE_OVERHEAD_BYTES, MAX_TXN_READ_KEYS, MAX_TXN_SKIPPED_KEYS, SKIPPED_KEYS_PER_READ,
};
use crate::tables::format::{load_meta, meta};
use crate::tables::{Pairs, StateView, Table};
use crate::{kv, lease};

/// Maximum number of previously deleted keys that any other delete, or the expiry or revocation of
/// a lease, may skip.
const MAX_DELETE_SKIPPED_KEYS: u64 = 5_000_000;
/// The number of values that a transaction can read without a check.
const FEW_VALUES: usize = 16;

/// Whether the cost of a command depends on the stored keys.
pub fn depends_on_keys(command: &Command) -> bool {
    match command {
        Command::Delete(request) => !request.range.is_single(),
        Command::LeaseRevoke { .. } | Command::Undo { .. } => true,
        Command::Txn(request) => values_read(request) > FEW_VALUES,
        Command::Point(_) => command.must_apply_alone(),
        _ => false,
    }
}

/// The number of values that a transaction may read; `usize::MAX` if it contains a range.
fn values_read(request: &Txn) -> usize {
    let count_for = |range: &KeyRange, single| if range.is_single() { single } else { usize::MAX };
    let compares = request.compares.iter().map(|compare| {
        count_for(&compare.range, usize::from(matches!(compare.target, CompareTarget::Value(_))))
    });
    let ops = request.success.iter().chain(&request.failure).map(|op| match op {
        TxnOp::Range(request) => count_for(&request.range, 1),
        TxnOp::Delete(request) => count_for(&request.range, 0),
        TxnOp::Put(_) => 0,
        TxnOp::Txn(nested) => values_read(nested),
    });
    compares.chain(ops).fold(0, usize::saturating_add)
}

/// A key and the revision at which to read it; `None` means the current revision.
type KeyAt = (Bytes, Option<Revision>);

/// Returns the individual keys whose values a command may read, either to return them or to store
/// them again.
pub fn loaded_keys(command: &Command) -> Vec<KeyAt> {
    fn of_put(request: &PutRequest) -> Option<KeyAt> {
        (request.prev_kv || request.ignore_value).then(|| (request.key.clone(), None))
    }

    fn of_delete(DeleteRequest { range, prev_kv }: &DeleteRequest) -> Option<KeyAt> {
        (*prev_kv && range.is_single()).then(|| (range.key.clone(), None))
    }

    fn of_range(request: &RangeRequest) -> Option<KeyAt> {
        let has_value = request.range.is_single() && !request.keys_only && !request.count_only;
        let at = (request.revision > 0).then_some(request.revision);
        has_value.then(|| (request.range.key.clone(), at))
    }

    fn add_txn(request: &Txn, keys: &mut Vec<KeyAt>) {
        for op in request.success.iter().chain(&request.failure) {
            match op {
                TxnOp::Range(request) => keys.extend(of_range(request)),
                TxnOp::Put(request) => keys.extend(of_put(request)),
                TxnOp::Delete(request) => keys.extend(of_delete(request)),
                TxnOp::Txn(nested) => add_txn(nested, keys),
            }
        }
    }

    let mut keys = Vec::new();
    match command {
        Command::Put(request) => keys.extend(of_put(request)),
        Command::Delete(request) => keys.extend(of_delete(request)),
        Command::Txn(request) => add_txn(request, &mut keys),
        _ => {}
    }
    keys
}

/// Returns the current size of the values of [these keys](loaded_keys) in bytes, without reading
/// any value.
pub fn loaded_bytes(view: &dyn StateView, keys: &[KeyAt]) -> Result<usize, StorageFailure> {
    let mut bytes = 0;
    for (key, at) in keys {
        bytes += version_at(view, key, *at)?.map_or(0, |version| version.value_len());
    }
    Ok(bytes)
}

/// Returns the number of keys that a validated command reads and deletes, or the maximum if its
/// cost is unbounded.
///
/// Every [`SKIPPED_KEYS_PER_READ`] tombstones that the store must skip count as one more key, and
/// the result is `None` if there are too many of them. A command that exceeds any other limit is
/// rejected. All other errors are left to the actual execution.
///
/// If `view` includes all previously acknowledged writes, a rejection can be returned to the client
/// without proposing the command.
pub fn check_cost(
    view: &dyn StateView,
    caller: &Caller,
    command: &Command,
) -> StateResult<Option<u64>> {
    // A command that must wait for a job is checked again afterwards. Rollbacks and points are
    // checked now as well, because the job may finish first, and members do not enforce these
    // limits when they apply them.
    let job = Job::load(view)?;
    if let Some(job) = &job
        && !matches!(command, Command::Point(_))
        && job.blocks(view, load_meta(view, meta::REVISION)?, command)?
    {
        return Ok(Ok(Some(MAX_TXN_READ_KEYS)));
    }

    let is_limited = auth::is_limited(view, caller)?;
    let max = match command {
        Command::Txn(_) | Command::Point(_) => MAX_TXN_SKIPPED_KEYS,
        _ if is_limited => MAX_TXN_SKIPPED_KEYS,
        _ => MAX_DELETE_SKIPPED_KEYS,
    };

    let view = SkipLimitedView { view, before: view.skipped(), max };
    let unstaged = Overlay::new(&view, job.as_ref().and_then(Job::hidden_revision));
    let keys = split_rejection(measure(&unstaged, caller, is_limited, command));

    let skipped = view.skipped_here();
    if skipped > max {
        return Ok(Ok(None));
    }
    Ok(keys?.map(|keys| Some(keys + skipped / SKIPPED_KEYS_PER_READ)))
}

fn measure(
    view: &dyn StateView,
    caller: &Caller,
    is_limited: bool,
    command: &Command,
) -> Result<u64, ApplyError> {
    let mut budget = RequestBudget::for_write(is_limited);
    match command {
        Command::Point(PointChange::Rollback { point, prefix, .. }) => {
            if !Authorizer::of(view, caller)?.is_administrator() {
                check_client_rollback(view, point, prefix.as_ref())?;
            }
            return Ok(MAX_TXN_READ_KEYS);
        }
        Command::Point(PointChange::Create { at: Some(at), .. }) => {
            if is_limited {
                check_client_point(view, *at)?;
            }
            return Ok(MAX_TXN_READ_KEYS);
        }
        Command::Delete(request) => {
            if may_take_steps(request) {
                budget = RequestBudget::for_steps(is_limited);
            }
            kv::search_deletes(view, request, &mut budget, &mut |_, _| {})?;
        }
        Command::Txn(request) => {
            let revisions = (load_meta(view, meta::REVISION)?, load_meta(view, meta::COMPACTED)?);
            txn::measure(view, request, revisions, &mut budget)?;
        }
        Command::Undo { request, .. } => return undo::cost(view, request, is_limited),
        Command::LeaseRevoke { id } => {
            for key in lease::attached(view, *id, b"") {
                key?;
            }
            return Ok(lease::held(view, *id)? / CHANGE_OVERHEAD_BYTES as u64);
        }
        _ => {}
    }
    Ok(budget.visited()?)
}

/// A view whose scans fail once they have skipped too many tombstones.
struct SkipLimitedView<'a> {
    view: &'a dyn StateView,
    /// The thread's count of skipped tombstones when this view was created.
    before: u64,
    max: u64,
}

impl SkipLimitedView<'_> {
    fn skipped_here(&self) -> u64 {
        self.view.skipped().saturating_sub(self.before)
    }
}

impl StateView for SkipLimitedView<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFailure> {
        self.view.get(table, key)
    }

    fn scan<'a>(&'a self, table: Table, from: &[u8], to: Option<&[u8]>) -> Pairs<'a> {
        let pairs = self.view.scan(table, from, to);
        if self.skipped_here() <= self.max {
            return pairs;
        }
        Box::new(std::iter::once(Err(StorageFailure::read_abandoned())))
    }
}
