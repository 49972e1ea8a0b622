//! `bench fleet`: three instances of the README's manager, with real workers whose tasks do
//! nothing.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use plotters::prelude::*;
use raft_kv::certificates::credentials_of;
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::orchestration::{
    Object, ObjectKey, Orchestrator, Page, SystemClock, TaskBy, WorkerState,
};
use raft_kv::serving::limits::DEFAULT_HEARTBEAT;
use raft_kv::{Client, RangeRequest, Role};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::worker_client::channel;
use raft_kv_types::KeyFamily;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use test_kit::{Process, free_addr};
use tokio::time::sleep;

use crate::error::Result;
use crate::fleet_processes::Progress;
use crate::host;
use crate::load::Load;
use crate::plot::RAFT_KV_COLOR;
use crate::program::{ClusterArgs, print_json};
use crate::stats::round;
use crate::wait::retry;

const TASKS_PER_WORKER: u64 = 100;
const REPLICAS: u64 = 1000;
const SPEC_BYTES: usize = 200;
/// The number of processes with workers. The last one is killed.
const HOSTS: usize = 10;
const STEP_TIMEOUT: Duration = Duration::from_secs(1800);
const IDLE_TIME: Duration = Duration::from_secs(10);
/// After this many heartbeat intervals, a worker that has not found another manager is marked as
/// down.
const FAILOVER_HEARTBEATS: u32 = 12;

/// Measures a fleet: placing its tasks, idling, dead workers, and a dead leader
#[derive(clap::Args)]
pub struct Args {
    /// Number of tasks in each run. A service has 1,000, and a worker 100
    #[arg(long, value_delimiter = ',', default_values_t = [10_000, 100_000, 1_000_000], value_parser = clap::value_parser!(u64).range(1000..))]
    tasks: Vec<u64>,
    /// File for a plot of the started tasks over time, in SVG
    #[arg(long)]
    plot: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
}

pub async fn run(args: Args) -> Result {
    // Each worker has a connection, so a manager needs more open files than the usual limit.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;

    print_json(&host::describe())?;
    let mut curves = Vec::new();
    for services in args.tasks.iter().map(|tasks| tasks / REPLICAS) {
        let temp_dir = args.cluster.data.temp_dir("fleet")?;
        let tasks = services * REPLICAS;
        let mut fleet = Fleet::start(temp_dir.path(), tasks).await?;

        print_json(&json!({ "tasks": tasks, "puts_per_second": fleet.plain_puts().await? }))?;
        print_json(&fleet.enroll().await?)?;

        let (placed, curve) = fleet.place(services).await?;
        print_json(&placed)?;
        curves.push(curve);
        args.plot.iter().try_for_each(|file| plot(file, &curves))?;

        print_json(&fleet.idle(&args.cluster.bin).await?)?;
        print_json(&fleet.kill_workers().await?)?;
        print_json(&fleet.kill_leader().await?)?;
    }
    Ok(())
}

/// Points of a plot: the elapsed seconds, and the number of tasks that had started by then.
type Curve = Vec<(f64, u64)>;

struct Fleet<'a> {
    dir: &'a Path,
    tasks: u64,
    managers: Vec<Process>,
    /// The member address and the client address of each manager.
    addresses: Vec<[String; 2]>,
    hosts: Vec<Process>,
}

impl<'a> Fleet<'a> {
    async fn start(dir: &'a Path, tasks: u64) -> Result<Self> {
        let mut fleet =
            Self { dir, tasks, managers: Vec::new(), addresses: Vec::new(), hosts: Vec::new() };

        let mut join = Vec::new();
        for number in 0..3 {
            let addresses = [free_addr()?, free_addr()?].map(|addr| addr.to_string());
            let args = [&addresses[..], &join].concat();
            fleet.managers.push(fleet.spawn("manager", number, args).await?);
            fleet.addresses.push(addresses);
            let token = fleet.store(0).await?.store().join_token(Role::Manager).await?;
            join = vec![token, fleet.addresses[0][0].clone()];
        }
        Ok(fleet)
    }

    async fn spawn(&self, kind: &str, number: usize, args: Vec<String>) -> Result<Process> {
        let name = format!("{kind}{number}");
        let mut command = Command::new(std::env::current_exe()?);
        // Each QUIC socket allocates a 3 MB buffer but uses little of it. This setting stops
        // jemalloc from touching the rest.
        command.envs((kind == "host").then_some(("MALLOC_CONF", "oversize_threshold:2097152")));

        let mut process = Process::start_in(
            self.dir,
            &name,
            command.current_dir(self.dir).args([kind, &name]).args(args),
        )?;

        while Progress::of(self.dir, &name).is_err() {
            process.check_running()?;
            sleep(Duration::from_millis(100)).await;
        }
        Ok(process)
    }

