//! The resources of one member that faults change: its disk, its clock, and the limits of its
//! process.

use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use test_kit::{Signal, tail};

use super::Cluster;
use crate::clock::Clock;
use crate::disk::Disk;
use crate::limits::{CgroupLimit, LimitedResource};

/// The exit code of a member whose disk failed (see docs/src/reference/json.md).
pub const DISK_FAILED: i32 = 5;

impl Cluster {
    /// The member's own disk.
    ///
    /// # Errors
    /// The member has none.
    pub fn disk(&mut self, index: usize) -> Result<&mut Disk, String> {
        let member = &mut self.members[index];
        member.disk.as_mut().ok_or_else(|| format!("{} has no disk of its own", member.name))
    }

    /// The member's own clock.
    ///
    /// # Errors
    /// The member has none.
    pub fn clock(&mut self, index: usize) -> Result<&mut Clock, String> {
        let member = &mut self.members[index];
        member.clock.as_mut().ok_or_else(|| format!("{} has no clock of its own", member.name))
    }

    /// Limits a resource of a member's process.
    ///
    /// # Errors
    /// The member is not running, or the machine does not support such limits.
    pub fn limit(&mut self, index: usize, resource: LimitedResource) -> Result<(), String> {
        let member = &mut self.members[index];
        let pid = member.process()?.id();
        member.limit = Some(CgroupLimit::new(pid, resource)?);
        Ok(())
    }

    /// Removes the limit.
    ///
    /// # Errors
    /// The limit was never reached, so the fault had no effect.
    pub fn lift_limit(&mut self, index: usize) -> Result<(), String> {
        let member = &mut self.members[index];
        match member.limit.take().map(|limit| limit.times_reached()).transpose()? {
            Some(0) => Err(format!("{} never reached its limit", member.name)),
            _ => Ok(()),
        }
    }

    /// Returns the exit status of a member that has exited on its own, if it has. The member can
    /// then be restarted.
    pub fn take_ended(&mut self, index: usize) -> Option<ExitStatus> {
        let member = &mut self.members[index];
        let status = member.process.as_mut()?.exit_status()?;
        member.process = None;
        Some(status)
    }

    /// Waits until a member has exited because its disk failed, as it must.
    ///
    /// # Errors
    /// The member is still running after `limit`, or exited with another status.
    pub fn await_disk_failed(&mut self, index: usize, limit: Duration) -> Result<(), String> {
        let status = self.members[index].await_exit(limit)?;
        self.expect_disk_failed(index, status)
    }

    /// Checks that the exit status reports a failed disk.
    ///
    /// # Errors
    /// It reports something else.
    pub fn expect_disk_failed(&self, index: usize, status: ExitStatus) -> Result<(), String> {
        if status.code() == Some(DISK_FAILED) {
            return Ok(());
        }
        let name = &self.members[index].name;
        let log = tail(&self.dir.join(format!("{name}.log")));
        Err(format!("{name} exited with {status}, expected code {DISK_FAILED}{log}"))
    }

    /// Checks the exit status of a member that lacked resources: killed by the kernel, or unable to
    /// write.
    ///
    /// # Errors
    /// It exited for another reason.
    pub fn expect_resource_failure(&self, index: usize, status: ExitStatus) -> Result<(), String> {
        if status.signal() == Some(Signal::KILL.as_raw()) {
            Ok(())
        } else {
            self.expect_disk_failed(index, status)
        }
    }
}
