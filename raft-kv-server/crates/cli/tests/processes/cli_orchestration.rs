//! The commands `state`, `task`, `worker` and `alert` against a real member, as users and scripts
//! run them.

use bytes::Bytes;
use raft_kv::certificates::Identity;
use raft_kv::monitoring::AlertKind;
use raft_kv_grpc::raftkv::alert_service_client::AlertServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{AlertCause, CreateTaskRequest, RaiseAlertRequest, TaskRecord};
use raft_kv_grpc::worker_client::WorkerClient;
use serde_json::{Value, json};

use crate::client_files::ClientFiles;
use crate::process::{Member, block_on, cluster_of, one_member, raft_kv, wait_for, wait_until};

#[test]
#[ignore = "slow"]
fn objects_are_created_listed_changed_and_removed() {
    // The command line does not need the gRPC port.
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::init_with(&temp_dir.path().join("one"), &["--etcd-addr", "off"]);
    let spec = temp_dir.path().join("web.yaml");
    std::fs::write(&spec, "image: web:1\n").unwrap();
    let spec = spec.to_str().unwrap();

    let created = member
        .cli(&["state", "create", "service", "web", "--spec", spec, "--label", "tier=front"])
        .json();
    assert_eq!([&created["name"], &created["spec"]], ["web", "image: web:1\n"], "{created}");
    member.cli(&["state", "create", "service", "web"]).assert_fails(1, &["another service", "web"]);

    let listed = member.cli(&["state", "ls", "service", "--label", "tier=front"]).json();
    assert_eq!(listed["objects"].as_array().unwrap().len(), 1, "{listed}");
    assert_eq!(
        member.cli(&["state", "ls", "service", "--label", "tier=back"]).json()["objects"],
        json!([])
    );

    let version = created["version"].as_i64().unwrap().to_string();
    let changed = member.cli_with_input(
        &["state", "update", "service", "web", "--spec", "-", "--version", &version],
        b"image: web:2",
    );
    assert_eq!(changed.json()["spec"], "image: web:2");

    // The version is outdated, because the object was changed in the meantime.
    member
        .cli(&["state", "update", "service", "web", "--rename", "x", "--version", &version])
        .assert_fails(1, &["changed"]);

    let id = created["id"].as_str().unwrap();
    assert_eq!(member.cli(&["state", "show", "service", id]).json()["name"], "web");
    member.cli(&["state", "rm", "service", "web"]).json();
    member.cli(&["state", "show", "service", "web"]).assert_fails(6, &["state ls service"]);

    member
        .cli(&["state", "create", "service", "web", "--label", "no value"])
        .assert_fails(2, &["NAME=VALUE"]);
}

#[test]
#[ignore = "slow"]
fn task_and_alert_commands_follow_the_rules() {
    let (temp_dir, member) = one_member();

    let id = block_on(async {
        let channel = ClientFiles::issue(&member, "client", temp_dir.path(), &["--admin"])
            .channel(&[&member]);
        let task =
            TaskRecord { service: "web".into(), slot: 3, desired: 512, ..TaskRecord::default() };
        let create = CreateTaskRequest { task: Some(task), ..Default::default() };
        let created = TaskServiceClient::new(channel.clone())
            .create_task(create)
            .await
            .unwrap()
            .into_inner()
            .task
            .unwrap();
        let (cause, subject) = (AlertCause::NoCapacity.into(), "web".to_owned());
        let raise =
            RaiseAlertRequest { cause, subject, text: "no node fits".into(), ..Default::default() };
        AlertServiceClient::new(channel).raise_alert(raise).await.unwrap();
        created.id
    });

    let listed = member.cli(&["task", "ls", "--service", "web"]).json();
    let task = &listed["tasks"][0];
    assert_eq!(task["id"].as_str(), Some(id.as_str()), "{listed}");
    assert_eq!(task["state"].as_str(), Some("new"), "{listed}");

    member.cli(&["task", "assign", &id, "2a"]).assert_fails(6, &["worker ls"]);
    member.cli(&["task", "ls", "--service", "wbe"]).assert_fails(6, &["state ls service"]);
    assert_eq!(member.cli(&["task", "desired", &id, "shutdown"]).json()["desired"], "shutdown");
    member.cli(&["task", "desired", &id, "running"]).assert_fails(1, &[&id]);
    member.cli(&["task", "desired", &id, "walking"]).assert_fails(2, &["running"]);
    member.cli(&["task", "ls", "--worker", "2a"]).assert_fails(6, &["worker ls"]);

    member.cli(&["task", "rm", &id]).json();
    member.cli(&["task", "show", &id]).assert_fails(6, &["task ls"]);

    assert_eq!(member.cli(&["worker", "ls"]).json()["workers"], json!([]));
    member.cli(&["worker", "show", "2a"]).assert_fails(6, &["worker ls"]);
    member.cli(&["worker", "rm", "2a"]).assert_fails(6, &["2a"]);

    assert_eq!(member.cli(&["alert", "ls"]).json()["alerts"][0]["text"], "no node fits");
    member.cli(&["alert", "end", "no-capacity", "nothing"]).assert_fails(6, &["nothing"]);
    member.cli(&["alert", "end", "no-capacity", "web"]).json();
    assert_eq!(member.cli(&["alert", "ls"]).json()["alerts"], json!([]));
    assert_eq!(member.cli(&["alert", "ls", "--all"]).json()["alerts"].as_array().unwrap().len(), 1);
}

