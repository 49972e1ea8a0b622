//! The quota on the command line, and a real disk that fills up.

use raft_kv::monitoring::AlertKind;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::etcdctl::Etcdctl;
use crate::namespaces::with_small_disk;
use crate::process::{Member, one_member, run, wait_until};

#[test]
#[ignore = "needs etcd"]
fn quota_is_reported_and_enforced() {
    let (temp_dir, member) = one_member();
    let status = member.cli(&["status"]).json();
    assert_eq!(status["live_bytes"], 0, "{status}");
    assert_eq!(status["quota"], 8u64 << 30, "{status}");

    member.cli(&["put", "key", "12345"]).assert_success();
    let set = member.cli(&["quota", "set", "10"]).json();
    assert_eq!(set["live_bytes"], 8);
    assert_eq!(set["live_keys"], 1);
    assert_eq!(set["quota"], 10);

    let output = member.cli(&["put", "other", "value"]);
    output.assert_fails(1, &["8 bytes", "the quota of 10", "Delete keys", "raft-kv quota set"]);

    let etcdctl = Etcdctl::of(&member, temp_dir.path());
    let full = "etcdserver: mvcc: database space exceeded";
    etcdctl.run(&["put", "other", "value"]).assert_fails(1, &[full]);
    etcdctl.run(&["put", "key", "abcde"]).assert_success();
    let alarms = etcdctl.run(&["alarm", "list"]);
    assert_eq!(
        (alarms.code, alarms.stdout.as_str()),
        (Some(0), ""),
        "the quota raises no alarm: {alarms:?}"
    );
    member.cli(&["put", "key", "54321"]).assert_success();

    member.cli(&["quota", "set", "0"]).assert_fails(1, &["quota"]);
    member.cli(&["quota", "set", "lots"]).assert_fails(2, &["2GiB"]);

    let page = member.metrics();
    for line in [
        "etcd_server_quota_backend_bytes 10",
        "etcd_mvcc_db_total_size_in_bytes 8",
        "etcd_mvcc_db_total_size_in_use_in_bytes 8",
        "etcd_debugging_mvcc_keys_total 1",
    ] {
        assert!(page.lines().any(|found| found == line), "no {line:?} in {page}");
    }

    let info = member.cli(&["status"]).json();
    assert_eq!(info["live_bytes"], 8, "{info}");
    assert_eq!(info["quota"], 10, "{info}");
    assert!(info["disk_free"].as_u64().unwrap() > 0, "{info}");

    let off = member.cli(&["quota", "set", "off"]).json();
    assert_eq!(off["quota"], serde_json::Value::Null);
    // With a value, etcd's alerts would fire.
    assert!(!member.metrics().contains("etcd_server_quota_backend_bytes"));
    member.cli(&["put", "other", "value"]).assert_success();
}

#[test]
#[ignore = "slow"]
fn a_dry_run_is_rejected_like_the_real_command() {
    let (_dir, member) = one_member();
    member.put("key", "a long value");
    member.cli(&["rollback", "point", "create", "p"]).assert_success();
    let shortened = member.put("key", "short").to_string();
    member.cli(&["quota", "set", "10"]).assert_success();
    for args in [&["rollback", "to", "p", "--all"][..], &["undo", &shortened]] {
        for option in [&["--dry-run"][..], &[]] {
            member.cli(&[args, option].concat()).assert_fails(1, &["the quota of 10"]);
        }
    }
}

