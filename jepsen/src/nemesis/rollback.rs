//! A rollback that is too large for one step, while clients keep working. Many keys are written
//! after a rollback point, rolled back, restored by undoing the rollback, and rolled back again.
//! Each of these is a single revision that watchers receive in parts.
//!
//! `checker::rollback` checks the result, and `workload/rollback` covers small rollbacks.

use raft_kv::{Txn, TxnOp};
use test_kit::string_field;

use super::Action::Once;
use super::{Fault, FaultContext, Impact, Targets};
use crate::checker::workloads::RollbackDetail;
use crate::cluster::DedicatedResources;
use crate::history::{Detail, Event, Function};

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "rollback",
    about: "thousands of keys are rolled back, restored and rolled back again, each time in one \
            revision",
    targets: Targets::All,
    impact: Impact::Latency,
    needs: DedicatedResources::NONE,
    inject: Once(write),
    heal: Once(roll_back_and_undo),
}];

/// The prefix of these keys; no other workload uses it.
const PREFIX: &str = "z/many/";
const ROLLBACK_POINT: &str = "jepsen-many";
/// More keys than a member rolls back in one step.
const KEYS: usize = 2500;
/// Keys written in one transaction.
const KEYS_PER_TXN: usize = 100;
/// Size of a value. With this size a few steps exceed one part of a watch response.
const VALUE_BYTES: usize = 900;

fn write(context: &mut FaultContext) -> Result<(), String> {
    context.cluster.run_on_any(&["rollback", "point", "create", ROLLBACK_POINT])?;
    let mark = format!("{}-", context.state.process());
    let directory = &context.state.directory;

    context.block_on(async {
        let connection = directory.connect(&directory.all_from(0)).await?;
        for first in (0..KEYS).step_by(KEYS_PER_TXN) {
            let put = |number| {
                TxnOp::put(format!("{PREFIX}{number:04}"), format!("{mark}{number:0VALUE_BYTES$}"))
            };
            let request = Txn::new().then((first..first + KEYS_PER_TXN).map(put));
            // Whether a failed request was executed shows up in the difference from the rollback
            // point.
            let _ = connection.txn(request).await;
        }
        Ok(())
    })
}

fn roll_back_and_undo(context: &mut FaultContext) -> Result<(), String> {
    let undo = roll_back(context, ROLLBACK_POINT)?
        .ok_or("nothing was written after the rollback point")?;
    roll_back(context, &undo)?.ok_or("the undo changed nothing")?;
    roll_back(context, ROLLBACK_POINT)?;
    context.cluster.run_on_any(&["rollback", "point", "rm", ROLLBACK_POINT]).map(drop)
}

/// Rolls back to `point`. Returns the rollback point that undoes it, if anything differed.
fn roll_back(context: &mut FaultContext, point: &str) -> Result<Option<String>, String> {
    let invoke = Event::new(Function::Rollback).with_key(PREFIX);
    context.record_action(invoke, |cluster, end| {
        let done = cluster.run_on_any(&["rollback", "to", point, "--prefix", PREFIX])?;
        let number = |name: &str| done[name].as_i64().ok_or_else(|| format!("no {name} in {done}"));
        end.revision = Some(number("revision")?);
        end.detail =
            Some(Detail::new(&RollbackDetail { to: number("to")?, events: number("events")? }));
        Ok(string_field(&done, "undo").ok())
    })
}
