//! Damage to the files of the Raft log: flipped bits, misplaced writes, and missing or old files.
//! The log must open with everything that was acknowledged, or return a typed error. It must never
//! open with less or with different content.

use arbitrary::{Result, Unstructured};
use bytes::Bytes;
use raft_kv_consensus::files::sim_disk::{DiskImage, SECTOR_BYTES, SimDisk};
use raft_kv_consensus::files::{File, Files};
use raft_kv_consensus::log::{LogIdentity, LogOptions, LogWriter, OpenedLog, RaftLog};
use raft_kv_consensus::raft::LogView;
use raft_kv_sim::stream;
use raft_kv_types::{
    ClusterId, ConfState, Entry, EntryKind, HardState, Index, NodeId, SnapshotMeta, Term,
};

use crate::choices::repeat;

const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId(7), node: NodeId(1) };
const LOG_OPTIONS: LogOptions =
    LogOptions { segment_bytes: 4096, spare_segments: 1, cache_bytes: 600 };
/// Maximum number of writes.
const MAX_WRITES: usize = 30;
const MARKER: &str = "marker";

/// The content of a log, except for the commit index, which may be older.
#[derive(Clone, PartialEq, Debug)]
struct LogContent {
    promised: (Term, NodeId),
    boundary: SnapshotMeta,
    entries: Vec<Entry>,
}

impl LogContent {
    /// Returns `None` if entries cannot be read. Entries are verified again when they are read.
    fn of(log: &RaftLog<SimDisk>) -> Option<Self> {
        let (hard, boundary) = log.start();
        let (mut entries, end) = (Vec::new(), log.last_index() + 1);
        while boundary.index + 1 + (entries.len() as Index) < end {
            entries
                .extend(log.entries(boundary.index + 1 + entries.len() as Index, end, 700).ok()?);
        }
        Some(Self { promised: (hard.term, hard.vote), boundary, entries })
    }
}

struct TestLog {
    disk: SimDisk,
    log: RaftLog<SimDisk>,
    writer: LogWriter<SimDisk>,
    number: u64,
    hard: HardState,
    /// The position of the flushed state.
    state: SnapshotMeta,
    /// An earlier image of the disk.
    old: Option<DiskImage>,
}

impl TestLog {
    fn new() -> Self {
        let disk = SimDisk::new(stream(1, "disk"));
        let conf = ConfState { voters: vec![NodeId(1)], ..ConfState::default() };
        let state = SnapshotMeta { index: 1, term: 1, conf };
        let hard = HardState { term: 1, vote: NodeId(1), commit: 1 };
        let created = RaftLog::create(disk.clone(), LOG_OPTIONS, IDENTITY, state.clone(), hard);
        let (log, writer) = created.expect("the disk is healthy");
        Self { disk, log, writer, number: 0, hard, state, old: None }
    }

    fn meta(&self, index: Index) -> SnapshotMeta {
        let term =
            self.log.term(index).expect("the disk is healthy").expect("the entry is in the log");
        SnapshotMeta { index, term, conf: self.state.conf.clone() }
    }

    fn reopen(&mut self) {
        self.disk = self.disk.restart();
        let opened =
            RaftLog::open(self.disk.clone(), LOG_OPTIONS, IDENTITY, Some(self.state.clone()));
        let Ok(OpenedLog::Ready { log, writer, restarted: false }) = opened else {
            panic!("{opened:?}")
        };
        self.log = log;
        self.writer = writer;
        self.number = 0;
    }

    fn write(&mut self, u: &mut Unstructured) -> Result<()> {
        self.number += 1;
        let (number, last) = (self.number, self.log.last_index());

        let write = match u.int_in_range(0..=11)? {
            0..=5 => {
                let replace = u.ratio(1, 4)?;
                let from = if replace {
                    u.int_in_range(self.state.index + 1..=last + 1)?
                } else {
                    last + 1
                };
                self.hard.term += u64::from(replace);
                let hard = replace.then_some(self.hard);
                let mut entries = Vec::new();
                for index in from..=from + u.int_in_range(0..=3)? {
                    let data = vec![index as u8; u.int_in_range(0..=900)?].into();
                    let (term, kind, context) = (self.hard.term, EntryKind::Normal, Bytes::new());
                    entries.push(Entry { index, term, kind, data, context });
                }
                self.log.stage(number, hard, &entries)
            }
            6 | 7 => {
                self.hard.term += 1;
                self.hard.vote = NodeId(u.int_in_range(1..=3)?);
                self.log.stage(number, Some(self.hard), &[])
            }
            8 | 9 => {
                self.state = self.meta(u.int_in_range(self.state.index..=last)?);
                self.log.stage_truncate(number, &self.state)
            }
            10 => {
                self.hard.commit = last + 5;
                self.state =
                    SnapshotMeta { index: last + 5, term: self.hard.term, ..self.state.clone() };
                self.log.stage_snapshot(number, self.hard, &self.state)
            }
            _ => {
                self.reopen();
                if u.arbitrary()? {
                    self.old = Some(self.disk.image());
                }
                return Ok(());
            }
        };

        self.writer.write(write).expect("the disk is healthy");
        Ok(())
    }
}

