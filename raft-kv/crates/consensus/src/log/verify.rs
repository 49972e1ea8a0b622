//! Verifies the files of a log record by record, and reports where they are corrupt. Opening a log
//! only decides whether the member may use it, whereas this check also examines redundant copies
//! and unused bytes.
//!
//! It never writes.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::BytesMut;
use raft_kv_types::{Index, Term};

use super::format::{
    BadHeader, MARKER_BYTES, MARKER_COPY_OFFSET, MARKER_SLOT_BYTES, MARKER_USED_BYTES, Marker,
    RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader, take_record,
};
use super::replay::replay;
use super::segments::{MARKER, segment_name, segment_sequence};
use super::{LogIdentity, LogOptions, LogPosition, sectors};
use crate::check::{CheckAborted, Problem, ReadThrottle, Severity};
use crate::ext::ProblemExt;
use crate::files::{File, Files};

const DAMAGED_OR_MISSING: &str = "the record that begins here is damaged or missing";

/// A summary of an undamaged log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogSummary {
    /// The owner of the log.
    pub identity: LogIdentity,
    /// The entry after which the log begins.
    pub boundary: Index,
    /// Its last entry.
    pub end: LogPosition,
    /// The highest term that the member has recorded.
    pub term: Term,
    /// Whether the log holds everything that was acknowledged.
    pub whole: bool,
}

/// Checks the log in `dir`, and returns its problems and, if it is stopped and readable, a summary.
///
/// Set `live` if a member is writing to the log. In that case, only the records that were
/// acknowledged before the call are checked, and the caller should report a problem only if a
/// second check finds it again.
pub fn verify(
    dir: &Path,
    live: bool,
    pace: ReadThrottle<'_>,
) -> Result<(Vec<Problem>, Option<LogSummary>), CheckAborted> {
    let mut problems = Vec::new();
    let Some(marker) = marker(dir, live, &mut problems)? else { return Ok((problems, None)) };

    let mut names = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        names.extend(name.to_str().map(str::to_owned));
    }
    names.sort();
    let present: Vec<u64> = names.iter().filter_map(|name| segment_sequence(name)).collect();

    // As in a replay, any segments before a gap are no longer part of the log.
    let mut sequence = marker.sequence;
    while sequence > 0 && present.contains(&(sequence - 1)) {
        sequence -= 1;
    }

    let mut before = None;
    for sequence in sequence..=marker.sequence {
        let path = dir.join(segment_name(sequence));
        match read(&path, pace) {
            Ok(bytes) => before = follow(dir, sequence, bytes, &marker, before, &mut problems),
            Err(CheckAborted::Stopped) => return Err(CheckAborted::Stopped),
            // The running member has released this segment since the marker was read.
            Err(CheckAborted::Failed(error)) if live && error.kind() == io::ErrorKind::NotFound => {
                before = None
            }
            Err(CheckAborted::Failed(error)) => {
                problems.push(Problem::unreadable(&path, &error));
                before = None;
            }
        }
    }

    if live {
        return Ok((problems, None));
    }

    left_over(dir, &names, &marker, sequence, &mut problems);
    let files = ReadOnly { dir: dir.to_owned() };
    let result = match replay(&files, &LogOptions::default(), &marker, &names) {
        Ok(found) => Some(LogSummary {
            identity: marker.identity,
            boundary: found.boundary.index,
            end: found.end,
            term: found.hard.term.max(marker.term),
            whole: found.reached,
        }),
        Err(failed) => {
            if !problems.iter().any(|problem| problem.severity == Severity::Damage) {
                let file = failed.file.clone();
                problems.push(Problem {
                    file,
                    offset: None,
                    description: failed.why,
                    severity: Severity::Damage,
                });
            }
            None
        }
    };
    Ok((problems, result))
}

