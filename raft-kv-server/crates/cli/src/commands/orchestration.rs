//! `state`, `task`, `worker` and `alert`: the data of an orchestrator. Reads use the caller's own
//! permissions. Changes go through the gRPC services of a member, which enforce the rules.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io::Read as _;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv::history::Moment;
use raft_kv::limits::MAX_REQUEST_BYTES;
use raft_kv::orchestration::{
    Alert, AlertKind, Alerts, Availability, Clock as _, Object, ObjectBy, ObjectKey, Orchestrator,
    Page, SystemClock, Task, TaskBy, TaskState, Unreadable, Worker, WorkerState,
};
use raft_kv::unix_time::to_millis;
use raft_kv::{Client, Error, KeyRange, NodeId, Revision};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::alert_service_client::AlertServiceClient;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::raftkv::{
    AssignTaskRequest, CreateObjectRequest, DeleteNodeRequest, DeleteObjectRequest,
    DeleteTaskRequest, EndAlertRequest, SetDesiredRequest, SetNodeDownRequest, UpdateNodeRequest,
    UpdateObjectRequest,
};
use serde::Serialize;

use crate::args::{
    AlertArgs, AlertCommand, ConnectArgs, ContentArgs, StateArgs, StateCommand, TaskArgs,
    TaskCommand, TaskFilterArgs, WorkerArgs, WorkerCommand,
};
use crate::bytes_arg::escape;
use crate::commands::moment::given_revision;
use crate::connect::{TimedChannel, connect, grpc_channel};
use crate::failure::{Failure, Kind};
use crate::output::Output;
use crate::output::json::{self, BytesField, Summary};
use crate::output::text::{Text, labels_text, relative_time, table};
use crate::standard_stream::is_standard_stream;

type ClusterOrchestrator = Orchestrator<Client, SystemClock>;

/// The kind of the objects that tasks usually belong to.
const SERVICE: &str = "service";

/// The connection of one command.
struct Cluster<'a> {
    connection: &'a ConnectArgs,
    client: Client,
    orchestrator: ClusterOrchestrator,
}

impl<'a> Cluster<'a> {
    async fn connect(connection: &'a ConnectArgs) -> Result<Self, Failure> {
        let client = connect(connection).await?;
        let orchestrator = Orchestrator::new(client.clone(), SystemClock);
        Ok(Self { connection, client, orchestrator })
    }

    /// Connects to the gRPC service that changes objects.
    async fn state_service(&self) -> Result<StateServiceClient<TimedChannel>, Failure> {
        Ok(StateServiceClient::new(grpc_channel(self.connection, &self.client).await?))
    }

    /// Connects to the gRPC service that changes tasks and workers.
    async fn tasks_service(&self) -> Result<TaskServiceClient<TimedChannel>, Failure> {
        Ok(TaskServiceClient::new(grpc_channel(self.connection, &self.client).await?))
    }
}

pub async fn state(args: &StateArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        StateCommand::Ls { kind, label } => {
            list_objects(&cluster, kind, label.as_ref(), output).await
        }
        StateCommand::Show { kind, name } => {
            let object = find(&cluster.orchestrator, kind, name).await?;
            output.print(|| object_json(&object), || object_text(&object))
        }
        StateCommand::Create { kind, name, content, id } => {
            let id = id.clone().unwrap_or_else(|| format!("{:016x}", SystemClock.random()));
            create_object(&cluster, ObjectKey::new(kind, id), name, content, output).await
        }
        StateCommand::Update { kind, name, content, rename, version } => {
            let mut object = find(&cluster.orchestrator, kind, name).await?;
            object.version = version.unwrap_or(object.version);
            object.name = rename.clone().unwrap_or(object.name);
            update_content(&cluster, object, content, output).await
        }
        StateCommand::Rollback { kind, name, to } => {
            let current = find(&cluster.orchestrator, kind, name).await?;
            roll_back_object(&cluster, current, to.as_ref(), output).await
        }
        StateCommand::ResetFence { name } => {
            cluster.client.reset_fence(name).await?;
            output.print(
                || Summary::FenceReset { name, reset: true },
                || format!("any term can now acquire the fence {name}\n"),
            )
        }
        StateCommand::Rm { kind, name, version } => {
            let object = find(&cluster.orchestrator, kind, name).await?;
            remove_object(&cluster, &object, version.unwrap_or(object.version), output).await
        }
    }
}

