//! `bench workers`: three members with their client listeners in one process, and many workers in
//! another, each with its own certificate and session. Measures the latency of reports, the memory
//! of sessions, the listing of a node's tasks, and what is sent again after a leader change.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv::orchestration::session::{Dispatcher, SessionSettings};
use raft_kv::orchestration::{Change, Orchestrator, Page, SystemClock, Task, TaskBy, TaskState, TaskStatus};
use raft_kv::{Client, Node, NodeId, Role};
use raft_kv_server::listener::ClientListener;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use crate::error::Result;
use crate::members::{Usage, leader, shut_down, start};
use crate::program::{DataArgs, print_json};
use crate::stats::{micros, quantile, round, timed};
use crate::workers::{Order, Sent};
use crate::{host, workers};

/// Tasks created in one transaction.
const BATCH: usize = 48;
/// Concurrent transactions.
const BATCHES: usize = 8;
/// How often the tasks of one node are listed.
const ROUNDS: usize = 20;
/// Time for memory usage to settle before it is measured.
const SETTLE: Duration = Duration::from_secs(2);
/// Maximum time until a change reaches its worker.
const LATE: Duration = Duration::from_secs(30);
const PROBE: Duration = Duration::from_secs(1);
/// Size of a task's spec in bytes.
const SPEC_BYTES: usize = 200;

type Orch = Orchestrator<Client, SystemClock>;

/// Measures tasks and worker sessions: reports, lists, memory, a leader change
#[derive(clap::Args)]
pub struct Args {
    /// Number of tasks, spread evenly over the nodes
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    tasks: u64,
    /// Number of workers, each with a session
    #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..))]
    nodes: u64,
    /// Status reports per second
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
    /// Seconds for which reports are sent
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Additional nodes with these numbers of tasks, whose lists are timed
    #[arg(long, value_delimiter = ',', default_values_t = [10, 100, 1000])]
    found: Vec<u64>,
    #[command(flatten)]
    data: DataArgs,
    /// Run the workers; used by the program itself
    #[arg(long, hide = true)]
    worker_process: bool,
}

pub async fn run(args: Args) -> Result {
    if args.worker_process {
        return workers::run().await;
    }
    if args.tasks < args.nodes {
        return Err("there must be at least one node, and at least as many tasks as nodes".into());
    }
    print_json(&measure(&args, args.data.folder("workers-")?.path()).await?)
}

/// The process that runs the workers. Dropping it kills the process.
struct WorkerProcess {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Drop for WorkerProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl WorkerProcess {
    fn start() -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["workers", "--worker-process"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let (input, output) = (process.stdin.take(), process.stdout.take());
        let (Some(input), Some(output)) = (input, output) else { unreachable!("both are pipes") };
        Ok(Self { process, input, output: BufReader::new(output) })
    }