#[test]
#[ignore = "slow"]
fn info_depends_on_the_role() {
    let (temp_dir, one) = one_member();
    for (kind, name) in [("service", "web"), ("service", "db"), ("secret", "key")] {
        one.cli(&["state", "create", kind, name]).json();
    }
    one.cli(&["rollback", "point", "create", "before"]).assert_success();

    block_on(async {
        let task =
            TaskRecord { service: "web".into(), slot: 1, desired: 512, ..TaskRecord::default() };
        let create = CreateTaskRequest { task: Some(task), ..Default::default() };
        let admin = ClientFiles::issue(&one, "client", temp_dir.path(), &["--admin"]);
        TaskServiceClient::new(admin.channel(&[&one])).create_task(create).await.unwrap();
    });

    let mut two = one.add_member("two", temp_dir.path());
    let status =
        wait_for("both members are voters, and the leader knows the other's progress", || {
            let status = one.cli(&["status"]).json();
            let members = status["members"].as_array()?;
            let level = |member: &&Value| member["lag"] == 0 && member["active"] == true;
            let vote = members.iter().all(|member| member["role"] == "voter");
            let is_complete =
                members.len() == 2 && vote && members.iter().filter(level).count() == 1;
            (is_complete && status["objects"].is_object() && status["points"].is_number())
                .then_some(status)
        });

    assert_eq!(status["objects"], json!({ "secret": 1, "service": 2 }), "{status}");
    assert_eq!(status["tasks"], json!({ "new": 1 }), "{status}");
    assert_eq!(status["points"], json!(1), "{status}");
    assert_eq!(status["rotation"], Value::Null, "{status}");

    let ends = status["certificate_expires"].as_i64().unwrap();
    let members = status["members"].as_array().unwrap();
    assert!(members.iter().any(|member| member["certificate_expires"] == ends), "{status}");

    let text = one.cli_text(&["status"]);
    assert!(text.stdout.starts_with("healthy: 2 members, led by one\n"), "{text:?}");
    let text = one.cli_text(&["status", "--verbose"]);
    assert!(text.stdout.contains("2 service") && text.stdout.contains("leader"), "{text:?}");
    two.running.kill();
}

#[test]
#[ignore = "slow"]
fn cluster_without_workers_has_alerts_but_stores_none() {
    let (_dir, mut members) = cluster_of(3);
    let before = members[0].revision();
    let missing = members.pop().unwrap();
    let (id, data_dir) = (missing.id.clone(), missing.kill());

    wait_until("the leader logs that the member does not respond", || {
        let mut lines = members
            .iter_mut()
            .flat_map(|member| std::iter::from_fn(move || member.running.stderr.next_line()));
        lines.any(|line| line.contains("does not respond") && line.contains(&id))
    });

    let gauges = || [0, 1].map(|number| members[number].alert_gauge(AlertKind::MemberDown));
    let listed = || {
        members[1].cli(&["alert", "ls"]).json()["alerts"].as_array().cloned().unwrap_or_default()
    };

    wait_for("the missing member is reported", || {
        let alerts = listed();
        let [alert] = &alerts[..] else { return None };
        (alert["cause"] == "member-down" && alert["subject"] == id.as_str()).then_some(())
    });
    assert_eq!(members[0].cli(&["status"]).json()["alerts"], 1);
    wait_until("every member counts the alert", || gauges() == [1, 1]);

    // Whichever member is asked, and whenever.
    wait_for("all members say the same about when the alert began", || {
        let first =
            |member: &Member| member.cli(&["alert", "ls"]).json()["alerts"][0]["first"].as_u64();
        (first(&members[0])? == first(&members[1])?).then_some(())
    });

    let _missing = Member::restart(&data_dir);
    wait_until("the alert has ended", || listed().is_empty() && gauges() == [0, 0]);
    assert_eq!(members[0].revision(), before, "only clients create revisions");
}