async fn list_objects(
    cluster: &Cluster<'_>,
    kind: &str,
    label: Option<&(String, String)>,
    output: &mut Output,
) -> Result<(), Failure> {
    let by = match label.cloned() {
        Some((name, value)) => ObjectBy::Label(name, value),
        None => ObjectBy::All,
    };
    let objects = cluster.orchestrator.objects(kind, by, Page::all()).await?.items;

    if objects.is_empty() && label.is_none() {
        output.advise(&format!(
            "# no object has the kind {kind:?}; `raft-kv status --verbose` lists the kinds"
        ));
    }
    output
        .print(|| json::list("objects", objects.iter().map(object_json)), || objects_text(&objects))
}

async fn create_object(
    cluster: &Cluster<'_>,
    key: ObjectKey,
    name: &str,
    content: &ContentArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let spec = spec_of(content)?.unwrap_or_default();
    let mut object = Object::new(key, name, spec);
    object.labels.clone_from(&content.label);

    let request =
        CreateObjectRequest { object: Some(messages::object(object)), ..Default::default() };
    let response =
        cluster.state_service().await?.create_object(request).await.map_err(service_error)?;
    print_object(response.into_inner().object, "created", output)
}

/// Writes `object` with the parts of `content` that were given.
async fn update_content(
    cluster: &Cluster<'_>,
    mut object: Object,
    content: &ContentArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    object.spec = spec_of(content)?.unwrap_or(object.spec);
    if !content.label.is_empty() {
        object.labels.clone_from(&content.label);
    }

    let updated = update_object(cluster.connection, &cluster.client, object).await?;
    print_object(updated, "updated", output)
}

/// Restores an object as it was at the moment `to`, or else just before its last change.
async fn roll_back_object(
    cluster: &Cluster<'_>,
    current: Object,
    to: Option<&Moment>,
    output: &mut Output,
) -> Result<(), Failure> {
    let key = KeyRange::key(current.key.stored_key());
    let revision = given_revision(&cluster.client, to, key).await?.unwrap_or(current.version - 1);
    let earlier = rolled_back(&cluster.orchestrator, current, revision).await?;

    let updated = update_object(cluster.connection, &cluster.client, earlier).await?;
    print_object(updated, "rolled back", output)
}

async fn remove_object(
    cluster: &Cluster<'_>,
    object: &Object,
    version: Revision,
    output: &mut Output,
) -> Result<(), Failure> {
    let key = Some(messages::reference(object.key.clone()));
    let request = DeleteObjectRequest { key, version, ..Default::default() };
    cluster.state_service().await?.delete_object(request).await.map_err(service_error)?;

    output.print(
        || Summary::ObjectRemoved { kind: &object.key.kind, id: &object.key.id, removed: true },
        || format!("{} {} removed\n", object.key.kind, object.name),
    )
}

/// Only the member's services can write an object.
pub async fn update_object(
    connect: &ConnectArgs,
    client: &Client,
    object: Object,
) -> Result<Option<raft_kv_grpc::raftkv::StateObject>, Failure> {
    let request =
        UpdateObjectRequest { object: Some(messages::object(object)), ..Default::default() };
    let mut services = StateServiceClient::new(grpc_channel(connect, client).await?);
    Ok(services.update_object(request).await.map_err(service_error)?.into_inner().object)
}

