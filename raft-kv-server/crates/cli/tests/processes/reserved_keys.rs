//! The reserved keys of tasks and state on a real member. The command line and `etcdctl`
//! can read them but not write them with any request. Only a delete of all keys is allowed.

use crate::etcdctl::Etcdctl;
use crate::process::one_member;

#[test]
#[ignore = "needs etcd"]
fn raw_requests_cannot_write_reserved_keys() {
    let (temp_dir, member) = one_member();
    let etcdctl = Etcdctl::of(&member, temp_dir.path());
    let expected_parts = ["_rk/", "typed API"];

    member.cli(&["put", "_rk/t/x", "v"]).assert_fails(1, &expected_parts);
    member.cli(&["put", "_rk", "v"]).assert_success();
    member.cli(&["del", "_rk/t", "--prefix"]).assert_fails(1, &expected_parts);
    member.cli(&["del", "_rk/f"]).assert_fails(1, &expected_parts);
    etcdctl.run(&["put", "_rk/t/x", "v"]).assert_fails(1, &expected_parts);
    etcdctl.run(&["del", "_rk/t/x", "_rk/u"]).assert_fails(1, &expected_parts);

    // Transactions and locks are rejected too.
    etcdctl
        .run_with_input(&["txn"], "\nput a b\n\nput _rk/t/x v\n\n")
        .assert_fails(1, &expected_parts);
    etcdctl.run(&["lock", "_rk/lock", "true"]).assert_fails(1, &expected_parts);

    etcdctl.run(&["get", "_rk/", "--prefix"]).assert_success();
    member.cli(&["get", "_rk/", "--prefix"]).assert_success();
    let left = member.cli(&["get", "", "--prefix"]).json();
    assert_eq!(left["count"], 1, "{left}");

    etcdctl.run(&["del", "", "--prefix"]).assert_success();
    member.cli(&["get", "_rk"]).assert_fails(6, &["does not exist"]);
}
