//! The environment of a program: everything that it can use.

use std::task::Poll;
use std::time::{Duration, SystemTime};

use raft_kv_orchestration::Clock;
use raft_kv_types::{Leadership, NodeId};
use rand::Rng;
use tokio::sync::{mpsc, oneshot, watch};

use super::executor::{MachineId, ProcessId};
use super::mailbox::{Connection, Disconnected, Mailbox, ProgramRequest};
use super::store::MemberStore;

/// The environment that a program receives when its process starts. The program and all tasks that
/// it has spawned stop when the process exits.
#[derive(Clone)]
pub struct ProgramEnv {
    pub(super) mailbox: Mailbox,
    pub(super) process: ProcessId,
    /// The member's ID; `None` on a machine without a member.
    pub(super) member: Option<NodeId>,
    pub(super) leadership: watch::Receiver<Leadership>,
}

impl ProgramEnv {
    /// The machine on which the program runs.
    pub fn machine(&self) -> MachineId {
        self.process.machine
    }

    /// The ID of the machine's member, or `None` if it has none.
    pub fn member(&self) -> Option<NodeId> {
        self.member
    }

    /// The store, as the machine's member serves it. On a machine without a member, every call
    /// returns `Error::Stopped`.
    pub fn store(&self) -> MemberStore {
        MemberStore { mailbox: self.mailbox.clone(), process: self.process }
    }

    /// The machine's clock, which faults can change. It also provides randomness from the run's
    /// seed.
    pub fn clock(&self) -> ProgramClock {
        ProgramClock { mailbox: self.mailbox.clone(), machine: self.process.machine }
    }

    /// The current leadership, as the machine's member sees it.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Starts another task in this process.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.mailbox.request(ProgramRequest::Spawn(self.process, Box::pin(work)));
    }

    /// Accepts connections from now on. Any earlier listener in this process stops receiving them.
    pub fn listen(&self) -> mpsc::UnboundedReceiver<Connection> {
        let (sender, calls) = mpsc::unbounded_channel();
        self.mailbox.request(ProgramRequest::Listen(self.process, sender));
        calls
    }

    /// Connects to another machine.
    ///
    /// # Errors
    /// [`Disconnected`] if no program accepts connections there. As in a real network, the error
    /// may be delayed.
    pub async fn dial(&self, machine: MachineId) -> Result<Connection, Disconnected> {
        let (response, answered) = oneshot::channel();
        self.mailbox.request(ProgramRequest::Dial(self.process, machine, response));
        answered.await.unwrap_or(Err(Disconnected))
    }
}

/// The clock of a machine.
#[derive(Clone)]
pub struct ProgramClock {
    mailbox: Mailbox,
    machine: MachineId,
}

impl Clock for ProgramClock {
    fn now(&self) -> SystemTime {
        self.mailbox.wall(self.machine)
    }

    fn uptime(&self) -> Duration {
        self.mailbox.now()
    }

    async fn sleep(&self, time: Duration) {
        let until = self.mailbox.now() + time;
        let mut is_scheduled = false;
        std::future::poll_fn(|context| {
            if self.mailbox.now() >= until {
                return Poll::Ready(());
            }
            if !std::mem::replace(&mut is_scheduled, true) {
                self.mailbox.request(ProgramRequest::Wake(until, context.waker().clone()));
            }
            Poll::Pending
        })
        .await;
    }

    fn random(&self) -> u64 {
        self.mailbox.chance(Rng::next_u64)
    }
}
