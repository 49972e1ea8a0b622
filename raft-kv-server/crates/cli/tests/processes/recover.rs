//! The command `recover` as an operator uses it: its output, exit codes and preconditions, and
//! SIGKILL at any moment.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::custom_root::{CustomRoot, example};
use crate::process::{
    CommandOutput, Member, cli_on, command, command_on, copy, kill_when, metrics, one_member,
    raft_kv, run, token_file, wait_until,
};

fn recover(data_dir: &Path, args: &[&str]) -> CommandOutput {
    cli_on(data_dir, &[&["recover"], args].concat())
}

const KEYS: usize = 20;

/// Creates three members and kills all of them. Returns the data directory of the first member and
/// those of the others.
fn lost_cluster(dir: &Path) -> (PathBuf, [PathBuf; 2]) {
    let mut members = Member::init(dir).grow(3, dir, &[]);
    for number in 0..KEYS {
        members[0].cli(&["put", &format!("k{number}"), "v"]).json();
    }
    let others = [members.remove(1).kill(), members.remove(1).kill()];
    (members.remove(0).kill(), others)
}

fn status(response: &Value) -> &str {
    response["status"].as_str().expect("a status")
}

fn restart_and_check(data_dir: &Path, id: &Value) -> Member {
    let member = Member::restart(data_dir);
    assert_eq!(member.id, id.as_str().expect("an id"));
    let count = member.cli(&["get", "k", "--prefix", "--count-only"]).json();
    assert_eq!(count["count"], KEYS, "{count}");
    member
}

#[test]
#[ignore = "slow"]
fn recovery_reports_its_result_and_excludes_old_members() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (dir, others) = lost_cluster(temp_dir.path());
    let before = fs::read(dir.join("node")).unwrap();
    let possible = recover(&dir, &["--dry-run"]).json();
    assert_eq!(status(&possible), "possible");
    assert_eq!(possible["old"]["others"].as_array().unwrap().len(), 2);
    assert_eq!(possible["old"]["epoch"], Value::from(1));
    assert_eq!(possible["new"], Value::Null);
    let durable = possible["old"]["last_durable"].as_u64().unwrap();
    let committed = possible["old"]["last_committed"].as_u64().unwrap();
    let applied = possible["old"]["applied"].as_u64().unwrap();
    assert!(applied <= committed && committed <= durable, "{possible}");
    assert_eq!(possible["old"]["uncertain"], durable - committed);
    // Without `--yes` the command changes nothing and reports that with its exit code.
    let without_yes = recover(&dir, &[]);
    without_yes.assert_fails(1, &["nothing was changed", "--yes"]);
    assert_eq!(serde_json::from_str::<Value>(without_yes.stdout.trim()).unwrap(), possible);
    let text = raft_kv(&["recover", "--data-dir", dir.to_str().unwrap(), "--dry-run"]);
    for part in [
        "would start epoch 2",
        "last durable entry",
        "last known committed",
        "two diverging clusters",
    ] {
        assert!(text.stdout.contains(part), "{text:?}");
    }
    assert_eq!(fs::read(dir.join("node")).unwrap(), before);
    for mode in ["--yes", "--dry-run"] {
        recover(&dir, &[mode, "--margin", "0"]).assert_fails(1, &["at least 1"]);
    }
    recover(&dir, &["--yes", "--dry-run"]).assert_fails(2, &["cannot be used with"]);
    recover(temp_dir.path(), &["--yes"]).assert_fails(1, &["it holds no member"]);

    let recovery = recover(&dir, &["--yes"]).json();
    assert_eq!(status(&recovery), "done");
    assert_eq!(recovery["new"]["epoch"], Value::from(2));
    assert_ne!(recovery["new"]["id"], recovery["old"]["id"]);
    let aside = PathBuf::from(recovery["new"]["set_aside"].as_str().unwrap());
    assert!(aside.starts_with(&dir) && aside.join("log").join("marker").exists());
    let member = restart_and_check(&dir, &recovery["new"]["id"]);
    assert!(
        member.revision() >= recovery["new"]["kept_revision"].as_i64().unwrap() + 1_000_000_000
    );
    recover(&dir, &["--yes"]).assert_fails(1, &["another process uses it"]);

    // The certificates of the old members are no longer accepted by the client listener.
    let etcd_addr = member.etcd_addr().to_owned();
    assert!(metrics(&dir, &etcd_addr).contains("200 OK"));
    let old = others[0].clone();
    let page = std::panic::catch_unwind(move || metrics(&old, &etcd_addr));
    assert!(
        page.is_err() || page.is_ok_and(|page| !page.contains("200 OK")),
        "an old member was accepted"
    );

    // A lost member that is started again learns that it was removed. It exits with instructions.
    // That can happen during the start, or after it.
    let until_exit = |args: &[&str]| match Member::start(args, &others[0]) {
        Ok(member) => member.running.finish().unwrap(),
        Err(failed_start) => failed_start,
    };
    until_exit(&["start"])
        .assert_fails(5, &["was removed", "move or empty its data directory", "to join again"]);
    // It can't return with its old data, neither with its ID nor with a token.
    let token = token_file(temp_dir.path(), &member.token());
    let args = ["start", "--token-file", &token, "--join", &member.addr];
    until_exit(&args).assert_fails(5, &["was removed", "to join again"]);
    // Its directory is moved away, and the member joins again with an empty one.
    let kept = others[0].with_extension("epoch-1");
    fs::rename(&others[0], &kept).unwrap();
    let two = member.add_member("two", temp_dir.path());
    member.wait_for_voters(2);
    assert_eq!(two.value("k0"), "v");
    assert!(kept.join("node").exists());
}

