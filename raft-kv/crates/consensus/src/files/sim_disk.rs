//! A simulated disk, which consists of a page cache on top of durable sectors.
//!
//! A crash can lose anything that was not synced: each changed sector and each changed file name is
//! kept or lost independently. A test can also make syncs fail, which leaves pages that look clean
//! but are not durable, as on ext4. In addition, the disk can fill up, flip bits, and revert to an
//! old image.
//!
//! The disk must never lose synced data unless a test asks for it. All randomness must come from
//! its seed, so that every run can be reproduced.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use crate::files::{File, Files};

/// Size of a sector in bytes. A disk writes a sector completely or not at all.
pub const SECTOR_BYTES: usize = 512;

type Sector = [u8; SECTOR_BYTES];

/// Counts the operations on a disk, and the faults that have had an effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskCounts {
    /// Writes, syncs, creates, renames and removes.
    pub operations: u64,
    /// Crashes.
    pub crashes: u64,
    /// Sectors that returned to their synced content in a crash.
    pub sectors_lost: u64,
    /// Changed sectors that survived a crash without a sync.
    pub sectors_kept: u64,
    /// Crashes that kept some of a file's changed sectors and lost others.
    pub torn: u64,
    /// Creates, renames and removes that a crash undid.
    pub names_lost: u64,
    /// Syncs that failed on request.
    pub syncs_failed: u64,
    /// Writes that failed on request.
    pub writes_failed: u64,
    /// Creates and writes rejected for lack of space.
    pub full: u64,
    /// Bits flipped.
    pub flips: u64,
    /// Old images restored.
    pub restored: u64,
}

/// The content of a disk at one moment. See [`SimDisk::image`].
#[derive(Clone)]
pub struct DiskImage {
    inodes: BTreeMap<u64, Inode>,
    names: BTreeMap<String, u64>,
}

/// A simulated disk with one flat directory. All clones are handles to the same disk.
#[derive(Clone)]
pub struct SimDisk {
    disk: Arc<Mutex<DiskState>>,
    /// The run that this handle belongs to. A crash ends the run and invalidates its open files.
    incarnation: u64,
}

struct DiskState {
    random: ChaCha8Rng,
    inodes: BTreeMap<u64, Inode>,
    next_inode: u64,
    names: BTreeMap<String, u64>,
    /// The directory changes since its last sync, and the names that it contained at that sync.
    pending: Vec<NameChange>,
    synced_names: BTreeMap<String, u64>,
    incarnation: u64,
    space: u64,
    fail_syncs: u32,
    fail_writes: u32,
    /// If set, syncs succeed, but nothing becomes durable.
    lies: bool,
    /// The number of operations until the power fails, or `None` if no failure is scheduled.
    power: Option<u64>,
    counts: DiskCounts,
}

#[derive(Clone)]
struct Inode {
    content: Vec<u8>,
    /// The durable content of the sectors that have been written since their last sync.
    dirty: BTreeMap<u64, Box<Sector>>,
    /// The synced content of sectors whose sync failed. They look clean, but a crash loses them.
    lost: BTreeMap<u64, Box<Sector>>,
    /// The length that is certainly on the disk.
    synced_len: usize,
}

#[derive(Clone)]
enum NameChange {
    Create(String, u64),
    Rename(String, String, u64),
    Remove(String, u64),
}

impl SimDisk {
    /// Creates an empty disk. All randomness comes from `random`.
    pub fn new(random: ChaCha8Rng) -> Self {
        let disk = DiskState {
            random,
            inodes: BTreeMap::new(),
            next_inode: 1,
            names: BTreeMap::new(),
            pending: Vec::new(),
            synced_names: BTreeMap::new(),
            incarnation: 0,
            space: u64::MAX,
            fail_syncs: 0,
            fail_writes: 0,
            lies: false,
            power: None,
            counts: DiskCounts::default(),
        };
        Self { disk: Arc::new(Mutex::new(disk)), incarnation: 0 }
    }

    /// Simulates a power failure: what was not synced is kept or lost, and every existing handle
    /// becomes invalid. Returns the handle for the next run.
    pub fn crash(&self) -> SimDisk {
        let mut disk = self.disk.lock();
        disk.crash();
        SimDisk { disk: Arc::clone(&self.disk), incarnation: disk.incarnation }
    }

