//! Rotation of the root certificate on the command line with three members. One client renews
//! automatically, one does not, and one delays the rotation. Earlier certificates keep working
//! until they are revoked, or until the root is replaced because its key was stolen.

use serde_json::Value;

use crate::client_files::ClientFiles;
use crate::process::{
    Member, cluster_of, endpoints_of, json_lines, spawn, wait_for, wait_for_failure, wait_until,
};

fn root(member: &Member) -> String {
    member.cli(&["ca", "show"]).json()["roots"][0]["digest"].as_str().unwrap().to_owned()
}

#[test]
#[ignore = "slow"]
fn renewing_client_is_not_interrupted_by_a_rotation() {
    let (temp_dir, members) = cluster_of(3);
    let client = ClientFiles::issue(&members[0], "kept", temp_dir.path(), &[]);
    let all = endpoints_of(&members).join(",");
    // This client keeps the certificate that was issued first.
    let outdated = ClientFiles(temp_dir.path().join("outdated"));
    std::fs::create_dir(&outdated.0).unwrap();
    raft_kv::certificates::write_credentials(&outdated.0, &client.credentials()).unwrap();
    let old = root(&members[0]);
    let mut renewing = spawn(client.command(&all, &["cert", "renew", "--watch"]));
    assert_eq!(renewing.next_json().unwrap()["root"].as_str(), Some(&old[..]));
    let from = client.cli(&all, &["put", "n", "0"]).json()["revision"].to_string();
    let mut watch = spawn(client.command(&all, &["watch", "n", "--rev", &from, "--events", "4"]));
    assert_eq!(watch.next_json().unwrap()["value"], "0");

    let progress = json_lines(&members[1].cli(&["ca", "rotate", "--yes"]));
    let last = progress.last().unwrap();
    let new = root(&members[2]);
    assert_ne!(old, new);
    assert_eq!(last["phase"].as_str(), Some("settled"));
    assert_eq!(last["target"].as_str(), Some(&new[..]));

    // The renewed files contain only the new root.
    let renewed = loop {
        let Ok(line) = renewing.next_json() else { panic!("{:?}", renewing.finish().unwrap()) };
        if line["roots"] == 1 && line["root"].as_str() == Some(&new[..]) {
            break line;
        }
    };
    assert!(renewed["renewed"].as_u64().unwrap() >= 1, "{renewed}");
    for value in ["1", "2"] {
        client.cli(&all, &["put", "n", value]).json();
    }
    // Manual renewal continues to work.
    client.cli(&all, &["cert", "renew"]).json();
    client.cli(&all, &["put", "n", "3"]).json();
    for value in ["1", "2", "3"] {
        assert_eq!(watch.next_json().unwrap()["value"], value);
    }
    watch.finish().unwrap().assert_success();

    let status = members[0].cli(&["ca", "status"]).json();
    assert_eq!(status["phase"], Value::from("stable"));
    assert_eq!(status["rotation"], Value::Null);
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.len(), 4, "{status}");
    assert!(nodes.iter().all(|node| node["issuer"].as_str() == Some(&new[..])), "{status}");
    let shown = members[0].cli(&["ca", "show"]).json();
    assert!(
        shown["roots"][0]["pem"].as_str().unwrap().starts_with("-----BEGIN CERTIFICATE-----"),
        "{shown}"
    );
    assert_eq!(shown["roots"].as_array().unwrap().len(), 1);

    // The client with the old files keeps its access, but cannot renew its certificate.
    outdated.cli(&all, &["get", "n"]).json();
    outdated.cli(&all, &["cert", "renew"]).assert_fails(1, &["newer certificate", "raft-kv cert"]);

    // Nothing is revoked unless the program has been reloaded.
    let revoke = |reload| client.cli(&all, &["cert", "renew", "--revoke-old", "--exec", reload]);
    revoke("exit 3").assert_fails(7, &["exit status: 3", "nothing was revoked"]);
    outdated.cli(&all, &["get", "n"]).json();
    revoke("echo this is not JSON").json();
    let error =
        wait_for_failure("the old files are rejected", || outdated.cli(&all, &["get", "n"]));
    error.assert_fails(1, &["newer certificate", "raft-kv cert"]);
    renewing.stop().unwrap();
}

