//! Authors, history and undo: the command line and the JSON gateway, with real processes.

use std::io::{Read, Write};
use std::sync::Arc;

use raft_kv_pki::TLS_NAME;
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::process::{
    CommandOutput, Member, cluster_of, connect, json_lines, one_member, tls_config_for, wait_until,
};

/// The changes that `history` lists, without its last line.
fn history(member: &Member, args: &[&str]) -> Vec<Value> {
    let mut changes = json_lines(&member.cli(&[&["history"], args].concat()));
    changes.pop();
    changes
}

fn revision(response: &CommandOutput) -> String {
    response.json()["revision"].to_string()
}

#[test]
fn a_bad_change_is_found_and_undone() {
    let (temp_dir, members) = cluster_of(2);
    let (one, two) = (&members[0], &members[1]);
    let deploy = ClientFiles::issue(one, "deploy", temp_dir.path(), &[]);
    let as_deploy = |args: &[&str]| deploy.cli(&two.addr, args);
    let good = revision(&one.cli(&["put", "app/web", r#"{"image":"v1","replicas":3}"#]));
    one.cli(&["put", "app/db", "on"]).json();
    let bad = revision(&as_deploy(&[
        "put",
        "app/web",
        r#"{"image":"v1","replicas":0}"#,
        "--reason",
        "ticket 7",
    ]));
    as_deploy(&["del", "app/db"]).json();

    let changes = history(one, &["app/web"]);
    assert_eq!(
        changes.iter().map(|change| change["revision"].to_string()).collect::<Vec<_>>(),
        [&*bad, &*good]
    );
    let author = &changes[0]["author"];
    assert_eq!(
        [&author["kind"], &author["name"], &author["reason"]],
        ["client", "deploy", "ticket 7"]
    );
    assert_ne!(author["member"], changes[1]["author"]["member"]);
    let output = two.cli_text(&["history", "app/web"]).stdout;
    for part in [
        "by client deploy (",
        "): ticket 7\n  ~ app/web\n      .replicas: 3 -> 0\n",
        "by member one\n",
    ] {
        assert!(output.contains(part), "{output}");
    }
    assert_eq!(history(one, &["--prefix", "app/", "--by", "deploy", "--since", "1h"]).len(), 2);
    assert_eq!(history(one, &["--since", "2999-01-01"]).len(), 0);
    let first = json_lines(&one.cli(&["history", "--limit", "3"]));
    let rest = history(one, &["--page", first[3]["next_page"].as_str().unwrap()]);
    assert_eq!([&first[..3], &rest].concat(), history(one, &[]));

    let differences = json_lines(&one.cli(&["diff", "3"]));
    assert_eq!([&differences[0]["change"], &differences[1]["change"]], ["deleted", "changed"]);
    assert_eq!(
        json_lines(&one.cli(&["diff", "now", "1h", "--prefix", "app/"]))[0]["change"],
        "deleted"
    );

    let before = one.revision();
    assert_eq!(
        one.cli(&["undo", &bad, "--dry-run"]).json()["changes"][0]["new"],
        r#"{"image":"v1","replicas":3}"#
    );
    assert_eq!(one.revision(), before);
    let undone = revision(&one.cli(&["undo", &format!("app/web@{bad}")]));
    assert_eq!(
        history(two, &["app/web"])[0]["author"]["reason"],
        format!("undo of revision {bad}")
    );
    assert_eq!(one.cli(&["undo", &bad]).json()["keys"], 0);
    one.cli(&["undo", &undone]).json();
    assert_eq!(one.value("app/web"), r#"{"image":"v1","replicas":0}"#);

    // A later change is shown, and overwritten only on request.
    as_deploy(&["put", "app/web", "newer"]).json();
    one.cli_text(&["undo", &bad]).assert_fails(1, &["-> newer", "by client deploy", "--force"]);
    assert_eq!(one.cli(&["undo", &bad, "--force"]).json()["keys"], 1);

    for (args, code, part) in [
        (&["undo", "app/web"][..], 2, "KEY@1207"),
        (&["undo", "999"], 1, "does not exist yet"),
        (&["undo", &format!("other@{bad}")], 6, "no change of these keys"),
        (&["diff", "never"], 6, "rollback point"),
        (&["history", "--page", "00"], 1, "page"),
        (&["put", "k", "v", "--reason", &"x".repeat(257)], 1, "reason"),
    ] {
        one.cli(args).assert_fails(code, &[part]);
    }
}

#[test]
#[ignore = "slow"]
fn rollback_points_keep_authors_and_expired_leases_are_authors() {
    let (_dir, member) = one_member();
    member.cli(&["put", "a", "1", "--reason", "first"]).json();
    member.cli(&["rollback", "point", "create", "evening"]).json();
    let lost = revision(&member.cli(&["put", "a", "2"]));
    member.cli(&["del", "a", "--reason", "at night"]).json();
    let lease = member.cli(&["lease", "grant", "2"]).json();
    member.cli(&["put", "b", "1", "--lease", lease["id"].as_str().unwrap()]).json();
    wait_until("the lease expires", || {
        history(&member, &["b"])[0]["author"]["kind"] == "lease_expiry"
    });

    member.cli(&["compact", &member.revision().to_string(), "--physical"]).json();
    let reasons: Vec<_> =
        history(&member, &["a"]).iter().map(|change| change["author"]["reason"].clone()).collect();
    assert_eq!(reasons, ["at night", "first"]);
    assert_eq!(json_lines(&member.cli(&["diff", "evening"]))[0]["author"]["reason"], "at night");
    member.cli(&["undo", &lost]).assert_fails(1, &["compacted", "rollback point"]);
    member.cli(&["diff", "1h"]).assert_fails(1, &["compacted"]);
    member.cli(&["rollback", "point", "rm", "evening"]).json();
    wait_until("the authors are removed", || history(&member, &["a"]).is_empty());
}

#[test]
#[ignore = "slow"]
fn the_gateway_records_reasons_and_undoes() {
    let (_dir, member) = one_member();
    let config = Arc::new(tls_config_for(
        &raft_kv::certificates::credentials_of(&member.data_dir).unwrap().0,
    ));
    let post = |path: &str, body: Value| {
        let tls =
            rustls::ClientConnection::new(config.clone(), TLS_NAME.try_into().unwrap()).unwrap();
        let (mut stream, body) =
            (rustls::StreamOwned::new(tls, connect(member.etcd_addr())), body.to_string());
        let request = format!(
            "POST /v3/{path} HTTP/1.1\r\n\
             Host: raft-kv\r\n\
             Connection: close\r\n\
             Grpc-Metadata-Raft-Kv-Reason: größer\r\n\
             Content-Length: {}\r\n\
             \r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).unwrap();

        let mut response = String::new();
        // The server may close the connection without ending TLS.
        let _ = stream.read_to_string(&mut response);
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().to_owned(), serde_json::from_str::<Value>(body).unwrap())
    };

    for value in ["MQ==", "Mg==", "Mw=="] {
        post("kv/put", json!({ "key": "aw==", "value": value }));
    }

    let (_, listed) = post("raftkv/history/changes", json!({ "key": "aw==", "limit": 1 }));
    let change = &listed["changes"][0];
    assert_eq!(
        [&change["author"]["reason"], &change["old"]["value"]],
        ["größer", "Mg=="],
        "{listed}"
    );

    let (_, differences) = post("raftkv/history/diff", json!({ "from": { "revision": 2 } }));
    assert_eq!(differences["changes"][0]["old"]["value"], "MQ==", "{differences}");

    assert_eq!(
        post("raftkv/history/undo/preview", json!({ "revision": 3 })).1["conflicting_keys"],
        "1"
    );
    assert_eq!(post("raftkv/history/undo", json!({ "revision": 3 })).0, "409");
    assert_eq!(
        post("raftkv/history/undo", json!({ "revision": 3, "overwrite_until": 4 })).1["keys"],
        "1"
    );
    assert_eq!(member.value("k"), "1");
}