fn read(path: &Path, pace: ReadThrottle<'_>) -> Result<BytesMut, CheckAborted> {
    let file = fs::File::open(path)?;
    let len = file.metadata()?.len();
    if !pace(len) {
        return Err(CheckAborted::Stopped);
    }
    let mut bytes = BytesMut::zeroed(usize::try_from(len).unwrap_or(usize::MAX));
    file.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Returns the valid marker, and adds the problems of its four copies.
fn marker(
    dir: &Path,
    live: bool,
    problems: &mut Vec<Problem>,
) -> Result<Option<Marker>, CheckAborted> {
    let path = dir.join(MARKER);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) => {
            problems.push(Problem::unreadable(&path, &error));
            return Ok(None);
        }
    };

    let mut best: Option<Marker> = None;
    let mut damaged = Vec::new();
    for offset in [0, MARKER_COPY_OFFSET, MARKER_SLOT_BYTES, MARKER_SLOT_BYTES + MARKER_COPY_OFFSET]
    {
        let at = offset as usize;
        let copy = bytes.get(at..at + MARKER_USED_BYTES).unwrap_or_default();
        match Marker::decode(copy) {
            Ok(marker) if best.is_none_or(|best| best.counter < marker.counter) => {
                best = Some(marker)
            }
            Ok(_) => {}
            Err(BadHeader::Other(version)) => {
                problems.push(Problem::damage(
                    &path,
                    offset,
                    format!("it has format {version}, which another version of raft-kv wrote"),
                ));
                return Ok(None);
            }
            Err(BadHeader::Damaged) => damaged.push((offset, copy.iter().all(|byte| *byte == 0))),
        }
    }

    let Some(best) = best else {
        problems.push(Problem::damage(&path, 0, "none of its copies is valid"));
        return Ok(None);
    };
    if live {
        return Ok(Some(best));
    }

    for (offset, is_blank) in damaged {
        // The first marker goes into the second slot, so the first slot of a new log is still
        // blank.
        if !(is_blank && best.counter == 1 && offset < MARKER_SLOT_BYTES) {
            let description =
                "this copy of the marker is damaged or incomplete; another copy is valid";
            problems.push(Problem::spare(&path, offset, description));
        }
    }

    let unused = |at: &usize| at % MARKER_COPY_OFFSET as usize >= MARKER_USED_BYTES;
    if bytes.len() as u64 != MARKER_BYTES {
        let description =
            format!("it has {} bytes, but was written with {MARKER_BYTES}", bytes.len());
        problems.push(Problem::spare(&path, (bytes.len() as u64).min(MARKER_BYTES), description));
    } else if let Some(at) = (0..bytes.len()).filter(unused).find(|at| bytes[*at] != 0) {
        problems.push(Problem::spare(&path, at as u64, "an unused byte is not 0"));
    }
    Ok(Some(best))
}

/// Where the records of a segment end in its file, and the checksum of the last one.
#[derive(Clone, Copy)]
struct SegmentEnd {
    offset: u64,
    checksum: u32,
}

/// Follows the records of one segment to their end. `before` is the end of the previous segment, if
/// known.
fn follow(
    dir: &Path,
    sequence: u64,
    bytes: BytesMut,
    marker: &Marker,
    before: Option<SegmentEnd>,
    problems: &mut Vec<Problem>,
) -> Option<SegmentEnd> {
    let path = dir.join(segment_name(sequence));
    let header = match check_header(&path, sequence, &bytes, marker) {
        Ok(header) => header,
        Err(problem) => {
            problems.push(problem);
            return None;
        }
    };

    let is_last_segment = sequence == marker.sequence;
    let (bytes, tags) = sectors::open(bytes);
    let bytes = bytes.freeze();
    let mut at = SEGMENT_HEADER_BYTES;
    let mut last_checksum = None;
    while let Some(record) = take_record(&bytes, at, header.salt) {
        // A segment has exactly one start record, at its beginning.
        let is_first = at == SEGMENT_HEADER_BYTES;
        if is_first != (record.kind == RecordKind::Start) {
            break;
        }

        match (last_checksum, before) {
            (Some(checksum), _) if record.previous != checksum => break,
            // This segment continues a record that was not found, so the previous segment must end
            // too early.
            (None, Some(before)) if record.previous != before.checksum => {
                let file = dir.join(segment_name(sequence - 1));
                problems.push(Problem::damage(&file, before.offset, DAMAGED_OR_MISSING));
            }
            _ => {}
        }

        at += record.size();
        last_checksum = Some(record.checksum);
        // The marker guarantees only the records up to its offset.
        if is_last_segment && at as u64 >= marker.offset {
            break;
        }
    }

    let used_sectors = at.div_ceil(sectors::SECTOR_DATA_BYTES);
    for (number, tag) in tags.iter().enumerate().take(used_sectors) {
        if tag.is_none() {
            let begin = sectors::file_offset((number * sectors::SECTOR_DATA_BYTES) as u64);
            problems.push(Problem::damage(&path, begin, "the sector that begins here is damaged"));
        }
    }

    let end = sectors::file_offset(at as u64);
    let Some(checksum) = last_checksum else {
        problems.push(Problem::damage(&path, end, "the record that begins here is damaged"));
        return None;
    };
    let ends_at_marker = at as u64 == marker.offset && checksum == marker.chain;
    if is_last_segment && !ends_at_marker {
        problems.push(Problem::damage(&path, end, DAMAGED_OR_MISSING));
        return None;
    }
    Some(SegmentEnd { offset: end, checksum })
}

