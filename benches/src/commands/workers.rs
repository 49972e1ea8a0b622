//! `bench workers`: three members with their client listeners in one process, and many workers in
//! another, each with its own certificate and session. Measures the latency of reports, the memory
//! of sessions, the listing of a node's tasks, and what is sent again after a leader change.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use raft_kv::orchestration::session::{Dispatcher, SessionSettings};
use raft_kv::orchestration::{Change, Orchestrator, Page, SystemClock, Task, TaskBy, TaskState, TaskStatus};
use raft_kv::{Client, Node, NodeId, Role};
use raft_kv_server::listener::ClientListener;
use serde_json::{Value, json};
use tokio::task::{JoinSet, block_in_place};

use crate::members::{leader, start};
use crate::program::DataArgs;
use crate::{host, workers};

/// Tasks created in one transaction.
const BATCH: u64 = 48;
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

pub async fn run(args: Args) -> Result<(), String> {
    if args.worker_process {
        return workers::run().await;
    }
    if args.nodes == 0 || args.tasks < args.nodes {
        return Err("there must be at least one node, and at least as many tasks as nodes".to_owned());
    }
    let dir = args.data.folder("workers-")?;
    let report = measure(&args, dir.path()).await?;
    println!("{report:#}");
    Ok(())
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
    fn start() -> Result<Self, String> {
        let program = std::env::current_exe().map_err(|error| error.to_string())?;
        let mut command = Command::new(program);
        command.args(["workers", "--worker-process"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().map_err(|error| error.to_string())?;
        let (input, output) = (process.stdin.take(), process.stdout.take());
        let (Some(input), Some(output)) = (input, output) else { unreachable!("both are pipes") };
        Ok(Self { process, input, output: BufReader::new(output) })
    }

    /// Sends a command and waits for its result.
    fn ask(&mut self, what: &Value) -> Result<Value, String> {
        block_in_place(|| {
            writeln!(self.input, "{what}").map_err(|error| error.to_string())?;
            let mut line = String::new();
            self.output.read_line(&mut line).map_err(|error| error.to_string())?;
            let answer: Value =
                serde_json::from_str(&line).map_err(|_| "the workers' process exited".to_owned())?;
            match answer["error"].as_str() {
                Some(error) => Err(error.to_owned()),
                None => Ok(answer),
            }
        })
    }
}

async fn measure(args: &Args, dir: &Path) -> Result<Value, String> {
    let before = host::describe();
    let syncs = host::syncs_per_second(dir, PROBE).map_err(|error| error.to_string())?;
    let mut nodes = start(dir, 3).await?;
    let mut listeners = Vec::new();
    for node in &nodes {
        let listener = TcpListener::bind("127.0.0.1:0").map_err(|error| error.to_string())?;
        listeners.push(ClientListener::open(listener, node).map_err(|error| error.to_string())?);
    }
    let first = leader(&nodes).await?;
    let client = nodes[first].client();
    let orch = Orchestrator::new(client.clone(), SystemClock);
    let mut worker_process = WorkerProcess::start()?;
    eprintln!("workers: enrolling {} nodes", args.nodes);
    let token = client.join_token(Role::Worker).await.map_err(|error| error.to_string())?;
    let enrolled = worker_process.ask(&json!({
        "do": "enroll", "token": token, "member": nodes[first].addr(), "count": args.nodes,
    }))?;
    let workers: Vec<NodeId> =
        enrolled["nodes"].as_array().into_iter().flatten().filter_map(Value::as_u64).map(NodeId).collect();
    eprintln!("workers: creating {} tasks", args.tasks);
    let made = make_tasks(args, &orch, &workers).await?;
    let found = find(args, &orch).await?;
    let addresses: Vec<String> = listeners.iter().map(|listener| listener.addr().to_string()).collect();
    let memory = sessions_memory(args, &mut worker_process, &addresses[first]).await?;
    let spread = worker_process.ask(&json!({ "do": "open", "listeners": addresses }))?;
    let reports = reports(args, &mut worker_process, &nodes, &orch).await?;
    let change = change_leader(args, &mut worker_process, &mut nodes, &mut listeners).await?;
    drop(worker_process);
    for listener in listeners {
        listener.close().await;
    }
    for node in nodes {
        node.shutdown().await.map_err(|error| error.to_string())?;
    }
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

fn task(id: String, node: NodeId, slot: u64) -> Task {
    Task::new(format!("service-{:03}", slot % 100), slot, vec![b'x'; SPEC_BYTES])
        .id(id)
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
async fn make_tasks(args: &Args, orch: &Orch, workers: &[NodeId]) -> Result<f64, String> {
    let spread = (0..args.tasks).map(|number| (number, workers[number as usize % workers.len()]));
    let mut all: Vec<(u64, NodeId)> = spread.collect();
    for (at, count) in args.found.iter().enumerate() {
        let from = all.len() as u64;
        all.extend((from..from + count).map(|number| (number, extra_node(at))));
    }
    let began = Instant::now();
    let mut making = JoinSet::new();
    for batch in all.chunks(BATCH as usize) {
        if making.len() >= BATCHES {
            made(making.join_next().await)?;
        }
        let change =
            |(number, node): &(u64, NodeId)| Change::CreateTask(task(task_id(*number), *node, *number), None);
        let (orch, changes) = (orch.clone(), batch.iter().map(change).collect());
        making.spawn(async move { orch.batch(changes).await.map(drop) });
    }
    while !making.is_empty() {
        made(making.join_next().await)?;
    }
    Ok((all.len() as f64 / began.elapsed().as_secs_f64()).round())
}

type Made = Option<Result<Result<(), raft_kv::Error>, tokio::task::JoinError>>;

fn made(one: Made) -> Result<(), String> {
    one.map_or(Ok(()), |one| one.map_err(|error| error.to_string())?.map_err(|error| error.to_string()))
}

/// Times how long it takes to list one node's tasks, as a manager lists them and as its session
/// sends them.
async fn find(args: &Args, orch: &Orch) -> Result<Vec<Value>, String> {
    let dispatcher = Dispatcher::new(orch.clone(), SessionSettings::default());
    let mut rows = Vec::new();
    for (at, &count) in args.found.iter().enumerate() {
        let (mut listed, mut sent) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let began = Instant::now();
            let tasks = orch.tasks(TaskBy::Node(extra_node(at)), Page::all()).await;
            listed.push(began.elapsed());
            let tasks = tasks.map_err(|error| error.to_string())?.items.len() as u64;
            let mut session =
                dispatcher.open(extra_node(at), None).await.map_err(|error| error.to_string())?;
            let (began, mut told) = (Instant::now(), 0);
            loop {
                let update = session.next().await.map_err(|error| error.to_string())?;
                told += update.tasks.len() as u64;
                if !update.more {
                    break;
                }
            }
            sent.push(began.elapsed());
            if (tasks, told) != (count, count) {
                return Err(format!("{count} tasks were made, {tasks} listed, {told} sent"));
            }
        }
        let (listed, sent) = (median_ms(listed), median_ms(sent));
        let each = |ms: f64| (ms * 1000.0 / count as f64).round();
        rows.push(json!({
            "tasks": count,
            "listed_ms": listed, "listed_us_each": each(listed),
            "sent_ms": sent, "sent_us_each": each(sent),
        }));
    }
    Ok(rows)
}

fn median_ms(mut times: Vec<Duration>) -> f64 {
    times.sort_unstable();
    let median = times.get(times.len() / 2).copied().unwrap_or_default();
    (median.as_secs_f64() * 100_000.0).round() / 100.0
}

/// Memory of all sessions at one member. The other two members are in the same process but have no
/// sessions.
async fn sessions_memory(
    args: &Args,
    worker_process: &mut WorkerProcess,
    listener: &str,
) -> Result<Value, String> {
    let resident = || host::resident_bytes(std::process::id()).unwrap_or_default() as f64 / 1e6;
    tokio::time::sleep(SETTLE).await;
    let without = resident();
    eprintln!("workers: opening {} sessions at one member", args.nodes);
    let opened = worker_process.ask(&json!({ "do": "open", "listeners": [listener] }))?;
    let at_once = resident();
    tokio::time::sleep(SETTLE).await;
    let with = resident();
    worker_process.ask(&json!({ "do": "close" }))?;
    Ok(json!({
        "sessions": args.nodes,
        "opened": opened,
        "mb_without": without.round(),
        "mb_just_opened": at_once.round(),
        "mb_with": with.round(),
        "mb_more": (with - without).round(),
        "kb_each": ((with - without) * 1000.0 / args.nodes as f64 * 10.0).round() / 10.0,
    }))
}

async fn reports(
    args: &Args,
    worker_process: &mut WorkerProcess,
    nodes: &[Node],
    orch: &Orch,
) -> Result<Value, String> {
    eprintln!("workers: {} reports a second for {} s", args.rate, args.seconds);
    // Warms up the connections: each worker sends a report within the first second.
    worker_process.ask(&json!({ "do": "report", "rate": args.rate, "seconds": 1 }))?;
    let revision = async || {
        let fence = orch.tasks(TaskBy::Node(NodeId(1)), Page::first(1)).await;
        fence.map(|listed| listed.revision).map_err(|error| error.to_string())
    };
    let syncs = || nodes.iter().map(|node| node.log_stats().fsyncs).sum::<u64>();
    let (before, synced, processor) = (revision().await?, syncs(), host::processor_time());
    let mut seen =
        worker_process.ask(&json!({ "do": "report", "rate": args.rate, "seconds": args.seconds }))?;
    let processor = host::processor_time() - processor;
    let done = seen["reports"].as_u64().unwrap_or_default().max(1) as f64;
    let revisions = revision().await? - before;
    let round = |value: f64| (value * 1000.0).round() / 1000.0;
    seen["asked_per_second"] = json!(args.rate);
    seen["transactions"] = json!(revisions);
    seen["reports_per_transaction"] = json!(round(done / revisions.max(1) as f64));
    seen["fsyncs_per_report_and_member"] =
        json!(round((syncs() - synced) as f64 / done / nodes.len() as f64));
    seen["processor_us_per_report"] = json!((processor.as_secs_f64() * 1e6 / done).round());
    Ok(seen)
}

/// Stops the leader and its client listener, and changes one task on some nodes.
async fn change_leader(
    args: &Args,
    worker_process: &mut WorkerProcess,
    nodes: &mut Vec<Node>,
    listeners: &mut Vec<ClientListener>,
) -> Result<Value, String> {
    eprintln!("workers: stopping the leader");
    let gone = leader(nodes).await?;
    worker_process.ask(&json!({ "do": "all open" }))?;
    let (node, listener) = (nodes.remove(gone), listeners.remove(gone));
    let began = Instant::now();
    listener.close().await;
    node.shutdown().await.map_err(|error| error.to_string())?;
    let next = leader(nodes).await?;
    let led = began.elapsed();
    let orch = Orchestrator::new(nodes[next].client(), SystemClock);
    let changed = args.nodes.min(100);
    for number in 0..changed {
        let done = orch.set_desired(&task_id(number), TaskState::Shutdown).await;
        done.map_err(|error| error.to_string())?;
    }
    let mut resumed = worker_process.ask(&json!({ "do": "all open" }))?;
    let all = began.elapsed();
    // Changes are sent a moment later.
    while resumed["tasks_sent"].as_u64() < Some(changed) && began.elapsed() < all + LATE {
        tokio::time::sleep(SETTLE).await;
        let late = worker_process.ask(&json!({ "do": "all open" }))?;
        for count in ["opened", "sent_whole", "tasks_sent", "bytes_sent"] {
            let sum = [&resumed, &late].map(|seen| seen[count].as_u64().unwrap_or_default());
            resumed[count] = json!(sum.iter().sum::<u64>());
        }
    }
    Ok(json!({
        "next_leader_seconds": led.as_secs_f64(),
        "all_sessions_back_seconds": all.as_secs_f64(),
        "sessions_opened_again": resumed["opened"],
        "sent_whole": resumed["sent_whole"],
        "tasks_changed": changed,
        "tasks_sent": resumed["tasks_sent"],
        "bytes_sent": resumed["bytes_sent"],
    }))
}