    /// Simulates a process exit without a power failure. Existing handles become invalid. The page
    /// cache keeps its content, but nothing is synced.
    ///
    /// Returns the handle for the next run.
    pub fn restart(&self) -> SimDisk {
        let mut disk = self.disk.lock();
        disk.incarnation += 1;
        disk.power = None;
        disk.forget_removed();
        SimDisk { disk: Arc::clone(&self.disk), incarnation: disk.incarnation }
    }

    /// Schedules a power failure after `operations` more changes or syncs. From then on, every
    /// operation fails until [`crash`](Self::crash) is called. If the disk has already lost power,
    /// it stays off.
    pub fn cut_power_after(&self, operations: u64) {
        if !self.is_off() {
            self.disk.lock().power = Some(operations);
        }
    }

    /// Makes the next `count` syncs fail with an I/O error. The data that they should have synced
    /// is lost.
    pub fn fail_syncs(&self, count: u32) {
        self.disk.lock().fail_syncs = count;
    }

    /// Makes the next `count` writes fail with an I/O error. They change nothing.
    pub fn fail_writes(&self, count: u32) {
        self.disk.lock().fail_writes = count;
    }

    /// Makes the disk lie about syncs: they succeed, but nothing becomes durable. When this is
    /// turned off again, everything written so far becomes durable.
    pub fn lie(&self, lies: bool) {
        let mut disk = self.disk.lock();
        if disk.lies && !lies {
            disk.make_durable();
        }
        disk.lies = lies;
    }

    /// Loses a file permanently.
    pub fn lose(&self, name: &str) {
        let mut disk = self.disk.lock();
        disk.names.remove(name);
        disk.pending.clear();
        disk.synced_names = disk.names.clone();
        disk.forget_removed();
    }

    /// Limits the total size of all files to `bytes`. Creates and growing writes beyond it fail.
    pub fn set_space(&self, bytes: u64) {
        self.disk.lock().space = bytes;
    }

    /// Total size of all files, in bytes.
    pub fn used(&self) -> u64 {
        self.disk.lock().used()
    }

    /// Flips one random bit in a random file among those that `which` selects. The damage is
    /// permanent.
    ///
    /// Returns the name of the file and the offset of the byte, or `None` if no such file has any
    /// bytes.
    pub fn flip(&self, which: impl Fn(&str) -> bool) -> Option<(String, u64)> {
        let mut disk = self.disk.lock();
        let picked: Vec<_> = disk
            .names
            .iter()
            .filter(|(name, inode)| which(name) && !disk.inodes[inode].content.is_empty())
            .map(|(name, inode)| (name.clone(), *inode))
            .collect();
        if picked.is_empty() {
            return None;
        }

        let at = disk.random.random_range(0..picked.len());
        let (name, inode) = &picked[at];
        let len = disk.inodes[inode].content.len() as u64;
        let bit = disk.random.random_range(0..len * 8);
        disk.flip(*inode, bit);
        Some((name.clone(), bit / 8))
    }

    /// Flips bit `bit` of the file `name`, counted from the start of the file, low bits first.
    pub fn flip_at(&self, name: &str, bit: u64) {
        let mut disk = self.disk.lock();
        let inode = disk.names[name];
        disk.flip(inode, bit);
    }

    /// Overwrites the bytes at `offset` of `name` permanently, as a misdirected write would.
    pub fn plant(&self, name: &str, offset: u64, bytes: &[u8]) {
        let mut disk = self.disk.lock();
        let inode = disk.names[name];
        let inode = disk.inodes.get_mut(&inode).expect("a name has a file");
        let at = offset as usize;
        inode.content[at..at + bytes.len()].copy_from_slice(bytes);

        let sectors = at / SECTOR_BYTES..=(at + bytes.len().max(1) - 1) / SECTOR_BYTES;
        for sector in sectors {
            inode.dirty.remove(&(sector as u64));
            inode.lost.remove(&(sector as u64));
        }
    }

    /// Copies the whole disk, including unsynced data.
    pub fn image(&self) -> DiskImage {
        let disk = self.disk.lock();
        DiskImage { inodes: disk.inodes.clone(), names: disk.names.clone() }
    }

