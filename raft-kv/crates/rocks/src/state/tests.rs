//! The guarantees of the store on RocksDB, and its behavior on a damaged, full or crashed disk.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use raft_kv_store::tables::conformance::store_conformance;
use raft_kv_types::ext::StorageFailureExt;
use tempfile::TempDir;

use super::*;
use crate::check::check_files;

pub(crate) fn small() -> StateOptions {
    StateOptions {
        block_cache_bytes: 1 << 20,
        write_buffer_bytes: 1 << 20,
        ..StateOptions::default()
    }
}

pub(crate) fn open(dir: &Path) -> StateDb {
    StateDb::open(dir, small()).unwrap()
}

pub(crate) fn new_state() -> (TempDir, StateDb) {
    let dir = TempDir::new().unwrap();
    let state = open(dir.path());
    (dir, state)
}

pub(crate) fn put(table: Table, key: &str, value: &str) -> (Table, Bytes, Option<Bytes>) {
    (table, Bytes::copy_from_slice(key.as_bytes()), Some(Bytes::copy_from_slice(value.as_bytes())))
}

pub(crate) fn remove(table: Table, key: &str) -> (Table, Bytes, Option<Bytes>) {
    (table, Bytes::copy_from_slice(key.as_bytes()), None)
}

pub(crate) fn write(state: &StateDb, writes: Vec<(Table, Bytes, Option<Bytes>)>) {
    state.write(StateBatch { writes }).expect("the disk is sound");
}

pub(crate) fn get(state: &StateDb, table: Table, key: &str) -> Option<String> {
    let value = state.view(|read| read.get(table, key.as_bytes())).expect("the disk is sound");
    value.map(|value| String::from_utf8(value.to_vec()).unwrap())
}

fn keys(read: &dyn StateView, table: Table, from: &str, to: Option<&str>) -> Vec<String> {
    let pairs = read.scan(table, from.as_bytes(), to.map(str::as_bytes));
    pairs
        .map(|pair| String::from_utf8(pair.expect("the disk is sound").0.to_vec()).unwrap())
        .collect()
}

fn check_scan(from: &str, to: Option<&str>, expect: &[&str]) {
    let (_dir, state) = new_state();
    write(&state, ["d", "a", "c", "b", "bb"].map(|key| put(Table::Live, key, "1")).into());
    // Half of the data is flushed, another table has data too, and one key is removed again.
    state.flush().unwrap();
    write(
        &state,
        vec![put(Table::Past, "b", "1"), put(Table::Live, "e", "1"), remove(Table::Live, "c")],
    );
    assert_eq!(state.view(|read| keys(read, Table::Live, from, to)), expect);
}

/// The tests below crash real processes. Here the store is closed and opened again.
#[test]
fn conforms_to_the_store_trait() {
    let dirs = RefCell::new(Vec::new());
    let make = || {
        let (dir, state) = new_state();
        dirs.borrow_mut().push(dir);
        state
    };
    store_conformance(make, |state| {
        let dir = state.shared.dir.clone();
        drop(state);
        open(&dir)
    });
}

#[test]
fn scans_are_in_order_and_within_bounds() {
    check_scan("", None, &["a", "b", "bb", "d", "e"]);
    check_scan("b", None, &["b", "bb", "d", "e"]);
    check_scan("b", Some("d"), &["b", "bb"]);
    check_scan("aa", Some("c"), &["b", "bb"]);
    check_scan("d", Some("b"), &[]);
    check_scan("b", Some("b"), &[]);
    check_scan("x", None, &[]);
    check_scan("", Some(""), &[]);
}

#[test]
fn the_later_write_of_a_batch_wins() {
    let (_dir, state) = new_state();
    write(
        &state,
        vec![put(Table::Live, "a", "1"), remove(Table::Live, "a"), put(Table::Live, "a", "2")],
    );
    write(&state, vec![put(Table::Live, "b", "1"), remove(Table::Live, "b")]);
    assert_eq!(get(&state, Table::Live, "a"), Some("2".into()));
    assert_eq!(get(&state, Table::Live, "b"), None);
}

