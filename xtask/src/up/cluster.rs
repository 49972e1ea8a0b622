//! A cluster of real `raft-kv` processes on loopback.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use test_kit::{Process, Signal, await_voters, free_addr, run, string_field};

use super::identity::Identity;
use super::record::{MemberRecord, Record};
use crate::files;

/// A member that is still running this long after SIGTERM is killed.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The workers' heartbeat interval. A worker is considered down after eight missed heartbeats, so
/// this value is short enough for a tour and long enough for a busy machine.
const HEARTBEAT_MS: &str = "1000";

/// The cluster and its processes. Dropping it kills the processes.
pub struct Cluster {
    /// The binary that all members run.
    pub binary: PathBuf,
    /// The example orchestrator, if the members are to be its managers.
    pub managers: Option<PathBuf>,
    dir: PathBuf,
    detached: bool,
    record: Record,
    running: Vec<Option<Process>>,
}

impl Cluster {
    /// Prepares a cluster in `dir`. The directory must be missing or empty, or else contain a
    /// stopped cluster that `up` has created.
    pub fn prepare(binary: &Path, dir: &Path, detached: bool) -> Result<Self, String> {
        if !binary.is_file() {
            return Err(format!("no binary at {}", binary.display()));
        }

        let record = Record::read(dir)?.unwrap_or_default();
        if let Some(process) = record.processes().iter().find(|process| process.is_running()) {
            return Err(format!(
                "a cluster is already running in {0} (process {1}); stop it with `cargo xtask down \
                 --dir {0}`",
                dir.display(),
                process.pid
            ));
        }

        files::create(dir)?;
        record.write(dir)?;
        let running = record.members.iter().map(|_| None).collect();
        Ok(Self {
            binary: binary.to_owned(),
            managers: None,
            dir: dir.to_owned(),
            detached,
            record,
            running,
        })
    }

    /// Starts `nodes` new members, or the existing ones. Returns when all are voters and the
    /// client's certificate exists.
    pub fn start(&mut self, nodes: u64) -> Result<(), String> {
        if self.existed() {
            let count = self.record.members.len();
            if count as u64 != nodes {
                return Err(format!(
                    "{} contains a cluster of {count} members",
                    self.dir.display()
                ));
            }

            // Start every member before waiting for any, because none serves without a quorum.
            (0..count).try_for_each(|index| self.spawn_existing(index))?;
            (0..count).try_for_each(|index| self.await_serving(index))?;
            return self.await_voters();
        }

        eprintln!("up: n1 creates the cluster");
        self.spawn_new(&[])?;

        if nodes > 1 {
            let token = self.dir.join("manager.token").display().to_string();
            self.call_as_member(&["token", "create", "manager", "--out", &token])?;
            let seed = self.record.members[0].addr.clone();
            for _ in 1..nodes {
                let name = self.spawn_new(&["--join", &seed, "--token-file", &token])?;
                eprintln!("up: {name} has joined");
            }
        }

        self.await_voters()?;
        let out = self.client_dir().display().to_string();
        self.call_as_member(&["cert", "issue", "admin", "--admin", "--out", &out]).map(drop)
    }

    /// Whether the directory already contained a cluster.
    pub fn existed(&self) -> bool {
        !self.record.members.is_empty() && self.credentials()[2].exists()
    }

    /// Waits until every member is a voter.
    fn await_voters(&self) -> Result<(), String> {
        await_voters(self.record.members.len(), || self.call_as_member(&["member", "ls"]))
    }

    /// Returns the paths of the cluster's root certificate, and of the administrator's certificate
    /// and key.
    pub fn credentials(&self) -> [PathBuf; 3] {
        ["cacert.pem", "cert.pem", "key.pem"].map(|name| self.client_dir().join(name))
    }

    /// The directory of these files.
    pub fn client_dir(&self) -> PathBuf {
        self.dir.join("client")
    }

    /// The members in the record.
    pub fn members(&self) -> &[MemberRecord] {
        &self.record.members
    }

    /// The client URLs of all members except `without`, separated by commas.
    pub fn endpoints(&self, without: Option<usize>) -> String {
        let members = self.record.members.iter().enumerate();
        let others = members.filter(|(index, _)| Some(*index) != without);
        others.map(|(_, member)| member.url.as_str()).collect::<Vec<_>>().join(",")
    }

