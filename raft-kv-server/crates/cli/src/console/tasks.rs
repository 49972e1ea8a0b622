//! The *Tasks and state* page, and the pages for a single service, task or worker.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use maud::{Markup, html};
use raft_kv::KeyRange;
use raft_kv::history::{Attribution, HistoryRequest};
use raft_kv::orchestration::{
    KnownController, Object, Orchestrator, Page, SystemClock, Task, TaskBy, Worker, WorkerState,
};
use raft_kv::serving::limits::ORCHESTRATION_PREFIX;

use super::changes::{parts, revision_link};
use super::context::{Console, Fields, Shared};
use super::html::{TASKS, facts, input, link, status, text, time};
use super::task_cache::Orchestration;
use super::task_list::{
    alerts, first_rows, replicas, running, service_link, shown_state, task_table, why_not_running,
    worker_link,
};
use crate::failure::Failure;
use crate::output::text::labels_text;

/// The number of changes on the page of a service.
const SERVICE_CHANGES: u64 = 5;

pub async fn overview(console: Shared, fields: Fields) -> Response {
    console.page(
        TASKS,
        console.tasks.get(&console.client).await.map(|state| overview_content(&state, &fields)),
    )
}

fn overview_content(state: &Orchestration, fields: &Fields) -> Markup {
    let search = fields.text("search").to_lowercase();
    let matches = |name: &str| name.to_lowercase().contains(&search);

    let mut running_by_worker = BTreeMap::<_, usize>::new();
    for task in &state.tasks {
        *running_by_worker.entry(task.node).or_default() += running(state, [task]);
    }

    let counts = &state.fleet.counts;
    let objects = state.objects.values().filter(|object| object.key.kind == "service");
    let ids =
        BTreeSet::from_iter(objects.map(|object| &object.key.id).chain(counts.services.keys()));
    let mut services = Vec::from_iter(ids.iter().filter(|id| matches(state.service_name(id))));
    // In each table, the rows that need attention come first.
    services.sort_by_key(|id| {
        let is_complete = state.replicas_of(id).is_some_and(|replicas| replicas.missing() == 0);
        (is_complete && state.problem_of(id).is_none(), state.service_name(id))
    });

    let mut workers: Vec<_> =
        state.workers.values().filter(|worker| matches(&worker.name)).collect();
    workers.sort_by_key(|worker| (worker.state == WorkerState::Ready, &worker.name));

    let is_found = |task: &&Task| {
        matches(&task.id)
            || matches(state.service_name(&task.service))
            || state.worker_of(task).is_some_and(|worker| matches(&worker.name))
    };

    let service_row = |id: &&&String| {
        let changed =
            state.objects.get(**id).map_or_else(|| text("deleted"), |object| time(object.updated));
        [service_link(state, id), replicas(state, id), changed]
    };
    let controller_row = |KnownController { name, runs_on, .. }: &KnownController| {
        let not_running = || html! { span.status.bad { "not running" } };
        [text(name), runs_on.as_ref().map_or_else(not_running, text)]
    };
    let worker_row = |worker: &&Worker| {
        let running = running_by_worker.get(&Some(worker.id)).copied().unwrap_or_default();
        [
            worker_link(Some(worker)),
            html! { (status(worker.state.as_str())) " " span.dim { (text(&worker.problem)) } },
            text(worker.availability.as_str()),
            if state.has_all_tasks { text(running) } else { text("-") },
        ]
    };
    let deployment_row = |(object, by): &(Object, Option<Attribution>)| {
        let change = if by.is_some() {
            revision_link(object.version, by.as_ref(), b"")
        } else {
            time(object.updated)
        };
        [text(&object.key.kind), text(&object.name), change]
    };

    let running: u64 = counts.services.values().map(|replicas| replicas.running).sum();
    let wanted =
        counts.services.values().map(|replicas| replicas.wanted).fold(0, u64::saturating_add);
    let ready = state.workers.values().filter(|worker| worker.state == WorkerState::Ready).count();

    html! {
        h1 { "Tasks and state" }
        #summary data-live="5" {
            (alerts(state, |_| true))
            (facts([
                ("Tasks running", format!("{running} of {wanted}")),
                ("Services", ids.len().to_string()),
                ("Workers ready", format!("{ready} of {}", state.workers.len())),
            ]))
        }
        form.bar { (input("Service, worker or task", "search", fields.text("search"), "")) button { "Search" } }
        #tasks data-live="5" {
            h2 { "Services" }
            (first_rows(["Name", "Tasks running", "Changed"], &services, service_row, "No services."))
            h2 { "Controllers" }
            (first_rows(["Name", "Runs on"], &state.fleet.controllers, controller_row, "No controller has run yet."))
            h2 { "Workers" }
            (first_rows(["Name", "Status", "Availability", "Tasks running"], &workers, worker_row, "No workers."))
            h2 { "Tasks" }
            @if !state.has_all_tasks {
                p.dim { "There are too many to list here. Open a service or a worker." }
            } @else {
                (task_table(state, state.tasks.iter().filter(is_found).collect(), "tasks", fields))
            }
            h2 { "Latest deployments" }
            (first_rows(["Kind", "Name", "Last change"], &state.deployments, deployment_row, "No objects."))
        }
    }
}

pub async fn service(console: Shared, fields: Fields) -> Response {
    console.page(TASKS, service_content(&console, &fields).await)
}

