//! Fifty real workers under the README's manager. One service has a task on each worker, and never
//! changes. Another service is deployed and rolled back repeatedly. The first host of workers is
//! paused and killed.
//!
//! In [`WITH_OUTAGES`], a few hosts, then most, and then all of them fall silent together, and
//! return one by one. To the managers, a paused host looks like a host that the network has cut
//! off. Finally, some workers lose the ability to write to their disks, and most of the fleet is
//! retired.
//!
//! In [`IN_GO`], the members are plain servers. Two managers in Go are their clients, and are killed
//! in turn. Every other host has workers in Go.
//!
//! The detail of each event is a [`FleetEvent`]. After the faults, the sessions must be spread over
//! all managers, and the cluster must write nothing more.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use raft_kv::certificates::IssuedFor;
use raft_kv::history::NewPoint;
use raft_kv::orchestration::{
    Object, ObjectKey, Orchestrator, Page, SystemClock, TaskBy, TaskState, WorkerState,
};
use raft_kv::{Client, Error, RangeRequest, Rejection, Reply, Role};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_types::DESIRED_PREFIX;
use test_kit::{Process, Signal};
use tokio::time::sleep;

use super::{Fallible, RunState, Runner, Workload, managers};
use crate::checker::fleet::{FleetChange, FleetEvent, FleetState};
use crate::fleet_programs::{GoPrograms, HEARTBEAT, WORKERS_PER_HOST};
use crate::history::{Event, Function};

/// The `fleet` workload.
pub static WORKLOAD: Workload = Workload {
    name: "fleet",
    about: "Real workers whose tasks must keep running; the members are managers that link the \
            crate",
    prefix: "_rk/o/service/",
    runner: Runner::Prepared(|state| Box::pin(prepare(state, &[], None))),
    minimum: |_| Vec::new(),
    final_check: None,
};

/// The same, followed by outages of the hosts.
pub static WITH_OUTAGES: Workload = Workload {
    name: "fleet-outages",
    about: "The workload `fleet`, after which a few, most and all workers are cut off",
    runner: Runner::Prepared(|state| Box::pin(prepare(state, &OUTAGES, None))),
    ..WORKLOAD
};

/// The same as [`WITH_OUTAGES`], with the Go module.
pub static IN_GO: Workload = Workload {
    name: "fleet-go",
    about: "The workload `fleet-outages` with managers in Go, and workers in Go and Rust",
    runner: Runner::Prepared(|state| {
        Box::pin(async { prepare(state, &OUTAGES, Some(GoPrograms::build()?)).await })
    }),
    ..WORKLOAD
};

/// How many hosts are silent, and for how long. None of these outages may cause a task to be
/// replaced. A long silence of only a few hosts does, which [`Fleet::disturb_host`] covers.
const OUTAGES: [(usize, Duration); 4] =
    [(2, UNTIL_UNREACHABLE), (HOSTS, UNTIL_UNREACHABLE), (3, UNTIL_DOWN), (HOSTS, UNTIL_DOWN)];

/// Slightly more than the time after which a silent worker is down.
const UNTIL_DOWN: Duration = HEARTBEAT.saturating_mul(10);
/// Slightly more than the time after which a silent worker is unreachable.
const UNTIL_UNREACHABLE: Duration = HEARTBEAT.saturating_mul(4);
/// The minimum duration of a fault. Workers that stayed with a lost member would be down by then.
pub const FAULT_DURATION: Duration = HEARTBEAT.saturating_mul(14);
const HOSTS: usize = 5;
const WORKERS: usize = HOSTS * WORKERS_PER_HOST;
const REPLICAS: u64 = 6;
/// Time limit of a deployment, and of every other wait.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the cluster must write nothing. Its slowest loop checks the alerts every 5 s.
const IDLE_PERIOD: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

struct Fleet {
    run: RunState,
    client: Client,
    token: String,
    hosts: Vec<Process>,
    seen: FleetState,
    go: Option<GoPrograms>,
    /// The managers that are written in Go. Rust managers are the members themselves.
    managers: Vec<Process>,
}

