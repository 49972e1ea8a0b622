//! The part of the tour with workers and tasks. It uses the example orchestrator, whose managers
//! are the cluster's members. Each step verifies the result of its commands.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use test_kit::{LIMIT, Process, run, wait_for};

use super::cluster::Cluster;
use crate::files;

const WORKERS: usize = 3;

/// Writes a join token to a file that only its owner can read. Returns the path as an argument.
fn write_token(file: &Path, token: &str) -> Result<String, String> {
    // An existing file would keep its mode.
    let _ = fs::remove_file(file);
    let created = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(file);
    let written = created.and_then(|mut file| file.write_all(token.as_bytes()));
    written.map_err(files::at(file))?;
    Ok(file.display().to_string())
}

/// The workers, and access to the example orchestrator.
pub struct Workers {
    /// The path of the example orchestrator; without it this part is skipped.
    pub program: Option<PathBuf>,
    dir: PathBuf,
    workers: Vec<Option<Process>>,
}

/// A task that is running, and is supposed to be.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Task {
    id: String,
    node: String,
    command: String,
}

impl Workers {
    /// Creates the handle without starting any workers.
    pub fn new(program: Option<PathBuf>, dir: PathBuf) -> Self {
        Self { program, dir, workers: vec![] }
    }

    /// Starts three workers, which join with a token.
    pub fn begin(&mut self, cluster: &Cluster) -> Result<String, String> {
        let response = self.run_command(cluster, 0, &["token", "worker"])?;
        let token = response[0].as_str().ok_or("no token")?;
        let token = write_token(&self.dir.join("worker.token"), token)?;

        for number in 0..WORKERS {
            self.workers.push(None);
            self.start(cluster, number, &token)?;
        }

        let names = wait_for("all workers are ready", LIMIT, || {
            let nodes = self.run_command(cluster, 0, &["nodes"]).unwrap_or_default();
            let ready = nodes.iter().filter(|node| node["state"] == "ready");
            let names =
                ready.filter_map(|node| node["name"].as_str()).filter(|name| !name.is_empty());
            let names: Vec<String> = names.map(str::to_owned).collect();
            Ok((names.len() == WORKERS).then_some(names))
        })?;
        Ok(format!("{} have their own certificates and sessions", names.join(", ")))
    }

    /// Deploys a Compose file.
    pub fn deploy(&mut self, cluster: &Cluster) -> Result<String, String> {
        let point = self.deploy_web(cluster, "sleep 100000", 6)?;
        let tasks = self.running(cluster, 0, 6, |_| true)?;
        Ok(format!(
            "created rollback point {point}, then deployed in one transaction; running: {}",
            spread(&tasks)
        ))
    }

    /// Adds tasks to the service.
    pub fn scale(&mut self, cluster: &Cluster) -> Result<String, String> {
        let before = self.running(cluster, 0, 6, |_| true)?;
        self.run_command(cluster, 1, &["scale", "tour_web=9"])?;
        let tasks = self.running(cluster, 2, 9, |tasks| before.is_subset(tasks))?;
        Ok(format!("6 tasks unaffected, 3 added: {}", spread(&tasks)))
    }

    /// Kills a worker; its tasks are restarted on the others.
    pub fn kill_worker(&mut self, cluster: &Cluster) -> Result<String, String> {
        let before = self.running(cluster, 0, 9, |_| true)?;
        drop(self.workers[0].take().ok_or("w1 is not running")?);
        let after =
            self.running(cluster, 0, 9, |tasks| tasks.iter().all(|task| task.node != "w1"))?;
        let same = before.intersection(&after).count();

        self.start(cluster, 0, "")?;
        Ok(format!(
            "w1 was killed; {same} tasks unaffected, {} replaced: {}",
            9 - same,
            spread(&after)
        ))
    }

