//! `state`, `task`, `worker` and `alert`: the data of an orchestrator. Reads use the caller's own
//! permissions. Changes go through the gRPC services of a member, which enforce the rules.

use std::io::Read as _;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv::limits::MAX_REQUEST_BYTES;
use raft_kv::orchestration::{
    Alert, AlertKind, Alerts, Availability, Clock as _, NodeRecord, NodeState, Object, ObjectBy, ObjectKey,
    Orchestrator, Page, SystemClock, Task, TaskBy,
};
use raft_kv::{Client, Error};
use raft_kv_grpc::raftkv::alerts_client::AlertsClient;
use raft_kv_grpc::raftkv::state_client::StateClient;
use raft_kv_grpc::raftkv::tasks_client::TasksClient;
use raft_kv_grpc::raftkv::{
    AssignTaskRequest, CreateObjectRequest, DeleteNodeRequest, DeleteObjectRequest, DeleteTaskRequest,
    EndAlertRequest, SetDesiredRequest, UpdateNodeRequest, UpdateObjectRequest,
};
use raft_kv_server::orchestrator::messages;
use serde_json::{Map, Value, json};
use tonic::transport::Channel;

use crate::args::{
    AlertArgs, AlertCommand, ConnectArgs, ContentArgs, StateArgs, StateCommand, TaskArgs, TaskCommand,
    TaskFilterArgs, WorkerArgs, WorkerCommand,
};
use crate::connect::{connect, connect_members, grpc_channel};
use crate::failure::{Failure, Kind};
use crate::output::text::{Text, relative_time, table};
use crate::output::{Output, put_bytes};

type ClusterOrchestrator = Orchestrator<Client, SystemClock>;

/// Timeout of the requests to the leader about the alerts in its memory.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1500);

pub async fn state(args: &StateArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let orchestrator = Orchestrator::new(client.clone(), SystemClock);
    let services = async || Ok::<_, Failure>(StateClient::new(grpc_channel(&args.connect, &client).await?));
    match &args.command {
        StateCommand::Ls { kind, label } => {
            let by = match label.clone() {
                Some((name, value)) => ObjectBy::Label(name, value),
                None => ObjectBy::All,
            };
            let objects = orchestrator.objects(kind, by, Page::all()).await?.items;
            output.print(
                || json!({ "objects": objects.iter().map(object_json).collect::<Value>() }),
                || objects_text(&objects),
            )
        }
        StateCommand::Get { kind, name } => {
            let object = find(&orchestrator, kind, name).await?;
            output.print(|| object_json(&object), || object_text(&object))
        }
        StateCommand::Create { kind, name, content, id } => {
            let id = id.clone().unwrap_or_else(|| format!("{:016x}", SystemClock.random()));
            let spec = spec_of(content)?.unwrap_or_default();
            let mut object = Object::new(ObjectKey::new(kind, id), name, spec);
            object.labels.clone_from(&content.label);
            let request = CreateObjectRequest { object: Some(messages::object(object)), fence: 0 };
            let made = services().await?.create(request).await.map_err(service_error)?.into_inner();
            print_object(made.object, "created", output)
        }
        StateCommand::Update { kind, name, content, rename, version } => {
            let mut object = find(&orchestrator, kind, name).await?;
            object.version = version.unwrap_or(object.version);
            object.name = rename.clone().unwrap_or(object.name);
            object.spec = spec_of(content)?.unwrap_or(object.spec);
            if !content.label.is_empty() {
                object.labels.clone_from(&content.label);
            }
            let request = UpdateObjectRequest { object: Some(messages::object(object)), fence: 0 };
            let made = services().await?.update(request).await.map_err(service_error)?.into_inner();
            print_object(made.object, "updated", output)
        }
        StateCommand::Rm { kind, name, version } => {
            let object = find(&orchestrator, kind, name).await?;
            let version = version.unwrap_or(object.version);
            let key = Some(messages::reference(object.key.clone()));
            let request = DeleteObjectRequest { key, version, fence: 0 };
            services().await?.delete(request).await.map_err(service_error)?;
            output.print(
                || json!({ "kind": object.key.kind, "id": object.key.id, "removed": true }),
                || format!("{} {} removed\n", object.key.kind, object.name),
            )
        }
    }
}

