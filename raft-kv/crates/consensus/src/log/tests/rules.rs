//! Opening according to the table in `open.rs`, failing disks, and the limits for memory and disk
//! space.

use raft_kv_types::*;

use super::super::*;
use super::model::*;
use crate::files::File;
use crate::files::sim_disk::SimDisk;
use crate::raft::{DurabilityProof, LogView};

fn entry(index: Index, term: Term, size: usize) -> Entry {
    entry_with(index, term, vec![index as u8; size])
}

/// A log that begins after entry 1, with this vote.
fn create(seed: u64, term: Term, vote: NodeId) -> (SimDisk, RaftLog<SimDisk>, LogWriter<SimDisk>) {
    let (disk, hard) = (disk(seed), HardState { term, vote, commit: 1 });
    let (log, writer) =
        RaftLog::create(disk.clone(), OPTIONS, IDENTITY, boundary(1, 1), hard).expect("makes");
    (disk, log, writer)
}

/// A log with entries 2..=6 of term 2, and a vote in term 3.
fn healthy(seed: u64) -> SimDisk {
    let (disk, mut log, mut writer) = create(seed, 1, NodeId(0));
    let entries: Vec<_> = (2..=6).map(|index| entry(index, 2, 50)).collect();
    let write = log.stage(1, Some(HardState { term: 2, vote: NodeId(5), commit: 1 }), &entries);
    writer.write(write).expect("writes");
    let write = log.stage(2, Some(HardState { term: 3, vote: NodeId(7), commit: 4 }), &[]);
    writer.write(write).expect("writes");
    disk.restart()
}

fn open(
    disk: &SimDisk,
    state: Option<SnapshotMeta>,
) -> Result<OpenedLog<SimDisk>, raft_kv_types::error::StorageFailure> {
    RaftLog::open(disk.restart(), OPTIONS, IDENTITY, state)
}

