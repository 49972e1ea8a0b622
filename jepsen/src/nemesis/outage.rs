//! Takes members away for a while: they are killed or suspended, or their machines lose power.

use super::Action::{self, Each, Together};
use super::{Fault, Impact, Targets};
use crate::cluster::DedicatedResources;

/// SIGKILL. Data written without a sync is still in the operating system's cache.
const KILL: Fault = Fault {
    name: "kill",
    about: "one member is killed and restarted",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NONE,
    inject: Together(|context, victims| {
        context.cluster.note_revisions(victims);
        victims.iter().try_for_each(|&index| context.cluster.kill(index))
    }),
    heal: Action::RESTART,
};

/// SIGSTOP, which resembles a machine that is swapping or a virtual machine that is being migrated.
/// When the process continues, it does not know that time has passed.
const PAUSE: Fault = Fault {
    name: "pause",
    about: "one member is suspended and resumed",
    inject: Each(|context, index| context.cluster.pause(index)),
    heal: Each(|context, index| context.cluster.resume(index)),
    ..KILL
};

const POWER_CUT: Fault = Fault {
    name: "power-cut",
    about: "one member's machine loses power and all unsynced data",
    needs: DedicatedResources::DISKS,
    inject: Together(|context, victims| {
        context.cluster.note_revisions(victims);
        context.cluster.cut_power(victims)
    }),
    heal: Together(|context, victims| context.cluster.restore_power(victims)),
    ..KILL
};

pub(super) const FAULTS: &[Fault] = &[
    KILL,
    KILL.of_leader("kill-leader", "the leader is killed and restarted"),
    KILL.of_all("kill-all", "all members are killed at once and restarted"),
    PAUSE,
    PAUSE.of_leader("pause-leader", "the leader is suspended and resumed"),
    PAUSE.of_all("pause-all", "all members are suspended and resumed"),
    POWER_CUT,
    POWER_CUT.of_all("power-cut-all", "all machines lose power at once"),
];
