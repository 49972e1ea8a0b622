//! Linearizable reads that the Raft thread has not taken yet. They share one message to it, and one
//! request to the engine: the quorum confirms the leader for all of them at once anyway.
//!
//! The round that confirms them starts after the Raft thread has taken them. So it covers every
//! read that was added before.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use raft_kv_engine::request::NodeResponse;
use raft_kv_types::error::Error;
use tokio::sync::oneshot;

/// Where the result of a request goes.
pub(super) type Answer = oneshot::Sender<Result<NodeResponse, Error>>;
/// Reads with their time of arrival.
type SharedReads = Arc<Mutex<Vec<(Instant, Answer)>>>;

/// The reads, with the times of their arrival.
#[derive(Default)]
pub(super) struct WaitingReads(SharedReads);

impl WaitingReads {
    /// Adds a read. The first one gets a message for the Raft thread, which takes all of them.
    pub(super) fn add(&self, answer: Answer) -> Option<ReadsMessage> {
        let mut reads = self.0.lock();
        reads.push((Instant::now(), answer));
        (reads.len() == 1).then(|| ReadsMessage(Some(self.0.clone())))
    }
}

/// A message that reads wait. If the Raft thread has ended, it is dropped, and with it their
/// callers' channels.
pub(super) struct ReadsMessage(Option<SharedReads>);

impl ReadsMessage {
    /// Takes all reads that wait now. The next one gets a message again.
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
            let (answer, response) = oneshot::channel();
            (reads.add(answer), response)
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
