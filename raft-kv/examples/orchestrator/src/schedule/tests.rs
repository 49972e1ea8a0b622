//! Tests the scheduling rules in a small simulation. Changes are applied immediately, nodes follow
//! their orders, and the time is a number.

use super::*;
use crate::compose;
use crate::variables::Variables;

struct Simulation {
    known: ClusterState,
    now: SystemTime,
    made: usize,
    rolled_back: Option<String>,
    no_room: BTreeSet<String>,
    /// Commands whose tasks fail as soon as they run.
    bad: Vec<&'static str>,
    /// The minimum and maximum number of running tasks since these fields were last reset.
    fewest: usize,
    most: usize,
}

fn node(number: u8, labels: &[(&str, &str)]) -> Worker {
    let mut node = Worker::new(NodeId(number.into()), format!("node-{number}"));
    node.labels = labels.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
    node.state = WorkerState::Ready;
    node
}

impl Simulation {
    fn new() -> Self {
        let nodes = [node(1, &[("disk", "ssd")]), node(2, &[]), node(3, &[("disk", "ssd")])];
        let nodes = nodes.into_iter().map(|node| (node.id, node)).collect();
        let known = ClusterState { nodes, ..ClusterState::default() };
        Self {
            known,
            now: SystemTime::UNIX_EPOCH,
            made: 0,
            rolled_back: None,
            no_room: BTreeSet::new(),
            bad: vec!["bad"],
            fewest: 0,
            most: 0,
        }
    }

    fn deploy(&mut self, yaml: &str) -> &mut Self {
        let project =
            compose::parse(&format!("services: {yaml}"), &mut Variables::default()).unwrap();
        self.known.services = project.services;
        for service in self.known.services.values_mut() {
            service.point = "before".into();
        }
        self.settle()
    }

    fn node(&mut self, number: u8) -> &mut Worker {
        self.known.nodes.get_mut(&NodeId(number.into())).unwrap()
    }

    /// Lets the manager and the nodes act in turn until neither has anything to do.
    fn settle(&mut self) -> &mut Self {
        for _ in 0..200 {
            self.known.loads.clear();
            for node in self
                .known
                .tasks
                .values()
                .filter(|task| is_wanted(task))
                .filter_map(|task| task.node)
            {
                *self.known.loads.entry(node).or_default() += 1;
            }

            let decision = self.known.decide(self.now);
            let has_changes = !decision.changes.is_empty() || decision.roll_back.is_some();
            self.no_room = decision.no_room;
            match decision.roll_back {
                Some(service) => self.roll_back(&service),
                None => decision.changes.into_iter().for_each(|change| self.apply(change)),
            }

            if !self.work() && !has_changes {
                return self;
            }

            let running = self.running().len();
            (self.fewest, self.most) = (self.fewest.min(running), self.most.max(running));
        }

        panic!("the state does not become stable: {:?}", self.known.tasks);
    }

    fn roll_back(&mut self, service: &str) {
        self.rolled_back = Some(self.known.services[service].point.clone());
        for service in self.known.services.values_mut() {
            service.deploy.update_config.failure_action = FailureAction::Pause;
        }
    }

    fn apply(&mut self, change: Change) {
        let tasks = &mut self.known.tasks;

        match change {
            Change::CreateTask(task, _) => {
                self.made += 1;
                let id = format!("t{:03}", self.made);
                let mut task = task.id(&id);
                task.created = self.now;
                tasks.insert(id, task);
            }
            Change::Assign { id, node } => {
                let task = tasks.get_mut(&id).unwrap();
                assert_eq!(task.node, None, "a task never changes its node");
                task.node = Some(node);
                task.status.state = TaskState::Assigned;
            }
            Change::SetDesired { id, desired } => {
                let task = tasks.get_mut(&id).unwrap();
                assert!(task.desired < desired, "the desired state only advances");
                task.desired = desired;
            }
            Change::DeleteTask(id) => {
                let task = tasks.remove(&id).unwrap();
                let over = task.node.is_none() || task.status.state.is_final();
                assert!(over, "a task that may be running is not deleted");
            }
            other => unreachable!("{other:?} does not change a task"),
        }
    }