/// An object with the spec, labels and references that it had at `revision`.
pub async fn rolled_back(
    orchestrator: &ClusterOrchestrator,
    current: Object,
    revision: Revision,
) -> Result<Object, Failure> {
    let what = format!("{} {}", current.key.kind, current.name);
    // The store takes revision 0 as the newest one.
    let earlier = orchestrator.object_at(&current.key, revision).await?.filter(|_| revision > 0);
    let Some(Object { spec, labels, refs, .. }) = earlier else {
        return Err(Failure::not_found(format!("{what} did not exist at revision {revision}")));
    };
    // An update without content keeps the current secret.
    if current.key.is_secret() && spec.is_empty() {
        return Err(Failure::not_found(format!(
            "the content of {what} at revision {revision} can't be read; set it with `raft-kv \
             state update`"
        )));
    }
    if current.key.is_secret() && orchestrator.has_newer_key(&current.key, revision).await? {
        let why = "is from before a key compromise or a restore; if it is safe, set it with \
                   `raft-kv state update`";
        return Err(Failure::new(
            Kind::Rejected,
            format!("the content of {what} at revision {revision} {why}"),
        ));
    }
    Ok(Object { spec, labels, refs, ..current })
}

/// Converts the error of a service to the message and exit code that other commands use for it.
fn service_error(status: tonic::Status) -> Failure {
    use tonic::Code;
    if let Some(error) = messages::to_error(&status) {
        return error.into();
    }
    // The connection or a limit of the listener has ended the call.
    let mut causes = std::iter::successors(status.source(), |cause| (*cause).source());
    let (kind, word) = match status.code() {
        _ if causes.any(|cause| cause.is::<tonic::ConnectError>()) => (Kind::NotDone, "not done"),
        Code::ResourceExhausted if status.source().is_none() => (Kind::NotDone, "not done"),
        Code::Unavailable
        | Code::ResourceExhausted
        | Code::Unknown
        | Code::DeadlineExceeded
        | Code::Cancelled
        | Code::Internal => (Kind::Unknown, "outcome unknown"),
        _ => (Kind::Rejected, "rejected"),
    };
    Failure::new(kind, format!("{word}: {}", status.message()))
}

async fn find(
    orchestrator: &ClusterOrchestrator,
    kind: &str,
    name: &str,
) -> Result<Object, Failure> {
    let found = match orchestrator.object_named(kind, name).await? {
        None => {
            orchestrator.object(&ObjectKey { kind: kind.to_owned(), id: name.to_owned() }).await?
        }
        found => found,
    };
    let what =
        || format!("no {kind} has the name or ID {name:?}; `raft-kv state ls {kind}` lists them");
    found.ok_or_else(|| Failure::not_found(what()))
}

fn spec_of(content: &ContentArgs) -> Result<Option<Bytes>, Failure> {
    let Some(path) = &content.spec else { return Ok(None) };
    let mut bytes = Vec::new();
    let most = MAX_REQUEST_BYTES as u64 + 1;
    let read = match is_standard_stream(path) {
        true => std::io::stdin().take(most).read_to_end(&mut bytes),
        false => std::fs::File::open(path).and_then(|file| file.take(most).read_to_end(&mut bytes)),
    };
    read.map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
    Ok(Some(bytes.into()))
}

fn print_object(
    object: Option<raft_kv_grpc::raftkv::StateObject>,
    what: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let object = messages::to_object(object)?;
    output.print(
        || object_json(&object),
        || format!("{} {} {what}, version {}\n", object.key.kind, object.name, object.version),
    )
}

fn labels_json(labels: &[(String, String)]) -> BTreeMap<&str, &str> {
    labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect()
}

#[derive(Serialize)]
struct ObjectJson<'a> {
    #[serde(flatten)]
    key: &'a ObjectKey,
    name: &'a str,
    version: Revision,
    labels: BTreeMap<&'a str, &'a str>,
    refs: &'a [ObjectKey],
    #[serde(flatten)]
    spec: BytesField,
    #[serde(flatten)]
    status: BytesField,
    created: i64,
    updated: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable: Option<Unreadable>,
}

/// Commands never show the content of a secret.
fn shown_spec(object: &Object) -> &[u8] {
    if object.key.is_secret() { &[] } else { &object.spec }
}

