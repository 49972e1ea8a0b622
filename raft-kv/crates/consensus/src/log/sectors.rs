//! The sectors of a segment. Each sector ends with a *seal*, which proves that the sector is intact
//! and identifies the incarnation that wrote it.
//!
//! A disk writes a sector atomically, so an interrupted write leaves a mixture of old and new
//! sectors that all have valid seals. An invalid seal therefore means corruption. This tells an
//! interrupted write from a corrupted, acknowledged one without syncing a second file for every
//! batch.
//!
//! Everywhere else, positions in a segment do not count seals. Only this module converts them to
//! offsets in the file.

use std::io;
use std::ops::Range;

use bytes::BytesMut;

use crate::files::File;

/// The size of a sector.
const SECTOR_BYTES: usize = 512;
/// The number of bytes of log data in each sector.
pub const SECTOR_DATA_BYTES: usize = SECTOR_BYTES - SEAL_BYTES;
/// The size of a seal, which consists of the tag and a checksum. The checksum covers the sector's
/// number, its data and the tag.
const SEAL_BYTES: usize = 8;
/// The size of each write when a new file is filled with empty sectors.
const CLEAR_BYTES: usize = 64 * 1024;

/// Identifies the incarnation of a member that wrote a sector, and the use of the file.
pub type SectorTag = u32;

/// The tag of a sector that no incarnation has written.
const NO_INCARNATION: SectorTag = 0;

/// The tag of `incarnation` in the segment with this salt.
pub fn tag(salt: u64, incarnation: u64) -> SectorTag {
    crc32c::crc32c_append(crc32c::crc32c(&salt.to_le_bytes()), &incarnation.to_le_bytes())
        .max(NO_INCARNATION + 1)
}

/// Converts a position in the log data to an offset in the file.
pub fn file_offset(at: u64) -> u64 {
    let capacity = SECTOR_DATA_BYTES as u64;
    at / capacity * SECTOR_BYTES as u64 + at % capacity
}

/// Returns how many bytes of log data fit into a file of this length.
pub fn capacity(length: u64) -> u64 {
    length / SECTOR_BYTES as u64 * SECTOR_DATA_BYTES as u64
}

/// The length of the smallest file with this capacity.
pub fn file_length(capacity: u64) -> u64 {
    capacity.div_ceil(SECTOR_DATA_BYTES as u64) * SECTOR_BYTES as u64
}

/// Fills this part of a new file with empty sectors. A sector in which the part begins is
/// written as a whole.
pub fn clear<T: File>(file: &T, mut part: Range<u64>) -> io::Result<()> {
    part.start -= part.start % SECTOR_BYTES as u64;
    let mut bytes = vec![0; CLEAR_BYTES.min((part.end - part.start) as usize)];
    for at in part.clone().step_by(CLEAR_BYTES) {
        let step = (part.end - at).min(CLEAR_BYTES as u64) as usize;
        seal(&mut bytes[..step], at / SECTOR_BYTES as u64, NO_INCARNATION);
        file.write_at(at, &bytes[..step])?;
    }
    Ok(())
}

/// Removes the seals from the content of a whole file. Returns the log data, and each sector's tag,
/// which is `None` if its seal is invalid.
pub fn open(bytes: BytesMut) -> (BytesMut, Vec<Option<SectorTag>>) {
    let tags = bytes
        .chunks(SECTOR_BYTES)
        .enumerate()
        .map(|(number, sector)| unseal(sector, number as u64))
        .collect();
    (close_gaps(bytes, 0), tags)
}

/// Reads `len` bytes of the log at the position `at`. Seals are not checked, because records have
/// checksums.
pub fn read<T: File>(file: &T, at: u64, len: usize) -> io::Result<BytesMut> {
    let from = file_offset(at);
    let to = file_offset(at + len as u64);
    let mut bytes = BytesMut::zeroed((to - from) as usize);
    file.read_at(from, &mut bytes)?;
    Ok(close_gaps(bytes, at as usize % SECTOR_DATA_BYTES))
}

/// Removes the seals from `bytes`, and moves the data together. `partial` is the offset of the
/// first byte within its sector.
fn close_gaps(mut bytes: BytesMut, partial: usize) -> BytesMut {
    let mut from = 0;
    let mut to = 0;
    let mut left = SECTOR_DATA_BYTES - partial;

    while from < bytes.len() {
        let len = left.min(bytes.len() - from);
        bytes.copy_within(from..from + len, to);
        from += len + SEAL_BYTES;
        to += len;
        left = SECTOR_DATA_BYTES;
    }

    bytes.truncate(to);
    bytes
}

fn seal(sectors: &mut [u8], first: u64, tag: SectorTag) {
    let (sectors, _) = sectors.as_chunks_mut::<SECTOR_BYTES>();
    for (sector, number) in sectors.iter_mut().zip(first..) {
        sector[SECTOR_DATA_BYTES..SECTOR_DATA_BYTES + 4].copy_from_slice(&tag.to_le_bytes());
        let sum = checksum(&sector[..SECTOR_DATA_BYTES + 4], number);
        sector[SECTOR_DATA_BYTES + 4..].copy_from_slice(&sum.to_le_bytes());
    }
}

fn unseal(sector: &[u8], number: u64) -> Option<SectorTag> {
    let (body, sum) = sector.split_at_checked(SECTOR_BYTES - 4)?;
    let is_intact = sum == checksum(body, number).to_le_bytes();
    is_intact.then(|| u32::from_le_bytes(body[SECTOR_DATA_BYTES..].try_into().expect("four bytes")))
}

