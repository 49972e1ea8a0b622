//! Transactions. First, the conditions select a path through the transaction. All operations on
//! that path are then checked, and finally executed.
//!
//! All conditions, including nested conditions, are evaluated on the state before the transaction.
//! Once the first operation has been executed, only the size of what is deleted, replaced or
//! returned can cause a rejection.
//!
//! Every member checks the ranges in a transaction, so that all of them accept the same
//! transactions. Only a member that needs the result [reads them](ReadResults).

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, KeyValue, RangeRequest, RangeResponse, Revision, Txn, TxnOp,
    TxnOpResponse, TxnResponse,
};

use super::range::{check_txn_revision, cost_of_values, range};
use super::versions::versions;
use crate::apply::batch::{ApplyBatch, ReadResults};
use crate::apply::error::ApplyError;
use crate::apply::limited_view::read_limited;
use crate::apply::request_budget::RequestBudget;
use crate::command::CommandResponse;
use crate::kv;
use crate::tables::StateView;

/// The selected path through a transaction.
struct TxnPlan<'t> {
    succeeded: bool,
    steps: Vec<PlanStep<'t>>,
}

enum PlanStep<'t> {
    Op(&'t TxnOp),
    Txn(TxnPlan<'t>),
}

/// Executes a validated transaction.
pub fn txn(
    batch: &mut ApplyBatch,
    request: &Txn,
    budget: &mut RequestBudget,
) -> Result<CommandResponse, ApplyError> {
    let plan = budget.conditions(batch.view(), |view| plan(view, request, None))?;
    check(batch, &plan)?;
    let response = run(batch, &plan, budget)?;

    if batch.command.read_results == ReadResults::Returned && budget.is_exceeded() {
        return Ok(CommandResponse::TooLarge);
    }
    Ok(CommandResponse::Txn(response))
}

/// Deducts from `budget` what a validated transaction would read and delete now, without executing
/// it. Ranges that would reject the transaction are skipped. `current` is the current revision.
pub fn measure(
    view: &dyn StateView,
    request: &Txn,
    (current, compacted): (Revision, Revision),
    budget: &mut RequestBudget,
) -> Result<(), ApplyError> {
    let plan = budget.conditions(view, |view| plan(view, request, None))?;
    on_path(&plan, &mut |op| match op {
        TxnOp::Range(request) => match check_txn_revision(view, request, current, compacted) {
            Ok(()) => Ok(measure_range(view, request, budget)?),
            Err(ApplyError::Rejected(_)) => Ok(()),
            Err(failed) => Err(failed),
        },
        TxnOp::Delete(request) => kv::search_deletes(view, request, budget, &mut |_, _| {}),
        TxnOp::Put(_) | TxnOp::Txn(_) => Ok(()),
    })
}

/// Executes a validated read-only transaction. `current` is the current revision. `at` is the
/// revision to read at, or `None` if the newest versions can be read directly.
pub fn read_only(
    view: &dyn StateView,
    request: &Txn,
    at: Option<Revision>,
    (current, compacted): (Revision, Revision),
    mut budget: RequestBudget,
) -> Result<TxnResponse, ApplyError> {
    assert!(request.is_read_only(), "a transaction that writes goes through the log");
    let plan = plan(view, request, at)?;
    let mut responses = Vec::with_capacity(plan.steps.len());

    let ranges = || {
        plan.steps.iter().filter_map(|step| match step {
            PlanStep::Op(TxnOp::Range(request)) => Some(request),
            _ => None,
        })
    };
    for request in ranges() {
        check_txn_revision(view, request, current, compacted)?;
    }

    for request in ranges() {
        let response = match at {
            Some(at) if request.revision <= 0 => {
                let request = RangeRequest { revision: at, ..request.clone() };
                range(view, &request, None, &mut budget)?
            }
            _ => range(view, request, None, &mut budget)?,
        };
        responses.push(TxnOpResponse::Range(response));
    }
    Ok(TxnResponse { succeeded: plan.succeeded, responses })
}

fn plan<'t>(
    view: &dyn StateView,
    request: &'t Txn,
    at: Option<Revision>,
) -> Result<TxnPlan<'t>, ApplyError> {
    let mut succeeded = true;
    for compare in &request.compares {
        if !holds(view, compare, at)? {
            succeeded = false;
            break;
        }
    }

    let ops = if succeeded { &request.success } else { &request.failure };
    let mut steps = Vec::with_capacity(ops.len());
    for op in ops {
        steps.push(match op {
            TxnOp::Txn(nested) => PlanStep::Txn(plan(view, nested, at)?),
            op => PlanStep::Op(op),
        });
    }
    Ok(TxnPlan { succeeded, steps })
}