    /// Kills the leading manager. Another one takes over, and no task is affected.
    pub fn kill_manager(&mut self, cluster: &mut Cluster, leader: usize) -> Result<String, String> {
        let other = (leader + 1) % cluster.members().len();
        let before = self.running(cluster, other, 9, |_| true)?;
        let name = cluster.members()[leader].name.clone();

        cluster.kill(leader)?;
        wait_for("the other managers accept a command", LIMIT, || {
            Ok(self.run_command(cluster, other, &["scale", "tour_web=10"]).ok().map(drop))
        })?;
        let after = self.running(cluster, other, 10, |tasks| before.is_subset(tasks))?;

        cluster.restart(leader)?;
        Ok(format!(
            "{name} was killed and {} accepts commands; 9 tasks unaffected, 1 added: {}",
            cluster.members()[other].name,
            spread(&after)
        ))
    }

    /// Deploys a release whose tasks fail; the deployment stops at the first failure.
    pub fn bad_deploy(&mut self, cluster: &Cluster) -> Result<String, String> {
        self.deploy_web(cluster, "sh -c 'echo this release is broken; exit 3'", 10)?;
        wait_for("a task of the broken release fails", LIMIT, || {
            let rows = self.run_command(cluster, 0, &["ps"]).unwrap_or_default();
            Ok(rows
                .iter()
                .any(|row| row["state"] == "failed" && row["exit_code"] == 3)
                .then_some(()))
        })?;
        let tasks = self.running(cluster, 0, 9, |_| true)?;
        Ok(format!(
            "its first task exited with code 3, which stopped the update; 9 previous tasks still \
             run: {}",
            spread(&tasks)
        ))
    }

    /// Rolls all services back to their state before that deployment.
    pub fn roll_back(&mut self, cluster: &Cluster) -> Result<String, String> {
        let before = self.running(cluster, 0, 9, |_| true)?;
        let response = self.run_command(cluster, 1, &["rollback", "tour"])?;
        let tasks = self.running(cluster, 0, 10, |tasks| before.is_subset(tasks))?;
        Ok(format!(
            "rollback point {} restored {} service; 9 tasks unaffected, the failed one runs the \
             previous release: {}",
            response[0]["point"],
            response[0]["changed"],
            spread(&tasks)
        ))
    }

    /// Lets an attacker become an administrator, and takes the cluster back while managers and
    /// workers are running.
    pub fn take_back(&mut self, cluster: &Cluster) -> Result<String, String> {
        let before = self.running(cluster, 0, 10, |_| true)?;
        let (token, attacker) = (self.dir.join("stolen-token"), self.dir.join("attacker"));
        let (token, attacker) = (token.display().to_string(), attacker.display().to_string());
        cluster.call_as_member(&["token", "create", "client", "--admin", "--out", &token])?;

        let as_attacker = |args: &[&str]| {
            cluster.call_with(&[args, &["--endpoints", &cluster.endpoints(None)]].concat())
        };
        as_attacker(&["enroll", "--token-file", &token, "--name", "attacker", "--out", &attacker])?;
        as_attacker(&["member", "ls", "--cert-dir", &attacker])?;

        // The tour's own client runs the command, so it is the only administrator that keeps
        // access.
        let command = cluster
            .client_command(&cluster.endpoints(None), &["ca", "rotate", "--stolen", "--yes"]);
        let output = test_kit::run(&command, &[])?;
        if output.code != Some(0) {
            return Err(format!("`ca rotate --stolen` has failed: {}", output.stderr));
        }

        if as_attacker(&["member", "ls", "--cert-dir", &attacker]).is_ok() {
            return Err("the attacker still has access".into());
        }

        self.run_command(cluster, 2, &["scale", "tour_web=11"])?;
        let tasks = self.running(cluster, 1, 11, |tasks| before.is_subset(tasks))?;
        Ok(format!(
            "the attacker is locked out, managers and workers have new certificates; 10 tasks \
             unaffected, 1 added: {}",
            spread(&tasks)
        ))
    }

    /// Ends the workers and their tasks.
    pub fn stop(&mut self) {
        // Stop the workers gracefully, so that they stop their tasks.
        for worker in self.workers.drain(..).flatten() {
            let _ = worker.stop();
        }
    }