    /// Each available node advances each of its tasks by one step. Returns whether anything
    /// changed.
    fn work(&mut self) -> bool {
        let mut did = false;

        for task in self.known.tasks.values_mut() {
            let here =
                |node: &Worker| Some(node.id) == task.node && node.state == WorkerState::Ready;
            if task.status.state.is_final() || !self.known.nodes.values().any(here) {
                continue;
            }

            let bad =
                self.bad.iter().any(|word| String::from_utf8_lossy(&task.spec).contains(word));
            let next = match task.status.state {
                _ if task.desired > TaskState::Running => TaskState::Shutdown,
                TaskState::Running if bad => TaskState::Failed,
                TaskState::Running => continue,
                _ => TaskState::Running,
            };
            task.status.state = next;
            task.status.at = self.now;
            did = true;
        }

        did
    }

    fn fail(&mut self, id: &str, state: TaskState) -> &mut Self {
        let now = self.now;
        let task = self.known.tasks.get_mut(id).unwrap();
        task.status.state = state;
        task.status.at = now;
        self
    }

    fn after(&mut self, millis: u64) -> &mut Self {
        self.now += Duration::from_millis(millis);
        self.settle()
    }

    /// Lets `millis` pass `count` times.
    fn steps(&mut self, count: usize, millis: u64) {
        for _ in 0..count {
            self.after(millis);
        }
    }

    /// All tasks that run on available nodes.
    fn running(&self) -> Vec<&Task> {
        let there = |id| {
            self.known
                .nodes
                .values()
                .any(|node| Some(node.id) == id && node.state == WorkerState::Ready)
        };
        let runs = |task: &&Task| task.status.state == TaskState::Running && there(task.node);
        self.known.tasks.values().filter(runs).collect()
    }

