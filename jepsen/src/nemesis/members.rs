//! Changes the membership while the cluster serves: leadership moves, members are removed and
//! replaced, and a temporary member joins and leaves. `checker::membership` checks the result.

use test_kit::CommandOutput;

use super::Action::{self, Each, Once};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;
use crate::history::{Event, Function};

const REPLACE: Fault = Fault {
    name: "replace",
    about: "one member is removed, and a new one without data joins in its place",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NONE,
    inject: Each(remove),
    heal: Each(join),
};

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "move-leader",
        about: "leadership moves to each member in turn",
        targets: Targets::All,
        impact: Impact::Latency,
        inject: Each(move_leader),
        heal: Action::NOTHING,
        ..REPLACE
    },
    REPLACE,
    REPLACE
        .of_leader("replace-leader", "the leader is removed, and a new member joins in its place"),
    Fault {
        name: "replace-stopped",
        about: "one member is removed while it is down, restarts once, and is then replaced",
        inject: Each(remove_away),
        heal: Each(restart_removed),
        ..REPLACE
    },
    Fault {
        name: "disk-lost",
        about: "one member loses its disk; it is removed and replaced by one with an empty disk",
        inject: Each(lose_disk),
        heal: Each(replace_lost),
        ..REPLACE
    },
    Fault {
        name: "extra-member",
        about: "an additional member joins, becomes a voter, and is removed",
        targets: Targets::All,
        impact: Impact::Latency,
        inject: Once(add_temporary),
        heal: Once(remove_temporary),
        ..REPLACE
    },
];

/// The exit codes for an unknown outcome, and for an object that does not exist.
const UNKNOWN: Option<i32> = Some(4);
pub(super) const NOT_FOUND: Option<i32> = Some(6);

fn move_leader(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let cluster = &context.cluster;
    match cluster
        .run_json(cluster.running_except(&[])?, &["move-leader", &cluster.members()[index].id])
    {
        // The leader keeps leading if the target is not ready to take over.
        Ok(_) | Err(CommandOutput { code: UNKNOWN, .. }) => Ok(()),
        Err(failure) => Err(failure.into()),
    }
}

/// Removes the member through another member. Once this operation has completed, the member's ID
/// must never appear again.
fn remove_from_cluster(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let id = context.cluster.members()[index].id.clone();
    let invoke = Event::new(Function::Remove).with_value(id.as_str());
    context.record_action(invoke, |cluster, _| {
        let via = cluster.running_except(&[index])?;

        let mut unsure = false;
        loop {
            match cluster.run_json(via, &["member", "rm", &id, "--force"]) {
                Ok(_) => break,
                Err(CommandOutput { code: UNKNOWN, .. }) => unsure = true,
                Err(CommandOutput { code: NOT_FOUND, .. }) if unsure => break,
                Err(failure) => return Err(failure.into()),
            }
        }
        cluster.forget(index);
        Ok(())
    })
}

pub(super) fn remove(context: &mut FaultContext, index: usize) -> Result<(), String> {
    remove_from_cluster(context, index)?;
    context.cluster.await_exit(index)
}

fn remove_away(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.kill(index)?;
    remove_from_cluster(context, index)
}

/// The member does not know that it was removed. It learns this from the others and exits.
fn restart_removed(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.begin_restart(index)?;
    context.cluster.await_exit(index)?;
    join(context, index)
}

/// Until it is removed, the member still counts as an unavailable voter.
fn lose_disk(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.kill(index)?;
    let data = &context.cluster.members()[index].data_dir;
    // A new, empty disk takes the place of the lost one.
    std::fs::remove_dir_all(data)
        .and_then(|()| std::fs::create_dir(data))
        .map_err(|error| format!("{}: {error}", data.display()))
}

fn replace_lost(context: &mut FaultContext, index: usize) -> Result<(), String> {
    remove_from_cluster(context, index)?;
    join(context, index)
}

pub(super) fn join(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.record_action(Event::new(Function::Join), |cluster, end| {
        let token = cluster.join_token(cluster.running_except(&[index])?)?;
        cluster.join_in_place(index, &token)?;
        end.value = Some(cluster.members()[index].id.as_str().into());
        Ok(())
    })?;
    context.cluster.await_voters()
}

pub(super) fn add_temporary(context: &mut FaultContext) -> Result<(), String> {
    context.record_action(Event::new(Function::Join), |cluster, end| {
        let token = cluster.join_token(cluster.running_except(&[])?)?;
        let temporary = cluster.join(&token)?;
        end.value = Some(cluster.members()[temporary].id.as_str().into());
        Ok(())
    })?;
    context.cluster.await_voters()
}

pub(super) fn remove_temporary(context: &mut FaultContext) -> Result<(), String> {
    let temporary = context.cluster.members().len() - 1;
    remove(context, temporary)?;
    context.cluster.forget_last()
}