#[test]
#[ignore = "slow"]
fn limits_on_the_history_belong_to_the_cluster() {
    let (_dir, mut member) = one_member();
    let limits = |member: &Member, options: &[&str]| {
        let shown = member.cli(&[&["quota", "history"], options].concat()).json();
        ["max_age", "max_revisions", "max_bytes"].map(|limit| shown[limit].as_u64())
    };
    assert_eq!(limits(&member, &[]), [Some(7 * 24 * 3600), None, Some(1 << 30)]);
    member.cli(&["quota", "history", "--bytes", "1MiB"]).assert_fails(1, &["at least 8 MiB"]);
    member.cli(&["quota", "history", "--age", "8"]).assert_fails(2, &["with a unit"]);
    for value in ["1", "2", "3"] {
        member.cli(&["put", "key", value]).assert_success();
    }
    assert_eq!(
        limits(&member, &["--revisions", "1", "--age", "off"]),
        [None, Some(1), Some(1 << 30)]
    );
    let info = member.cli(&["status"]).json();
    assert!(info["compacted"].as_i64().unwrap() >= 3, "{info}");

    // These are the options that `raft-kv etcd` passes.
    let restart = |member: Member, option: &str| {
        Member::start(&["start", "--auto-compaction-retention", option], &member.stop()).unwrap()
    };
    member = restart(member, "off");
    wait_until("the member warns of other limits", || {
        std::iter::from_fn(|| member.running.stderr.next_line())
            .any(|line| line.contains("has other limits"))
    });
    assert_eq!(limits(&member, &[]), [None, Some(1), Some(1 << 30)]);
    member = restart(member, "2h");
    wait_until("a changed option sets the limits", || {
        limits(&member, &[]) == [Some(7200), None, None]
    });
}

/// The size of the small disk in MiB. A member keeps at least two log segments free, a fifth of
/// this size.
const DISK_MIB: usize = 160;

/// A file that occupies free disk space.
struct FillerFile(PathBuf);

impl FillerFile {
    /// Leaves `mib` MiB free, or less if less is available.
    fn with_free_space(disk: &Path, mib: u64) -> Self {
        let path = disk.join("filler");
        let free = |line: &str| line.split_whitespace().next_back()?.parse::<u64>().ok();
        let mut df = Command::new("df");
        df.args(["--block-size=1", "--output=avail"]).arg(disk);
        let shown = run(df, &[]);
        shown.assert_success();
        let free = shown.stdout.lines().last().and_then(free).expect("the output of df");
        let bytes = free.saturating_sub(mib << 20);
        let mut dd = Command::new("dd");
        dd.arg("if=/dev/zero").arg(format!("of={}", path.display()));
        dd.args([format!("count={bytes}"), "iflag=count_bytes".into(), "bs=64K".into()]);
        let output = run(dd, &[]);
        // The free space may have changed since it was measured. With `mib` 0 the disk is then
        // full, as intended.
        assert!(output.code == Some(0) || mib == 0, "{output:?}");
        Self(path)
    }

    fn remove(self) {
        fs::remove_file(self.0).unwrap();
    }
}

fn is_disk_low(member: &Member) -> bool {
    let info = member.cli(&["status"]).json();
    let low_members = info["disk_low"].as_array().unwrap();
    assert!(low_members.is_empty() || *low_members == [member.id.clone()], "{info}");
    info["disk_full"] == true
}

#[test]
#[ignore = "needs a mount of its own"]
fn writes_stop_on_a_full_disk_and_resume() {
    with_small_disk("quota::writes_stop_on_a_full_disk_and_resume", DISK_MIB, check_full_disk);
}