/// Returns the header of a segment, if it matches the file and the log.
fn check_header(
    path: &Path,
    sequence: u64,
    bytes: &[u8],
    marker: &Marker,
) -> Result<SegmentHeader, Problem> {
    let Ok(header) = SegmentHeader::decode(bytes) else {
        return Err(Problem::damage(path, 0, "the header is damaged"));
    };
    if header.identity != marker.identity || header.sequence != sequence {
        return Err(Problem::damage(path, 0, "the header belongs to another segment"));
    }

    let length = bytes.len() as u64;
    if header.length != length {
        let description = format!("it has {length} bytes, but its header says {}", header.length);
        return Err(Problem::damage(path, header.length.min(length), description));
    }
    Ok(header)
}

/// Reports files that are not needed.
fn left_over(
    dir: &Path,
    names: &[String],
    marker: &Marker,
    oldest: u64,
    problems: &mut Vec<Problem>,
) {
    for name in names {
        let needed = match segment_sequence(name) {
            // The next segment is made ready in advance.
            Some(sequence) => (oldest..=marker.sequence + 1).contains(&sequence),
            None => name == MARKER || name.starts_with("spare-"),
        };
        if !needed {
            problems.push(Problem::note(&dir.join(name), "left over; it is not read"));
        }
    }
}

/// A read-only directory, which guarantees that a check cannot modify the log.
struct ReadOnly {
    dir: PathBuf,
}

struct ReadFile(fs::File);

fn refused<T>() -> io::Result<T> {
    Err(io::Error::new(io::ErrorKind::PermissionDenied, "the directory is open for reading only"))
}

impl Files for ReadOnly {
    type File = ReadFile;

    fn list(&self) -> io::Result<Vec<String>> {
        refused()
    }

    fn open(&self, name: &str) -> io::Result<ReadFile> {
        fs::File::open(self.dir.join(name)).map(ReadFile)
    }

    fn create(&self, _: &str, _: u64) -> io::Result<ReadFile> {
        refused()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        refused()
    }

    fn sync_dir(&self) -> io::Result<()> {
        refused()
    }

    fn describe(&self) -> String {
        self.dir.display().to_string()
    }
}