    async fn store(&self, manager: usize) -> Result<Orchestrator<Client, SystemClock>> {
        let (credentials, addr) = credentials_of(self.dir.join(format!("manager{manager}")))?;
        Ok(Orchestrator::new(Client::connect(&[addr], credentials).await?, SystemClock))
    }

    fn progress(&self, kind: &str, count: usize) -> Result<Vec<Progress>> {
        (0..count).map(|number| Progress::of(self.dir, &format!("{kind}{number}"))).collect()
    }

    /// Returns how many tasks the surviving workers have started, and how many they have stopped.
    fn task_counts(&self) -> Result<(u64, u64)> {
        let hosts = self.progress("host", self.hosts.len())?;
        Ok((
            hosts.iter().map(|host| host.started).sum(),
            hosts.iter().map(|host| host.stopped).sum(),
        ))
    }

    /// Returns the CPU seconds that the managers and the workers have used.
    fn cpu_seconds(&self) -> [f64; 2] {
        [&self.managers, &self.hosts].map(|all| {
            all.iter().map(|process| host::cpu_time_of(process.id()).as_secs_f64()).sum()
        })
    }

    fn peak_megabytes(&self) -> Option<u64> {
        self.managers
            .iter()
            .filter_map(|manager| Some(host::peak_bytes(manager.id())? / 1_000_000))
            .max()
    }

    /// Returns the puts per second of 256 clients that overwrite 10,000 keys.
    async fn plain_puts(&self) -> Result<f64> {
        let client = self.store(0).await?.store().clone();
        let load = Load::start(256, Duration::ZERO, move |_, _| {
            let client = client.clone();
            async move { client.put(rand::random_range(0..10_000).to_string(), vec![0; 256]).await }
        });
        sleep(Duration::from_secs(5)).await;
        Ok(load.stop().await.rate().round())
    }

    /// Starts the workers, and waits until all of them are ready.
    async fn enroll(&mut self) -> Result<Value> {
        let began = Instant::now();
        let store = self.store(0).await?;
        let token = store.store().join_token(Role::Worker).await?;
        let workers = self.tasks / TASKS_PER_WORKER;
        let mut args = vec![(workers / HOSTS as u64).to_string(), token];
        args.extend(self.addresses.iter().map(|[_, client_addr]| client_addr.clone()));

        self.hosts =
            try_join_all((0..HOSTS).map(|number| self.spawn("host", number, args.clone()))).await?;
        poll(async || Ok(store.counts().await?.workers_in(WorkerState::Ready) == workers)).await?;

        Ok(json!({
            "workers": workers,
            "seconds_to_enroll": seconds_since(began),
            "manager_mb": self.peak_megabytes(),
        }))
    }

    async fn deploy(
        &self,
        manager: usize,
        names: impl Iterator<Item = String>,
        replicas: u64,
    ) -> Result {
        let (credentials, _) = credentials_of(self.dir.join(format!("manager{manager}")))?;
        let state =
            StateServiceClient::new(channel(&self.addresses[manager][1], &credentials).await?);

        let create = async |name: String| {
            let image = String::from_iter((0..SPEC_BYTES).map(|_| rand::random_range('a'..='z')));
            let spec = json!({ "image": image, "replicas": replicas }).to_string();
            let object =
                messages::object(Object::new(ObjectKey::new("service", &name), &name, spec));
            state.clone().apply(messages::apply_one(Change::Create(object))).await.map(drop)
        };
        Ok(stream::iter(names).map(Ok).try_for_each_concurrent(64, create).await?)
    }

    /// Creates the services, and waits until all their tasks are running.
    async fn place(&self, services: u64) -> Result<(Value, Curve)> {
        let store = self.store(0).await?;
        let began = Instant::now();
        let before = self.cpu_seconds();
        self.deploy(0, (0..services).map(|number| format!("s{number}")), REPLICAS).await?;

        let mut curve = vec![(0.0, 0)];
        // The manager gives a service its status when all its tasks are reported as running.
        let statuses = RangeRequest::new(KeyFamily::ObjectStatus.keys()).count_only();
        poll(async || {
            let (started, _) = self.task_counts()?;
            curve.push((seconds_since(began), started));
            Ok(started >= self.tasks
                && store.store().range(statuses.clone()).await?.body.count as u64 == services)
        })
        .await?;

        let micros =
            |at: usize| ((self.cpu_seconds()[at] - before[at]) * 1e6 / self.tasks as f64).round();
        let result = json!({
            "tasks_per_second": (self.tasks as f64 / seconds_since(began)).round(),
            "cpu_micros_for_a_task": { "managers": micros(0), "workers": micros(1) },
            "manager_mb": self.peak_megabytes(),
            "tasks_stopped": self.task_counts()?.1,
        });
        Ok((result, curve))
    }