#[test]
#[ignore = "slow"]
fn leader_raises_an_alert_for_a_silent_node() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::init_with(
        temp_dir.path(),
        &["--worker-heartbeat", "1s", "--worker-down-after", "1h"],
    );
    for wrong in ["1h", "0s", "x"] {
        let args = ["start", "--data-dir", "x", "--worker-heartbeat", wrong];
        raft_kv(&args).assert_fails(2, &["--worker-heartbeat"]);
    }
    let too_short = ["start", "--data-dir", "x", "--worker-down-after", "9s"];
    raft_kv(&too_short).assert_fails(2, &["worker-down-after must be at least 25s"]);
    let open = || -> Vec<String> {
        let output = member.cli(&["alert", "ls"]).json();
        let subjects = output["alerts"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|alert| alert["cause"] == "node-down");
        subjects.map(|alert| alert["subject"].as_str().unwrap().to_owned()).collect()
    };
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let token = member.token_for("worker");
    let own = runtime
        .block_on(raft_kv_worker::certificate::enroll(
            &token,
            &[member.etcd_addr().to_owned()],
            "rack7",
        ))
        .unwrap();
    let id = Identity::from_cert(&own.chain[0]).unwrap().node.to_string();
    let session = || {
        let entries = vec![member.etcd_addr().to_owned()];
        let mut worker = WorkerClient::new(entries, &own, Bytes::new()).unwrap();
        runtime.spawn(async move { while worker.next().await.is_ok() {} })
    };
    let first = session();
    let state = |args: &[&str]| member.cli(args).json()["workers"][0]["state"].clone();
    wait_until("the node is ready", || state(&["worker", "ls"]) == "ready");
    member.cli(&["worker", "down", "rack7"]).assert_fails(1, &["--availability drain"]);
    first.abort();
    wait_until("the node is unreachable", || state(&["worker", "ls"]) == "unreachable");
    assert_eq!(state(&["worker", "down", "--all-unreachable"]), "down");
    wait_until("an alert is raised for the silent node", || open() == [id.clone()]);
    assert_eq!(member.alert_gauge(AlertKind::NodeDown), 1);
    let again = session();
    wait_until("the alert has ended", || open().is_empty());
    assert_eq!(member.alert_gauge(AlertKind::NodeDown), 0);
    again.abort();

    // The same when the last worker is removed.
    wait_until("the node is unreachable", || state(&["worker", "ls"]) == "unreachable");
    assert_eq!(state(&["worker", "down", "rack7"]), "down");
    wait_until("the alert is raised again", || open() == [id.clone()]);
    member.cli(&["worker", "rm", "rack7"]).assert_success();
    wait_until("the alert has ended", || open().is_empty());
}