fn object_json(object: &Object) -> ObjectJson<'_> {
    let Object { ref key, ref name, version, ref labels, ref refs, .. } = *object;
    let spec = json::bytes("spec", shown_spec(object));
    let status = json::bytes("status", &object.status);
    let created = to_millis(object.created);
    let updated = to_millis(object.updated);
    ObjectJson {
        key,
        name,
        version,
        labels: labels_json(labels),
        refs,
        spec,
        status,
        created,
        updated,
        unreadable: object.unreadable,
    }
}

fn objects_text(objects: &[Object]) -> Text {
    let row = |it: &Object| {
        [it.name.clone(), it.key.id.clone(), it.version.to_string(), labels_text(it.labels.clone())]
    };
    table(["NAME", "ID", "VERSION", "LABELS"], objects.iter().map(row))
}

fn object_text(object: &Object) -> String {
    let Object { key: ObjectKey { kind, id }, name, version, .. } = object;
    let labels = labels_text(object.labels.clone());
    let status = escape(&object.status);
    let spec = escape(shown_spec(object));
    let spec = match object.unreadable {
        Some(Unreadable::Lost) => "(lost in a restore; set it with `raft-kv state update`)".into(),
        _ if object.key.is_secret() => "(hidden)".into(),
        _ => spec,
    };
    format!(
        "{kind} {name} ({id}), version {version}\nlabels  {labels}\nstatus  {status}\nspec    {spec}\n"
    )
}

pub async fn task(args: &TaskArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        TaskCommand::Ls { filter } => list_tasks(&cluster.orchestrator, filter, output).await,
        TaskCommand::Show { id } => show_task(&cluster.orchestrator, id, output).await,
        TaskCommand::Desired { id, state } => set_desired(&cluster, id, *state, output).await,
        TaskCommand::Assign { id, worker } => assign_task(&cluster, id, worker, output).await,
        TaskCommand::Rm { id } => remove_task(&cluster, id, output).await,
    }
}

async fn list_tasks(
    orchestrator: &ClusterOrchestrator,
    filter: &TaskFilterArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let by = task_filter(orchestrator, filter).await?;
    let tasks = orchestrator.tasks(by, Page::all()).await?.items;

    let names = Names::read(orchestrator).await?;
    output.print(|| json::list("tasks", tasks.iter().map(task_json)), || tasks_text(&tasks, &names))
}

async fn show_task(
    orchestrator: &ClusterOrchestrator,
    id: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let Some(task) = orchestrator.task(id).await? else {
        let why = format!("no task has the ID {id:?}; `raft-kv task ls` lists them");
        return Err(Failure::not_found(why));
    };

    let names = Names::read(orchestrator).await?;
    output.print(|| task_json(&task), || tasks_text(std::slice::from_ref(&task), &names))
}

async fn set_desired(
    cluster: &Cluster<'_>,
    id: &str,
    state: TaskState,
    output: &mut Output,
) -> Result<(), Failure> {
    let desired = messages::state(state);
    let request = SetDesiredRequest { id: id.to_owned(), desired, ..Default::default() };
    let response =
        cluster.tasks_service().await?.set_desired(request).await.map_err(service_error)?;

    let task = messages::to_task(response.into_inner().task)?;
    output.print(
        || task_json(&task),
        || format!("desired state of task {id} set to {}\n", state.as_str()),
    )
}

async fn assign_task(
    cluster: &Cluster<'_>,
    id: &str,
    worker: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let node = find_worker(&cluster.orchestrator, worker).await?.id;
    let request =
        AssignTaskRequest { id: id.to_owned(), node: node.to_string(), ..Default::default() };
    let response =
        cluster.tasks_service().await?.assign_task(request).await.map_err(service_error)?;

    let task = messages::to_task(response.into_inner().task)?;
    output.print(|| task_json(&task), || format!("task {id} assigned to worker {worker}\n"))
}

async fn remove_task(cluster: &Cluster<'_>, id: &str, output: &mut Output) -> Result<(), Failure> {
    let request = DeleteTaskRequest { id: id.to_owned(), ..Default::default() };
    cluster.tasks_service().await?.delete_task(request).await.map_err(service_error)?;

    output.print(|| Summary::Removed { id, removed: true }, || format!("task {id} removed\n"))
}

