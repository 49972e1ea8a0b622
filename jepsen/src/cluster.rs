//! Members as real processes on loopback, each with its own data directory.

mod directory;
mod operator;
mod replacement;
mod replay;
mod resources;
mod restored;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

pub use directory::MemberDirectory;
use raft_kv::Client;
use raft_kv::limits::MIN_MEMORY_BYTES;
pub use restored::RestoredCluster;
use test_kit::{LIMIT, Process, Signal, await_voters, free_addr, string_field};

use crate::clock::Clock;
use crate::disk::{Disk, WriteLimit};
use crate::limits::{CgroupLimit, LimitedResource};
use crate::machine::Machine;
use crate::network::{ETCD_PORT, Network, PORT};

/// The environment variable with a join token.
const TOKEN: &str = "RAFT_KV_TOKEN";

/// Makes workers send a heartbeat every second, so that a silent worker is reported as down before
/// a fault is healed.
const SHORT_HEARTBEAT: &[&str] = &["--worker-heartbeat", "1s"];

/// Uses the same heartbeat interval as the fleet's own managers.
const FLEET_HEARTBEAT: &[&str] = &["--worker-heartbeat", "2s"];

/// The program that the members run.
#[derive(Clone, Debug)]
pub enum MemberProgram {
    /// `raft-kv`. Workers send a heartbeat every second.
    Server,
    /// `raft-kv`, for a fleet whose managers are its clients.
    FleetServer,
    /// The manager binary at this path, which embeds raft-kv as a library.
    Manager(PathBuf),
}

/// Limits a member to [`MIN_MEMORY_BYTES`].
const LEAST_MEMORY: &[&str] = &["--memory", "256MiB"];

/// One member of the cluster.
#[derive(Debug, Default)]
pub struct Member {
    /// `n1`, `n2` and so on.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// `host:port` for peers and raft-kv clients.
    pub addr: String,
    /// `host:port` for etcd clients.
    pub etcd_addr: String,
    /// Its node ID, in hexadecimal.
    pub id: String,
    /// The binary that this member runs instead of the build under test.
    build: Option<PathBuf>,
    /// Its process, if it was started and the test has not stopped it.
    process: Option<Process>,
    /// The revision that it served before a crash, until it is restarted.
    served_revision: Option<i64>,
    /// Its own disk, in runs that cut power or inject disk faults.
    disk: Option<Disk>,
    /// Its own clock, in runs that change clocks.
    clock: Option<Clock>,
    /// Its resource limit, during a fault or in a cluster with the minimum memory. This field comes
    /// after `process`, so it is dropped after the process has exited.
    limit: Option<CgroupLimit>,
}

impl Member {
    /// Returns the process ID, if the process was started and the test has not stopped it.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns whether the process was started and the test has not stopped it.
    pub fn is_running(&self) -> bool {
        self.process.is_some()
    }

    fn process(&mut self) -> Result<&mut Process, String> {
        self.process.as_mut().ok_or_else(|| format!("{} is not running", self.name))
    }

    /// Waits until its process exits on its own. The member can then be restarted.
    fn await_exit(&mut self, limit: Duration) -> Result<ExitStatus, String> {
        let status = self.process()?.wait(limit)?;
        self.process = None;
        Ok(status)
    }
}

/// A cluster of real processes. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    binary: PathBuf,
    /// The program of the members, if it is not `binary`.
    manager: Option<PathBuf>,
    dir: PathBuf,
    members: Vec<Member>,
    /// Whether members listen for etcd clients.
    etcd: bool,
    /// Options of `raft-kv start` for every start of a member.
    options: &'static [&'static str],
    /// The resources that are dedicated to each member.
    resources: DedicatedResources,
    /// Set if each member has its own network namespace.
    network: Option<Network>,
    /// The credentials and addresses that clients need in order to connect. Set once all members
    /// have started.
    directory: Option<MemberDirectory>,
    /// Another build of `raft-kv` that the members can run.
    other: Option<PathBuf>,
    /// The key that unlocks the members' disks while autolock is on.
    unlock_key: Option<String>,
}

