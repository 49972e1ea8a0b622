//! Model of an archiver that writes and removes files and is killed at random points. Every
//! revision and time outside the reported gaps must be restorable from files that exist and
//! continue each other.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use raft_kv_types::time::from_millis;

use super::*;

/// A position in a cluster in which each log entry makes one revision.
fn position(revision: Revision) -> Position {
    Position { revision, index: revision.unsigned_abs() }
}

fn entry(since: Revision, to: Revision, made: i64, tag: Option<u64>) -> ArchiveFile {
    ArchiveFile { to: position(to), since: position(since), made, tag }
}

#[test]
fn file_names_round_trip() {
    let full = entry(0, 7, 1_795_341_600, None);
    let changes = entry(7, 1_000_000_007, 1_795_341_601, None);
    assert_eq!(full.name(), "full-00000000000000000007_00000000000000000007-20261122T100000Z.rkb");

    for entry in [full, changes, ArchiveFile { made: MAX_TIME, tag: Some(7), ..full }] {
        assert_eq!(ArchiveFile::parse(&entry.name()), Some(entry));
    }

    for foreign in [
        "full-7-20261122T100000Z.rkb",
        "full-00000000000000000000_00000000000000000000-20261122T100000Z.rkb",
        "changes-00000000000000000007_00000000000000000007-00000000000000000007_00000000000000000007-20261122T100000Z.rkb",
        "full-00000000000000000007_00000000000000000007-20261322T100000Z.rkb",
        "full-00000000000000000007_00000000000000000007-2026112\u{e4}100000Z.rkb",
        "full-00000000000000000007_00000000000000000007-20261122T100000Z.7.rkb",
        "full.part",
        "archive.lock",
        "",
    ] {
        assert_eq!(ArchiveFile::parse(foreign), None, "{foreign}");
    }
}

#[test]
fn another_archiver_closes_a_gap() {
    let file = |since, to, tag| entry(since, to, to, Some(tag));
    let mut catalog =
        Catalog::of([file(0, 10, 1), file(10, 12, 1), file(0, 20, 1), file(20, 25, 1)]);
    assert_eq!(catalog.gaps().len(), 1);
    catalog.add(file(10, 30, 2));
    assert_eq!(catalog.gaps(), []);
    let files = catalog.files_for(RestoreTo::Revision(15)).unwrap();
    assert_eq!(files.changes, [file(10, 12, 1), file(10, 30, 2)]);
}

#[test]
fn late_times_of_a_paused_archiver_are_ignored() {
    let file = |since, to, made, tag| entry(since, to, made, Some(tag));
    let prompt =
        [file(0, 10, 100, 1), file(10, 20, 110, 1), file(20, 30, 120, 1), file(30, 40, 130, 1)];
    let catalog =
        Catalog::of(prompt.into_iter().chain([file(10, 15, 900, 2), file(15, 50, 901, 2)]));
    let files = catalog.files_for(RestoreTo::Time(from_seconds(125))).unwrap();
    assert!(
        files.certain == position(30)
            && prompt[1..].iter().all(|file| files.changes.contains(file)),
        "{files:?}"
    );
}

#[test]
fn files_are_selected_by_revision_and_time() {
    let full = |to, made| entry(0, to, made, None);
    let changes = |since, to, made| entry(since, to, made, None);

    // There is a gap after revision 20.
    let catalog =
        Catalog::of([full(10, 100), changes(10, 15, 110), changes(15, 20, 120), full(40, 200)]);
    let check = |to: RestoreTo, expect: Result<(Revision, usize), &str>| {
        let found = catalog.files_for(to).map(|lead| (lead.full.to.revision, lead.changes.len()));
        match (found, expect) {
            (Ok(found), Ok(expect)) => assert_eq!(found, expect, "{to:?}"),
            (Err(rejection), Err(part)) => {
                assert!(rejection.to_string().contains(part), "{to:?}: {rejection}")
            }
            (found, _) => panic!("{to:?}: {found:?}"),
        }
    };

    check(RestoreTo::Revision(9), Err("starts with revision 10"));
    check(RestoreTo::Revision(10), Ok((10, 1)));
    check(RestoreTo::Revision(11), Ok((10, 1)));
    check(RestoreTo::Revision(16), Ok((10, 2)));
    check(RestoreTo::Revision(20), Ok((10, 2)));
    check(RestoreTo::Revision(21), Err("a gap after revision 20 and continues with revision 40"));
    check(RestoreTo::Revision(40), Ok((40, 0)));
    check(RestoreTo::Revision(41), Err("ends at revision 40; it does not contain revision 41"));
    check(RestoreTo::End, Ok((40, 0)));

    check(RestoreTo::Time(from_millis(99_999)), Err("the requested point is older"));
    check(RestoreTo::Time(from_millis(100_000)), Ok((10, 1)));
    check(RestoreTo::Time(from_millis(110_500)), Ok((10, 2)));
    check(RestoreTo::Time(from_millis(120_900)), Ok((10, 2)));
    check(RestoreTo::Time(from_millis(121_000)), Err("has a gap"));
    check(RestoreTo::Time(from_millis(200_000)), Ok((40, 0)));
    check(RestoreTo::Time(from_millis(i64::MAX)), Ok((40, 0)));

    assert_eq!(catalog.gaps(), [(changes(15, 20, 120), full(40, 200))]);
    assert_eq!(Catalog::default().files_for(RestoreTo::End).unwrap_err().to_string(), {
        Rejection::invalid("archive", "it contains no full backup").to_string()
    });
}

