//! The same log in a real directory.

use raft_kv_types::*;

use super::super::*;
use super::model::{IDENTITY, boundary, entry_with, read_model};
use crate::files::DirFiles;
use crate::raft::LogView;

#[test]
fn a_log_in_a_real_directory_is_read_back() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let options = LogOptions { segment_bytes: 64 * 1024, spare_segments: 2, cache_bytes: 10_000 };
    let files = || DirFiles::open(scratch.path().join("log")).expect("opens");
    let hard = HardState { term: 1, vote: NodeId(0), commit: 0 };
    let (mut log, mut writer) =
        RaftLog::create(files(), options, IDENTITY, boundary(0, 0), hard).expect("makes");

    let mut number = 0;
    for index in 1..=400_u64 {
        let entry = entry_with(index, 1, vec![index as u8; 500]);
        number += 1;
        writer
            .write(log.stage(number, Some(HardState { commit: index, ..hard }), &[entry]))
            .expect("writes");
        if index % 100 == 0 {
            number += 1;
            writer.write(log.stage_truncate(number, &boundary(index - 50, 1))).expect("truncates");
        }
    }

    let before = read_model(&log);
    drop((log, writer));
    match RaftLog::open(files(), options, IDENTITY, Some(boundary(350, 1))).expect("opens") {
        OpenedLog::Ready { log, .. } => assert_eq!(read_model(&log), before),
        OpenedLog::Incomplete { .. } => panic!("nothing was lost"),
    }
    assert_eq!(before.boundary.index, 350);
}

#[test]
fn erased_entries_leave_the_disk() {
    let scratch = tempfile::tempdir().expect("a scratch directory");
    let dir = scratch.path().join("log");
    let options = LogOptions { segment_bytes: 64 * 1024, spare_segments: 2, cache_bytes: 10_000 };
    let files = || DirFiles::open(dir.clone()).expect("opens");
    let hard = HardState { term: 1, vote: NodeId(0), commit: 0 };
    let (mut log, mut writer) =
        RaftLog::create(files(), options, IDENTITY, boundary(0, 0), hard).expect("makes");

    let entry = |index, text: &'static str| entry_with(index, 1, text);
    let is_on_disk = |text: &str| {
        let mut all =
            std::fs::read_dir(&dir).expect("lists").map(|file| file.expect("lists").path());
        all.any(|file| {
            let bytes = std::fs::read(file).expect("reads");
            bytes.windows(text.len()).any(|part| part == text.as_bytes())
        })
    };

    let commit = |commit| Some(HardState { commit, ..hard });
    writer.write(log.stage(1, commit(1), &[entry(1, "sealed with an old key")])).expect("writes");

    // A normal truncation leaves the bytes on disk.
    writer.write(log.stage(2, commit(2), &[entry(2, "so is this one")])).expect("writes");
    writer.write(log.stage_truncate(3, &boundary(1, 1))).expect("truncates");
    assert!(is_on_disk("sealed with an old key"));

    // An entry that arrives in the meantime keeps its file until it is truncated too.
    writer.write(log.stage(4, commit(3), &[entry(3, "this one is not")])).expect("writes");
    writer.write(log.stage_erase(5, &boundary(2, 1))).expect("truncates");
    writer.write(log.stage(6, commit(4), &[entry(4, "nor is the last")])).expect("writes");
    assert!(is_on_disk("this one is not") && is_on_disk("sealed with an old key"));
    assert!(log.erased_to() < 2);

    writer.write(log.stage_erase(7, &boundary(3, 1))).expect("truncates");
    assert!(
        !is_on_disk("sealed with an old key")
            && !is_on_disk("so is this one")
            && is_on_disk("nor is the last")
    );
    assert_eq!(log.erased_to(), 2);

    // Files that are reused still contain old entries, also the one that is ready to be written.
    let long: &'static str = "filler ".repeat(80).leak();
    for index in 5..=200 {
        let text = if index % 10 == 0 { "sealed with another old key" } else { long };
        writer.write(log.stage(index + 3, commit(index), &[entry(index, text)])).expect("writes");
    }

    let files_now = std::fs::read_dir(&dir).expect("lists").map(|file| file.expect("lists").path());
    let oldest = files_now
        .filter(|file| file.to_string_lossy().contains("segment-"))
        .min()
        .expect("a segment");
    let old_bytes = std::fs::read(&oldest).expect("reads");
    writer.write(log.stage_truncate(204, &boundary(199, 1))).expect("truncates");
    writer.prepare_step().expect("reuses a file");
    assert!(is_on_disk("sealed with another old key"));

    writer.write(log.stage_erase(205, &boundary(200, 1))).expect("truncates");
    assert!(!is_on_disk("sealed with another old key"));
    let before = read_model(&log);
    drop((log, writer));

    // After a crash, a file may still be there that was about to be removed.
    std::fs::write(&oldest, old_bytes).expect("writes");
    assert!(is_on_disk("nor is the last"));
    let opened = RaftLog::open(files(), options, IDENTITY, Some(boundary(200, 1))).expect("opens");
    let OpenedLog::Ready { mut log, mut writer, .. } = opened else { panic!("nothing was lost") };
    assert_eq!(read_model(&log), before);
    assert_eq!(log.erased_to(), 200);
    assert!(!is_on_disk("nor is the last"));

    // A snapshot leaves the file that was being written.
    writer
        .write(log.stage(1, commit(201), &[entry(201, "replaced by a snapshot")]))
        .expect("writes");
    let installed = log.stage_snapshot(2, HardState { commit: 300, ..hard }, &boundary(300, 1));
    writer.write(installed).expect("writes");
    assert!(is_on_disk("replaced by a snapshot") && log.erased_to() < 300);
    writer.write(log.stage_erase(3, &boundary(300, 1))).expect("erases");
    assert!(!is_on_disk("replaced by a snapshot") && log.erased_to() == 300);
}
