//! The limits on the history: its size, its length and its age.

use std::time::Duration;

use super::*;
use crate::limits::MIN_HISTORY_BYTES;

const MIB: usize = 1 << 20;

fn set(retention: Retention) -> Command {
    Command::Retention(RetentionChange::Set(retention))
}

fn share(bytes: Option<u64>, pressure: DiskPressure) -> Command {
    Command::Retention(RetentionChange::DiskShare(DiskShare { bytes, pressure }))
}

fn passed(term: Term, seconds: u64) -> Command {
    Command::Retention(RetentionChange::Enforce { term, elapsed: Duration::from_secs(seconds) })
}

fn put_bytes(key: &str, len: usize) -> Command {
    Command::Put(PutRequest::new(bytes(key), vec![7; len]))
}

fn usage(bench: &Bench) -> HistoryUsage {
    bench.view(read::history_usage).unwrap()
}

fn is_due(bench: &Bench) -> bool {
    bench.view(read::is_compaction_due).unwrap()
}

/// A cluster with a quota of 1 MiB and the default limits on its history.
fn with_small_quota() -> Bench {
    let mut bench = Bench::new();
    bench.ask(Command::Quota { bytes: Some(MIB as u64) }).unwrap();
    bench
}

fn stored_value_bytes(bench: &mut Bench) -> usize {
    bench.collect_all();
    bench.view(|view| view.scan(Table::Values, b"", None).map(|pair| pair.unwrap().1.len()).sum())
}

#[test]
fn one_key_under_a_small_quota_has_a_small_history() {
    let mut bench = with_small_quota();
    for round in 0..100 {
        bench.ask(put_bytes("k", MIB / 4)).unwrap();
        if round % 7 == 0 {
            bench.reopen();
        }
        let (stored, counted) = (stored_value_bytes(&mut bench), usage(&bench).bytes);
        assert!(stored <= 8 * MIB + MIB / 2, "{stored} bytes in round {round}");
        assert!(round < 32 || stored >= 7 * MIB, "{stored} bytes in round {round}");
        assert_eq!(
            counted as usize / (MIB / 4),
            stored / (MIB / 4) - 1,
            "all but the live value count"
        );
    }
    assert_eq!(usage(&bench).max_bytes, Some(MIN_HISTORY_BYTES));
}

#[test]
fn members_compact_alike_however_they_group_entries() {
    let entries: Vec<Vec<Command>> = (0..30)
        .map(|round| {
            vec![put_bytes("k", MIB / 2), put_bytes("rejected", MIB), put_bytes("small", round)]
        })
        .collect();
    let (mut at_once, mut one_by_one) = (with_small_quota(), with_small_quota());
    at_once.entries(&entries);
    for entry in entries {
        one_by_one.entries(&[entry]);
        one_by_one.collect_all();
    }
    assert!(at_once.machine.compacted() > 20);
    assert_eq!(at_once.hash(), one_by_one.hash());
    assert_eq!(usage(&at_once), usage(&one_by_one));
}

/// A history whose last revision alone exceeds the limit, and the revision before that one.
fn after_oversized_delete(pressure: DiskPressure) -> (Bench, Revision) {
    let mut bench = Bench::new();
    bench.ask(set(Retention::UNLIMITED.bytes(HistoryBytes::AtMost(MIN_HISTORY_BYTES)))).unwrap();
    bench.ask(share(None, pressure)).unwrap();
    for key in 0..10 {
        bench.ask(put_bytes(&format!("large{key}"), MIB)).unwrap();
    }
    let before = bench.machine.revision();
    bench.ask(Command::Delete(DeleteRequest::prefix("large"))).unwrap();
    (bench, before)
}

