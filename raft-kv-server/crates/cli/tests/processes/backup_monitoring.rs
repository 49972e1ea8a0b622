//! The cluster's record of its backups, the alerts that depend on it, and backups through pipes.

use std::fs::{self, File};
use std::time::Duration;

use raft_kv::certificates::UnlockKey;
use raft_kv::serving::limits::MIN_ARCHIVER_OVERDUE_TIME;

use crate::archive::{archive, wait_for_event};
use crate::process::{
    LIMIT, Member, command, command_on, free_address, metric, one_member, path_str, raft_kv,
    raft_kv_with_input, run, spawn, text_field, wait_until, with_client,
};

const LAST_BACKUP: &str = "raft_kv_last_backup_timestamp_seconds";

#[test]
#[ignore = "slow"]
fn an_archiver_that_stops_is_reported() {
    let (temp_dir, member) = one_member();
    let key_file = temp_dir.path().join("key");
    raft_kv(&["backup", "key", path_str(&key_file)]).assert_success();

    // Unlike the test, the archiver is not given the unlock key.
    let unlock_key = text_field(&member.cli(&["autolock", "on"]).json(), "unlock_key");
    let cli = |args: &[&str]| {
        let mut command = command_on(&member.data_dir, args);
        command.env("RAFT_KV_UNLOCK_KEY", &unlock_key);
        run(command, &[])
    };
    let options = ["--key-file", path_str(&key_file)];
    let mut archiver = spawn(archive(&temp_dir.path().join("archive"), &member, &options));
    wait_for_event(&mut archiver, |event| event["event"] == "status");

    // The archive follows a rotation without a new full backup.
    cli(&["ca", "rotate"]).assert_success();
    let key: UnlockKey = unlock_key.parse().unwrap();
    wait_until("the cluster knows that the archive has the new root", || {
        let status =
            with_client(&member.data_dir, Some(&key), async |client| client.ca_status().await);
        status.is_ok_and(|status| status.backup_root == status.digests.first().copied())
    });
    assert_eq!(cli(&["status"]).json()["health"], "healthy");

    archiver.kill();
    let is_overdue = || {
        std::thread::sleep(Duration::from_secs(1));
        Ok((cli(&["status"]).json()["problems"][0] == "alert backup-overdue").then_some(()))
    };
    test_kit::wait_for("the alert", MIN_ARCHIVER_OVERDUE_TIME + LIMIT, is_overdue).unwrap();

    cli(&["backup", "retire-archiver"]).assert_success();
    wait_until("the alert has ended", || cli(&["status"]).json()["health"] == "healthy");
}

#[test]
#[ignore = "slow"]
fn backups_pass_through_standard_streams_and_count_once_they_are_written() {
    let (temp_dir, member) = one_member();
    member.put("greeting", "hello");
    let create = |output: &std::path::Path| {
        let mut create = command_on(&member.data_dir, &["backup", "create", "-"]);
        create.stdout(File::create(output).unwrap()).output().unwrap()
    };

    assert_eq!(create("/dev/full".as_ref()).status.code(), Some(5));
    assert_eq!(metric::<i64>(&member.metrics(), LAST_BACKUP), 0);

    let file = temp_dir.path().join("backup");
    assert!(create(&file).status.success());
    assert!(metric::<i64>(&member.metrics(), LAST_BACKUP) > 0);

    let backup = fs::read(&file).unwrap();
    raft_kv_with_input(&["backup", "verify", "-"], &backup).assert_success();
    raft_kv_with_input(&["backup", "verify", "-"], &backup[..backup.len() - 1])
        .assert_fails(5, &["standard input"]);
    raft_kv(&["backup", "verify", "-", "--key-file", "-"]).assert_fails(2, &["both"]);

    let (new, addr) = (temp_dir.path().join("new"), free_address());
    let restore = ["backup", "restore", "-", "--data-dir", path_str(&new)];
    run(command(&restore), &backup).assert_success();
    let start = ["start", "--listen-addr", &addr, "--etcd-addr", &free_address()];
    assert_eq!(Member::start(&start, &new).unwrap().value("greeting"), "hello");
}