#[test]
fn a_view_does_not_change() {
    let (_dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1"), put(Table::Meta, "at", "1")]);
    state.view(|read| {
        write(
            &state,
            vec![
                put(Table::Live, "a", "2"),
                put(Table::Live, "b", "2"),
                put(Table::Meta, "at", "2"),
            ],
        );
        state.flush().unwrap();
        assert_eq!(read.get(Table::Live, b"a").unwrap().unwrap(), "1");
        assert_eq!(read.get(Table::Meta, b"at").unwrap().unwrap(), "1");
        assert_eq!(keys(read, Table::Live, "", None), ["a"]);
    });
    assert_eq!(get(&state, Table::Meta, "at"), Some("2".into()));
}

/// Not a test itself: [`crash`] runs it in another process, which exits without closing the store.
#[test]
fn process_that_crashes() {
    let Ok(order) = std::env::var("RAFT_KV_TEST_CRASH") else { return };
    let mut words = order.split(',');
    let (dir, flushed, batches) =
        (words.next().unwrap(), words.next().unwrap(), words.next().unwrap());
    let flushed: u32 = flushed.parse().unwrap();
    let state = open(Path::new(dir));
    let filler = "x".repeat(2000);
    for number in 1..=batches.parse().unwrap() {
        let key = format!("{number:06}");
        let tables = [Table::Live, Table::Past, Table::Log];
        let mut writes: Vec<_> = tables.map(|table| put(table, &key, &filler)).into();
        writes.push(put(Table::Meta, "applied", &number.to_string()));
        write(&state, writes);
        if number == flushed {
            state.flush().unwrap();
        }
    }
    std::process::abort();
}

/// Writes batches in another process, flushes after number `flushed`, and crashes after `batches`.
/// Returns the number of the batch to which the store fell back.
fn crash(flushed: u32, batches: u32) -> u32 {
    let dir = TempDir::new().unwrap();
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "state::tests::process_that_crashes", "--nocapture"])
        .env("RAFT_KV_TEST_CRASH", format!("{},{flushed},{batches}", dir.path().display()))
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null())
        .status()
        .unwrap();
    assert!(!status.success(), "it was to crash");

    let state = open(dir.path());
    let applied = get(&state, Table::Meta, "applied").map_or(0, |text| text.parse().unwrap());
    let expect: Vec<String> = (1..=applied).map(|number| format!("{number:06}")).collect();

    for table in [Table::Live, Table::Past, Table::Log] {
        assert_eq!(
            state.view(|read| keys(read, table, "", None)),
            expect,
            "{table:?} is not at batch {applied}"
        );
    }
    applied
}

#[test]
fn a_crash_falls_back_to_the_last_flush() {
    assert_eq!(crash(0, 3), 0);
    assert_eq!(crash(2, 3), 2);
    assert_eq!(crash(3, 3), 3);
}

#[test]
fn a_crash_leaves_a_prefix_of_the_batches_in_all_tables() {
    // Much more than the memory for writes, so some of them are flushed.
    let applied = crash(10, 1500);
    assert!((10..=1500).contains(&applied));
    assert!(applied > 10, "nothing was flushed in the background");
}

#[test]
fn a_clean_close_keeps_everything() {
    let (dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1")]);
    drop(state);
    assert_eq!(get(&open(dir.path()), Table::Live, "a"), Some("1".into()));
}

#[test]
fn a_directory_in_use_is_reported_with_its_lock() {
    let dir = TempDir::new().unwrap();
    let _state = open(dir.path());
    let failure = StateDb::open(dir.path(), small()).err().expect("it is in use");
    assert!(failure.file.ends_with("LOCK"), "{failure}");
    assert!(failure.why.contains("in use"), "{failure}");
    assert!(failure.next.contains("stop the other process"), "{failure}");
}

#[test]
fn directories_are_private() {
    let dir = TempDir::new().unwrap();
    let data = dir.path().join("data/state");
    let _state = open(&data);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&data), 0o700);
    assert_eq!(mode(&dir.path().join("data")), 0o700);
    assert_eq!(mode(&generation_dir(&data, 1)), 0o700);
}

