//! The fences of managers with elections of their own, where they meet the store's loops, restarts,
//! a full quota, rollbacks and restores.

use std::path::Path;

use bytes::Bytes;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{AcquireFenceRequest, CreateTaskRequest, TaskRecord};
use raft_kv_grpc::worker_client::WorkerClient;
use tonic::{Code, Status};

use crate::client_files::ClientFiles;
use crate::process::{Member, block_on, free_address, one_member, path_str, raft_kv, wait_until};

/// A manager that uses gRPC.
pub struct Manager(ClientFiles);

impl Manager {
    pub fn new(member: &Member, dir: &Path) -> Self {
        Self(ClientFiles::issue(member, "manager", dir, &["--admin"]))
    }

    /// Creates a task under a fence.
    pub fn write(&self, member: &Member, name: &str, fence: u64) -> Result<(), Status> {
        let task =
            TaskRecord { service: "web".into(), slot: 1, desired: 512, ..TaskRecord::default() };
        let request =
            CreateTaskRequest { task: Some(task), history: None, fence, fence_name: name.into() };
        block_on(async {
            TaskServiceClient::new(self.0.channel(&[member])).create_task(request).await.map(drop)
        })
    }

    pub fn acquire(&self, member: &Member, name: &str, term: u64) -> Result<(), Status> {
        let request = AcquireFenceRequest { name: name.into(), term };
        block_on(async {
            StateServiceClient::new(self.0.channel(&[member]))
                .acquire_fence(request)
                .await
                .map(drop)
        })
    }
}

#[track_caller]
fn assert_aborted(result: Result<(), Status>, part: &str) {
    let status = result.expect_err(part);
    assert!(status.code() == Code::Aborted && status.message().contains(part), "{status}");
}

#[test]
#[ignore = "slow"]
fn the_fences_of_managers_and_of_the_store_are_independent() {
    let temp_dir = tempfile::tempdir().unwrap();
    let start = ["start", "--worker-heartbeat", "1s"];
    let member = Member::init_with(temp_dir.path(), &start[1..]);
    let manager = Manager::new(&member, temp_dir.path());
    manager.acquire(&member, "", 500).unwrap();
    manager.acquire(&member, "low", 1).unwrap();
    let files = ClientFiles(temp_dir.path().join("worker"));
    files.enroll(member.etcd_addr(), &member.token_for("worker"), "worker").assert_success();
    // The store's loops acquire their fence for a higher term of Raft.
    let member = Member::start(&start, &member.stop()).unwrap();
    member.cli(&["quota", "set", "1"]).assert_success();
    block_on(async {
        let entries = vec![member.etcd_addr().to_owned()];
        let mut worker = WorkerClient::new(entries, &files.credentials(), Bytes::new()).unwrap();
        worker.next().await.unwrap();
    });
    wait_until(
        "the worker has had a session and is reported as dead, although the quota is exceeded",
        || member.cli_text(&["alert", "ls"]).stdout.contains("node-down"),
    );
    member.cli(&["quota", "set", "off"]).assert_success();
    manager.write(&member, "low", 1).unwrap();
    manager.write(&member, "default", 500).unwrap();

    member.cli(&["state", "reset-fence", "default"]).assert_success();
    assert_aborted(manager.write(&member, "", 500), "fence/acquire");
    manager.acquire(&member, "", 2).unwrap();
}

#[test]
#[ignore = "slow"]
fn a_fence_never_falls_and_is_invalid_after_a_restore() {
    let (temp_dir, member) = one_member();
    let manager = Manager::new(&member, temp_dir.path());
    let path = |name: &str| path_str(&temp_dir.path().join(name)).to_owned();
    // What fails after a restore fails from the first day.
    assert_aborted(manager.write(&member, "", 5), "fence/acquire");
    manager.acquire(&member, "", 5).unwrap();
    member.cli(&["rollback", "point", "create", "p"]).assert_success();
    manager.acquire(&member, "", 6).unwrap();
    assert_eq!(member.cli(&["rollback", "to", "p", "--all"]).json()["kept"]["control"], 1);
    member
        .cli(&["undo", &member.revision().to_string()])
        .assert_fails(1, &["fences or index definitions"]);
    member.cli(&["del", "_rk/", "--prefix"]).assert_success();
    assert_aborted(manager.write(&member, "", 5), "term 6");

    raft_kv(&["backup", "key", &path("key")]).assert_success();
    member.cli(&["backup", "create", &path("backup"), "--key-file", &path("key")]).assert_success();
    manager.acquire(&member, "", 7).unwrap();
    manager.acquire(&member, "later", 1).unwrap();
    member.kill();
    let restore = [
        "backup",
        "restore",
        &path("backup"),
        "--key-file",
        &path("key"),
        "--data-dir",
        &path("new"),
    ];
    let member_args = [
        "--name",
        "new",
        "--listen-addr",
        &free_address(),
        "--etcd-addr",
        &free_address(),
        "--json",
    ];
    assert_eq!(raft_kv(&[&restore[..], &member_args].concat()).json()["closed_fences"], 1);
    let member = Member::restart(&temp_dir.path().join("new"));
    for (name, term) in [("", 6), ("", 7), ("later", 1)] {
        assert_aborted(manager.write(&member, name, term), "restored or recovered");
    }
    assert_aborted(manager.acquire(&member, "", 6), "highest known: 6");
    // The term 9 stands for one that the backup has missed. A write with it must not displace the
    // new leader.
    manager.acquire(&member, "", 8).unwrap();
    assert_aborted(manager.write(&member, "", 9), "restored or recovered");
    for (name, term) in [("", 8), ("later", 2)] {
        manager.acquire(&member, name, term).unwrap();
        manager.write(&member, name, term).unwrap();
        assert_aborted(manager.write(&member, name, term - 1), "was replaced");
    }
}