async fn task_filter(
    orchestrator: &ClusterOrchestrator,
    filter: &TaskFilterArgs,
) -> Result<TaskBy, Failure> {
    Ok(match filter.clone() {
        TaskFilterArgs { worker: Some(worker), .. } => {
            TaskBy::Worker(find_worker(orchestrator, &worker).await?.id)
        }
        TaskFilterArgs { service: Some(service), .. } => {
            TaskBy::Service(service_id(orchestrator, service).await?)
        }
        TaskFilterArgs { desired: Some(desired), .. } => TaskBy::Desired(desired),
        TaskFilterArgs { label: Some((name, value)), .. } => TaskBy::Label(name, value),
        _ => TaskBy::All,
    })
}

/// The ID of a service. Tasks can also name one that was deleted, or an object of another kind.
async fn service_id(orchestrator: &ClusterOrchestrator, given: String) -> Result<String, Failure> {
    let tasks = orchestrator.tasks(TaskBy::Service(given.clone()), Page::first(1)).await?;
    if !tasks.items.is_empty() {
        return Ok(given);
    }
    Ok(find(orchestrator, SERVICE, &given).await?.key.id)
}

/// The names of services and workers, which tasks and alerts know only by ID.
#[derive(Default)]
struct Names {
    services: BTreeMap<String, String>,
    workers: BTreeMap<NodeId, String>,
}

impl Names {
    async fn read(orchestrator: &ClusterOrchestrator) -> Result<Self, Error> {
        let services = orchestrator.objects(SERVICE, ObjectBy::All, Page::all());
        match tokio::try_join!(services, orchestrator.workers(Page::all())) {
            Ok((services, workers)) => Ok(Self {
                services: services
                    .items
                    .into_iter()
                    .map(|service| (service.key.id, service.name))
                    .collect(),
                workers: workers.items.into_iter().map(|worker| (worker.id, worker.name)).collect(),
            }),
            // A user who can read only tasks sees IDs.
            Err(Error::Rejected(raft_kv::Rejection::Auth(_))) => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    fn service<'a>(&'a self, id: &'a str) -> &'a str {
        self.services.get(id).map_or(id, String::as_str)
    }

    fn worker(&self, id: NodeId) -> String {
        self.workers
            .get(&id)
            .filter(|name| !name.is_empty())
            .cloned()
            .unwrap_or_else(|| id.to_string())
    }

    /// The subject of one of `alerts` that has the name `given`; otherwise `given` itself.
    fn id_of(&self, given: &str, alerts: &[Alert]) -> Result<String, Failure> {
        let services = self.services.iter().map(|(id, name)| (id.clone(), name));
        let all = services.chain(self.workers.iter().map(|(id, name)| (id.to_string(), name)));
        let has_alert = |id: &String| alerts.iter().any(|alert| alert.subject == *id);
        let named = all.filter(|(_, name)| *name == given).map(|(id, _)| id);
        let mut ids: Vec<String> = named.filter(has_alert).collect();

        if ids.len() > 1 {
            let ids = ids.join(", ");
            return Err(Failure::usage(format!(
                "{given:?} is ambiguous; use one of the IDs {ids}"
            )));
        }
        Ok(ids.pop().unwrap_or_else(|| given.to_owned()))
    }
}

#[derive(Serialize)]
struct TaskJson<'a> {
    id: &'a str,
    service: &'a str,
    slot: u64,
    node: Option<NodeId>,
    desired: &'a str,
    state: &'a str,
    message: &'a str,
    error: &'a str,
    exit_code: Option<u32>,
    version: Revision,
    labels: BTreeMap<&'a str, &'a str>,
    #[serde(flatten)]
    spec: BytesField,
    created: i64,
    updated: i64,
}

fn task_json(task: &Task) -> TaskJson<'_> {
    TaskJson {
        id: &task.id,
        service: &task.service,
        slot: task.slot,
        node: task.node,
        desired: task.desired.as_str(),
        state: task.status.state.as_str(),
        message: &task.status.message,
        error: &task.status.error,
        exit_code: task.status.exit_code,
        version: task.version,
        labels: labels_json(&task.labels),
        spec: json::bytes("spec", &task.spec),
        created: to_millis(task.created),
        updated: to_millis(task.updated),
    }
}

