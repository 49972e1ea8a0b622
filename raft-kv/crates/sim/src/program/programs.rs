//! Runs programs alongside a cluster that the caller advances. It carries their requests to the
//! members, and the responses back.
//!
//! Programs must receive input only at events on the cluster's clock, in an order that the seed
//! determines.

use std::collections::{BTreeMap, BTreeSet};
use std::task::Waker;
use std::time::{Duration, SystemTime};

use raft_kv_engine::request::{NodeRequest, NodeResponse, Ticket};
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::time::from_seconds;
use raft_kv_types::{
    Header, Leadership, RaftRole, RangeRequest, RangeResponse, WatchBatch, WatchRequest,
};
use tokio::sync::{mpsc, oneshot, watch};

use super::env::ProgramEnv;
use super::executor::{Executor, MachineId, ProcessId, TaskFuture};
use super::mailbox::{Connection, Disconnected, Mailbox, ProgramRequest, ReplySender};
use super::net::{Arrival, ProgramNetwork};
use crate::limits::DEFAULT_REQUEST_TIMEOUT;
use crate::trust::RUN_START;
use crate::{Cluster, ClusterEvent, HostId, WatchKey, stream};

/// Interval of progress notifications, for watches that request them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether a suspended machine has resumed.
const RESUME_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum number of polls at one instant. A program that needs more is in a busy loop.
const MAX_POLLS: usize = 1_000_000;
/// The first timer token. Lower tokens are left to the cluster's owner.
const FIRST_TIMER: u64 = 1 << 48;

type Program = Box<dyn FnMut(ProgramEnv) -> TaskFuture>;

pub(super) struct SimMachine {
    incarnation: u64,
    pub(super) runs: bool,
    /// The program of a machine without a member.
    program: Option<Program>,
    leadership: watch::Sender<Leadership>,
    calls: Option<mpsc::UnboundedSender<Connection>>,
    pub(super) paused_until: Duration,
    pub(super) step: i64,
}

