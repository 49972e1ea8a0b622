//! The basic commands, and what they say without a quorum.

use serde_json::Value;

use crate::process::{
    Member, cluster_of, command, free_address, one_member, path_str, raft_kv, spawn, wait_until,
};

#[test]
#[ignore = "slow"]
fn last_member_says_that_it_has_no_quorum() {
    let (_dir, members) = cluster_of(3);
    members[0].put("after", "the start");

    // Binary keys and values are returned unchanged by every member.
    let revision = members[0].cli(&["put", "--escaped", "k\\xff", "\\x00\\xfe"]).json()["revision"]
        .as_i64()
        .unwrap();
    for member in &members {
        let response = member.cli(&["get", "--escaped", "k\\xff"]).json();
        assert_eq!(response["kvs"][0]["key_base64"], "a/8=");
        assert_eq!(response["kvs"][0]["value_base64"], "AP4=");
        assert_eq!(response["kvs"][0]["mod_revision"], revision);
    }

    for (stopped, member) in members.into_iter().enumerate() {
        if stopped == 2 {
            wait_until("the last member knows no leader", || {
                let status = member.cli(&["status"]);
                status.code == Some(3) && status.stdout.contains(r#""leader":null"#)
            });
            member.cli_text(&["put", "k", "v"]).assert_fails(3, &["no leader"]);
            member.cli_text(&["get", "k"]).assert_fails(3, &["no leader", "--serializable"]);

            // The request gets no time of its own to wait for a leader. On a busy machine, even the
            // connection can take longer than this timeout.
            let with_timeout = |args: &[&str], code: i32, message: &str| {
                wait_until(&format!("{args:?} ends with {code}"), || {
                    let output = member.cli_text(&[args, &["--timeout", "1s"]].concat());
                    output.code == Some(code) && output.stderr.contains(message)
                });
            };
            with_timeout(&["put", "k", "v"], 3, "no leader");
            with_timeout(&["get", "after", "--serializable"], 0, "");
            with_timeout(&["status"], 3, "the cluster is unavailable");

            let list = member.cli(&["member", "ls"]).json();
            let all = list["members"].as_array().unwrap();
            let responding = all.iter().filter(|member| member["responds"] == true).count();
            assert_eq!(list["stale"], Value::from(true), "{list}");
            assert_eq!(all.len(), 3, "{list}");
            assert_eq!(responding, 1, "{list}");
            member.cli(&["status", "health"]).assert_fails(1, &["3 members are unhealthy"]);
        }
        member.stop();
    }
}

#[test]
fn every_command_works_on_one_member() {
    let (temp_dir, one) = one_member();
    let empty = one.revision();
    assert_eq!(one.cli(&["put", "a", "1"]).json()["revision"], empty + 1);
    one.cli_with_input(&["put", "b", "-"], b"line\n").json();
    let response = one.cli(&["get", "a", "z", "--limit", "1"]).json();
    assert_eq!(response["count"].as_i64(), Some(2));
    assert_eq!(response["more"].as_bool(), Some(true));
    assert_eq!(response["kvs"][0]["value"], "1");
    assert_eq!(one.value("b"), "line\n");
    one.cli(&["get", "missing"]).assert_fails(6, &["missing", "does not exist"]);

    let text = b"version(\"a\") = \"1\"\n\nput a 2 --prev-kv\nget a\n\nget b\n\n";
    let response = one.cli_with_input(&["txn"], text).json();
    assert_eq!(response["succeeded"], true);
    assert_eq!(response["responses"][0]["put"]["prev"]["value"], "1");
    assert_eq!(response["responses"][1]["get"]["kvs"][0]["value"], "2");

    let lease = one.cli(&["lease", "grant", "600"]).json();
    let id = lease["id"].as_str().unwrap();
    one.cli(&["put", "leased", "v", "--lease", id]).json();
    assert_eq!(one.cli(&["lease", "ttl", id, "--keys"]).json()["keys"][0]["key"], "leased");
    assert_eq!(one.cli(&["lease", "keep-alive", id, "--once"]).json()["granted_ttl"], 600);
    assert_eq!(one.cli(&["lease", "ls"]).json()["leases"][0]["id"], id);
    one.cli(&["lease", "revoke", id]).json();
    one.cli(&["get", "leased"]).assert_fails(6, &["does not exist"]);
    one.cli(&["lease", "ttl", id]).assert_fails(6, &["does not exist or has expired"]);

    assert_eq!(one.cli(&["del", "a", "--prev-kv"]).json()["prevs"][0]["value"], "2");
    assert_eq!(one.cli(&["del", "a"]).json()["deleted"], 0);
    let now = one.revision();
    one.cli(&["compact", &now.to_string()]).json();
    one.cli(&["get", "b", "--rev", "1"]).assert_fails(1, &["has been compacted"]);
    one.cli(&["watch", "b", "--rev", "1"]).assert_fails(1, &[]);

    let info = one.cli(&["status"]).json();
    assert_eq!([&info["member"], &info["leader"]], [&one.id, &one.id]);
    let health = one.cli(&["status", "health", "--timeout", "30s"]).json();
    assert_eq!(health["endpoints"][0]["healthy"], true);
    let unknown = format!("{},{}", one.addr, free_address());
    one.cli(&["status", "health", "--endpoints", &unknown]).assert_fails(1, &["unhealthy"]);
    let version = one.cli(&["version", "--timeout", "30s"]).json();
    assert_eq!(version["member"], version["client"]);
    assert!(version["cluster_version"].is_u64());
    assert_eq!(raft_kv(&["version", "--json"]).json()["member"], Value::Null);
    let add = one.cli(&["member", "add", "two", "--addr", "127.0.0.1:9"]).json();
    assert!(add["command"].as_str().unwrap().contains("--advertise-addr 127.0.0.1:9"), "{add}");
    one.cli(&["member", "add", "one", "--addr", "127.0.0.1:9"])
        .assert_fails(1, &["one", "is used by member"]);
    let (files, archive) =
        (temp_dir.path().join("files"), one.cli(&["cert", "issue", "away", "--out", "-"]));
    tar::Archive::new(archive.stdout.as_bytes()).unpack(&files).unwrap();
    raft_kv(&["get", "b", "--endpoints", &one.addr, "--cert-dir", path_str(&files)])
        .assert_success();
    one.cli(&["member", "rm", "nobody"]).assert_fails(6, &["nobody", "member ls"]);
    one.cli(&["member", "rm", "nobody", "no-one", "--if-exists"]).assert_success();
}

#[test]
#[ignore = "slow"]
fn command_with_a_timeout_waits_for_the_cluster() {
    let (_dir, one) = one_member();
    one.cli(&["put", "k", "v"]).json();
    let data_dir = one.stop();
    let get = ["--data-dir", path_str(&data_dir), "--json", "get", "k"];
    raft_kv(&get).assert_fails(3, &[]);
    let mut waiting = spawn(command(&[&["--timeout", "60s"][..], &get].concat()));
    let _one = Member::restart(&data_dir);
    assert_eq!(waiting.next_json().unwrap()["kvs"][0]["value"], "v");
    assert_eq!(waiting.finish().unwrap().code, Some(0));
}