#[test]
#[ignore = "slow"]
fn keys_of_tasks_and_state_are_shown_as_fields() {
    let (_dir, member) = one_member();
    let deploy = |verb: &str, spec: &str| {
        member
            .cli_with_input(&["state", verb, "service", "web", "--spec", "-"], spec.as_bytes())
            .assert_success();
    };
    deploy("create", "{\"replicas\": 3}\n");
    member.cli(&["rollback", "point", "create", "three"]).assert_success();
    deploy("update", "{\"replicas\": 5}\n");
    member
        .cli_with_input(&["state", "create", "secret", "db", "--spec", "-"], b"hunter2")
        .assert_success();
    let text = |args: &[&str]| member.cli_text(args).stdout;

    let all = text(&["get", "_rk/", "--prefix"]);
    assert!(all.contains(r#""spec":{"replicas":5}"#) && all.contains("(hidden)"), "{all}");
    assert!(all.contains("2 index keys") && !all.contains("_rk/oi/"), "{all}");
    assert!(text(&["get", "_rk/oi/", "--prefix"]).contains("_rk/oi/n/service/web"));
    assert_eq!(
        member.cli(&["get", "_rk/o/service/", "--prefix"]).json()["kvs"][0]["fields"]["name"],
        "web"
    );
    for args in [&["history"][..], &["diff", "three"]] {
        let output = text(args);
        assert!(output.contains("replicas: 3 -> 5") && !output.contains("_rk/oi/"), "{output}");
    }
    let output = text(&["rollback", "to", "three", "--all", "--dry-run"]);
    assert!(output.contains(r#"{"replicas":3}"#) && !output.contains("_rk/oi/"), "{output}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn services_and_workers_are_named() {
    use raft_kv::NodeId;
    use raft_kv::orchestration::{AlertKind, Object, ObjectKey, Task};

    let cluster = raft_kv::testing::cluster(1).await.unwrap();
    let _listener = raft_kv_server::listener::ClientListener::open(cluster.node(0)).unwrap();
    let orchestrator = cluster.node(0).orchestrator();
    orchestrator.create(Object::new(ObjectKey::new("service", "1234"), "web", "")).await.unwrap();
    orchestrator.create_task(Task::new("1234", 1, "").id("t1")).await.unwrap();
    orchestrator.alerts().raise(AlertKind::NoCapacity, "1234", "full").await.unwrap();
    for (id, name) in [(1, "rack7"), (2, "twin"), (3, "twin")] {
        orchestrator.describe_worker(NodeId(id), name.into(), "".into()).await.unwrap();
    }
    let cli = |args: &[&str]| crate::process::cli_on(cluster.node(0).data_dir(), args);
    cli(&["task", "assign", "t1", "twin"])
        .assert_fails(1, &["several workers", "0000000000000003"]);
    assert_eq!(cli(&["task", "assign", "t1", "rack7"]).json()["node"], "0000000000000001");
    cli(&["task", "assign", "t1", "2"]).assert_fails(1, &["t1"]);
    for filter in [["--service", "web"], ["--service", "1234"], ["--worker", "rack7"]] {
        assert_eq!(
            cli(&["task", "ls", filter[0], filter[1]]).json()["tasks"][0]["id"],
            "t1",
            "{filter:?}"
        );
    }
    assert_eq!(
        cli(&["worker", "set", "rack7", "--availability", "drain"]).json()["availability"],
        "drain"
    );
    cli(&["alert", "end", "no-capacity", "web"]).assert_success();
}

#[test]
#[ignore = "slow"]
fn one_object_is_rolled_back_and_the_others_stay() {
    let (_dir, member) = crate::process::one_member();
    let write = |verb, name, spec: &str| {
        member
            .cli_with_input(&["state", verb, "service", name, "--spec", "-"], spec.as_bytes())
            .json()["version"]
            .to_string()
    };

    let first = write("create", "web", "web:1");
    write("create", "mail", "mail:1");
    member.cli(&["state", "rollback", "service", "web"]).assert_fails(6, &["did not exist"]);

    write("update", "web", "web:2");
    write("update", "web", "web:3");
    write("update", "mail", "mail:2");

    member
        .cli(&["state", "rollback", "service", "web", "--to", "0"])
        .assert_fails(6, &["did not exist"]);
    assert_eq!(member.cli(&["state", "rollback", "service", "web"]).json()["spec"], "web:2");
    assert_eq!(
        member.cli(&["state", "rollback", "service", "web", "--to", &first]).json()["spec"],
        "web:1"
    );
    assert_eq!(member.cli(&["state", "show", "service", "mail"]).json()["spec"], "mail:2");
}

#[test]
#[ignore = "slow"]
fn commands_verify_a_member_that_hides_its_addresses_or_serves_plain_http() {
    let url = format!("http://{}", crate::process::free_address());
    let plain = ["--compat-listen-client-urls", &url, "--compat-advertise-client-urls", &url];
    for options in [&["--hide-addresses"][..], &plain] {
        let temp_dir = tempfile::tempdir().unwrap();
        let member = crate::process::Member::init_with(temp_dir.path(), options);

        member
            .cli_with_input(&["state", "create", "service", "web", "--spec", "-"], b"1")
            .assert_success();

        // Without TLS, the author would be an anonymous client.
        let history = member.cli_text(&["history", "--limit", "1"]).success().unwrap();
        assert!(history.contains("member "), "{history}");
    }
}
