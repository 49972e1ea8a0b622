//! The command after a key compromise, in settings among which every pair of features occurs.

use std::fs;
use std::path::PathBuf;

use raft_kv::certificates::ClusterToken;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{CreateTaskRequest, TaskRecord};
use raft_kv_worker::{Agent, Config};
use serde_json::json;
use test_kit::run_until_done;

use crate::agents::work_until;
use crate::client_files::ClientFiles;
use crate::compromise::now;
use crate::custom_root::{CustomRoot, example};
use crate::drop_in::READY;
use crate::process::{
    Member, command, command_on, free_address, json_lines, new_member, path_str, raft_kv, run,
    spawn,
};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Feature {
    ThreeMembers,
    AsEtcd,
    Archiver,
    Signer,
    Autolock,
    Worker,
}
use Feature::*;

const SETTINGS: [&[Feature]; 6] = [
    &[],
    &[ThreeMembers, AsEtcd, Archiver],
    &[ThreeMembers, AsEtcd, Signer, Autolock],
    &[ThreeMembers, Signer, Worker],
    &[AsEtcd, Archiver, Autolock, Worker],
    &[Archiver, Signer, Autolock, Worker],
];

fn first_member(as_etcd: bool, data_dir: PathBuf, variables: Vec<(&str, String)>) -> Member {
    if !as_etcd {
        let mut start = new_member("one", &[]);
        start.envs(variables);
        return Member::start_command(start, &data_dir).unwrap();
    }
    let addr = free_address().to_string();
    let (peer, etcd_url) = (format!("https://{addr}"), format!("https://{}", free_address()));
    let mut start =
        command(&["etcd", "--name=one", "--auto-tls", &format!("--initial-cluster=one={peer}")]);
    start.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    start.args(["--listen-client-urls", &etcd_url, "--advertise-client-urls", &etcd_url]);
    start.arg("--data-dir").arg(&data_dir);
    start.envs(variables).env("RAFT_KV_TOKEN", ClusterToken::generate().to_string());
    let mut running = spawn(start);
    running.next_message(READY).unwrap();
    Member { running, data_dir, addr, etcd_url, id: String::new(), cluster: String::new() }
}

