//! Simulates an orchestrator's managers and workers. This tests an embedding application with
//! crashes, partitions, pauses and wrong clocks, within milliseconds and reproducibly from a seed.
//!
//! No task moves to another node, goes back to an earlier state, or runs twice. No acknowledged
//! status is lost. A former leader changes nothing. After the faults have ended, everything that
//! the users requested runs.

mod bad_objects;
mod orchestrator;
mod worker;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use orchestrator::{ClusterView, ToManager, ToWorker};
use raft_kv_orchestration::{Clock, TaskState};
use raft_kv_sim::{ClusterOptions, MachineId, ProgramEnv, Simulation, mutation, stream};
use raft_kv_types::NodeId;
use rand::RngExt;

const MANAGERS: usize = 3;
const WORKERS: usize = 3;
const TROUBLE: Duration = Duration::from_secs(40);
/// Default number of seeds. An unoptimized build takes ten times as long for each.
const SEEDS: u64 = if cfg!(debug_assertions) { 4 } else { 200 };
const THREADS: u64 = 2;
const SETTLE: Duration = Duration::from_secs(60);

/// The result of a seed.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Outcome {
    trace: u64,
    /// Number of tasks that workers started.
    starts: usize,
}

/// The violations that were found.
#[derive(Clone, Default)]
pub struct Record(Arc<Mutex<Vec<String>>>);

impl Record {
    fn violation(&self, what: String) {
        self.0.lock().unwrap().push(what);
    }

    fn first(&self) -> Option<String> {
        self.0.lock().unwrap().first().cloned()
    }
}

/// The environment of each running manager process.
type ManagerEnvs = Arc<Mutex<BTreeMap<MachineId, ProgramEnv>>>;

struct Run {
    simulation: Simulation,
    record: Record,
    manager_envs: ManagerEnvs,
    records: Vec<worker::Shared>,
    wanted: Arc<Mutex<BTreeMap<String, u64>>>,
    quiet: Arc<Mutex<bool>>,
}

fn machine_of(worker: usize) -> MachineId {
    MANAGERS + worker
}

fn begin(seed: u64) -> Run {
    let (record, manager_envs) = (Record::default(), ManagerEnvs::default());

    let (noted, seen) = (record.clone(), manager_envs.clone());
    let mut simulation =
        Simulation::new(seed, ClusterOptions::default().hosts(MANAGERS), move |env| {
            seen.lock().unwrap().insert(env.machine(), env.clone());
            orchestrator::manager(env, noted.clone())
        });

    let records: Vec<worker::Shared> = (0..WORKERS).map(|_| worker::Shared::default()).collect();
    for (number, records) in records.iter().enumerate() {
        let (records, noted, node) = (records.clone(), record.clone(), NodeId(number as u64 + 1));
        let machine = simulation.machine(move |env| {
            worker::worker(env, node, MANAGERS, records.clone(), noted.clone())
        });
        assert_eq!(machine, machine_of(number));
    }

    let (wanted, quiet) = (Arc::new(Mutex::new(BTreeMap::new())), Arc::new(Mutex::new(false)));
    let (wishes, rests) = (wanted.clone(), quiet.clone());
    simulation.machine(move |env| user(env, wishes.clone(), rests.clone()));

    Run { simulation, record, manager_envs, records, wanted, quiet }
}

/// A user who changes the replicas of two services from time to time, and repeats each request
/// until it is done.
async fn user(env: ProgramEnv, wanted: Arc<Mutex<BTreeMap<String, u64>>>, quiet: Arc<Mutex<bool>>) {
    let clock = env.clock();
    let mut number = 0;
    while !*quiet.lock().unwrap() {
        number += 1;
        let service = if clock.random().is_multiple_of(2) { "web" } else { "db" };
        let replicas = 1 + clock.random() % 4;
        wanted.lock().unwrap().insert(service.into(), replicas);
        while !scale(&env, service, replicas, number).await {
            clock.sleep(Duration::from_millis(300)).await;
        }
        clock.sleep(Duration::from_millis(1_000 + clock.random() % 9_000)).await;
    }
}

async fn scale(env: &ProgramEnv, service: &str, replicas: u64, number: u64) -> bool {
    let to = (env.clock().random() % MANAGERS as u64) as usize;
    let Ok(mut call) = env.dial(to).await else { return false };
    let clock = env.clock();
    call.sender().send(ToManager::Scale { service: service.into(), replicas, number });
    tokio::select! {
        biased;
        said = call.recv() => matches!(said, Ok(ToWorker::Scaled)),
        () = clock.sleep(Duration::from_secs(3)) => false,
    }
}

