//! Changes every byte that matters, one at a time: the damage is found at its offset. Undamaged
//! files are never reported as damaged.

use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_kv_consensus::check::{CheckAborted, Problem, Severity};
use raft_kv_consensus::ext::ProblemExt;
use raft_kv_store::tables::{StateBatch, StateStore, Table};
use raft_kv_types::error::StorageFailure;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

use super::*;
use crate::generations::generation_dir;
use crate::state::tests::new_state;
use crate::state::{StateDb, StateOptions};

fn all(_: u64) -> bool {
    true
}

/// A closed state of several tables with compressed, uncompressed, small and large values.
fn state(values: usize) -> TempDir {
    let (dir, state) = new_state();
    let mut chance = rand::rngs::StdRng::seed_from_u64(7);
    for table in [Table::Live, Table::Values, Table::Past] {
        let mut writes = Vec::new();
        for number in 0..values {
            let mut value = vec![b'x'; 1 + number % 700];
            if number % 2 == 0 {
                chance.fill_bytes(&mut value);
            }
            writes.push((table, Bytes::from(format!("key-{number:06}")), Some(value.into())));
        }
        state.write(StateBatch { writes }).unwrap();
    }
    state.flush().unwrap();
    state.rewrite(Table::Values).unwrap();
    dir
}

fn db_dir(dir: &TempDir) -> PathBuf {
    generation_dir(dir.path(), 1)
}

fn files(dir: &Path, with: &str) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut tables: Vec<_> = paths.filter(|path| path.to_string_lossy().contains(with)).collect();
    tables.sort();
    assert!(!tables.is_empty(), "no {with} in {}", dir.display());
    tables
}

fn data_files(dir: &TempDir) -> Vec<PathBuf> {
    [".sst", ".blob"].map(|ending| files(&db_dir(dir), ending)).concat()
}

/// Changes the byte at `at` of `path` while `run` runs.
fn flipped<R>(path: &Path, at: usize, bit: u8, run: impl FnOnce() -> R) -> R {
    let original = fs::read(path).unwrap();
    let mut bytes = original.clone();
    bytes[at] ^= 1 << bit;
    fs::write(path, bytes).unwrap();
    let result = run();
    fs::write(path, original).unwrap();
    result
}

fn problems(dir: &Path) -> Vec<Problem> {
    let (problems, found) = check_state(dir, &mut all).unwrap();
    assert!(
        found.is_none() || !problems.iter().any(|problem| problem.severity == Severity::Damage)
    );
    problems
}

#[test]
fn undamaged_tables_of_every_size_have_no_problems() {
    for values in [1, 10, 3000] {
        let dir = state(values);
        let tables = data_files(&dir);
        assert_eq!(check_files(&tables, &mut all).unwrap(), []);
        let severity = |problem: &Problem| problem.severity;
        assert!(
            problems(dir.path()).iter().map(severity).all(|severity| severity == Severity::Note)
        );
    }
}

#[test]
fn damage_to_every_byte_of_a_table_is_found() {
    let dir = state(12);
    for table in data_files(&dir) {
        let len = fs::metadata(&table).unwrap().len() as usize;
        assert!(len > 500, "several blocks or values");
        for at in 0..len {
            let problems = flipped(&table, at, (at % 8) as u8, || {
                check_files(std::slice::from_ref(&table), &mut all).unwrap()
            });
            let [problem] = &problems[..] else { panic!("byte {at} of {len}: {problems:?}") };
            assert_eq!(problem.file, table.display().to_string());
            assert!(problem.offset.unwrap() <= at as u64, "byte {at}: {problem}");
        }
    }
}

#[test]
fn a_damaged_block_is_reported_with_its_offset() {
    let dir = state(3000);
    let table = files(&db_dir(&dir), ".sst")
        .into_iter()
        .max_by_key(|path| fs::metadata(path).unwrap().len());
    let table = table.unwrap();
    let len = fs::metadata(&table).unwrap().len() as usize;
    for at in [0, len / 3, len / 2, len - 60, len - 1] {
        let problems =
            flipped(&table, at, 3, || check_files(std::slice::from_ref(&table), &mut all).unwrap());
        let offset = problems[0].offset.unwrap() as usize;
        // Before compression, a block of data has 4 KiB, and a block of an index or filter has 16
        // KiB.
        assert!(offset <= at && at - offset < 20 * 1024, "byte {at}: {}", problems[0]);
    }
}

