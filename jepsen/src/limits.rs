//! Limits the resources of a process, with a version 1 control group for each member. Before a
//! limit is dropped, the process must have exited or been moved out of the group.

use std::fs;
use std::path::PathBuf;

/// The resource that is limited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LimitedResource {
    /// Milliseconds of CPU time in every 100 ms.
    Cpu(u32),
    /// Bytes that the process may allocate beyond the memory it already uses.
    Memory(u64),
}

/// A control group with a limit.
#[derive(Debug)]
pub struct CgroupLimit {
    dir: PathBuf,
}

impl CgroupLimit {
    /// Moves a running process into its own control group.
    ///
    /// # Errors
    /// The machine does not support such control groups.
    pub fn new(pid: u32, resource: LimitedResource) -> Result<Self, String> {
        let (kind, values) = match resource {
            LimitedResource::Cpu(share) => {
                let quota = (share * 1000).to_string();
                ("cpu", [("cpu.cfs_period_us", "100000".to_owned()), ("cpu.cfs_quota_us", quota)])
            }
            // Swapping is disabled, so that the kernel kills the process when its memory is used
            // up.
            LimitedResource::Memory(bytes) => {
                let bytes = bytes.to_string();
                (
                    "memory",
                    [("memory.swappiness", "0".to_owned()), ("memory.limit_in_bytes", bytes)],
                )
            }
        };

        let limit = Self { dir: format!("/sys/fs/cgroup/{kind}/jepsen-{pid}").into() };
        let failed = |path: &PathBuf, error| {
            format!(
                "{}: {error}; limits need root permissions and cgroup v1; exclude them with \
                 --nemesis",
                path.display()
            )
        };

        fs::create_dir(&limit.dir).map_err(|error| failed(&limit.dir, error))?;
        for (name, value) in values.into_iter().chain([("cgroup.procs", pid.to_string())]) {
            let path = limit.dir.join(name);
            fs::write(&path, value).map_err(|error| failed(&path, error))?;
        }
        Ok(limit)
    }

    /// How often the process has reached the limit so far.
    ///
    /// # Errors
    /// The control group does not report it.
    pub fn times_reached(&self) -> Result<u64, String> {
        let read = |name: &str| fs::read_to_string(self.dir.join(name));
        let times = match read("memory.failcnt") {
            Ok(count) => count.trim().parse().ok(),
            Err(_) => read("cpu.stat").ok().and_then(|all| {
                let line = all.lines().find_map(|line| line.strip_prefix("nr_throttled "))?;
                line.trim().parse().ok()
            }),
        };
        times.ok_or_else(|| {
            format!("{} does not report whether the limit was reached", self.dir.display())
        })
    }
}

impl Drop for CgroupLimit {
    fn drop(&mut self) {
        let inside = fs::read_to_string(self.dir.join("cgroup.procs")).unwrap_or_default();
        for pid in inside.lines() {
            let _ = self.dir.parent().map(|all| fs::write(all.join("cgroup.procs"), pid));
        }
        let _ = fs::remove_dir(&self.dir);
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Instant;

    use super::*;

    fn perl(script: &str) -> std::process::Child {
        Command::new("perl").args(["-e", script]).spawn().unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn a_process_beyond_its_memory_limit_is_killed() {
        let mut child = perl("sleep 1; my $all = 'x' x 200_000_000; sleep 1");
        let limit = CgroupLimit::new(child.id(), LimitedResource::Memory(16 << 20)).unwrap();
        assert_eq!(limit.times_reached(), Ok(0));
        assert!(!child.wait().unwrap().success());
        assert!(limit.times_reached().unwrap() > 0);
        let dir = limit.dir.clone();
        drop(limit);
        assert!(!dir.exists());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_cpu_limit_slows_a_process_until_it_is_removed() {
        let mut child = perl("for (my $i = 0; $i < 20_000_000; $i++) {}");
        let limit = CgroupLimit::new(child.id(), LimitedResource::Cpu(2)).unwrap();
        let began = Instant::now();
        while began.elapsed().as_millis() < 1500 {
            assert!(child.try_wait().unwrap().is_none(), "the process is not slowed down");
        }
        assert!(limit.times_reached().unwrap() > 0);
        drop(limit);
        assert!(child.wait().unwrap().success());
    }
}
