//! A small orchestrator's worker, which runs on its own machine. Its tasks end with it, but its
//! records survive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_orchestration::session::AssignedTask;
use raft_kv_orchestration::{Clock, Reported, TaskState, TaskStatus};
use raft_kv_sim::{Disconnected, MessageSender, ProgramEnv};
use raft_kv_types::NodeId;

use super::Record;
use super::orchestrator::{ToManager, ToWorker};

/// A state that is sometimes reported after later ones, as by a request that was delayed.
const LATE_STATE: TaskState = TaskState::Accepted;

/// Records for the checks of the test. The worker itself loses its state when it ends.
#[derive(Default)]
pub struct WorkerRecords {
    /// How often each task was started.
    pub starts: BTreeMap<String, usize>,
    /// The running tasks.
    pub running: BTreeSet<String>,
    /// The last acknowledged state of each task.
    pub taken: BTreeMap<String, TaskState>,
}

pub type Shared = Arc<Mutex<WorkerRecords>>;

struct Worker {
    env: ProgramEnv,
    node: NodeId,
    records: Shared,
    record: Record,
    /// The assigned tasks, and the token of that state.
    token: Option<Bytes>,
    assigned: BTreeMap<String, AssignedTask>,
    /// The state of each task in this run of the worker.
    local: BTreeMap<String, TaskState>,
    /// Reports to send, the oldest first. The first one may already be in progress.
    outbox: VecDeque<(String, TaskState)>,
    waits: bool,
}

pub async fn worker(
    env: ProgramEnv,
    node: NodeId,
    managers: usize,
    records: Shared,
    record: Record,
) {
    records.lock().unwrap().running.clear();

    let mut worker = Worker {
        env,
        node,
        records,
        record,
        token: None,
        assigned: BTreeMap::new(),
        local: BTreeMap::new(),
        outbox: VecDeque::new(),
        waits: false,
    };
    loop {
        let _ = worker.session(managers).await;
        let pause = Duration::from_millis(100 + worker.chance(400));
        worker.env.clock().sleep(pause).await;
    }
}

impl Worker {
    fn chance(&self, below: u64) -> u64 {
        self.env.clock().random() % below
    }

    async fn session(&mut self, managers: usize) -> Result<(), Disconnected> {
        let mut call = self.env.dial(self.chance(managers as u64) as usize).await?;
        let sender = call.sender::<ToManager>();
        sender.send(ToManager::Open { node: self.node, resume: self.token.clone() });

        self.waits = false;
        let clock = self.env.clock();
        let (mut beat, mut heard) = (clock.now(), clock.now());

        loop {
            let now = clock.now();
            if now > heard + Duration::from_secs(4) {
                // No manager responds.
                return Err(Disconnected);
            }

            if now >= beat {
                sender.send(ToManager::Beat);
                beat = now + Duration::from_secs(1);
            }

            self.fail_some();
            self.advance(&sender);

            tokio::select! {
                biased;
                said = call.recv::<ToWorker>() => {
                    heard = clock.now();
                    match said? {
                        ToWorker::Update(update) => self.update(update)?,
                        ToWorker::Beat(after) => beat = clock.now() + after,
                        ToWorker::Reported(responses) => self.reported(responses)?,
                        ToWorker::Scaled => unreachable!("a worker sends no scale request"),
                    }
                }
                () = clock.sleep(Duration::from_millis(250)) => {}
            }
        }
    }

    fn update(
        &mut self,
        update: raft_kv_orchestration::session::SessionUpdate,
    ) -> Result<(), Disconnected> {
        if update.applies_to.is_empty() {
            self.assigned.clear();
        } else if self.token.as_ref() != Some(&update.applies_to) {
            return Err(Disconnected);
        }

        self.token = Some(update.results_in);
        self.assigned.extend(update.tasks.into_iter().map(|task| (task.id.clone(), task)));
        for id in update.removed {
            self.assigned.remove(&id);
        }

        if !update.more {
            let gone: Vec<String> = {
                let records = self.records.lock().unwrap();
                records
                    .running
                    .iter()
                    .filter(|id| !self.assigned.contains_key(*id))
                    .cloned()
                    .collect()
            };
            for id in gone.iter() {
                self.stop(id);
            }
        }

        Ok(())
    }

    fn stop(&mut self, id: &str) {
        self.records.lock().unwrap().running.remove(id);
    }

    /// From time to time a task fails.
    fn fail_some(&mut self) {
        let running: Vec<String> = self.records.lock().unwrap().running.iter().cloned().collect();
        for id in running {
            if self.chance(200) == 0 {
                self.stop(&id);
                self.say(&id, TaskState::Failed);
            }
        }
    }

    fn say(&mut self, id: &str, state: TaskState) {
        self.local.insert(id.to_owned(), state);
        self.outbox.push_back((id.to_owned(), state));
    }

    /// Moves each task to its next state, and sends the next report.
    fn advance(&mut self, sender: &MessageSender<ToManager>) {
        let tasks: Vec<(String, TaskState, TaskState)> = self
            .assigned
            .values()
            .map(|task| (task.id.clone(), task.desired, task.reported))
            .collect();
        for (id, desired, reported) in tasks {
            if desired >= TaskState::Shutdown {
                // This includes orphaned tasks, which were given up because the worker was silent
                // for too long.
                self.stop(&id);
            }

            let local = self.local.get(&id).copied();
            if local.unwrap_or(reported).is_final() {
                continue;
            }

            match local {
                _ if desired >= TaskState::Shutdown => self.say(&id, TaskState::Shutdown),
                // The task was started by an earlier run of this worker and ended with it.
                None if reported >= TaskState::Starting => self.say(&id, TaskState::Failed),
                // The task is started only after this state was committed.
                None => self.say(&id, TaskState::Starting),
                Some(_) => {}
            }
        }

        if !self.waits
            && let Some((id, state)) = self.outbox.front()
        {
            self.waits = true;
            sender.send(ToManager::Report(vec![(
                id.clone(),
                TaskStatus::new(*state, SystemTime::UNIX_EPOCH),
            )]));
        }
    }

    fn reported(&mut self, responses: Option<Vec<Reported>>) -> Result<(), Disconnected> {
        let response =
            responses.and_then(|responses| responses.first().copied()).ok_or(Disconnected)?;
        let (id, state) = self.outbox.pop_front().expect("a report was in progress");
        self.waits = false;

        if state == LATE_STATE {
            return Ok(());
        }

        if response == Reported::Committed {
            self.records.lock().unwrap().taken.insert(id.clone(), state);
        } else {
            self.local.insert(id.clone(), TaskState::Orphaned);
        }

        // The task may have been removed in the meantime, and that update may have overtaken this
        // response.
        if response == Reported::Committed
            && state == TaskState::Starting
            && self.local.get(&id) == Some(&TaskState::Starting)
            && self.assigned.contains_key(&id)
        {
            self.start(&id);
        }

        Ok(())
    }

    fn start(&mut self, id: &str) {
        let mut records = self.records.lock().unwrap();
        let starts = records.starts.entry(id.to_owned()).or_default();
        *starts += 1;
        if *starts > 1 {
            self.record.violation(format!("task {id} was started {starts} times"));
        }
        records.running.insert(id.to_owned());
        drop(records);
        self.say(id, TaskState::Running);
        if self.chance(4) == 0 {
            self.outbox.push_back((id.to_owned(), LATE_STATE));
        }
    }
}
