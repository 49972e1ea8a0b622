//! The mailbox between programs and the simulation. It is a program's only way to reach the
//! outside: the program sends requests to it and receives the responses.
//!
//! A connection between two programs delivers all messages in order until it breaks. The two ends
//! may notice the break late.

use std::any::Any;
use std::collections::VecDeque;
use std::marker::PhantomData;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use raft_kv_engine::request::{NodeRequest, NodeResponse};
use raft_kv_types::{Header, RangeRequest, RangeResponse, WatchBatch, WatchRequest, error};
use rand_chacha::ChaCha8Rng;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot};

use super::executor::{MachineId, ProcessId, TaskFuture};
use crate::WatchKey;

/// A message on a connection.
pub(super) type ProgramMessage = Box<dyn Any + Send>;

/// Where the response to a request that can fail is sent.
pub(super) type ReplySender<T> = oneshot::Sender<Result<T, error::Error>>;

/// A request from a program to the simulation.
pub(super) enum ProgramRequest {
    /// Sends a request to the program's member.
    Ask(ProcessId, NodeRequest, ReplySender<(Header, NodeResponse)>),
    /// Reads a range of keys from the program's member.
    Range(ProcessId, RangeRequest, ReplySender<(Header, RangeResponse)>),
    /// Starts a watch on the program's member.
    Watch(ProcessId, WatchRequest, mpsc::UnboundedSender<WatchBatch>, ReplySender<WatchKey>),
    /// Cancels a watch.
    Unwatch(WatchKey),
    /// Wakes a task at the given simulated time.
    Wake(Duration, Waker),
    /// Spawns another task in the process.
    Spawn(ProcessId, TaskFuture),
    /// Starts accepting connections.
    Listen(ProcessId, mpsc::UnboundedSender<Connection>),
    /// Opens a connection to another machine.
    Dial(ProcessId, MachineId, oneshot::Sender<Result<Connection, Disconnected>>),
    /// Sends a message on a connection.
    Send(LinkId, LinkEnd, ProgramMessage),
    /// Closes a connection.
    Close(LinkId, LinkEnd),
}

/// Shared between the simulation and all programs.
#[derive(Clone)]
pub(super) struct Mailbox(Arc<Mutex<MailboxState>>);

struct MailboxState {
    now: Duration,
    /// The wall clock of each machine, indexed by `MachineId`.
    walls: Vec<SystemTime>,
    requests: VecDeque<ProgramRequest>,
    random: ChaCha8Rng,
}

impl Mailbox {
    pub(super) fn new(random: ChaCha8Rng) -> Self {
        let state = MailboxState {
            now: Duration::ZERO,
            walls: Vec::new(),
            requests: VecDeque::new(),
            random,
        };
        Self(Arc::new(Mutex::new(state)))
    }

    pub(super) fn request(&self, program_request: ProgramRequest) {
        self.0.lock().requests.push_back(program_request);
    }

    pub(super) fn next_request(&self) -> Option<ProgramRequest> {
        self.0.lock().requests.pop_front()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().requests.is_empty()
    }

    /// Sets the simulated time and the wall clock of each machine.
    pub(super) fn set_time(&self, now: Duration, walls: Vec<SystemTime>) {
        let mut state = self.0.lock();
        state.now = now;
        state.walls = walls;
    }

    pub(super) fn now(&self) -> Duration {
        self.0.lock().now
    }

    pub(super) fn wall(&self, machine: MachineId) -> SystemTime {
        self.0.lock().walls.get(machine).copied().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Calls `draw` with the random number generator that all programs share.
    pub(super) fn chance<R>(&self, draw: impl FnOnce(&mut ChaCha8Rng) -> R) -> R {
        draw(&mut self.0.lock().random)
    }
}

pub(super) type LinkId = u64;

/// An end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum LinkEnd {
    Caller,
    Called,
}

impl LinkEnd {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Caller => Self::Called,
            Self::Called => Self::Caller,
        }
    }
}

/// The connection is closed, or could not be opened. The last messages may or may not have arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("the connection is closed")]
pub struct Disconnected;

/// One end of a connection. Dropping it closes the connection.
///
/// Both programs must agree on the types of their messages. Receiving an unexpected type is a bug
/// in the programs, and causes a panic.
pub struct Connection {
    pub(super) mailbox: Mailbox,
    pub(super) id: LinkId,
    pub(super) side: LinkEnd,
    pub(super) peer: MachineId,
    pub(super) receiver: mpsc::UnboundedReceiver<ProgramMessage>,
}

/// Sends messages on a connection. Clones use the same connection.
pub struct MessageSender<T> {
    mailbox: Mailbox,
    id: LinkId,
    side: LinkEnd,
    message_type: PhantomData<fn(T)>,
}

impl<T> Clone for MessageSender<T> {
    fn clone(&self) -> Self {
        Self { mailbox: self.mailbox.clone(), message_type: PhantomData, ..*self }
    }
}

impl<T: Send + 'static> MessageSender<T> {
    /// Sends a message. The sender never learns whether it arrives.
    pub fn send(&self, message: T) {
        self.mailbox.request(ProgramRequest::Send(self.id, self.side, Box::new(message)));
    }
}

impl Connection {
    /// The machine at the other end.
    pub fn peer(&self) -> MachineId {
        self.peer
    }

    /// Returns a sender for messages to the other end.
    pub fn sender<T: Send + 'static>(&self) -> MessageSender<T> {
        MessageSender {
            mailbox: self.mailbox.clone(),
            id: self.id,
            side: self.side,
            message_type: PhantomData,
        }
    }

    /// Receives the next message. This method is cancel safe.
    ///
    /// # Errors
    /// [`Disconnected`] once it is certain that no more messages arrive.
    pub async fn recv<T: Send + 'static>(&mut self) -> Result<T, Disconnected> {
        let message = self.receiver.recv().await.ok_or(Disconnected)?;
        Ok(*message
            .downcast::<T>()
            .unwrap_or_else(|_| panic!("unexpected type of message from machine {}", self.peer)))
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.mailbox.request(ProgramRequest::Close(self.id, self.side));
    }
}