async fn service_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let state = console.tasks.get(&console.client).await?;
    let id = fields.text("id");

    // Read the object again, because the cache may be older than the changes shown on this page.
    let current = match state.objects.get(id) {
        Some(cached) => store(console).object(&cached.key).await?,
        None => None,
    };
    let object = current.as_ref();

    let tasks = store(console).tasks(TaskBy::Service(id.into()), Page::all()).await?.items;
    let tasks = Vec::from_iter(&tasks);
    if object.is_none() && tasks.is_empty() {
        return Err(Failure::not_found(format!("no service has the ID {id:?}")));
    }

    let mut changes = Vec::new();
    if let Some(object) = object {
        let key = KeyRange::key(object.key.stored_key());
        changes = console
            .client
            .history(HistoryRequest::new(key).limit(SERVICE_CHANGES))
            .await?
            .body
            .changes;
    }

    Ok(html! {
        h1 { "Service " (text(state.service_name(id))) }
        #service data-live="5" {
            (alerts(&state, |subject| subject == id))
            dl.facts {
                div { dt { "Tasks running" } dd { (replicas(&state, id)) } }
                div { dt { "Version" } dd { (object.map_or("deleted".into(), |object| object.version.to_string())) } }
            }
            p.dim { "ID " span.key { (text(id)) } }
            h2 { "Tasks" }
            (task_table(&state, tasks, "service", fields))
            h2 { "Latest changes" }
            @for change in &changes {
                section.change {
                    p { (revision_link(change.revision, change.by.as_ref(), b"")) }
                    @if change.old.is_some() {
                        (parts(change))
                        @if let Some(Object { key, .. }) = object.filter(|_| !console.read_only) {
                            @let address = link("revert", &[("kind", &key.kind), ("id", id), ("revision", &change.revision.to_string())]);
                            p { a href=(address) { "Revert this service from here" } }
                        }
                    } @else { p.dim { "It was created, or its earlier changes were compacted." } }
                }
            }
            @if let Some(object) = object.filter(|object| !object.key.is_secret()) {
                (labels(&object.labels))
                (content("Spec", &object.spec))
                (content("Status", &object.status))
            }
        }
    })
}

pub async fn task(console: Shared, fields: Fields) -> Response {
    console.page(TASKS, task_content(&console, fields.text("id")).await)
}

async fn task_content(console: &Console, id: &str) -> Result<Markup, Failure> {
    let state = &console.tasks.get(&console.client).await?;
    let task = store(console).task(id).await?;
    let task = &task.ok_or_else(|| {
        Failure::not_found(format!("no task has the ID {id:?}; it may have been deleted"))
    })?;

    let worker = state.worker_of(task);
    Ok(html! {
        h1 { "Task " (service_link(state, &task.service)) " #" (task.slot) }
        #task data-live="5" {
            @if let Some(why) = why_not_running(task, worker) { p.notice.unsettled { "It is not running, because " (text(why)) } }
            dl.facts {
                div { dt { "State" } dd { (status(shown_state(task, worker))) } }
                div { dt { "Desired state" } dd { (task.desired.as_str()) } }
                div { dt { "Worker" } dd { (worker_link(worker)) } }
                div { dt { "Created" } dd { (time(task.created)) } }
            }
            p.dim { "ID " span.key { (text(id)) } }
            p { a href=(link("history", &[("key", &format!("{ORCHESTRATION_PREFIX}s/{id}"))])) { "Earlier states" } }
            (labels(&task.labels))
            (content("Spec", &task.spec))
        }
    })
}

pub async fn worker(console: Shared, fields: Fields) -> Response {
    console.page(TASKS, worker_content(&console, &fields).await)
}

async fn worker_content(console: &Console, fields: &Fields) -> Result<Markup, Failure> {
    let state = &console.tasks.get(&console.client).await?;
    let id = fields.text("id");
    let worker = state.workers.values().find(|worker| worker.id.to_string() == id);
    let worker =
        worker.ok_or_else(|| Failure::not_found(format!("no worker has the ID {id:?}")))?;

    let tasks = store(console).tasks(TaskBy::Worker(worker.id), Page::all()).await?.items;
    let tasks = Vec::from_iter(&tasks);

    Ok(html! {
        h1 { "Worker " (text(&worker.name)) }
        #worker data-live="5" {
            (alerts(state, |subject| subject == id))
            dl.facts {
                div { dt { "Status" } dd { (status(worker.state.as_str())) } }
                div { dt { "Since" } dd { (time(worker.since)) } }
                @if !worker.problem.is_empty() {
                    div { dt { "Problem" } dd { (text(&worker.problem)) } }
                }
                div { dt { "Availability" } dd { (worker.availability.as_str()) } }
                div { dt { "Tasks running" } dd { (running(state, tasks.iter().copied())) } }
            }
            p.dim { "ID " span.key { (worker.id) } }
            h2 { "Tasks" }
            (task_table(state, tasks, "worker", fields))
            (labels(&worker.labels))
            (content("Description", &worker.description))
        }
    })
}

fn store(console: &Console) -> Orchestrator<raft_kv::Client, SystemClock> {
    Orchestrator::new(console.client.clone(), SystemClock)
}

fn labels(labels: &[(String, String)]) -> Markup {
    html! { @if !labels.is_empty() { h2 { "Labels" } p.key { (text(labels_text(labels.to_vec()))) } } }
}

/// Renders bytes in the orchestrator's own format, such as a spec. Renders nothing if they are
/// empty.
fn content(title: &str, bytes: &[u8]) -> Markup {
    let shown = match serde_json::from_slice::<serde_json::Value>(bytes) {
        Ok(json) => format!("{json:#}"),
        Err(_) => String::from_utf8_lossy(bytes).into_owned(),
    };
    html! { @if !bytes.is_empty() { h2 { (title) } pre { (text(shown)) } } }
}