#[test]
fn a_misplaced_block_is_detected() {
    let dir = state(3000);
    let tables = files(&db_dir(&dir), ".sst");
    let [one, other] = [&tables[0], &tables[1]].map(|path| fs::read(path).unwrap());
    assert_ne!(one, other);
    // The first block of another file, with its own valid checksum.
    let len = one.len().min(other.len()) - 100;
    fs::write(&tables[0], [&other[..len], &one[len..]].concat()).unwrap();
    assert_eq!(check_files(&tables[..1], &mut all).unwrap()[0].offset, Some(0));
}

#[test]
fn damage_to_every_byte_of_the_manifest_is_found() {
    let dir = state(10);
    let manifest = &files(&db_dir(&dir), "MANIFEST")[0];
    for at in 0..fs::metadata(manifest).unwrap().len() as usize {
        let problems = flipped(manifest, at, (at % 8) as u8, || {
            super::state::check_manifest(&db_dir(&dir), &mut all).unwrap()
        });
        let problem = problems.unwrap_or_else(|| panic!("byte {at}"));
        assert!(
            problem.offset.unwrap() <= at as u64 && problem.file.contains("MANIFEST"),
            "{problem}"
        );
    }
    let problems = flipped(manifest, 100, 0, || problems(dir.path()));
    assert!(problems.iter().any(|problem| problem.severity == Severity::Damage));
}

#[test]
fn damage_to_every_byte_of_current_is_found() {
    let dir = state(1);
    let current = db_dir(&dir).join("CURRENT");
    for at in 0..fs::metadata(&current).unwrap().len() as usize {
        let problems = flipped(&current, at, (at % 7) as u8, || problems(dir.path()));
        assert!(problems[0].file.ends_with("CURRENT"), "byte {at}: {problems:?}");
    }
}

#[test]
fn missing_truncated_and_left_over_files_are_reported() {
    let dir = state(10);
    let table = files(&db_dir(&dir), ".sst")[0].clone();
    let original = fs::read(&table).unwrap();

    let check = |severity: Severity, part: &str| {
        let problems = problems(dir.path());
        let named = problems
            .iter()
            .find(|problem| problem.severity == severity && problem.description.contains(part));
        assert!(named.is_some(), "{part}: {problems:?}");
    };

    fs::write(&table, &original[..original.len() - 1]).unwrap();
    check(Severity::Damage, "footer");

    fs::remove_file(&table).unwrap();
    check(Severity::Damage, "No such file");

    fs::write(&table, &original).unwrap();
    assert!(problems(dir.path()).iter().all(|problem| problem.severity == Severity::Note));

    fs::write(table.with_file_name("999999.sst"), b"").unwrap();
    fs::create_dir(dir.path().join("db-00000000")).unwrap();
    check(Severity::Note, "next start removes it");

    fs::remove_dir_all(db_dir(&dir)).unwrap();
    fs::remove_dir_all(dir.path().join("db-00000000")).unwrap();
    check(Severity::Damage, "holds no state");
}

#[test]
fn a_missing_or_truncated_blob_file_is_reported_and_prevents_the_start() {
    let dir = state(10);
    let blob = files(&db_dir(&dir), ".blob").remove(0);
    let check = || {
        let is_named = |problem: &Problem| Path::new(&problem.file) == blob;
        assert!(problems(dir.path()).iter().any(is_named), "{:?}", problems(dir.path()));
        assert_eq!(Path::new(&verify_state(dir.path()).unwrap_err().file), blob);

        let failure = StateDb::open(dir.path(), StateOptions::default()).err().unwrap();
        assert!(failure.is_damage && failure.file.ends_with(".blob"), "{failure}");
    };

    fs::write(&blob, &fs::read(&blob).unwrap()[..100]).unwrap();
    check();
    fs::remove_file(&blob).unwrap();
    check();
}

#[test]
fn a_check_can_be_stopped() {
    let dir = state(10);
    let mut left = 3;
    let mut pace = |_| {
        left -= 1;
        left > 0
    };
    assert!(matches!(check_state(dir.path(), &mut pace), Err(CheckAborted::Stopped)));
}

#[test]
fn an_unreadable_file_is_not_reported_as_damaged() {
    let check = |errno: rustix::io::Errno, severity: Severity| {
        let problem = Problem::unreadable(Path::new("x.sst"), &errno.into());
        assert_eq!(problem.severity, severity, "{errno}");
        assert_eq!(
            StorageFailure::from(problem).is_damage,
            severity == Severity::Damage,
            "{errno}"
        );
    };
    check(rustix::io::Errno::MFILE, Severity::Unseen);
    check(rustix::io::Errno::ACCESS, Severity::Unseen);
    check(rustix::io::Errno::IO, Severity::Damage);
    check(rustix::io::Errno::NOENT, Severity::Damage);
}