/// Whether every key in the range satisfies the condition. An empty range counts as one missing
/// key.
fn holds(
    view: &dyn StateView,
    compare: &Compare,
    at: Option<Revision>,
) -> Result<bool, ApplyError> {
    let mut any = false;
    for pair in versions(view, &compare.range, at) {
        let (key, stored) = pair?;
        any = true;
        let kv = match compare.target {
            CompareTarget::Value(_) => stored.load(view, key)?,
            _ => stored.without_value(key),
        };
        if !relation(compare, &kv) {
            return Ok(false);
        }
    }

    if any {
        return Ok(true);
    }
    let is_value = matches!(compare.target, CompareTarget::Value(_));
    Ok(!is_value && relation(compare, &KeyValue::default()))
}

fn relation(compare: &Compare, kv: &KeyValue) -> bool {
    let order = match &compare.target {
        CompareTarget::Version(right) => kv.version.cmp(right),
        CompareTarget::Create(right) => kv.create_revision.cmp(right),
        CompareTarget::Mod(right) => kv.mod_revision.cmp(right),
        CompareTarget::Value(right) => kv.value.cmp(right),
        CompareTarget::Lease(right) => kv.lease.cmp(right),
    };
    match compare.op {
        CompareOp::Equal => order.is_eq(),
        CompareOp::Greater => order.is_gt(),
        CompareOp::Less => order.is_lt(),
        CompareOp::NotEqual => order.is_ne(),
    }
}

/// Checks all operations on the path, in order.
fn check(batch: &ApplyBatch, plan: &TxnPlan) -> Result<(), ApplyError> {
    on_path(plan, &mut |op| match op {
        TxnOp::Put(request) => kv::check_put(batch, request),
        // A member that does not read the range must reject it too (see etcd issue #18667).
        TxnOp::Range(request) => {
            check_txn_revision(batch.view(), request, batch.state.revision, batch.state.compacted)
        }
        TxnOp::Delete(_) | TxnOp::Txn(_) => Ok(()),
    })
}

/// Calls `check` for each operation on the path, in order.
fn on_path(
    plan: &TxnPlan,
    check: &mut dyn FnMut(&TxnOp) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    for step in &plan.steps {
        match step {
            PlanStep::Txn(nested) => on_path(nested, check)?,
            PlanStep::Op(op) => check(op)?,
        }
    }
    Ok(())
}

/// Reads a range for the response. Once a transaction's ranges exceed its budget, this range and
/// all later ranges are returned empty. This must not reject the transaction, because the other
/// members do not read the ranges.
fn read_range(
    view: &dyn StateView,
    request: &RangeRequest,
    budget: &mut RequestBudget,
) -> Result<RangeResponse, StorageFailure> {
    let Some(mut keys) = budget.take_keys(&request.range) else {
        return Ok(RangeResponse::default());
    };
    match read_limited(view, &mut keys, |view| range(view, request, None, budget)) {
        Ok(Some(response)) => {
            budget.give_back(keys);
            Ok(response)
        }
        Ok(None) | Err(ApplyError::Rejected(_)) => Ok(RangeResponse::default()),
        Err(ApplyError::Storage(failed)) => Err(failed),
    }
}

/// Deducts what [`read_range`] would, without holding the values in memory.
fn measure_range(
    view: &dyn StateView,
    request: &RangeRequest,
    budget: &mut RequestBudget,
) -> Result<(), StorageFailure> {
    let Some(mut keys) = budget.take_keys(&request.range) else { return Ok(()) };

    match read_limited(view, &mut keys, |view| cost_of_values(view, request, budget)) {
        Ok(Some(cost)) if cost <= keys => budget.give_back(keys - cost),
        Ok(_) | Err(ApplyError::Rejected(_)) => {}
        Err(ApplyError::Storage(failed)) => return Err(failed),
    }
    Ok(())
}

fn run(
    batch: &mut ApplyBatch,
    planned: &TxnPlan,
    budget: &mut RequestBudget,
) -> Result<TxnResponse, ApplyError> {
    let mut responses = Vec::with_capacity(planned.steps.len());
    for step in &planned.steps {
        responses.push(match step {
            PlanStep::Op(TxnOp::Range(request)) => {
                TxnOpResponse::Range(match batch.command.read_results {
                    ReadResults::Ignored => RangeResponse::default(),
                    ReadResults::Returned => read_range(batch.view(), request, budget)?,
                    ReadResults::Stored => range(batch.view(), request, None, budget)?,
                })
            }
            PlanStep::Op(TxnOp::Put(request)) => {
                TxnOpResponse::Put(kv::put(batch, request, budget)?)
            }
            PlanStep::Op(TxnOp::Delete(request)) => {
                TxnOpResponse::Delete(kv::delete(batch, request, budget)?)
            }
            PlanStep::Op(TxnOp::Txn(_)) => {
                unreachable!("a nested transaction has a plan of its own")
            }
            PlanStep::Txn(nested) => TxnOpResponse::Txn(run(batch, nested, budget)?),
        });
    }
    Ok(TxnResponse { succeeded: planned.succeeded, responses })
}
