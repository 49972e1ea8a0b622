//! The half of the log that writes to disk.
//!
//! Writes are committed in batches. A batch needs one write and one sync for each segment that it
//! touches, which is nearly always a single segment, and only then yields a [`Durable`]. The marker
//! is normally updated later, when the caller has time. However, if a batch starts a new
//! incarnation or segment, the marker is written before the `Durable` is returned.
//!
//! After the first error, the writer rejects everything, because the content of the disk is then
//! unknown.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_kv_types::error::StorageFailure;

use super::format::{LogIdentity, Marker};
use super::segments::{MARKER, OpenSegment, SegmentPool, segment_name};
use super::staged::{Chunk, LogWrite};
use super::{LogOptions, LogShared, LogStats, sectors};
use crate::files::{File, Files};
use crate::mutation;
use crate::raft::DurabilityProof;

/// Proves that a write and all writes before it are on disk. Only [`LogWriter`] creates it, after
/// the syncs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Durable {
    number: u64,
}

impl DurabilityProof for Durable {
    fn number(&self) -> u64 {
        self.number
    }
}

/// Writes what a [`RaftLog`](super::RaftLog) has staged, in the same order.
pub struct LogWriter<F: Files> {
    shared: Arc<LogShared<F>>,
    options: LogOptions,
    identity: LogIdentity,
    pool: SegmentPool<F>,
    current: Option<OpenSegment<F::File>>,
    prepared: Option<OpenSegment<F::File>>,
    marker: F::File,
    counter: u64,
    /// The newest marker, if it is not written yet.
    unmarked: Option<Marker>,
    /// The segment to which the marker on disk points, or 0 if this incarnation has not written one
    /// yet.
    marked: u64,
    last_number: u64,
    failed: Option<StorageFailure>,
    stats: LogStats,
}

impl<F: Files> std::fmt::Debug for LogWriter<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogWriter")
            .field("failed", &self.failed)
            .field("stats", &self.stats)
            .finish()
    }
}

impl<F: Files> LogWriter<F> {
    pub(super) fn new(
        shared: Arc<LogShared<F>>,
        options: LogOptions,
        identity: LogIdentity,
        pool: SegmentPool<F>,
        current: Option<OpenSegment<F::File>>,
        (marker, counter): (F::File, u64),
    ) -> Self {
        Self {
            shared,
            options,
            identity,
            pool,
            current,
            prepared: None,
            marker,
            counter,
            unmarked: None,
            marked: 0,
            last_number: 0,
            failed: None,
            stats: LogStats::default(),
        }
    }

    /// Writes one staged write: see [`write_all`](Self::write_all).
    pub fn write(&mut self, write: LogWrite) -> Result<Durable, StorageFailure> {
        self.write_all(vec![write])
    }

    /// Writes and syncs `writes` as one batch. The result covers the last write, and thus all of
    /// them.
    ///
    /// # Errors
    /// A write or sync has failed, in this call or in an earlier one.
    ///
    /// # Panics
    /// If `writes` is empty, or is not in the order in which it was staged.
    pub fn write_all(&mut self, writes: Vec<LogWrite>) -> Result<Durable, StorageFailure> {
        self.guarded(|writer| writer.persist(writes))
    }

    /// Takes one short step towards preparing the next segment. Call this between writes for as long
    /// as [`wants_prepare`](Self::wants_prepare) is true, because a write that finds no prepared
    /// segment has to do the remaining work at once.
    pub fn prepare_step(&mut self) -> Result<(), StorageFailure> {
        self.guarded(|writer| {
            let (None, Some(current)) = (&writer.prepared, &writer.current) else { return Ok(()) };
            if !writer.pool.has_file() {
                return writer.pool.fill_step();
            }

            let next = current.sequence + 1;
            writer.prepared = Some(writer.pool.prepare(next, writer.options.segment_bytes)?);
            writer.stats.prepared += 1;
            Ok(())
        })
    }

    /// Updates the marker to cover everything that has been acknowledged. Call this about once a
    /// second. Until it is called, the member cannot detect a disk that drops an acknowledged write
    /// and returns older sectors instead.
    pub fn mark(&mut self) -> Result<(), StorageFailure> {
        self.guarded(|writer| match writer.unmarked.take() {
            Some(marker) => writer.put_marker(marker),
            None => Ok(()),
        })
    }

    /// Whether [`prepare_step`](Self::prepare_step) has work to do.
    pub fn wants_prepare(&self) -> bool {
        self.prepared.is_none() && self.current.is_some() && self.failed.is_none()
    }

    /// Work done so far.
    pub fn stats(&self) -> LogStats {
        self.stats
    }

    /// Runs an operation unless an earlier one has failed, and remembers its failure.
    fn guarded<R>(
        &mut self,
        run: impl FnOnce(&mut Self) -> Result<R, StorageFailure>,
    ) -> Result<R, StorageFailure> {
        if let Some(failed) = &self.failed {
            return Err(failed.clone());
        }
        run(self).inspect_err(|failed| self.failed = Some(failed.clone()))
    }