/// Resources that each member has to itself instead of sharing the machine's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DedicatedResources {
    /// A disk, whose power can be cut.
    pub disks: bool,
    /// The seed from which each member's [`Machine`] is drawn, or `None` for equal machines.
    pub machine_seed: Option<u64>,
    /// A network namespace, so that traffic can be blocked in each direction separately. The
    /// process must have called [`network::enter`](crate::network::enter).
    pub network: bool,
    /// Another build that members can run (see [`Cluster::set_other_build`]).
    pub other_build: bool,
    /// A wall clock, which can be changed.
    pub clocks: bool,
}

impl DedicatedResources {
    /// Members share everything.
    pub const NONE: Self = Self {
        disks: false,
        machine_seed: None,
        network: false,
        other_build: false,
        clocks: false,
    };
    /// One disk for each member.
    pub const DISKS: Self = Self { disks: true, ..Self::NONE };
    /// One network namespace for each member.
    pub const NETWORK: Self = Self { network: true, ..Self::NONE };
    /// One clock for each member.
    pub const CLOCKS: Self = Self { clocks: true, ..Self::NONE };

    /// Gives each member a machine that is drawn from `seed`, with its own disk and network.
    #[must_use]
    pub fn on_unequal_machines(self, seed: u64) -> Self {
        Self { machine_seed: Some(seed), disks: true, network: true, ..self }
    }
}

impl Cluster {
    /// Creates a cluster of `nodes` members in `dir`, which must be empty. Returns when all of them
    /// are voters.
    ///
    /// # Errors
    /// A member did not start. The error includes the end of its log.
    pub fn start(binary: &Path, dir: &Path, nodes: usize) -> Result<Self, String> {
        Self::start_cluster(binary, dir, nodes, false, &[], DedicatedResources::NONE, None)
    }

    /// Like [`start_with_etcd`](Self::start_with_etcd), with the dedicated resources that the
    /// planned faults need.
    ///
    /// # Errors
    /// See [`start`](Self::start). Also fails if the machine lacks a resource.
    pub fn start_with_resources(
        binary: &Path,
        dir: &Path,
        nodes: usize,
        resources: DedicatedResources,
        program: MemberProgram,
    ) -> Result<Self, String> {
        let (options, manager) = match program {
            MemberProgram::Server => (SHORT_HEARTBEAT, None),
            MemberProgram::FleetServer => (FLEET_HEARTBEAT, None),
            MemberProgram::Manager(path) => (&[][..], Some(path)),
        };
        Self::start_cluster(binary, dir, nodes, true, options, resources, manager)
    }