    fn deploy_web(&self, cluster: &Cluster, line: &str, replicas: usize) -> Result<String, String> {
        let file = self.dir.join("compose.yaml");
        let yaml = format!(
            "name: tour\nservices:\n  web:\n    command: {line}\n    deploy:\n      replicas: {replicas}\n      \
             placement: {{constraints: [node.role == worker]}}\n      \
             restart_policy: {{condition: any, delay: 500ms}}\n      \
             update_config: {{order: stop-first, parallelism: 1, monitor: 2s, failure_action: pause}}\n"
        );

        files::write(&file, &yaml)?;
        let response = self.run_command(cluster, 0, &["deploy", &file.display().to_string()])?;
        Ok(response[0]["point"].as_str().unwrap_or_default().to_owned())
    }

    /// Waits until exactly `count` tasks are running and `fits` accepts them.
    fn running(
        &self,
        cluster: &Cluster,
        manager: usize,
        count: usize,
        fits: impl Fn(&BTreeSet<Task>) -> bool,
    ) -> Result<BTreeSet<Task>, String> {
        let mut last = String::new();
        let result = wait_for(&format!("{count} running tasks"), LIMIT, || {
            let rows = self.run_command(cluster, manager, &["ps"]);
            last = format!("{rows:?}");
            let Ok(rows) = rows else { return Ok(None) };
            let tasks: BTreeSet<Task> = rows.iter().filter_map(running_task).collect();
            Ok((tasks.len() == count && fits(&tasks)).then_some(tasks))
        });
        result.map_err(|why| format!("{why}; last seen: {last}"))
    }

    fn run_command(
        &self,
        cluster: &Cluster,
        manager: usize,
        args: &[&str],
    ) -> Result<Vec<Value>, String> {
        let mut command = Command::new(self.program.as_ref().ok_or("there is no orchestrator")?);
        command
            .args(args)
            .arg("--json")
            .arg("--data-dir")
            .arg(&cluster.members()[manager].data_dir);
        let wrong = |error| format!("{args:?}: {error}");
        run(&command, &[])?
            .success()?
            .lines()
            .map(|line| serde_json::from_str(line).map_err(wrong))
            .collect()
    }

    fn start(&mut self, cluster: &Cluster, number: usize, token_file: &str) -> Result<(), String> {
        let name = format!("w{}", number + 1);
        let members = cluster.members();
        let entries = members.iter().map(|member| member.etcd_url.trim_start_matches("https://"));

        let mut command = Command::new(self.program.as_ref().ok_or("there is no orchestrator")?);
        command.arg("worker").arg("--data-dir").arg(self.dir.join(&name));
        command.arg("--entry").arg(entries.collect::<Vec<_>>().join(","));
        if !token_file.is_empty() {
            command.args(["--token-file", token_file]);
        }
        self.workers[number] = Some(Process::start_in(&self.dir, &name, &command)?);
        Ok(())
    }
}

fn running_task(row: &Value) -> Option<Task> {
    let word = |name: &str| row[name].as_str().map(str::to_owned);
    (row["state"] == "running" && row["desired"] == "running").then_some(())?;
    Some(Task { id: word("id")?, node: word("node")?, command: row["command"].to_string() })
}

/// The number of tasks on each worker.
fn spread(tasks: &BTreeSet<Task>) -> String {
    let mut each: BTreeMap<&str, usize> = BTreeMap::new();
    for task in tasks.iter() {
        *each.entry(&task.node).or_default() += 1;
    }
    each.iter().map(|(node, count)| format!("{node} {count}")).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_running_tasks_count() {
        let row = |id: &str, node: &str, desired: &str, state: &str| json!({"id": id, "node": node, "desired": desired, "state": state, "command": ["x"]});
        let rows = [
            row("a", "w1", "running", "running"),
            row("b", "w2", "shutdown", "running"),
            row("c", "w2", "running", "failed"),
            row("d", "w1", "running", "running"),
            row("e", "w2", "running", "running"),
        ];
        let tasks: BTreeSet<Task> = rows.iter().filter_map(running_task).collect();
        assert_eq!(spread(&tasks), "w1 2, w2 1");
    }
}