#[test]
fn a_missing_file_is_named_and_told_from_a_gap() {
    let file = |since, to| entry(since, to, to, None);
    let (full, removed) = (file(0, 10), file(15, 20));
    let files = [full, file(10, 15), removed, file(20, 25), file(0, 25), file(0, 40), file(40, 45)];
    assert_eq!(Catalog::of(files).missing_after(full, position(45)), None);
    let rest = Catalog::of(files.into_iter().filter(|file| *file != removed));
    let missing = rest.missing_after(full, position(45)).unwrap();
    let part = missing.split('*').nth(1).unwrap();
    assert!(removed.name().contains(&format!("{part}1970")), "{missing}");
}

/// Whether it is noticed if any file of changes is removed, also one without a revision.
fn removed_files_are_noticed() -> bool {
    let idle = Position { revision: 15, index: 17 };
    let files = [
        entry(0, 10, 100, None),
        entry(10, 15, 110, None),
        ArchiveFile { to: idle, ..entry(15, 0, 120, None) },
        ArchiveFile { since: idle, ..entry(0, 20, 130, None) },
    ];
    assert_eq!(Catalog::of(files).check_end(position(20)), Ok(()));
    files[1..].iter().all(|removed| {
        Catalog::of(files.into_iter().filter(|file| file != removed))
            .check_end(position(20))
            .is_err()
    })
}

fn a_time_after_the_end_is_rejected() -> bool {
    let reaches = |to| RestoreTo::Time(from_millis(to)).check_reached(&"archive".into(), 7, 1250);
    assert!(reaches(1250).is_ok());
    reaches(1251).is_err_and(|error| error.to_string().contains("ends at 1970-01-01T00:00:01.250Z"))
}

#[test]
fn the_end_of_an_archive_is_checked() {
    assert!(removed_files_are_noticed() && a_time_after_the_end_is_rejected());
}

fn a_broken_chain_is_noticed() -> bool {
    let files = [entry(0, 10, 100, None), entry(10, 15, 110, None), entry(15, 20, 120, None)];
    assert_eq!(Catalog::of(files).broken_after(position(20)), None);
    files.iter().zip([0, 10, 15]).all(|(removed, reached)| {
        let mut catalog = Catalog::of(files);
        catalog.remove(*removed);
        let found = catalog.broken_after(position(20));
        catalog.add(entry(0, 20, 130, None));
        found == Some(reached) && catalog.broken_after(position(20)).is_none()
    })
}

#[test]
fn an_archiver_does_not_continue_a_broken_chain() {
    assert!(a_broken_chain_is_noticed());
}

#[derive(Clone, Copy, Debug)]
enum ModelStep {
    /// Commits this number of revisions.
    Commit(i64),
    /// Writes everything committed to a file.
    Close,
    /// Makes a full backup while changes continue.
    Full,
    /// Compacts the cluster at its newest revision.
    Compact,
    /// Kills the archiver and starts another one.
    Restart,
    /// Removes files older than this number of seconds, and is killed after this number of files.
    Prune(i64, usize),
}

fn step() -> impl Strategy<Value = ModelStep> {
    prop_oneof![
        6 => (1..5i64).prop_map(ModelStep::Commit),
        6 => Just(ModelStep::Close),
        2 => Just(ModelStep::Full),
        1 => Just(ModelStep::Compact),
        1 => Just(ModelStep::Restart),
        1 => (0..40i64, 0..6usize).prop_map(|(keep, files)| ModelStep::Prune(keep, files)),
    ]
}

/// A cluster and its archiver, which makes all decisions by the catalog.
#[derive(Default)]
struct ArchiverModel {
    clock: i64,
    revision: Revision,
    compacted: Revision,
    catalog: Catalog,
    tail: Option<ArchiveFile>,
    /// When each revision was archived, in milliseconds since 1970.
    dated: BTreeMap<Revision, i64>,
    /// A time that was to be kept but can no longer be restored, with its revision.
    lost: Option<(i64, Revision)>,
    missing: BTreeSet<Revision>,
}

impl ArchiverModel {
    fn full(&mut self) {
        let full = entry(0, self.revision, self.clock, None);
        self.catalog.add(full);
        self.tail.get_or_insert(full);
    }

