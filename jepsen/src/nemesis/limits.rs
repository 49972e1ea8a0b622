//! Limits the open files, memory or CPU time of a member. It must slow down, or exit and recover
//! once the limit is removed. Clients must not get wrong responses.

use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, prlimit};

use super::Action::Each;
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;
use crate::limits::LimitedResource;

/// Time within which a member has tried to open a file.
const FELT: Duration = Duration::from_secs(2);

const PROCESSOR: Fault = Fault {
    name: "low-cpu",
    about: "one member gets 5 ms of CPU time in every 100 ms",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NONE,
    inject: Each(|context, index| context.cluster.limit(index, LimitedResource::Cpu(5))),
    heal: Each(heal),
};

pub(super) const FAULTS: &[Fault] = &[
    PROCESSOR,
    Fault {
        name: "low-memory",
        about: "one member can allocate 256 KiB more memory; beyond that the kernel kills it",
        inject: Each(|context, index| {
            context.cluster.limit(index, LimitedResource::Memory(256 << 10))
        }),
        ..PROCESSOR
    },
    Fault {
        name: "file-limit",
        about: "one member can't open any more files",
        inject: Each(forbid_files),
        heal: Each(|context, index| {
            allow_files(context, index, None).and_then(|()| heal(context, index))
        }),
        ..PROCESSOR
    },
];

/// Removes the limit, and restarts the member if it has exited because of it.
fn heal(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.lift_limit(index)?;
    if let Some(status) = context.cluster.take_ended(index) {
        context.cluster.expect_resource_failure(index, status)?;
        context.cluster.restart(&[index])?;
    }
    Ok(())
}

/// Lowers the limit, and requests a backup so that the member has to open files.
fn forbid_files(context: &mut FaultContext, index: usize) -> Result<(), String> {
    allow_files(context, index, Some(1))?;

    // Without `--endpoints`, the command would fail over to another member once this one stops.
    let member = &context.cluster.members()[index];
    let file = context.cluster.dir().join("no-files.rkb");
    let file_name = file.display().to_string();
    let args = ["backup", "create", &file_name, "--force", "--endpoints", &member.addr];
    let asking = context.cluster.spawn_command(index, &member.data_dir, &args)?;
    std::thread::sleep(FELT);
    drop(asking);

    if file.exists() {
        Err("a member that can't open files has created a backup".to_owned())
    } else {
        Ok(())
    }
}

/// Changes the soft limit, which can be raised again up to the hard limit.
fn allow_files(context: &mut FaultContext, index: usize, count: Option<u64>) -> Result<(), String> {
    let pid = context.cluster.members()[index]
        .pid()
        .and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
    if pid.is_none() {
        // Without a process ID, `prlimit` would change this process's own limit.
        return count
            .map_or(Ok(()), |_| Err("can't limit open files: the member does not run".to_owned()));
    }

    let all = rustix::process::getrlimit(Resource::Nofile);
    let limit = Rlimit { current: count.or(all.current), maximum: all.maximum };
    match prlimit(pid, Resource::Nofile, limit) {
        Ok(_) => Ok(()),
        // The process exited because of the limit and will be restarted.
        Err(rustix::io::Errno::SRCH) if count.is_none() => Ok(()),
        Err(error) => Err(format!("can't limit open files: {error}")),
    }
}
