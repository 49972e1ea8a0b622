//! Real managers and workers that are killed with SIGKILL. Every task must run or be replaced, none
//! may be started twice, and the final state of every task must be known.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use raft_kv::Client;
use raft_kv::backups::{BackupKey, RestorePlan, restore_backup};
use raft_kv::certificates::{NewRotation, credentials_of};
use serde_json::Value;
use test_kit::{Process, free_addr, run};

/// The time limit for every single step. It is long because a busy machine is slow.
const TIMEOUT: Duration = Duration::from_secs(90);
/// A worker is down after eight missed heartbeats. The interval is long enough for a busy machine.
const HEARTBEAT_MS: &str = "1200";

struct TestCluster {
    dir: tempfile::TempDir,
    managers: Vec<(Vec<String>, Option<Process>)>,
    workers: Vec<(Vec<String>, Option<Process>)>,
    authority: Vec<String>,
    entries: Vec<String>,
}

fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    test_kit::wait_for(what, TIMEOUT, || Ok(look())).unwrap()
}

fn orchestrator(args: &[String]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_orchestrator"));
    command.args(args);
    command
}

impl TestCluster {
    /// Starts `size` managers and two workers.
    fn new(size: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (managers, workers) = (vec![], vec![]);
        let mut cluster = Self { dir, managers, workers, authority: vec![], entries: vec![] };

        for number in 0..size {
            let (listen, etcd) =
                (free_addr().unwrap().to_string(), free_addr().unwrap().to_string());
            let mut args = vec!["manager".to_owned(), "--heartbeat".into(), HEARTBEAT_MS.into()];
            args.extend([
                "--data-dir".into(),
                cluster.path(&format!("m{number}")).display().to_string(),
            ]);
            args.extend(["--listen".into(), listen.clone(), "--etcd".into(), etcd.clone()]);

            if number > 0 {
                args.extend(["--join".into(), cluster.authority[0].clone()]);
                args.extend(["--token-file".into(), cluster.token_file("manager")]);
            }

            cluster.managers.push((args, None));
            cluster.authority.push(listen);
            cluster.entries.push(etcd);
            cluster.start_manager(number);
        }

        // Otherwise a single worker might receive all tasks.
        cluster.add_workers(2);
        cluster
    }

    /// Starts further workers, and waits until all are ready.
    fn add_workers(&mut self, count: usize) {
        let token = self.token_file("worker");
        for number in self.workers.len()..self.workers.len() + count {
            let dir = self.path(&format!("w{number}")).display().to_string();
            let entries = self.entries.join(",");
            let args = ["worker", "--data-dir", &dir, "--token-file", &token, "--entry", &entries];
            self.workers.push((args.map(str::to_owned).into(), None));
            self.start_worker(number);
        }

        wait_for("all workers are ready", || {
            let nodes = self.run(0, &["nodes"]).ok()?;
            let ready = nodes.iter().filter(|node| node["state"] == "ready").count();
            (ready == self.workers.len()).then_some(())
        });
    }

    /// A client with the certificate of the first manager.
    async fn client(&self) -> Client {
        let (credentials, addr) = credentials_of(self.path("m0")).unwrap();
        Client::connect(&[addr], credentials).await.unwrap()
    }

    /// Replaces the only manager by one that is restored from the file `backup`.
    async fn restore(&mut self, key: BackupKey) {
        self.managers[0].1 = None;
        fs::remove_dir_all(self.path("m0")).unwrap();

        let config =
            raft_kv::Config::new(self.path("m0"), "m0", self.authority[0].parse().unwrap());
        let plan = RestorePlan::default().key(Some(key));
        restore_backup(config, self.path("backup").as_path(), &plan).await.unwrap();
        self.start_manager(0);
    }

    /// Gives a worker a new token, as the backup guide says.
    fn enroll_again(&self, worker: usize) {
        let file = self.path(&format!("w{worker}/certificate/reenroll-token"));
        fs::rename(self.token_file("worker"), &file).unwrap();
        wait_for("the worker has used its token", || (!file.exists()).then_some(()));
    }