async fn prepare(
    run: RunState,
    outages: &'static [(usize, Duration)],
    go: Option<GoPrograms>,
) -> Result<Fallible, String> {
    let client = run.directory.connect(&run.directory.all_from(0)).await?;
    let token = client.join_token(Role::Worker).await.map_err(|error| error.to_string())?;
    let (hosts, managers, seen) = Default::default();
    let mut fleet = Fleet { run, client, token, hosts, seen, go, managers };

    if fleet.go.is_some() {
        let token = fleet.manager_token().await?;
        fleet.managers = vec![fleet.start_manager(0, &token)?, fleet.start_manager(1, &token)?];
    }

    for host in 0..HOSTS {
        fleet.hosts.push(fleet.start_host(host)?);
        let began = Instant::now();
        while fleet.seen.sessions.len() < (host + 1) * WORKERS_PER_HOST {
            fleet.wait(began, "a worker has no session").await?;
        }
    }

    fleet.deploy("stable", "v0", WORKERS as u64, None).await?;
    fleet.deploy("web", "v0", REPLICAS, None).await?;
    fleet.complete().await?;
    Ok(Box::pin(fleet.work(outages)))
}

impl Fleet {
    async fn work(mut self, outages: &[(usize, Duration)]) -> Result<(), String> {
        let mut image = "v0".to_owned();
        for round in 1_usize.. {
            let point = format!("fleet-{round}");
            let has_point = round % 2 == 1
                && self.client.create_point(&point, NewPoint::default()).await.is_ok();
            let previous = std::mem::replace(&mut image, format!("v{round}"));
            self.deploy("web", &image, REPLICAS, None).await?;

            if !self.managers.is_empty() {
                // The restarted manager already has its certificate, so it needs no token.
                self.managers[round % 2].kill();
                self.managers[round % 2] = self.start_manager(round % 2, "")?;
            }
            if round % 3 == 1 {
                self.disturb_host(round % 2 == 0).await?;
            }

            self.complete().await?;
            if has_point {
                image = previous;
                self.deploy("web", &image, REPLICAS, Some(&point)).await?;
                self.remove_point(&point).await?;
                self.complete().await?;
            }
            if self.run.is_over() {
                break;
            }
        }
        self.settle().await?;

        for (hosts, time) in outages {
            self.outage(*hosts, *time).await?;
            self.settle().await?;
        }

        if !outages.is_empty() {
            self.deploy_with_full_disks(2).await?;
            self.retire_all_but(2).await?;
        }
        Ok(())
    }

    /// Deploys a new service while the workers of the first `hosts` cannot record any task. They
    /// have the least load, so they would get every retry if they stayed ready.
    async fn deploy_with_full_disks(&mut self, hosts: usize) -> Result<(), String> {
        let journals = Vec::from_iter((0..hosts * WORKERS_PER_HOST).map(|number| {
            let name = format!("w{}-{}", number / WORKERS_PER_HOST, number % WORKERS_PER_HOST);
            self.run.directory.dir().join(name).join("started")
        }));
        for journal in &journals {
            // A file cannot replace a directory. Workers that have never had a task have no journal.
            let _ = std::fs::remove_file(journal);
            std::fs::create_dir(journal).map_err(|error| error.to_string())?;
        }

        self.deploy("late", "v0", WORKERS as u64, None).await?;
        self.complete().await?;

        journals.iter().try_for_each(std::fs::remove_dir).map_err(|error| error.to_string())?;
        self.await_ready(WORKERS).await
    }

    /// Kills all but the first `kept` hosts, and revokes the certificates of their workers. This must
    /// not count as an outage: their tasks have to be replaced, and their records deleted.
    async fn retire_all_but(&mut self, kept: usize) -> Result<(), String> {
        let store = Orchestrator::new(self.client.clone(), SystemClock);
        let workers = store.workers(Page::all()).await.map_err(|error| error.to_string())?.items;

        for host in (kept..HOSTS).rev() {
            self.hosts[host].kill();
            self.read_hosts()?;
            self.hosts.pop();
            self.record_now(FleetChange::Kill { host });

            let prefix = format!("w{host}-");
            for worker in workers.iter().filter(|worker| worker.name.starts_with(&prefix)) {
                self.client.remove_node(worker.id).await.map_err(|error| error.to_string())?;
            }
        }

        self.complete().await?;
        self.await_ready(kept * WORKERS_PER_HOST).await
    }

