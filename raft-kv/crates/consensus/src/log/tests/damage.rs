//! Damage to synced data is rejected, or changes nothing.

use super::super::format::{SEGMENT_HEADER_BYTES, SegmentHeader, take_record};
use super::super::*;
use super::model::*;
use crate::files::sim_disk::SimDisk;
use crate::files::{File, Files};

/// A small log in two segments with one spare, truncated once.
fn small() -> (SimDisk, LogModel, raft_kv_types::SnapshotMeta) {
    small_with(Vec::new())
}

fn small_with(more: Vec<Op>) -> (SimDisk, LogModel, raft_kv_types::SnapshotMeta) {
    let mut runner = Runner::new(disk(3)).expect("a healthy disk");
    use Op::*;
    runner.run_all([
        Append(vec![900, 900]),
        Vote(1),
        Write(1),
        Append(vec![900, 900, 900]),
        Write(1),
    ]);
    runner.run_all([Commit(3), Truncate(2), Vote(2), Vote(3), Write(1)]);
    runner.run_all(more);
    (runner.disk.restart(), runner.model.clone(), runner.state.clone())
}

// Opens and reads the log. Returns `None` if it is rejected.
fn read(disk: &SimDisk, state: &raft_kv_types::SnapshotMeta) -> Option<LogModel> {
    let opened = RaftLog::open(disk.clone(), OPTIONS, IDENTITY, Some(state.clone()));
    match opened {
        Ok(OpenedLog::Ready { log, .. }) => Some(read_model(&log)),
        Ok(OpenedLog::Incomplete { .. }) | Err(_) => None,
    }
}

#[test]
fn every_flipped_bit_is_rejected_or_harmless() {
    let (disk, model, state) = small();
    let image = disk.image();
    let (mut refused, mut harmless) = (0, 0);
    let len = |name: &String| disk.open(name).expect("opens").len().expect("has a length");
    let files: Vec<_> =
        disk.list().expect("lists").into_iter().map(|name| (len(&name), name)).collect();

    for (len, name) in files {
        for bit in 0..len * 8 {
            // In a zero or spare byte, one bit stands for the other seven.
            if bit % 8 != (bit / 8) % 8 && (name.starts_with("spare") || bit / 8 > 3200) {
                continue;
            }
            let disk = disk.restore(&image);
            disk.flip_at(&name, bit);
            match read(&disk, &state) {
                None => refused += 1,
                Some(seen) => {
                    assert_eq!(seen.entries, model.entries.clone(), "{name} bit {bit}");
                    assert_eq!(seen.boundary, model.boundary.clone(), "{name} bit {bit}");
                    assert_eq!(seen.hard.term, model.hard.term, "{name} bit {bit}");
                    assert_eq!(seen.hard.vote, model.hard.vote, "{name} bit {bit}");
                    harmless += 1;
                }
            }
        }
    }

    assert!(refused > 10_000 && harmless > 1000, "rejected {refused}, harmless {harmless}");
}

#[test]
fn damage_before_the_marker_is_reported_with_file_and_offset() {
    let (disk, _, state) = small();
    let name = disk
        .list()
        .expect("lists")
        .into_iter()
        .find(|name| name.starts_with("segment"))
        .expect("one");
    disk.flip_at(&name, 8 * 100);
    let failed = RaftLog::open(disk, OPTIONS, IDENTITY, Some(state)).expect_err("damaged");
    assert!(failed.file.ends_with(&name) && failed.why.contains("offset 64"), "{failed}");
}

#[test]
fn a_missing_file_is_rejected_or_harmless() {
    let (disk, model, state) = small();
    let image = disk.image();
    let empty = super::model::disk(9).image();
    for gone in disk.list().expect("lists") {
        let disk = disk.restore(&image).restore_files(&empty, |name| name == gone);
        let actual = read(&disk, &state);
        assert_eq!(actual.is_none(), !gone.starts_with("spare"), "{gone}: {actual:?}");
        assert!(actual.is_none_or(|actual| actual.entries == model.entries));
    }
}

#[test]
fn entries_are_checked_when_they_are_read_back() {
    let (disk, model, state) = small();
    let Ok(OpenedLog::Ready { log, .. }) =
        RaftLog::open(disk.clone(), OPTIONS, IDENTITY, Some(state))
    else {
        panic!("a healthy log");
    };
    use crate::raft::LogView;
    let first = &model.entries[0];
    log.entries(first.index, first.index + 1, 0).expect("reads");
    for name in disk.list().expect("lists").iter().filter(|name| name.starts_with("segment")) {
        let len = disk.open(name).expect("opens").len().expect("has a length");
        for byte in (SEGMENT_HEADER_BYTES as u64..len).step_by(64) {
            disk.flip_at(name, byte * 8);
        }
    }
    let failed = log.entries(first.index, first.index + 1, 0).expect_err("damaged");
    assert!(failed.why.contains("damaged"), "{failed}");
}

// The records of the last segment as (position, size).
fn records(disk: &SimDisk, name: &str) -> Vec<(u64, usize)> {
    let file = disk.open(name).expect("opens");
    let mut bytes = vec![0; file.len().expect("has a length") as usize];
    file.read_at(0, &mut bytes).expect("reads");
    let salt = SegmentHeader::decode(&bytes).expect("a header").salt;
    let bytes = sectors::open(bytes::BytesMut::from(&bytes[..])).0.freeze();
    let mut at = SEGMENT_HEADER_BYTES;
    let mut found = Vec::new();
    while let Some(record) = take_record(&bytes, at, salt) {
        found.push((at as u64, record.size()));
        at += record.size();
    }
    found
}

// Two votes of the same size come before the last record. Copies the first over the second.
fn swapped() -> bool {
    let (disk, model, state) = small_with(vec![Op::Append(vec![900]), Op::Write(1)]);
    let name = disk
        .list()
        .expect("lists")
        .into_iter()
        .rfind(|name| name.starts_with("segment"))
        .expect("one");

    let [.., (first, size), (second, other), _] = records(&disk, &name)[..] else {
        panic!("two votes")
    };
    assert_eq!(size, other);
    let bytes = sectors::read(&disk.open(&name).expect("opens"), first, size).expect("reads");
    disk.plant(&name, sectors::file_offset(second), &bytes);

    match read(&disk, &state) {
        None => false,
        Some(seen) => {
            assert_eq!(seen.entries, model.entries);
            true
        }
    }
}

#[test]
fn a_record_in_the_place_of_another_is_rejected() {
    assert!(!swapped());
}

/// Found by the fuzz target `log_records`: counting on from there ended the process.
#[test]
fn a_log_with_an_impossible_start_is_rejected() {
    let disk = super::model::disk(3);
    let index = 2 * crate::limits::MAX_RAFT_NUMBER + 1;
    let boundary = raft_kv_types::SnapshotMeta { index, term: 1, ..Default::default() };
    let hard = raft_kv_types::HardState { term: 1, ..Default::default() };
    RaftLog::create(disk.clone(), OPTIONS, IDENTITY, boundary.clone(), hard)
        .expect("a healthy disk");
    let failed =
        RaftLog::open(disk.restart(), OPTIONS, IDENTITY, Some(boundary)).expect_err("rejected");
    assert!(failed.why.contains("impossibly high"), "{failed}");
}
