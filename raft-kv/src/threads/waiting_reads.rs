//! Linearizable reads that the Raft thread has not taken yet. They share one message to that thread
//! and one request to the engine, because a single round confirms the leadership for all of them.
//!
//! That round starts only after the Raft thread has taken the reads, so it is valid for every read
//! that was added before then.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use raft_kv_engine::request::NodeResponse;
use raft_kv_types::error::Error;
use tokio::sync::oneshot;

use super::request_permit::RequestPermit;

/// Where the result of a request goes. The request stays in the Raft thread's queues even if its
/// caller gives up, so this holds the request's permit.
pub(super) struct Answer {
    sender: oneshot::Sender<Result<NodeResponse, Error>>,
    permit: RequestPermit,
}

impl Answer {
    /// Creates the channel for a result that the current task waits for.
    pub(super) fn channel() -> (Self, oneshot::Receiver<Result<NodeResponse, Error>>) {
        let (sender, receiver) = oneshot::channel();
        (Self { sender, permit: RequestPermit::current() }, receiver)
    }

    /// Sends the result, unless the caller has given up.
    pub(super) fn send(self, result: Result<NodeResponse, Error>) {
        // A caller that is still waiting then holds the last clone, and saves the Raft thread the
        // work of releasing its share.
        drop(self.permit);
        let _ = self.sender.send(result);
    }
}

/// Reads with their time of arrival.
type SharedReads = Arc<Mutex<Vec<(Instant, Answer)>>>;

/// The reads, with the times of their arrival.
#[derive(Default)]
pub(super) struct WaitingReads(SharedReads);

impl WaitingReads {
    /// Adds a read. For the first waiting read, this returns a message that must be sent to the
    /// Raft thread, which then takes all of the reads.
    pub(super) fn add(&self, reply_to: Answer) -> Option<ReadsMessage> {
        let mut reads = self.0.lock();
        reads.push((Instant::now(), reply_to));
        (reads.len() == 1).then(|| ReadsMessage(Some(self.0.clone())))
    }
}

/// Tells the Raft thread that reads are waiting. If that thread has exited, this message is
/// dropped, which closes the callers' channels.
pub(super) struct ReadsMessage(Option<SharedReads>);

impl ReadsMessage {
    /// Takes all waiting reads. The next read that is added produces a new message.
    pub(super) fn take(mut self) -> Vec<(Instant, Answer)> {
        self.remove()
    }

    fn remove(&mut self) -> Vec<(Instant, Answer)> {
        self.0.take().map_or_else(Vec::new, |reads| std::mem::take(&mut *reads.lock()))
    }
}

impl Drop for ReadsMessage {
    fn drop(&mut self) {
        drop(self.remove());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_share_a_message_until_it_is_taken() {
        let reads = WaitingReads::default();
        let add = || {
            let (reply, response) = Answer::channel();
            (reads.add(reply), response)
        };
        let (message, _first) = add();
        let (None, _second) = add() else { panic!("there is a message already") };
        assert_eq!(message.unwrap().take().len(), 2);
        let (message, mut third) = add();
        let (_, mut fourth) = add();
        drop(message);
        for response in [&mut third, &mut fourth] {
            assert_eq!(response.try_recv(), Err(oneshot::error::TryRecvError::Closed));
        }
        assert!(add().0.is_some());
    }
}
