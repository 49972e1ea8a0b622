//! Makes a member's disk fail while it runs. The member must reject writes, or exit with the code
//! for a failed disk, because failed writes are not retried. It must recover automatically once the
//! disk works again.

use std::time::Duration;

use test_kit::inject_into_syncs;

use super::Action::{self, Each};
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;
use crate::disk::WriteLimit;

/// Time within which a member under load has written something and noticed the fault.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(30);
/// Writes per second on a slow disk.
const SLOW_WRITES_PER_SECOND: u64 = 60;

const DISK_FULL: Fault = Fault {
    name: "disk-full",
    about: "one member's disk is full",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::DISKS,
    inject: Each(|context, index| context.cluster.disk(index)?.fill()),
    heal: Each(free_space),
};

pub(super) const FAULTS: &[Fault] = &[
    DISK_FULL,
    Fault {
        name: "disk-slow",
        about: "one member's disk is limited to 60 writes per second",
        impact: Impact::Latency,
        inject: Each(|context, index| {
            context.cluster.disk(index)?.throttle(WriteLimit::Operations, SLOW_WRITES_PER_SECOND)
        }),
        heal: Each(|context, index| {
            context.cluster.disk(index)?.unthrottle(WriteLimit::Operations)
        }),
        ..DISK_FULL
    },
    Fault {
        name: "disk-read-only",
        about: "one member's file system becomes read-only after an error",
        inject: Each(|context, index| context.cluster.disk(index)?.make_read_only()),
        heal: Each(replace),
        ..DISK_FULL
    },
    Fault {
        name: "disk-error",
        about: "every access to one member's disk fails",
        inject: Each(|context, index| context.cluster.disk(index)?.fail()),
        heal: Each(replace),
        ..DISK_FULL
    },
    Fault {
        name: "sync-error",
        about: "one member's next fsync fails, although the data can still be read",
        needs: DedicatedResources::NONE,
        inject: Each(fail_sync),
        heal: Action::RESTART,
        ..DISK_FULL
    },
];

fn free_space(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.disk(index)?.free_space()?;
    if let Some(status) = context.cluster.take_ended(index) {
        context.cluster.expect_disk_failed(index, status)?;
        context.cluster.restart(&[index])?;
    }
    Ok(())
}

/// Waits until the member has exited, repairs its disk and restarts it.
fn replace(context: &mut FaultContext, index: usize) -> Result<(), String> {
    context.cluster.await_disk_failed(index, NOTICE_TIMEOUT)?;
    context.cluster.restore_power(&[index])
}

/// Uses `strace` to return an error for the next sync instead of executing it.
fn fail_sync(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let pid = context.cluster.members()[index].pid().ok_or("the member is not running")?;
    let _tracer = inject_into_syncs(pid, "error=EIO")?;
    context.cluster.await_disk_failed(index, NOTICE_TIMEOUT)
}