    /// Restores an old image, as happens to a restored virtual machine. All of its content counts
    /// as synced.
    ///
    /// Existing handles become invalid. Returns the handle for the next run.
    pub fn restore(&self, image: &DiskImage) -> SimDisk {
        self.restore_files(image, |_| true)
    }

    /// Restores the files that `which` selects from an old image and leaves the others. Selected
    /// files that the image lacks are removed.
    ///
    /// Existing handles become invalid. Returns the handle for the next run.
    pub fn restore_files(&self, image: &DiskImage, which: impl Fn(&str) -> bool) -> SimDisk {
        let mut disk = self.disk.lock();
        disk.names.retain(|name, _| !which(name));
        for (name, inode) in image.names.iter().filter(|(name, _)| which(name)) {
            let content = image.inodes[inode].content.clone();
            let id = disk.add(content);
            disk.inodes.get_mut(&id).expect("the file was just added").settle();
            disk.names.insert(name.clone(), id);
        }

        disk.pending.clear();
        disk.synced_names = disk.names.clone();
        disk.forget_removed();

        disk.incarnation += 1;
        disk.power = None;
        disk.counts.restored += 1;
        SimDisk { disk: Arc::clone(&self.disk), incarnation: disk.incarnation }
    }

    /// Counters of this disk.
    pub fn counts(&self) -> DiskCounts {
        self.disk.lock().counts
    }

    /// Whether the power failure of [`cut_power_after`](Self::cut_power_after) has happened.
    pub fn is_off(&self) -> bool {
        self.disk.lock().power == Some(0)
    }

    /// Runs an operation, unless the power is off or this handle belongs to an earlier run.
    fn alive<R>(&self, run: impl FnOnce(&mut DiskState) -> io::Result<R>) -> io::Result<R> {
        let mut disk = self.disk.lock();
        if self.incarnation != disk.incarnation || disk.power == Some(0) {
            return Err(io::Error::other("the simulated host has no power"));
        }
        run(&mut disk)
    }

    /// Like [`alive`](Self::alive), for an operation that counts toward a scheduled power failure.
    fn change<R>(&self, run: impl FnOnce(&mut DiskState) -> io::Result<R>) -> io::Result<R> {
        self.alive(|disk| {
            disk.counts.operations += 1;
            let result = run(disk);
            if let Some(left) = &mut disk.power {
                *left -= 1;
            }
            result
        })
    }
}

impl DiskState {
    fn used(&self) -> u64 {
        self.names.values().map(|inode| self.inodes[inode].content.len() as u64).sum()
    }

    fn add(&mut self, content: Vec<u8>) -> u64 {
        let id = self.next_inode;
        self.next_inode += 1;
        let inode = Inode { content, dirty: BTreeMap::new(), lost: BTreeMap::new(), synced_len: 0 };
        self.inodes.insert(id, inode);
        id
    }

    fn make_durable(&mut self) {
        self.inodes.values_mut().for_each(Inode::settle);
        self.pending.clear();
        self.synced_names = self.names.clone();
    }

    fn flip(&mut self, inode: u64, bit: u64) {
        self.counts.flips += 1;
        let inode = self.inodes.get_mut(&inode).expect("a name has a file");
        let byte = (bit / 8) as usize;
        let mask = 1 << (bit % 8);
        inode.content[byte] ^= mask;

        // The damage must outlast a crash, so it also applies to the sector's durable content.
        let sector = (byte / SECTOR_BYTES) as u64;
        for old in [inode.dirty.get_mut(&sector), inode.lost.get_mut(&sector)].into_iter().flatten()
        {
            old[byte % SECTOR_BYTES] ^= mask;
        }
    }

    fn crash(&mut self) {
        self.counts.crashes += 1;
        self.lies = false;
        self.incarnation += 1;
        self.power = None;

        self.crash_names();
        self.forget_removed();

        let Self { inodes, random, counts, .. } = self;
        for inode in inodes.values_mut() {
            inode.crash(random, counts);
        }
    }