impl Run {
    /// Injects a random fault with a random duration.
    fn trouble(&mut self, random: &mut impl RngExt, ends: &mut Vec<(Duration, MachineId)>) {
        let any = random.random_range(0..MANAGERS);
        let leader = self.simulation.leader().filter(|_| random.random_bool(0.5));
        let (manager, worker) =
            (leader.unwrap_or(any), machine_of(random.random_range(0..WORKERS)));

        let all: Vec<MachineId> = (0..=machine_of(WORKERS)).collect();
        let but = |one: MachineId| -> Vec<MachineId> {
            all.iter().copied().filter(|other| *other != one).collect()
        };
        let now = self.simulation.now();
        let lasts = Duration::from_millis(random.random_range(200..9_000));

        match random.random_range(0..9) {
            0 | 1 => {
                self.simulation.crash(manager);
                ends.push((now + lasts / 2, manager));
            }
            2 => self.simulation.split(&[manager], &but(manager)),
            3 => {
                // The manager is separated from the other managers, but not from its workers.
                let others: Vec<MachineId> =
                    (0..MANAGERS).filter(|other| *other != manager).collect();
                self.simulation.split(&[manager], &others);
            }
            4 => self.simulation.pause(manager, lasts / 2),
            5 => {
                self.simulation.crash(worker);
                ends.push((now + lasts, worker));
            }
            6 => self.simulation.split(&[worker], &but(worker)),
            7 => self.simulation.pause(worker, lasts),
            _ => {
                let earliest = self.simulation.time() - Duration::from_secs(5);
                let time = earliest + Duration::from_secs(random.random_range(0..=10));
                self.simulation.set_clock(manager, time);
            }
        }
    }

    /// Runs the simulation and returns the first violation.
    fn run(mut self, seed: u64) -> Result<Outcome, String> {
        let mut random = stream(seed, "trouble");
        let mut ends = Vec::new();

        self.simulation.run_for(Duration::from_secs(10));

        let until = self.simulation.now() + TROUBLE;
        while self.simulation.now() < until {
            if random.random_bool(0.7) {
                self.trouble(&mut random, &mut ends);
            } else {
                self.simulation.heal();
            }

            self.simulation.run_for(Duration::from_millis(random.random_range(200..2_500)));
            self.start(&mut ends);
            self.verdict()?;
        }

        *self.quiet.lock().unwrap() = true;
        self.simulation.heal();
        (0..MANAGERS)
            .for_each(|manager| self.simulation.set_clock(manager, self.simulation.time()));

        let until = self.simulation.now() + SETTLE;
        let mut why = String::new();
        while self.simulation.now() < until {
            self.simulation.run_for(Duration::from_secs(5));
            self.start(&mut ends);
            self.verdict()?;
            match self.settled() {
                Ok(()) => return Ok(self.outcome()),
                Err(missing) => why = missing,
            }
        }

        Err(format!("the expected state was not reached: {why}"))
    }

    fn start(&mut self, ends: &mut Vec<(Duration, MachineId)>) {
        let now = self.simulation.now();
        for (_, machine) in ends.extract_if(.., |(at, _)| *at <= now) {
            if !self.simulation.runs(machine) {
                self.simulation.start(machine);
            }
        }
    }

    fn outcome(&self) -> Outcome {
        let starts = self.records.iter().map(|records| records.lock().unwrap().starts.len()).sum();
        Outcome { trace: self.simulation.trace_hash(), starts }
    }

    fn verdict(&self) -> Result<(), String> {
        self.record.first().map_or(Ok(()), Err)
    }

    /// Returns what the leader sees now.
    fn seen(&mut self) -> Option<ClusterView> {
        let leader = self.simulation.leader()?;
        let env = self.manager_envs.lock().unwrap().get(&leader)?.clone();
        let found = Arc::new(Mutex::new(None));
        let (kept, asked) = (found.clone(), env.clone());
        env.spawn(async move { *kept.lock().unwrap() = orchestrator::look(&asked).await.ok() });
        self.simulation.run_for(Duration::from_secs(1));
        found.lock().unwrap().take()
    }