#[derive(Debug, PartialEq)]
enum Answer {
    /// The boundary, the last index, and whether the log was restarted.
    Ready(Index, Index, bool),
    Incomplete,
    Damaged(&'static str),
}

#[track_caller]
fn check(disk: &SimDisk, state: Option<SnapshotMeta>, expect: Answer) {
    match (open(disk, state), expect) {
        (Ok(OpenedLog::Ready { log, restarted, .. }), Answer::Ready(first, last, again)) => {
            assert_eq!(log.first_index() - 1, first);
            assert_eq!(log.last_index(), last);
            assert_eq!(restarted, again);
            let (hard, _) = log.start();
            assert_eq!(hard.term, 3, "the vote is never lost");
            assert_eq!(hard.vote, NodeId(7), "the vote is never lost");
        }
        (Ok(OpenedLog::Incomplete { .. }), Answer::Incomplete) => {}
        (Err(failed), Answer::Damaged(why)) => assert!(failed.why.contains(why), "{failed}"),
        (other, expect) => panic!("{other:?} instead of {expect:?}"),
    }
}

#[test]
fn opening_follows_the_table() {
    check(&healthy(1), Some(boundary(1, 1)), Answer::Ready(1, 6, false));
    check(&healthy(1), Some(boundary(6, 2)), Answer::Ready(1, 6, false));
    check(&healthy(1), None, Answer::Damaged("in between are missing"));
    check(&healthy(1), Some(boundary(7, 2)), Answer::Ready(7, 7, true));
    check(&healthy(1), Some(boundary(4, 3)), Answer::Ready(4, 4, true));
    check(&healthy(1), Some(boundary(4, 1)), Answer::Damaged("knew it to be committed"));
    // Found by the fuzz target `consensus`. A leader replaced entry 5 with an older one, and other
    // members committed that. It was applied and flushed, and a crash came before this log had it.
    check(&healthy(1), Some(boundary(5, 1)), Answer::Ready(5, 5, true));
    let disk = healthy(1);
    check(&disk, Some(boundary(9, 3)), Answer::Ready(9, 9, true));
    check(&disk, Some(boundary(9, 3)), Answer::Ready(9, 9, false));
    check(&disk, Some(boundary(6, 2)), Answer::Damaged("in between are missing"));
}

/// A log whose last segment was replaced with an earlier version of it.
fn incomplete_log() -> SimDisk {
    let (disk, mut log, mut writer) = create(1, 1, NodeId(0));
    let image = disk.image();
    let entries: Vec<_> = (2..=6).map(|index| entry(index, 3, 50)).collect();
    let write = log.stage(1, Some(HardState { term: 3, vote: NodeId(7), commit: 1 }), &entries);
    writer.write(write).expect("writes");
    writer.mark().expect("writes");
    disk.restore_files(&image, |name| name.starts_with("segment"))
}

#[test]
fn a_log_that_ends_before_its_marker_is_incomplete() {
    check(&incomplete_log(), Some(boundary(1, 1)), Answer::Incomplete);
    // More may have been acknowledged since the marker was written.
    check(&incomplete_log(), Some(boundary(9, 3)), Answer::Incomplete);
    let disk = incomplete_log();
    match open(&disk, Some(boundary(1, 1))).expect("opens") {
        OpenedLog::Incomplete { marker, end } => {
            assert_eq!(marker, LogPosition { term: 3, index: 6 });
            assert_eq!(end, LogPosition { term: 1, index: 1 });
        }
        OpenedLog::Ready { .. } => panic!("must not"),
    }
}

/// Found by the fuzz target `log_files`: the operator was told that the log ends with the entry
/// that it should end with.
#[test]
fn a_log_that_lost_only_a_vote_is_reported_as_such() {
    let (disk, mut log, mut writer) = create(1, 1, NodeId(0));
    let image = disk.image();
    let write = log.stage(1, Some(HardState { term: 3, vote: NodeId(7), commit: 1 }), &[]);
    writer.write(write).expect("writes");
    writer.mark().expect("writes");
    let disk = disk.restore_files(&image, |name| name.starts_with("segment"));
    match open(&disk, Some(boundary(1, 1))).expect("opens") {
        OpenedLog::Incomplete { marker, end } => {
            assert_eq!(marker, end);
            assert!(
                super::super::describe_loss(marker, end)
                    .contains("entry 1 of term 1, but an acknowledged vote")
            );
        }
        OpenedLog::Ready { .. } => panic!("it may vote again in term 3"),
    }
}

/// Found by the simulator with seed 1004. The newest slot of the marker was damaged together with
/// the log's last record. The older slot counted, and an acknowledged entry was lost silently.
#[test]
fn a_damaged_marker_does_not_hide_a_lost_end() {
    for slot in [0, 4096] {
        let disk = incomplete_log();
        disk.flip_at("marker", (slot + 40) * 8);
        check(&disk, Some(boundary(1, 1)), Answer::Incomplete);
    }
}

#[test]
fn a_log_without_segments_is_incomplete_and_one_without_marker_damaged() {
    let disk = healthy(1);
    let empty = super::model::disk(2).image();
    let gone = disk.restore_files(&empty, |name| name.starts_with("segment"));
    check(&gone, Some(boundary(1, 1)), Answer::Incomplete);
    let disk = healthy(1);
    let gone = disk.restore_files(&empty, |name| name == "marker");
    assert_eq!(RaftLog::find(&gone), Ok(None));
    check(&gone, Some(boundary(1, 1)), Answer::Damaged("it is missing"));
    assert_eq!(RaftLog::find(&healthy(1)), Ok(Some(IDENTITY)));
}

#[test]
fn a_restart_after_the_state_survives_crashes() {
    for operations in 0..30 {
        for seed in 0..10 {
            let start = healthy(seed);
            start.cut_power_after(operations);
            let _ = RaftLog::open(start.clone(), OPTIONS, IDENTITY, Some(boundary(9, 3)));
            let disk = start.crash();
            match RaftLog::open(disk.clone(), OPTIONS, IDENTITY, Some(boundary(9, 3))) {
                Ok(OpenedLog::Ready { log, .. }) => assert_eq!(log.last_index(), 9),
                other => panic!("operation {operations}, seed {seed}: {other:?}"),
            }
            check(&disk.crash(), Some(boundary(9, 3)), Answer::Ready(9, 9, false));
        }
    }
}

#[test]
fn the_log_of_another_member_is_rejected() {
    let disk = healthy(1);
    let other = LogIdentity { node: NodeId(0xbb), ..IDENTITY };
    let failed = RaftLog::open(disk, OPTIONS, other, Some(boundary(1, 1)))
        .expect_err("the log of another node");
    assert!(
        failed.why.contains("belongs to node 00000000000000a1 of cluster 00000000000000c1"),
        "{failed}"
    );
}

#[test]
fn after_one_failure_the_writer_rejects_everything() {
    for fault in [SimDisk::fail_syncs as fn(&SimDisk, u32), SimDisk::fail_writes] {
        let mut runner = Runner::new(disk(1)).expect("a healthy disk");
        runner.run_all([Op::Append(vec![10])]);
        fault(&runner.disk, 1);
        let first = runner.run(&Op::Write(1)).expect_err("the disk failed");
        runner.run_all([Op::Append(vec![10])]);
        let second = runner.run(&Op::Write(1)).expect_err("the writer does not retry");
        assert_eq!(first, second);
        assert_eq!(runner.writer.prepare_step(), Err(first));
        assert!(!runner.writer.wants_prepare());
    }
}

#[test]
fn a_failed_sync_is_not_retried() {
    let lost = |seed| {
        let mut runner = Runner::new(disk(seed)).expect("a healthy disk");
        runner.run_all([Op::Append(vec![10])]);
        runner.disk.fail_syncs(1);
        let written = runner.run(&Op::Write(1)).is_ok();
        !matches!(runner.crash(), Ok(Ok(()))) && written
    };
    assert!(!(0..20).any(lost));
}

#[test]
fn a_full_disk_is_reported_with_the_file() {
    let mut runner = Runner::new(disk(1)).expect("a healthy disk");
    runner.disk.set_space(runner.disk.used());
    let failed = loop {
        runner.run_all([Op::Append(vec![500])]);
        if let Err(failed) = runner.run(&Op::Write(1)) {
            break failed;
        }
    };
    assert!(failed.file.contains("segment-new") && failed.why.contains("creating it"), "{failed}");
    runner.disk.set_space(u64::MAX);
    runner.crash().expect("opens").expect("nothing durable is lost");
}

#[test]
fn memory_is_limited_but_holds_all_entries_that_are_not_durable() {
    let mut runner = Runner::new(disk(1)).expect("a healthy disk");
    runner.run_all(vec![Op::Append(vec![400]); 20]);
    assert!(runner.log.cached_bytes() > 20 * 400, "nothing is on disk yet");
    runner.run_all([Op::Write(20), Op::Append(vec![1])]);
    assert!(runner.log.cached_bytes() <= OPTIONS.cache_bytes);
}

#[test]
fn a_new_segment_is_filled_in_small_steps_between_writes() {
    let mut runner = Runner::new(disk(1)).expect("a healthy disk");
    while runner.writer.wants_prepare() {
        let used_before = runner.disk.used();
        runner.run_all([Op::PrepareStep, Op::Append(vec![10]), Op::Write(1)]);
        assert!(runner.disk.used() - used_before <= OPTIONS.segment_bytes / 8);
    }
    assert_eq!(runner.writer.stats().prepared, 1);
}

#[test]
fn segments_are_reused_and_few() {
    let mut runner = Runner::new(disk(1)).expect("a healthy disk");
    for _ in 0..60 {
        runner.run_all([
            Op::Append(vec![900, 900]),
            Op::Write(1),
            Op::Prepare,
            Op::Commit(255),
            Op::Truncate(255),
        ]);
        assert!(runner.disk.used() <= 8192 + 6 * 4096, "{}", runner.disk.used());
    }

    // Oversized segments are not kept for reuse.
    runner.run_all([
        Op::Append(vec![6000, 6000]),
        Op::Write(1),
        Op::Commit(255),
        Op::Truncate(255),
        Op::Write(1),
    ]);
    runner.run_all([
        Op::Append(vec![10; 5]),
        Op::Write(1),
        Op::Append(vec![3000]),
        Op::Write(1),
        Op::Commit(255),
    ]);
    runner.run_all([Op::Truncate(255), Op::Write(1)]);

    runner.crash().expect("opens").expect("equal");
    assert!(runner.disk.used() <= 8192 + 6 * 4096, "{}", runner.disk.used());
}

#[test]
fn one_group_is_one_sync() {
    let mut runner = Runner::new(disk(1)).expect("a healthy disk");

    let before = runner.writer.stats();
    runner.run_all(vec![Op::Append(vec![20]); 10]);
    runner.run_all([Op::Write(10)]);
    let after = runner.writer.stats();
    assert_eq!(after.fsyncs - before.fsyncs, 1);
    assert_eq!(after.batches - before.batches, 1);
    assert_eq!(after.writes - before.writes, 10);

    runner.run_all([Op::Commit(0)]);
    let write = runner.staged.pop().expect("staged");
    let proof = runner.writer.write(write).expect("writes");
    assert!(proof.number() > 0);
    assert_eq!(runner.writer.stats().fsyncs, after.fsyncs);

    for syncs in [1, 1] {
        runner.writer.mark().expect("writes");
        assert_eq!(
            runner.writer.stats().fsyncs - after.fsyncs,
            syncs,
            "the marker once, and then nothing"
        );
    }
}

#[test]
fn the_same_seed_gives_the_same_disk() {
    let run = || {
        let mut runner = Runner::new(disk(5)).expect("a healthy disk");
        for round in 0..30_u8 {
            runner.run_all([
                Op::Append(vec![300, 20]),
                Op::Write(1),
                Op::Append(vec![700]),
                Op::Crash,
                Op::Vote(round),
            ]);
        }
        (read_model(&runner.log), runner.disk.counts())
    };
    assert_eq!(run(), run());
}

fn contents(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    use crate::files::{File, Files};
    let mut names = disk.list().expect("lists");
    names.sort();
    let read = |name: String| {
        let file = disk.open(&name).expect("opens");
        let mut bytes = vec![0; file.len().expect("has a length") as usize];
        file.read_at(0, &mut bytes).expect("reads");
        (name, bytes)
    };
    names.into_iter().map(read).collect()
}

/// The result of an inspection: the last entry, the last committed index, the entries after the
/// state, and whether the log is incomplete.
type Seen = ((Term, Index), Index, Vec<Index>, bool);

#[track_caller]
fn inspect(disk: &SimDisk, state: SnapshotMeta, expect: Result<Seen, &str>) {
    let disk = disk.restart();
    let before = contents(&disk);

    match (RaftLog::inspect(disk.clone(), OPTIONS, IDENTITY, &state), expect) {
        (Ok(looked), Ok((last, committed, entries, behind))) => {
            assert_eq!((looked.last.term, looked.last.index), last);
            assert_eq!(looked.hard.commit, committed);
            assert_eq!(looked.incomplete, behind);
            let mut found = Vec::new();
            loop {
                // A small limit, so that there are several parts.
                let part =
                    looked.entries(state.index + 1 + found.len() as u64, 100).expect("reads");
                if part.is_empty() {
                    break;
                }
                found.extend(part.iter().map(|entry| entry.index));
            }
            assert_eq!(found, entries);
        }
        (Err(failed), Err(why)) => assert!(failed.why.contains(why), "{failed}"),
        (other, expect) => panic!("{other:?} instead of {expect:?}"),
    }

    assert!(contents(&disk) == before, "a look changes nothing");
}

#[test]
fn an_inspection_finds_the_same_as_opening_and_changes_nothing() {
    inspect(&healthy(1), boundary(1, 1), Ok(((2, 6), 4, vec![2, 3, 4, 5, 6], false)));
    inspect(&healthy(1), boundary(5, 2), Ok(((2, 6), 5, vec![6], false)));
    inspect(&healthy(1), boundary(6, 2), Ok(((2, 6), 6, vec![], false)));
    inspect(&healthy(1), boundary(7, 2), Ok(((2, 7), 7, vec![], false)));
    inspect(&healthy(1), boundary(4, 3), Ok(((3, 4), 4, vec![], false)));
    inspect(&healthy(1), boundary(4, 1), Err("knew it to be committed"));
    inspect(&healthy(1), boundary(5, 1), Ok(((1, 5), 5, vec![], false)));
    inspect(&healthy(1), SnapshotMeta::default(), Err("in between are missing"));
    inspect(&incomplete_log(), boundary(1, 1), Ok(((1, 1), 1, vec![], true)));
    inspect(&incomplete_log(), boundary(6, 3), Ok(((3, 6), 6, vec![], true)));
}

/// A healthy log, the segment with its end, and the sector of the end. A crash may have interrupted
/// writes only after that sector.
fn with_end(marked: bool) -> (SimDisk, String, u64) {
    let (disk, mut log, mut writer) = create(1, 3, NodeId(7));
    for index in 2..=6 {
        let write = log.stage(index, None, &[entry(index, 3, 300)]);
        writer.write(write).expect("writes");
    }
    if marked {
        writer.mark().expect("writes");
    }
    let disk = disk.restart();
    let end = RaftLog::end(&disk).expect("a healthy log");
    (disk, end.file, end.offset / SECTOR)
}

const SECTOR: u64 = crate::files::sim_disk::SECTOR_BYTES as u64;

#[test]
fn after_the_end_a_sector_must_be_old_or_new() {
    for marked in [false, true] {
        let (disk, name, last) = with_end(marked);
        let mut elsewhere = vec![0; SECTOR as usize];
        disk.open(&name)
            .expect("it is there")
            .read_at(last * SECTOR, &mut elsewhere)
            .expect("reads");
        check(&disk, Some(boundary(1, 1)), Answer::Ready(1, 6, false));
        for garbage in [vec![0; SECTOR as usize], vec![0xa5; SECTOR as usize], elsewhere] {
            let (disk, ..) = with_end(marked);
            disk.plant(&name, (last + 1) * SECTOR, &garbage);
            check(&disk, Some(boundary(1, 1)), Answer::Damaged("at the end of the log"));
        }
    }
}

/// The last acknowledged record is damaged before the marker covers it.
#[test]
fn damage_after_the_marker_is_not_mistaken_for_an_interrupted_write() {
    let (disk, name, last) = with_end(false);
    disk.flip_at(&name, (last * SECTOR + 3) * 8);
    check(&disk, Some(boundary(1, 1)), Answer::Damaged("at the end of the log"));
}

/// The same, when the record that says which run writes the log is in a segment that is gone.
#[test]
fn damage_after_the_marker_is_found_in_a_truncated_log() {
    let (disk, mut log, mut writer) = create(1, 3, NodeId(7));
    for index in 2..=40 {
        let hard = HardState { term: 3, vote: NodeId(7), commit: index - 1 };
        writer.write(log.stage(index, Some(hard), &[entry(index, 3, 300)])).expect("writes");
    }
    writer.write(log.stage_truncate(41, &boundary(39, 3))).expect("writes");
    writer.mark().expect("writes");
    for index in 41..=44 {
        writer.write(log.stage(index + 1, None, &[entry(index, 3, 300)])).expect("writes");
    }
    let disk = disk.restart();
    let end = RaftLog::end(&disk).expect("a healthy log");
    disk.flip_at(&end.file, (end.offset / SECTOR * SECTOR + 3) * 8);
    check(&disk, Some(boundary(39, 3)), Answer::Damaged("at the end of the log"));
}