    /// The IDs of all tasks that were started, in this order.
    fn starts(&self) -> Vec<String> {
        let text = fs::read_to_string(self.path("starts")).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// Deploys the service `main_web`, whose tasks write their IDs into the file `starts`.
    fn deploy_web(&self, release: u32, replicas: usize) {
        let starts = self.path("starts");
        let command =
            format!("sh -c 'echo $$TASK_ID >> {}; exec sleep 100{release}'", starts.display());
        let deploy = format!("{{replicas: {replicas}, update_config: {{monitor: 0s}}}}");
        self.deploy(
            0,
            "main.yaml",
            &format!(
                "name: main\nservices:\n  web:\n    command: {command}\n    deploy: {deploy}\n"
            ),
        );
    }

    /// Creates a join token for nodes of this role. Returns the file that contains it.
    fn token_file(&self, role: &str) -> String {
        let file = self.path(&format!("{role}.token"));
        fs::write(&file, self.print(0, &["token", role]).unwrap()).unwrap();
        file.display().to_string()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn start(&self, name: String, args: &[String]) -> Process {
        Process::start_in(self.dir.path(), &name, &orchestrator(args)).unwrap()
    }

    fn start_manager(&mut self, number: usize) {
        let mut running = self.start(format!("m{number}"), &self.managers[number].0);
        running.serving().unwrap();
        self.managers[number].1 = Some(running);
    }

    fn start_worker(&mut self, number: usize) {
        self.workers[number].1 = Some(self.start(format!("w{number}"), &self.workers[number].0));
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.path(&format!("{name}.log"))).unwrap_or_default()
    }

    /// Runs a command against a manager. Returns its output.
    fn print(&self, manager: usize, args: &[&str]) -> Result<String, String> {
        let mut args: Vec<String> = args.iter().map(|word| (*word).to_owned()).collect();
        args.extend(["--data-dir".into(), self.path(&format!("m{manager}")).display().to_string()]);
        Ok(run(&orchestrator(&args), &[])?.success()?)
    }

    /// Runs a command against a manager. Returns one JSON value per line of output.
    fn run(&self, manager: usize, args: &[&str]) -> Result<Vec<Value>, String> {
        let printed = self.print(manager, &[args, &["--json"]].concat())?;
        printed
            .lines()
            .map(|line| serde_json::from_str(line).map_err(|error| error.to_string()))
            .collect()
    }

    /// Writes a Compose file and deploys it.
    fn deploy(&self, manager: usize, name: &str, yaml: &str) {
        let file = self.path(name);
        fs::write(&file, yaml).unwrap();
        self.run(manager, &["deploy", &file.display().to_string()]).unwrap();
    }

    /// Waits until `count` tasks of `main_web` are running. Returns their IDs and nodes.
    fn running(&self, manager: usize, count: usize) -> BTreeMap<String, String> {
        let mut last = String::new();
        let found = test_kit::wait_for("the tasks run", TIMEOUT, || {
            let rows = self.run(manager, &["ps"]);
            last = format!("{rows:?}");
            let Ok(rows) = rows else { return Ok(None) };
            let web = rows.iter().filter(|row| row["service"] == "main_web");
            let running =
                web.filter(|row| row["state"] == "running" && row["desired"] == "running");
            let word = |row: &Value, name: &str| row[name].as_str().unwrap().to_owned();
            let tasks: BTreeMap<_, _> =
                running.map(|row| (word(row, "id"), word(row, "node"))).collect();
            Ok((tasks.len() == count).then_some(tasks))
        });
        found.unwrap_or_else(|_| {
            panic!("{count} tasks do not run; {last}; {}", self.log("w0") + &self.log("m0"))
        })
    }
}

#[test]
fn tasks_survive_killed_managers_and_workers() {
    let mut cluster = TestCluster::new(3);
    let starts = cluster.path("starts");
    let other = "
name: other
services:
  web:
    command: sh -c 'echo one; echo two; echo three >&2; exec sleep 1000'
";
    cluster.deploy(0, "other.yaml", other);
    let yaml = format!(
        "
name: main
services:
  web:
    command: sh -c 'echo $$TASK_ID >> {0}; exec sleep 1000'
    deploy: {{replicas: 4, restart_policy: {{delay: 0s}}}}
  once:
    command: sh -c 'echo $$TASK_ID >> {0}'
    deploy: {{restart_policy: {{condition: on-failure}}}}
",
        starts.display()
    );
    cluster.deploy(1, "main.yaml", &yaml);
    let first = cluster.running(2, 4);

    // The projects are separate, although both have a service `web`. Rolling back the first
    // deployment of one removes its services and no others.
    wait_for("the last lines of the other project's output", || {
        let printed = cluster.print(1, &["logs", "other_web", "--tail", "2"]).ok()?;
        let lines: Vec<&str> =
            printed.lines().filter_map(|line| Some(line.split_once(" | ")?.1)).collect();
        (lines == ["two", "three"]).then_some(())
    });
    cluster.run(0, &["rollback", "other"]).unwrap();
    wait_for("the other project's task is removed", || {
        let tasks = cluster.run(0, &["ps"]).ok()?;
        tasks
            .iter()
            .all(|task| task["service"].as_str().unwrap().starts_with("main_"))
            .then_some(())
    });
    assert_eq!(cluster.running(2, 4), first);

    // A worker is killed. Its tasks move to the other worker and do not return.
    cluster.workers[0].1 = None;
    let moved = wait_for("the tasks of the killed worker moved", || {
        let now = cluster.running(1, 4);
        now.values().all(|node| node == "w1").then_some(now)
    });
    assert_ne!(first, moved);
    cluster.start_worker(0);

    // Every manager is killed once, including the leader. The tasks continue to run.
    for manager in 0..3 {
        cluster.managers[manager].1 = None;
        assert_eq!(
            cluster.running((manager + 1) % 3, 4),
            moved,
            "the end of a manager restarts no task"
        );
        cluster.start_manager(manager);
    }

    // Both workers and a manager are killed at the same time. All tasks are replaced.
    for (_, running) in &mut cluster.workers {
        *running = None;
    }
    cluster.managers[0].1 = None;
    for number in 0..2 {
        cluster.start_worker(number);
    }
    let last = wait_for("all tasks are replaced", || {
        let now = cluster.running(1, 4);
        now.keys().all(|id| !moved.contains_key(id)).then_some(now)
    });

    // A task is reported as running before its first output appears.
    wait_for("all running tasks have written their IDs", || {
        let started_ids = fs::read_to_string(&starts).unwrap();
        last.keys().all(|id| started_ids.lines().any(|line| line == id)).then_some(())
    });
    let started_ids: Vec<String> =
        fs::read_to_string(&starts).unwrap().lines().map(str::to_owned).collect();
    let unique: BTreeSet<String> = started_ids.iter().cloned().collect();
    assert_eq!(started_ids.len(), unique.len(), "a task was started twice: {started_ids:?}");
    let rows = cluster.run(2, &["ps"]).unwrap();
    let once: Vec<&Value> = rows.iter().filter(|row| row["service"] == "main_once").collect();
    assert!(once.iter().any(|row| row["state"] == "complete" && row["exit_code"] == 0), "{once:?}");

    cluster.run(1, &["rm", "main"]).unwrap();
    wait_for("all tasks are removed", || cluster.run(2, &["ps"]).ok()?.is_empty().then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_keeps_newer_tasks_and_runs_no_job_again() {
    let mut cluster = TestCluster::new(1);
    let (starts, done) = (cluster.path("starts"), cluster.path("done"));
    let job = format!(
        "
name: job
services:
  bill:
    command: sh -c 'echo $$TASK_ID >> {}; until [ -e {} ]; do sleep 0.1; done'
    deploy: {{restart_policy: {{condition: none}}}}
",
        starts.display(),
        done.display()
    );
    cluster.deploy(0, "job.yaml", &job);
    cluster.deploy_web(1, 3);
    let old = cluster.running(0, 3);
    wait_for("the job and the service run", || (cluster.starts().len() == 4).then_some(()));
    let key = BackupKey::generate();
    cluster
        .client()
        .await
        .backup(cluster.path("backup").as_path(), Some(&key), false)
        .await
        .unwrap();

    // The job ends, and every task is replaced by one with the same spec, one on a new worker.
    fs::write(done, "").unwrap();
    cluster.run(0, &["rm", "job"]).unwrap();
    cluster.deploy_web(1, 0);
    wait_for("all tasks are gone", || cluster.run(0, &["ps"]).ok()?.is_empty().then_some(()));
    cluster.add_workers(1);
    cluster.deploy_web(1, 3);
    let new = cluster.running(0, 3);
    assert!(new.keys().all(|id| !old.contains_key(id)) && new.values().any(|node| node == "w2"));
    wait_for("the new tasks run", || (cluster.starts().len() == 7).then_some(()));

    // The slot of the worker that is locked out gets another task, and only that one.
    cluster.restore(key).await;
    let kept = Vec::from_iter(new.iter().filter(|(_, node)| *node != "w2").map(|(id, _)| id));
    let restored = wait_for("the newer tasks are adopted", || {
        let now = cluster.running(0, 3);
        now.keys().all(|id| !old.contains_key(id)).then_some(now)
    });
    assert!(kept.iter().all(|id| restored.contains_key(*id)), "{new:?} became {restored:?}");

    cluster.enroll_again(2);
    cluster.add_workers(0);
    assert_eq!(cluster.running(0, 3), restored);
    assert_eq!(cluster.starts().len(), 8);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn workers_that_a_backup_with_an_older_root_locks_out_return_with_their_tasks() {
    let mut cluster = TestCluster::new(1);
    cluster.deploy_web(1, 2);
    let before = cluster.running(0, 2);
    let (client, key) = (cluster.client().await, BackupKey::generate());
    client.backup(cluster.path("backup").as_path(), Some(&key), false).await.unwrap();

    client.rotate_ca(NewRotation::default()).await.unwrap();
    let roots =
        |worker| fs::read_to_string(cluster.path(&format!("w{worker}/certificate/cacert.pem")));
    let has_one_root = |worker| roots(worker).is_ok_and(|pem| pem.matches("BEGIN").count() == 1);
    let is_over = async {
        while !client.ca_status().await.is_ok_and(|status| status.is_backup_outdated())
            || !(0..2).all(has_one_root)
        {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, is_over).await.expect("the backup is outdated");
    // The manager has a new certificate.
    let client = cluster.client().await;
    client.backup(cluster.path("newer").as_path(), Some(&key), false).await.unwrap();
    assert!(!client.ca_status().await.unwrap().is_backup_outdated());

    cluster.restore(key).await;
    for worker in 0..2 {
        cluster.enroll_again(worker);
    }
    cluster.deploy_web(1, 3);
    let after = cluster.running(0, 3);
    assert!(before.keys().all(|id| after.contains_key(id)), "{before:?} became {after:?}");
}