fn tasks_text(tasks: &[Task], names: &Names) -> Text {
    let row = |task: &Task| {
        [
            task.id.clone(),
            names.service(&task.service).to_owned(),
            task.slot.to_string(),
            task.node.map_or("-".into(), |node| names.worker(node)),
            task.desired.as_str().to_owned(),
            task.status.state.as_str().to_owned()
                + if task.is_claimed() { " (claimed)" } else { "" },
            task.status.error.clone(),
        ]
    };
    table(["ID", "SERVICE", "SLOT", "WORKER", "DESIRED", "STATUS", "ERROR"], tasks.iter().map(row))
}

pub async fn worker(args: &WorkerArgs, output: &mut Output) -> Result<(), Failure> {
    let cluster = Cluster::connect(&args.connect).await?;

    match &args.command {
        WorkerCommand::Ls => {
            let nodes = cluster.orchestrator.workers(Page::all()).await?.items;
            output
                .print(|| json::list("workers", nodes.iter().map(node_json)), || nodes_text(&nodes))
        }
        WorkerCommand::Show { worker } => {
            let record = find_worker(&cluster.orchestrator, worker).await?;
            output.print(|| node_json(&record), || nodes_text(std::slice::from_ref(&record)))
        }
        WorkerCommand::Set { worker, availability, label } => {
            let availability = availability.map(Availability::from);
            update_worker(&cluster, worker, availability, label, output).await
        }
        WorkerCommand::Down { workers, all_unreachable } => {
            let workers = match all_unreachable {
                true => unreachable_workers(&cluster.orchestrator).await?,
                false => silent_workers(&cluster.orchestrator, workers).await?,
            };
            declare_down(&cluster, workers, output).await
        }
        WorkerCommand::Rm { worker } => remove_worker(&cluster, worker, output).await,
    }
}

/// Changes the availability and the labels of a worker, as far as they were given.
async fn update_worker(
    cluster: &Cluster<'_>,
    worker: &str,
    availability: Option<Availability>,
    labels: &[(String, String)],
    output: &mut Output,
) -> Result<(), Failure> {
    let mut record = find_worker(&cluster.orchestrator, worker).await?;
    record.availability = availability.unwrap_or(record.availability);
    if !labels.is_empty() {
        record.labels = labels.to_vec();
    }

    let request =
        UpdateNodeRequest { node: Some(messages::node(record.clone())), ..Default::default() };
    cluster.tasks_service().await?.update_node(request).await.map_err(service_error)?;
    output.print(|| node_json(&record), || format!("worker {worker} updated\n"))
}

async fn unreachable_workers(orchestrator: &ClusterOrchestrator) -> Result<Vec<Worker>, Failure> {
    let mut workers = orchestrator.workers(Page::all()).await?.items;
    workers.retain(|worker| worker.state == WorkerState::Unreachable);
    Ok(workers)
}

/// The workers with these names or IDs. Fails if one is connected, before any of them is changed.
async fn silent_workers(
    orchestrator: &ClusterOrchestrator,
    given: &[String],
) -> Result<Vec<Worker>, Failure> {
    let mut workers = Vec::new();
    for name in given {
        let worker = find_worker(orchestrator, name).await?;
        if worker.state.is_connected() {
            return Err(Failure::rejected(format!(
                "worker {name} is connected; to move its tasks, run `raft-kv worker set {name} \
                 --availability drain`"
            )));
        }
        workers.push(worker);
    }
    Ok(workers)
}

