//! Read replicas as real processes, with the command line and etcdctl.

use serde_json::Value;

use crate::etcdctl::Etcdctl;
use crate::process::{Member, one_member, raft_kv, wait_until};

/// The entry of `name` in the list of members; null while there is none.
fn listed(asked: &Member, name: &str) -> Value {
    asked.members().into_iter().find(|member| member["name"] == name).unwrap_or_default()
}

#[test]
#[ignore = "needs etcd"]
fn a_replica_serves_etcd_clients_and_stays_a_replica() {
    let (temp_dir, one) = one_member();
    let options = ["--replica", "--max-lag", "2s"];
    let replica = one.add_member_with("replica", temp_dir.path(), &options);
    let etcdctl = Etcdctl::of(&replica, temp_dir.path());
    etcdctl.run(&["put", "key", "value"]).assert_success();
    assert_eq!(etcdctl.run(&["get", "key", "--print-value-only"]).stdout, "value\n");
    let read_locally = || etcdctl.run(&["get", "key", "--consistency=s"]);
    wait_until("the replica is fresh", || read_locally().stdout.contains("value"));
    assert!(replica.metrics().lines().any(|line| line == "etcd_server_is_learner 0"));
    one.cli(&["member", "promote", "replica"]).assert_fails(1, &["never votes"]);

    let replica = Member::restart(&replica.stop());
    assert_eq!(listed(&replica, "replica")["role"], "replica");

    let mut voter = Member::start(&["start", "--replica"], &one.stop()).unwrap();
    voter.running.next_message("--replica has no effect").unwrap();
}

#[test]
#[ignore = "slow"]
fn settings_that_do_not_fit_are_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let data_dir = temp_dir.path().join("new");
    for (options, code, expected) in
        [(&["--replica"][..], 2, "--join"), (&["--max-lag", "1ms"], 2, "at least 100ms")]
    {
        let start = ["start", "--data-dir", data_dir.to_str().unwrap()];
        raft_kv(&[&start, options].concat()).assert_fails(code, &[expected]);
    }
}
