//! The managers and workers of the `fleet` workload. Each is either this binary, executed again
//! with a hidden subcommand, or a program that is built from the Go module.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use raft_kv::Node;
use raft_kv::orchestration::session::SessionSettings;
use raft_kv_server::listener::ClientListener;
use raft_kv_worker::{Agent, AssignedTask, Config, TaskState};
use serde_json::json;
use tokio::task::JoinSet;

use crate::checker::fleet::{FleetChange, FleetEvent, RunningTask};

/// The heartbeat is short, but long enough for fifty workers of an unoptimized build to reconnect
/// on two cores.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);
pub(crate) const WORKERS_PER_HOST: usize = 10;

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The Go module's example manager, and its counterpart to [`FleetProgram::Host`].
#[derive(Debug)]
pub struct GoPrograms {
    pub(crate) manager: PathBuf,
    pub(crate) host: PathBuf,
}

impl GoPrograms {
    /// Builds the programs into the build cache. Go skips a program that is up to date.
    ///
    /// # Errors
    /// Go is not installed, or the build fails.
    pub fn build() -> Result<Self, String> {
        let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("../raft-kv-server/go");
        let dir = test_kit::cache_dir()?.join("go-fleet");
        let programs = Self { manager: dir.join("manager"), host: dir.join("host") };

        test_kit::build_go(&module, "./examples/manager", &programs.manager)?;
        test_kit::build_go(&module, "./internal/fleethost", &programs.host)?;
        Ok(programs)
    }
}

/// Hidden subcommands that run this binary as a manager or as a host of workers.
#[derive(Subcommand, Debug)]
pub enum FleetProgram {
    /// A manager, with the options that a run gives to `raft-kv start`
    #[command(hide = true)]
    Start(ManagerArgs),
    /// Several workers, which print what they do
    #[command(hide = true)]
    Host(HostArgs),
}

/// The options of a manager. The name and the addresses are passed only at the first start, and are
/// read from the data directory afterwards. Fields that start with `_` are accepted and ignored.
#[derive(Args, Debug)]
pub struct ManagerArgs {
    #[arg(long)]
    data_dir: PathBuf,
    #[arg(long)]
    name: Option<String>,
    #[arg(long)]
    listen_addr: Option<SocketAddr>,
    #[arg(long)]
    etcd_addr: Option<SocketAddr>,
    #[arg(long)]
    join: Option<String>,
    #[arg(long = "json")]
    _json: bool,
    #[arg(long = "auto-compaction-retention")]
    _retention: Option<String>,
}

/// The options of a worker host. Its workers are given one manager's address, and must discover the
/// other managers.
#[derive(Args, Debug)]
pub struct HostArgs {
    host: usize,
    manager: String,
    token: String,
}

impl FleetProgram {
    /// Runs until it fails, and returns the reason.
    pub async fn run(self) -> String {
        let _log = raft_kv::logging::init();
        let Err(error) = match self {
            Self::Start(args) => manager(args).await,
            Self::Host(args) => host(args).await,
        };
        error.to_string()
    }
}

async fn manager(args: ManagerArgs) -> Result<Infallible, BoxError> {
    let node = match args.name.zip(args.listen_addr) {
        Some((name, addr)) => {
            let mut config =
                raft_kv::Config::new(&args.data_dir, name, addr).client_addr(args.etcd_addr);
            if let Some(member) = args.join {
                config = config.join(std::env::var("RAFT_KV_TOKEN")?, [member]);
            }
            Node::start(config).await?
        }
        None => Node::open(&args.data_dir, Default::default(), Default::default()).await?,
    };

    let _listener = ClientListener::builder(&node)
        .workers(SessionSettings::default().heartbeat(HEARTBEAT))
        .open()?;
    raft_kv_manager_example::schedule(&node);
    println!("{}", json!({ "event": "serving", "id": node.id().to_string() }));
    Err(node.stopped().await.into())
}

async fn host(HostArgs { host, manager, token }: HostArgs) -> Result<Infallible, BoxError> {
    let mut workers = JoinSet::new();
    for number in 0..WORKERS_PER_HOST {
        let name = format!("w{host}-{number}");
        let config = Config::new(&name, &name).manager(&manager).token(&token);
        workers.spawn(run_worker(Agent::start(config).await?, host, name));
    }
    workers.join_next().await.expect("a host has workers")?
}

/// Runs tasks that do nothing.
async fn run_worker(mut agent: Agent, host: usize, name: String) -> Result<Infallible, BoxError> {
    let print = |change| println!("{}", json!(FleetEvent { at: SystemTime::now(), change }));
    let mut manager = None;
    loop {
        let changes = tokio::time::timeout(HEARTBEAT / 2, agent.next()).await;
        if manager.as_deref() != agent.manager() {
            manager = agent.manager().map(str::to_owned);
            print(FleetChange::Session { worker: name.clone(), manager: manager.clone() });
        }

        // The timeout only serves to report a change of manager.
        let Ok(changes) = changes else { continue };
        let changes = changes?;

        // Inherited tasks died with the previous process, so report them as stopped too.
        for id in changes.stop.into_iter().chain(changes.inherited) {
            print(FleetChange::Stop { id: id.clone() });
            agent.reporter().report(id, TaskState::Shutdown);
        }

        for id in changes.start {
            let AssignedTask { service, slot, spec, .. } = agent.tasks()[&id].clone();
            let image = String::from_utf8_lossy(&spec).into();
            let task = RunningTask { host, service, slot, image };
            print(FleetChange::Start { id: id.clone(), task });
            agent.reporter().report(id, TaskState::Running);
        }
    }
}