/// Async code reads only what is in memory, and does not skip many removed records.
#[test]
fn a_brief_read_is_given_up_if_it_takes_long() {
    let (dir, state) = new_state();
    let scan = |read: &dyn StateView| {
        read.visit(Table::Live, b"", None, &mut |_, _| ControlFlow::Continue(()))
    };

    write(&state, vec![put(Table::Live, "z", "1")]);
    assert_eq!(state.view_briefly(scan), Some(Ok(())));

    state.flush().unwrap();
    drop(state);
    let state = open(dir.path());

    assert_eq!(state.view_briefly(scan), None, "it is on disk");
    assert_eq!(state.view(scan), Ok(()));
    assert_eq!(state.view_briefly(scan), Some(Ok(())), "it is in the cache");

    for number in 0..2 * MAX_BRIEFLY_SKIPPED {
        let key = format!("{number:06}");
        write(&state, vec![put(Table::Live, &key, "1"), remove(Table::Live, &key)]);
    }

    assert_eq!(state.view_briefly(scan), None, "it skips removed records");
    assert_eq!(state.view(scan), Ok(()));
    assert_eq!(state.failure(), None);
}

/// Fills a store, damages its directory, and checks the error from opening or reading it.
fn check_damage(damage: impl FnOnce(&Path), expect: &str) {
    let (dir, state) = new_state();
    for number in 0..100 {
        write(
            &state,
            vec![put(Table::Live, &format!("{number:06}"), &number.to_string().repeat(100))],
        );
    }

    drop(state);
    damage(&generation_dir(dir.path(), 1));

    let read = StateDb::open(dir.path(), small()).and_then(|state| {
        let first =
            state.view(|read| read.scan(Table::Live, b"", None).collect::<Result<Vec<_>, _>>());
        if first.is_err() {
            // The first failure is final.
            assert_eq!(
                state.write(StateBatch { writes: vec![put(Table::Live, "a", "1")] }),
                first.clone().map(drop)
            );
            assert_eq!(state.flush(), first.clone().map(drop));
            assert_eq!(state.view(|read| read.get(Table::Meta, b"a")), first.clone().map(|_| None));
        }
        first
    });

    let failure = read.expect_err("damage must be noticed");
    assert!(failure.to_string().contains(expect), "{failure}");
    assert!(failure.file.contains("db-00000001"), "{failure}");
}

fn files(dir: &Path, like: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    all.filter(|path| path.file_name().unwrap().to_str().unwrap().contains(like)).collect()
}

fn tables(state: &StateDb) -> Vec<PathBuf> {
    let (temp_dir, tables) = state.data_files().unwrap();
    tables.into_iter().map(|table| temp_dir.join(table)).collect()
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

/// Changes a value on disk and reads it.
fn read_a_changed_value() -> Result<Option<Bytes>, StorageFailure> {
    let (dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "a value that nothing compresses")]);
    state.flush().unwrap();
    drop(state);
    for path in files(&generation_dir(dir.path(), 1), ".sst") {
        let bytes = fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(7).position(|part| part == b"a value") {
            flip(&path, at);
        }
    }
    let state = open(dir.path());
    let read = || state.view(|read| read.get(Table::Live, b"a"));
    let first = read();
    assert_eq!(first.is_err(), state.failure().is_some_and(|failure| failure.is_damage));
    // The second read also fails, even if it does not touch the damage itself.
    first.and_then(|_| read())
}

#[test]
fn a_changed_block_is_never_served() {
    assert!(read_a_changed_value().is_err());
}

