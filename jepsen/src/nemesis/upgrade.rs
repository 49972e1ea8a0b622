//! Rolling upgrades: one member after another is stopped and restarted with a different build of
//! `raft-kv`, while clients keep working.

use std::path::PathBuf;

use super::Action::Each;
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "upgrade",
        about: "all members but one switch to another build and back (needs --other-bin)",
        targets: Targets::All,
        impact: Impact::Member,
        needs: DedicatedResources { other_build: true, ..DedicatedResources::NONE },
        // The first member keeps the cluster version low, which makes the downgrade possible.
        inject: Each(|context, index| if index == 0 { Ok(()) } else { upgrade(context, index) }),
        heal: Each(|context, index| if index == 0 { Ok(()) } else { change(context, index, None) }),
    },
    Fault {
        name: "upgrade-all",
        about: "all members switch to another build, and keep it (needs --other-bin)",
        targets: Targets::All,
        impact: Impact::Member,
        needs: DedicatedResources { other_build: true, ..DedicatedResources::NONE },
        inject: Each(upgrade),
        heal: Each(|_, _| Ok(())),
    },
];

fn upgrade(context: &mut FaultContext, index: usize) -> Result<(), String> {
    change(context, index, Some(context.cluster.other_build()?.to_owned()))
}

/// Restarts a member with another build.
fn change(context: &mut FaultContext, index: usize, build: Option<PathBuf>) -> Result<(), String> {
    context.cluster.stop(index)?;
    context.cluster.change_build(index, build);
    context.cluster.restart(&[index])?;
    // Every mix of builds must work, and this member must be serving before the next one stops.
    context.await_all_serving()
}
