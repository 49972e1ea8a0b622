//! A Raft log with correct checksums and arbitrary records, as another program or a bug might have
//! written it. It must open or be rejected, without a panic.

use arbitrary::{Result, Unstructured};
use bytes::{Bytes, BytesMut};
use raft_kv_consensus::files::Files;
use raft_kv_consensus::files::sim_disk::SimDisk;
use raft_kv_consensus::log::{LogIdentity, LogOptions, OpenedLog, RaftLog};
use raft_kv_consensus::raft::LogView;
use raft_kv_sim::stream;
use raft_kv_types::codec::Wire;
use raft_kv_types::{ClusterId, ConfState, HardState, NodeId, SnapshotMeta};

use crate::choices::some_bytes;
use crate::log_files::read;

const IDENTITY: LogIdentity = LogIdentity { cluster: ClusterId(7), node: NodeId(1) };
const LOG_OPTIONS: LogOptions =
    LogOptions { segment_bytes: 4096, spare_segments: 0, cache_bytes: 200 };

/// `docs/src/internals/disk-format.md` describes the format.
const SECTOR: usize = 512;
const SECTOR_DATA: usize = 504;
const SEGMENT_HEADER: usize = 64;
const SALT_AT: usize = 40;
const RECORD_HEADER: usize = 32;
const MARKER_LEN: usize = 112;
const MARKER_COPIES: [u64; 4] = [0, 2048, 4096, 6144];
/// Offsets in a marker: the checksum of the chain, and the last three numbers.
const CHAIN_AT: usize = 12;
const OFFSET_AT: usize = 80;

/// The record kinds, including one that does not exist.
const KINDS: std::ops::RangeInclusive<u8> = 1..=7;
const START: u8 = 1;

/// A number that a log of a few entries may contain, or any other.
fn number(u: &mut Unstructured) -> Result<u64> {
    match u.int_in_range(0..=15)? {
        0 => u.arbitrary(),
        1 => Ok(u64::MAX),
        small => Ok(small - 2),
    }
}

fn meta(u: &mut Unstructured) -> Result<SnapshotMeta> {
    let conf = ConfState { voters: vec![NodeId(1)], ..ConfState::default() };
    Ok(SnapshotMeta { index: number(u)?, term: number(u)?, conf })
}

fn hard(u: &mut Unstructured) -> Result<HardState> {
    Ok(HardState { term: number(u)?, vote: NodeId(number(u)?), commit: number(u)? })
}

/// A payload that usually fits the kind.
fn payload(u: &mut Unstructured, kind: u8) -> Result<Bytes> {
    if u.ratio(1, 8)? {
        return Ok(Bytes::copy_from_slice(some_bytes(u, 40)?));
    }
    Ok(match kind {
        START => {
            let mut out = BytesMut::new();
            hard(u)?.encode(&mut out);
            meta(u)?.encode(&mut out);
            (number(u)?, number(u)?).encode(&mut out);
            out.freeze()
        }
        2 => Bytes::from_static(b"\0\0\0\0\0data"),
        3 => hard(u)?.to_bytes(),
        4 => meta(u)?.to_bytes(),
        5 => (hard(u)?, meta(u)?).to_bytes(),
        _ => number(u)?.to_bytes(),
    })
}

/// Appends a record with correct checksums and returns its own checksum.
fn put(
    out: &mut Vec<u8>,
    salt: &[u8],
    previous: u32,
    kind: u8,
    place: (u64, u64),
    payload: &[u8],
) -> u32 {
    let at = out.len();
    out.extend([0; 4]);
    out.extend(previous.to_le_bytes());
    out.extend((payload.len() as u32).to_le_bytes());
    out.extend([kind, 0, 0, 0]);
    out.extend(place.0.to_le_bytes());
    out.extend(place.1.to_le_bytes());
    assert_eq!(out.len() - at, RECORD_HEADER);
    out.extend(payload);
    out.resize(out.len().next_multiple_of(8), 0);

    let sum = crc32c::crc32c_append(crc32c::crc32c(salt), &out[at + 4..]);
    out[at..at + 4].copy_from_slice(&sum.to_le_bytes());
    sum
}

