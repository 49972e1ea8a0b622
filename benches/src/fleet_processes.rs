//! The managers and workers of `bench fleet`. Each is another instance of this program that runs in
//! the benchmark's directory, and writes its [`Progress`] to a file.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv::Node;
use raft_kv_server::listener::ClientListener;
use raft_kv_worker::{Agent, Config, TaskState};

use crate::error::Result;
use crate::wait::retry;

/// How many workers of a process enroll at once.
const ENROLLMENTS: usize = 4;

/// A process of `bench fleet`.
#[derive(clap::Subcommand)]
pub enum FleetProcess {
    /// The README's manager
    #[command(hide = true)]
    Manager {
        name: String,
        member_addr: SocketAddr,
        client_addr: SocketAddr,
        token_and_member: Vec<String>,
    },
    /// Workers whose tasks do nothing
    #[command(hide = true)]
    Host { name: String, workers: u64, token: String, addresses: Vec<String> },
}

/// The progress of a process so far.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub struct Progress {
    pub leads: bool,
    /// Calls of `reconcile`.
    pub calls: u64,
    /// Tasks that workers have started.
    pub started: u64,
    /// Tasks that workers were told to stop.
    pub stopped: u64,
}

impl Progress {
    pub fn of(dir: &Path, name: &str) -> Result<Self> {
        Ok(serde_json::from_slice(&fs::read(dir.join(format!("{name}.json")))?)?)
    }

    async fn publish(name: &str, current: impl Fn() -> Result<Self>) -> Result {
        loop {
            fs::write(format!("{name}.new"), serde_json::to_vec(&current()?)?)?;
            fs::rename(format!("{name}.new"), format!("{name}.json"))?;
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    }
}

impl FleetProcess {
    pub fn threads(&self, processors: usize) -> usize {
        if matches!(self, Self::Manager { .. }) { processors } else { 1 }
    }

    /// Runs until it is killed.
    pub async fn run(self) -> Result {
        let _log = raft_kv::logging::init();
        match self {
            Self::Manager { name, member_addr, client_addr, token_and_member } => {
                let mut config =
                    raft_kv::Config::new(&name, &name, member_addr).client_addr(client_addr);
                if let [token, member] = &token_and_member[..] {
                    config = config.join(token.clone(), [member.clone()]);
                }
                manager(Node::start(config).await?).await
            }
            Self::Host { name, workers, token, addresses } => {
                host(&name, workers, &token, &addresses).await
            }
        }
    }
}

async fn manager(node: Node) -> Result {
    let _listener = ClientListener::open(&node)?;
    raft_kv_manager_example::schedule(&node);

    let current = || {
        let calls = node
            .local()
            .controllers()?
            .iter()
            .flat_map(|status| status.durations.buckets())
            .map(|(_, calls)| calls)
            .sum();
        Ok(Progress { leads: node.leadership().borrow().ready, calls, ..Progress::default() })
    };
    Progress::publish(node.name(), current).await
}

#[derive(Default)]
struct Counters {
    started: AtomicU64,
    stopped: AtomicU64,
}

async fn host(name: &str, workers: u64, token: &str, addresses: &[String]) -> Result {
    let counters = Arc::new(Counters::default());

    let start = async |number| -> Result {
        let config =
            Config::new(format!("{name}/{number}"), format!("{name}-{number}")).token(token);
        let config = addresses.iter().fold(config, Config::manager);
        let agent =
            retry(Duration::from_secs(30), async || Ok(Agent::start(config.clone()).await?))
                .await?;
        tokio::spawn(work(agent, counters.clone()));
        Ok(())
    };

    stream::iter(0..workers).map(Ok).try_for_each_concurrent(ENROLLMENTS, start).await?;

    let current = || {
        let [started, stopped] =
            [&counters.started, &counters.stopped].map(|counter| counter.load(Ordering::Relaxed));
        Ok(Progress { started, stopped, ..Progress::default() })
    };
    Progress::publish(name, current).await
}

async fn work(mut agent: Agent, counters: Arc<Counters>) {
    loop {
        let changes = agent.next().await.expect("no worker is removed");
        counters.stopped.fetch_add(changes.stop.len() as u64, Ordering::Relaxed);
        for id in changes.start {
            counters.started.fetch_add(1, Ordering::Relaxed);
            agent.reporter().report(id, TaskState::Running);
        }
    }
}