#[test]
#[ignore = "slow"]
fn a_program_is_reloaded_until_it_has_only_the_new_root() {
    let (temp_dir, members) = cluster_of(1);
    let client = ClientFiles::issue(&members[0], "program", temp_dir.path(), &[]);
    let loaded = ClientFiles(temp_dir.path().join("loaded"));
    std::fs::create_dir(&loaded.0).unwrap();

    // The command also reports a failure, which must not stop the renewals.
    let reload = format!("cp -L '{}'/*.pem '{}'; false", client.0.display(), loaded.0.display());
    let watch = ["cert", "renew", "--watch", "--exec", &reload];
    let mut renewing = spawn(client.command(&members[0].addr, &watch));
    renewing.next_json().unwrap();

    for _ in 0..2 {
        members[0].cli(&["ca", "rotate"]).assert_success();
        wait_for("the program has the new certificate, and trusts only the new root", || {
            let files = raft_kv::certificates::read_credentials_in(&loaded.0).ok()?;
            (files == client.credentials() && files.roots.len() == 1).then_some(())
        });
    }
    renewing.stop().unwrap();
}

#[test]
#[ignore = "slow"]
fn pending_nodes_are_reported_and_a_rotation_can_be_aborted() {
    let (temp_dir, members) = cluster_of(3);
    let offline = ClientFiles::issue(&members[0], "sleeper", temp_dir.path(), &[]);
    let all = endpoints_of(&members).join(",");
    let old = root(&members[0]);

    // The command names the client, and starts only after a confirmation.
    let planned = members[0].cli(&["ca", "rotate"]);
    planned.assert_fails(1, &["--yes"]);
    assert!(
        planned.stdout.contains("sleeper") && !planned.stdout.contains("manager"),
        "{planned:?}"
    );
    assert!(members[0].cli(&["ca", "status"]).json()["rotation"].is_null());

    let begun = json_lines(&members[0].cli(&["ca", "rotate", "--yes", "--detach"]));
    assert_eq!(begun.len(), 1, "{begun:?}");
    let status = wait_for("the members have renewed their certificates", || {
        let status = members[1].cli(&["ca", "status"]).json();
        let late = status["pending"].as_array()?;
        let sleeps = |name: &Value| name.as_str().is_some_and(|name| name.contains("sleeper"));
        (late.len() == 1 && sleeps(&late[0])).then_some(status)
    });
    assert_eq!(status["phase"], "reissue");
    assert_eq!(status["roots"].as_array().unwrap().len(), 2);
    let late = |node: &Value| node["pending"] == true;
    let nodes = status["nodes"].as_array().unwrap();
    assert_eq!(nodes.iter().filter(|node| late(node)).count(), 1, "{status}");

    let aborted = json_lines(&members[2].cli(&["ca", "abort"]));
    assert_eq!(aborted.last().unwrap()["target"].as_str(), Some(&old[..]), "{aborted:?}");
    assert_ne!(aborted.last().unwrap()["phase"], "settled");
    assert_eq!(root(&members[0]), old);
    members[0].cli(&["ca", "abort"]).assert_fails(1, &["no rotation is in progress"]);
    // The aborted rotation has no effect on a client that did not renew.
    offline.cli(&all, &["put", "k", "v"]).json();

    // A command that is waiting for its rotation fails if someone else aborts that rotation.
    std::thread::scope(|scope| {
        let waiting =
            scope.spawn(|| members[0].cli(&["ca", "rotate", "--deadline", "1h", "--yes"]));
        wait_until("the rotation is waiting for the client", || {
            members[1].cli(&["ca", "status"]).json()["phase"] == "reissue"
        });
        members[2].cli(&["ca", "abort"]).assert_success();
        waiting.join().unwrap().assert_fails(1, &["another command aborted the rotation"]);
    });

    // After its deadline, the rotation completes without the client, which keeps its access.
    let progress = json_lines(&members[0].cli(&["ca", "rotate", "--deadline", "2s", "--yes"]));
    let last = progress.last().unwrap();
    assert_eq!(last["phase"], Value::from("settled"));
    assert_eq!(last["excluded"], Value::Array(Vec::new()));
    assert!(last["pending"].to_string().contains("sleeper"), "{last}");
    offline.cli(&all, &["get", "k"]).json();

    // If the key was stolen, the rotation excludes the client and tells it so.
    members[0]
        .cli(&["ca", "rotate", "--stolen", "--yes"])
        .assert_fails(7, &["without sleeper", "readmit"]);
    // A member may learn of the end of the rotation slightly later than others.
    let error = wait_for_failure("the old root is rejected", || offline.cli(&all, &["get", "k"]));
    error.assert_fails(1, &["root was replaced", "raft-kv cert"]);
    // An excluded client can't renew its certificate.
    offline.cli(&all, &["cert", "renew", "--watch"]).assert_fails(1, &["root was replaced"]);
}
