//! A disk for each member whose power can be cut: an ext4 file system in a file, mounted through a
//! loop device. A power cut shuts the file system down without flushing its journal. Unsynced data
//! is lost, later writes fail, and the next mount replays the journal.
//!
//! Only the file systems that were mounted here are unmounted, even during a panic.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::fs::{FallocateFlags, fallocate};
use rustix::io::Errno;
use test_kit::wait_for;

/// The usual size of a member's disk. The file is sparse.
pub const USUAL_BYTES: u64 = raft_kv::limits::MIN_VOLUME_BYTES;
/// Calls the ioctl `FS_IOC_SHUTDOWN`. Perl is installed on every Debian; Rust would need `unsafe`.
const SHUTDOWN: &str = r#"open(my $f, "<", $ARGV[0]) or die "$!\n"; my $how = pack("L", $ARGV[1]); ioctl($f, 0x8004587d, $how) or die "$!\n";"#;
/// The flag of `FS_IOC_SHUTDOWN` that flushes pending writes first.
const FLUSH: &str = "0";
/// The flag that writes nothing more, not even the file system's journal.
const NO_FLUSH: &str = "2";
/// The rate that removes a limit.
const UNLIMITED: u64 = 0;
/// How long a disk may stay busy before unmounting it fails.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);

/// A limit on the speed of a disk's writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WriteLimit {
    /// Write operations per second.
    Operations,
    /// Bytes per second.
    Bytes,
}

impl WriteLimit {
    /// The file with these limits in the root control group. The per-group limits of newer kernels
    /// can't throttle all users of a disk.
    fn file(self) -> &'static str {
        match self {
            Self::Operations => "/sys/fs/cgroup/blkio/blkio.throttle.write_iops_device",
            Self::Bytes => "/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device",
        }
    }

    /// Whether this machine supports the limit.
    pub fn is_supported(self) -> bool {
        Path::new(self.file()).exists()
    }
}

/// A disk. Dropping it unmounts it.
#[derive(Debug)]
pub struct Disk {
    image: PathBuf,
    mount: PathBuf,
    /// The number of its loop device, as `major:minor`, while it is mounted.
    device: Option<String>,
    /// The limits that are set, each with its rate per second.
    limits: Vec<(WriteLimit, u64)>,
}

impl Disk {
    /// Creates a disk of this many `bytes` in the file `image` and mounts it at `mount`.
    ///
    /// # Errors
    /// Root permissions, loop devices or a tool are missing.
    pub fn new(image: &Path, mount: &Path, bytes: u64) -> Result<Self, String> {
        let failed = |what: &Path, error: std::io::Error| format!("{}: {error}", what.display());
        let file = fs::File::create(image).map_err(|error| failed(image, error))?;
        file.set_len(bytes).map_err(|error| failed(image, error))?;
        fs::create_dir_all(mount).map_err(|error| failed(mount, error))?;
        // Members run as root here, but must not get the blocks that ext4 reserves for root.
        run("/usr/sbin/mkfs.ext4", &["-q", "-F", "-m0", &text(image)])?;

        let mut disk = Self {
            image: image.to_owned(),
            mount: mount.to_owned(),
            device: None,
            limits: Vec::new(),
        };
        disk.mount()?;

        // The ioctl is sent to this file. A directory that stays open would keep the disk busy.
        let probe = disk.probe();
        fs::write(&probe, b"").map_err(|error| failed(&probe, error))?;
        Ok(disk)
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    fn probe(&self) -> PathBuf {
        self.mount.join("probe")
    }

    fn mount(&mut self) -> Result<(), String> {
        run("mount", &["-o", "loop,noatime", &text(&self.image), &text(&self.mount)])?;
        let metadata = fs::metadata(&self.mount);
        let number = metadata.map_err(|error| format!("{}: {error}", self.mount.display()))?.dev();
        self.device = Some(format!("{}:{}", rustix::fs::major(number), rustix::fs::minor(number)));

        self.limits.iter().try_for_each(|(limit, rate)| self.set_rate(*limit, *rate))
    }

    /// Cuts the power: unsynced data is lost, and nothing more is written.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn cut(&self) -> Result<(), String> {
        run("perl", &["-e", SHUTDOWN, &text(&self.probe()), NO_FLUSH]).map(drop)
    }