    /// Measures what the managers do while nothing changes, and how long it takes to list a
    /// service.
    async fn idle(&self, bin: &Path) -> Result<Value> {
        let store = self.store(0).await?;
        let counts = async || -> Result<(i64, u64, f64)> {
            let calls = self.progress("manager", 3)?.iter().map(|manager| manager.calls).sum();
            Ok((
                store.store().range(RangeRequest::key("idle")).await?.header.revision,
                calls,
                self.cpu_seconds()[0],
            ))
        };

        sleep(IDLE_TIME).await;
        let before = counts().await?;
        sleep(IDLE_TIME).await;
        let after = counts().await?;

        let began = Instant::now();
        let mut list = Command::new(bin);
        test_kit::run(
            list.args(["task", "ls", "--service=s0", "--data-dir"]).arg(self.dir.join("manager0")),
            &[],
        )?
        .success()
        .map_err(|output| output.stderr)?;

        Ok(json!({
            "idle_commits": after.0 - before.0,
            "idle_calls": after.1 - before.1,
            "idle_processors_of_managers": round((after.2 - before.2) / IDLE_TIME.as_secs_f64(), 2),
            "seconds_to_list_a_service": seconds_since(began),
        }))
    }

    /// Kills a tenth of the workers, and waits until their tasks run elsewhere.
    async fn kill_workers(&mut self) -> Result<Value> {
        let killed = Instant::now();
        drop(self.hosts.pop());
        let (before, stopped) = self.task_counts()?;
        let lost = self.tasks + stopped - before;

        poll(async || Ok(self.task_counts()?.0 > before)).await?;
        let began = Instant::now();
        poll(async || self.task_counts().map(|(started, stopped)| started >= self.tasks + stopped))
            .await?;
        let rate = lost as f64 / seconds_since(began);

        let workers = self.store(0).await?.workers(Page::all()).await?.items;
        Ok(json!({
            "workers_down": workers.iter().filter(|worker| worker.state == WorkerState::Down).count(),
            "seconds_to_first_move": round((began - killed).as_secs_f64(), 2),
            "tasks_moved": lost,
            "moves_per_second": rate.round(),
            "tasks_stopped": self.task_counts()?.1,
        }))
    }

    /// Kills the leader, and measures the time until a new service's task is placed.
    async fn kill_leader(&mut self) -> Result<Value> {
        sleep(IDLE_TIME).await;
        let leader = self
            .progress("manager", 3)?
            .iter()
            .position(|progress| progress.leads)
            .ok_or("there is no leader")?;
        let other = (leader + 1) % 3;
        let store = self.store(other).await?;

        let began = Instant::now();
        self.managers[leader].kill();

        let deploy = async || {
            let name = format!("s{}", rand::random::<u64>());
            self.deploy(other, [name.clone()].into_iter(), 1).await.map(|()| name)
        };
        let name = retry(STEP_TIMEOUT, deploy).await?;

        let placed = async || {
            Ok(store
                .tasks(TaskBy::Service(name.clone()), Page::all())
                .await?
                .items
                .pop()
                .ok_or("no task")?)
        };
        retry(STEP_TIMEOUT, placed).await?;
        let seconds = seconds_since(began);

        // Give the workers time to miss their heartbeats, so that any stopped tasks are counted.
        let slowdown = SessionSettings::slowdown(self.tasks / TASKS_PER_WORKER);
        sleep(DEFAULT_HEARTBEAT * slowdown * FAILOVER_HEARTBEATS).await;
        Ok(json!({
            "seconds_from_dead_leader_to_placement": seconds,
            "tasks_stopped": self.task_counts()?.1,
            "manager_mb": self.peak_megabytes(),
        }))
    }
}

fn seconds_since(began: Instant) -> f64 {
    round(began.elapsed().as_secs_f64(), 2)
}

async fn poll(mut is_done: impl AsyncFnMut() -> Result<bool>) -> Result {
    retry(STEP_TIMEOUT, async || {
        sleep(Duration::from_millis(100)).await;
        Ok(is_done().await?.then_some(()).ok_or("the fleet has not reached its state in time")?)
    })
    .await
}

fn plot(file: &Path, curves: &[Curve]) -> Result {
    let page = SVGBackend::new(file, (400 * curves.len() as u32, 300)).into_drawing_area();
    page.fill(&WHITE)?;
    for (area, curve) in page.split_evenly((1, curves.len())).iter().zip(curves) {
        let (seconds, tasks) = curve[curve.len() - 1];
        let mut chart = ChartBuilder::on(area)
            .caption("started tasks, by seconds", ("sans-serif", 16))
            .margin(15)
            .x_label_area_size(20)
            .y_label_area_size(60)
            .build_cartesian_2d(0.0..seconds, 0..tasks)?;

        chart.configure_mesh().disable_mesh().x_labels(6).y_labels(6).draw()?;
        let points = curve.iter().copied().step_by(curve.len().div_ceil(100));
        chart.draw_series(LineSeries::new(points, RAFT_KV_COLOR.stroke_width(2)))?;
    }
    Ok(page.present()?)
}