    /// Sends a command and waits for its result.
    fn ask<T: DeserializeOwned>(&mut self, order: Order) -> Result<T> {
        writeln!(self.input, "{}", json!(order))?;
        let mut line = String::new();
        block_in_place(|| self.output.read_line(&mut line))?;
        let answer: Result<T, String> =
            serde_json::from_str(&line).map_err(|_| "the workers' process exited")?;
        Ok(answer?)
    }
}

async fn measure(args: &Args, dir: &Path) -> Result<Value> {
    let before = host::describe();
    let syncs = host::syncs_per_second(dir, PROBE)?;
    let mut nodes = start(dir, 3).await?;
    let mut listeners = Vec::new();
    for node in &nodes {
        listeners.push(ClientListener::builder(node).socket(TcpListener::bind("127.0.0.1:0")?).open()?);
    }
    let first = leader(&nodes).await?;
    let client = nodes[first].client();
    let orch = Orchestrator::new(client.clone(), SystemClock);
    let mut worker_process = WorkerProcess::start()?;
    eprintln!("workers: enrolling {} nodes", args.nodes);
    let token = client.join_token(Role::Worker).await?;
    let enroll = Order::Enroll { token, member: nodes[first].addr().to_owned(), count: args.nodes };
    let workers: Vec<NodeId> = worker_process.ask::<Vec<u64>>(enroll)?.into_iter().map(NodeId).collect();
    eprintln!("workers: creating {} tasks", args.tasks);
    let made = make_tasks(args, &orch, &workers).await?;
    let found = find(args, &orch).await?;
    let addresses: Vec<String> = listeners.iter().map(|listener| listener.addr().to_string()).collect();
    let memory = sessions_memory(args, &mut worker_process, &addresses[first]).await?;
    let spread: Sent = worker_process.ask(Order::Open(addresses))?;
    let reports = reports(args, &mut worker_process, &nodes, &orch).await?;
    let change = change_leader(args, &mut worker_process, &mut nodes, &mut listeners).await?;
    drop(worker_process);
    for listener in listeners {
        listener.close().await;
    }
    shut_down(nodes).await?;
    Ok(json!({
        "members": 3,
        "tasks": args.tasks,
        "nodes": args.nodes,
        "build": if cfg!(debug_assertions) { "debug" } else { "release" },
        "host": before,
        "load_after": host::describe()["load"],
        "disk_syncs_per_second": syncs.round(),
        "tasks_made_per_second": made,
        "one_nodes_tasks": found,
        "memory": memory,
        "opened_at_all_members": spread,
        "reports": reports,
        "leader_change": change,
    }))
}

fn task(node: NodeId, slot: u64) -> Task {
    Task::new(format!("service-{:03}", slot % 100), slot, vec![b'x'; SPEC_BYTES])
        .id(task_id(slot))
        .node(node)
        .labels(vec![("tier".into(), format!("{}", slot % 3))])
        .status(TaskStatus::new(TaskState::Assigned, SystemTime::now()))
}

fn task_id(number: u64) -> String {
    format!("task-{number:08}")
}

/// The IDs of additional nodes, which never connect.
fn extra_node(at: usize) -> NodeId {
    NodeId(0x00fe_0000_0000_0000 + at as u64)
}

/// Creates the tasks; returns the number of tasks per second.
async fn make_tasks(args: &Args, orch: &Orch, workers: &[NodeId]) -> Result<f64> {
    let spread = (0..args.tasks).map(|number| (number, workers[number as usize % workers.len()]));
    let mut all: Vec<(u64, NodeId)> = spread.collect();
    for (at, count) in args.found.iter().enumerate() {
        let from = all.len() as u64;
        all.extend((from..from + count).map(|number| (number, extra_node(at))));
    }
    let began = Instant::now();
    let batches = stream::iter(all.chunks(BATCH)).map(|batch| async move {
        let change = |(number, node): &(u64, NodeId)| Change::CreateTask(task(*node, *number), None);
        let (orch, changes) = (orch.clone(), batch.iter().map(change).collect());
        Result::<_>::Ok(tokio::spawn(async move { orch.batch(changes).await.map(drop) }).await??)
    });
    batches.buffer_unordered(BATCHES).try_collect::<()>().await?;
    Ok((all.len() as f64 / began.elapsed().as_secs_f64()).round())
}

/// Times how long it takes to list one node's tasks, as a manager lists them and as its session
/// sends them.
async fn find(args: &Args, orch: &Orch) -> Result<Vec<Value>> {
    let dispatcher = Dispatcher::new(orch.clone(), SessionSettings::default());
    let mut rows = Vec::new();
    for (at, &count) in args.found.iter().enumerate() {
        let (mut listed, mut sent) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let (tasks, took) = timed(orch.tasks(TaskBy::Worker(extra_node(at)), Page::all())).await?;
            listed.push(micros(took));
            let tasks = tasks.items.len() as u64;
            let mut session = dispatcher.open(extra_node(at), None).await?;
            let (began, mut received) = (Instant::now(), 0);
            loop {
                let update = session.next().await?;
                received += update.tasks.len() as u64;
                if !update.more {
                    break;
                }
            }
            sent.push(micros(began.elapsed()));
            if (tasks, received) != (count, count) {
                return Err(format!("{count} tasks were made, {tasks} listed, {received} sent").into());
            }
        }
        let [listed, sent] = [listed, sent].map(|times| round(quantile(&times, 0.5), 2));
        let each = |ms: f64| (ms * 1000.0 / count as f64).round();
        rows.push(json!({
            "tasks": count,
            "listed_ms": listed, "listed_us_each": each(listed),
            "sent_ms": sent, "sent_us_each": each(sent),
        }));
    }
    Ok(rows)
}