/// Up to `len` bytes of a file.
pub fn read(disk: &SimDisk, name: &str, at: u64, len: usize) -> Vec<u8> {
    let file = disk.open(name).expect("the file exists");
    let len = len.min((file.len().expect("the file has a length") - at) as usize);
    let mut bytes = vec![0; len];
    file.read_at(at, &mut bytes).expect("the disk is healthy");
    bytes
}

/// Damages one file.
///
/// The log relies on its marker to detect damage to the other files, so the marker is damaged at
/// most once, which affects one of its four copies. `marker` says whether that is still allowed.
///
/// If the marker does not cover everything that was acknowledged, `marked` is false. The log then
/// cannot detect missing or old files, so only bytes are damaged.
fn damage(
    u: &mut Unstructured,
    disk: SimDisk,
    old: Option<&DiskImage>,
    marked: bool,
    marker: &mut bool,
) -> Result<SimDisk> {
    let mut names = disk.list().expect("the disk is healthy");
    names.retain(|name| *marker || name != MARKER);
    names.sort();
    let name = u.choose(&names)?.clone();
    *marker &= name != MARKER;

    let len = disk.open(&name).and_then(|file| file.len()).expect("the file exists");
    let at = u.int_in_range(0..=len - 1)?;
    match u.int_in_range(0..=if marked { 5 } else { 2 })? {
        0 | 1 => disk.flip_at(&name, at * 8 + u.int_in_range(0..=7)?),
        2 => {
            let zeros = vec![0; SECTOR_BYTES.min((len - at) as usize)];
            disk.plant(&name, at, &zeros);
        }
        3 | 4 => {
            let from = u.choose(&names)?;
            let mut bytes =
                read(&disk, from, u.int_in_range(0..=7)? * SECTOR_BYTES as u64, SECTOR_BYTES);
            let at = at / SECTOR_BYTES as u64 * SECTOR_BYTES as u64;
            bytes.truncate((len - at) as usize);
            disk.plant(&name, at, &bytes);
        }
        _ if name == MARKER => {}
        _ => {
            let nothing = SimDisk::new(stream(1, "nothing")).image();
            let old = old.filter(|_| u.ratio(1, 2).unwrap_or(false)).unwrap_or(&nothing);
            return Ok(disk.restore_files(old, |other| other == name));
        }
    }
    Ok(disk)
}

/// The fuzz target.
pub fn log_files(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let mut test_log = TestLog::new();
    let writes = u.int_in_range(1..=MAX_WRITES).unwrap_or(1);
    repeat(u, writes, |u| test_log.write(u));

    let marked = u.arbitrary().unwrap_or(true);
    if marked {
        test_log.writer.mark().expect("the disk is healthy");
    }

    let TestLog { disk, log, state, old, .. } = test_log;
    let before = LogContent::of(&log).expect("the disk is healthy");
    let (mut disk, mut marker) = (disk.restart(), true);
    for _ in 0..u.int_in_range(0..=3).unwrap_or(0) {
        match damage(u, disk.clone(), old.as_ref(), marked, &mut marker) {
            Ok(damaged) => disk = damaged,
            Err(_) => break,
        }
    }

    let inspected = RaftLog::inspect(disk.clone(), LOG_OPTIONS, IDENTITY, &state);
    match RaftLog::open(disk, LOG_OPTIONS, IDENTITY, Some(state.clone())) {
        Ok(OpenedLog::Ready { log, restarted, .. }) => {
            assert!(
                inspected.is_ok_and(|inspected| !inspected.incomplete),
                "`inspect` and `open` agree"
            );
            assert!(!restarted, "the state is never ahead");
            let Some(after) = LogContent::of(&log) else { return };
            assert_eq!(after, before);
        }
        Ok(OpenedLog::Incomplete { marker, end }) => {
            assert!(end <= marker, "{end:?} is ahead of {marker:?}");
            assert!(
                inspected.is_ok_and(|inspected| inspected.incomplete),
                "`inspect` and `open` agree"
            );
        }
        Err(failed) => assert!(!failed.why.is_empty() && inspected.is_err(), "{failed}"),
    }
}