#[test]
fn nothing_is_read_from_a_failed_state() {
    let (_dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1")]);
    state.mark_failed(StorageFailure::damaged("a table", "it has rotted"));
    assert!(state.view(|read| read.get(Table::Live, b"a")).unwrap_err().is_damage);
    assert!(state.view(|read| read.scan(Table::Live, b"", None).next().unwrap()).is_err());
    assert!(state.write(StateBatch { writes: vec![put(Table::Live, "b", "1")] }).is_err());
}

/// A record that every request needs is read from disk only once after each flush.
#[test]
fn a_cached_record_is_always_the_newest() {
    let (_dir, state) = new_state();
    let read = || state.view(|read| read.get(Table::Meta, b"a")).unwrap();
    assert_eq!(read(), None);
    write(&state, vec![put(Table::Meta, "a", "1")]);
    assert_eq!(read().unwrap(), "1");
    state.flush().unwrap();
    assert_eq!(read().unwrap(), "1");
}

#[test]
fn a_removed_key_is_gone_before_the_flush() {
    let (_dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1")]);
    state.flush().unwrap();
    write(&state, vec![remove(Table::Live, "a")]);
    assert_eq!(get(&state, Table::Live, "a"), None);
    let skipped = state.view(|read| {
        let before = read.skipped();
        assert_eq!(read.scan(Table::Live, b"", None).count(), 0);
        read.skipped() - before
    });
    assert_eq!(skipped, 1, "a search for keys pays for removed ones");
}

#[test]
fn a_key_that_was_never_flushed_leaves_nothing_to_step_over() {
    let (_dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1"), put(Table::Live, "b", "1")]);
    write(&state, vec![remove(Table::Live, "a")]);
    state.flush().unwrap();
    state.view(|read| {
        let before = read.skipped();
        assert_eq!(read.scan(Table::Live, b"", None).count(), 1);
        assert_eq!(read.skipped(), before);
    });
}

/// Each key is stored, removed or untouched in each of three places: on disk, in a running flush,
/// and in later writes. For all 27 combinations, a read must return the newest version.
#[test]
fn ranges_merge_the_disk_with_a_running_flush_and_later_writes() {
    // The first table is buffered in a tree, and the second in sorted runs.
    for table in [Table::Live, Table::Past] {
        let (_dir, state) = new_state();
        let mut model = BTreeMap::new();

        for (place, step) in [("disk", 1), ("flush", 3), ("later", 9)] {
            for number in 0..27 {
                let key = format!("{number:02}");
                match number / step % 3 {
                    0 => {}
                    1 => {
                        write(&state, vec![put(table, &key, place)]);
                        model.insert(Bytes::from(key), Bytes::from(place));
                    }
                    _ => {
                        write(&state, vec![remove(table, &key)]);
                        model.remove(key.as_bytes());
                    }
                }
            }

            match place {
                "disk" => state.flush().unwrap(),
                "flush" => drop(state.shared.change(StateVersion::begin_flush)),
                _ => {}
            }
        }

        let expected = Vec::from_iter(model);
        state.view(|view| {
            let scanned = view.scan(table, b"", None).collect::<Result<Vec<_>, _>>();
            assert_eq!(scanned.unwrap(), expected, "{table:?}");

            let mut visited = Vec::new();
            let result = view.visit(table, b"", None, &mut |key, value| {
                visited.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
                ControlFlow::Continue(())
            });
            assert_eq!(result, Ok(()), "{table:?}");
            assert_eq!(visited, expected, "{table:?}");
        });
    }
}

#[test]
fn writes_slow_down_if_they_fill_the_buffer_during_a_flush() {
    let (_dir, state) = new_state();
    let value = "v".repeat(100 << 10);
    let add = |number: usize| write(&state, vec![put(Table::Live, &number.to_string(), &value)]);
    let _unfinished_flush = state.shared.flushing.lock();
    (0..9).for_each(add);

    // This write leaves the buffer 98% full, which delays it by about 40 ms.
    let began = Instant::now();
    add(9);
    assert!(began.elapsed() >= Duration::from_millis(30), "{:?}", began.elapsed());
}

#[test]
fn a_flush_is_due_before_writes_have_to_wait_for_it() {
    let (_dir, state) = new_state();
    let value = "x".repeat(50_000);
    let flushed = (0..30).find_map(|number| {
        let due = state.is_flush_due();
        write(&state, vec![put(Table::Live, &number.to_string(), &value)]);
        // Each write of the same key replaces the one before.
        write(&state, vec![put(Table::Lease, "a", &value)]);
        (state.disk_bytes() > 0).then_some((due, state.disk_bytes()))
    });
    let (due, size) = flushed.expect("a megabyte is flushed");
    assert!(due && !state.is_flush_due());
    assert!((800_000..1_100_000).contains(&size), "{size}");
}

#[test]
fn damage_is_detected() {
    let check = |damage: fn(&Path)| check_damage(damage, "the data of this member is damaged");
    check(|dir| files(dir, ".sst").iter().for_each(|path| flip(path, 20)));
    check(|dir| files(dir, ".sst").iter().for_each(|path| fs::remove_file(path).unwrap()));
    check(|dir| files(dir, ".sst").iter().for_each(|path| fs::write(path, b"").unwrap()));
    check(|dir| fs::remove_file(dir.join("CURRENT")).unwrap());
    check(|dir| files(dir, "MANIFEST").iter().for_each(|path| flip(path, 20)));
    check(|dir| fs::remove_dir_all(dir).and_then(|()| fs::create_dir(dir)).unwrap());
}

#[test]
fn the_directory_of_a_newer_version_is_rejected() {
    let newer = |dir: &Path| {
        let mut options = rocksdb::Options::default();
        options.create_missing_column_families(true);
        let names = Table::ALL.map(Table::name).into_iter().chain(["frobs"]);
        drop(DB::open_cf(&options, dir, names).unwrap());
    };
    check_damage(newer, "written by a newer version");
}

#[test]
fn a_disk_failure_is_final() {
    let (dir, state) = new_state();
    write(&state, vec![put(Table::Live, "a", "1")]);
    // No new file can be created any more.
    fs::rename(generation_dir(dir.path(), 1), dir.path().join("elsewhere")).unwrap();
    let failure = state.flush().expect_err("the directory is gone");
    assert!(failure.why.contains("flushing"), "{failure}");
    fs::rename(dir.path().join("elsewhere"), generation_dir(dir.path(), 1)).unwrap();
    assert_eq!(state.flush(), Err(failure.clone()));
    assert_eq!(
        state.write(StateBatch { writes: vec![put(Table::Live, "a", "1")] }),
        Err(failure.clone())
    );
    assert_eq!(state.view(|read| read.get(Table::Live, b"a")), Err(failure));
}

#[test]
fn a_background_failure_is_reported() {
    let (dir, state) = new_state();
    fs::rename(generation_dir(dir.path(), 1), dir.path().join("elsewhere")).unwrap();
    let filler = "x".repeat(64 * 1024);
    let writes =
        |number: u32| StateBatch { writes: vec![put(Table::Live, &number.to_string(), &filler)] };
    // After some writes, the memory is full.
    let failed = (0..10_000).find_map(|number| state.write(writes(number)).err());
    let failure = failed.expect("writes must stop when nothing can be flushed");
    assert_eq!(state.view(|read| read.get(Table::Live, b"0")), Err(failure));
}

/// No client reads the damaged key, but compaction does. It must not copy the damage.
#[test]
fn damage_found_by_compaction_is_final_and_can_be_located() {
    let (dir, state) = new_state();
    for key in 0..50_u64 {
        // The values can't be compressed, so they are most of the table.
        let word = |at: u64| {
            (at + key).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29).wrapping_mul(at | 1)
        };
        let filler: String = (0..500).map(|at| format!("{:016x}", word(at))).collect();
        write(&state, vec![put(Table::Live, &format!("{key}"), &filler)]);
    }

    // What was just rewritten is not compacted again on its own.
    state.rewrite(Table::Live).unwrap();

    let large = |path: &PathBuf| fs::metadata(path).unwrap().len() > 100_000;
    let rotten = tables(&state).into_iter().find(large).expect("the values lie in some table");

    // New data may be in the cache, from which compaction would copy it undamaged.
    drop(state);
    flip(&rotten, 20_000);
    let state = open(dir.path());

    let failure = state.rewrite(Table::Live).expect_err("the block can't be read");
    assert_eq!(state.failure(), Some(failure.clone()));
    assert_eq!(
        state.view(|read| read.get(Table::Live, b"1")),
        Err(failure.clone()),
        "nothing is served"
    );
    assert_eq!(state.write(StateBatch { writes: vec![put(Table::Live, "a", "1")] }), Err(failure));

    let problems = check_files(&tables(&state), &mut |_| true).unwrap();
    let name = rotten.file_name().unwrap().to_str().unwrap();
    assert!(format!("{problems:?}").contains(name), "{name}: {problems:?}");
}

#[test]
fn a_rewritten_table_contains_nothing_that_was_overwritten() {
    let (_dir, state) = new_state();

    let contains_text = |text: &str| {
        let in_file =
            |path| fs::read(path).unwrap().windows(text.len()).any(|part| part == text.as_bytes());
        tables(&state).into_iter().any(in_file)
    };

    write(&state, vec![put(Table::Trust, "key", "sealed with the old key")]);
    state.flush().unwrap();
    assert!(contains_text("sealed with the old key"));

    let (reading, began) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        // This reader may still need the old value when the rewrite begins.
        scope.spawn(|| {
            state.view(|_| {
                reading.send(()).unwrap();
                std::thread::sleep(std::time::Duration::from_millis(200));
            });
        });
        began.recv().unwrap();
        write(&state, vec![put(Table::Trust, "key", "sealed with the new key")]);
        state.rewrite(Table::Trust).unwrap();
    });

    assert!(contains_text("sealed with the new key") && !contains_text("sealed with the old key"));
}