    /// Silences the first `hosts` hosts for `time`, with an election towards the end, and lets them
    /// return one by one. No fault is recorded, so the checker excuses no stopped task.
    async fn outage(&mut self, hosts: usize, time: Duration) -> Result<(), String> {
        for host in &mut self.hosts[..hosts] {
            host.signal(Signal::STOP)?;
        }
        sleep(time).await;

        let began = Instant::now();
        while let Err(error) = self.client.move_leader(None).await {
            self.wait(began, &format!("the leader does not move: {error}")).await?;
        }
        if time >= UNTIL_DOWN {
            // The new leader has to detect the outage on its own.
            sleep(UNTIL_DOWN - UNTIL_UNREACHABLE).await;
        }

        for host in &mut self.hosts[..hosts] {
            host.signal(Signal::CONT)?;
            sleep(HEARTBEAT / 2).await;
        }
        self.await_ready(WORKERS).await
    }

    /// Waits until there are exactly this many `workers`, and all of them are ready.
    async fn await_ready(&mut self, workers: usize) -> Result<(), String> {
        let began = Instant::now();
        let store = Orchestrator::new(self.client.clone(), SystemClock);
        loop {
            let counts = store.counts().await.map(|counts| counts.workers);
            if counts == Ok([(WorkerState::Ready, workers as u64)].into()) {
                return Ok(());
            }
            self.wait(began, &format!("not all workers are ready: {counts:?}")).await?;
        }
    }

    async fn manager_token(&self) -> Result<String, String> {
        let token = self.client.create_token(Role::Client, IssuedFor::Orchestrator, "", None, None);
        Ok(token.await.map_err(|error| error.to_string())?.1)
    }

    fn start_manager(&self, number: usize, token: &str) -> Result<Process, String> {
        let (directory, name) = (&self.run.directory, format!("manager{number}"));
        let mut command = Command::new(&self.go.as_ref().ok_or("the fleet is not in Go")?.manager);
        command.args([&name, directory.grpc_addr(number)]).env("RAFT_KV_TOKEN", token);
        Process::start_in(directory.dir(), &name, command.current_dir(directory.dir()))
    }

    fn start_host(&self, host: usize) -> Result<Process, String> {
        let directory = &self.run.directory;
        let mut command;
        if let Some(go) = &self.go
            && host.is_multiple_of(2)
        {
            command = Command::new(&go.host);
            command.args([host, WORKERS_PER_HOST].map(|number| number.to_string()));
        } else {
            command = Command::new(std::env::current_exe().map_err(|error| error.to_string())?);
            command.args(["host", &host.to_string()]);
        }

        // Workers spread slowly, and the first fault must already find some at every manager.
        command.args([directory.grpc_addr(host % directory.len()), &self.token]);
        Process::start_in(
            directory.dir(),
            &format!("host{host}"),
            command.current_dir(directory.dir()),
        )
    }

    /// Kills or pauses the first host until its workers are down.
    async fn disturb_host(&mut self, kill: bool) -> Result<(), String> {
        let host = 0;
        if kill {
            self.hosts[host].kill();
            self.read_hosts()?;
        } else {
            self.hosts[host].signal(Signal::STOP)?;
        }

        self.record_now(if kill {
            FleetChange::Kill { host }
        } else {
            FleetChange::Pause { host }
        });
        sleep(UNTIL_DOWN).await;

        if kill {
            self.hosts[host] = self.start_host(host)?;
        } else {
            self.hosts[host].signal(Signal::CONT)?;
        }
        self.record_now(FleetChange::Resume { host });
        Ok(())
    }

    /// Gives a service this spec: by a rollback if there is a `point`, and otherwise by a write.
    async fn deploy(
        &mut self,
        name: &str,
        image: &str,
        replicas: u64,
        point: Option<&str>,
    ) -> Result<(), String> {
        self.record_now(FleetChange::Deploy {
            service: name.into(),
            image: image.into(),
            replicas,
        });

        let field = if self.go.is_some() { "command" } else { "image" };
        let spec = serde_json::json!({ field: image, "replicas": replicas }).to_string();
        let wanted = Object::new(ObjectKey::new("service", name), name, spec);

        let began = Instant::now();
        while let Err(why) = self.write(wanted.clone(), point).await {
            self.wait(began, &format!("{name} can't be changed: {why}")).await?;
        }
        Ok(())
    }