    /// Makes every access fail from now on. Data written before is kept.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn fail(&self) -> Result<(), String> {
        run("perl", &["-e", SHUTDOWN, &text(&self.probe()), FLUSH]).map(drop)
    }

    /// Makes the file system read-only, as after an internal error of the file system.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn make_read_only(&self) -> Result<(), String> {
        run("mount", &["-o", "remount,abort", &text(&self.mount)]).map(drop)
    }

    /// Allocates all free space.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn fill(&self) -> Result<(), String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.filler().display());
        let file = fs::File::create(self.filler()).map_err(failed)?;
        let (mut at, mut step) = (0, USUAL_BYTES / 2);
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), at, step) {
                Ok(()) => at += step,
                Err(Errno::NOSPC) => step /= 2,
                Err(Errno::INTR) => {}
                Err(error) => return Err(failed(error.into())),
            }
        }
        Ok(())
    }

    /// Sets the size of the files that belong to other programs, so that they leave this many bytes
    /// `free`. With `None`, or if less is free even without them, they take no space.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn set_other_files(&self, free: Option<u64>) -> Result<(), String> {
        let path = self.mount.join("other-files");
        let resize = || -> std::io::Result<()> {
            let file = fs::File::options().create(true).append(true).open(&path)?;
            let stats = rustix::fs::statvfs(&self.mount)?;
            let without_them = stats.f_bavail * stats.f_frsize + file.metadata()?.len();
            let bytes = without_them.saturating_sub(free.unwrap_or(u64::MAX));

            if bytes > 0 {
                fallocate(&file, FallocateFlags::empty(), 0, bytes)?;
            }
            file.set_len(bytes)?;
            // The files must survive a power cut.
            file.sync_all()
        };
        resize().map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Frees the space that [`fill`](Self::fill) allocated.
    ///
    /// # Errors
    /// The file system rejected the request.
    pub fn free_space(&self) -> Result<(), String> {
        let filler = self.filler();
        // Truncate the file first. Removing it frees nothing while a child process that is just
        // starting has it open.
        let emptied = fs::File::options().write(true).truncate(true).open(&filler);
        emptied
            .and_then(|_| fs::remove_file(&filler))
            // Without a sync, a power cut could bring the file back.
            .and_then(|()| fs::File::open(&self.mount)?.sync_all())
            .map_err(|error| format!("{}: {error}", filler.display()))
    }

    fn filler(&self) -> PathBuf {
        self.mount.join("filler")
    }

    /// Limits the disk's writes to `rate` operations or bytes per second. The limit also applies
    /// after a [remount](Self::remount).
    ///
    /// # Errors
    /// The machine does not support such limits.
    pub fn throttle(&mut self, limit: WriteLimit, rate: u64) -> Result<(), String> {
        self.set_rate(limit, rate)?;
        self.limits.push((limit, rate));
        Ok(())
    }

    /// Removes a limit.
    ///
    /// # Errors
    /// The kernel rejected the request.
    pub fn unthrottle(&mut self, limit: WriteLimit) -> Result<(), String> {
        self.limits.retain(|(other, _)| *other != limit);
        self.set_rate(limit, UNLIMITED)
    }

    fn set_rate(&self, limit: WriteLimit, rate: u64) -> Result<(), String> {
        let Some(device) = &self.device else { return Ok(()) };
        fs::write(limit.file(), format!("{device} {rate}")).map_err(|error| {
            format!(
                "slow disks need the blkio controller of cgroup v1: {}: {error}; exclude them with \
                 --nemesis",
                limit.file()
            )
        })
    }

    /// Takes the limits off the loop device, which another disk may use next.
    fn release_device(&self) -> Result<(), String> {
        self.limits.iter().try_for_each(|(limit, _)| self.set_rate(*limit, UNLIMITED))
    }

    /// Unmounts the disk and mounts it again. None of its files may be open.
    ///
    /// # Errors
    /// The disk is busy, or can't be mounted again.
    pub fn remount(&mut self) -> Result<(), String> {
        self.unmount()?;

        // A mount namespace that another process created in the meantime keeps the failed file
        // system alive, and mounting the same file would return it.
        let image = text(&self.image);
        if !run("/usr/sbin/losetup", &["--associated", &image])?.is_empty() {
            let copy = format!("{image}.copy");
            run("cp", &["--sparse=always", &image, &copy])?;
            run("mv", &[&copy, &image])?;
        }
        self.mount()
    }

    /// Unmounts the disk, waiting briefly if it is busy.
    ///
    /// The disk can be busy even though the caller has closed its files: if another thread is
    /// starting a process, that process holds copies of our descriptors until it calls `exec`.
    fn unmount(&mut self) -> Result<(), String> {
        self.release_device()?;

        let mount = text(&self.mount);
        let mut last_error = String::new();
        let try_unmount = || Ok(run("umount", &[&mount]).map_err(|error| last_error = error).ok());
        wait_for("the disk is unmounted", UNMOUNT_TIMEOUT, try_unmount)
            .map_err(|why| format!("{why}: {last_error}"))?;

        self.device = None;
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = self.release_device();
        if self.device.is_some() {
            // The unmount is lazy, because a process that still has a file open must not block the
            // end of the run.
            let _ = run("umount", &["-l", &text(&self.mount)]);
        }
    }
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Runs a system tool, and returns its output.
fn run(tool: &str, args: &[&str]) -> Result<Vec<u8>, String> {
    let finished = Command::new(tool).args(args).stdin(Stdio::null()).output();
    let finished = finished.map_err(|error| format!("power cuts need the tool {tool}: {error}"))?;
    if finished.status.success() {
        return Ok(finished.stdout);
    }

    let output = String::from_utf8_lossy(&finished.stderr);
    Err(format!(
        "{tool} {}: {}; power cuts need root permissions, loop devices and ext4; exclude them with \
         --nemesis",
        args.join(" "),
        output.trim()
    ))
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::time::Instant;

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn a_power_cut_loses_only_unsynced_data() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk =
            Disk::new(&dir.path().join("image"), &dir.path().join("disk"), USUAL_BYTES).unwrap();

        let (kept, lost) = (disk.path().join("kept"), disk.path().join("lost"));
        let mut file = fs::File::create(&kept).unwrap();
        file.write_all(b"synced").unwrap();
        file.sync_all().unwrap();
        fs::File::open(disk.path()).unwrap().sync_all().unwrap();
        file.write_all(b", not synced").unwrap();
        fs::write(&lost, b"not synced").unwrap();

        disk.cut().unwrap();
        assert!(
            file.write_all(b"more").and_then(|()| file.sync_all()).is_err(),
            "the disk has no power"
        );
        drop(file);
        disk.remount().unwrap();

        assert_eq!(fs::read(&kept).unwrap(), b"synced");
        assert!(!lost.exists());

        let mount = disk.path().to_owned();
        drop(disk);
        assert!(fs::read_dir(mount).unwrap().next().is_none(), "the disk is unmounted");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_remount_waits_for_a_process_that_briefly_holds_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk =
            Disk::new(&dir.path().join("image"), &dir.path().join("disk"), USUAL_BYTES).unwrap();
        let file = fs::File::create(disk.path().join("file")).unwrap();
        let mut holder = Command::new("sleep").arg("0.5").stdout(file).spawn().unwrap();

        let remounted = disk.remount();

        holder.wait().unwrap();
        remounted.unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn another_mount_namespace_does_not_keep_a_disk_failed() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk =
            Disk::new(&dir.path().join("image"), &dir.path().join("disk"), USUAL_BYTES).unwrap();
        let mut other = Command::new("unshare");
        other
            .args(["--mount", "sh", "-c", "echo; cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut other = other.spawn().unwrap();
        other.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        disk.make_read_only().unwrap();
        let remounted = disk.remount();
        other.wait().unwrap();
        remounted.unwrap();
        fs::write(disk.path().join("file"), b"written").unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn every_disk_fault_can_be_undone() {
        let dir = tempfile::tempdir().unwrap();
        let mut disk =
            Disk::new(&dir.path().join("image"), &dir.path().join("disk"), USUAL_BYTES).unwrap();
        let path = disk.path().join("file");
        let write = |bytes: usize| {
            let mut file = fs::File::create(&path)?;
            file.write_all(&vec![1; bytes])?;
            file.sync_all()
        };
        write(1 << 20).unwrap();
        fs::remove_file(&path).unwrap();

        disk.fill().unwrap();
        assert_eq!(write(1 << 20).unwrap_err().kind(), std::io::ErrorKind::StorageFull);
        disk.free_space().unwrap();
        write(1 << 20).unwrap();

        disk.throttle(WriteLimit::Operations, 10).unwrap();
        let began = Instant::now();
        (0..5).for_each(|_| write(1).unwrap());
        assert!(began.elapsed().as_millis() > 500, "{:?}", began.elapsed());
        disk.unthrottle(WriteLimit::Operations).unwrap();

        disk.throttle(WriteLimit::Bytes, 1 << 20).unwrap();
        disk.remount().unwrap();
        let began = Instant::now();
        write(1 << 20).unwrap();
        assert!(began.elapsed().as_millis() > 500, "{:?}", began.elapsed());
        disk.unthrottle(WriteLimit::Bytes).unwrap();

        disk.make_read_only().unwrap();
        assert!(write(1).is_err());
        disk.remount().unwrap();
        write(5).unwrap();

        disk.fail().unwrap();
        assert!(write(1).is_err());
        disk.remount().unwrap();
        assert_eq!(fs::read(&path).unwrap(), [1; 5]);
    }
}