    /// Like the archiver: continues after the last file, or after a gap if the history was
    /// compacted.
    fn settle(&mut self) {
        while let Some(tail) = self.tail {
            if tail.to.revision + 1 >= self.compacted || tail.to.revision == self.revision {
                return;
            }
            self.tail = self.catalog.next_full(tail);
            let next = self.tail.map_or(self.revision, |next| next.to.revision);
            self.missing.extend(tail.to.revision + 1..next);
        }
        self.full();
    }

    fn step(&mut self, step: ModelStep) {
        self.clock += 1;

        match step {
            ModelStep::Commit(many) => self.revision += many,
            ModelStep::Close => {
                self.settle();
                let since = self.tail.unwrap().next() - 1;
                if since < self.revision {
                    let changes = entry(since, self.revision, self.clock, None);
                    self.dated
                        .extend((since + 1..=self.revision).map(|at| (at, self.clock * 1000)));
                    self.catalog.add(changes);
                    self.tail = Some(changes);
                }
            }
            ModelStep::Full => {
                self.settle();
                self.full();
            }
            ModelStep::Compact => self.compacted = self.revision,
            ModelStep::Restart => {
                let names: Vec<_> = self
                    .catalog
                    .fulls
                    .iter()
                    .chain(&self.catalog.changes)
                    .map(|entry| entry.name())
                    .collect();
                self.catalog =
                    Catalog::of(names.iter().map(|name| ArchiveFile::parse(name).unwrap()));
                self.tail = self.catalog.last();
                self.settle();
            }
            ModelStep::Prune(keep, files) => {
                let since = self.clock - keep;
                let before = self.restorable_times(since);
                if let Some((_, obsolete)) = self.catalog.obsolete(since) {
                    for entry in obsolete.into_iter().take(files) {
                        self.catalog.remove(entry);
                    }
                }
                self.lost = before.difference(&self.restorable_times(since)).next().copied();
            }
        }
    }

    /// The times since `since` that can be restored, each with the revision that its files reach.
    fn restorable_times(&self, since: i64) -> BTreeSet<(i64, Revision)> {
        let led = |at: i64| {
            let lead = self.catalog.files_for(RestoreTo::Time(from_seconds(at))).ok()?;
            Some((
                at,
                lead.changes.last().map_or(lead.full.to.revision, |last| {
                    last.to.revision.max(lead.full.to.revision)
                }),
            ))
        };
        (since.max(0)..=self.clock).filter_map(led).collect()
    }

    /// Checks that every revision and time that should be restorable is.
    fn check(&self) -> Result<(), String> {
        let Some(first) = self.catalog.fulls.first() else { return Ok(()) };
        let last =
            self.catalog.changes.last().into_iter().chain(self.catalog.fulls.last()).max().unwrap();

        for to in first.to.revision..=last.to.revision {
            let lead = self.catalog.files_for(RestoreTo::Revision(to));
            // Revisions that are not archived yet have no file, but an older full backup may
            // include them.
            if self.missing.contains(&to) || self.tail.is_some_and(|tail| tail.to.revision < to) {
                continue;
            }

            let lead = lead.map_err(|rejection| format!("revision {to}: {rejection}"))?;
            let mut reached_revision = lead.full.to.revision;
            for changes in &lead.changes {
                if changes.since.revision > reached_revision {
                    return Err(format!("{changes:?} does not continue after {reached_revision}"));
                }
                reached_revision = reached_revision.max(changes.to.revision);
            }

            if lead.full.to.revision > to || reached_revision < to {
                return Err(format!("wrong files for revision {to}: {lead:?}"));
            }
        }

        if let Some(lost) = self.lost {
            return Err(format!("{lost:?} should have been kept"));
        }

        for at in first.made..=self.clock {
            let Ok(lead) = self.catalog.files_for(RestoreTo::Time(from_seconds(at))) else {
                continue;
            };

            let reached_revision = lead
                .changes
                .last()
                .map_or(lead.full.to.revision, |last| last.to.revision.max(lead.full.to.revision));
            let expect = self
                .dated
                .iter()
                .filter(|(_, dated)| **dated <= at * 1000)
                .map(|(at, _)| *at)
                .max();
            if lead.full.made > at || expect.is_some_and(|expect| reached_revision < expect) {
                return Err(format!("second {at}, revision {expect:?}: {lead:?}"));
            }
        }

        Ok(())
    }
}

fn run(steps: &[ModelStep]) -> Result<(), String> {
    let mut model = ArchiverModel { revision: 1, ..ArchiverModel::default() };
    for (number, step) in steps.iter().enumerate() {
        model.step(*step);
        model.check().map_err(|why| format!("after step {number}, {step:?}: {why}"))?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 256, ..ProptestConfig::default() })]

    #[test]
    fn every_archived_revision_and_time_is_restorable(steps in prop::collection::vec(step(), 1..60)) {
        run(&steps).map_err(TestCaseError::fail)?;
    }
}