#[test]
#[ignore = "needs a mount of its own"]
fn a_small_disk_serves_a_hot_key_and_recovers() {
    let name = "quota::a_small_disk_serves_a_hot_key_and_recovers";
    with_small_disk(name, 512, |disk| {
        let member = Member::init(disk);
        let mut value = vec![0_u8; 1 << 20];
        rand::fill(&mut value[..]);
        crate::process::with_client(&member.data_dir, None, async |client| {
            // The log or the history alone would fill the disk. Writes may pause while space is
            // released.
            for _ in 0..520 {
                let put = async {
                    while client.put("hot", value.clone()).await.is_err() {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                };
                tokio::time::timeout(test_kit::LIMIT, put).await.expect("writes continue");
            }
        });

        crate::process::with_client(&member.data_dir, None, async |client| {
            // Live keys fill the disk. Their space must return without any further write.
            for number in 0.. {
                if let Err(error) = client.put(format!("big/{number:04}"), value.clone()).await {
                    assert!(error.to_string().contains("free some space"), "{error}");
                    break;
                }
            }
        });

        member.cli(&["del", "big/", "--prefix"]).assert_success();
        wait_until("the disk has room again", || !is_disk_low(&member));
        // A member frees the rest of the space only once it needs it. These keys do not fit unless
        // the files and the history let go of the deleted values.
        crate::process::with_client(&member.data_dir, None, async |client| {
            for number in 0..120 {
                let put = async {
                    while client.put(format!("new/{number:04}"), value.clone()).await.is_err() {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                };
                tokio::time::timeout(test_kit::LIMIT, put).await.expect("the space is reused");
            }
        });

        let info = member.cli(&["status"]).json();
        assert!((1..160 << 20).contains(&info["log_bytes"].as_u64().unwrap()), "{info}");
    });
}

fn check_full_disk(disk: &Path) {
    let member = Member::init(disk);
    member.cli(&["put", "before", "v"]).assert_success();
    assert!(!is_disk_low(&member));
    let filler = FillerFile::with_free_space(disk, 24);
    wait_until("disk space is low", || is_disk_low(&member));
    member
        .cli(&["put", "k", "v"])
        .assert_fails(1, &["disk", "nearly full", "free some space", "automatically"]);
    let gauges =
        || [AlertKind::DiskLow, AlertKind::WritesRefused].map(|kind| member.alert_gauge(kind));
    wait_until("the alerts are raised", || gauges() == [1, 1]);
    let health = member.cli(&["status", "health"]);
    assert!(health.code == Some(1) && health.stdout.contains("writes are refused"), "{health:?}");
    let temp_dir = tempfile::tempdir().unwrap();
    let etcdctl = Etcdctl::of(&member, temp_dir.path());
    etcdctl.run(&["put", "k", "v"]).assert_fails(1, &["etcdserver: mvcc: database space exceeded"]);
    // The alarm can be cleared manually, but is raised again while disk space is low.
    let alarm = "alarm:NOSPACE";
    assert!(etcdctl.run(&["alarm", "disarm"]).stdout.contains(alarm));
    wait_until("disk space is low again", || is_disk_low(&member));
    assert!(etcdctl.run(&["alarm", "list"]).stdout.contains(alarm));
    member.cli(&["del", "before"]).assert_success();
    let revision = member.revision().to_string();
    member.cli(&["compact", &revision, "--physical"]).assert_success();
    filler.remove();
    wait_until("writes are accepted", || !is_disk_low(&member));
    member.cli(&["put", "k", "v"]).assert_success();
    wait_until("the alerts have ended", || gauges() == [0, 0]);

    // The disk is completely full, so the final writes of a shutdown fail. No data may be lost.
    let filler = FillerFile::with_free_space(disk, 0);
    wait_until("disk space is low", || is_disk_low(&member));
    let data_dir = member.data_dir.clone();
    member
        .running
        .stop()
        .unwrap()
        .assert_fails(3, &["state", "No space left on device", "free some space"]);
    let error = Member::start(&["start"], &data_dir).expect_err("nothing can be written");
    error.assert_fails(3, &["No space left on device", "free some space"]);
    filler.remove();
    let member = Member::restart(&data_dir);
    // The alarm returns from the log for a moment.
    crate::process::wait_for_success("writes are accepted", || member.cli(&["put", "after", "v"]));
    wait_until("the alarm is cleared", || !is_disk_low(&member));
    for (key, count) in [("before", 0), ("k", 1), ("after", 1)] {
        assert_eq!(member.cli(&["get", key, "--count-only"]).json()["count"], count, "{key}");
    }
}
