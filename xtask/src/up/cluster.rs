//! A cluster of real `raft-kv` processes on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use test_kit::{Process, Signal, await_voters, free_addr, run, string_field};

use super::identity::Identity;
use super::record::{MemberRecord, Record};

/// A member that has not stopped after this time is killed.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Heartbeat interval of workers. A worker counts as down after three missed heartbeats. The value
/// is short enough for a tour and long enough for a busy machine.
const HEARTBEAT_MS: &str = "3000";

/// The cluster and its processes. Dropping it ends them.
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
    /// Uses a directory: absent or empty for a new cluster, or created by `up` and not in use.
    pub fn prepare(binary: &Path, dir: &Path, detached: bool) -> Result<Self, String> {
        if !binary.is_file() {
            return Err(format!("no binary at {}", binary.display()));
        }
        let record = Record::read(dir)?.unwrap_or_default();
        if let Some(process) = record.processes().iter().find(|process| process.is_running()) {
            return Err(format!(
                "a cluster is already running in {0} (process {1}); stop it with `cargo xtask down --dir {0}`",
                dir.display(),
                process.pid
            ));
        }
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        record.write(dir)?;
        let running = record.members.iter().map(|_| None).collect();
        Ok(Self { binary: binary.to_owned(), managers: None, dir: dir.to_owned(), detached, record, running })
    }

    /// Starts `nodes` new members, or the existing ones. Returns when all are voters and the
    /// client's certificate exists.
    pub fn start(&mut self, nodes: u64) -> Result<(), String> {
        if self.existed() {
            if self.record.members.len() as u64 != nodes {
                return Err(format!(
                    "{} contains a cluster of {} members",
                    self.dir.display(),
                    self.record.members.len()
                ));
            }
            return self.restart_all();
        }
        eprintln!("up: n1 creates the cluster");
        self.init()?;
        if nodes > 1 {
            let token = self.token_file()?;
            for _ in 1..nodes {
                let name = self.join(&token)?;
                eprintln!("up: {name} has joined");
            }
        }
        self.await_voters()?;
        self.issue_client()?;
        Ok(())
    }

    /// Whether the directory already contained a cluster.
    pub fn existed(&self) -> bool {
        !self.record.members.is_empty() && self.credentials()[2].exists()
    }

    /// Starts every existing member.
    pub fn restart_all(&mut self) -> Result<(), String> {
        // All are started before waiting, because none serves without a quorum.
        for index in 0..self.record.members.len() {
            self.spawn_existing(index)?;
        }
        for index in 0..self.record.members.len() {
            self.await_serving(index)?;
        }
        self.await_voters()
    }

    /// Starts the first member, which creates the cluster.
    pub fn init(&mut self) -> Result<(), String> {
        self.spawn_new(&[]).map(drop)
    }

    /// Creates a token with which other managers can join. Returns the file that contains it.
    pub fn token_file(&self) -> Result<String, String> {
        let file = self.dir.join("manager.token").display().to_string();
        self.call_as_member(&["join-token", "manager", "--out", &file])?;
        Ok(file)
    }

    /// Starts one more member with the join token in a file; returns its name.
    pub fn join(&mut self, token_file: &str) -> Result<String, String> {
        let seed = self.record.members[0].addr.clone();
        self.spawn_new(&["--join", &seed, "--token-file", token_file])
    }

    /// Waits until every member is a voter.
    pub fn await_voters(&self) -> Result<(), String> {
        await_voters(self.record.members.len(), || self.call_as_member(&["member", "ls"]))
    }

    /// Issues an administrator's certificate.
    pub fn issue_client(&self) -> Result<(), String> {
        let out = self.client_dir().display().to_string();
        self.call_as_member(&["cert", "issue", "admin", "--admin", "--out", &out]).map(drop)
    }

    /// The files of that client: the cluster's root certificate, its own certificate, and its key.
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

    /// The client URLs of all members except `without`.
    pub fn endpoints(&self, without: Option<usize>) -> Vec<&str> {
        let members = self.record.members.iter().enumerate();
        members.filter(|(index, _)| Some(*index) != without).map(|(_, member)| member.url.as_str()).collect()
    }

    /// The etcd client URLs of the members.
    pub fn etcd_endpoints(&self) -> Vec<&str> {
        self.record.members.iter().map(|member| member.etcd_url.as_str()).collect()
    }

    /// A client command for the given endpoints.
    pub fn client_command(&self, endpoints: &[&str], words: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(words).arg("--json").arg("--endpoints").arg(endpoints.join(","));
        command.arg("--cert-dir").arg(self.client_dir());
        command
    }

    /// Runs a client command against the given endpoints.
    pub fn call(&self, endpoints: &[&str], words: &[&str]) -> Result<Value, String> {
        Ok(run(&self.client_command(endpoints, words), &[])?.result()?)
    }

    /// Runs a command with the certificate of the first member.
    pub fn call_as_member(&self, words: &[&str]) -> Result<Value, String> {
        let mut command = Command::new(&self.binary);
        command.args(words).arg("--json").arg("--data-dir").arg(&self.record.members[0].data_dir);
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
        self.running.iter_mut().flatten().filter_map(|running| running.check_running().err()).collect()
    }

    /// Stops all members. The error names those that did not stop cleanly.
    pub fn stop(&mut self) -> Result<(), String> {
        let mut wrong = vec![];
        for running in self.running.iter_mut().flatten() {
            // The exit status shows whether it had already exited.
            let _ = running.signal(Signal::TERM);
        }
        for (member, running) in self.record.members.iter_mut().zip(&mut self.running) {
            let Some(mut running) = running.take() else { continue };
            match running.wait(STOP_TIMEOUT) {
                Ok(status) if status.success() => {}
                Ok(status) => wrong.push(format!("{}: {status}", member.name)),
                Err(why) => wrong.push(format!("{}: {why}", member.name)),
            }
            member.process = None;
        }
        self.record.write(&self.dir)?;
        if wrong.is_empty() { Ok(()) } else { Err(wrong.join("; ")) }
    }

    /// Lets the processes continue after this one has exited.
    pub fn leave(self) {
        self.running.into_iter().flatten().for_each(Process::leave);
    }

    /// The cluster as a JSON object, for scripts.
    pub fn describe(&self) -> Value {
        let [cacert, cert, key] = self.credentials();
        let members: Vec<Value> = self
            .record
            .members
            .iter()
            .map(|member| {
                let mut value = member.value();
                if let Some(fields) = value.as_object_mut() {
                    fields.remove("start_time");
                }
                value
            })
            .collect();
        json!({ "members": members, "cacert": cacert, "cert": cert, "key": key })
    }

    /// Starts a new member, waits until it serves, and returns its name.
    fn spawn_new(&mut self, options: &[&str]) -> Result<String, String> {
        let name = format!("n{}", self.record.members.len() + 1);
        let addr = free_addr()?.to_string();
        let data_dir = self.dir.join(&name);
        let command = self.new_member(options, &name, &addr)?;
        self.record.members.push(MemberRecord {
            id: String::new(),
            name: name.clone(),
            addr,
            url: String::new(),
            etcd_url: String::new(),
            data_dir,
            process: None,
        });
        self.running.push(None);
        let index = self.running.len() - 1;
        self.launch(index, command)?;
        self.await_serving(index)?;
        Ok(name)
    }

    /// The command that starts a new member, or a manager of the example orchestrator. Both take the
    /// same options to join a cluster.
    fn new_member(&self, options: &[&str], name: &str, addr: &str) -> Result<Command, String> {
        let Some(managers) = &self.managers else {
            let mut command = Command::new(&self.binary);
            command.args(["start", "--json", "--name", name, "--listen-addr", addr]).args(options);
            command.args(["--etcd-addr", "127.0.0.1:0"]);
            return Ok(command);
        };
        // Workers store these addresses, so they must stay the same after a restart.
        let etcd = free_addr()?.to_string();
        let mut command = Command::new(managers);
        command.args([
            "manager",
            "--heartbeat",
            HEARTBEAT_MS,
            "--name",
            name,
            "--listen",
            addr,
            "--etcd",
            &etcd,
        ]);
        command.args(options);
        Ok(command)
    }

    fn spawn_existing(&mut self, index: usize) -> Result<(), String> {
        let mut command = Command::new(self.managers.as_ref().unwrap_or(&self.binary));
        match &self.managers {
            None => command.args(["start", "--json"]),
            Some(_) => command.args(["manager", "--heartbeat", HEARTBEAT_MS]),
        };
        self.launch(index, command)
    }

    fn launch(&mut self, index: usize, mut command: Command) -> Result<(), String> {
        let member = &mut self.record.members[index];
        let start = if self.detached { Process::start_detached } else { Process::start_in };
        let running = start(&self.dir, &member.name, command.arg("--data-dir").arg(&member.data_dir))?;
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