    /// Keeps either a prefix of the directory changes, as a journaling file system would, or a
    /// random subset.
    fn crash_names(&mut self) {
        let pending = std::mem::take(&mut self.pending);
        let mut names = std::mem::take(&mut self.synced_names);
        let is_journaled = self.random.random_bool(0.5);
        let cut = self.random.random_range(0..=pending.len());

        for (position, change) in pending.iter().enumerate() {
            let keep = if is_journaled { position < cut } else { self.random.random_bool(0.5) };
            if keep {
                change.apply(&mut names);
            } else {
                self.counts.names_lost += 1;
            }
        }

        self.synced_names = names.clone();
        self.names = names;
    }

    /// Forgets files that have no name and cannot get one back in a crash. Open files do not
    /// matter, because all handles become invalid at this point.
    fn forget_removed(&mut self) {
        let mut named: Vec<u64> =
            self.names.values().chain(self.synced_names.values()).copied().collect();
        named.extend(self.pending.iter().map(|change| match change {
            NameChange::Create(_, inode)
            | NameChange::Rename(_, _, inode)
            | NameChange::Remove(_, inode) => *inode,
        }));
        self.inodes.retain(|id, _| named.contains(id));
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            Self::Create(name, inode) => {
                names.insert(name.clone(), *inode);
            }
            Self::Rename(from, to, inode) => {
                if names.get(from) == Some(inode) {
                    names.remove(from);
                    names.insert(to.clone(), *inode);
                }
            }
            Self::Remove(name, inode) => {
                if names.get(name) == Some(inode) {
                    names.remove(name);
                }
            }
        }
    }
}

impl Inode {
    fn sector(&self, sector: u64) -> Box<Sector> {
        let mut out = Box::new([0; SECTOR_BYTES]);
        let start = sector as usize * SECTOR_BYTES;
        let end = self.content.len().min(start + SECTOR_BYTES);
        if start < end {
            out[..end - start].copy_from_slice(&self.content[start..end]);
        }
        out
    }

    fn write(&mut self, offset: usize, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }

        let end = offset + bytes.len();
        for sector in (offset / SECTOR_BYTES) as u64..=((end - 1) / SECTOR_BYTES) as u64 {
            if !self.dirty.contains_key(&sector) {
                let synced = self.lost.remove(&sector).unwrap_or_else(|| self.sector(sector));
                self.dirty.insert(sector, synced);
            }
        }

        if self.content.len() < end {
            self.content.resize(end, 0);
        }
        self.content[offset..end].copy_from_slice(bytes);
    }

    fn settle(&mut self) {
        self.dirty.clear();
        self.lost.clear();
        self.synced_len = self.content.len();
    }

    fn crash(&mut self, random: &mut ChaCha8Rng, counts: &mut DiskCounts) {
        // All sectors are kept, all are lost, or each is decided independently. The extremes are
        // common in practice but rare in independent draws.
        let outcome = random.next_u32() % 4;
        let mut kept = 0;
        let mut lost = 0;

        for (sector, synced) in std::mem::take(&mut self.dirty) {
            let keep = match outcome {
                0 => true,
                1 => false,
                _ => random.next_u32() & 1 == 0,
            };
            if keep {
                kept += 1;
            } else {
                lost += 1;
                self.put_back(sector, &synced);
            }
        }

        for (sector, synced) in std::mem::take(&mut self.lost) {
            lost += 1;
            self.put_back(sector, &synced);
        }

        counts.sectors_kept += kept;
        counts.sectors_lost += lost;
        counts.torn += u64::from(kept > 0 && lost > 0);

        // An unsynced append can also lose the file's new length.
        if self.synced_len < self.content.len() && outcome != 0 {
            let grown = (self.content.len() - self.synced_len) / SECTOR_BYTES;
            let kept = random.random_range(0..=grown) * SECTOR_BYTES;
            self.content.truncate(self.synced_len + kept);
        }
        self.synced_len = self.content.len();
    }

    fn put_back(&mut self, sector: u64, synced: &Sector) {
        let start = sector as usize * SECTOR_BYTES;
        let end = self.content.len().min(start + SECTOR_BYTES);
        if start < end {
            self.content[start..end].copy_from_slice(&synced[..end - start]);
        }
    }
}

impl Files for SimDisk {
    type File = SimFile;

    fn list(&self) -> io::Result<Vec<String>> {
        self.alive(|disk| Ok(disk.names.keys().cloned().collect()))
    }

