//! A manager: a member of the cluster in this process, the client listener of raft-kv's server, and
//! a controller that schedules tasks while this member is the leader.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use raft_kv::orchestration::session::SessionSettings;
use raft_kv::orchestration::{AlertKind, Clock, Leader, Next};
use raft_kv::{Config, Error, Node};
use raft_kv_server::listener::ClientListener;
use serde_json::json;

use crate::compose::{FailureAction, Service};
use crate::program::{BoxError, name_of, shutdown_signal};
use crate::schedule::{ClusterState, wanted_task};
use crate::{control, state};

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
    /// Interval of the workers' heartbeats in milliseconds; a worker is down after eight missed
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

    let name = args.name.unwrap_or_else(|| name_of(&data_dir));
    let mut config = Config::new(&data_dir, name, args.listen).client_addr(args.etcd);
    if let Some((addr, file)) = args.join.zip(args.token_file) {
        config = config.join(fs::read_to_string(file)?, [addr]);
    }

    let node = Node::start(config).await?;
    let listener = ClientListener::builder(&node).workers(workers).open()?;
    let commands = tokio::spawn(control::serve(control::listen(&data_dir)?, node.local()));
    node.controller("scheduler").objects::<Service>().tasks().workers().spawn(reconcile);

    // Print the same line as `raft-kv start --json`, so that tools which start members can also
    // start this program.
    let line = json!({
        "event": "serving",
        "id": node.id().to_string(),
        "name": node.name(),
        "addr": node.addr(),
        "client_url": format!("https://{}", node.addr()),
        "etcd_url": node.client_url(),
        "data_dir": data_dir,
    });
    raft_kv::logging::print(format!("{line}\n"));

    tokio::select! {
        error = node.stopped() => return Err(error.into()),
        () = stop => {}
    }

    commands.abort();
    listener.close().await;
    Ok(node.shutdown().await?)
}

/// Brings the tasks of one service closer to its spec. If the service was deleted, they are
/// removed.
async fn reconcile(leader: Leader, id: String) -> Result<Next, Error> {
    let service = leader.state().get::<Service>(&id)?;
    let spec = service.as_ref().map(|service| service.spec.clone());

    // After a restore, adopt the tasks that workers have claimed before deciding anything else.
    let claims = leader.state().resolve_claims(&leader.state().tasks_of(&id), |slot, worker| {
        wanted_task(&id, spec.as_ref()?, slot, worker)
    });
    if !claims.is_empty() {
        return leader.apply_all(claims).await.map(|_| Next::Idle);
    }

    let mut cluster = ClusterState::of(leader.state(), &id, spec);
    let mut decision = cluster.decide(leader.clock().now());
    if let Some(failed) = decision.roll_back.as_ref().and_then(|id| cluster.services.get_mut(id))
        && !state::points(&leader).await?.iter().any(|point| point.name == failed.point)
    {
        // The deployment is too old to be rolled back.
        failed.deploy.update_config.failure_action = FailureAction::Pause;
        decision = cluster.decide(leader.clock().now());
    }
    leader.apply_all(decision.changes).await?;

    let Some(service) = service else {
        return leader.alerts().end(AlertKind::NoCapacity, &id).await.map(|()| Next::Idle);
    };

    // Read the service again, because the cache may not show a newer deployment yet, and that
    // deployment must not be rolled back.
    if decision.roll_back.is_some() && leader.named(&service.name).await?.as_ref() == Some(&service)
    {
        tracing::warn!(
            service.name,
            service.spec.point,
            "the deployment failed and is rolled back"
        );
        state::roll_back(
            &leader,
            &service.spec.project,
            Some(service.spec.point.clone()),
            Some(&service.name),
        )
        .await?;
    }

    if decision.no_room.is_empty() {
        leader.alerts().end(AlertKind::NoCapacity, &id).await?;
    } else {
        let text = format!("a task of {} does not fit on any node", service.name);
        leader.alerts().keep_active(AlertKind::NoCapacity, &id, &text).await?;
    }

    // A global service is never settled, because each new worker needs one of its tasks.
    let is_settled = decision.no_room.is_empty() && !service.spec.is_global();
    let otherwise = if is_settled { Next::Settled } else { Next::Idle };
    Ok(decision.next_delay.map_or(otherwise, Next::After))
}
