//! The limits of tenants on the command line, for etcd clients and in the metrics.

use serde_json::json;

use crate::etcdctl::Etcdctl;
use crate::process::{one_member, wait_until};

#[test]
#[ignore = "needs etcd"]
fn limits_are_shown_and_enforced() {
    let (folder, member) = one_member();
    member.cli(&["put", "a/key", "12345"]).assert_success();
    member
        .cli(&["quota", "tenant", "set", "--prefix", "a/", "--bytes", "12", "--keys", "5"])
        .assert_success();
    member
        .cli(&["quota", "tenant", "set", "--prefix", "a/", "--keys", "off", "--reads", "1/s"])
        .assert_success();
    let expected = json!([{
        "id": 0,
        "prefix": "a/",
        "limits": { "bytes": 12, "keys": null, "leases": null, "reads": 1, "writes": null },
        "usage": { "bytes": 10, "keys": 1, "leases": 0, "complete": true },
    }]);
    assert_eq!(member.cli(&["quota", "tenant", "ls"]).json()["tenants"], expected);

    member
        .cli(&["put", "a/more", ""])
        .assert_fails(1, &["prefix a/", "bytes (the limit is 12)", "raft-kv quota tenant set"]);
    let etcdctl = Etcdctl::of(&member, folder.path());
    etcdctl.run(&["put", "a/more", "x"]).assert_fails(1, &["ResourceExhausted", "bytes (the limit is 12)"]);
    etcdctl.run(&["put", "b/more", "x"]).assert_success();
    let is_limited = || etcdctl.run(&["get", "a/key"]).stderr.contains("too many requests for the prefix a/");
    wait_until("reads are limited", is_limited);
    let page = member.metrics();
    for line in [
        r#"raft_kv_tenant_usage{tenant="0",resource="bytes"} 10"#,
        r#"raft_kv_tenant_limit{tenant="0",resource="reads"} 1"#,
    ] {
        assert!(page.lines().any(|found| found == line), "no {line:?} in {page}");
    }

    member.cli(&["quota", "tenant", "set", "--user", "u", "--bytes", "1"]).assert_fails(1, &["prefix"]);
    let set = member.cli_text(&["quota", "tenant", "set", "--user", "u"]);
    assert!(set.stderr.contains("authentication is not enabled"), "{set:?}");
    member.cli(&["quota", "tenant", "set", "--bytes", "1"]).assert_fails(2, &["--prefix"]);
    member.cli(&["quota", "tenant", "rm", "--prefix", "a/"]).assert_success();
    member.cli(&["quota", "tenant", "rm", "--prefix", "a/"]).assert_fails(6, &["raft-kv quota tenant ls"]);
    member.cli(&["put", "a/more", ""]).assert_success();
}
