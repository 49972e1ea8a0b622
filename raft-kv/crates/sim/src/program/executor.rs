//! Runs tasks one at a time on the simulation's thread, in the order in which they were woken.
//!
//! The executor must never use the system's threads, clocks or randomness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// The index of a machine in the simulation. The members' machines come first, with the same
/// numbers as their [`HostId`](crate::HostId). The other machines follow in the order in which they
/// were added.
pub type MachineId = usize;

/// One incarnation of a machine's process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct ProcessId {
    pub machine: MachineId,
    pub incarnation: u64,
}

/// The future of a program or of one of its tasks.
pub(super) type TaskFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

type TaskId = u64;

/// The woken tasks, in order and without duplicates.
#[derive(Debug, Default)]
struct WakeQueue(Mutex<(VecDeque<TaskId>, BTreeSet<TaskId>)>);

impl WakeQueue {
    fn push(&self, id: TaskId) {
        let (queue, known) = &mut *self.0.lock();
        if known.insert(id) {
            queue.push_back(id);
        }
    }

    fn pop(&self) -> Option<TaskId> {
        let (queue, known) = &mut *self.0.lock();
        let id = queue.pop_front()?;
        known.remove(&id);
        Some(id)
    }
}

struct TaskWaker {
    id: TaskId,
    woken: Arc<WakeQueue>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.woken.push(self.id);
    }
}

struct ProgramTask {
    of: ProcessId,
    work: TaskFuture,
    waker: Waker,
}

/// All tasks of all programs.
#[derive(Default)]
pub(super) struct Executor {
    tasks: BTreeMap<TaskId, ProgramTask>,
    woken: Arc<WakeQueue>,
    next: TaskId,
}

impl Executor {
    /// Adds a task to a process. It runs at the next opportunity.
    pub(super) fn spawn(&mut self, of: ProcessId, work: TaskFuture) {
        let id = self.next;
        self.next += 1;
        let waker = Waker::from(Arc::new(TaskWaker { id, woken: self.woken.clone() }));
        self.tasks.insert(id, ProgramTask { of, work, waker });
        self.woken.push(id);
    }

    /// Polls the next woken task once, and returns `false` if there is none. Tasks of the processes
    /// in `frozen` stay in the queue, and `held` is set if there were any.
    pub(super) fn turn(&mut self, frozen: &BTreeSet<ProcessId>, held: &mut bool) -> bool {
        let mut later = Vec::new();
        let mut found = None;
        while let Some(id) = self.woken.pop() {
            match self.tasks.get(&id) {
                Some(task) if frozen.contains(&task.of) => later.push(id),
                Some(_) => {
                    found = Some(id);
                    break;
                }
                None => {}
            }
        }
        *held |= !later.is_empty();

        if let Some(id) = found {
            let task = self.tasks.get_mut(&id).expect("the task was just found");
            let waker = task.waker.clone();
            if let Poll::Ready(()) = task.work.as_mut().poll(&mut Context::from_waker(&waker)) {
                self.tasks.remove(&id);
            }
        }

        for id in later {
            self.woken.push(id);
        }
        found.is_some()
    }

    /// Ends a process with all of its tasks.
    pub(super) fn end(&mut self, of: ProcessId) {
        self.tasks.retain(|_, task| task.of != of);
    }
}
