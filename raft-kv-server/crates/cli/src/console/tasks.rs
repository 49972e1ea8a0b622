//! The page *Tasks and state*: an orchestrator's services, workers, tasks and latest deployments, and why a
//! task is not running.

use std::collections::BTreeMap;

use axum::response::Response;
use maud::{Markup, html};
use raft_kv::history::Attribution;
use raft_kv::orchestration::{Availability, Object, Task, TaskState, Worker, WorkerState};

use super::changes::revision_link;
use super::context::{Fields, Shared};
use super::html::{TASKS, facts, link, status, table, text, time};
use super::task_cache::Orchestration;

/// The most rows of a table.
const MAX_ROWS: usize = 100;

/// Why a task is not running; `None` if it runs. `worker` is the record of its node.
fn why_not_running(task: &Task, worker: Option<&Worker>) -> Option<String> {
    let status = &task.status;
    let details = [&status.error, &status.message].into_iter().find(|text| !text.is_empty());
    let cause = match (status.state, worker) {
        (state, _) if state.is_final() => match status.exit_code {
            Some(code) => format!("it ended with the exit code {code}"),
            None => "it has ended".into(),
        },
        (_, Some(worker)) if worker.state != WorkerState::Ready => "its worker is not connected".into(),
        (TaskState::Running, _) => return None,
        _ if task.desired != TaskState::Running => format!("its desired state is {}", task.desired.as_str()),
        _ if task.node.is_none() => "no manager has assigned it to a worker".into(),
        (_, None) => "its worker has never connected".into(),
        (_, Some(worker)) if worker.availability == Availability::Drain => {
            "its worker is being drained".into()
        }
        (state, _) if state <= TaskState::Assigned => "its worker has not accepted it yet".into(),
        _ => "its worker is starting it".into(),
    };
    Some(details.map_or(cause.clone(), |details| format!("{cause}: {details}")))
}

/// The numbers of tasks that run and that should run.
#[derive(Clone, Copy, Default)]
struct Replicas {
    running: usize,
    desired: usize,
}

impl Replicas {
    fn add(&mut self, task: &Task, is_running: bool) {
        self.running += usize::from(is_running);
        self.desired += usize::from(task.desired == TaskState::Running);
    }

    fn show(self) -> Markup {
        let is_complete = self.running >= self.desired;
        html! { span.status.good[is_complete].unsettled[!is_complete] { (self.running) " of " (self.desired) } }
    }
}

pub async fn page(console: Shared, fields: Fields) -> Response {
    console.page(TASKS, console.tasks.get(&console.client).await.map(|state| content(&state, &fields)))
}

