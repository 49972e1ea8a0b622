//! The commands `state`, `task`, `worker` and `alert` against a real member, as users and scripts
//! run them.

use std::path::Path;

use bytes::Bytes;
use raft_kv::{Identity, enroll};
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel, tls_config};
use raft_kv_grpc::raftkv::alerts_client::AlertsClient;
use raft_kv_grpc::raftkv::tasks_client::TasksClient;
use raft_kv_grpc::raftkv::{AlertCause, CreateTaskRequest, RaiseAlertRequest, TaskRecord};
use raft_kv_grpc::worker_client::WorkerClient;
use serde_json::{Value, json};
use tonic::transport::Channel;

use crate::process::{self, Member, wait_until};

#[test]
fn objects_are_created_listed_changed_and_removed() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::init(folder.path());
    let spec = folder.path().join("web.yaml");
    std::fs::write(&spec, "image: web:1\n").unwrap();
    let spec = spec.to_str().unwrap();
    let made =
        member.cli(&["state", "create", "service", "web", "--spec", spec, "--label", "tier=front"]).json();
    assert_eq!(
        (made["name"].as_str(), made["spec"].as_str()),
        (Some("web"), Some("image: web:1\n")),
        "{made}"
    );
    member.cli(&["state", "create", "service", "web"]).assert_fails(1, &["another service", "web"]);
    let listed = member.cli(&["state", "ls", "service", "--label", "tier=front"]).json();
    assert_eq!(listed["objects"].as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(
        member.cli(&["state", "ls", "service", "--label", "tier=back"]).json()["objects"],
        serde_json::json!([])
    );
    let version = made["version"].as_i64().unwrap().to_string();
    let changed = member.cli_with_input(
        &["state", "update", "service", "web", "--spec", "-", "--version", &version],
        b"image: web:2",
    );
    assert_eq!(changed.json()["spec"], "image: web:2");
    // The version is outdated, because the object was changed in the meantime.
    member
        .cli(&["state", "update", "service", "web", "--rename", "x", "--version", &version])
        .assert_fails(1, &["changed"]);
    let id = made["id"].as_str().unwrap();
    assert_eq!(member.cli(&["state", "get", "service", id]).json()["name"], "web");
    member.cli(&["state", "rm", "service", "web"]).json();
    member.cli(&["state", "get", "service", "web"]).assert_fails(6, &["state ls service"]);
    member
        .cli(&["state", "create", "service", "web", "--label", "no value"])
        .assert_fails(2, &["NAME=VALUE"]);
}

#[test]
fn task_and_alert_commands_follow_the_rules() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::init(folder.path());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let id = runtime.block_on(async {
        let channel = connect_admin(&member, folder.path());
        let task = TaskRecord { service: "web".into(), slot: 3, desired: 512, ..TaskRecord::default() };
        let create = CreateTaskRequest { task: Some(task), ..Default::default() };
        let made = TasksClient::new(channel.clone()).create(create).await.unwrap().into_inner().task.unwrap();
        let (cause, subject) = (AlertCause::AlertNoCapacity.into(), "web".to_owned());
        let raise = RaiseAlertRequest { cause, subject, text: "no node fits".into(), fence: 0 };
        AlertsClient::new(channel).raise(raise).await.unwrap();
        made.id
    });
    let listed = member.cli(&["task", "ls", "--service", "web"]).json();
    let task = &listed["tasks"][0];
    assert_eq!((task["id"].as_str(), task["state"].as_str()), (Some(id.as_str()), Some("new")), "{listed}");
    assert_eq!(member.cli(&["task", "assign", &id, "2a"]).json()["node"], "000000000000002a");
    member.cli(&["task", "assign", &id, "2b"]).assert_fails(1, &[&id]);
    assert_eq!(member.cli(&["task", "desired", &id, "shutdown"]).json()["desired"], "shutdown");
    member.cli(&["task", "desired", &id, "running"]).assert_fails(1, &[&id]);
    member.cli(&["task", "desired", &id, "walking"]).assert_fails(2, &["running"]);
    assert_eq!(member.cli(&["task", "ls", "--node", "2a"]).json()["tasks"].as_array().unwrap().len(), 1);
    member.cli(&["task", "rm", &id]).json();
    member.cli(&["task", "get", &id]).assert_fails(6, &["task ls"]);
    assert_eq!(member.cli(&["worker", "ls"]).json()["workers"], serde_json::json!([]));
    member.cli(&["worker", "get", "2a"]).assert_fails(6, &["worker ls"]);
    member.cli(&["worker", "rm", "2a"]).assert_fails(6, &["2a"]);
    assert_eq!(member.cli(&["alert", "ls"]).json()["alerts"][0]["text"], "no node fits");
    member.cli(&["alert", "end", "no-capacity", "nothing"]).assert_fails(6, &["nothing"]);
    member.cli(&["alert", "end", "no-capacity", "web"]).json();
    assert_eq!(member.cli(&["alert", "ls"]).json()["alerts"], serde_json::json!([]));
    assert_eq!(member.cli(&["alert", "ls", "--all"]).json()["alerts"].as_array().unwrap().len(), 1);
}

