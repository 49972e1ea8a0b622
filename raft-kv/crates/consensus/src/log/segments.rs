//! Creates segment files in advance, recycles them, and removes them.
//!
//! A segment gets its final name only after its header is synced, and receives records only after
//! that name is synced. The caller must not release a segment for reuse until the truncation that
//! made it obsolete is durable.

use std::sync::Arc;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::format::{BadHeader, LogIdentity, SegmentHeader, VERSION, salt};
use super::sectors::SegmentAppender;
use super::{LogOptions, LogShared, path, sectors};
use crate::files::{File, Files};

/// The name of the marker.
pub const MARKER: &str = "marker";
/// The marker's temporary name while a log is being created.
pub const MARKER_NEW: &str = "marker-new";
/// The temporary name of a segment that is being created.
const SEGMENT_NEW: &str = "segment-new";
/// The number of steps in which a new segment is filled. Commits can run between the steps, so they
/// never wait for the disk to write a whole segment.
const FILL_STEPS: u64 = 8;

/// The name of the segment `sequence`.
pub fn segment_name(sequence: u64) -> String {
    format!("segment-{sequence:016x}")
}

fn spare_name(number: u64) -> String {
    format!("spare-{number:016x}")
}

/// Returns the sequence number in a segment's name.
pub fn segment_sequence(name: &str) -> Option<u64> {
    parse(name, "segment-")
}