fn content(state: &Orchestration, fields: &Fields) -> Markup {
    let [service, node, observed] = ["service", "node", "state"].map(|name| fields.text(name));
    let worker_of = |task: &Task| state.workers.get(&task.node?);
    let (mut all, mut services, mut nodes) =
        (Replicas::default(), BTreeMap::<&str, Replicas>::new(), BTreeMap::<_, Replicas>::new());
    let (mut states, mut selected) = (BTreeMap::<TaskState, usize>::new(), Vec::new());
    for task in &state.tasks {
        let why = why_not_running(task, worker_of(task));
        for replicas in
            [&mut all, services.entry(&task.service).or_default(), nodes.entry(task.node).or_default()]
        {
            replicas.add(task, why.is_none());
        }
        *states.entry(task.status.state).or_default() += 1;
        if (service.is_empty() || service == task.service)
            && (node.is_empty() || task.node.is_some_and(|id| id.to_string() == node))
            && (observed.is_empty() || observed == task.status.state.as_str())
        {
            selected.push((task, why));
        }
    }
    // What needs attention comes first in each table.
    selected.sort_by_key(|(task, why)| {
        (why.is_none() || task.desired != TaskState::Running, &task.service, task.slot)
    });
    let mut services: Vec<_> = services.into_iter().collect();
    services.sort_by_key(|(_, replicas)| replicas.running >= replicas.desired);
    let mut workers: Vec<_> = state.workers.values().collect();
    workers.sort_by_key(|worker| (worker.state == WorkerState::Ready, &worker.name));
    let filter = |name: &str, value: &str, label: &str| html! { a href=(link("tasks", &[(name, value)])) { (text(label)) } };
    let task_row = |(task, why): &(&Task, Option<String>)| {
        [
            text(&task.id),
            text(format!("{} #{}", task.service, task.slot)),
            text(worker_of(task).map_or("-", |worker| &worker.name)),
            status(task.status.state.as_str()),
            text(why.as_deref().unwrap_or_default()),
        ]
    };
    let worker_row = |worker: &&Worker| {
        [
            filter("node", &worker.id.to_string(), &worker.name),
            status(worker.state.as_str()),
            text(worker.availability.as_str()),
            nodes.get(&Some(worker.id)).copied().unwrap_or_default().show(),
        ]
    };
    let service_row = |(name, replicas): &(&str, Replicas)| [filter("service", name, name), replicas.show()];
    let deployment_row = |(object, by): &(Object, Option<Attribution>)| {
        let change =
            if by.is_some() { revision_link(object.version, by.as_ref(), b"") } else { time(object.updated) };
        [text(&object.key.kind), text(&object.name), change]
    };
    let ready = workers.iter().filter(|worker| worker.state == WorkerState::Ready).count();
    html! {
        h1 { "Tasks and state" }
        #tasks data-live="5" {
            (facts([
                ("Tasks running", format!("{} of {}", all.running, all.desired)),
                ("Services", services.len().to_string()),
                ("Workers ready", format!("{ready} of {}", workers.len())),
            ]))
            h2 { "Tasks" }
            nav.tabs aria-label="State" {
                a href="tasks" aria-current=[(selected.len() == state.tasks.len()).then_some("true")] { "all" }
                @for (state, count) in &states {
                    a href=(link("tasks", &[("state", state.as_str())])) aria-current=[(state.as_str() == observed).then_some("true")] {
                        (count) " " (state.as_str())
                    }
                }
            }
            (first_rows(["ID", "Service", "Worker", "State", "Why it is not running"], &selected, task_row, "No tasks."))
            h2 { "Services" }
            (first_rows(["Name", "Tasks running"], &services, service_row, "No services."))
            h2 { "Workers" }
            (first_rows(["Name", "Status", "Availability", "Tasks running"], &workers, worker_row, "No workers."))
            h2 { "Latest deployments" }
            (first_rows(["Kind", "Name", "Last change"], &state.deployments, deployment_row, "No objects."))
        }
    }
}

fn first_rows<'a, T, const COLUMNS: usize>(
    header: [&str; COLUMNS],
    all: &'a [T],
    row: impl Fn(&'a T) -> [Markup; COLUMNS],
    empty: &str,
) -> Markup {
    html! {
        (table(header, all.iter().take(MAX_ROWS).map(row), empty))
        @if all.len() > MAX_ROWS { p.dim { "and " (all.len() - MAX_ROWS) " more" } }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv::NodeId;

    use super::*;

    #[test]
    fn a_task_that_does_not_run_has_a_cause() {
        use TaskState::{Assigned, Failed, Pending, Preparing, Running};
        for (state, worker, expect) in [
            (Running, Some(WorkerState::Ready), None),
            (Running, Some(WorkerState::Down), Some("its worker is not connected: note")),
            (Pending, None, Some("no manager has assigned it to a worker: note")),
            (Assigned, Some(WorkerState::Ready), Some("its worker has not accepted it yet: note")),
            (Preparing, Some(WorkerState::Ready), Some("its worker is starting it: note")),
            (Failed, Some(WorkerState::Down), Some("it has ended: note")),
        ] {
            let mut task = Task::new("web", 1, "").node(worker.map(|_| NodeId(1)));
            (task.status.state, task.status.message) = (state, "note".into());
            let worker = worker.map(|state| Worker { state, ..Worker::new(NodeId(1), "w") });
            assert_eq!(why_not_running(&task, worker.as_ref()).as_deref(), expect);
        }
    }
}