/// Memory of all sessions at one member. The other two members are in the same process but have no
/// sessions.
async fn sessions_memory(args: &Args, worker_process: &mut WorkerProcess, listener: &str) -> Result<Value> {
    let resident = || host::resident_bytes(std::process::id()).unwrap_or_default() as f64 / 1e6;
    tokio::time::sleep(SETTLE).await;
    let without = resident();
    eprintln!("workers: opening {} sessions at one member", args.nodes);
    let opened: Sent = worker_process.ask(Order::Open(vec![listener.to_owned()]))?;
    let at_once = resident();
    tokio::time::sleep(SETTLE).await;
    let with = resident();
    worker_process.ask::<()>(Order::Close)?;
    Ok(json!({
        "sessions": args.nodes,
        "opened": opened,
        "mb_without": without.round(),
        "mb_just_opened": at_once.round(),
        "mb_with": with.round(),
        "mb_more": (with - without).round(),
        "kb_each": round((with - without) * 1000.0 / args.nodes as f64, 1),
    }))
}

async fn reports(
    args: &Args,
    worker_process: &mut WorkerProcess,
    nodes: &[Node],
    orch: &Orch,
) -> Result<Value> {
    eprintln!("workers: {} reports a second for {} s", args.rate, args.seconds);
    // Warms up the connections: each worker sends a report within the first second.
    worker_process.ask::<Value>(Order::Report { rate: args.rate, seconds: 1 })?;
    let revision = async || orch.tasks(TaskBy::Worker(NodeId(1)), Page::first(1)).await.map(|it| it.revision);
    let (first, before) = (revision().await?, Usage::of(nodes));
    let mut seen: Value = worker_process.ask(Order::Report { rate: args.rate, seconds: args.seconds })?;
    let used = Usage::of(nodes).since(&before);
    let done = seen["reports"].as_u64().unwrap_or_default().max(1) as f64;
    let revisions = revision().await? - first;
    seen["asked_per_second"] = json!(args.rate);
    seen["transactions"] = json!(revisions);
    seen["reports_per_transaction"] = json!(round(done / revisions.max(1) as f64, 3));
    seen["fsyncs_per_report_and_member"] = json!(round(used.fsyncs / done / nodes.len() as f64, 3));
    seen["processor_us_per_report"] = json!((used.processor_micros / done).round());
    Ok(seen)
}

/// Stops the leader and its client listener, and changes one task on some nodes.
async fn change_leader(
    args: &Args,
    worker_process: &mut WorkerProcess,
    nodes: &mut Vec<Node>,
    listeners: &mut Vec<ClientListener>,
) -> Result<Value> {
    eprintln!("workers: stopping the leader");
    let gone = leader(nodes).await?;
    worker_process.ask::<Sent>(Order::AllOpen)?;
    let (node, listener) = (nodes.remove(gone), listeners.remove(gone));
    let began = Instant::now();
    listener.close().await;
    node.shutdown().await?;
    let next = leader(nodes).await?;
    let led = began.elapsed();
    let orch = Orchestrator::new(nodes[next].client(), SystemClock);
    let changed = args.nodes.min(100);
    for number in 0..changed {
        orch.set_desired(&task_id(number), TaskState::Shutdown).await?;
    }
    let mut resumed = worker_process.ask::<Sent>(Order::AllOpen)?;
    let all = began.elapsed();
    // Changes are sent a moment later.
    while resumed.tasks_sent < changed && began.elapsed() < all + LATE {
        tokio::time::sleep(SETTLE).await;
        let late = worker_process.ask::<Sent>(Order::AllOpen)?;
        resumed.opened += late.opened;
        resumed.sent_whole += late.sent_whole;
        resumed.tasks_sent += late.tasks_sent;
        resumed.bytes_sent += late.bytes_sent;
    }
    Ok(json!({
        "next_leader_seconds": led.as_secs_f64(),
        "all_sessions_back_seconds": all.as_secs_f64(),
        "sessions_opened_again": resumed.opened,
        "sent_whole": resumed.sent_whole,
        "tasks_changed": changed,
        "tasks_sent": resumed.tasks_sent,
        "bytes_sent": resumed.bytes_sent,
    }))
}