impl File for ReadFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_at(&self, _: u64, _: &[u8]) -> io::Result<()> {
        refused()
    }

    fn sync(&self) -> io::Result<()> {
        refused()
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{ClusterId, Entry, EntryKind, HardState, NodeId, SnapshotMeta};

    use super::super::segments::segment_name;
    use super::super::{OpenedLog, RaftLog};
    use super::*;
    use crate::files::DirFiles;
    use crate::raft::LogView;

    const OPTIONS: LogOptions =
        LogOptions { segment_bytes: 4096, spare_segments: 2, cache_bytes: 1 << 20 };
    const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId(7), node: NodeId(9) };

    fn begin() -> SnapshotMeta {
        SnapshotMeta { index: 1, term: 1, ..SnapshotMeta::default() }
    }

    /// A closed log with several segments, which was opened twice.
    fn log() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let files = || DirFiles::open(dir.path().join("log")).unwrap();
        let hard = HardState { term: 1, vote: NodeId(0), commit: 1 };
        let (mut log, mut writer) =
            RaftLog::create(files(), OPTIONS, IDENTITY, begin(), hard).unwrap();
        for number in 1..=6 {
            let data = vec![number as u8; 900].into();
            let kind = EntryKind::Normal;
            let entry =
                Entry { index: 1 + number, term: 1, kind, data, context: bytes::Bytes::new() };
            let write = log.stage(number, None, &[entry]);
            writer.write(write).unwrap();
        }
        drop((log, writer));
        let again = RaftLog::open(files(), OPTIONS, IDENTITY, Some(begin())).unwrap();
        assert!(matches!(again, OpenedLog::Ready { restarted: false, .. }));
        dir
    }

    fn look(dir: &Path, live: bool) -> Vec<Problem> {
        verify(&dir.join("log"), live, &mut |_| true).unwrap().0
    }

    fn bytes_of(path: &Path) -> Vec<u8> {
        fs::read(path).unwrap()
    }

    #[test]
    fn an_undamaged_log_has_no_problems() {
        let dir = log();
        assert_eq!(look(dir.path(), false), []);
        assert_eq!(look(dir.path(), true), []);
        let (_, found) = verify(&dir.path().join("log"), false, &mut |_| true).unwrap();
        let result = found.unwrap();
        assert_eq!(result.boundary, 1);
        assert_eq!(result.end.index, 7);
        assert!(result.whole);
        assert_eq!(result.identity, IDENTITY);
    }

    /// Changes each acknowledged byte in the segments, and expects the damage to be found at its
    /// offset.
    #[test]
    fn damage_to_every_acknowledged_byte_is_found() {
        let dir = log();
        let log_dir = dir.path().join("log");
        let marker = marker(&log_dir, true, &mut Vec::new()).unwrap().unwrap();
        assert!(marker.sequence > 1, "several segments");

        let mut changed = 0;
        for sequence in 1..=marker.sequence {
            let path = log_dir.join(segment_name(sequence));
            let original = bytes_of(&path);
            let salt = SegmentHeader::decode(&original).unwrap().salt;
            let records = sectors::open(BytesMut::from(&original[..])).0.freeze();
            let mut end = SEGMENT_HEADER_BYTES;
            while let Some(record) = take_record(&records, end, salt) {
                end += record.size();
            }

            for at in 0..sectors::file_length(end as u64) as usize {
                let mut bytes = original.clone();
                bytes[at] ^= 1 << (at % 8);
                fs::write(&path, bytes).unwrap();
                // The check of a closed log reads it twice, so it runs only for every seventh byte.
                let looks: &[bool] = if at % 7 == 0 { &[false, true] } else { &[true] };
                for live in looks.iter().copied() {
                    let result = look(dir.path(), live);
                    let damage = result.iter().find(|problem| problem.severity == Severity::Damage);
                    let damage = damage
                        .unwrap_or_else(|| panic!("segment {sequence} byte {at}: {result:?}"));
                    assert_eq!(damage.file, path.display().to_string(), "byte {at}: {damage}");
                    let offset = damage.offset.unwrap() as usize;
                    assert!(offset <= at && at - offset < 1000, "byte {at}: {damage}");
                }
                changed += 1;
            }
            fs::write(&path, original).unwrap();
        }

        assert!(changed > 5000, "{changed}");
    }

    #[test]
    fn every_copy_of_the_marker_is_checked() {
        let dir = log();
        let path = dir.path().join("log").join(MARKER);
        let original = bytes_of(&path);
        for at in 0..original.len() {
            let mut bytes = original.clone();
            bytes[at] ^= 1 << (at % 8);
            fs::write(&path, bytes).unwrap();
            let result = look(dir.path(), false);
            assert!(
                matches!(&result[..], [one] if one.severity == Severity::Spare),
                "byte {at}: {result:?}"
            );
            assert_eq!(look(dir.path(), true), [], "three copies are enough for a running member");
        }
        fs::write(&path, vec![0; original.len()]).unwrap();
        assert_eq!(look(dir.path(), false)[0].severity, Severity::Damage);
        fs::remove_file(&path).unwrap();
        assert_eq!(look(dir.path(), false)[0].description, "it is missing");
    }

    #[test]
    fn missing_and_truncated_segments_are_reported() {
        let dir = log();
        let path = dir.path().join("log").join(segment_name(2));
        let original = bytes_of(&path);
        fs::write(&path, &original[..original.len() - 1]).unwrap();
        assert!(look(dir.path(), false)[0].description.contains("its header says 4096"));
        fs::remove_file(&path).unwrap();
        let found = look(dir.path(), false);
        assert!(found.iter().any(|problem| problem.severity == Severity::Damage), "{found:?}");
        fs::write(&path, &original).unwrap();
        fs::write(path.with_file_name("something"), b"").unwrap();
        let result = look(dir.path(), false);
        assert!(matches!(&result[..], [one] if one.severity == Severity::Note), "{result:?}");
    }
}
