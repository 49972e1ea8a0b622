//! Checks what the workers of a fleet observed. A task may stop only because a user asked for
//! another image, or because its own worker had a fault. A deployment stops one replica at a time.
//! At the end, each slot has exactly one task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::Verdict;
use crate::history::{Function, History, Kind};

/// How long after its own fault a worker may learn that it has lost its tasks. The cluster may be
/// unavailable for this long.
const MAX_NOTICE_DELAY: Duration = Duration::from_secs(30);

/// The detail of an event. All processes share one clock, which orders the events.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FleetEvent {
    /// When it happened.
    pub at: SystemTime,
    /// The change that occurred.
    pub change: FleetChange,
}

/// A kind of change in a fleet. A host is a process with several workers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs)]
pub enum FleetChange {
    /// A user asks for this state of a service. The previous deployment has completed.
    Deploy {
        service: String,
        image: String,
        replicas: u64,
    },
    Start {
        id: String,
        task: RunningTask,
    },
    Stop {
        id: String,
    },
    /// A worker's session has moved to this manager.
    Session {
        worker: String,
        manager: Option<String>,
    },
    Pause {
        host: usize,
    },
    Kill {
        host: usize,
    },
    /// A host runs again.
    Resume {
        host: usize,
    },
}

/// A task, as its worker sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[allow(missing_docs)]
pub struct RunningTask {
    pub host: usize,
    pub service: String,
    pub slot: u64,
    pub image: String,
}

#[derive(Debug)]
struct Deployment {
    image: String,
    replicas: u64,
    /// The slots whose old task has stopped, and the slots whose new task has started.
    stopped: BTreeSet<u64>,
    started: BTreeSet<u64>,
}

/// The state of a fleet after some events.
#[derive(Debug, Default)]
pub struct FleetState {
    services: BTreeMap<String, Deployment>,
    running: BTreeMap<String, RunningTask>,
    /// The hosts that had a fault, each with the time at which the fault ended.
    troubled: BTreeMap<usize, Option<SystemTime>>,
    /// The manager of each worker.
    pub sessions: BTreeMap<String, Option<String>>,
}

impl FleetState {
    /// Applies the next event, and returns a violation if it is one.
    pub fn apply(&mut self, FleetEvent { at, change }: FleetEvent) -> Option<String> {
        match change {
            FleetChange::Deploy { service, image, replicas } => {
                let (stopped, started) = Default::default();
                self.services.insert(service, Deployment { image, replicas, stopped, started });
            }
            FleetChange::Start { id, task } => {
                if let Some(service) = self
                    .services
                    .get_mut(&task.service)
                    .filter(|deployment| deployment.image == task.image)
                {
                    service.started.insert(task.slot);
                }
                self.running.insert(id, task);
            }
            FleetChange::Stop { id } => return self.stop(&id, at),
            FleetChange::Session { worker, manager } => drop(self.sessions.insert(worker, manager)),
            FleetChange::Pause { host } => drop(self.troubled.insert(host, None)),
            FleetChange::Kill { host } => {
                self.troubled.insert(host, None);
                self.running.retain(|_, task| task.host != host);
            }
            FleetChange::Resume { host } => drop(self.troubled.insert(host, Some(at))),
        }
        None
    }

    fn stop(&mut self, id: &str, at: SystemTime) -> Option<String> {
        let RunningTask { host, service, slot, image } = self.running.remove(id)?;
        if self
            .troubled
            .get(&host)
            .is_some_and(|end| end.is_none_or(|end| at < end + MAX_NOTICE_DELAY))
        {
            return None;
        }

        let Some(deployment) =
            self.services.get_mut(&service).filter(|deployment| deployment.image != image)
        else {
            return Some(format!(
                "the healthy task {service}.{slot} ({id}) on host {host} was stopped"
            ));
        };

        deployment.stopped.insert(slot);
        let empty = &deployment.stopped - &deployment.started;
        (empty.len() > 1)
            .then(|| format!("a deployment has stopped the slots {empty:?} of {service} at once"))
    }

    /// Describes each service that does not run exactly one task of its image in each slot.
    pub fn incomplete(&self) -> Vec<String> {
        let describe = |(name, Deployment { image, replicas, .. }): (&String, &Deployment)| {
            let own = self.running.values().filter(|task| task.service == *name);
            let mut slots: Vec<_> = own.map(|task| (task.slot, &task.image)).collect();
            slots.sort();
            let wanted: Vec<_> = (1..=*replicas).map(|slot| (slot, image)).collect();
            (slots != wanted)
                .then(|| format!("{name} must run {image} in {replicas} slots, but runs {slots:?}"))
        };
        self.services.iter().filter_map(describe).collect()
    }
}

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let (mut events, mut violations) = (Vec::new(), Vec::new());
    for event in
        history.events.iter().filter(|event| (event.f, event.kind) == (Function::Fleet, Kind::Ok))
    {
        match event.detail::<FleetEvent>() {
            Ok(detail) => events.push((event, detail)),
            Err(why) => violations.push(why),
        }
    }

    events.sort_by_key(|(_, detail)| detail.at);
    let deployments = events
        .iter()
        .filter(|(_, event)| matches!(event.change, FleetChange::Deploy { .. }))
        .count();
    let starts = events
        .iter()
        .filter(|(_, event)| matches!(event.change, FleetChange::Start { .. }))
        .count();

    let mut fleet = FleetState::default();
    for (event, detail) in events {
        violations.extend(fleet.apply(detail).map(|why| format!("{}: {why}", event.name())));
    }

    violations.extend(fleet.incomplete());
    let checked =
        format!("{starts} tasks of {deployments} deployments on {} workers", fleet.sessions.len());
    Verdict { property: "healthy tasks keep running", checked, violations }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expect;

    fn deploy(image: &str) -> FleetChange {
        FleetChange::Deploy { service: "web".into(), image: image.into(), replicas: 2 }
    }

    fn start(image: &str, slot: u64) -> FleetChange {
        let task =
            RunningTask { host: slot as usize, service: "web".into(), slot, image: image.into() };
        FleetChange::Start { id: format!("{image}{slot}"), task }
    }

    fn stop(id: &str) -> FleetChange {
        FleetChange::Stop { id: id.into() }
    }

    /// Checks these changes of a service that runs the image `a` on two hosts.
    fn after(changes: &[FleetChange], violation: Option<&str>) {
        let line = |change| {
            let detail =
                serde_json::to_string(&FleetEvent { at: SystemTime::UNIX_EPOCH, change }).unwrap();
            format!(r#""process":1,"type":"ok","f":"fleet","detail":{detail}"#)
        };
        let all = [&[deploy("a"), start("a", 1), start("a", 2)], changes].concat();
        expect(check, &Vec::from_iter(all.into_iter().map(line)), violation);
    }

    #[test]
    fn each_violation_is_found() {
        after(&[deploy("b"), stop("a1"), start("b", 1), stop("a2"), start("b", 2)], None);
        after(
            &[deploy("b"), stop("a1"), stop("a2"), start("b", 1), start("b", 2)],
            Some("at once"),
        );
        after(&[FleetChange::Pause { host: 1 }, stop("a1"), start("a", 1)], None);
        after(
            &[FleetChange::Pause { host: 2 }, stop("a1"), start("a", 1)],
            Some("healthy task web.1"),
        );
        after(&[FleetChange::Kill { host: 1 }], Some("must run a in 2 slots"));
        after(&[deploy("b"), start("b", 1), start("b", 2)], Some("must run b in 2 slots"));
    }
}