/// Converts the error of a service to the message and exit code that other commands use for it.
fn service_error(status: tonic::Status) -> Failure {
    use tonic::Code;
    let has = |part: &str| status.message().contains(part);
    let kind = match status.code() {
        Code::NotFound => Kind::NotFound,
        // These texts of etcd leave open whether the request was carried out.
        Code::Unavailable if has("etcdserver: request timed out") || has("server stopped") => Kind::Unknown,
        Code::Unavailable => Kind::NotDone,
        Code::ResourceExhausted if has("too many requests") || has("try again later") => Kind::NotDone,
        Code::Unknown | Code::DeadlineExceeded | Code::Cancelled | Code::Internal => Kind::Unknown,
        _ => Kind::Rejected,
    };
    let word = if kind == Kind::Rejected { "rejected: " } else { "" };
    Failure::new(kind, format!("{word}{}", status.message()))
}

async fn find(orchestrator: &ClusterOrchestrator, kind: &str, name: &str) -> Result<Object, Failure> {
    let found = match orchestrator.object_named(kind, name).await? {
        None => orchestrator.object(&ObjectKey { kind: kind.to_owned(), id: name.to_owned() }).await?,
        found => found,
    };
    let what = || format!("no {kind} has the name or ID {name:?}; `raft-kv state ls {kind}` lists them");
    found.ok_or_else(|| Failure::new(Kind::NotFound, what()))
}