    fn open(&self, name: &str) -> io::Result<SimFile> {
        self.alive(|disk| match disk.names.get(name) {
            Some(inode) => Ok(SimFile { disk: self.clone(), inode: *inode }),
            None => Err(io::ErrorKind::NotFound.into()),
        })
    }

    fn create(&self, name: &str, len: u64) -> io::Result<SimFile> {
        self.change(|disk| {
            if disk.names.contains_key(name) {
                return Err(io::ErrorKind::AlreadyExists.into());
            }
            if disk.used() + len > disk.space {
                disk.counts.full += 1;
                return Err(io::ErrorKind::StorageFull.into());
            }

            let inode = disk.add(vec![0; len as usize]);
            disk.names.insert(name.to_owned(), inode);
            disk.pending.push(NameChange::Create(name.to_owned(), inode));
            Ok(SimFile { disk: self.clone(), inode })
        })
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.change(|disk| {
            let Some(inode) = disk.names.remove(from) else {
                return Err(io::ErrorKind::NotFound.into());
            };
            disk.names.insert(to.to_owned(), inode);
            disk.pending.push(NameChange::Rename(from.to_owned(), to.to_owned(), inode));
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.change(|disk| {
            let Some(inode) = disk.names.remove(name) else {
                return Err(io::ErrorKind::NotFound.into());
            };
            disk.pending.push(NameChange::Remove(name.to_owned(), inode));
            Ok(())
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.change(|disk| {
            if disk.fail_syncs > 0 {
                disk.fail_syncs -= 1;
                disk.counts.syncs_failed += 1;
                return Err(io::Error::other("simulated I/O error in a sync"));
            }
            if !disk.lies {
                disk.pending.clear();
                disk.synced_names = disk.names.clone();
            }
            Ok(())
        })
    }

    fn describe(&self) -> String {
        "simulated disk".into()
    }
}

/// An open file of a [`SimDisk`].
pub struct SimFile {
    disk: SimDisk,
    inode: u64,
}

impl File for SimFile {
    fn len(&self) -> io::Result<u64> {
        self.disk.alive(|disk| Ok(disk.inodes[&self.inode].content.len() as u64))
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.disk.alive(|disk| {
            let content = &disk.inodes[&self.inode].content;
            let start = offset as usize;
            match content.get(start..start + buf.len()) {
                Some(bytes) => buf.copy_from_slice(bytes),
                None => return Err(io::ErrorKind::UnexpectedEof.into()),
            }
            Ok(())
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.disk.change(|disk| {
            if disk.fail_writes > 0 {
                disk.fail_writes -= 1;
                disk.counts.writes_failed += 1;
                return Err(io::Error::other("simulated I/O error in a write"));
            }

            let len = disk.inodes[&self.inode].content.len();
            let grown = (offset as usize + bytes.len()).saturating_sub(len) as u64;
            if grown > 0 && disk.used() + grown > disk.space {
                disk.counts.full += 1;
                return Err(io::ErrorKind::StorageFull.into());
            }

            disk.inodes
                .get_mut(&self.inode)
                .expect("an open file exists")
                .write(offset as usize, bytes);
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.change(|disk| {
            let inode = disk.inodes.get_mut(&self.inode).expect("an open file exists");

            if disk.fail_syncs > 0 {
                disk.fail_syncs -= 1;
                disk.counts.syncs_failed += 1;
                let failed = std::mem::take(&mut inode.dirty);
                inode.lost.extend(failed);
                return Err(io::Error::other("simulated I/O error in a sync"));
            }

            if !disk.lies {
                inode.dirty.clear();
                inode.synced_len = inode.content.len();
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn disk(seed: u64) -> SimDisk {
        SimDisk::new(ChaCha8Rng::seed_from_u64(seed))
    }

    fn content(disk: &SimDisk, name: &str) -> Vec<u8> {
        let file = disk.open(name).expect("opens");
        let mut bytes = vec![0; file.len().expect("has a length") as usize];
        file.read_at(0, &mut bytes).expect("reads");
        bytes
    }

    fn with_file(seed: u64) -> (SimDisk, SimFile) {
        let disk = disk(seed);
        let file = disk.create("a", 4096).expect("creates");
        file.sync().expect("syncs");
        disk.sync_dir().expect("syncs");
        (disk, file)
    }

    #[test]
    fn conforms() {
        crate::files::files_conformance(|| disk(1));
    }

    #[test]
    fn lying_disk_loses_acknowledged_writes_in_a_crash() {
        let lost = |lands: bool| {
            let lost = |seed| {
                let (disk, file) = with_file(seed);
                disk.lie(true);
                file.write_at(0, &[1; 1024]).expect("writes");
                file.sync().expect("reports success");
                disk.lie(!lands);
                content(&disk.crash(), "a")[..1024] != [1; 1024]
            };
            (0..50).filter(|seed| lost(*seed)).count()
        };
        assert!(lost(false) > 10);
        assert_eq!(lost(true), 0);
    }

    #[test]
    fn crash_keeps_synced_data() {
        let mut seen = DiskCounts::default();
        for seed in 0..200 {
            let (disk, file) = with_file(seed);
            file.write_at(0, &[1; 1024]).expect("writes");
            file.sync().expect("syncs");
            file.write_at(1024, &[2; 2048]).expect("writes");

            let disk = disk.crash();
            assert!(file.len().is_err(), "existing handles are invalid after a crash");
            let bytes = content(&disk, "a");
            assert_eq!(bytes[..1024], [1; 1024]);
            for sector in bytes[1024..3072].chunks(SECTOR_BYTES) {
                assert!(sector.iter().all(|byte| *byte == sector[0]), "a sector is never torn");
            }

            let counts = disk.counts();
            seen.sectors_kept += counts.sectors_kept;
            seen.sectors_lost += counts.sectors_lost;
            seen.torn += counts.torn;
        }

        assert!(seen.torn > 20 && seen.sectors_kept > 100 && seen.sectors_lost > 100, "{seen:?}");
    }

    #[test]
    fn failed_sync_loses_its_pages() {
        for seed in 0..50 {
            let (disk, file) = with_file(seed);
            file.write_at(0, &[1; 512]).expect("writes");
            disk.fail_syncs(1);
            file.sync().expect_err("fails on request");
            file.sync().expect("succeeds without syncing the lost pages");
            assert_eq!(content(&disk, "a")[0], 1, "the page cache still shows it");
            assert_eq!(content(&disk.crash(), "a")[0], 0);
        }
    }

    #[test]
    fn crash_may_lose_unsynced_names() {
        let (mut kept, mut lost) = (0, 0);
        for seed in 0..100 {
            let (disk, _file) = with_file(seed);
            disk.rename("a", "b").expect("renames");
            let names = disk.crash().list().expect("lists");
            match names[0].as_str() {
                "a" => lost += 1,
                _ => kept += 1,
            }
            assert_eq!(names.len(), 1);
        }
        assert!(kept > 10 && lost > 10);
    }

    #[test]
    fn full_disk_rejects_writes_and_images_can_be_restored() {
        let (disk, file) = with_file(1);
        disk.set_space(5000);
        assert_eq!(disk.create("b", 1000).err().expect("full").kind(), io::ErrorKind::StorageFull);
        assert!(file.write_at(4000, &[1; 2000]).is_err());
        file.write_at(0, &[1]).expect("existing space can be overwritten");
        let image = disk.image();
        file.write_at(0, &[2]).expect("writes");
        assert_eq!(content(&disk.restore(&image), "a")[0], 1);
        assert_eq!(disk.counts().full, 2);
        assert_eq!(disk.counts().restored, 1);
    }

    #[test]
    fn power_fails_after_the_given_operations() {
        let (disk, file) = with_file(1);
        disk.cut_power_after(1);
        file.write_at(0, &[1]).expect("the last write succeeds");
        assert!(file.sync().is_err() && disk.is_off());
        assert!(!disk.crash().is_off());
    }

    #[test]
    fn flip_changes_one_bit_permanently() {
        let (disk, file) = with_file(3);
        let (name, at) = disk.flip(|name| name == "a").expect("there is a file");
        let bytes = content(&disk.crash(), &name);
        assert_eq!(bytes.iter().map(|byte| byte.count_ones()).sum::<u32>(), 1);
        assert_ne!(bytes[at as usize], 0);
        assert!(file.len().is_err());
        assert_eq!(disk.flip(|name| name == "b"), None);
    }
}
