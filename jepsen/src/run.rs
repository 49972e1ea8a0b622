//! Executes a run in order: cluster, clients, faults, recovery, final reads, checks.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};

use crate::alerts::AlertObserver;
use crate::checker::{self, Verdict};
use crate::cluster::{Cluster, DedicatedResources, MemberDirectory, MemberProgram};
use crate::history::Recorder;
use crate::nemesis::{Fault, FaultContext, Impact, Schedule, ScheduledFault};
use crate::workload::{RunSize, RunState, RunningClients, Workload, fleet, probe};
use crate::{coverage, data_dirs, progress};

/// Time without faults before the first one and after each.
const PAUSE_BETWEEN_FAULTS: Duration = Duration::from_millis(1500);
/// Maximum time for the cluster to serve again and to bring all watchers up to date after the last
/// fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Operations that must be done during each fault that leaves a quorum, and after each fault.
const MIN_OPERATIONS: u64 = 3;
/// Polling interval while waiting for these operations.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The machines on which the members run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum Machines {
    /// All members have the same resources
    Equal,
    /// Each member's volume, free space, memory and link are drawn from the seed; needs root
    Unequal,
}

/// What to run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `raft-kv` binary to test.
    pub binary: PathBuf,
    /// Another build of it, for upgrades.
    pub other_binary: Option<PathBuf>,
    /// Directory for data, logs and the history; empty or absent.
    pub dir: PathBuf,
    /// Number of members.
    pub nodes: usize,
    /// Their machines.
    pub machines: Machines,
    /// Minimum duration of the faults. Every fault occurs once, however long that takes.
    pub duration: Duration,
    /// The faults to inject.
    pub faults: Vec<&'static Fault>,
    /// The workloads, which run at the same time.
    pub workloads: Vec<&'static Workload>,
    /// Whether the unfenced lock must be found to fail. It is then one of the workloads.
    pub canary: bool,
    /// Clients for each workload.
    pub clients: usize,
    /// Maximum pause of a client between two operations.
    pub think: Duration,
    /// Seed for all random choices of the test. The members make their own.
    pub seed: u64,
}

impl Options {
    fn has_fleet(&self) -> bool {
        self.workloads.iter().any(|workload| workload.name.starts_with(fleet::WORKLOAD.name))
    }

    fn member_program(&self) -> Result<MemberProgram, String> {
        if self.workloads.iter().any(|workload| workload.name == fleet::IN_GO.name) {
            return Ok(MemberProgram::FleetServer);
        }
        if !self.has_fleet() {
            return Ok(MemberProgram::Server);
        }
        std::env::current_exe().map(MemberProgram::Manager).map_err(|error| error.to_string())
    }
}

/// Runs the test and returns the verdicts.
///
/// # Errors
/// The run could not be completed: a member did not start, exited unexpectedly, or did not recover.
pub async fn run(options: &Options) -> Result<Vec<Verdict>, String> {
    let nodes = options.dir.join("nodes");
    let for_faults = DedicatedResources {
        machine_seed: None,
        disks: options.faults.iter().any(|fault| fault.needs.disks),
        network: options.faults.iter().any(|fault| fault.needs.network),
        other_build: options.other_binary.is_some(),
        clocks: options.faults.iter().any(|fault| fault.needs.clocks),
    };
    let resources = match options.machines {
        Machines::Equal => for_faults,
        Machines::Unequal => for_faults.on_unequal_machines(options.seed),
    };

    let program = options.member_program()?;
    let mut cluster =
        Cluster::start_with_resources(&options.binary, &nodes, options.nodes, resources, program)?;
    if let Some(other) = &options.other_binary {
        cluster.set_other_build(other);
    }

    let directory = cluster.directory();
    let recorder = Recorder::new(&options.dir.join("history.jsonl"))?;
    let _flush_guard = recorder.flush_on_drop();
    let state = RunState::new(directory, recorder, options.seed, options.think);

    let mut running = RunningClients::start(&state, &options.workloads, options.clients).await?;
    let progress = progress::report(&state.recorder);
    let observer = AlertObserver::start(&state);
    let alert_verdict = async {
        inject_faults(options, &mut cluster, &state).await?;
        observer.finish(&cluster).await
    };
    let alert_verdict = alert_verdict.await;
    running.stop().await?;
    let alert_verdict = alert_verdict?;

    running.final_checks(RECOVERY_TIMEOUT).await?;
    let exited = cluster.exited();
    if !exited.is_empty() {
        return Err(exited.join("\n"));
    }

    drop(progress);
    let history = state.recorder.events();
    let mut verdicts = checker::all(&history, options.canary);
    verdicts.push(coverage::check(&history, &plan(options)));
    verdicts.push(data_dirs::check(&cluster)?);
    verdicts.push(alert_verdict);
    Ok(verdicts)
}

/// Aborts the run on Ctrl-C or SIGTERM, so that dropping its values kills the members.
///
/// # Errors
/// The error from `run`, or a message that the run was aborted.
pub async fn until_signal<T>(run: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let mut terminate = signal(SignalKind::terminate()).map_err(|error| error.to_string())?;
    tokio::select! {
        ended = run => ended,
        _ = terminate.recv() => Err("aborted by SIGTERM".to_owned()),
        _ = tokio::signal::ctrl_c() => Err("interrupted".to_owned()),
    }
}