#[test]
fn an_oversized_revision_is_kept_for_an_hour_with_or_without_writes() {
    for writes in [0, 20] {
        let (mut bench, before) = after_oversized_delete(DiskPressure::None);
        for _ in 0..writes {
            bench.ask(put_bytes("k", MIB)).unwrap();
        }
        let minute = Duration::from_secs(60);
        assert!(bench.view(|view| read::is_time_report_due(view, minute)).unwrap());

        // The time in the first report may have passed before the delete.
        for seconds in [100_000, 3599] {
            bench.ask(passed(1, seconds)).unwrap();
            assert!(bench.get("large0", before).is_some() && !is_due(&bench));
        }
        bench.ask(passed(1, 1)).unwrap();
        assert!(bench.machine.compacted() > before);
    }
}

#[test]
fn on_a_short_disk_an_oversized_revision_stays_until_others_fill_the_limit() {
    let (mut bench, before) = after_oversized_delete(DiskPressure::Short);
    for _ in 0..8 {
        bench.ask(put_bytes("k", MIB)).unwrap();
        assert!(bench.get("large0", before).is_some() && !is_due(&bench));
    }
    bench.ask(put_bytes("k", MIB)).unwrap();
    assert!(bench.machine.compacted() > before);
}

#[test]
fn a_low_disk_frees_an_oversized_revision_without_further_writes() {
    let (mut low_before, _) = after_oversized_delete(DiskPressure::Low);
    assert_eq!(stored_value_bytes(&mut low_before), 0);

    let (mut low_later, _) = after_oversized_delete(DiskPressure::None);
    low_later.ask(share(None, DiskPressure::Low)).unwrap();
    assert_eq!(stored_value_bytes(&mut low_later), 0);
}

#[test]
fn points_keep_more_and_are_reported() {
    let mut bench = with_small_quota();
    bench.ask(put_bytes("k", 600)).unwrap();
    let point = PointChange::Create {
        name: "p".into(),
        comment: String::new(),
        author: "a".into(),
        at: None,
        expires: None,
        now: 1,
    };
    bench.ask(Command::Point(point)).unwrap();

    bench.ask(put_bytes("k", 1)).unwrap();
    for _ in 0..24 {
        bench.ask(put_bytes("k", MIB / 2)).unwrap();
    }

    assert_eq!(usage(&bench).holding_points, 1);
    bench.ask(passed(1, 0)).unwrap();
    assert!(usage(&bench).bytes <= MIN_HISTORY_BYTES && !is_due(&bench));

    bench.collect_all();
    assert_eq!(bench.get("k", 2).unwrap().value.len(), 600);
}

#[test]
fn only_a_size_that_was_not_chosen_follows_the_disk() {
    let mut bench = Bench::new();
    for _ in 0..24 {
        bench.ask(put_bytes("k", MIB / 2)).unwrap();
    }
    bench.ask(set(Retention::UNLIMITED)).unwrap();
    bench.ask(share(Some(MIN_HISTORY_BYTES), DiskPressure::Short)).unwrap();
    assert_eq!(bench.machine.compacted(), -1);
    bench.reopen();
    bench.ask(set(Retention::default())).unwrap();
    assert!(usage(&bench).bytes <= MIN_HISTORY_BYTES);
    bench.ask(share(None, DiskPressure::None)).unwrap();
    assert_eq!(usage(&bench).max_bytes, Some(crate::limits::MAX_AUTO_HISTORY_BYTES));
}

#[test]
fn the_number_of_revisions_is_limited_only_by_its_own_command() {
    let mut bench = Bench::new();
    let has_too_many = |bench: &Bench| bench.view(read::has_too_many_revisions).unwrap();
    bench.ask(set(Retention::default().revisions(20))).unwrap();
    for revision in 2..=60 {
        bench.put("k", "v").unwrap();
        assert_eq!(has_too_many(&bench), revision >= 22, "{revision}");
    }

    // The leader proposes these commands much more often than every five minutes.
    let compacted = bench.machine.compacted();
    bench.ask(passed(1, 10)).unwrap();
    bench.ask(share(None, DiskPressure::None)).unwrap();
    assert_eq!(bench.machine.compacted(), compacted);
    assert!(!is_due(&bench));

    bench.ask(Command::Retention(RetentionChange::LimitRevisions)).unwrap();
    assert_eq!(bench.machine.compacted(), 40);
    assert!(!has_too_many(&bench));
}