/// The sector's number is included, so that a write that lands in the wrong place is detected.
fn checksum(body: &[u8], number: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), body)
}

/// Appends data to a segment, and seals its sectors.
pub struct SegmentAppender<T> {
    file: T,
    tag: SectorTag,
    at: u64,
    /// The data in the last, partly filled sector. The next append rewrites this sector.
    partial: Vec<u8>,
}

impl<T: File> SegmentAppender<T> {
    /// Continues at the position `at` with this tag.
    pub fn new(file: T, tag: SectorTag, at: u64) -> io::Result<Self> {
        let partial = at as usize % SECTOR_DATA_BYTES;
        let partial = read(&file, at - partial as u64, partial)?.to_vec();
        Ok(Self { file, tag, at, partial })
    }

    /// The position of the next byte.
    pub fn at(&self) -> u64 {
        self.at
    }

    /// Appends `bytes`, which must not be empty, with a single write. Returns the number of bytes
    /// that were written to disk, including seals and padding.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<usize> {
        debug_assert!(!bytes.is_empty());
        let first = self.at / SECTOR_DATA_BYTES as u64;
        let mut sectors = Vec::with_capacity(
            (self.partial.len() + bytes.len()).div_ceil(SECTOR_DATA_BYTES) * SECTOR_BYTES,
        );
        sectors.extend_from_slice(&self.partial);

        let mut rest = bytes;
        while !rest.is_empty() {
            let (part, more) =
                rest.split_at(rest.len().min(SECTOR_DATA_BYTES - sectors.len() % SECTOR_BYTES));
            sectors.extend_from_slice(part);
            sectors.resize(sectors.len().next_multiple_of(SECTOR_BYTES), 0);
            rest = more;
        }

        seal(&mut sectors, first, self.tag);
        self.file.write_at(first * SECTOR_BYTES as u64, &sectors)?;
        self.at += bytes.len() as u64;

        let partial = self.at as usize % SECTOR_DATA_BYTES;
        match bytes.len().checked_sub(partial) {
            Some(before) => {
                self.partial.clear();
                self.partial.extend_from_slice(&bytes[before..]);
            }
            None => self.partial.extend_from_slice(bytes),
        }
        Ok(sectors.len())
    }

    /// Makes what was written survive a crash.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use rand::SeedableRng;

    use super::*;
    use crate::files::Files;
    use crate::files::sim_disk::{SimDisk, SimFile};

    /// Returns a function that opens the same empty segment again and again.
    fn segment(length: u64) -> impl Fn() -> SimFile {
        let disk = SimDisk::new(rand_chacha::ChaCha8Rng::seed_from_u64(1));
        clear(&disk.create("segment", 0).expect("a healthy disk"), 0..length)
            .expect("a healthy disk");
        move || disk.open("segment").expect("it was made")
    }

    fn whole(file: &SimFile) -> BytesMut {
        let mut bytes = BytesMut::zeroed(file.len().expect("a healthy disk") as usize);
        file.read_at(0, &mut bytes).expect("a healthy disk");
        bytes
    }

    #[test]
    fn positions_skip_the_seals() {
        assert_eq!([0, 503, 504, 1007, 1008].map(file_offset), [0, 503, 512, 1015, 1024]);
        for bytes in [1, 504, 505, 5000] {
            assert!(
                (bytes..bytes + SECTOR_DATA_BYTES as u64).contains(&capacity(file_length(bytes)))
            );
        }
        assert_eq!(capacity(4096), 4032);
        assert_eq!(file_length(4032), 4096);
        assert_eq!(file_length(4033), 4608);
    }

    #[test]
    fn a_flipped_bit_or_a_moved_sector_breaks_a_seal() {
        let file = segment(1024);
        SegmentAppender::new(file(), 7, 0).expect("reads").append(&[3; 700]).expect("writes");
        let bytes = whole(&file());
        assert_eq!(open(bytes.clone()).1, [Some(7), Some(7)]);
        for bit in 0..SECTOR_BYTES * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(open(bytes).1, [None, Some(7)], "bit {bit}");
        }
        let mut moved = bytes.clone();
        moved.copy_within(..SECTOR_BYTES, SECTOR_BYTES);
        assert_eq!(open(moved).1, [Some(7), None]);
        assert_eq!(
            open(BytesMut::zeroed(1000)).1,
            [None, None],
            "zeros have no seal, nor has a part"
        );
    }

    proptest! {
        #[test]
        fn parts_that_are_appended_are_read_as_one(
            parts in proptest::collection::vec((proptest::collection::vec(any::<u8>(), 1..1300), any::<bool>()), 1..8),
            from in any::<proptest::sample::Index>(),
            to in any::<proptest::sample::Index>(),
        ) {
            let file = segment(file_length(8 * 1300));
            let mut end = SegmentAppender::new(file(), 1, 0).expect("reads");
            let mut expect = Vec::new();

            for (part, again) in &parts {
                if *again {
                    end = SegmentAppender::new(file(), 2, end.at()).expect("reads");
                }
                end.append(part).expect("writes");
                expect.extend_from_slice(part);
                prop_assert_eq!(end.at(), expect.len() as u64);
            }

            let (log, tags) = open(whole(&file()));
            prop_assert_eq!(&log[..expect.len()], &expect[..]);
            prop_assert!(tags.iter().all(Option::is_some));

            let (from, to) = (from.index(expect.len()), to.index(expect.len()));
            let (from, to) = (from.min(to), from.max(to) + 1);
            prop_assert_eq!(&read(&file(), from as u64, to - from).expect("reads")[..], &expect[from..to]);
        }
    }
}