fn take_back(setting: &[Feature]) {
    eprintln!("{setting:?}");
    let has = |feature| setting.contains(&feature);
    let temp_dir = tempfile::tempdir().unwrap();
    let temp_dir = temp_dir.path();
    let path = |name: &str| path_str(&temp_dir.join(name)).to_owned();
    let mut variables = Vec::new();
    let root =
        has(Signer).then(|| CustomRoot::new(temp_dir.join("root"), &[&example("signer.sh")]));
    let options = root.as_ref().map_or(Vec::new(), |root| root.with_signer(&[]));
    if let Some(root) = &root {
        let args = Vec::from_iter(options.iter().copied().skip(1).step_by(2));
        fs::write(path("signer"), format!("exec {}", args.join(" "))).unwrap();
        variables.push(("RAFT_KV_CA_CERT", root.file("chain.pem")));
        variables.push(("RAFT_KV_EXTERNAL_SIGNER", "/bin/sh".into()));
        variables.push(("RAFT_KV_EXTERNAL_SIGNER_ARG", path("signer")));
    }
    let one = first_member(has(AsEtcd), temp_dir.join("one"), variables);
    let members = one.grow(if has(ThreeMembers) { 3 } else { 1 }, temp_dir, &options);
    let one = &members[0];
    let stolen = ClientFiles::issue(one, "stolen", temp_dir, &["--admin"]);
    let scheduler = ClientFiles::issue(one, "scheduler", temp_dir, &["--orchestrator"]);
    let mut renewing = spawn(scheduler.command(&one.addr, &["cert", "renew", "--watch"]));
    renewing.next_json().unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let mut agent = has(Worker).then(|| {
        let config = Config::new(temp_dir.join("worker"), "worker").manager(one.etcd_addr());
        runtime.block_on(Agent::start(config.token(one.token_for("worker")))).unwrap()
    });
    one.cli_with_input(&["state", "create", "secret", "db", "--spec", "-"], b"old")
        .assert_success();
    let good = one.put("k", "good").to_string();
    one.cli(&["rollback", "point", "create", "nightly"]).assert_success();
    let since = now();
    one.put("k", "bad");
    let task = TaskRecord {
        id: "spy".into(),
        service: "web".into(),
        desired: 512,
        ..TaskRecord::default()
    };
    let request = CreateTaskRequest { task: Some(task), ..CreateTaskRequest::default() };
    runtime
        .block_on(async {
            TaskServiceClient::new(stolen.channel(&[one])).create_task(request).await
        })
        .unwrap();
    if has(Autolock) {
        one.cli(&["autolock", "on", "--out", &path("old-unlock-key")]).assert_success();
    }
    let operator = |args: &[&str]| {
        let mut command = command_on(&one.data_dir, args);
        let key =
            fs::read_to_string(path("unlock-key")).or(fs::read_to_string(path("old-unlock-key")));
        command.envs(key.iter().map(|key| ("RAFT_KV_UNLOCK_KEY", key.trim())));
        command
    };
    let cli = |args: &[&str]| run_until_done(|| run(operator(args), b"new"));
    raft_kv(&["backup", "key", &path("old-key")]).assert_success();
    let archiver = has(Archiver).then(|| {
        let mut archiver = spawn(operator(&[
            "backup",
            "archive",
            &path("archive"),
            "--key-file",
            &path("old-key"),
            "--every=1s",
        ]));
        archiver.next_json().unwrap();
        archiver
    });
    let mut work = |until: &dyn Fn(&Agent) -> bool| {
        if let Some(agent) = &mut agent {
            runtime.block_on(work_until("the worker goes on", agent, until));
        }
    };
    work(&|agent| agent.manager().is_some());

    let compromise =
        ["ca", "rotate", "--stolen", "--since", &since, "--yes", "--out", &path("unlock-key")];
    if has(Signer) {
        fs::rename(path("signer"), path("away")).unwrap();
        assert_ne!(run(operator(&compromise), &[]).code, Some(0));
        stolen.cli(&one.addr, &["get", "k"]).assert_success();
        fs::rename(path("away"), path("signer")).unwrap();
    }
    let compromise = operator(&compromise);
    let compromise = std::thread::spawn(|| run(compromise, &[]));
    work(&|_| compromise.is_finished());
    let report = json_lines(&compromise.join().unwrap()).pop().unwrap();
    assert_eq!(report["tasks"], json!(["spy"]));
    assert_eq!(report["orchestrators"], json!(["scheduler"]));
    work(&|agent| agent.manager().is_some());
    assert_ne!(stolen.cli(&one.addr, &["get", "k", "--timeout=1s"]).code, Some(0));

    if let Some(archiver) = archiver {
        archiver.finish().unwrap().assert_fails(1, &["raft-kv backup key"]);
    }
    cli(&["backup", "create", &path("backup"), "--key-file", &path("old-key")])
        .assert_fails(1, &["an attacker"]);
    raft_kv(&["backup", "key", &path("key")]).assert_success();
    cli(&["backup", "create", &path("backup"), "--key-file", &path("key")]).assert_success();

    cli(&["state", "update", "secret", "db", "--spec", "-", "--label", "a=b"]).assert_success();
    cli(&["state", "rollback", "secret", "db", "--to", &good])
        .assert_fails(1, &["before a key compromise"]);
    cli(&["rollback", "to", "nightly", "--all"]).assert_fails(1, &["compromise: db;"]);
    assert_eq!(cli(&["rollback", "to", "nightly", "--all", "--keep-secrets"]).json()["events"], 1);
    assert_eq!(
        cli(&["rollback", "to", "nightly", "--all", "--revert-secrets"]).json()["events"],
        2
    );
}

#[test]
#[ignore = "needs openssl"]
fn the_cluster_is_taken_back_with_each_pair_of_features() {
    SETTINGS.into_iter().for_each(take_back);
}