    async fn write(&self, wanted: Object, point: Option<&str>) -> Result<(), String> {
        let text = |error: Error| error.to_string();
        if let Some(point) = point {
            return self
                .client
                .rollback(point, Some(DESIRED_PREFIX.into()))
                .await
                .map(drop)
                .map_err(text);
        }

        let stored = Orchestrator::new(self.client.clone(), SystemClock)
            .object(&wanted.key)
            .await
            .map_err(text)?;
        let change = match stored {
            None => Change::Create(messages::object(wanted)),
            Some(stored) => {
                Change::Update(messages::object(Object { spec: wanted.spec, ..stored }))
            }
        };

        let channel =
            self.run.client_preferring(0).channel().await.ok_or("a member does not respond")?;
        managers::apply(channel, 0, change).await.map(drop).map_err(text)
    }

    /// Removes a point, so that a rollback that is still waiting in a paused member changes
    /// nothing.
    async fn remove_point(&mut self, point: &str) -> Result<(), String> {
        let began = Instant::now();
        loop {
            match self.client.remove_point(point).await {
                // An earlier attempt with an unknown outcome may already have removed it.
                Ok(_) | Err(Error::Rejected(Rejection::ObjectNotFound { .. })) => return Ok(()),
                Err(error) => {
                    self.wait(began, &format!("{point} can't be removed: {error}")).await?
                }
            }
        }
    }

    /// Waits until the workers run what was asked for, and the managers know it.
    async fn complete(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let store = Orchestrator::new(self.client.clone(), SystemClock);
        loop {
            self.wait(
                began,
                &format!("a deployment is not complete: {:?}", self.seen.incomplete()),
            )
            .await?;
            if self.seen.incomplete().is_empty()
                && let Ok(tasks) = store.tasks(TaskBy::Service("web".into()), Page::all()).await
                && tasks.items.iter().filter(|task| task.status.state == TaskState::Running).count()
                    as u64
                    == REPLICAS
            {
                return Ok(());
            }
        }
    }

    /// Waits until the sessions are spread, and the cluster writes nothing more.
    async fn settle(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let (mut revision, mut changed) = (None, began);
        loop {
            let now = self
                .client
                .range(RangeRequest::key("fleet"))
                .await
                .ok()
                .map(|Reply { header, .. }| header.revision);
            if now.is_none() || now != revision {
                revision = now;
                changed = Instant::now();
            }

            let directory = &self.run.directory;
            let managers = self.seen.sessions.values().flatten();
            let count = |member| {
                managers.clone().filter(|addr| *addr == directory.grpc_addr(member)).count()
            };
            let sessions: Vec<usize> = (0..directory.len()).map(count).collect();

            let is_spread = sessions.iter().all(|count| *count >= WORKERS / sessions.len() / 5);
            if is_spread
                && sessions.iter().sum::<usize>() == WORKERS
                && changed.elapsed() > IDLE_PERIOD
            {
                return Ok(());
            }

            let why = format!(
                "the last write was {:.1?} ago, and the managers have {sessions:?} sessions",
                changed.elapsed()
            );
            self.wait(began, &why).await?;
        }
    }

    /// Pauses, and records what the workers have done. Fails with `why` if the time limit since
    /// `began` has passed.
    async fn wait(&mut self, began: Instant, why: &str) -> Result<(), String> {
        sleep(POLL_INTERVAL).await;
        self.read_hosts()?;
        self.hosts.iter_mut().chain(&mut self.managers).try_for_each(Process::check_running)?;
        if began.elapsed() < STEP_TIMEOUT {
            Ok(())
        } else {
            Err(format!("after {STEP_TIMEOUT:?}, {why}"))
        }
    }

    fn read_hosts(&mut self) -> Result<(), String> {
        while let Some(line) = self.hosts.iter_mut().find_map(|host| host.stdout.next_line()) {
            self.record(serde_json::from_str(&line).map_err(|error| format!("{error}: {line}"))?);
        }
        Ok(())
    }

    fn record_now(&mut self, change: FleetChange) {
        self.record(FleetEvent { at: SystemTime::now(), change });
    }

    fn record(&mut self, event: FleetEvent) {
        self.run.record_done(Event::new(Function::Fleet).with_detail(&event));
        // Violations are ignored here, because only the checker sees the events of all hosts in
        // order.
        self.seen.apply(event);
    }
}
