//! The conditions that a measurement depends on: the machine, its disk, and its current load.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Clock ticks per second in `/proc`; the same on every Linux that Rust supports.
const TICKS: f64 = 100.0;
/// Bytes that are written before each sync of a disk measurement.
const PROBE_BYTES: usize = 4096;
/// Size of the file for disk measurements.
const PROBE_FILE_BYTES: usize = 16 * 1024 * 1024;

/// Kernel, number of processors and load averages.
pub fn describe() -> Value {
    let word = |path: &str| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    json!({
        "kernel": word("/proc/sys/kernel/osrelease"),
        "processors": std::thread::available_parallelism().map_or(0, usize::from),
        "load": word("/proc/loadavg"),
    })
}

/// The processors that this thread may use, and two halves of them. A single processor is in both.
///
/// # Errors
/// The kernel does not report them.
pub fn processors() -> Result<(CpuSet, [CpuSet; 2]), String> {
    let all = sched_getaffinity(None)
        .map_err(|error| format!("failed to list the processors: {error}"))?;
    let numbers: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|number| all.is_set(*number)).collect();

    let halves = [&numbers[..numbers.len().div_ceil(2)], &numbers[numbers.len() / 2..]];
    let set_of = |numbers: &[usize]| {
        let mut set = CpuSet::new();
        for number in numbers.iter() {
            set.set(*number);
        }
        set
    };
    Ok((all, halves.map(set_of)))
}

/// Pins a process's threads to some CPUs. Threads that it starts later inherit this.
pub fn pin(pid: u32, processors: &CpuSet) {
    for thread in fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten() {
        if let Some(id) = thread.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?))
        {
            // The thread may have ended.
            let _ = sched_setaffinity(Some(id), processors);
        }
    }
}

/// CPU time that a process has used; zero if it has exited.
pub fn cpu_time_of(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    ticks(&stat).map_or(Duration::ZERO, |ticks| Duration::from_secs_f64(ticks as f64 / TICKS))
}

/// User and system time in a line of `/proc/PID/stat`.
fn ticks(stat: &str) -> Option<u64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = fields.split_whitespace().collect();
    let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
    Some(number(11)? + number(12)?)
}

/// Returns the voluntary and involuntary context switches of all of a process's running threads.
pub fn context_switches_of(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let status = threads.map(|thread| fs::read_to_string(thread.path().join("status")));
    status.map(|status| context_switches(&status.unwrap_or_default())).sum()
}

/// The context switches in `/proc/PID/task/TID/status`.
fn context_switches(status: &str) -> u64 {
    let counts = status.lines().filter_map(|line| line.split_once("voluntary_ctxt_switches:"));
    counts.filter_map(|(_, count)| count.trim().parse::<u64>().ok()).sum()
}

/// Bytes that a process has written to files, in whole pages; zero if it has exited.
pub fn written_bytes_of(pid: u32) -> u64 {
    let counts = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    counts.lines().find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok()).unwrap_or(0)
}

/// Resident memory of a process in bytes.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Resident memory of a process in bytes, without mapped files such as its program.
pub fn anonymous_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "RssAnon:")
}

/// Peak resident memory of a process since it started, or since [`forget_peak`].
pub fn peak_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

/// Resets the peak memory of a process to its current memory.
pub fn forget_peak(pid: u32) {
    // If this is not permitted, the reported peak is merely too high.
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

fn status_bytes(pid: u32, name: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
}

/// Bytes written to the disk of `path` by all processes, after flushing the page cache. The
/// kernel's counter for a single process is not accurate: it counts several pages when only a few
/// bytes changed.
///
/// # Errors
/// The directory can't be read, or is not on a disk.
pub fn disk_written_bytes(path: &Path) -> Result<u64, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    let device = fs::metadata(path).map_err(failed)?.dev();
    rustix::fs::sync();

    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let counts = format!("/sys/dev/block/{major}:{minor}/stat");
    let stat = fs::read_to_string(&counts)
        .map_err(|error| format!("{}: {counts}: {error}", path.display()))?;
    let sectors = stat.split_whitespace().nth(6).and_then(|sectors| sectors.parse::<u64>().ok());
    Ok(sectors.ok_or_else(|| format!("{}: {stat:?} has no sectors written", path.display()))? * 512)
}

/// A temporary directory for a criterion benchmark, below `$BENCH_DIR` or the system's temporary
/// directory. It is removed when it is dropped.
///
/// # Panics
/// If the directory can't be created.
pub fn bench_dir() -> TempDir {
    let root = std::env::var_os("BENCH_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    tempfile::Builder::new()
        .prefix("bench-")
        .tempdir_in(root)
        .expect("the directory can be created")
}

/// Disk space used by all files below a directory. Files may be created and deleted at the same
/// time.
///
/// # Errors
/// The directory can't be read.
pub fn dir_bytes(dir: &Path) -> std::io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => dir_bytes(&entry.path()).unwrap_or(0),
            Ok(found) => found.blocks() * 512,
            Err(_) => 0,
        };
    }
    Ok(bytes)
}

/// Measures the disk of `dir` alone: the number of 4 KiB writes per second, each followed by
/// `fdatasync`, into a file that is already allocated and written.
///
/// # Errors
/// The disk reported an error.
pub fn syncs_per_second(dir: &Path, during: Duration) -> std::io::Result<f64> {
    let path = dir.join("probe");
    let mut file = File::create(&path)?;
    file.write_all(&vec![0; PROBE_FILE_BYTES])?;
    file.sync_all()?;

    let bytes = [7; PROBE_BYTES];
    let began = Instant::now();
    let mut count = 0;
    while began.elapsed() < during {
        let at = count % (PROBE_FILE_BYTES / PROBE_BYTES) * PROBE_BYTES;
        file.write_all_at(&bytes, at as u64)?;
        file.sync_data()?;
        count += 1;
    }

    let rate = count as f64 / began.elapsed().as_secs_f64();
    fs::remove_file(path)?;
    Ok(rate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_any_program_name() {
        assert_eq!(ticks("1 (a) b) S 0 1 1 0 -1 0 0 0 0 0 30 12 0 0 20 0"), Some(42));
        assert_eq!(ticks("nothing"), None);
    }

    #[test]
    fn both_kinds_of_context_switches_are_counted() {
        let status = "Threads:\t2\nvoluntary_ctxt_switches:\t40\nnonvoluntary_ctxt_switches:\t2\n";
        assert_eq!(context_switches(status), 42);
        assert_eq!(context_switches("nothing"), 0);
    }

    #[test]
    fn memory_and_disk_are_measured() {
        let own = std::process::id();
        std::thread::sleep(Duration::from_millis(1));
        assert!(context_switches_of(own) > 0);
        assert!(resident_bytes(own).unwrap() > 1 << 20);
        forget_peak(own);
        assert!(peak_bytes(own).unwrap() > 1 << 20);
        let dir = tempfile::tempdir().unwrap();
        assert!(syncs_per_second(dir.path(), Duration::from_millis(20)).unwrap() > 0.0);
        assert!(dir.path().read_dir().unwrap().next().is_none());
        let below = dir.path().join("below");
        fs::create_dir(&below).and_then(|()| fs::write(below.join("file"), [1; 100_000])).unwrap();
        assert!(dir_bytes(dir.path()).unwrap() >= 100_000);
    }
}
