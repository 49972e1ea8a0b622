//! A rolling upgrade and downgrade: one member after the other is stopped and restarted with
//! another build of `raft-kv`, while clients keep working. The first member is not changed. It
//! keeps the cluster version low, which makes the downgrade possible.

use std::path::PathBuf;

use super::Action::Each;
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "upgrade",
    about: "all members but one switch to another build and back (needs --other-bin)",
    targets: Targets::All,
    impact: Impact::Member,
    needs: DedicatedResources { other_build: true, ..DedicatedResources::NONE },
    inject: Each(|context, index| change(context, index, Some(context.cluster.other_build()?.to_owned()))),
    heal: Each(|context, index| change(context, index, None)),
}];

/// Restarts a member with another build, unless it is the first one.
fn change(context: &mut FaultContext, index: usize, build: Option<PathBuf>) -> Result<(), String> {
    if index == 0 {
        return Ok(());
    }
    context.cluster.stop(index)?;
    context.cluster.change_build(index, build);
    context.cluster.restart(&[index])?;
    // The next member is only stopped once this one can replace it.
    context.await_caught_up(index)
}