/// A connection to the member's client listener with a new administrator's certificate.
fn connect_admin(member: &Member, folder: &Path) -> Channel {
    let out = folder.join("client");
    member.cli(&["cert", "issue", "client", "--admin", "--out", out.to_str().unwrap()]).assert_success();
    let (cert, key) = (out.join("cert.pem"), out.join("key.pem"));
    let tls = tls_config(&out.join("cacert.pem"), Some((&cert, &key))).unwrap();
    channel(&[EtcdEndpoint::parse(&member.etcd_url, true).unwrap()], 0, Some(tls))
}

#[test]
fn info_depends_on_the_role() {
    let folder = tempfile::tempdir().unwrap();
    let one = Member::init(folder.path());
    for (kind, name) in [("service", "web"), ("service", "db"), ("secret", "key")] {
        one.cli(&["state", "create", kind, name]).json();
    }
    one.cli(&["rollback-point", "create", "before"]).assert_success();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let task = TaskRecord { service: "web".into(), slot: 1, desired: 512, ..TaskRecord::default() };
        let create = CreateTaskRequest { task: Some(task), ..Default::default() };
        TasksClient::new(connect_admin(&one, folder.path())).create(create).await.unwrap();
    });
    let mut two = one.add_member("two", folder.path());
    let seen = wait_until("both members are voters, and the leader knows the other's progress", || {
        let seen = one.cli(&["info"]).json();
        let members = seen["members"].as_array()?;
        let level = |member: &&Value| member["lag"] == 0 && member["active"] == true;
        let vote = members.iter().all(|member| member["role"] == "voter");
        let done = members.len() == 2 && vote && members.iter().filter(level).count() == 1;
        (done && seen["objects"].is_object() && seen["points"].is_number()).then_some(seen)
    });
    assert_eq!(seen["objects"], json!({ "secret": 1, "service": 2 }), "{seen}");
    assert_eq!((&seen["tasks"], &seen["points"]), (&json!({ "new": 1 }), &json!(1)), "{seen}");
    assert_eq!(seen["rotation"], Value::Null, "{seen}");
    let ends = seen["certificate_expires"].as_i64().unwrap();
    let members = seen["members"].as_array().unwrap();
    assert!(members.iter().any(|member| member["certificate_expires"] == ends), "{seen}");
    let text = process::raft_kv(&["info", "--data-dir", one.data_dir.to_str().unwrap()]);
    assert!(text.stdout.contains("2 service") && text.stdout.contains("leader"), "{text:?}");

    // A worker sees only its own data.
    let out = folder.path().join("worker");
    let token = one.cli(&["join-token", "worker"]).json()["token"].as_str().unwrap().to_owned();
    let token = process::token_file(folder.path(), &token);
    let words = [
        "enroll",
        "--token-file",
        &token,
        "--name",
        "rack7",
        "--out",
        out.to_str().unwrap(),
        "--endpoints",
        &one.addr,
    ];
    process::raft_kv(&words).assert_success();
    let arguments = ["info", "--json", "--endpoints", &one.addr, "--cert-dir", out.to_str().unwrap()];
    let own = process::raft_kv(&arguments).json();
    assert_eq!((own["role"].as_str(), own["name"].as_str()), (Some("worker"), Some("rack7")), "{own}");
    let output = own.to_string();
    for others in [one.addr.as_str(), "leader", "members", "one", "two", &one.id, &two.id] {
        assert!(!output.contains(others), "{others}: {output}");
    }
    two.running.kill();
}