    fn persist(&mut self, writes: Vec<LogWrite>) -> Result<Durable, StorageFailure> {
        assert!(!writes.is_empty(), "a group has at least one write");
        let count = writes.len() as u64;
        let mut chunks: Vec<Chunk> = Vec::new();
        let mut free: Vec<u64> = Vec::new();
        let mut marker = None;

        let erases = writes.iter().any(|write| write.erase);
        if erases {
            // The prepared segment may be a recycled file that still contains old entries.
            let ready = self.prepared.take().map(|ready| ready.sequence);
            self.pool.erase(ready.as_slice())?;
        }

        for write in writes {
            assert!(
                write.number > self.last_number || write.number == 0,
                "writes arrive in the order they were staged"
            );
            self.last_number = write.number;
            marker = write.mark.or(marker);
            free.extend(write.free);
            for chunk in write.chunks {
                merge(&mut chunks, chunk);
            }
        }

        for chunk in &chunks {
            self.put_chunk(chunk)?;
        }

        self.unmarked = marker.or(self.unmarked.take());
        // The marker cannot wait if the segment has changed, because it must never point to a
        // released segment. Nor can it wait in a new incarnation, whose number is derived from the
        // marker's counter.
        if let Some(marker) = self.unmarked.take_if(|marker| marker.sequence != self.marked) {
            self.put_marker(marker)?;
        }

        self.stats.writes += count;
        self.stats.batches += u64::from(!chunks.is_empty());
        let durable = Durable { number: self.last_number };
        self.shared.durable.store(durable.number, Ordering::Release);

        // Segments are released last, once the records that make them obsolete are durable.
        if erases {
            self.pool.erase(&free)?;
        } else {
            self.pool.recycle(free.into_iter())?;
        }
        Ok(durable)
    }

    fn put_chunk(&mut self, chunk: &Chunk) -> Result<(), StorageFailure> {
        if self.current.as_ref().is_none_or(|current| current.sequence != chunk.sequence) {
            self.advance(chunk.sequence, chunk.length)?;
        }

        let current = self.current.as_mut().expect("a segment was just opened");
        assert!(
            chunk.offset == current.end.at()
                && chunk.offset + chunk.bytes.len() as u64 <= sectors::capacity(current.length)
                && chunk.length == current.length,
            "records follow each other and stay within their segment"
        );

        let name = segment_name(current.sequence);
        let failed = |action: &str, e: &std::io::Error| self.shared.failed(&name, action, e);
        let bytes = current.end.append(&chunk.bytes).map_err(|e| failed("writing it", &e))?;
        if !mutation!(SkipFsync) {
            current.end.sync().map_err(|e| failed("syncing it", &e))?;
        }

        self.stats.fsyncs += 1;
        self.stats.bytes += bytes as u64;
        Ok(())
    }

    /// Switches to the segment `sequence`. The prepared segment is used unless it has the wrong
    /// length.
    fn advance(&mut self, sequence: u64, length: u64) -> Result<(), StorageFailure> {
        let ready = match self.prepared.take() {
            Some(ready) if ready.sequence == sequence && ready.length == length => ready,
            Some(unfit) => {
                assert_eq!(unfit.sequence, sequence, "segments follow each other");
                drop(unfit);
                self.pool.recycle(std::iter::once(sequence))?;
                self.pool.prepare(sequence, length)?
            }
            None => self.pool.prepare(sequence, length)?,
        };
        self.current = Some(ready);
        Ok(())
    }

    fn put_marker(&mut self, marker: Marker) -> Result<(), StorageFailure> {
        self.counter += 1;
        let marker = Marker { counter: self.counter, identity: self.identity, ..marker };
        let bytes = marker.two_copies();

        let failed = |action: &str, e: &std::io::Error| self.shared.failed(MARKER, action, e);
        self.marker
            .write_at(Marker::slot(marker.counter), &bytes)
            .map_err(|e| failed("writing it", &e))?;
        self.marker.sync().map_err(|e| failed("syncing it", &e))?;

        self.marked = marker.sequence;
        self.stats.fsyncs += 1;
        self.stats.bytes += bytes.len() as u64;
        Ok(())
    }
}

/// Adds `chunk` to `chunks`. Consecutive chunks of one segment are joined into a single write.
fn merge(chunks: &mut Vec<Chunk>, chunk: Chunk) {
    match chunks.last_mut() {
        Some(last) if last.sequence == chunk.sequence => {
            assert_eq!(
                last.offset + last.bytes.len() as u64,
                chunk.offset,
                "no gap between writes"
            );
            last.bytes.extend_from_slice(&chunk.bytes);
        }
        _ => chunks.push(chunk),
    }
}