#[test]
fn the_size_on_disk_follows_the_data() {
    let (_dir, state) = new_state();
    assert_eq!(state.disk_bytes(), 0);
    write(&state, vec![put(Table::Live, "a", &"x".repeat(10_000))]);
    state.flush().unwrap();
    assert!(state.disk_bytes() > 10_000);
}

#[tokio::test]
async fn a_failure_is_noticed_at_once_and_later() {
    let (_dir, state) = new_state();
    let waiting = state.clone();
    let noticed = tokio::spawn(async move { waiting.wait_for_failure().await });
    tokio::task::yield_now().await;
    assert!(!noticed.is_finished());
    state.mark_failed(StorageFailure::damaged("000007.sst", "a test"));
    noticed.await.unwrap();
    state.wait_for_failure().await;
}

#[test]
#[ignore = "slow"]
fn the_manifest_does_not_grow_with_the_number_of_flushes() {
    let (_dir, state) = new_state();
    // The manifest records the first and the last key of every file.
    let key = "k".repeat(crate::limits::MAX_KEY_BYTES);
    let recorded_bytes = 8 << 20;
    for round in 0..recorded_bytes / (2 * key.len()) {
        write(&state, vec![put(Table::Live, &key, &round.to_string())]);
        state.flush().unwrap();
    }

    let (db_dir, _) = state.data_files().unwrap();
    let files = std::fs::read_dir(db_dir).unwrap().map(Result::unwrap);
    let manifests = files.filter(|file| file.file_name().to_string_lossy().starts_with("MANIFEST"));
    let bytes: u64 = manifests.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    assert!((1..recorded_bytes as u64 / 2).contains(&bytes), "{bytes}");
}