#[test]
fn the_age_adds_up_over_leaders_and_restarts() {
    let mut bench = Bench::new();
    bench.ask(set(Retention::UNLIMITED.age(Duration::from_secs(100)))).unwrap();

    let is_report_due = |bench: &Bench, millis| {
        bench.view(|view| read::is_time_report_due(view, Duration::from_millis(millis))).unwrap()
    };
    assert!(!is_report_due(&bench, 5000), "there is no history");

    // Each leader writes one revision and reports one second.
    for term in 2..300 {
        bench.reopen();
        bench.term = term;
        bench.put("k", "v").unwrap();

        assert!(is_report_due(&bench, 1000) && !is_report_due(&bench, 999));
        bench.ask(passed(term, 1)).unwrap();
        bench.ask(passed(term - 1, 1000)).unwrap();

        let (revision, compacted) = (bench.machine.revision(), bench.machine.compacted());
        let kept = if revision < 102 { -1..=-1 } else { revision - 105..=revision - 100 };
        assert!(kept.contains(&compacted), "{compacted} at {revision}");
    }

    for _ in 0..2 {
        bench.ask(passed(bench.term, 100)).unwrap();
    }
    assert_eq!(usage(&bench).bytes, 0);
    assert!(!is_report_due(&bench, 5000), "an idle cluster stops to report");
}

#[test]
fn options_of_members_count_only_when_they_change() {
    let mut bench = Bench::new();
    let mut check = |change: RetentionChange, expect: u64| {
        bench.ask(Command::Retention(change)).unwrap();
        assert_eq!(usage(&bench).retention.revisions, Some(expect));
    };
    let keep = |count: u64| Retention::UNLIMITED.revisions(count);
    let start = |member: &str, count| RetentionChange::Options {
        member: member.into(),
        retention: keep(count),
    };
    check(start("one", 1), 1);
    check(start("new", 2), 1);
    check(RetentionChange::Set(keep(3)), 3);
    check(start("one", 1), 3);
    check(start("one", 4), 4);
}

#[test]
fn the_first_options_do_not_replace_the_limits_of_an_administrator() {
    for chosen in [Retention::default(), Retention::UNLIMITED.revisions(3)] {
        let mut bench = Bench::new();
        bench.ask(set(chosen)).unwrap();
        let start =
            RetentionChange::Options { member: "one".into(), retention: Retention::UNLIMITED };
        bench.ask(Command::Retention(start)).unwrap();
        assert_eq!(usage(&bench).retention, chosen);
    }
}

#[test]
fn small_limits_are_rejected_and_others_work_during_an_alarm() {
    let (mut bench, all) = (Bench::new(), Retention::UNLIMITED);
    let small = HistoryBytes::AtMost(MIN_HISTORY_BYTES - 1);
    for wrong in [all.age(Duration::ZERO), all.revisions(0), all.bytes(small)] {
        assert!(matches!(bench.ask(set(wrong)), Err(Rejection::Invalid { .. })), "{wrong:?}");
    }
    for _ in 0..3 {
        bench.put("k", "v").unwrap();
    }
    bench.ask(Command::Alarm(AlarmRequest::Activate(VOTER, AlarmKind::NoSpace))).unwrap();
    bench.ask(set(all.revisions(u64::MAX).age(Duration::MAX / 2))).unwrap();
    bench.ask(passed(1, u64::MAX)).unwrap();
    assert_eq!(bench.machine.compacted(), -1);
    bench.ask(set(all.revisions(1))).unwrap();
    assert_eq!(bench.machine.compacted(), 3);
}
