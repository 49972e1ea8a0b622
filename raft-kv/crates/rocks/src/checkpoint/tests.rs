//! Checkpoints, and replacing the state with one, interrupted at each step.

use std::path::PathBuf;

use raft_kv_store::tables::{StateBatch, StateStore, Table};
use tempfile::TempDir;
use test_kit::copy;

use super::*;
use crate::state::tests::{get, open, put, small, write};

/// Two members: `ours` holds "old", `theirs` holds "new". `received` is a checkpoint of `theirs`.
struct Members {
    dir: TempDir,
    ours: StateDb,
    received: PathBuf,
}

fn members() -> Members {
    let dir = TempDir::new().unwrap();
    let ours = open(&dir.path().join("ours"));
    write(&ours, vec![put(Table::Live, "a", "old"), put(Table::Meta, "applied", "1")]);
    let theirs = open(&dir.path().join("theirs"));
    write(&theirs, vec![put(Table::Live, "a", "new"), put(Table::Meta, "applied", "9")]);
    let received = dir.path().join("received");
    theirs.checkpoint(&received).unwrap();
    // Later writes are not part of the checkpoint.
    write(&theirs, vec![put(Table::Live, "a", "newer"), put(Table::Meta, "applied", "10")]);
    theirs.flush().unwrap();
    Members { dir, ours, received }
}

fn contents(state: &StateDb) -> (Option<String>, Option<String>) {
    (get(state, Table::Live, "a"), get(state, Table::Meta, "applied"))
}

fn expect(value: &str, applied: &str) -> (Option<String>, Option<String>) {
    (Some(value.into()), Some(applied.into()))
}

fn dirs(dir: &Path) -> Vec<String> {
    let names =
        fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<String> = names.collect();
    names.sort();
    names
}

#[test]
fn a_checkpoint_can_be_inspected() {
    let members = members();
    let before = dirs(&members.received);
    let applied =
        inspect_checkpoint(&members.received, |read| read.get(Table::Meta, b"applied")).unwrap();
    assert_eq!(applied.unwrap().unwrap(), "9");
    assert_eq!(before, dirs(&members.received));
    let failure = inspect_checkpoint(&members.dir.path().join("none"), |_| ()).unwrap_err();
    assert!(failure.file.ends_with("none"), "{failure}");
}

#[test]
fn a_checkpoint_replaces_the_state() {
    let members = members();
    let handle = members.ours.clone();
    members.ours.replace(&members.received).unwrap();
    assert_eq!(contents(&handle), expect("new", "9"));
    assert!(!members.received.exists());
    assert_eq!(dirs(&members.dir.path().join("ours")), ["db-00000002"]);
    // Writes and flushes go to the new state, and the next open finds it.
    write(&handle, vec![put(Table::Meta, "applied", "11")]);
    handle.flush().unwrap();
    drop((handle, members.ours));
    let reopened = open(&members.dir.path().join("ours"));
    assert_eq!(contents(&reopened), expect("new", "11"));
}

#[test]
fn an_open_view_continues_on_the_old_state() {
    let members = members();
    for number in 0..1000 {
        write(&members.ours, vec![put(Table::Past, &format!("{number:04}"), "old")]);
    }
    let old = generation_dir(&members.dir.path().join("ours"), 1);
    members.ours.view(|read| {
        let mut pairs = read.scan(Table::Past, b"", None);
        assert!(pairs.next().is_some());
        members.ours.replace(&members.received).unwrap();
        assert_eq!(contents(&members.ours), expect("new", "9"));
        assert_eq!(read.get(Table::Live, b"a").unwrap().unwrap(), "old");
        assert_eq!(pairs.filter(Result::is_ok).count(), 999);
        assert!(old.exists());
    });
    assert!(!old.exists());
}

#[test]
fn a_rewrite_ends_although_the_state_is_replaced() {
    let members = members();
    let ours = &members.ours;
    ours.flush().unwrap();
    std::thread::scope(|scope| {
        ours.view(|_| {
            write(ours, vec![put(Table::Live, "a", "newer")]);
            // It waits for this reader.
            scope.spawn(move || ours.rewrite(Table::Trust).unwrap());
            std::thread::sleep(std::time::Duration::from_millis(100));
            ours.replace(&members.received).unwrap();
        });
    });
    assert_eq!(contents(ours), expect("new", "9"));
}

#[test]
fn a_damaged_checkpoint_replaces_nothing() {
    let members = members();
    fs::remove_file(members.received.join("CURRENT")).unwrap();
    members.ours.replace(&members.received).unwrap_err();
    assert_eq!(contents(&members.ours), expect("old", "1"));
    members.ours.write(StateBatch { writes: vec![put(Table::Meta, "applied", "2")] }).unwrap();
    drop(members.ours);
    let reopened = open(&members.dir.path().join("ours"));
    assert_eq!(contents(&reopened), expect("old", "2"));
}

/// Opens the data directory as it is when the replacement is interrupted after `step`, twice.
fn check_cut(step: impl FnOnce(&Path, &Path), expect: (Option<String>, Option<String>)) {
    let members = members();
    members.ours.flush().unwrap();
    let ours = members.dir.path().join("cut");
    copy(&members.dir.path().join("ours"), &ours);
    step(&ours, &members.received);
    for _ in 0..2 {
        let state = open(&ours);
        assert_eq!(contents(&state), expect);
        drop(state);
        assert_eq!(dirs(&ours).len(), 1, "{:?}", dirs(&ours));
    }
}

#[test]
fn an_interrupted_replacement_leaves_the_old_or_the_new_state() {
    check_cut(|_, _| (), expect("old", "1"));

    // Opened once, not moved yet.
    check_cut(
        |_, received| drop(DatabaseSetup::new(small()).open(received, Merges::Automatic).unwrap()),
        expect("old", "1"),
    );

    // Moved. The old state is still there, complete or partly removed.
    let moved = |ours: &Path, received: &Path| drop(install(received, ours, 2).unwrap());
    check_cut(moved, expect("new", "9"));
    check_cut(
        |ours, received| {
            moved(ours, received);
            fs::remove_file(generation_dir(ours, 1).join("CURRENT")).unwrap();
        },
        expect("new", "9"),
    );

    // Moved, and opened once before the crash.
    check_cut(
        |ours, received| {
            moved(ours, received);
            drop(open(ours));
        },
        expect("new", "9"),
    );
}

#[test]
fn an_interrupted_first_start_is_repeated() {
    let dir = TempDir::new().unwrap();
    let unfinished = dir.path().join("unfinished");
    drop(DatabaseSetup::new(small()).create(&unfinished).unwrap());
    fs::remove_file(unfinished.join("CURRENT")).unwrap();
    let state = open(dir.path());
    assert_eq!(get(&state, Table::Live, "a"), None);
    assert_eq!(dirs(dir.path()), ["db-00000001"]);
}