    /// Like [`start`](Self::start), with an etcd client listener on every member, each on its own
    /// port.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_with_etcd(binary: &Path, dir: &Path, nodes: usize) -> Result<Self, String> {
        Self::start_cluster(binary, dir, nodes, true, &[], DedicatedResources::NONE, None)
    }

    /// Like [`start_with_etcd`](Self::start_with_etcd), for three members with the minimum amount
    /// of memory. Where a control group can be created, the kernel kills a member that exceeds it.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_with_least_memory(binary: &Path, dir: &Path) -> Result<Self, String> {
        Self::start_cluster(binary, dir, 3, true, LEAST_MEMORY, DedicatedResources::NONE, None)
    }

    fn start_cluster(
        binary: &Path,
        dir: &Path,
        nodes: usize,
        etcd: bool,
        options: &'static [&'static str],
        resources: DedicatedResources,
        manager: Option<PathBuf>,
    ) -> Result<Self, String> {
        if !binary.is_file() {
            return Err(format!("no binary at {}; build raft-kv-cli first", binary.display()));
        }
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;

        let network = resources.network.then(Network::new).transpose()?;
        let mut cluster = Self {
            binary: binary.to_owned(),
            manager,
            dir: dir.to_owned(),
            members: Vec::new(),
            etcd,
            options,
            resources,
            network,
            directory: None,
            other: None,
            unlock_key: None,
        };

        let first = cluster.add(&[], "")?;
        cluster.await_serving(first)?;

        // The clients need an administrator's certificate, because workloads also use rollback
        // points, checksums and tasks.
        let files = cluster.directory().client_files();
        cluster.run_json(
            0,
            &["cert", "issue", "jepsen", "--admin", "--out", &files.to_string_lossy()],
        )?;

        if nodes > 1 {
            let token = cluster.join_token(0)?;
            for _ in 1..nodes {
                cluster.join(&token)?;
            }
        }

        cluster.directory = Some(cluster.directory());
        cluster.await_voters()?;
        Ok(cluster)
    }

    /// Starts one more member and returns its index. It is a learner until it has caught up.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn join(&mut self, token: &str) -> Result<usize, String> {
        let index = self.begin_join(token)?;
        self.await_serving(index)?;
        Ok(index)
    }

    /// Like [`join`](Self::join), but does not wait until the member has its data. Its ID stays
    /// unknown.
    ///
    /// # Errors
    /// No member runs, or the process can't be started.
    pub fn begin_join(&mut self, token: &str) -> Result<usize, String> {
        let seed = self.running_except(&[])?;
        let seed = self.members[seed].addr.clone();
        self.add(&["--join", &seed], token)
    }

    /// Adds a member that is started with `options`, such as `--replica`, and returns its index
    /// once it serves. It is not listed in the [`MemberDirectory`], so no workload uses it.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn join_with(&mut self, options: &[&str]) -> Result<usize, String> {
        let (token, seed) = (self.join_token(0)?, self.members[0].addr.clone());
        let index = self.add(&[options, &["--join", &seed]].concat(), &token)?;
        self.await_serving(index)?;
        Ok(index)
    }

    /// Waits until every member is a voter.
    ///
    /// # Errors
    /// This took longer than a minute.
    pub fn await_voters(&self) -> Result<(), String> {
        let via = self.running_except(&[])?;
        await_voters(self.members.len(), || {
            self.run_json(via, &["member", "ls"]).map_err(String::from)
        })
    }

    /// The members.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns everything that clients need to connect: a certificate, and the name, ID and address
    /// of every member.
    pub fn directory(&self) -> MemberDirectory {
        if let Some(directory) = &self.directory {
            return directory.clone();
        }
        let members =
            self.members.iter().map(|m| [&m.name, &m.addr, &m.etcd_addr, &m.id].map(String::clone));
        MemberDirectory::new(&self.binary, &self.dir, members)
    }

    /// A client connected to these members; the first one is preferred.
    ///
    /// # Errors
    /// No member answers.
    pub async fn connect(&self, members: &[usize]) -> Result<Client, String> {
        self.directory().connect(members).await
    }

    /// Sends SIGKILL, which simulates a crash of the process.
    ///
    /// # Errors
    /// The member is not running.
    pub fn kill(&mut self, index: usize) -> Result<(), String> {
        let member = &mut self.members[index];
        member.process()?.check_running()?;
        // Dropping the process sends SIGKILL.
        member.process = None;
        Ok(())
    }

    /// Cuts the power of several members at once: data that was not synced to their disks is lost.
    ///
    /// # Errors
    /// A member has no disk of its own, or its process has already ended.
    pub fn cut_power(&mut self, members: &[usize]) -> Result<(), String> {
        for &index in members {
            self.members[index].process.as_mut().map_or(Ok(()), Process::check_running)?;
            self.disk(index)?.cut()?;
        }
        // A process may have hit a disk error and exited on its own.
        for &index in members.iter() {
            self.members[index].process = None;
        }
        Ok(())
    }

    /// Restores the power of the members' disks, and restarts the members.
    ///
    /// # Errors
    /// A disk is still in use or can't be mounted again, or a member does not serve.
    pub fn restore_power(&mut self, members: &[usize]) -> Result<(), String> {
        members.iter().try_for_each(|&index| self.disk(index)?.remount())?;
        self.restart(members)
    }

    /// Sets another build of `raft-kv` that members can be started with.
    pub fn set_other_build(&mut self, binary: &Path) {
        self.other = Some(binary.to_owned());
    }

    /// The other build.
    ///
    /// # Errors
    /// No other build was given.
    pub fn other_build(&self) -> Result<&Path, String> {
        self.other
            .as_deref()
            .ok_or_else(|| "no other build was given; use --other-bin PATH".to_owned())
    }

    /// The directory that contains the members' files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Sets the build that a member runs from its next start on; `None` is the build under test.
    pub fn change_build(&mut self, index: usize, build: Option<PathBuf>) {
        self.members[index].build = build;
    }

    /// The network between the members.
    ///
    /// # Errors
    /// The members share the machine's network.
    pub fn network(&mut self) -> Result<&mut Network, String> {
        self.network.as_mut().ok_or_else(|| "the members share the machine's network".to_owned())
    }

    /// Sends SIGSTOP: the process is suspended and its sockets stay open.
    ///
    /// # Errors
    /// The member is not running.
    pub fn pause(&mut self, index: usize) -> Result<(), String> {
        self.members[index].process()?.signal(Signal::STOP)
    }

    /// Sends SIGCONT.
    ///
    /// # Errors
    /// The member is not running.
    pub fn resume(&mut self, index: usize) -> Result<(), String> {
        self.members[index].process()?.signal(Signal::CONT)
    }

    /// Sends SIGTERM and waits for a clean shutdown.
    ///
    /// # Errors
    /// The member is not running, does not stop in time, or exits with an error.
    pub fn stop(&mut self, index: usize) -> Result<(), String> {
        let member = &mut self.members[index];
        member.process()?.signal(Signal::TERM)?;
        let status = member.await_exit(LIMIT)?;
        if status.success() {
            Ok(())
        } else {
            Err(format!("{} stopped with {status}", member.name))
        }
    }

    /// Restarts members from their data, all at once, and waits until they serve.
    ///
    /// # Errors
    /// A member does not serve. The error includes the end of its log.
    pub fn restart(&mut self, members: &[usize]) -> Result<(), String> {
        members.iter().try_for_each(|&index| self.begin_restart(index))?;
        members.iter().try_for_each(|&index| self.check_first_read(index))?;
        members.iter().try_for_each(|&index| self.await_serving(index))
    }

    /// Restarts a member from its data without waiting until it serves.
    ///
    /// # Errors
    /// The member is already running.
    pub fn begin_restart(&mut self, index: usize) -> Result<(), String> {
        self.launch(index, self.command(index, self.build_of(index), &["start"]))
    }

    /// Restarts a member from its data with a join token, and waits until it serves.
    ///
    /// # Errors
    /// See [`restart`](Self::restart).
    pub fn restart_with_token(&mut self, index: usize, token: &str) -> Result<(), String> {
        let mut command = self.command(index, self.build_of(index), &["start"]);
        command.env(TOKEN, token);
        self.launch(index, command)?;
        self.await_serving(index)
    }

    /// Describes every member whose process has exited unexpectedly, with its exit status.
    pub fn exited(&mut self) -> Vec<String> {
        let running = self.members.iter_mut().filter_map(|member| member.process.as_mut());
        running.filter_map(|process| process.check_running().err()).collect()
    }

    fn build_of(&self, index: usize) -> &Path {
        self.members[index].build.as_ref().or(self.manager.as_ref()).unwrap_or(&self.binary)
    }

    fn command(&self, index: usize, binary: &Path, args: &[&str]) -> Command {
        let member = &self.members[index];
        let mut command = match &self.network {
            Some(network) => network.command(index, binary.as_os_str()),
            None => Command::new(binary),
        };
        command.args(args).envs(member.clock.iter().flat_map(Clock::environment));
        command.envs(self.unlock_key.iter().map(|key| ("RAFT_KV_UNLOCK_KEY", key)));
        command
    }

    fn add(&mut self, options: &[&str], token: &str) -> Result<usize, String> {
        let index = self.members.len();
        let name = format!("n{}", index + 1);

        let host =
            self.network.as_mut().map(|network| network.member_address(index)).transpose()?;
        let address = |port: u16| match &host {
            Some(host) => Ok(format!("{host}:{port}")),
            None => free_addr().map(|addr| addr.to_string()),
        };
        let addr = address(PORT)?;
        let etcd_addr = if self.etcd { address(ETCD_PORT)? } else { "off".to_owned() };

        let file = |suffix: &str| self.dir.join(format!("{name}{suffix}"));
        let machine = self.machine(index);
        let disk_bytes = machine.map_or(crate::disk::USUAL_BYTES, |machine| machine.volume_bytes);
        let create_disk = || Disk::new(&file(".ext4"), &file("-disk"), disk_bytes);
        let disk = self.resources.disks.then(create_disk).transpose()?;
        let clock = self.resources.clocks.then(|| Clock::new(&file(".clock"))).transpose()?;
        let data_dir = disk.as_ref().map_or(self.dir.as_path(), Disk::path).join(&name);

        self.members.push(Member {
            name,
            data_dir,
            addr,
            etcd_addr,
            disk,
            clock,
            ..Member::default()
        });
        if let Some(machine) = machine {
            eprintln!("jepsen: {} has {machine}", self.members[index].name);
            self.disk(index)?.set_other_files(machine.free_bytes)?;
            if let Some(rate) = machine.disk_bytes_per_second {
                self.disk(index)?.throttle(WriteLimit::Bytes, rate)?;
            }
            self.network()?.limit_link(index, machine.link_bits_per_second)?;
        }
        self.start_new(index, options, token)?;
        Ok(index)
    }

    /// The machine of a member, unless all machines are equal.
    pub fn machine(&self, index: usize) -> Option<Machine> {
        self.resources.machine_seed.map(|seed| Machine::draw(seed, index))
    }

    /// Starts a member that has no data yet. It creates a cluster, or joins one with `--join` in
    /// `options` and a token. Does not wait until it serves.
    fn start_new(&mut self, index: usize, options: &[&str], token: &str) -> Result<(), String> {
        let member = &self.members[index];
        let mut command = self.command(index, self.build_of(index), &["start"]);
        command.args(options).env(TOKEN, token).args(["--name", &member.name]);
        command.args(["--listen-addr", &member.addr, "--etcd-addr", &member.etcd_addr]);
        // As with etcd, only the workloads compact the history.
        command.arg("--auto-compaction-retention=off");
        self.launch(index, command)
    }

    fn set_id(&mut self, index: usize, id: String) {
        if let Some(directory) = &self.directory {
            directory.set_id(index, &id);
        }
        self.members[index].id = id;
    }

    fn launch(&mut self, index: usize, mut command: Command) -> Result<(), String> {
        // The fleet's manager has no such option.
        if let Some(machine) = self.machine(index).filter(|_| self.manager.is_none()) {
            command.arg(format!("--memory={}", machine.memory_bytes));
        }

        let member = &mut self.members[index];
        if member.is_running() {
            return Err(format!("{} is already running", member.name));
        }
        command.args(self.options).arg("--json").arg("--data-dir").arg(&member.data_dir);
        let process = member.process.insert(Process::start_in(&self.dir, &member.name, &command)?);

        if self.options == LEAST_MEMORY {
            let memory = LimitedResource::Memory(MIN_MEMORY_BYTES);
            member.limit = CgroupLimit::new(process.id(), memory).ok();
        }
        Ok(())
    }

    /// Waits until a member has rejoined the cluster and serves under an ID other than `old`.
    ///
    /// # Errors
    /// This took longer than a minute.
    pub fn await_new_id(&mut self, index: usize, old: &str) -> Result<(), String> {
        while self.members[index].id == old {
            self.await_serving(index)?;
        }
        Ok(())
    }

    fn await_serving(&mut self, index: usize) -> Result<(), String> {
        let event = self.members[index].process()?.serving()?;
        self.set_id(index, string_field(&event, "id")?);
        Ok(())
    }
}