/// Declares the workers down. It stops at one that has returned: the others may be about to.
async fn declare_down(
    cluster: &Cluster<'_>,
    mut workers: Vec<Worker>,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut service = cluster.tasks_service().await?;
    for worker in &mut workers {
        let request = SetNodeDownRequest { id: worker.id.to_string(), ..Default::default() };
        service.set_node_down(request).await.map_err(service_error)?;
        *worker = cluster.orchestrator.worker(worker.id).await?.unwrap_or_else(|| worker.clone());
    }

    let text = || match workers.is_empty() {
        true => "no worker is unreachable\n".to_owned().into(),
        false => nodes_text(&workers),
    };
    output.print(|| json::list("workers", workers.iter().map(node_json)), text)
}

async fn remove_worker(
    cluster: &Cluster<'_>,
    worker: &str,
    output: &mut Output,
) -> Result<(), Failure> {
    let id = &find_worker(&cluster.orchestrator, worker).await?.id.to_string();
    let request = DeleteNodeRequest { id: id.clone(), ..Default::default() };
    cluster.tasks_service().await?.delete_node(request).await.map_err(service_error)?;

    output.print(|| Summary::Removed { id, removed: true }, || format!("worker {worker} removed\n"))
}

/// The worker with this ID or name. Several workers can have enrolled with the same name.
async fn find_worker(orchestrator: &ClusterOrchestrator, given: &str) -> Result<Worker, Failure> {
    if let Ok(id) = messages::to_node(given)
        && let Some(worker) = orchestrator.worker(id).await?
    {
        return Ok(worker);
    }
    let mut named = orchestrator.workers(Page::all()).await?.items;
    named.retain(|worker| worker.name == given);
    if named.len() > 1 {
        let ids: Vec<_> = named.iter().map(|worker| worker.id.to_string()).collect();
        return Err(Failure::rejected(format!(
            "several workers have the name {given:?}; use one of the IDs {}",
            ids.join(", ")
        )));
    }
    let none = || {
        Failure::not_found(format!(
            "no worker has the name or ID {given:?}; `raft-kv worker ls` lists them"
        ))
    };
    named.pop().ok_or_else(none)
}

#[derive(Serialize)]
struct WorkerJson<'a> {
    id: NodeId,
    name: &'a str,
    state: &'a str,
    since: i64,
    problem: &'a str,
    availability: &'a str,
    labels: BTreeMap<&'a str, &'a str>,
    #[serde(flatten)]
    description: BytesField,
    version: Revision,
}

fn node_json(node: &Worker) -> WorkerJson<'_> {
    let Worker { id, ref name, since, version, .. } = *node;
    let state = node.state.as_str();
    let availability = node.availability.as_str();
    let labels = labels_json(&node.labels);
    let description = json::bytes("description", &node.description);
    WorkerJson {
        id,
        name,
        state,
        since: to_millis(since),
        problem: &node.problem,
        availability,
        labels,
        description,
        version,
    }
}

fn nodes_text(nodes: &[Worker]) -> Text {
    let row = |node: &Worker| {
        [
            node.id.to_string(),
            node.name.clone(),
            node.state.as_str().to_owned(),
            node.availability.as_str().to_owned(),
            labels_text(node.labels.clone()),
            node.problem.clone(),
        ]
    };
    table(["ID", "NAME", "STATUS", "AVAILABILITY", "LABELS", "PROBLEM"], nodes.iter().map(row))
}

/// The stored alerts, and those that the leader keeps in memory.
pub async fn all_alerts(client: &Client) -> Result<Vec<Alert>, Error> {
    let mut alerts = Alerts::new(client.clone(), SystemClock).all().await?;
    alerts.extend(client.unstored_alerts().await?);
    Ok(alerts)
}

/// Replaces the IDs of services and workers by their names.
pub async fn name_subjects(client: &Client, alerts: &mut [Alert]) -> Result<(), Error> {
    if alerts.is_empty() {
        return Ok(());
    }
    let names = Names::read(&Orchestrator::new(client.clone(), SystemClock)).await?;
    for Alert { subject, .. } in alerts {
        *subject = match names.workers.keys().find(|id| id.to_string() == *subject) {
            Some(id) => names.worker(*id),
            None => names.service(subject).to_owned(),
        };
    }
    Ok(())
}