    /// The placement of the running tasks as `slot@node`, in the order of slots.
    fn places(&self) -> String {
        let mut rows = self.running();
        rows.sort_by_key(|task| (task.service.clone(), task.slot));
        let row = |task: &&Task| format!("{}@{}", task.slot, task.node.unwrap().0);
        rows.iter().map(row).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn tasks_are_spread_over_matching_nodes() {
    for (placement, expect) in [
        ("[]", "1@1 2@2 3@3 4@1"),
        ("[node.labels.disk == ssd]", "1@1 2@3 3@1 4@3"),
        ("[node.labels.disk != ssd]", "1@2 2@2 3@2 4@2"),
        ("[node.role == worker, node.hostname == node-3]", "1@3 2@3 3@3 4@3"),
        ("[node.role == manager]", ""),
    ] {
        let mut simulation = Simulation::new();
        simulation.deploy(&format!(
            "{{a: {{command: x, deploy: {{replicas: 4, placement: {{constraints: \
             {placement}}}}}}}}}"
        ));
        assert_eq!(simulation.places(), expect, "{placement}");
    }
}

#[test]
fn tasks_move_from_failed_and_drained_nodes() {
    let mut simulation = Simulation::new();
    simulation.deploy("{a: {command: x, deploy: {replicas: 3}}}");
    simulation.node(2).state = WorkerState::Down;
    assert_eq!(simulation.settle().places(), "1@1 2@1 3@3");
    // After its return, the node is told to stop tasks that were replaced.
    simulation.node(2).state = WorkerState::Ready;
    assert_eq!(simulation.settle().places(), "1@1 2@1 3@3");
    simulation.node(1).availability = Availability::Drain;
    assert_eq!(simulation.settle().places(), "1@2 2@2 3@3");
    simulation.node(2).availability = Availability::Pause;
    assert_eq!(simulation.settle().places(), "1@2 2@2 3@3");
}

#[test]
fn scaling_down_and_removal_delete_tasks() {
    let mut simulation = Simulation::new();
    simulation.deploy("{a: {command: x, deploy: {replicas: 3}}, b: {command: y}}");
    simulation.deploy("{a: {command: x, deploy: {replicas: 1}}, b: {command: y}}");
    assert_eq!(simulation.running().len(), 2);
    assert_eq!(simulation.known.tasks.len(), 2);
    simulation.deploy("{a: {command: x, deploy: {replicas: 5}}, b: {command: y}}");
    assert_eq!(simulation.running().len(), 6);
    assert_eq!(simulation.made, 8);
    simulation.deploy("{}");
    assert!(simulation.known.tasks.is_empty());
}

#[test]
fn finished_tasks_follow_the_restart_policy() {
    use TaskState::{Complete, Failed, Orphaned, Rejected};
    for (policy, end, before, after) in [
        ("{}", Failed, 0, 1),
        ("{}", Complete, 0, 1),
        ("{condition: any, delay: 0s}", Complete, 1, 1),
        ("{condition: on-failure}", Complete, 0, 0),
        ("{condition: on-failure}", Rejected, 0, 1),
        ("{condition: none}", Failed, 0, 0),
        // It has ended since a backup, with an unknown outcome.
        ("{condition: none}", Orphaned, 0, 0),
    ] {
        let mut simulation = Simulation::new();
        simulation.deploy(&format!("{{a: {{command: x, deploy: {{restart_policy: {policy}}}}}}}"));
        simulation.fail("t001", end).after(4_999);
        assert_eq!(simulation.running().len(), before, "{policy} {end:?} before its delay");
        assert_eq!(simulation.after(1).running().len(), after, "{policy} {end:?}");
    }
}

#[test]
fn restarts_are_limited_for_each_spec() {
    let mut simulation = Simulation::new();
    let policy = "restart_policy: {delay: 1s, max_attempts: 2}";
    simulation.deploy(&format!("{{a: {{command: bad, deploy: {{{policy}}}}}}}"));
    simulation.steps(10, 1_000);
    assert_eq!(simulation.made, 3);
    assert_eq!(simulation.running().len(), 0);
    simulation.deploy(&format!("{{a: {{command: good, deploy: {{{policy}}}}}}}"));
    assert_eq!(simulation.made, 4);
    assert_eq!(simulation.running().len(), 1);
}

#[test]
fn updates_respect_parallelism_and_order() {
    for (config, fewest, most) in [
        ("{order: stop-first}", 3, 4),
        ("{order: stop-first, parallelism: 2}", 2, 4),
        ("{order: stop-first, parallelism: 0}", 0, 4),
        ("{order: start-first}", 4, 5),
        ("{order: start-first, parallelism: 3}", 4, 7),
        ("{order: start-first, delay: 2s, monitor: 3s}", 4, 5),
    ] {
        let mut simulation = Simulation::new();
        let yaml = |word| {
            format!("{{a: {{command: {word}, deploy: {{replicas: 4, update_config: {config}}}}}}}")
        };

        simulation.deploy(&yaml("one"));
        simulation.fewest = usize::MAX;
        simulation.most = 0;

        simulation.deploy(&yaml("two"));
        simulation.steps(8, 5_000);

        assert_eq!(simulation.fewest, fewest, "{config}");
        assert_eq!(simulation.most, most, "{config}");
        assert!(
            simulation
                .running()
                .iter()
                .all(|task| String::from_utf8_lossy(&task.spec).contains("two"))
        );
        assert_eq!(simulation.running().len(), 4, "{config}");
        assert_eq!(simulation.made, 8, "{config}");
    }
}

#[test]
fn failed_updates_follow_the_failure_action() {
    for (config, old_left, rolled_back) in [
        ("{order: start-first}", 4, None),
        ("{order: stop-first}", 3, None),
        ("{order: stop-first, parallelism: 2}", 2, None),
        ("{order: stop-first, failure_action: continue}", 0, None),
        ("{order: start-first, failure_action: rollback}", 4, Some("before")),
        ("{order: stop-first, failure_action: rollback}", 3, Some("before")),
    ] {
        let mut simulation = Simulation::new();
        let yaml = |word| {
            format!(
                "{{a: {{command: {word}, deploy: {{replicas: 4, update_config: {config}, \
                 restart_policy: {{max_attempts: 1}}}}}}}}"
            )
        };

        simulation.deploy(&yaml("good"));
        simulation.deploy(&yaml("bad"));
        simulation.steps(20, 5_000);

        assert_eq!(simulation.running().len(), old_left, "{config}");
        assert_eq!(simulation.rolled_back.as_deref(), rolled_back, "{config}");

        // The previous spec is deployed again. Slots that still have it remain unchanged.
        let made = simulation.made;
        simulation.deploy(&yaml("good"));
        simulation.steps(20, 5_000);
        assert_eq!(simulation.running().len(), 4, "{config}");
        assert_eq!(simulation.made, made + 4 - old_left, "{config}");
    }
}

#[test]
fn failures_after_the_monitoring_time_do_not_count() {
    let mut simulation = Simulation::new();
    let yaml = |word| {
        format!(
            "{{a: {{command: {word}, deploy: {{update_config: {{failure_action: rollback}}}}}}}}"
        )
    };
    simulation.deploy(&yaml("one")).deploy(&yaml("two")).after(5_000);
    let id = simulation.running()[0].id.clone();
    simulation.after(5_001).fail(&id, TaskState::Failed).after(5_000);
    assert_eq!(simulation.running().len(), 1);
    assert_eq!(simulation.rolled_back.as_deref(), None);
}

#[test]
fn slots_are_updated_after_the_delay() {
    let mut simulation = Simulation::new();
    let config = "update_config: {monitor: 3s, delay: 4s}";
    let yaml = |word| format!("{{a: {{command: {word}, deploy: {{replicas: 2, {config}}}}}}}");
    simulation.deploy(&yaml("one")).after(7_000);
    simulation.deploy(&yaml("two"));
    assert_eq!(simulation.made, 3);
    assert_eq!(simulation.after(6_999).made, 3);
    assert_eq!(simulation.after(1).made, 4);
}

#[test]
fn tasks_without_a_matching_node_are_reported() {
    let mut simulation = Simulation::new();
    let yaml = "{a: {command: x, deploy: {placement: {constraints: [node.labels.disk == tape]}}}, \
                b: {command: y}}";
    simulation.deploy(yaml);
    assert_eq!(simulation.no_room.clone(), BTreeSet::from(["a".to_owned()]));
    assert_eq!(simulation.running().len(), 1);
    simulation.node(2).labels = vec![("disk".into(), "tape".into())];
    assert_eq!(simulation.settle().no_room.len(), 0);
    assert_eq!(simulation.running().len(), 2);
    assert!(simulation.deploy("{}").no_room.is_empty());
}

#[test]
fn deployments_without_a_fitting_node_leave_no_task_waiting() {
    let mut simulation = Simulation::new();
    let deploy = "{replicas: 2, placement: {constraints: [node.labels.disk==tape]}}";
    for command in ["one", "two"] {
        simulation.deploy(&format!("{{web: {{command: {command}, deploy: {deploy}}}}}"));
    }
    assert_eq!(simulation.known.tasks.values().filter(|task| !task.has_ended()).count(), 2);
    assert_eq!(
        simulation.deploy("{web: {command: three, deploy: {replicas: 2}}}").running().len(),
        2
    );
}

#[test]
fn a_global_service_has_one_task_on_each_matching_node() {
    let mut simulation = Simulation::new();
    let placement = "placement: {constraints: [node.labels.disk == ssd]}";
    let service =
        |command| format!("{{a: {{command: {command}, deploy: {{mode: global, {placement}}}}}}}");
    simulation.deploy(&service("x"));
    assert_eq!(simulation.places(), "0@1 0@3");

    simulation.known.nodes.insert(NodeId(4), node(4, &[("disk", "ssd")]));
    simulation.node(1).availability = Availability::Drain;
    assert_eq!(simulation.settle().places(), "0@3 0@4");

    simulation.deploy(&service("newer")).steps(30, 1000);
    let is_new = |task: &&Task| String::from_utf8_lossy(&task.spec).contains("newer");
    assert_eq!(simulation.places(), "0@3 0@4");
    assert!(simulation.running().iter().all(is_new));
}

#[test]
fn a_retry_avoids_the_node_on_which_its_slot_has_failed() {
    let mut simulation = Simulation::new();
    simulation.deploy("{a: {command: x, deploy: {replicas: 3}}}");
    assert_eq!(simulation.places(), "1@1 2@2 3@3");

    simulation.fail("t001", TaskState::Rejected).after(60_000);
    assert_eq!(simulation.places(), "1@2 2@2 3@3");
}