    /// Checks that exactly the requested tasks run, each of them once, and that no acknowledged
    /// status was lost.
    fn settled(&mut self) -> Result<(), String> {
        let seen = self.seen().ok_or("no manager responds")?;
        let wanted = self.wanted.lock().unwrap().clone();

        let of = |service: &str| -> Vec<u64> {
            let runs = |task: &&raft_kv_orchestration::Task| {
                task.service == service
                    && task.desired == TaskState::Running
                    && task.status.state == TaskState::Running
            };
            let mut slots: Vec<u64> =
                seen.tasks.iter().filter(runs).map(|task| task.slot).collect();
            slots.sort_unstable();
            slots
        };

        for (service, replicas) in &wanted {
            let stored = seen
                .services
                .iter()
                .find(|object| object.key.id == *service)
                .map(orchestrator::wanted);
            let (found, expect) = (of(service), (1..=*replicas).collect::<Vec<_>>());
            if stored != Some(*replicas) || found != expect {
                return Err(format!(
                    "{service}: {replicas} requested, {stored:?} stored, {found:?} running"
                ));
            }
        }

        for (number, records) in self.records.iter().enumerate() {
            let (node, records) = (NodeId(number as u64 + 1), records.lock().unwrap());
            let should: Vec<&String> = seen
                .tasks
                .iter()
                .filter(|task| task.node == Some(node) && task.status.state == TaskState::Running)
                .map(|task| &task.id)
                .collect();
            let runs: Vec<&String> = records.running.iter().collect();
            if runs != should {
                return Err(format!("{node} runs {runs:?} instead of {should:?}"));
            }

            for task in &seen.tasks {
                if records.taken.get(&task.id).is_some_and(|state| *state > task.status.state) {
                    return Err(format!(
                        "{} of {task:?} was acknowledged",
                        records.taken[&task.id].as_str()
                    ));
                }
            }
        }

        Ok(())
    }
}

fn check(seed: u64) -> Result<Outcome, String> {
    begin(seed).run(seed)
}

fn number(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|number| number.parse().ok()).unwrap_or(otherwise)
}

/// Set `RAFT_KV_SEEDS` for the number of seeds, and `RAFT_KV_SEED` for the first one.
#[test]
#[ignore = "slow"]
fn managers_and_workers_survive_faults() {
    let (first, seeds) = (number("RAFT_KV_SEED", 0), number("RAFT_KV_SEEDS", SEEDS));
    let starts = AtomicUsize::new(0);
    std::thread::scope(|threads| {
        for thread in 0..THREADS {
            let starts = &starts;
            threads.spawn(move || {
                for seed in (first..first + seeds).filter(|seed| seed % THREADS == thread) {
                    let outcome = check(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"));
                    starts.fetch_add(outcome.starts, Ordering::Relaxed);
                }
            });
        }
    });
    let starts = starts.into_inner() as u64;
    println!("{seeds} seeds, {starts} tasks were started");
    assert!(starts > seeds * 5, "too few tasks were started: {starts}");
}

#[test]
#[ignore = "slow"]
fn a_seed_gives_one_run() {
    let first = check(5);
    assert_eq!(first, check(5));
    assert_ne!(first, check(6));
}

/// Cuts off one leader after another, each until its successor has written. A write that was under
/// way then reaches the successor. Random faults rarely have this timing.
fn depose_leaders(count: usize) -> Result<(), String> {
    let mut run = begin(0);
    run.simulation.run_for(Duration::from_secs(10));
    for _ in 0..count {
        run.simulation.run_for(Duration::from_secs(1));
        run.verdict()?;
        let Some(leader) = run.simulation.leader() else { continue };
        let others: Vec<MachineId> = (0..MANAGERS).filter(|other| *other != leader).collect();
        run.simulation.split(&[leader], &others);
        let until = run.simulation.now() + SETTLE;
        while run.simulation.leader().is_none_or(|now| now == leader) {
            assert!(run.simulation.now() < until, "no other leader was elected");
            run.simulation.run_for(Duration::from_millis(50));
        }
        run.simulation.run_for(Duration::from_millis(200));
        run.simulation.heal();
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn a_former_leader_changes_nothing() {
    assert_eq!(depose_leaders(20), Ok(()));
    let why = mutation::with(Some(mutation::IgnoreFence), || depose_leaders(200)).unwrap_err();
    assert!(why.contains("wrote after term"), "{why}");
}

/// Each mutation must be detected within a number of seeds. The search starts at one that detects
/// it.
#[test]
#[ignore = "slow"]
fn mutations_are_detected() {
    for (bug, from, within) in
        [(mutation::SessionSkipsChange, 0, 20), (mutation::StatusGoesBack, 0, 20)]
    {
        let seen = |seed| mutation::with(Some(bug), || check(seed)).err().map(|why| (seed, why));
        let (seed, why) = (from..from + within)
            .find_map(seen)
            .unwrap_or_else(|| panic!("{bug:?} was not detected"));
        println!("{bug:?}: seed {seed}: {why}");
    }
}