pub async fn alert(args: &AlertArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    match &args.command {
        AlertCommand::Ls { all } => {
            let mut alerts = all_alerts(&client).await?;
            alerts.retain(|alert| *all || alert.ended.is_none());
            if !output.json() {
                name_subjects(&client, &mut alerts).await?;
            }
            output.print(
                || json::list("alerts", alerts.iter().map(alert_json)),
                || alerts_text(&alerts, SystemClock.now()),
            )
        }
        AlertCommand::End { cause, subject } => {
            let word = AlertKind::as_str(*cause);
            let known = Alerts::new(client.clone(), SystemClock).all().await?;
            let subject = &Names::read(&Orchestrator::new(client.clone(), SystemClock))
                .await?
                .id_of(subject, &known)?;
            if !known.iter().any(|alert| alert.kind == *cause && alert.subject == *subject) {
                let why = format!(
                    "no alert {word} is stored for {subject:?}; `raft-kv alert ls` lists all \
                     alerts. Member and certificate alerts clear automatically when their cause \
                     is resolved"
                );
                return Err(Failure::not_found(why));
            }
            let channel = grpc_channel(&args.connect, &client).await?;
            let request = EndAlertRequest {
                cause: messages::cause(*cause).into(),
                subject: subject.clone(),
                ..Default::default()
            };
            AlertServiceClient::new(channel).end_alert(request).await.map_err(service_error)?;
            output.print(
                || Summary::AlertEnded { cause: word, subject, ended: true },
                || format!("alert {word} of {subject} ended\n"),
            )
        }
    }
}

#[derive(Serialize)]
struct AlertJson<'a> {
    cause: &'a str,
    subject: &'a str,
    text: &'a str,
    first: i64,
    last: i64,
    count: u64,
    ended: Option<i64>,
}

fn alert_json(alert: &Alert) -> AlertJson<'_> {
    let Alert { kind, ref subject, ref text, count, .. } = *alert;
    let first = to_millis(alert.first);
    let last = to_millis(alert.last);
    let ended = alert.ended.map(to_millis);
    AlertJson { cause: kind.as_str(), subject, text, first, last, count, ended }
}

fn alerts_text(alerts: &[Alert], now: SystemTime) -> Text {
    let row = |alert: &Alert| {
        [
            alert.kind.as_str().to_owned(),
            alert.subject.clone(),
            alert.ended.map_or("active".to_owned(), |ended| {
                format!("ended {}", relative_time(ended, now))
            }),
            relative_time(alert.first, now),
            alert.count.to_string(),
            alert.text.clone(),
        ]
    };
    table(["CAUSE", "SUBJECT", "STATUS", "SINCE", "COUNT", "TEXT"], alerts.iter().map(row))
}

#[cfg(test)]
mod tests {
    use raft_kv::quota::AlarmKind;
    use raft_kv::{NotDone, Rejection, Unknown};
    use raft_kv_server::orchestrator::status;

    use super::*;

    #[test]
    fn a_broken_connection_leaves_the_outcome_unknown() {
        let refused = tonic::Status::from_error(Box::new(tonic::ConnectError("refused".into())));
        assert_eq!(service_error(refused).kind, Kind::NotDone);
        assert_eq!(service_error(tonic::Status::unavailable("http2 error")).kind, Kind::Unknown);
    }

    #[test]
    fn service_errors_have_the_exit_codes_of_other_requests() {
        for error in [
            Error::NotDone(NotDone::NoLeader),
            Error::NotDone(NotDone::Busy),
            Error::NotDone(NotDone::limit_reached("requests")),
            Error::Unknown(Unknown::Deadline),
            Error::Unknown(Unknown::LeaderChanged),
            Error::Unknown(Unknown::ShuttingDown),
            Rejection::AlarmActive { kind: AlarmKind::NoSpace }.into(),
            Rejection::ObjectNotFound { what: "task".into() }.into(),
        ] {
            let expect = Failure::from(error.clone());
            assert_eq!(service_error(status(error.clone())), expect, "{error}");
        }
    }
}