#[test]
#[ignore = "slow"]
fn killed_recovery_can_be_repeated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let (image, _) = lost_cluster(temp_dir.path());
    // Measures how long an uninterrupted recovery takes.
    let backup_dir = temp_dir.path().join("whole");
    copy(&image, &backup_dir);
    let began = Instant::now();
    assert_eq!(status(&recover(&backup_dir, &["--yes"]).json()), "done");
    let takes = began.elapsed();
    let paths = [
        "staging.recover",
        "staging.recover/state",
        "staging.recover/log/marker",
        "staging.complete",
        "epoch-1",
        "epoch-1/node",
    ];
    let waits = (0..8).map(|part| KillTime::Elapsed(takes * part / 8));
    for (number, moment) in paths.into_iter().map(KillTime::PathExists).chain(waits).enumerate() {
        let dir = temp_dir.path().join(format!("killed-{number}"));
        copy(&image, &dir);
        kill_during_recovery(&dir, &moment);
        // After the commit point, the command only finishes the installation of the new member.
        let is_committed = dir.join("staging.complete").exists() || dir.join("epoch-1").exists();
        let response = recover(&dir, &["--yes"]).json();
        let expected = if is_committed { "alone" } else { "done" };
        assert_eq!(status(&response), expected, "{moment:?}: {response}");

        if number % 2 == 0 {
            let epoch = if is_committed { "old" } else { "new" };
            restart_and_check(&dir, &response[epoch]["id"]).running.kill();
        }
        fs::remove_dir_all(&dir).unwrap();
    }
}

/// The moment at which the process is killed.
#[derive(Debug)]
enum KillTime {
    /// As soon as this file or directory exists.
    PathExists(&'static str),
    Elapsed(Duration),
}

/// Starts a recovery in `dir` and kills it, unless it ends first.
fn kill_during_recovery(dir: &Path, moment: &KillTime) {
    let began = Instant::now();
    kill_when(command_on(dir, &["recover", "--yes"]), || match moment {
        KillTime::PathExists(name) => dir.join(name).exists(),
        KillTime::Elapsed(wait) => began.elapsed() >= *wait,
    });
}

#[test]
#[ignore = "slow"]
fn recovery_of_a_locked_directory_needs_its_key() {
    let (temp_dir, mut one) = one_member();
    let mut two = one.add_member("two", temp_dir.path());
    one.wait_for_voters(2);

    let key = one.cli(&["autolock", "on"]).json()["unlock_key"].as_str().unwrap().to_owned();
    wait_until("both members are locked", || {
        let mut query = command_on(&one.data_dir, &["autolock", "status"]);
        query.env("RAFT_KV_UNLOCK_KEY", &key);
        let settled = run(query, &[]).json()["settled"] == true;
        let locked =
            [&one, &two].iter().all(|member| !member.data_dir.join("cert/key.pem").exists());
        settled && locked
    });

    two.running.kill();
    one.running.kill();
    let dir = one.data_dir.clone();

    for args in [&["--yes"][..], &["--dry-run"]] {
        recover(&dir, args).assert_fails(1, &["is locked"]);
    }
    let recovery =
        run(command_on(&dir, &["recover", "--yes", "--unlock-key-file", "-"]), key.as_bytes())
            .json();
    assert_eq!(status(&recovery), "done");
    assert!(!dir.join("cert/key.pem").exists(), "the key is not stored unencrypted");

    let mut start = command(&["start"]);
    start.env("RAFT_KV_UNLOCK_KEY", &key);
    let member = Member::start_command(start, &dir).unwrap();
    assert_eq!(member.id, recovery["new"]["id"].as_str().unwrap());
}

/// Like the example of `docs/src/operate/external-ca.md`: the signing key is not stored in the
/// cluster.
#[test]
#[ignore = "needs openssl"]
fn recovery_with_an_external_key_needs_the_signer() {
    let temp_dir = tempfile::tempdir().unwrap();
    let root = CustomRoot::new(temp_dir.path().join("ca"), &[&example("signer.sh")]);
    let one = Member::init_with(
        temp_dir.path(),
        &root.with_signer(&["--ca-cert", &root.file("chain.pem")]),
    );
    let two = one.add_member_with("two", temp_dir.path(), &root.with_signer(&[]));
    one.wait_for_voters(2);

    two.kill();
    let dir = one.kill();

    for option in ["--yes", "--dry-run"] {
        recover(&dir, &[option]).assert_fails(1, &["--external-signer"]);
    }
    assert_eq!(
        status(&recover(&dir, &root.with_signer(&["--dry-run"])).json()),
        "possible",
        "nothing was changed"
    );
    let recovery = recover(&dir, &root.with_signer(&["--yes"])).json();
    assert_eq!(Member::restart(&dir).id, recovery["new"]["id"].as_str().unwrap());
}
