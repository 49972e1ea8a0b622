//! Code that the task pages share: how a task's state is shown and counted, and the tables of tasks
//! and alerts.

use std::collections::{BTreeMap, BTreeSet};

use maud::{Markup, html};
use raft_kv::orchestration::{
    Alert, AlertKind, Availability, Task, TaskState, Worker, WorkerState,
};

use super::context::Fields;
use super::html::{link, status, table, text, time};
use super::task_cache::Orchestration;

/// The maximum number of rows in a table.
const MAX_ROWS: usize = 100;
/// The columns by which tasks can be sorted.
const ORDERS: [&str; 4] = ["service", "worker", "state", "changed"];

/// Returns the state that all pages show and count for a task. Once a worker is disconnected, the
/// state that it last reported is no longer reliable.
pub fn shown_state(task: &Task, worker: Option<&Worker>) -> &'static str {
    match worker.map(|worker| worker.state) {
        _ if task.status.state.is_final() => task.status.state.as_str(),
        Some(WorkerState::Down) => "lost",
        Some(WorkerState::Unreachable | WorkerState::Unknown) => "unreachable",
        Some(WorkerState::Ready | WorkerState::Unhealthy) | None => task.status.state.as_str(),
    }
}

/// Explains why a task is not running, or returns `None` if it is. `worker` is the worker that the
/// task is assigned to.
pub fn why_not_running(task: &Task, worker: Option<&Worker>) -> Option<String> {
    let status = &task.status;
    let details = [&status.error, &status.message].into_iter().find(|text| !text.is_empty());

    let cause = match (status.state, worker) {
        (state, _) if state.is_final() => match status.exit_code {
            Some(code) => format!("it exited with code {code}"),
            None => "it has ended".into(),
        },
        (_, Some(worker)) if !worker.state.is_connected() => "its worker is not connected".into(),
        (TaskState::Running, _) => return None,
        _ if task.desired != TaskState::Running => {
            format!("its desired state is {}", task.desired.as_str())
        }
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

/// Counts the running tasks among `tasks`.
pub fn running<'a>(state: &Orchestration, tasks: impl IntoIterator<Item = &'a Task>) -> usize {
    tasks.into_iter().filter(|task| shown_state(task, state.worker_of(task)) == "running").count()
}

/// Renders how many of a service's tasks are running. A service that has no tasks and no desired
/// count is shown in a neutral color.
pub fn replicas(state: &Orchestration, service: &str) -> Markup {
    let (replicas, problem) = (state.replicas_of(service), state.problem_of(service));
    let is_bad = problem.is_some() || replicas.is_some_and(|replicas| replicas.missing() > 0);
    let is_good = !is_bad && replicas.is_some();

    html! {
        span.status.good[is_good].bad[is_bad] {
            @match replicas {
                Some(replicas) => { (replicas.running) " of " (replicas.wanted) }
                None => "no tasks",
            }
            @if let Some(kind) = problem { ", " (kind.as_str()) }
        }
    }
}

pub fn service_link(state: &Orchestration, id: &str) -> Markup {
    html! { a href=(link("service", &[("id", id)])) { (text(state.service_name(id))) } }
}

pub fn worker_link(worker: Option<&Worker>) -> Markup {
    let Some(worker) = worker else { return text("-") };
    let id = worker.id.to_string();
    let label = if worker.name.is_empty() { &id } else { &worker.name };
    html! { a href=(link("worker", &[("id", &id)])) { (text(label)) } }
}

/// Renders the active alerts. `is_shown` receives each alert's subject, and decides whether the
/// alert is included.
pub fn alerts(state: &Orchestration, is_shown: impl Fn(&str) -> bool) -> Markup {
    let subject = |alert: &Alert| match state
        .workers
        .values()
        .find(|worker| worker.id.to_string() == alert.subject)
    {
        None if state.objects.contains_key(&alert.subject) => service_link(state, &alert.subject),
        None => text(&alert.subject),
        worker => worker_link(worker),
    };

    html! {
        @for alert in state.alerts.iter().filter(|alert| is_shown(&alert.subject)) {
            p.notice.bad {
                strong { (alert.kind.as_str()) } " " (subject(alert)) ": "
                (text(&alert.text)) " (" (time(alert.first)) ")"
            }
        }
    }
}

/// Failed tasks, grouped by service and slot, with the newest task first.
type FailedBySlot<'a> = BTreeMap<(&'a str, u64), Vec<&'a Task>>;

/// Removes the finished tasks that have been replaced, and returns the failed ones among them,
/// grouped by service and slot.
fn take_replaced<'a>(tasks: &mut Vec<&'a Task>) -> FailedBySlot<'a> {
    let mut failed = BTreeMap::<_, Vec<&Task>>::new();
    let mut shown = BTreeSet::new();

    tasks.sort_by_key(|task| std::cmp::Reverse(task.created));
    tasks.retain(|&task| {
        let slot = (task.service.as_str(), task.slot);
        let is_replaced = !shown.insert(slot) && task.has_ended();
        if is_replaced && task.has_failed() {
            failed.entry(slot).or_default().push(task);
        }
        !is_replaced
    });
    failed
}