/// Fills the only segment of a log with records, and makes the marker acknowledge some of them.
fn forge(u: &mut Unstructured, disk: &SimDisk) -> Result<()> {
    let names = disk.list().expect("the disk is healthy");
    let segment =
        names.iter().find(|name| name.starts_with("segment")).expect("a log has a segment");
    let front = read(disk, segment, 0, SECTOR);
    let salt = front[SALT_AT..SALT_AT + 8].to_vec();

    let (mut records, mut chain, mut acknowledged) = (Vec::new(), 0, (SEGMENT_HEADER, 0));
    while records.len() < 2500 && !u.is_empty() {
        let kind =
            if records.is_empty() && u.ratio(15, 16)? { START } else { u.int_in_range(KINDS)? };
        let position = (number(u)?, number(u)?);
        let previous = if u.ratio(1, 32)? { u.arbitrary()? } else { chain };
        chain = put(&mut records, &salt, previous, kind, position, &payload(u, kind)?);
        if u.arbitrary()? {
            acknowledged = (SEGMENT_HEADER + records.len(), chain);
        }
    }

    // Write the records in sectors, each with its own checksum.
    let mut log = front[..SEGMENT_HEADER].to_vec();
    log.extend(records);
    log.resize(LOG_OPTIONS.segment_bytes as usize / SECTOR * SECTOR_DATA, 0);
    for (number, part) in log.chunks(SECTOR_DATA).enumerate() {
        let mut sector = part.to_vec();
        sector.extend(&front[SECTOR_DATA..SECTOR_DATA + 4]);
        let sum = crc32c::crc32c_append(crc32c::crc32c(&(number as u64).to_le_bytes()), &sector);
        sector.extend(sum.to_le_bytes());
        disk.plant(segment, (number * SECTOR) as u64, &sector);
    }

    // Point every copy of the marker at the last acknowledged record.
    let mut marker = read(disk, "marker", 0, MARKER_COPIES[3] as usize + MARKER_LEN);
    for at in MARKER_COPIES.map(|at| at as usize) {
        let copy = &mut marker[at..at + MARKER_LEN];
        copy[CHAIN_AT..CHAIN_AT + 4].copy_from_slice(&acknowledged.1.to_le_bytes());
        copy[OFFSET_AT..OFFSET_AT + 8].copy_from_slice(&(acknowledged.0 as u64).to_le_bytes());
        let sum = crc32c::crc32c(&copy[..MARKER_LEN - 4]);
        copy[MARKER_LEN - 4..].copy_from_slice(&sum.to_le_bytes());
    }
    disk.plant("marker", 0, &marker);
    Ok(())
}

/// The fuzz target.
pub fn log_records(bytes: &[u8]) {
    let u = &mut Unstructured::new(bytes);
    let disk = SimDisk::new(stream(1, "disk"));
    let conf = ConfState { voters: vec![NodeId(1)], ..ConfState::default() };
    let boundary = SnapshotMeta { index: 1, term: 1, conf };

    let created = RaftLog::create(
        disk.clone(),
        LOG_OPTIONS,
        IDENTITY,
        boundary.clone(),
        HardState::default(),
    );
    created.expect("the disk is healthy");
    let disk = disk.restart();

    // The index of the state may not fit the log.
    let Ok(index) = u.int_in_range(0..=20) else { return };
    let state = SnapshotMeta { index, ..boundary };
    if forge(u, &disk).is_err() {
        return;
    }

    let _ = RaftLog::inspect(disk.clone(), LOG_OPTIONS, IDENTITY, &state);
    let Ok(OpenedLog::Ready { log, .. }) = RaftLog::open(disk, LOG_OPTIONS, IDENTITY, Some(state))
    else {
        return;
    };

    let mut from = log.first_index();
    while from <= log.last_index() {
        let Ok(entries) = log.entries(from, log.last_index() + 1, 100) else { return };
        assert!(!entries.is_empty(), "at least one entry is returned");
        from += entries.len() as u64;
    }
}
