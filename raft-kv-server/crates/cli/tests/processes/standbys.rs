//! Read replicas and witnesses as real processes, with the command line and etcdctl.

use serde_json::Value;

use crate::etcdctl::Etcdctl;
use crate::process::{
    Member, cluster_of, one_member, path_str, raft_kv, run, token_file, wait_until,
};

const SECRET: &str = "a value that no witness may store";

/// The entry of `name` in the list of members; null while there is none.
fn listed(asked: &Member, name: &str) -> Value {
    asked.members().into_iter().find(|member| member["name"] == name).unwrap_or_default()
}

#[test]
#[ignore = "needs etcd"]
fn a_replica_serves_etcd_clients_and_stays_a_replica() {
    let (folder, one) = one_member();
    let options = ["--replica", "--max-lag", "2s"];
    let replica = one.add_member_with("replica", folder.path(), &options);
    let etcdctl = Etcdctl::of(&replica, folder.path());
    etcdctl.run(&["put", "key", "value"]).assert_success();
    assert_eq!(etcdctl.run(&["get", "key", "--print-value-only"]).stdout, "value\n");
    let read_locally = || etcdctl.run(&["get", "key", "--consistency=s"]);
    wait_until("the replica is fresh", || read_locally().stdout.contains("value"));
    assert!(replica.metrics().lines().any(|line| line == "etcd_server_is_learner 0"));
    one.cli(&["member", "promote", "replica"]).assert_fails(1, &["never votes"]);

    let mut replica = Member::start(&["start", "--witness"], &replica.stop()).unwrap();
    replica.running.next_message("--witness has no effect").unwrap();
    assert_eq!(listed(&replica, "replica")["role"], "replica");
}

#[test]
#[ignore = "needs etcd"]
fn two_members_and_a_witness_survive_each_loss() {
    let (folder, mut members) = cluster_of(2);
    members[0].cli(&["put", "before", SECRET]).assert_success();
    members.push(members[0].add_member_with("witness", folder.path(), &["--witness"]));
    wait_until("the witness votes", || listed(&members[0], "witness")["role"] == "witness");
    // The witness renews its certificate like every member.
    members[0].cli(&["ca", "rotate"]).assert_success();
    for lost in 0..3 {
        let data_dir = members.remove(lost).data_dir;
        members[0].cli(&["put", &format!("key{lost}"), SECRET]).assert_success();
        let shown = members[0].cli_text(&["member", "ls"]).stdout;
        assert!(lost == 2 || shown.contains("stores new writes now"), "{shown}");
        members.insert(lost, Member::restart(&data_dir));
        // The next member may only fail when this one has caught up.
        members[lost.min(1)].cli(&["get", "before"]).assert_success();
    }
    assert_eq!(members[1].revision(), 5);
    let witness = members.pop().unwrap();
    // Its certificate names no host, so that no client sends a value or a password to a stolen
    // witness.
    let etcdctl = Etcdctl::of(&members[0], folder.path()).at(&witness);
    etcdctl.run(&["--command-timeout=2s", "put", "k", "v"]).assert_fails(1, &["failed to verify"]);
    etcdctl
        .run(&["--command-timeout=2s", "--insecure-skip-tls-verify", "put", "k", "v"])
        .assert_fails(1, &["witness"]);
    raft_kv(&["get", "before", "--data-dir", path_str(&witness.data_dir)])
        .assert_fails(3, &["witness"]);
    members[0].cli(&["member", "promote", "witness"]).assert_fails(1, &["already votes"]);
    let shown = members[0].cli_text(&["status", "members"]).stdout;
    assert!(shown.contains(" witness "), "{shown}");
    let data_dir = witness.stop();
    let mut search = std::process::Command::new("grep");
    search.args(["-rqF", SECRET]).arg(&data_dir);
    assert_eq!(run(search, &[]).code, Some(1), "the witness has a value");
    raft_kv(&["recover", "--data-dir", path_str(&data_dir)]).assert_fails(1, &["witness"]);
}

#[test]
fn a_second_witness_does_not_remove_the_member_with_its_name() {
    let (folder, mut members) = cluster_of(3);
    let _witness = members[0].add_member_with("witness", folder.path(), &["--witness"]);
    wait_until("the witness votes", || listed(&members[0], "witness")["role"] == "witness");
    let addr = members[2].addr.clone();
    members.remove(2).stop();

    let (token, data_dir) =
        (token_file(folder.path(), &members[0].token()), folder.path().join("new"));
    let start =
        ["start", "--witness", "--name", "three", "--listen-addr", &addr, "--etcd-addr", "off"];
    let join =
        ["--join", &members[0].addr, "--token-file", &token, "--data-dir", path_str(&data_dir)];
    raft_kv(&[&start[..], &join].concat()).assert_fails(1, &["only one"]);
    assert_eq!(listed(&members[0], "three")["role"], "voter");
}

#[test]
fn settings_that_do_not_fit_are_rejected() {
    let folder = tempfile::tempdir().unwrap();
    let data_dir = folder.path().join("new");
    for (options, code, expected) in [
        (&["--replica"][..], 2, "--join"),
        (&["--replica", "--witness", "--join", "h:1"], 2, "either"),
        (&["--max-lag", "1ms"], 2, "at least 100ms"),
    ] {
        let start = ["start", "--data-dir", data_dir.to_str().unwrap()];
        raft_kv(&[&start, options].concat()).assert_fails(code, &[expected]);
    }
}
