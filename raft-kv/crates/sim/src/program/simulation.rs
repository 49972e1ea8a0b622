//! Runs programs and cluster, one event at a time, and injects faults.
//!
//! Programs must receive input only at events of the cluster's clock, in an order that the seed
//! determines.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use raft_kv_replica::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::time::{from_seconds, to_seconds};
use raft_kv_types::{
    Header, Leadership, NodeId, RaftRole, RangeRequest, RangeResponse, WatchBatch, WatchRequest,
};
use tokio::sync::{mpsc, oneshot, watch};

use super::env::ProgramEnv;
use super::executor::{Executor, MachineId, ProcessId, TaskFuture};
use super::mailbox::{Connection, Disconnected, Mailbox, ProgramRequest, ReplySender};
use super::net::{Arrival, ProgramNetwork};
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::trust::RUN_START;
use crate::{Cluster, ClusterEvent, ClusterOptions, HostId, WatchKey, stream};

/// Interval of progress notifications, for watches that request them.
const PROGRESS: Duration = Duration::from_secs(1);
/// Interval of the checks whether a suspended machine resumes.
const THAW: Duration = Duration::from_millis(5);
/// Maximum number of polls at one moment. A program that needs more never waits.
const POLLS: usize = 1_000_000;

type Program = Box<dyn FnMut(ProgramEnv) -> TaskFuture>;

struct SimMachine {
    incarnation: u64,
    runs: bool,
    /// The program of a machine without a member.
    program: Option<Program>,
    leadership: watch::Sender<Leadership>,
    calls: Option<mpsc::UnboundedSender<Connection>>,
    paused_until: Duration,
    step: i64,
}

impl SimMachine {
    fn new(program: Option<Program>) -> Self {
        let leadership = watch::channel(unknown_leadership()).0;
        Self {
            incarnation: 0,
            runs: false,
            program,
            leadership,
            calls: None,
            paused_until: Duration::ZERO,
            step: 0,
        }
    }
}

/// Where the response of a member goes.
enum PendingReply {
    Response(ProcessId, ReplySender<(Header, NodeResponse)>),
    Read(ProcessId, RangeRequest, ReplySender<(Header, RangeResponse)>),
}

impl PendingReply {
    fn by(&self) -> ProcessId {
        match self {
            Self::Response(by, _) | Self::Read(by, ..) => *by,
        }
    }
}

/// What happens when a timer expires.
enum TimerAction {
    Wake(Waker),
    Arrive(Arrival),
    Call(ProcessId, MachineId, oneshot::Sender<Result<Connection, Disconnected>>),
    Refuse(oneshot::Sender<Result<Connection, Disconnected>>),
    Progress(WatchKey),
    Thaw,
}

/// Programs in a simulated cluster. Time only advances in [`run_for`](Self::run_for).
pub struct Simulation {
    cluster: Cluster,
    mailbox: Mailbox,
    executor: Executor,
    manager: Program,
    machines: Vec<SimMachine>,
    net: ProgramNetwork,
    pending_replies: BTreeMap<Ticket, PendingReply>,
    watched: BTreeMap<WatchKey, mpsc::UnboundedSender<WatchBatch>>,
    timer_actions: BTreeMap<u64, TimerAction>,
    timers: u64,
    thaws: bool,
}

