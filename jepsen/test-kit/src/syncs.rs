//! Faults in the syncs of a running process, injected with `strace`.

use std::fs;
use std::process::Command;

use crate::process::Process;
use crate::wait::{LIMIT, wait_for};

/// Applies `fault`, such as `error=EIO` or `delay_enter=2s`, to every sync of a process until the
/// result is dropped.
///
/// # Errors
/// `strace` is not installed, or may not trace the process.
pub fn inject_into_syncs(pid: u32, fault: &str) -> Result<Process, String> {
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-o", "/dev/null", "-p", &pid.to_string()]);
    command.args(["-e", "trace=fsync,fdatasync", "-e", &format!("inject=fsync,fdatasync:{fault}")]);
    let mut tracer = Process::start(&command)?;

    wait_for("strace traces the process", LIMIT, || {
        let status = fs::read_to_string(format!("/proc/{pid}/status"));
        // The fault may have ended the process already.
        if status
            .is_ok_and(|status| status.contains("TracerPid:\t0\n") && !status.contains("zombie"))
        {
            return tracer.check_running().map(|()| None);
        }
        Ok(Some(()))
    })?;
    Ok(tracer)
}
