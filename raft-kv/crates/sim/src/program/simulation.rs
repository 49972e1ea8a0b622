//! Advances an embedder's programs and their cluster, one event at a time, and injects faults.

use std::time::{Duration, SystemTime};

use raft_kv_types::NodeId;
use raft_kv_types::time::{from_seconds, to_seconds};

use super::env::ProgramEnv;
use super::executor::MachineId;
use super::programs::{Programs, SimMachine, boxed};
use crate::trust::RUN_START;
use crate::{Cluster, ClusterOptions};

/// Programs in a simulated cluster. Time only advances in [`run_for`](Self::run_for).
pub struct Simulation {
    cluster: Cluster,
    programs: Programs,
}

impl Simulation {
    /// Creates a cluster in which each member's process runs `manager`. `manager` is called again
    /// each time a process starts.
    pub fn new<F, W>(seed: u64, options: ClusterOptions, manager: F) -> Self
    where
        F: FnMut(ProgramEnv) -> W + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let cluster = Cluster::new(seed, options);
        Self { programs: Programs::new(&cluster, manager), cluster }
    }

    /// Adds a machine without a member, which runs `program`.
    pub fn machine<F, W>(&mut self, program: F) -> MachineId
    where
        F: FnMut(ProgramEnv) -> W + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        self.programs.machines.push(SimMachine::new(Some(boxed(program))));
        let machine = self.programs.machines.len() - 1;
        self.programs.begin(&self.cluster, machine);
        machine
    }

    /// Returns the machine whose member is the leader, if there is a leader that is ready.
    pub fn leader(&self) -> Option<MachineId> {
        self.cluster.leader()
    }

    /// Returns a hash of everything that has happened. Two runs with the same seed and programs
    /// have the same hash.
    pub fn trace_hash(&self) -> u64 {
        self.cluster.trace().hash()
    }

    /// The time since the start of the simulation.
    pub fn now(&self) -> Duration {
        self.cluster.now()
    }

    /// Returns the correct time of day, which each machine's clock shows unless it has been set.
    pub fn time(&self) -> SystemTime {
        from_seconds(RUN_START) + self.now()
    }

    /// Processes all events in the next `time`.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.now() + time;
        self.programs.pump(&mut self.cluster);
        let mut happened = Vec::new();
        while self.cluster.next_at().is_some_and(|at| at <= until) {
            self.cluster.step(&mut happened);
            for event in happened.drain(..) {
                self.programs.take(&mut self.cluster, event);
            }
            self.programs.pump(&mut self.cluster);
        }
        self.cluster.run_for(until.saturating_sub(self.now()), &mut happened);
    }

    // ---- faults ----

    /// Kills a machine's process.
    pub fn crash(&mut self, machine: MachineId) {
        if machine < self.cluster.hosts().len() {
            self.cluster.kill_process(machine);
            for event in std::mem::take(&mut self.cluster.happened) {
                self.programs.take(&mut self.cluster, event);
            }
        } else {
            self.programs.end(&mut self.cluster, machine);
        }
    }

    /// Starts a machine's process, unless it is running.
    pub fn start(&mut self, machine: MachineId) {
        if machine < self.cluster.hosts().len() {
            self.cluster.restart(machine, Duration::ZERO);
        } else if !self.programs.machines[machine].runs {
            self.programs.begin(&self.cluster, machine);
        }
    }

    /// Whether a machine's process runs.
    pub fn runs(&self, machine: MachineId) -> bool {
        self.programs.machines[machine].runs
    }

    /// Suspends a process for `time`. Its clock keeps running.
    pub fn pause(&mut self, machine: MachineId, time: Duration) {
        // When a process resumes, any of its threads may run first, so the program resumes slightly
        // before the member.
        let until = (self.now() + time).saturating_sub(self.programs.net.delay());
        if machine < self.cluster.hosts().len() {
            self.cluster.pause(machine, time);
        }
        let machine = &mut self.programs.machines[machine];
        machine.paused_until = machine.paused_until.max(until);
    }

    /// Cuts all connections between two groups of machines.
    pub fn split(&mut self, one: &[MachineId], other: &[MachineId]) {
        self.programs.net.split(one, other);
        let members = |side: &[MachineId]| -> Vec<NodeId> {
            let hosts = self.cluster.hosts();
            side.iter().filter_map(|machine| hosts.get(*machine)).map(|host| host.id()).collect()
        };
        let one = members(one);
        let other = members(other);
        self.cluster.network().split(&one, &other);
    }

    /// Removes all cuts.
    pub fn heal(&mut self) {
        self.programs.net.heal();
        self.cluster.network().heal();
    }

    /// Sets a machine's wall clock, which keeps running from there. Its offset from the correct
    /// [`time`](Self::time) is rounded to whole seconds.
    pub fn set_clock(&mut self, machine: MachineId, time: SystemTime) {
        let seconds = to_seconds(time) - to_seconds(self.time());
        if machine < self.cluster.hosts().len() {
            self.cluster.step_clock(machine, seconds);
        }
        self.programs.machines[machine].step = seconds;
    }
}
