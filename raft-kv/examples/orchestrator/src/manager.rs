//! A manager: a member of the cluster in this process, with the client listener of raft-kv's
//! server, and a task that runs while this member is the leader.
//!
//! Shows how writes are fenced: the leader's task writes only through the layer that it receives,
//! which carries the leader's term.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raft_kv::limits::ORCHESTRATION_PREFIX;
use raft_kv::orchestration::session::SessionSettings;
use raft_kv::orchestration::{AlertKind, Alerts, Clock, Orchestrator, Queue, SystemClock, run_while_leader};
use raft_kv::{Client, Config, Error, Node, Overrides, Tuning};
use raft_kv_server::listener::ClientListener;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::control;
use crate::program::{BoxError, name_of, shutdown_signal};
use crate::schedule::ClusterState;
use crate::state::Layer;

/// The interval at which delays of restarts and updates are checked.
const TICK: Duration = Duration::from_millis(250);
/// The maximum number of changes that are read before the next decision.
const MAX_QUEUED_CHANGES: usize = 1_000;

#[derive(clap::Args, Debug)]
pub struct ManagerArgs {
    /// Unique among managers [default: the name of the data directory]
    #[arg(long)]
    name: Option<String>,
    /// UDP address for other managers, joining nodes and clients
    #[arg(long, alias = "listen-addr", default_value = "127.0.0.1:2380")]
    listen: SocketAddr,
    /// TCP address for workers and etcd clients
    #[arg(long, alias = "etcd-addr", default_value = "127.0.0.1:2379")]
    etcd: SocketAddr,
    /// Interval of the workers' heartbeats in milliseconds; a worker is down after three missed
    /// heartbeats
    #[arg(long, default_value_t = 5000)]
    heartbeat: u64,
    /// Address of a manager whose cluster this new one joins
    #[arg(long, value_name = "ADDR", requires = "token_file")]
    join: Option<String>,
    /// File with the join token, as printed by `token manager`
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
}

/// Runs a manager until SIGTERM or SIGINT.
pub async fn run(args: ManagerArgs, data_dir: PathBuf) -> Result<(), BoxError> {
    let workers = SessionSettings::default().heartbeat(Duration::from_millis(args.heartbeat));
    let stop = shutdown_signal()?;
    let node = start(args, data_dir.clone()).await?;
    let listener = node.client_listener().ok_or("the member has no client listener")?;
    let listener = ClientListener::open_with(listener, &node, workers)?;
    let layer = Orchestrator::new(node.client(), SystemClock);
    let commands = tokio::spawn(control::serve(control::listen(&data_dir)?, layer.clone()));
    let leader_task = tokio::spawn(run_while_leader(
        node.leadership(),
        node.client(),
        SystemClock,
        "orchestrator",
        move |duty| {
            let layer = layer.fenced(duty.fence.clone());
            let queue = Queue::new(layer.store().clone(), "orchestrator", ORCHESTRATION_PREFIX)
                .fenced(duty.fence.clone());
            let alerts = Alerts::new(layer.store().clone(), SystemClock).fenced(duty.fence);
            async move {
                if let Err(error) = run_as_leader(&layer, queue, &alerts).await {
                    tracing::info!(%error, "the leader's loop is restarted");
                }
            }
        },
    ));
    // The same line that `raft-kv start --json` prints, because programs that start members read it.
    let line = json!({
        "event": "serving",
        "id": node.id().to_string(),
        "name": node.name(),
        "addr": node.addr(),
        "client_url": format!("https://{}", node.addr()),
        "etcd_url": node.client_url(),
        "data_dir": data_dir,
    });
    println!("{line}");
    tokio::select! {
        error = node.stopped() => return Err(error.into()),
        () = stop => {}
    }
    commands.abort();
    leader_task.abort();
    listener.close().await;
    Ok(node.shutdown().await?)
}

/// Creates a cluster, joins an existing one, or reopens the existing data directory.
async fn start(args: ManagerArgs, data_dir: PathBuf) -> Result<Node, BoxError> {
    // This file exists in the data directory of every member.
    if data_dir.join("node").exists() {
        return Ok(Node::open(&data_dir, Overrides::default(), Tuning::default()).await?);
    }
    let name = args.name.unwrap_or_else(|| name_of(&data_dir));
    let config = Config::new(data_dir, name, args.listen).client_addr(args.etcd);
    match args.join.zip(args.token_file) {
        Some((addr, file)) => Ok(Node::join(config, &fs::read_to_string(file)?, &[addr]).await?),
        None => Ok(Node::create(config).await?),
    }
}

/// The leader's loop. It keeps a copy of the stored state in memory, applies the necessary changes,
/// and waits for the next change or tick. Every leader begins with a complete read, so the position
/// in the queue is not saved.
async fn run_as_leader(
    layer: &Layer,
    mut queue: Queue<Client>,
    alerts: &Alerts<Client, SystemClock>,
) -> Result<(), Error> {
    // The queue has a future of its own, because a tick must not cancel a read in progress.
    let (changes, mut received) = mpsc::channel(MAX_QUEUED_CHANGES);
    let read_changes = async {
        while changes.send(queue.next().await?).await.is_ok() {}
        Ok::<_, Error>(())
    };
    let decisions = async {
        let mut known = ClusterState::default();
        let mut no_room = open_no_capacity_alerts(alerts).await?;
        let Some(first) = received.recv().await else { return Ok(()) };
        known.refresh(layer, first).await?;
        loop {
            let decision = known.decide(layer.clock().now());
            match &decision.roll_back {
                Some(service) => known.roll_back(layer, service).await?,
                None => known.apply(layer, &decision.changes).await?,
            }
            for service in decision.no_room.difference(&no_room) {
                alerts
                    .raise(AlertKind::NoCapacity, service, "one of its tasks does not fit on any node")
                    .await?;
            }
            for service in no_room.difference(&decision.no_room) {
                alerts.end(AlertKind::NoCapacity, service).await?;
            }
            no_room = decision.no_room;
            let mut next = timeout(TICK, received.recv()).await.ok().flatten();
            while let Some(look) = next {
                known.refresh(layer, look).await?;
                next = received.try_recv().ok();
            }
        }
    };
    tokio::try_join!(read_changes, decisions).map(drop)
}

/// The services with an open `NoCapacity` alert. Alerts remain when the leader changes.
async fn open_no_capacity_alerts(alerts: &Alerts<Client, SystemClock>) -> Result<BTreeSet<String>, Error> {
    let all = alerts.all().await?.into_iter();
    let open = all.filter(|alert| alert.kind == AlertKind::NoCapacity && alert.ended.is_none());
    Ok(open.map(|alert| alert.subject).collect())
}