impl SimMachine {
    pub(super) fn new(program: Option<Program>) -> Self {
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

/// The action to take when a timer expires.
enum TimerAction {
    Wake(Waker),
    Arrive(Arrival),
    Call(ProcessId, MachineId, oneshot::Sender<Result<Connection, Disconnected>>),
    Refuse(oneshot::Sender<Result<Connection, Disconnected>>),
    Progress(WatchKey),
    Thaw,
}

/// The programs on all machines.
pub(crate) struct Programs {
    mailbox: Mailbox,
    executor: Executor,
    manager: Program,
    pub(super) machines: Vec<SimMachine>,
    pub(super) net: ProgramNetwork,
    pending_replies: BTreeMap<Ticket, PendingReply>,
    watched: BTreeMap<WatchKey, mpsc::UnboundedSender<WatchBatch>>,
    timer_actions: BTreeMap<u64, TimerAction>,
    timers: u64,
    thaws: bool,
}

impl Programs {
    /// Programs for a cluster in which the process of each member runs `manager`.
    pub(crate) fn new<F, W>(cluster: &Cluster, manager: F) -> Self
    where
        F: FnMut(ProgramEnv) -> W + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        Self {
            mailbox: Mailbox::new(stream(cluster.seed, "programs")),
            executor: Executor::default(),
            manager: boxed(manager),
            machines: cluster.hosts().iter().map(|_| SimMachine::new(None)).collect(),
            net: ProgramNetwork::new(stream(cluster.seed, "program links")),
            pending_replies: BTreeMap::new(),
            watched: BTreeMap::new(),
            timer_actions: BTreeMap::new(),
            timers: FIRST_TIMER,
            thaws: false,
        }
    }

    // ---- processes ----

    pub(super) fn begin(&mut self, cluster: &Cluster, machine: MachineId) {
        let member = cluster.hosts().get(machine).map(|host| host.id());
        let state = &mut self.machines[machine];
        state.incarnation += 1;
        state.runs = true;
        state.paused_until = Duration::ZERO;
        state.leadership = watch::channel(unknown_leadership()).0;

        let process = ProcessId { machine, incarnation: state.incarnation };
        let leadership = state.leadership.subscribe();
        let env = ProgramEnv { mailbox: self.mailbox.clone(), process, member, leadership };
        let work = state.program.as_mut().unwrap_or(&mut self.manager)(env);
        self.executor.spawn(process, work);
    }

    pub(super) fn end(&mut self, cluster: &mut Cluster, machine: MachineId) {
        let state = &mut self.machines[machine];
        if !std::mem::take(&mut state.runs) {
            return;
        }
        state.calls = None;
        let process = ProcessId { machine, incarnation: state.incarnation };
        self.executor.end(process);
        self.pending_replies.retain(|_, reply| reply.by() != process);
        self.watched.retain(|key, _| key.host != machine || machine >= cluster.hosts().len());
        let hangups = self.net.ended(process, cluster.now());
        self.send_out(cluster, hangups);
    }

    fn is_alive(&self, process: ProcessId) -> bool {
        self.machines[process.machine].runs
            && self.machines[process.machine].incarnation == process.incarnation
    }

    // ---- events of the cluster ----

    /// Passes an event of the cluster on to the program that it concerns, if any.
    pub(crate) fn take(&mut self, cluster: &mut Cluster, event: ClusterEvent) {
        match event {
            ClusterEvent::Started(host) => {
                self.end(cluster, host);
                self.begin(cluster, host);
            }
            ClusterEvent::Stopped(host, _) => self.end(cluster, host),
            ClusterEvent::Leadership(host, leadership) => {
                self.machines[host].leadership.send_replace(leadership);
            }
            ClusterEvent::Response(host, ticket, result) => {
                self.answered(cluster, host, ticket, result)
            }
            ClusterEvent::Watched(key, batch) => {
                let ends = matches!(batch, WatchBatch::Compacted(_));
                if let Some(watcher) = self.watched.get(&key) {
                    let _ = watcher.send(batch);
                }
                if ends {
                    self.watched.remove(&key);
                }
            }
            ClusterEvent::Timer(timer) => self.ring(cluster, timer),
            _ => {}
        }
    }

    fn answered(
        &mut self,
        cluster: &mut Cluster,
        host: HostId,
        ticket: Ticket,
        result: Result<NodeResponse, Error>,
    ) {
        match self.pending_replies.remove(&ticket) {
            None => {}
            Some(PendingReply::Response(_, reply)) => {
                let revision = match &result {
                    Ok(NodeResponse::Applied { revision, .. }) => *revision,
                    _ => 0,
                };
                let header = Self::header(cluster, host, revision);
                let _ = reply.send(result.map(|response| (header, response)));
            }
            Some(PendingReply::Read(_, request, reply)) => {
                let _ = reply.send(result.and_then(|_| Self::read(cluster, host, &request)));
            }
        }
    }

    fn read(
        cluster: &Cluster,
        host: HostId,
        request: &RangeRequest,
    ) -> Result<(Header, RangeResponse), Error> {
        let (revision, response) =
            cluster.read(host, |view| raft_kv_store::read::range(view, request))??;
        Ok((Self::header(cluster, host, revision), response))
    }

    fn header(cluster: &Cluster, host: HostId, revision: i64) -> Header {
        let member = &cluster.hosts()[host];
        let term = member.engine().map_or(0, |engine| engine.leadership().term);
        Header { cluster: cluster.id, member: member.id(), revision, term }
    }

    fn ring(&mut self, cluster: &mut Cluster, timer: u64) {
        match self.timer_actions.remove(&timer) {
            None => {}
            Some(TimerAction::Wake(waker)) => waker.wake(),
            Some(TimerAction::Thaw) => self.thaws = false,
            Some(TimerAction::Arrive(arrival)) => {
                let hangups = self.net.arrived(arrival, cluster.now());
                self.send_out(cluster, hangups);
            }
            Some(TimerAction::Refuse(response)) => drop(response.send(Err(Disconnected))),
            Some(TimerAction::Call(from, to, response)) => self.call(cluster, from, to, response),
            Some(TimerAction::Progress(key)) => {
                let Some(watcher) = self.watched.get(&key) else { return };
                if let Some(revision) = cluster.progress(key) {
                    let _ = watcher.send(WatchBatch::Progress(revision));
                }
                self.after(cluster, PROGRESS_INTERVAL, TimerAction::Progress(key));
            }
        }
    }

    fn call(
        &mut self,
        cluster: &mut Cluster,
        from: ProcessId,
        to: MachineId,
        response: oneshot::Sender<Result<Connection, Disconnected>>,
    ) {
        let can_connect = self.is_alive(from) && !self.net.is_cut(from.machine, to);
        let calls = if can_connect { self.machines[to].calls.clone() } else { None };
        let Some(calls) = calls else {
            let timeout = self.net.detection_delay();
            return self.after(cluster, timeout, TimerAction::Refuse(response));
        };

        let process = ProcessId { machine: to, incarnation: self.machines[to].incarnation };
        let (caller, called) = self.net.connect(&self.mailbox, from, process);
        if calls.send(called).is_ok() {
            let _ = response.send(Ok(caller));
        } else {
            let _ = response.send(Err(Disconnected));
        }
    }

    // ---- programs ----

    /// Runs all tasks that can continue at this moment.
    pub(crate) fn pump(&mut self, cluster: &mut Cluster) {
        self.mailbox.set_time(
            cluster.now(),
            (0..self.machines.len()).map(|machine| self.wall(cluster, machine)).collect(),
        );

        let frozen = self.frozen(cluster);
        let mut held = false;
        for turn in 0.. {
            assert!(turn < MAX_POLLS, "a program never waits at {:?}", cluster.now());
            while let Some(program_request) = self.mailbox.next_request() {
                self.handle_request(cluster, program_request);
            }
            if !self.executor.turn(&frozen, &mut held) && self.mailbox.is_empty() {
                break;
            }
        }

        if held && !std::mem::replace(&mut self.thaws, true) {
            self.after(cluster, RESUME_POLL_INTERVAL, TimerAction::Thaw);
        }
    }

    fn frozen(&self, cluster: &Cluster) -> BTreeSet<ProcessId> {
        let now = cluster.now();
        let all =
            (0..self.machines.len()).filter(|machine| self.machines[*machine].paused_until > now);
        all.map(|machine| ProcessId { machine, incarnation: self.machines[machine].incarnation })
            .collect()
    }

    fn wall(&self, cluster: &Cluster, machine: MachineId) -> SystemTime {
        if machine < cluster.hosts().len() {
            return cluster.wall_time(machine);
        }
        from_seconds(RUN_START + self.machines[machine].step) + cluster.now()
    }

    fn handle_request(&mut self, cluster: &mut Cluster, program_request: ProgramRequest) {
        match program_request {
            ProgramRequest::Ask(by, what, reply) => {
                if let Some(ticket) = self.ask(cluster, by, what) {
                    self.pending_replies.insert(ticket, PendingReply::Response(by, reply));
                }
            }
            ProgramRequest::Range(by, request, reply) if request.serializable => {
                if self.is_member(cluster, by) {
                    let _ = reply.send(Self::read(cluster, by.machine, &request));
                }
            }
            ProgramRequest::Range(by, request, reply) => {
                if let Some(ticket) = self.ask(cluster, by, NodeRequest::Barrier) {
                    self.pending_replies.insert(ticket, PendingReply::Read(by, request, reply));
                }
            }
            ProgramRequest::Watch(by, request, events, reply) => {
                let _ = reply.send(self.follow(cluster, by, request, events));
            }
            ProgramRequest::Unwatch(key) => {
                self.watched.remove(&key);
                cluster.unwatch(key);
            }
            ProgramRequest::Wake(at, waker) => {
                self.after(cluster, at.saturating_sub(cluster.now()), TimerAction::Wake(waker))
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
            ProgramRequest::Dial(by, to, response) => {
                let delay = self.net.delay();
                self.after(cluster, delay, TimerAction::Call(by, to, response));
            }
            ProgramRequest::Send(link, from, message) => {
                let sent = self.net.send(link, from.other(), Some(message), cluster.now());
                self.send_out(cluster, sent);
            }
            ProgramRequest::Close(link, side) => {
                let sent = self.net.close(link, side, cluster.now());
                self.send_out(cluster, sent);
            }
        }
    }

    fn is_member(&self, cluster: &Cluster, process: ProcessId) -> bool {
        self.is_alive(process) && process.machine < cluster.hosts().len()
    }

    /// Returns `None` if there is no member. The program notices that when its reply channel
    /// closes.
    fn ask(&mut self, cluster: &mut Cluster, by: ProcessId, what: NodeRequest) -> Option<Ticket> {
        if self.is_member(cluster, by) {
            cluster.ask(by.machine, what, DEFAULT_REQUEST_TIMEOUT)
        } else {
            None
        }
    }

    fn follow(
        &mut self,
        cluster: &mut Cluster,
        by: ProcessId,
        request: WatchRequest,
        events: mpsc::UnboundedSender<WatchBatch>,
    ) -> Result<WatchKey, Error> {
        let host = by.machine;
        let notify = request.progress_notify;
        if !self.is_member(cluster, by) {
            return Err(Error::Stopped("no member runs on this machine".into()));
        }

        // A member that has just joined has no state, so nothing can be watched yet.
        cluster.read(host, |_| Ok(()))?;
        let key = cluster.watch(host, request).ok_or(Error::NotDone(NotDone::NoState))??;
        self.watched.insert(key, events);
        if notify {
            self.after(cluster, PROGRESS_INTERVAL, TimerAction::Progress(key));
        }
        Ok(key)
    }

    fn send_out(&mut self, cluster: &mut Cluster, arrivals: Vec<(Duration, Arrival)>) {
        for (at, arrival) in arrivals {
            self.after(cluster, at.saturating_sub(cluster.now()), TimerAction::Arrive(arrival));
        }
    }

    fn after(&mut self, cluster: &mut Cluster, delay: Duration, action: TimerAction) {
        let timer = self.timers;
        self.timers += 1;
        self.timer_actions.insert(timer, action);
        cluster.timer(delay, timer);
    }
}

/// The leadership that a process assumes before it has received any information.
fn unknown_leadership() -> Leadership {
    Leadership { term: 0, role: RaftRole::Follower, leader: None, ready: false }
}

pub(super) fn boxed<F, W>(mut program: F) -> Program
where
    F: FnMut(ProgramEnv) -> W + 'static,
    W: Future<Output = ()> + Send + 'static,
{
    Box::new(move |env| Box::pin(program(env)))
}
