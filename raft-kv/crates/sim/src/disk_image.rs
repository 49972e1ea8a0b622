//! The fault that restores an old image of a whole disk. A member's log, marker and state all go
//! back to an earlier time and are consistent with each other. The check for stale directories must
//! detect this as long as any member knows better.
//!
//! An image must not be restored if nobody could detect it, which is the case once every member
//! that saw the later acknowledgments has restarted.

use raft_kv_consensus::files::sim_disk::DiskImage;
use raft_kv_store::{MemoryStore, StateStore};
use raft_kv_types::NodeId;

use crate::HostId;
use crate::bitrot::Bitrot;
use crate::cluster::Cluster;
use crate::limits::TICK;
use crate::member::KnownProgress;

/// A copy of a member's disk.
pub(crate) struct HostImage {
    id: NodeId,
    /// The incarnation of the member's process at that time.
    incarnation: u64,
    disk: DiskImage,
    store: MemoryStore,
    bitrot: Bitrot,
    processes: Vec<u64>,
}

impl Cluster {
    pub(crate) fn other_incarnations(&self, host: HostId) -> Vec<u64> {
        let others = self.hosts().iter().enumerate().filter(|(other, _)| *other != host);
        others.map(|(_, other)| other.incarnation).collect()
    }

    /// Whether the processes of all hosts run and are not suspended.
    pub(crate) fn all_processes_run(&self) -> bool {
        self.hosts().iter().all(|host| host.runs() && !host.is_paused(self.now()))
    }

    /// Whether the members can reach each other promptly. Even after the links have been repaired,
    /// a frame that a fault has delayed holds up the frames behind it.
    pub(crate) fn links_are_clear(&self) -> bool {
        self.network.last_urgent_arrival() < self.now() + 4 * TICK
    }

    /// Makes everything durable that a lying disk has acknowledged.
    pub(crate) fn stop_lying(&mut self, host: HostId) {
        let member = &mut self.hosts[host];
        member.disk.lie(false);
        member.disk_damaged = false;
    }

    /// Cuts the power of a lying disk, while the other members still remember what its member
    /// acknowledged.
    pub(crate) fn cut_power_after_lies(&mut self, host: HostId) {
        let id = self.hosts()[host].id;
        let processes = self.other_incarnations(host);
        let engines =
            self.hosts().iter().filter(|other| other.id != id).filter_map(|other| other.engine());
        let promised = engines.map(|engine| engine.promise_of(id)).max().unwrap_or_default();
        self.hosts[host].known_progress =
            Some(KnownProgress { incarnation: 0, promised, processes });
        self.cut_power(host);
    }

    /// Copies a member's disk.
    pub(crate) fn image_of(&self, host: HostId) -> HostImage {
        let member = &self.hosts()[host];
        HostImage {
            id: member.id,
            incarnation: member.engine().map_or(u64::MAX, |engine| engine.began().0),
            disk: member.disk.image(),
            store: member.store.snapshot(),
            bitrot: member.bitrot.copy(),
            processes: self.other_incarnations(host),
        }
    }

    /// Crashes a member and restores an old image, provided that other members can detect that it
    /// is old. If `restart` is set, the other members are stopped first, so that they know only
    /// what is in their state.
    pub(crate) fn restore_image(&mut self, host: HostId, image: &HostImage, restart: bool) -> bool {
        let now = self.now();
        let others: Vec<HostId> = (0..self.hosts().len()).filter(|other| *other != host).collect();
        let ready =
            |other: &HostId| self.hosts()[*other].runs() && !self.hosts()[*other].is_paused(now);
        if self.hosts()[host].id != image.id || !others.iter().all(ready) || !self.links_are_clear()
        {
            return false;
        }

        let recorded = |other: &HostId| {
            let incarnations = self.hosts()[*other]
                .store
                .view(raft_kv_store::read::incarnations)
                .unwrap_or_default();
            incarnations
                .iter()
                .find(|(id, _)| *id == image.id)
                .map_or(0, |(_, incarnation)| incarnation.number)
        };
        let incarnation = others.iter().map(recorded).min().unwrap_or(0);
        let engines = others.iter().filter_map(|other| self.hosts()[*other].engine());
        let promised = engines.map(|engine| engine.promise_of(image.id)).max().unwrap_or_default();

        let known_progress = match restart {
            // No later incarnation is recorded, and no running member has seen a later
            // acknowledgment.
            true if incarnation <= image.incarnation => return false,
            true => KnownProgress { incarnation, promised: (0, 0), processes: Vec::new() },
            false if self.other_incarnations(host) != image.processes => return false,
            false => KnownProgress { incarnation, promised, processes: image.processes.clone() },
        };

        if restart {
            for other in others {
                self.stop(other);
            }
        }

        self.cut_power(host);
        let member = &mut self.hosts[host];
        member.disk_damaged = true;
        member.disk = member.disk.restore(&image.disk);
        member.store.replace(&image.store);
        member.bitrot.replace(&image.bitrot);
        member.known_progress = Some(known_progress);
        true
    }

    /// Whether the member runs from an old image that other members can detect, and has not been
    /// rejected yet.
    pub(crate) fn runs_old_image(&self, id: NodeId) -> bool {
        let Some(host) = self.running(id) else { return false };
        let member = &self.hosts()[host];
        let (Some(known_progress), Some(engine)) = (&member.known_progress, member.engine()) else {
            return false;
        };
        let known = known_progress.processes.is_empty()
            || known_progress.processes == self.other_incarnations(host);
        let (incarnation, begun) = engine.began();
        known && (incarnation < known_progress.incarnation || begun < known_progress.promised)
    }
}