/// Returns how many earlier tasks in this task's slot have failed, whether they are still stored or
/// have been deleted, and the most recent error. Returns `None` if none of them has failed.
fn earlier_failures(
    state: &Orchestration,
    failed: &FailedBySlot,
    task: &Task,
) -> Option<(u64, String)> {
    let stored = failed.get(&(task.service.as_str(), task.slot)).map_or(&[][..], Vec::as_slice);
    let deleted = state.failures.get(&(task.service.clone(), task.slot));

    let count = stored.len() as u64 + deleted.map_or(0, |deleted| deleted.count);
    let last_error = match stored.first() {
        Some(newest) => newest.status.summary(),
        None => deleted?.last_error.clone(),
    };
    Some((count, last_error))
}

/// Renders a table with one row per slot of `tasks`, and tabs that link back to `page`. `fields`
/// selects the state to show and the sort order.
pub fn task_table(
    state: &Orchestration,
    mut tasks: Vec<&Task>,
    page: &str,
    fields: &Fields,
) -> Markup {
    let state_of = |task: &Task| shown_state(task, state.worker_of(task));
    let failed = take_replaced(&mut tasks);
    let restarts = |task: &Task| earlier_failures(state, &failed, task);

    let filter = fields.text("state");
    let order = fields.text("sort");
    let tab_link = |filter: &str, order: &str| {
        link(
            page,
            &[
                ("id", fields.text("id")),
                ("search", fields.text("search")),
                ("state", filter),
                ("sort", order),
            ],
        )
    };

    let mut counts = BTreeMap::<_, usize>::new();
    for task in tasks.iter() {
        *counts.entry(state_of(task)).or_default() += 1;
    }
    tasks.retain(|task| filter.is_empty() || filter == state_of(task));

    tasks.sort_by_key(|task| {
        (state.service_name(&task.service), task.slot, std::cmp::Reverse(task.created))
    });
    match order {
        "service" => {}
        "worker" => tasks.sort_by_key(|task| state.worker_of(task).map(|worker| &worker.name)),
        "state" => tasks.sort_by_key(|task| state_of(task)),
        "changed" => tasks.sort_by_key(|task| std::cmp::Reverse(task.status.at.max(task.updated))),
        // By default, the tasks with problems come first: their key is `false`, which sorts first.
        _ => tasks.sort_by_key(|task| {
            (state_of(task) == "running" && restarts(task).is_none())
                || task.desired != TaskState::Running
        }),
    }

    let header = ["ID", "Service", "Worker", "State", "Restarts", "Changed", "Last problem"];
    let row = |task: &&Task| {
        let (count, last_error) = restarts(task).unwrap_or_default();
        let is_looping = count > 0 && state.problem_of(&task.service) == Some(AlertKind::CrashLoop);
        [
            html! { a.key href=(link("task", &[("id", &task.id)])) { (text(&task.id)) } },
            html! { (service_link(state, &task.service)) " #" (task.slot) },
            worker_link(state.worker_of(task)),
            html! { (status(state_of(task))) @if task.is_claimed() { " " span.dim { "claimed" } } },
            html! { span.status[is_looping].bad[is_looping] { (count) } },
            time(task.status.at.max(task.updated)),
            text(why_not_running(task, state.worker_of(task)).unwrap_or(last_error)),
        ]
    };

    html! {
        nav.tabs aria-label="State" {
            a href=(tab_link("", order)) aria-current=[filter.is_empty().then_some("true")] { "all" }
            @for (name, count) in counts {
                a href=(tab_link(name, order)) aria-current=[(name == filter).then_some("true")] { (count) " " (name) }
            }
        }
        nav.tabs aria-label="Order" {
            span.dim { "Sort by" }
            a href=(tab_link(filter, "")) aria-current=[order.is_empty().then_some("true")] { "problems" }
            @for name in ORDERS {
                a href=(tab_link(filter, name)) aria-current=[(name == order).then_some("true")] { (name) }
            }
        }
        (first_rows(header, &tasks, row, "No tasks."))
    }
}

/// Renders a table of the first `MAX_ROWS` items, followed by the number of omitted items.
pub fn first_rows<'a, T, const COLUMNS: usize>(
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

    fn worker_in(id: NodeId, state: WorkerState) -> Worker {
        let mut worker = Worker::new(id, "w");
        worker.state = state;
        worker
    }

    #[test]
    fn neither_lost_nor_ended_tasks_count_as_running() {
        let worker = |id, state| (NodeId(id), worker_in(NodeId(id), state));
        let task = |slot, node, state| {
            let mut task = Task::new("web", slot, "").node(NodeId(node));
            task.status.state = state;
            task
        };

        let state = Orchestration {
            tasks: vec![
                task(1, 1, TaskState::Failed),
                task(1, 1, TaskState::Running),
                task(2, 2, TaskState::Running),
            ],
            workers: [worker(1, WorkerState::Ready), worker(2, WorkerState::Down)].into(),
            ..Default::default()
        };

        let shown: Vec<_> =
            state.tasks.iter().map(|task| shown_state(task, state.worker_of(task))).collect();
        assert_eq!(shown, ["failed", "running", "lost"]);
        assert_eq!(running(&state, &state.tasks), 1);

        let mut rows = Vec::from_iter(state.tasks.iter().rev());
        assert_eq!(take_replaced(&mut rows), [(("web", 1), vec![&state.tasks[0]])].into());
        assert_eq!(rows.len(), 2);
    }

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
            task.status.state = state;
            task.status.message = "note".into();
            let worker = worker.map(|state| worker_in(NodeId(1), state));
            assert_eq!(why_not_running(&task, worker.as_ref()).as_deref(), expect);
        }
    }
}
