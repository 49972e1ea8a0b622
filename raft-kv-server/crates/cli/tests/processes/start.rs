//! `raft-kv start` with the same settings again and again, as a service does it.

use std::fs;
use std::process::Command;

use raft_kv::certificates::ClusterToken;
use test_kit::{Process, Signal};

use crate::process::{
    Member, TOKEN, command, free_address, get, new_member, one_member, path_str, raft_kv, run,
    spawn, text_field, token_file, wait_for_success,
};

#[test]
#[ignore = "slow"]
fn same_settings_start_a_member_again() {
    let (temp_dir, one) = one_member();
    let (token, listen) = (token_file(temp_dir.path(), &one.token()), free_address());
    let config = temp_dir.path().join("raft-kv.toml");
    let text = format!(
        "name = \"two\"\njoin = [\"{}\"]\ntoken-file = \"{token}\"\nlisten-addr = \"127.0.0.1:1\"\n\
         etcd-addr = \"{}\"\nscrub-rate = \"8MiB\"\n",
        one.addr,
        free_address()
    );
    fs::write(&config, text).unwrap();
    let data_dir = temp_dir.path().join("two");
    // The environment replaces the address in the file.
    let with_settings = |args: &[&str]| {
        let mut command = command(args);
        command.args(["--config", path_str(&config)]).env("RAFT_KV_LISTEN_ADDR", &listen);
        command
    };
    let start = || Member::start_command(with_settings(&["start"]), &data_dir);
    let mut ids = Vec::new();
    for _ in 0..3 {
        let mut member = start().unwrap();
        assert_eq!(&member.addr, &listen);
        assert_eq!(&member.cluster, &one.cluster);
        ids.push(member.id.clone());
        one.wait_for_voters(2);
        ignore_hangup(&mut member.running);
        member.stop();
        // The token is only needed once.
        let _ = fs::remove_file(&token);
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");

    let check = |mut show: Command, expect: &[(&str, &str, &str)]| {
        show.args(["--json", "--scrub-interval", "1h", "--data-dir"]).arg(&data_dir);
        let shown = run(show, &[]).json();
        for (name, value, source) in expect {
            let settings = shown["settings"].as_array().unwrap();
            let setting = settings.iter().find(|setting| setting["name"] == *name).unwrap();
            let value_and_source = (text_field(setting, "value"), text_field(setting, "source"));
            assert_eq!(value_and_source, ((*value).to_owned(), (*source).to_owned()), "{name}");
        }
    };
    let expect = [
        ("scrub-interval", "1h", "flag"),
        ("listen-addr", listen.as_str(), "environment"),
        ("scrub-rate", "8MiB", "file"),
        ("worker-heartbeat", "5s", "default"),
    ];
    check(with_settings(&["config", "show"]), &expect);
    // With a file, the member listens where the file says, or at the default address.
    fs::write(&config, "").unwrap();
    check(with_settings(&["config", "show"]), &[("etcd-addr", "0.0.0.0:2379", "default")]);
    check(
        command(&["config", "show"]),
        &[("name", "two", "remembered"), ("listen-addr", listen.as_str(), "remembered")],
    );
}

#[test]
#[ignore = "slow"]
fn member_that_was_started_too_early_does_not_serve_a_cluster_of_its_own() {
    let (temp_dir, one) = one_member();
    one.cli(&["put", "k", "v"]).assert_success();
    let data_dir = one.stop();
    let start = |token: &str| {
        let token = token_file(temp_dir.path(), token);
        Member::start(&["start", "--join", "127.0.0.1:1", "--token-file", &token], &data_dir)
    };
    let move_data = format!("`mv {0} {0}.old`", data_dir.display());
    let (token, other) =
        (ClusterToken::generate().to_string(), ClusterToken::generate().to_string());
    let advice = ["has a cluster of its own", &*move_data, "start it without --join"];
    start(&token).unwrap_err().assert_fails(1, &advice);
    // Without a token, the others could belong to the same cluster.
    let mut one = Member::start(&["start", "--join", "127.0.0.1:1"], &data_dir).unwrap();
    one.running.next_message("has a cluster of its own").unwrap();

    one.cli_with_input(&["token", "add", "--token-file", "-"], token.as_bytes()).assert_success();
    one.stop();
    let one = start(&token).unwrap();
    assert_eq!(one.cli(&["get", "k"]).json()["count"], 1);

    // The rest of a larger cluster serves, even if its token was replaced.
    let two = one.add_member("two", temp_dir.path());
    one.wait_for_voters(2);
    one.cli(&["member", "rm", "two", "--force"]).assert_success();
    drop(two);
    one.stop();
    start(&other).unwrap();
}

#[test]
#[ignore = "slow"]
fn joining_member_is_live_and_becomes_ready_with_its_data() {
    let temp_dir = tempfile::tempdir().unwrap();
    // The snapshot takes several seconds.
    let one =
        Member::init_with(temp_dir.path(), &["--snapshot-rate", "64KiB", "--etcd-addr", "off"]);
    for key in ["a", "b"] {
        let value: Vec<u8> = (0..300_000).map(|_| rand::random()).collect();
        one.cli_with_input(&["put", key, "-"], &value).assert_success();
    }

    let (data_dir, probes) = (temp_dir.path().join("two"), free_address());
    let options = [
        "--json",
        "--etcd-addr",
        "off",
        "--metrics-addr",
        &probes,
        "--data-dir",
        path_str(&data_dir),
    ];
    let mut two = spawn(one.join_command("two", &one.token(), &options));
    two.next_message("receiving a snapshot").unwrap();

    assert_eq!(get(&probes, "/livez").0, 200);
    assert_eq!(get(&probes, "/readyz/serializable_read").0, 503);
    assert_eq!(two.stdout.next_line(), None, "it has no data yet");

    assert_eq!(two.next_json().unwrap()["event"], "serving");
    raft_kv(&["get", "a", "--serializable", "--data-dir", path_str(&data_dir)]).assert_success();
}

#[test]
#[ignore = "slow"]
fn lines_for_the_journal_begin_with_their_priority() {
    let priorities = |journal: &str| {
        let script = format!("JOURNAL_STREAM={journal} \"$0\" config check --config no/such/file");
        let mut check = Command::new("sh");
        check.args(["-c", &script, env!("CARGO_BIN_EXE_raft-kv")]);
        check.env_remove("RUST_LOG").env("RAFT_KV_LISTEN_ADR", "127.0.0.1:1");
        let checked = run(check, &[]);
        checked.assert_fails(2, &["did you mean RAFT_KV_LISTEN_ADDR?", "no/such/file"]);
        let priority = |line: &str| line.strip_prefix('<')?.split('>').next().map(str::to_owned);
        checked.stderr.lines().map(priority).collect::<Option<String>>()
    };
    // The variable names the file that was standard error when the service started.
    assert_eq!(priorities("$(stat -L -c %d:%i /proc/self/fd/2)").as_deref(), Some("433"));
    assert_eq!(priorities("1:1"), None);
}

fn ignore_hangup(running: &mut Process) {
    running.signal(Signal::HUP).unwrap();
    running.next_message("ignored SIGHUP").unwrap();
}

#[test]
#[ignore = "slow"]
fn commands_use_the_member_on_this_machine() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut start = new_member("one", &["--json"]);
    let data_dir = temp_dir.path().join("one");
    let on_this_machine = |args: &[&str]| {
        let mut command = command(args);
        command.env("RAFT_KV_DATA_DIR", &data_dir);
        run(command, &[])
    };

    start.env("RAFT_KV_DATA_DIR", &data_dir).env("RAFT_KV_LISTEN_ADR", "127.0.0.1:1");
    let mut running = spawn(start);
    running
        .next_message(
            "unknown environment variable RAFT_KV_LISTEN_ADR; did you mean RAFT_KV_LISTEN_ADDR?",
        )
        .unwrap();
    assert_eq!(running.next_json().unwrap()["event"], "serving");
    wait_for_success("the member accepts writes", || on_this_machine(&["put", "k", "v"]));
    running.stop().unwrap().assert_success();

    on_this_machine(&["check"]).assert_success();
    on_this_machine(&["config", "check"]).assert_success();
    on_this_machine(&["config", "check", "--name", "two"])
        .assert_fails(2, &["the member one, not two"]);

    let off = [
        "config",
        "check",
        "--data-dir",
        "d",
        "--etcd-addr",
        "off",
        "--advertise-etcd-addr",
        "h:1",
    ];
    raft_kv(&off).assert_fails(2, &["advertise-etcd-addr is set"]);

    let mut misspelled = command(&["config", "check", "--data-dir", "d"]);
    misspelled.env("RAFT_KV_LISTEN_ADR", "127.0.0.1:1");
    let checked = run(misspelled, &[]);
    checked.assert_success();
    assert!(checked.stderr.contains("did you mean RAFT_KV_LISTEN_ADDR?"), "{checked:?}");

    let mut unlocking = command(&["autolock", "unlock", "--data-dir", "d"]);
    unlocking.env("RAFT_KV_UNLOCK_KEY_FILE", "no/such/file");
    run(unlocking, &[]).assert_fails(2, &["unlock key from no/such/file"]);

    let mut joining = command(&["config", "check", "--data-dir", "d"]);
    joining.env(TOKEN, "t");
    run(joining, &[]).assert_fails(2, &["invalid settings", "add `--join HOST:PORT"]);
    raft_kv(&["config", "check", "--data-dir", "d", "--join", "h:1"])
        .assert_fails(2, &["--token-file FILE"]);
}

