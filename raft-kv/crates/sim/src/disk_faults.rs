//! Disk faults: I/O errors, flipped bits, writes and syncs that never reach the disk, and old
//! content that reappears.

use std::time::Duration;

use raft_kv_consensus::files::sim_disk::{SECTOR_BYTES, SimDisk};
use raft_kv_consensus::files::{File, Files};
use rand::RngExt;

use crate::HostId;
use crate::cluster::Cluster;
use crate::fault_kinds::Fault;
use crate::faults::{Nemesis, QUIET};

impl Nemesis {
    /// Injects a disk fault on a host. Returns `false` if the fault is not possible or not allowed
    /// at the moment.
    pub(crate) fn disk(&mut self, cluster: &mut Cluster, fault: Fault, host: HostId) -> bool {
        match fault {
            Fault::WriteError => cluster.hosts()[host].disk().fail_writes(1),
            // After a failed sync, the pages look clean. The power failure that immediately follows
            // loses them.
            Fault::SyncError => {
                cluster.hosts()[host].disk().fail_syncs(1);
                self.power_cycle_on_stop.insert(host);
            }
            // The remaining faults lose acknowledged data, and with it the member, so they may
            // affect only a minority.
            _ if Self::is_weakened(cluster, Some(host)) => return false,
            Fault::OldLog => {
                let member = &cluster.hosts()[host];
                self.log_images.insert(host, (member.id(), member.disk().image()));
                return true;
            }
            Fault::LostSegment => {
                cluster.mark_disk_damaged(host);
                cluster.cut_power(host);
                let names = written(cluster.hosts()[host].disk(), "segment");
                if names.is_empty() {
                    return true;
                }
                cluster.hosts()[host]
                    .disk()
                    .lose(&names[self.random.random_range(0..names.len())].0);
            }
            Fault::MisdirectedWrite => {
                if cluster.hosts()[host].is_disk_damaged() || !cluster.mark(host) {
                    return false;
                }
                if !self.misdirect(cluster.hosts()[host].disk()) {
                    return false;
                }
                cluster.mark_disk_damaged(host);
                if self.random.random_bool(0.7) {
                    cluster.cut_power(host);
                }
            }
            _ => {
                let flips =
                    if self.random.random_bool(0.7) { 1 } else { self.random.random_range(2..20) };
                // The log and its marker verify each other, so only one of them is damaged, and
                // only once per run. Otherwise, nothing could detect the damage.
                if cluster.hosts()[host].is_disk_damaged() {
                    return false;
                }
                let marker = fault == Fault::MarkerFlip;
                // A flip fails if it picks a file that is still empty, but earlier flips remain.
                let disk = cluster.hosts()[host].disk();
                if (0..flips).take_while(|_| self.flip(disk, marker)).count() == 0 {
                    return false;
                }
                cluster.mark_disk_damaged(host);
                if self.random.random_bool(0.7) {
                    cluster.cut_power(host);
                }
            }
        }

        self.disk_errors.insert(host);
        true
    }

    /// Flips a bit of the log or of its marker, in the part that was written.
    fn flip(&mut self, disk: &SimDisk, marker: bool) -> bool {
        let names = written(disk, if marker { "marker" } else { "segment" });
        if names.is_empty() {
            return false;
        }

        let is_newest = self.random.random_bool(0.5);
        let at = if is_newest { names.len() - 1 } else { self.random.random_range(0..names.len()) };
        let (name, used) = &names[at];
        if *used > 0 {
            // The end of the newest file has the latest acknowledged entries.
            let from = if is_newest { used.saturating_sub(100) } else { 0 };
            disk.flip_at(name, self.random.random_range(from * 8..used * 8));
        }
        *used > 0
    }

    /// Moves a sector of the log to another position, as a misdirected write would. The original
    /// position looks as if it had never been written.
    fn misdirect(&mut self, disk: &SimDisk) -> bool {
        let names = written(disk, "segment");
        let Some((newest, used)) = names.last().filter(|(_, used)| *used > 0) else { return false };

        // Choose one of the last sectors, because an older missing write would already have been
        // noticed.
        let sectors = used.div_ceil(SECTOR);
        let from = (sectors - 1 - self.random.random_range(0..sectors.min(4))) * SECTOR;
        let (other, room) = &names[self.random.random_range(0..names.len())];
        let to = self.random.random_range(0..room.div_ceil(SECTOR).max(1)) * SECTOR;
        if (newest, from) == (other, to) {
            return false;
        }

        let Ok(file) = disk.open(newest) else { return false };
        let mut bytes = vec![0; SECTOR as usize];
        if file.read_at(from, &mut bytes).is_err() {
            return false;
        }

        disk.plant(other, to, &bytes);
        disk.plant(newest, from, &vec![0; SECTOR as usize]);
        true
    }

    /// Makes the disk acknowledge syncs without making the data durable. All members that could
    /// detect the loss must be running.
    pub(crate) fn begin_to_lie(&mut self, cluster: &mut Cluster, host: HostId) -> bool {
        if Self::is_weakened(cluster, None)
            || !self.lying.is_empty()
            || !cluster.all_processes_run()
        {
            return false;
        }
        // The leader is spared, because the other members do not immediately know what it has
        // acknowledged to itself.
        if cluster.leader().is_none_or(|leader| leader == host) {
            return false;
        }

        let runs = cluster.other_incarnations(host);
        self.lying.insert(host, (cluster.hosts()[host].id(), runs));
        cluster.mark_disk_damaged(host);
        cluster.hosts()[host].disk().lie(true);
        self.repair_links(cluster);
        self.quiet = cluster.now() + QUIET;
        true
    }

    /// Cuts the power. The disk loses what it only claimed to have synced.
    pub(crate) fn lose_lies(&mut self, cluster: &mut Cluster, host: HostId) {
        let Some((id, runs)) = self.lying.remove(&host) else { return };
        let follows = cluster.leader().is_some_and(|leader| leader != host);
        let same = cluster.hosts()[host].id() == id && follows;
        let can_ask = cluster.all_processes_run() && cluster.links_are_clear();
        if !same || !can_ask || cluster.other_incarnations(host) != runs {
            return cluster.stop_lying(host);
        }

        cluster.cut_power_after_lies(host);
        cluster.restart(host, Duration::from_millis(20));
        self.quiet = cluster.now() + QUIET;
    }
}

const SECTOR: u64 = SECTOR_BYTES as u64;
/// Size of the checksum that ends every sector of the log, even where nothing was written.
const SEAL_BYTES: usize = 8;

/// Returns the files whose names start with `prefix`, in order, each with the offset at which its
/// written part ends.
fn written(disk: &SimDisk, prefix: &str) -> Vec<(String, u64)> {
    let mut names: Vec<String> = disk.list().unwrap_or_default();
    // A file that is still being created holds no entries, and would sort as the newest.
    names.retain(|name| name.starts_with(prefix) && !name.ends_with("-new"));
    names.sort();

    let used = |name: &String| {
        let file = disk.open(name)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        let is_content = |at: usize| at % SECTOR_BYTES < SECTOR_BYTES - SEAL_BYTES;
        let last = (0..bytes.len()).rfind(|at| bytes[*at] != 0 && is_content(*at));
        Ok::<_, std::io::Error>(last.map_or(0, |last| last as u64 + 1))
    };
    names.into_iter().map(|name| (name.clone(), used(&name).unwrap_or(0))).collect()
}