    /// The etcd client URLs of the members, separated by commas.
    pub fn etcd_endpoints(&self) -> String {
        self.record
            .members
            .iter()
            .map(|member| member.etcd_url.as_str())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// A client command for the given endpoints.
    pub fn client_command(&self, endpoints: &str, args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--json").arg("--endpoints").arg(endpoints);
        command.arg("--cert-dir").arg(self.client_dir());
        command
    }

    /// Runs a client command against the given endpoints.
    pub fn call(&self, endpoints: &str, args: &[&str]) -> Result<Value, String> {
        Ok(run(&self.client_command(endpoints, args), &[])?.result()?)
    }

    /// Runs a command that has its own options for the connection.
    pub fn call_with(&self, args: &[&str]) -> Result<Value, String> {
        Ok(run(Command::new(&self.binary).args(args).arg("--json"), &[])?.result()?)
    }

    /// Runs a command with the certificate of the first member.
    pub fn call_as_member(&self, args: &[&str]) -> Result<Value, String> {
        let mut command = Command::new(&self.binary);
        command.args(args).arg("--json").arg("--data-dir").arg(&self.record.members[0].data_dir);
        Ok(run(&command, &[])?.result()?)
    }

    /// Kills a member's process, which simulates a crash.
    pub fn kill(&mut self, index: usize) -> Result<(), String> {
        drop(self.running[index].take().ok_or("the member is not running")?);
        self.record.members[index].process = None;
        self.record.write(&self.dir)
    }

    /// Restarts an existing member.
    pub fn restart(&mut self, index: usize) -> Result<(), String> {
        self.spawn_existing(index)?;
        self.await_serving(index)
    }

    /// Describes the members whose process has exited unexpectedly.
    pub fn exited(&mut self) -> Vec<String> {
        self.running
            .iter_mut()
            .flatten()
            .filter_map(|running| running.check_running().err())
            .collect()
    }

    /// Stops all members. The error names the members that did not stop cleanly.
    pub fn stop(&mut self) -> Result<(), String> {
        let mut problems = vec![];

        for running in self.running.iter_mut().flatten() {
            // If the member has already exited, its exit status shows that below.
            let _ = running.signal(Signal::TERM);
        }

        for (member, running) in self.record.members.iter_mut().zip(&mut self.running) {
            let Some(mut running) = running.take() else { continue };
            match running.wait(STOP_TIMEOUT) {
                Ok(status) if status.success() => {}
                Ok(status) => problems.push(format!("{}: {status}", member.name)),
                Err(why) => problems.push(format!("{}: {why}", member.name)),
            }
            member.process = None;
        }

        self.record.write(&self.dir)?;
        if problems.is_empty() { Ok(()) } else { Err(problems.join("; ")) }
    }

    /// Leaves the members running after this process exits.
    pub fn leave(self) {
        self.running.into_iter().flatten().for_each(Process::leave);
    }

    /// The cluster as a JSON object, for scripts.
    pub fn describe(&self) -> Value {
        let [cacert, cert, key] = self.credentials();
        let mut members: Vec<Value> = self.record.members.iter().map(MemberRecord::value).collect();
        for fields in members.iter_mut().filter_map(Value::as_object_mut) {
            fields.remove("start_time");
        }
        json!({ "members": members, "cacert": cacert, "cert": cert, "key": key })
    }

    /// Starts a new member, waits until it serves, and returns its name.
    fn spawn_new(&mut self, options: &[&str]) -> Result<String, String> {
        let name = format!("n{}", self.record.members.len() + 1);
        let addr = free_addr()?.to_string();
        let data_dir = self.dir.join(&name);

        let mut command = self.member_command();
        command.args(["--name", &name]);
        match self.managers {
            None => {
                command.args(["--listen-addr", &addr, "--etcd-addr", &free_addr()?.to_string()])
            }
            Some(_) => command.args(["--listen", &addr, "--etcd", &free_addr()?.to_string()]),
        };
        command.args(options);

        self.record.members.push(MemberRecord {
            name: name.clone(),
            addr,
            data_dir,
            ..Default::default()
        });
        self.running.push(None);

        let index = self.running.len() - 1;
        self.launch(index, command)?;
        self.await_serving(index)?;
        Ok(name)
    }

    fn spawn_existing(&mut self, index: usize) -> Result<(), String> {
        let mut command = self.member_command();
        if self.managers.is_some() {
            // Unlike `raft-kv start`, a manager needs its addresses at every start.
            let MemberRecord { addr, etcd_url, .. } = &self.record.members[index];
            command.args(["--listen", addr, "--etcd", etcd_url.trim_start_matches("https://")]);
        }
        self.launch(index, command)
    }

    /// The command that starts a member, or a manager of the example orchestrator. Both take the
    /// same options to join a cluster.
    fn member_command(&self) -> Command {
        let mut command = Command::new(self.managers.as_ref().unwrap_or(&self.binary));
        match &self.managers {
            None => command.args(["start", "--json"]),
            Some(_) => command.args(["manager", "--heartbeat", HEARTBEAT_MS]),
        };
        command
    }

    fn launch(&mut self, index: usize, mut command: Command) -> Result<(), String> {
        let member = &mut self.record.members[index];
        let start = if self.detached { Process::start_detached } else { Process::start_in };
        let running =
            start(&self.dir, &member.name, command.arg("--data-dir").arg(&member.data_dir))?;
        member.process = Identity::of(running.id());
        self.running[index] = Some(running);
        self.record.write(&self.dir)
    }

    /// Waits for the member's `serving` event.
    fn await_serving(&mut self, index: usize) -> Result<(), String> {
        let event = self.running[index].as_mut().ok_or("the member was not started")?.serving()?;
        let member = &mut self.record.members[index];
        member.id = string_field(&event, "id")?;
        member.addr = string_field(&event, "addr")?;
        member.url = string_field(&event, "client_url")?;
        member.etcd_url = string_field(&event, "etcd_url")?;
        self.record.write(&self.dir)
    }
}