fn spec_of(content: &ContentArgs) -> Result<Option<Bytes>, Failure> {
    let Some(path) = &content.spec else { return Ok(None) };
    let mut bytes = Vec::new();
    let most = MAX_REQUEST_BYTES as u64 + 1;
    let read = match path == Path::new("-") {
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

fn labels_json(labels: &[(String, String)]) -> Value {
    labels
        .iter()
        .map(|(name, value)| (name.clone(), Value::from(value.clone())))
        .collect::<Map<_, _>>()
        .into()
}

fn labels_text(labels: &[(String, String)]) -> String {
    labels.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(",")
}

fn object_json(object: &Object) -> Value {
    let mut value = Map::new();
    value.insert("kind".into(), object.key.kind.clone().into());
    value.insert("id".into(), object.key.id.clone().into());
    value.insert("name".into(), object.name.clone().into());
    value.insert("version".into(), object.version.into());
    value.insert("labels".into(), labels_json(&object.labels));
    let refs = object.refs.iter().map(|to| json!({ "kind": to.kind, "id": to.id }));
    value.insert("refs".into(), refs.collect());
    put_bytes(&mut value, "spec", &object.spec);
    put_bytes(&mut value, "status", &object.status);
    value.insert("created".into(), messages::time(object.created).into());
    value.insert("updated".into(), messages::time(object.updated).into());
    value.into()
}

fn objects_text(objects: &[Object]) -> Text {
    let row =
        |it: &Object| [it.name.clone(), it.key.id.clone(), it.version.to_string(), labels_text(&it.labels)];
    table(["NAME", "ID", "VERSION", "LABELS"], objects.iter().map(row))
}

fn object_text(object: &Object) -> String {
    let text = |bytes: &Bytes| crate::bytes_arg::escape(bytes);
    format!(
        "{} {} ({}), version {}\nlabels  {}\nstatus  {}\nspec    {}\n",
        object.key.kind,
        object.name,
        object.key.id,
        object.version,
        labels_text(&object.labels),
        text(&object.status),
        text(&object.spec)
    )
}

pub async fn task(args: &TaskArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let orchestrator = Orchestrator::new(client.clone(), SystemClock);
    let services = async || Ok::<_, Failure>(TasksClient::new(grpc_channel(&args.connect, &client).await?));
    match &args.command {
        TaskCommand::Ls { filter } => {
            let tasks = orchestrator.tasks(task_filter(filter), Page::all()).await?.items;
            output.print(
                || json!({ "tasks": tasks.iter().map(task_json).collect::<Value>() }),
                || tasks_text(&tasks),
            )
        }
        TaskCommand::Get { id } => {
            let found = orchestrator.task(id).await?;
            let task = found.ok_or_else(|| {
                let why = format!("no task has the ID {id:?}; `raft-kv task ls` lists them");
                Failure::new(Kind::NotFound, why)
            })?;
            output.print(|| task_json(&task), || tasks_text(std::slice::from_ref(&task)))
        }
        TaskCommand::Desired { id, state } => {
            let request = SetDesiredRequest { id: id.clone(), desired: state.number(), fence: 0 };
            let task = services().await?.set_desired(request).await.map_err(service_error)?.into_inner().task;
            let task = messages::to_task(task)?;
            output.print(
                || task_json(&task),
                || format!("desired state of task {id} set to {}\n", state.as_str()),
            )
        }
        TaskCommand::Assign { id, node } => {
            let request = AssignTaskRequest { id: id.clone(), node: node.to_string(), fence: 0 };
            let task = services().await?.assign(request).await.map_err(service_error)?.into_inner().task;
            let task = messages::to_task(task)?;
            output.print(|| task_json(&task), || format!("task {id} assigned to node {node}\n"))
        }
        TaskCommand::Rm { id } => {
            let request = DeleteTaskRequest { id: id.clone(), fence: 0 };
            services().await?.delete(request).await.map_err(service_error)?;
            output.print(|| json!({ "id": id, "removed": true }), || format!("task {id} removed\n"))
        }
    }
}

fn task_filter(filter: &TaskFilterArgs) -> TaskBy {
    match filter.clone() {
        TaskFilterArgs { node: Some(node), .. } => TaskBy::Node(node),
        TaskFilterArgs { service: Some(service), .. } => TaskBy::Service(service),
        TaskFilterArgs { desired: Some(desired), .. } => TaskBy::Desired(desired),
        TaskFilterArgs { label: Some((name, value)), .. } => TaskBy::Label(name, value),
        _ => TaskBy::All,
    }
}

fn task_json(task: &Task) -> Value {
    let mut value = Map::new();
    value.insert("id".into(), task.id.clone().into());
    value.insert("service".into(), task.service.clone().into());
    value.insert("slot".into(), task.slot.into());
    value.insert("node".into(), task.node.map_or(Value::Null, |node| node.to_string().into()));
    value.insert("desired".into(), task.desired.as_str().into());
    value.insert("state".into(), task.status.state.as_str().into());
    value.insert("message".into(), task.status.message.clone().into());
    value.insert("error".into(), task.status.error.clone().into());
    value.insert("exit_code".into(), task.status.exit_code.into());
    value.insert("version".into(), task.version.into());
    value.insert("labels".into(), labels_json(&task.labels));
    put_bytes(&mut value, "spec", &task.spec);
    value.insert("created".into(), messages::time(task.created).into());
    value.insert("updated".into(), messages::time(task.updated).into());
    value.into()
}

fn tasks_text(tasks: &[Task]) -> Text {
    let row = |task: &Task| {
        [
            task.id.clone(),
            task.service.clone(),
            task.slot.to_string(),
            task.node.map_or("-".into(), |node| node.to_string()),
            task.desired.as_str().to_owned(),
            task.status.state.as_str().to_owned(),
            task.status.error.clone(),
        ]
    };
    table(["ID", "SERVICE", "SLOT", "NODE", "DESIRED", "STATUS", "ERROR"], tasks.iter().map(row))
}

pub async fn worker(args: &WorkerArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let orchestrator = Orchestrator::new(client.clone(), SystemClock);
    let services = async || Ok::<_, Failure>(TasksClient::new(grpc_channel(&args.connect, &client).await?));
    match &args.command {
        WorkerCommand::Ls => {
            let nodes = orchestrator.nodes(Page::all()).await?.items;
            output.print(
                || json!({ "workers": nodes.iter().map(node_json).collect::<Value>() }),
                || nodes_text(&nodes),
            )
        }
        WorkerCommand::Get { node } => {
            let record = find_worker(&orchestrator, *node).await?;
            output.print(|| node_json(&record), || nodes_text(std::slice::from_ref(&record)))
        }
        WorkerCommand::Set { node, availability, label } => {
            let mut record = find_worker(&orchestrator, *node).await?;
            record.availability = availability.map_or(record.availability, Availability::from);
            if !label.is_empty() {
                record.labels.clone_from(label);
            }
            let request = UpdateNodeRequest { node: Some(messages::node(record.clone())), fence: 0 };
            services().await?.update_node(request).await.map_err(service_error)?;
            output.print(|| node_json(&record), || format!("worker {node} updated\n"))
        }
        WorkerCommand::Rm { node } => {
            let request = DeleteNodeRequest { id: node.to_string(), fence: 0 };
            services().await?.delete_node(request).await.map_err(service_error)?;
            let id = node.to_string();
            output.print(|| json!({ "id": id, "removed": true }), || format!("worker {id} removed\n"))
        }
    }
}

async fn find_worker(orchestrator: &ClusterOrchestrator, id: raft_kv::NodeId) -> Result<NodeRecord, Failure> {
    orchestrator.node(id).await?.ok_or_else(|| {
        Failure::new(Kind::NotFound, format!("no worker has the ID {id}; `raft-kv worker ls` lists them"))
    })
}

pub fn availability_word(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

pub fn presence_word(state: NodeState) -> &'static str {
    match state {
        NodeState::Unknown => "unknown",
        NodeState::Ready => "ready",
        NodeState::Down => "down",
    }
}

fn node_json(node: &NodeRecord) -> Value {
    let mut value = Map::new();
    value.insert("id".into(), node.id.to_string().into());
    value.insert("name".into(), node.name.clone().into());
    value.insert("state".into(), presence_word(node.state).into());
    value.insert("since".into(), messages::time(node.since).into());
    value.insert("availability".into(), availability_word(node.availability).into());
    value.insert("labels".into(), labels_json(&node.labels));
    put_bytes(&mut value, "description", &node.description);
    value.insert("version".into(), node.version.into());
    value.into()
}

fn nodes_text(nodes: &[NodeRecord]) -> Text {
    let row = |node: &NodeRecord| {
        [
            node.id.to_string(),
            node.name.clone(),
            presence_word(node.state).to_owned(),
            availability_word(node.availability).to_owned(),
            labels_text(&node.labels),
        ]
    };
    table(["ID", "NAME", "STATUS", "AVAILABILITY", "LABELS"], nodes.iter().map(row))
}

/// The stored alerts, and those that the leader keeps in memory because the cluster has no workers.
pub async fn all_alerts(args: &ConnectArgs, client: &Client) -> Result<Vec<Alert>, Error> {
    let mut alerts = Alerts::new(client.clone(), SystemClock).all().await?;
    let unstored = async {
        let leader = client.info().await.ok()?.1.leader?;
        let members = client.members().await.ok()?.1;
        let leader = members.iter().filter(|member| member.record.id == leader);
        let (_, leader) = connect_members(args, leader).await.ok()?.pop()?;
        leader.unstored_alerts().await.ok()
    };
    // The leader may be unreachable from this machine.
    alerts.extend(tokio::time::timeout(LEADER_TIMEOUT, unstored).await.ok().flatten().unwrap_or_default());
    Ok(alerts)
}

pub async fn alert(args: &AlertArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    match &args.command {
        AlertCommand::Ls { all } => {
            let mut alerts = all_alerts(&args.connect, &client).await?;
            alerts.retain(|alert| *all || alert.ended.is_none());
            output.print(
                || json!({ "alerts": alerts.iter().map(alert_json).collect::<Value>() }),
                || alerts_text(&alerts, SystemClock.now()),
            )
        }
        AlertCommand::End { cause, subject } => {
            let word = AlertKind::as_str(*cause);
            let known = Alerts::new(client.clone(), SystemClock).all().await?;
            if !known.iter().any(|alert| alert.kind == *cause && alert.subject == *subject) {
                let why = format!(
                    "no alert {word} is stored for {subject:?}; `raft-kv alert ls` lists all alerts, and those \
                     about members and certificates end with their cause"
                );
                return Err(Failure::new(Kind::NotFound, why));
            }
            let channel: Channel = grpc_channel(&args.connect, &client).await?;
            let request =
                EndAlertRequest { cause: messages::cause(*cause).into(), subject: subject.clone(), fence: 0 };
            AlertsClient::new(channel).end(request).await.map_err(service_error)?;
            output.print(
                || json!({ "cause": word, "subject": subject, "ended": true }),
                || format!("alert {word} of {subject} ended\n"),
            )
        }
    }
}

fn alert_json(alert: &Alert) -> Value {
    json!({
        "cause": alert.kind.as_str(),
        "subject": alert.subject,
        "text": alert.text,
        "first": messages::time(alert.first),
        "last": messages::time(alert.last),
        "count": alert.count,
        "ended": alert.ended.map(messages::time),
    })
}

fn alerts_text(alerts: &[Alert], now: SystemTime) -> Text {
    let row = |alert: &Alert| {
        [
            alert.kind.as_str().to_owned(),
            alert.subject.clone(),
            alert.ended.map_or("active".to_owned(), |ended| format!("ended {}", relative_time(ended, now))),
            relative_time(alert.first, now),
            alert.count.to_string(),
            alert.text.clone(),
        ]
    };
    table(["CAUSE", "SUBJECT", "STATUS", "SINCE", "COUNT", "TEXT"], alerts.iter().map(row))
}

#[cfg(test)]
mod tests {
    use raft_kv::{AlarmKind, NotDone, Rejection, Unknown};
    use raft_kv_server::api::status::status;

    use super::*;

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
            let expect = Failure::from(error.clone()).kind;
            assert_eq!(service_error(status(error.clone())).kind, expect, "{error}");
        }
    }
}
