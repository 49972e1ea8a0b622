//! Changes the membership while the cluster serves: leadership moves, members are removed and
//! replaced, and a temporary member joins and leaves. `checker::membership` checks the result.

use test_kit::CommandOutput;

use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::{Cluster, DedicatedResources};
use crate::history::{Event, Function};

const REPLACE: Fault = Fault {
    name: "replace",
    about: "one member is removed, and a new one without data joins in its place",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NONE,
    inject: |context, victims| victims.iter().try_for_each(|&index| remove(context, index)),
    heal: |context, victims| victims.iter().try_for_each(|&index| join(context, index)),
};

pub(super) const FAULTS: &[Fault] = &[
    Fault {
        name: "move-leader",
        about: "leadership moves to each member in turn",
        targets: Targets::All,
        impact: Impact::Latency,
        inject: |context, victims| lead_in_turn(context.cluster, victims),
        heal: |_, _| Ok(()),
        ..REPLACE
    },
    REPLACE,
    Fault {
        name: "replace-leader",
        about: "the leader is removed, and a new member joins in its place",
        targets: Targets::Leader,
        ..REPLACE
    },
    Fault {
        name: "replace-stopped",
        about: "one member is removed while it is down, restarts once, and is then replaced",
        inject: |context, victims| victims.iter().try_for_each(|&index| remove_away(context, index)),
        heal: |context, victims| victims.iter().try_for_each(|&index| restart_removed(context, index)),
        ..REPLACE
    },
    Fault {
        name: "disk-lost",
        about: "one member loses its disk; it is removed and replaced by one with an empty disk",
        inject: |context, victims| victims.iter().try_for_each(|&index| lose_disk(context, index)),
        heal: |context, victims| victims.iter().try_for_each(|&index| replace_lost(context, index)),
        ..REPLACE
    },
    Fault {
        name: "extra-member",
        about: "an additional member joins, becomes a voter, and is removed",
        targets: Targets::All,
        impact: Impact::Latency,
        inject: |context, _| add_temporary(context),
        heal: |context, _| remove_temporary(context),
        ..REPLACE
    },
];

/// Exit code of a command with an unknown outcome, and of one whose object does not exist.
const UNKNOWN: Option<i32> = Some(4);
const NOT_FOUND: Option<i32> = Some(6);

fn lead_in_turn(cluster: &Cluster, victims: &[usize]) -> Result<(), String> {
    for &index in victims {
        let id = cluster.members()[index].id.clone();
        match cluster.run_json(cluster.running_except(&[])?, &["move-leader", &id]) {
            // The leader keeps leading if the target is not ready to take over.
            Ok(_) | Err(CommandOutput { code: UNKNOWN, .. }) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(())
}

/// Removes the member through another one. From the end of this operation on its ID must not appear
/// again.
fn remove_from_cluster(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let id = context.cluster.members()[index].id.clone();
    let invoke = Event { f: Function::Remove, value: Some(id.as_str().into()), ..Event::default() };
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

fn remove(context: &mut FaultContext, index: usize) -> Result<(), String> {
    remove_from_cluster(context, index)?;
    context.cluster.await_exit(index)
}

fn remove_away(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.kill(index)?;
    remove_from_cluster(context, index)
}

/// The member does not know that it was removed. It learns this from the others and exits.
fn restart_removed(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.start_again(index)?;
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

fn join(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let invoke = Event { f: Function::Join, ..Event::default() };
    context.record_action(invoke, |cluster, end| {
        let token = cluster.join_token(cluster.running_except(&[index])?)?;
        cluster.join_in_place(index, &token)?;
        end.value = Some(cluster.members()[index].id.as_str().into());
        Ok(())
    })?;
    context.cluster.await_voters()
}

fn add_temporary(context: &mut FaultContext) -> Result<(), String> {
    let invoke = Event { f: Function::Join, ..Event::default() };
    context.record_action(invoke, |cluster, end| {
        let token = cluster.join_token(cluster.running_except(&[])?)?;
        let temporary = cluster.join(&token)?;
        end.value = Some(cluster.members()[temporary].id.as_str().into());
        Ok(())
    })?;
    context.cluster.await_voters()
}

fn remove_temporary(context: &mut FaultContext) -> Result<(), String> {
    let temporary = context.cluster.members().len() - 1;
    remove(context, temporary)?;
    context.cluster.forget_last()
}
