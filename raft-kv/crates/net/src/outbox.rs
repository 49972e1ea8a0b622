//! The outgoing frames for one peer, in one queue per priority. Queueing never blocks; frames that
//! exceed the limit are dropped instead.

use std::collections::VecDeque;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::limits::MAX_PEER_OUTBOX_BYTES;

/// Maximum number of frames queued for one member.
const MAX_PEER_OUTBOX_FRAMES: usize = 4096;

/// Selects one of the two streams to a peer. Frames are ordered within a stream, but not between
/// the streams.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FramePriority {
    /// Votes, heartbeats and read index messages. They can overtake log entries.
    Urgent,
    /// All messages that carry log entries.
    Append,
}

impl FramePriority {
    /// Maximum number of queued bytes.
    fn max_bytes(self) -> usize {
        match self {
            // Urgent frames are small. They have their own budget, so that log entries can't
            // displace them.
            Self::Urgent => MAX_PEER_OUTBOX_BYTES / 16,
            Self::Append => MAX_PEER_OUTBOX_BYTES,
        }
    }
}

/// Maximum number of bytes and frames in one write.
const BATCH_BYTES: usize = 1024 * 1024;
const BATCH_FRAMES: usize = 256;

#[derive(Default)]
struct FrameQueue {
    frames: VecDeque<Bytes>,
    bytes: usize,
}

#[derive(Default)]
struct OutboxState {
    queues: [FrameQueue; 2],
    open: bool,
}

/// The queued frames for one peer.
#[derive(Default)]
pub(crate) struct Outbox {
    state: Mutex<OutboxState>,
    filled: [Notify; 2],
}

impl Outbox {
    /// Starts to accept frames.
    pub(crate) fn open(&self) {
        self.state.lock().open = true;
    }

    /// Returns whether frames are accepted, which is the case while there is a connection.
    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().open
    }

    /// Stops accepting frames and drops the queued ones. Returns whether any were queued.
    pub(crate) fn close(&self) -> bool {
        let mut state = self.state.lock();
        let had_frames = state.queues.iter().any(|queue| !queue.frames.is_empty());
        *state = OutboxState::default();
        had_frames
    }

    /// Queues `frames` and returns whether all of them fit. Once a frame does not fit, all later
    /// frames for the same queue are dropped too, because Raft recovers faster from a missing tail
    /// than from a gap in the middle.
    pub(crate) fn push(&self, frames: Vec<(FramePriority, Bytes)>) -> bool {
        let mut state = self.state.lock();
        if !state.open {
            return frames.is_empty();
        }

        let mut added = [false; 2];
        let mut full = [false; 2];
        for (priority, frame) in frames {
            let index = priority as usize;
            let queue = &mut state.queues[index];
            let fits = queue.frames.len() < MAX_PEER_OUTBOX_FRAMES
                && queue.bytes + frame.len() <= priority.max_bytes();
            if full[index] || !fits {
                full[index] = true;
                continue;
            }
            queue.bytes += frame.len();
            queue.frames.push_back(frame);
            added[index] = true;
        }

        drop(state);
        added.iter().zip(&self.filled).filter(|(added, _)| **added).for_each(|(_, filled)| {
            filled.notify_one();
        });
        full == [false; 2]
    }

    /// Waits for frames in a queue and takes as many as one write may contain.
    pub(crate) async fn take(&self, priority: FramePriority) -> Vec<Bytes> {
        let index = priority as usize;
        loop {
            let batch = self.take_now(priority);
            if !batch.is_empty() {
                return batch;
            }
            self.filled[index].notified().await;
        }
    }

    fn take_now(&self, priority: FramePriority) -> Vec<Bytes> {
        let mut state = self.state.lock();
        let queue = &mut state.queues[priority as usize];

        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_FRAMES && bytes < BATCH_BYTES {
            let Some(frame) = queue.frames.pop_front() else { break };
            bytes += frame.len();
            batch.push(frame);
        }

        queue.bytes -= bytes;
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frames(priority: FramePriority, count: usize, len: usize) -> Vec<(FramePriority, Bytes)> {
        vec![(priority, Bytes::from(vec![0; len])); count]
    }

    #[test]
    fn frames_over_the_limit_are_dropped_in_their_queue_only() {
        let outbox = Outbox::default();
        assert!(!outbox.push(frames(FramePriority::Append, 1, 1)), "closed at first");
        outbox.open();
        let max = FramePriority::Append.max_bytes();
        assert!(outbox.push(frames(FramePriority::Append, 16, max / 16)));
        assert!(!outbox.push(frames(FramePriority::Append, 1, 1)));
        assert!(outbox.push(frames(FramePriority::Urgent, MAX_PEER_OUTBOX_FRAMES, 100)));
        assert!(!outbox.push(frames(FramePriority::Urgent, 1, 0)));
        assert_eq!(outbox.take_now(FramePriority::Append).len(), 1);
        assert!(outbox.push(frames(FramePriority::Append, 1, max / 16)));
        assert_eq!(outbox.take_now(FramePriority::Urgent).len(), BATCH_FRAMES);
        assert!(outbox.close());
        assert!(!outbox.close());
        assert!(!outbox.push(frames(FramePriority::Urgent, 1, 1)), "closed again");
    }

    #[test]
    fn after_a_dropped_frame_the_rest_is_dropped_too() {
        let outbox = Outbox::default();
        outbox.open();
        let mut all = frames(FramePriority::Append, 1, FramePriority::Append.max_bytes());
        all.extend(frames(FramePriority::Append, 1, 2));
        all.extend(frames(FramePriority::Append, 1, 0));
        assert!(!outbox.push(all));
        assert_eq!(outbox.take_now(FramePriority::Append).len(), 1);
        assert_eq!(outbox.take_now(FramePriority::Append).len(), 0);
    }
}