async fn inject_faults(
    options: &Options,
    cluster: &mut Cluster,
    state: &RunState,
) -> Result<(), String> {
    let began = Instant::now();
    sleep(PAUSE_BETWEEN_FAULTS).await;
    if options.faults.is_empty() {
        sleep(options.duration.saturating_sub(PAUSE_BETWEEN_FAULTS)).await;
        return Ok(());
    }

    let mut schedule = Schedule::new(&options.faults, ChaCha8Rng::seed_from_u64(options.seed));
    let rng = ChaCha8Rng::seed_from_u64(!options.seed);
    let mut injector = FaultInjector { began, cluster, state, rng };
    let mut has_completed_round = false;

    while !has_completed_round || began.elapsed() < options.duration {
        let ScheduledFault { concurrent, fault, duration } = schedule.next_round();
        let overlapping = match concurrent {
            Some(concurrent) => Some((concurrent, injector.begin(concurrent).await?)),
            None => None,
        };
        let victims = injector.begin(fault).await?;
        let is_long = options.has_fleet() && fault.impact != Impact::Latency;
        sleep(if is_long { fleet::FAULT_DURATION } else { duration }).await;
        injector.end(fault, &victims).await?;
        if let Some((concurrent, victims)) = overlapping {
            injector.end(concurrent, &victims).await?;
        }
        has_completed_round |= schedule.is_round_over();
    }
    Ok(())
}

/// Injects faults while the clients keep working.
struct FaultInjector<'a> {
    began: Instant,
    cluster: &'a mut Cluster,
    state: &'a RunState,
    rng: ChaCha8Rng,
}

impl FaultInjector<'_> {
    /// Starts a fault. Returns the affected members once the fault is active and clients have been
    /// served during it.
    async fn begin(&mut self, fault: &Fault) -> Result<Vec<usize>, String> {
        let leader = leader(self.cluster, &self.state.directory).await;
        let mut context =
            FaultContext { cluster: self.cluster, rng: &mut self.rng, state: self.state };
        let victims = tokio::task::block_in_place(|| fault.begin(&mut context, leader))?;

        let members = self.cluster.members();
        let names: Vec<&str> =
            victims.iter().filter_map(|&at| Some(members.get(at)?.name.as_str())).collect();
        eprintln!(
            "jepsen: {:5.1} s  {} {}",
            self.began.elapsed().as_secs_f64(),
            fault.name,
            names.join(" ")
        );

        if fault.leaves_quorum() {
            // The remaining quorum may have to elect a leader first, which takes long on a busy
            // machine.
            await_operations(self.state, self.state.recorder.operations() + MIN_OPERATIONS).await;
        }
        Ok(victims)
    }

    /// Ends a fault and returns once the cluster serves normally again.
    async fn end(&mut self, fault: &Fault, victims: &[usize]) -> Result<(), String> {
        let mut context =
            FaultContext { cluster: self.cluster, rng: &mut self.rng, state: self.state };
        tokio::task::block_in_place(|| {
            fault.end(&mut context, victims)?;
            // Until this member is a voter again, no other member may lose its identity.
            if fault.impact == Impact::Identity { context.cluster.await_voters() } else { Ok(()) }
        })?;

        let healed = self.state.recorder.operations();
        sleep(PAUSE_BETWEEN_FAULTS).await;
        await_operations(self.state, healed + MIN_OPERATIONS).await;
        probe::await_all_members(self.state, RECOVERY_TIMEOUT).await;
        Ok(())
    }
}

/// Waits until this many operations were done. Gives up after `RECOVERY_TIMEOUT`; the verdict then reports
/// the failure.
async fn await_operations(state: &RunState, operations: u64) {
    let began = Instant::now();
    while state.recorder.operations() < operations && began.elapsed() < RECOVERY_TIMEOUT {
        sleep(POLL_INTERVAL).await;
    }
}

/// The index of the leader, by the current node IDs. A member that rejoined has a new ID.
async fn leader(cluster: &Cluster, directory: &MemberDirectory) -> Option<usize> {
    let request = async {
        let connection = directory.connect(&directory.all_from(0)).await.ok()?;
        let info = connection.info().await.ok()?.body;
        let id = info.leader?.to_string();
        cluster.members().iter().position(|member| member.id == id)
    };
    timeout(Duration::from_secs(2), request).await.ok().flatten()
}

/// Returns the minimum activity of the run. With less than that, the run fails.
fn plan(options: &Options) -> coverage::Plan {
    let seconds = usize::try_from(options.duration.as_secs()).unwrap_or(usize::MAX / 1000);
    let size = RunSize { seconds, nodes: options.nodes };
    let done = options.workloads.iter().flat_map(|workload| (workload.minimum)(&size)).collect();
    let minimum = usize::try_from(MIN_OPERATIONS).expect("a small number");
    let faults = options.faults.iter().map(|fault| fault.name).collect();
    coverage::Plan { done, during: minimum, after: minimum, faults }
}