impl Simulation {
    /// Creates a cluster in which the process of each member runs `manager`. Each start of a
    /// process starts `manager` again.
    pub fn new<F, W>(seed: u64, options: ClusterOptions, manager: F) -> Self
    where
        F: FnMut(ProgramEnv) -> W + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let machines = (0..options.hosts).map(|_| SimMachine::new(None)).collect();
        Self {
            cluster: Cluster::new(seed, options),
            mailbox: Mailbox::new(stream(seed, "programs")),
            executor: Executor::default(),
            manager: boxed(manager),
            machines,
            net: ProgramNetwork::new(stream(seed, "program links")),
            pending_replies: BTreeMap::new(),
            watched: BTreeMap::new(),
            timer_actions: BTreeMap::new(),
            timers: 0,
            thaws: false,
        }
    }

    /// Adds a machine without a member, which runs `program`.
    pub fn machine<F, W>(&mut self, program: F) -> MachineId
    where
        F: FnMut(ProgramEnv) -> W + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        self.machines.push(SimMachine::new(Some(boxed(program))));
        let machine = self.machines.len() - 1;
        self.begin(machine);
        machine
    }

    /// The machine whose member leads, if one is ready to.
    pub fn leader(&self) -> Option<MachineId> {
        self.cluster.leader()
    }

    /// A hash of everything that happened. Equal for two runs with the same seed and programs.
    pub fn trace_hash(&self) -> u64 {
        self.cluster.trace().hash()
    }

    /// The time since the start of the simulation.
    pub fn now(&self) -> Duration {
        self.cluster.now()
    }

    /// The correct time of day, which the clocks of machines show until they are set.
    pub fn time(&self) -> SystemTime {
        from_seconds(RUN_START) + self.now()
    }

    /// Processes all events in the next `time`.
    pub fn run_for(&mut self, time: Duration) {
        let until = self.now() + time;
        self.pump();
        let mut happened = Vec::new();
        while self.cluster.next_at().is_some_and(|at| at <= until) {
            self.cluster.step(&mut happened);
            for event in happened.drain(..) {
                self.take(event);
            }
            self.pump();
        }
        self.cluster.run_for(until.saturating_sub(self.now()), &mut happened);
    }

    // ---- faults ----

    /// Kills a machine's process.
    pub fn crash(&mut self, machine: MachineId) {
        if machine < self.cluster.hosts().len() {
            self.cluster.crash(machine, false);
            for event in std::mem::take(&mut self.cluster.happened) {
                self.take(event);
            }
        } else {
            self.end(machine);
        }
    }

    /// Starts a process that does not run.
    pub fn start(&mut self, machine: MachineId) {
        if machine < self.cluster.hosts().len() {
            self.cluster.restart(machine, Duration::ZERO);
        } else if !self.machines[machine].runs {
            self.begin(machine);
        }
    }

    /// Whether a machine's process runs.
    pub fn runs(&self, machine: MachineId) -> bool {
        self.machines[machine].runs
    }

    /// Suspends a process for `time`. Its clock continues.
    pub fn pause(&mut self, machine: MachineId, time: Duration) {
        // When a process resumes, any of its threads may be the first.
        let until = (self.now() + time).saturating_sub(self.net.delay());
        if machine < self.cluster.hosts().len() {
            self.cluster.pause(machine, time);
        }
        let machine = &mut self.machines[machine];
        machine.paused_until = machine.paused_until.max(until);
    }

    /// Cuts all connections between two groups of machines.
    pub fn split(&mut self, one: &[MachineId], other: &[MachineId]) {
        self.net.split(one, other);
        let members = |side: &[MachineId]| -> Vec<NodeId> {
            let hosts = self.cluster.hosts();
            side.iter().filter_map(|machine| hosts.get(*machine)).map(|host| host.id()).collect()
        };
        let (one, other) = (members(one), members(other));
        self.cluster.network().split(&one, &other);
    }

    /// Removes all cuts.
    pub fn heal(&mut self) {
        self.net.heal();
        self.cluster.network().heal();
    }

    /// Sets a machine's wall clock, which then runs on. Its difference from the correct
    /// [`time`](Self::time) is rounded to seconds.
    pub fn set_clock(&mut self, machine: MachineId, time: SystemTime) {
        let seconds = to_seconds(time) - to_seconds(self.time());
        if machine < self.cluster.hosts().len() {
            self.cluster.step_clock(machine, seconds);
        }
        self.machines[machine].step = seconds;
    }

    // ---- processes ----

    fn begin(&mut self, machine: MachineId) {
        let member = self.cluster.hosts().get(machine).map(|host| host.id());
        let it = &mut self.machines[machine];
        it.incarnation += 1;
        (it.runs, it.paused_until) = (true, Duration::ZERO);
        it.leadership = watch::channel(unknown_leadership()).0;
        let process = ProcessId { machine, incarnation: it.incarnation };
        let leadership = it.leadership.subscribe();
        let env = ProgramEnv { mailbox: self.mailbox.clone(), process, member, leadership };
        let work = it.program.as_mut().unwrap_or(&mut self.manager)(env);
        self.executor.spawn(process, work);
    }

    fn end(&mut self, machine: MachineId) {
        let it = &mut self.machines[machine];
        if !std::mem::take(&mut it.runs) {
            return;
        }
        it.calls = None;
        let process = ProcessId { machine, incarnation: it.incarnation };
        self.executor.end(process);
        self.pending_replies.retain(|_, pending_replies| pending_replies.by() != process);
        self.watched.retain(|key, _| key.host != machine || machine >= self.cluster.hosts().len());
        let hangups = self.net.ended(process, self.now());
        self.send_out(hangups);
    }

    fn is_alive(&self, process: ProcessId) -> bool {
        self.machines[process.machine].runs
            && self.machines[process.machine].incarnation == process.incarnation
    }

    // ---- events of the cluster ----

    fn take(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::Started(host) => {
                self.end(host);
                self.begin(host);
            }
            ClusterEvent::Stopped(host, _) => self.end(host),
            ClusterEvent::Leadership(host, leadership) => {
                self.machines[host].leadership.send_replace(leadership);
            }
            ClusterEvent::Response(host, ticket, result) => self.answered(host, ticket, result),
            ClusterEvent::Watched(key, batch) => {
                let ends = matches!(batch, WatchBatch::Compacted(_));
                if let Some(watcher) = self.watched.get(&key) {
                    let _ = watcher.send(batch);
                }
                if ends {
                    self.watched.remove(&key);
                }
            }
            ClusterEvent::Timer(timer) => self.ring(timer),
            _ => {}
        }
    }

    fn answered(&mut self, host: HostId, ticket: Ticket, result: Result<NodeResponse, Error>) {
        match self.pending_replies.remove(&ticket) {
            None => {}
            Some(PendingReply::Response(_, reply)) => {
                let revision = match &result {
                    Ok(NodeResponse::Applied { revision, .. }) => *revision,
                    _ => 0,
                };
                let header = self.header(host, revision);
                let _ = reply.send(result.map(|response| (header, response)));
            }
            Some(PendingReply::Read(_, request, reply)) => {
                let _ = reply.send(result.and_then(|_| self.read(host, &request)));
            }
        }
    }

    fn read(&self, host: HostId, request: &RangeRequest) -> Result<(Header, RangeResponse), Error> {
        let (revision, response) =
            self.cluster.read(host, |view| raft_kv_store::read::range(view, request))??;
        Ok((self.header(host, revision), response))
    }

    fn header(&self, host: HostId, revision: i64) -> Header {
        let member = &self.cluster.hosts()[host];
        let term = member.replica().map_or(0, |replica| replica.leadership().term);
        Header { cluster: self.cluster.id, member: member.id(), revision, term }
    }

    fn ring(&mut self, timer: u64) {
        match self.timer_actions.remove(&timer) {
            None => {}
            Some(TimerAction::Wake(waker)) => waker.wake(),
            Some(TimerAction::Thaw) => self.thaws = false,
            Some(TimerAction::Arrive(arrival)) => {
                let hangups = self.net.arrived(arrival, self.cluster.now());
                self.send_out(hangups);
            }
            Some(TimerAction::Refuse(answer)) => drop(answer.send(Err(Disconnected))),
            Some(TimerAction::Call(from, to, answer)) => self.call(from, to, answer),
            Some(TimerAction::Progress(key)) => {
                let Some(watcher) = self.watched.get(&key) else { return };
                if let Some(revision) = self.cluster.progress(key) {
                    let _ = watcher.send(WatchBatch::Progress(revision));
                }
                self.after(PROGRESS, TimerAction::Progress(key));
            }
        }
    }

    fn call(
        &mut self,
        from: ProcessId,
        to: MachineId,
        answer: oneshot::Sender<Result<Connection, Disconnected>>,
    ) {
        let calls = self.machines[to].calls.clone().filter(|_| !self.net.is_cut(from.machine, to));
        let Some(calls) = calls.filter(|_| self.is_alive(from)) else {
            let timeout = self.net.detection_delay();
            return self.after(timeout, TimerAction::Refuse(answer));
        };
        let process = ProcessId { machine: to, incarnation: self.machines[to].incarnation };
        let (caller, called) = self.net.connect(&self.mailbox, from, process);
        if calls.send(called).is_ok() {
            let _ = answer.send(Ok(caller));
        } else {
            let _ = answer.send(Err(Disconnected));
        }
    }

    // ---- programs ----

    /// Runs all tasks that can continue at this moment.
    fn pump(&mut self) {
        self.mailbox
            .set_time(self.now(), (0..self.machines.len()).map(|machine| self.wall(machine)).collect());
        let frozen = self.frozen();
        let mut held = false;
        for turn in 0.. {
            assert!(turn < POLLS, "a program never waits at {:?}", self.now());
            while let Some(program_request) = self.mailbox.next_request() {
                self.handle_request(program_request);
            }
            if !self.executor.turn(&frozen, &mut held) && self.mailbox.is_empty() {
                break;
            }
        }
        if held && !std::mem::replace(&mut self.thaws, true) {
            self.after(THAW, TimerAction::Thaw);
        }
    }

    fn frozen(&self) -> BTreeSet<ProcessId> {
        let now = self.now();
        let all = (0..self.machines.len()).filter(|machine| self.machines[*machine].paused_until > now);
        all.map(|machine| ProcessId { machine, incarnation: self.machines[machine].incarnation }).collect()
    }

    fn wall(&self, machine: MachineId) -> SystemTime {
        if machine < self.cluster.hosts().len() {
            return self.cluster.wall_time(machine);
        }
        from_seconds(RUN_START + self.machines[machine].step) + self.now()
    }

    fn handle_request(&mut self, program_request: ProgramRequest) {
        match program_request {
            ProgramRequest::Ask(by, what, reply) => {
                if let Some(ticket) = self.ask(by, what) {
                    self.pending_replies.insert(ticket, PendingReply::Response(by, reply));
                }
            }
            ProgramRequest::Range(by, request, reply) if request.serializable => {
                if self.is_member(by) {
                    let _ = reply.send(self.read(by.machine, &request));
                }
            }
            ProgramRequest::Range(by, request, reply) => {
                if let Some(ticket) = self.ask(by, NodeRequest::Barrier) {
                    self.pending_replies.insert(ticket, PendingReply::Read(by, request, reply));
                }
            }
            ProgramRequest::Watch(by, request, events, reply) => {
                let _ = reply.send(self.follow(by, request, events));
            }
            ProgramRequest::Unwatch(key) => {
                self.watched.remove(&key);
                self.cluster.unwatch(key);
            }
            ProgramRequest::Wake(at, waker) => {
                self.after(at.saturating_sub(self.now()), TimerAction::Wake(waker))
            }
            ProgramRequest::Spawn(of, work) => {
                if self.is_alive(of) {
                    self.executor.spawn(of, work);
                }
            }
            ProgramRequest::Listen(by, calls) => {
                if self.is_alive(by) {
                    self.machines[by.machine].calls = Some(calls);
                }
            }
            ProgramRequest::Dial(by, to, answer) => {
                let way = self.net.delay();
                self.after(way, TimerAction::Call(by, to, answer));
            }
            ProgramRequest::Send(link, from, message) => {
                let sent = self.net.send(link, from.other(), Some(message), self.now());
                self.send_out(sent);
            }
            ProgramRequest::Close(link, side) => {
                let sent = self.net.close(link, side, self.now());
                self.send_out(sent);
            }
        }
    }

    fn is_member(&self, process: ProcessId) -> bool {
        self.is_alive(process) && process.machine < self.cluster.hosts().len()
    }

    /// Returns `None` if there is no member. The program notices that when its reply channel
    /// closes.
    fn ask(&mut self, by: ProcessId, what: NodeRequest) -> Option<Ticket> {
        if self.is_member(by) { self.cluster.ask(by.machine, what, DEFAULT_REQUEST_TIMEOUT) } else { None }
    }

    fn follow(
        &mut self,
        by: ProcessId,
        request: WatchRequest,
        events: mpsc::UnboundedSender<WatchBatch>,
    ) -> Result<WatchKey, Error> {
        let (host, notify) = (by.machine, request.progress_notify);
        if !self.is_member(by) {
            return Err(Error::Stopped("no member runs on this machine".into()));
        }
        // A member that has just joined has no state, so nothing can be watched yet.
        self.cluster.read(host, |_| Ok(()))?;
        let key = self.cluster.watch(host, request).ok_or(Error::NotDone(NotDone::NoState))??;
        self.watched.insert(key, events);
        if notify {
            self.after(PROGRESS, TimerAction::Progress(key));
        }
        Ok(key)
    }

    fn send_out(&mut self, arrivals: Vec<(Duration, Arrival)>) {
        for (at, arrival) in arrivals {
            self.after(at.saturating_sub(self.now()), TimerAction::Arrive(arrival));
        }
    }

    fn after(&mut self, delay: Duration, timer_actions: TimerAction) {
        let timer = self.timers;
        self.timers += 1;
        self.timer_actions.insert(timer, timer_actions);
        self.cluster.timer(delay, timer);
    }
}

/// The leadership that a process assumes before it has received any information.
fn unknown_leadership() -> Leadership {
    Leadership { term: 0, role: RaftRole::Follower, leader: None, ready: false }
}

fn boxed<F, W>(mut program: F) -> Program
where
    F: FnMut(ProgramEnv) -> W + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    Box::new(move |env| Box::pin(program(env)))
}