fn parse(name: &str, prefix: &str) -> Option<u64> {
    let digits = name.strip_prefix(prefix)?;
    if digits.len() != 16 {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// A segment that is being written.
pub struct OpenSegment<T> {
    pub sequence: u64,
    /// Length of the file in bytes.
    pub length: u64,
    pub end: SegmentAppender<T>,
}

/// The file [`SEGMENT_NEW`], while it is being filled with empty sectors.
struct NewFile<T> {
    file: T,
    /// The number of bytes that have been written.
    filled: u64,
}

/// Creates segments in advance, and keeps released segments for reuse.
pub struct SegmentPool<F: Files> {
    shared: Arc<LogShared<F>>,
    options: LogOptions,
    identity: LogIdentity,
    incarnation: u64,
    spares: Vec<String>,
    next_spare: u64,
    new_file: Option<NewFile<F::File>>,
}

impl<F: Files> SegmentPool<F> {
    /// Collects the spare files among `names`. Spare files of the wrong size are removed, and so is
    /// a segment whose creation was interrupted.
    pub fn new(
        shared: Arc<LogShared<F>>,
        options: LogOptions,
        identity: LogIdentity,
        incarnation: u64,
        names: &[String],
    ) -> Result<Self, StorageFailure> {
        let mut found: Vec<u64> = names.iter().filter_map(|name| parse(name, "spare-")).collect();
        found.sort_unstable();
        let next_spare = found.last().map_or(1, |last| last + 1);
        let mut pool = Self {
            shared,
            options,
            identity,
            incarnation,
            spares: Vec::new(),
            next_spare,
            new_file: None,
        };

        if names.iter().any(|name| name == SEGMENT_NEW) {
            pool.remove(SEGMENT_NEW)?;
        }

        for number in found {
            let name = spare_name(number);
            if pool.spares.len() < options.spare_segments
                && pool.len(&name)? == options.segment_bytes
            {
                pool.spares.push(name);
            } else {
                pool.remove(&name)?;
            }
        }
        Ok(pool)
    }

    /// Whether [`prepare`](Self::prepare) can make a segment of the usual size without filling a file.
    pub fn has_file(&self) -> bool {
        match &self.new_file {
            Some(new) => new.filled == self.options.segment_bytes,
            None => !self.spares.is_empty(),
        }
    }

    /// Writes and syncs the next part of a new file.
    pub fn fill_step(&mut self) -> Result<(), StorageFailure> {
        let length = self.options.segment_bytes;
        let filled = self.new_file.as_ref().map_or(0, |new| new.filled);

        let new = self.fill_to(length.min(filled + length.div_ceil(FILL_STEPS)))?;
        new.file.sync().map_err(|e| self.shared.failed(SEGMENT_NEW, "syncing it", &e))?;
        self.new_file = Some(new);
        Ok(())
    }

    /// Takes the new file, or creates it, and fills it up to the offset `end`.
    fn fill_to(&mut self, end: u64) -> Result<NewFile<F::File>, StorageFailure> {
        let failed = |e| self.shared.failed(SEGMENT_NEW, "creating it", &e);
        let (file, filled) = match self.new_file.take() {
            Some(NewFile { file, filled }) => (file, filled),
            None => (self.shared.files.create(SEGMENT_NEW, 0).map_err(failed)?, 0),
        };

        sectors::clear(&file, filled..end).map_err(failed)?;
        Ok(NewFile { file, filled: end })
    }

    /// Creates or recycles a file of `length` bytes for the segment `sequence`. When this returns,
    /// the segment's header and name are durable.
    pub fn prepare(
        &mut self,
        sequence: u64,
        length: u64,
    ) -> Result<OpenSegment<F::File>, StorageFailure> {
        let can_recycle = length == self.options.segment_bytes && self.new_file.is_none();
        let recycled = if can_recycle { self.spares.pop() } else { None };
        let file = match &recycled {
            Some(spare) => {
                let opened = self.shared.files.open(spare);
                opened.map_err(|e| self.shared.failed(spare, "opening it", &e))?
            }
            None => self.fill_to(length)?.file,
        };

        let temporary_name = recycled.as_deref().unwrap_or(SEGMENT_NEW);
        let failed =
            |action: &str, e: &std::io::Error| self.shared.failed(temporary_name, action, e);
        let salt = salt(self.identity, sequence, self.incarnation);
        let header = SegmentHeader { identity: self.identity, sequence, salt, length }.encode();
        let end = SegmentAppender::new(file, sectors::tag(salt, self.incarnation), 0);
        let mut end = end.map_err(|e| failed("reading it", &e))?;
        end.append(&header).map_err(|e| failed("writing its header", &e))?;
        end.sync().map_err(|e| failed("syncing it", &e))?;

        let name = segment_name(sequence);
        self.shared.files.rename(temporary_name, &name).map_err(|e| failed("renaming it", &e))?;
        self.sync_dir()?;
        Ok(OpenSegment { sequence, length, end })
    }

    /// Opens the segment `sequence` to continue at the position `at`. It is synced first, because
    /// its content may have been read only from the page cache.
    pub fn resume(
        &self,
        sequence: u64,
        length: u64,
        salt: u64,
        at: u64,
    ) -> Result<OpenSegment<F::File>, StorageFailure> {
        let name = segment_name(sequence);
        let failed = |action: &str, e: &std::io::Error| self.shared.failed(&name, action, e);
        let file = self.shared.files.open(&name).map_err(|e| failed("opening it", &e))?;
        let end = SegmentAppender::new(file, sectors::tag(salt, self.incarnation), at);
        let end = end.map_err(|e| failed("reading it", &e))?;
        end.sync().map_err(|e| failed("syncing it", &e))?;
        Ok(OpenSegment { sequence, length, end })
    }

    /// Keeps these obsolete segments as spare files, or removes them if there are enough.
    pub fn recycle(&mut self, sequences: impl Iterator<Item = u64>) -> Result<(), StorageFailure> {
        let mut changed = false;
        for sequence in sequences {
            changed = true;
            let name = segment_name(sequence);
            if self.spares.len() < self.options.spare_segments
                && self.len(&name)? == self.options.segment_bytes
            {
                let spare = spare_name(self.next_spare);
                self.next_spare += 1;
                self.shared
                    .files
                    .rename(&name, &spare)
                    .map_err(|e| self.shared.failed(&name, "renaming it", &e))?;
                self.spares.push(spare);
            } else {
                self.remove(&name)?;
            }
        }

        // The directory is synced before a spare file is overwritten. Otherwise, a crash could
        // bring back the file's old name together with its new header.
        if changed { self.sync_dir() } else { Ok(()) }
    }

    /// Removes these obsolete segments and all spare files, so that none of their content remains
    /// in the log's files.
    pub fn erase(&mut self, sequences: &[u64]) -> Result<(), StorageFailure> {
        let kept = std::mem::take(&mut self.spares);
        for name in kept.into_iter().chain(sequences.iter().map(|sequence| segment_name(*sequence)))
        {
            self.remove(&name)?;
        }
        self.sync_dir()
    }

    /// See [`Files::sync_dir`].
    pub fn sync_dir(&self) -> Result<(), StorageFailure> {
        self.shared
            .files
            .sync_dir()
            .map_err(|e| self.shared.failed("", "syncing the directory", &e))
    }

    fn len(&self, name: &str) -> Result<u64, StorageFailure> {
        let open = self.shared.files.open(name).and_then(|file| file.len());
        open.map_err(|e| self.shared.failed(name, "opening it", &e))
    }

    fn remove(&self, name: &str) -> Result<(), StorageFailure> {
        self.shared.files.remove(name).map_err(|e| self.shared.failed(name, "removing it", &e))
    }
}

/// The error for a file in a format that this build does not support.
pub fn unsupported_version<F: Files>(files: &F, name: &str, version: u32) -> StorageFailure {
    StorageFailure::new(
        path(files, name),
        format!(
            "it has format {version}, but this version of raft-kv supports only format {VERSION}"
        ),
        "start the version of raft-kv that wrote it",
    )
}

/// Fails unless the log belongs to `expected`.
pub fn check_identity<F: Files>(
    files: &F,
    name: &str,
    found: LogIdentity,
    expected: LogIdentity,
) -> Result<(), StorageFailure> {
    if found == expected {
        return Ok(());
    }
    Err(StorageFailure::new(
        path(files, name),
        format!(
            "it belongs to node {} of cluster {}, but this is node {} of cluster {}",
            found.node, found.cluster, expected.node, expected.cluster
        ),
        "start this node with its own data directory",
    ))
}

/// Decodes and checks the header of segment `sequence` from its first bytes.
pub fn header<F: Files>(
    files: &F,
    sequence: u64,
    bytes: &[u8],
    identity: Option<LogIdentity>,
) -> Result<SegmentHeader, StorageFailure> {
    let name = segment_name(sequence);
    let header = match SegmentHeader::decode(bytes) {
        Ok(header) => header,
        Err(BadHeader::Other(version)) => return Err(unsupported_version(files, &name, version)),
        Err(BadHeader::Damaged) => {
            return Err(StorageFailure::damaged(
                path(files, &name),
                "its header at offset 0 is damaged",
            ));
        }
    };

    if let Some(identity) = identity {
        check_identity(files, &name, header.identity, identity)?;
    }

    if header.sequence != sequence {
        let why = format!("its header at offset 0 belongs to segment {}", header.sequence);
        return Err(StorageFailure::damaged(path(files, &name), why));
    }
    Ok(header)
}