#[test]
#[ignore = "slow"]
fn settings_that_can_not_work_are_reported() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("token");
    raft_kv(&["token", "generate", "--out", path_str(&file)]).assert_success();
    let join = ["config", "check", "--data-dir", "d", "--token-file", path_str(&file), "--join"];
    raft_kv(&[&join[..], &["a:1,b:1"]].concat()).assert_success();
    raft_kv(&[&join[..], &["a:1,b:1,a:1"]].concat())
        .assert_fails(2, &["join: a:1 is in the list twice"]);
    fs::write(&file, "t").unwrap();
    raft_kv(&[&join[..], &["a:1,b:1"]].concat()).assert_fails(2, &["invalid join token"]);
    raft_kv(&["config", "check", "--data-dir", path_str(&file)])
        .assert_fails(2, &["is not a directory"]);
    let (data_dir, addr) = (temp_dir.path().join("one"), free_address());
    let start =
        ["start", "--data-dir", path_str(&data_dir), "--etcd-addr", &addr, "--metrics-addr", &addr];
    raft_kv(&start).assert_fails(2, &["metrics-addr and etcd-addr have the same address"]);
}

#[test]
#[ignore = "slow"]
fn a_replay_repeats_no_audit_line() {
    let (_dir, mut member) = crate::process::one_member();
    let compact = |member: &mut Member| {
        let revision = member.put("k", "v");
        crate::process::with_client(&member.data_dir, None, async |client| {
            client.compact(revision, false).await.unwrap()
        });
        let line = member.running.next_message("through").unwrap();
        assert!(line.contains(&format!(r#""object":"{revision}""#)), "{line}");
    };

    compact(&mut member);
    compact(&mut Member::restart(&member.kill()));
}