#[test]
fn cluster_without_workers_has_alerts_but_stores_none() {
    let folder = tempfile::tempdir().unwrap();
    let mut members = Member::cluster(folder.path(), 3);
    let before = members[0].revision();
    let missing = members.pop().unwrap();
    let (id, data_dir) = (missing.id.clone(), missing.data_dir.clone());
    drop(missing);
    wait_until("the leader logs that the member does not respond", || {
        let mut lines =
            members.iter_mut().flat_map(|one| std::iter::from_fn(move || one.running.stderr.next_line()));
        lines.any(|line| line.contains("does not respond") && line.contains(&id)).then_some(())
    });
    // Only the leader counts the alerts.
    let counted =
        || members.iter().any(|one| one.metrics().contains("raft_kv_alerts{cause=\"member-down\"} 1"));
    let listed = || members[1].cli(&["alert", "ls"]).json()["alerts"].as_array().cloned().unwrap_or_default();
    wait_until("the missing member is reported", || {
        let alerts = listed();
        let [alert] = &alerts[..] else { return None };
        (alert["cause"] == "member-down" && alert["subject"] == id.as_str()).then_some(())
    });
    assert_eq!(members[0].cli(&["info"]).json()["alerts"], 1);
    wait_until("the alert is counted", || counted().then_some(()));
    // Whichever member is asked, and whenever.
    wait_until("all members say the same about when the alert began", || {
        let first = |member: &Member| member.cli(&["alert", "ls"]).json()["alerts"][0]["first"].as_u64();
        (first(&members[0])? == first(&members[1])?).then_some(())
    });
    let _missing = Member::restart(&data_dir);
    wait_until("the alert has ended", || (listed().is_empty() && !counted()).then_some(()));
    assert_eq!(members[0].revision(), before, "only clients create revisions");
}

#[test]
fn leader_raises_an_alert_for_a_silent_node() {
    let folder = tempfile::tempdir().unwrap();
    let listen = process::free_address();
    let words = ["start", "--name", "one", "--listen-addr", &listen, "--etcd-addr", "127.0.0.1:0"];
    let flags = ["--worker-heartbeat", "1s", "--worker-orphan-after", "1h"];
    let member = Member::start(&[&words[..], &flags].concat(), &folder.path().join("one")).unwrap();
    for wrong in ["1h", "0s", "x"] {
        let words = ["start", "--data-dir", "x", "--worker-heartbeat", wrong];
        process::raft_kv(&words).assert_fails(2, &["--worker-heartbeat"]);
    }
    let open = || -> Vec<String> {
        let output = member.cli(&["alert", "ls"]).json();
        let subjects =
            output["alerts"].as_array().unwrap().iter().filter(|alert| alert["cause"] == "node-down");
        subjects.map(|alert| alert["subject"].as_str().unwrap().to_owned()).collect()
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let token = member.cli(&["join-token", "worker"]).json()["token"].as_str().unwrap().to_owned();
    let own = runtime.block_on(enroll(&token, std::slice::from_ref(&member.addr), "rack7")).unwrap();
    let id = Identity::from_cert(&own.chain[0]).unwrap().node.to_string();
    let session = || {
        let entries = vec![member.etcd_url.strip_prefix("https://").unwrap().to_owned()];
        let mut worker = WorkerClient::new(entries, &own, "rack7", Bytes::new()).unwrap();
        runtime.spawn(async move { while worker.next().await.is_ok() {} })
    };
    let first = session();
    let ready = || member.cli(&["worker", "ls"]).json()["workers"][0]["state"] == "ready";
    wait_until("the node is ready", || ready().then_some(()));
    first.abort();
    wait_until("an alert is raised for the silent node", || (open() == [id.clone()]).then_some(()));
    assert!(member.metrics().contains("raft_kv_alerts{cause=\"node-down\"} 1"));
    let again = session();
    wait_until("the alert has ended", || open().is_empty().then_some(()));
    assert!(member.metrics().contains("raft_kv_alerts{cause=\"node-down\"} 0"));
    again.abort();
}
