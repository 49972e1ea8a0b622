//! Takes members away for a while: they are killed or suspended, or their machines lose power.
//! Two of these faults stop all writes for long enough that the cluster must raise an alert.

use std::thread::sleep;
use std::time::Duration;

use raft_kv::NodeId;
use raft_kv::quota::{AlarmKind, AlarmRequest};

use super::Action::{self, Each, Together};
use super::{Fault, FaultContext, Impact, Targets};
use crate::alerts::LASTING_OUTAGE;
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

/// How long the two faults below last. It is long enough for their alerts to be checked.
const LONG_OUTAGE: Duration = LASTING_OUTAGE.saturating_add(Duration::from_secs(5));

const LONG_QUORUM_LOSS: Fault = Fault {
    name: "long-quorum-loss",
    about: "all members but one are suspended for 35 seconds",
    targets: Targets::AllOf(2),
    impact: Impact::Quorum,
    inject: Together(|context, victims| {
        victims[1..].iter().try_for_each(|&index| context.cluster.pause(index))?;
        sleep(LONG_OUTAGE);
        Ok(())
    }),
    heal: Together(|context, victims| {
        victims[1..].iter().try_for_each(|&index| context.cluster.resume(index))
    }),
    ..KILL
};

const LONG_ALARM: Fault = Fault {
    name: "long-alarm",
    about: "the alarm NOSPACE makes a healthy cluster reject writes for 35 seconds",
    impact: Impact::Quorum,
    inject: Each(|context, index| {
        change_alarm(context, index, AlarmRequest::Activate)?;
        sleep(LONG_OUTAGE);
        Ok(())
    }),
    heal: Each(|context, index| change_alarm(context, index, AlarmRequest::Deactivate)),
    ..KILL
};

/// Activates or deactivates the alarm NOSPACE of the member `index`.
fn change_alarm(
    context: &FaultContext,
    index: usize,
    request: fn(NodeId, AlarmKind) -> AlarmRequest,
) -> Result<(), String> {
    context.block_on(async {
        let client = context.cluster.connect(&[index]).await?;
        let change = async {
            let member = client.info().await?.body.member;
            client.alarm(request(member, AlarmKind::NoSpace)).await
        };
        change.await.map(drop).map_err(|error| error.to_string())
    })
}

pub(super) const FAULTS: &[Fault] = &[
    KILL,
    KILL.of_leader("kill-leader", "the leader is killed and restarted"),
    KILL.of_all("kill-all", "all members are killed at once and restarted"),
    PAUSE,
    PAUSE.of_leader("pause-leader", "the leader is suspended and resumed"),
    PAUSE.of_all("pause-all", "all members are suspended and resumed"),
    POWER_CUT,
    POWER_CUT.of_all("power-cut-all", "all machines lose power at once"),
    LONG_QUORUM_LOSS,
    LONG_ALARM,
];
