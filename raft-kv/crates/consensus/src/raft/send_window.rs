//! Limits the bytes that a leader has sent to a follower without an acknowledgment. The follower
//! holds them in memory until they are on its disk.
//!
//! Raft limits only the number of messages. Many small ones keep the latency low, but as many large
//! ones exceed a small member's memory. So a follower has the whole window only while everything
//! that it lacks is small. One that is further behind gets full messages, and needs few at a time.

use std::collections::VecDeque;

use raft_kv_types::{Entry, Index};

use crate::limits::{
    MAX_APPEND_BYTES, MAX_CATCH_UP_APPENDS, MAX_INFLIGHT_APPENDS, MAX_NEAR_FOLLOWER_BYTES,
};

/// The sizes of the newest entries of the log.
#[derive(Debug)]
pub(super) struct SendWindow {
    /// The entries after this one have at most [`MAX_NEAR_FOLLOWER_BYTES`].
    near: Index,
    /// Those entries in groups of about one message: the last index, and the size.
    groups: VecDeque<(Index, usize)>,
    bytes: usize,
}

impl SendWindow {
    /// For a log that ends at `last`.
    pub(super) fn new(last: Index) -> Self {
        Self { near: last, groups: VecDeque::new(), bytes: 0 }
    }

    /// Notes entries that were added to the log. Those that they replace still count, which only
    /// makes a window smaller.
    pub(super) fn appended(&mut self, entries: &[Entry]) {
        let Some(last) = entries.last() else { return };
        let bytes: usize = entries.iter().map(Entry::size).sum();
        self.bytes += bytes;
        match self.groups.back_mut() {
            Some(group) if group.1 < MAX_APPEND_BYTES as usize => {
                *group = (last.index, group.1 + bytes);
            }
            _ => self.groups.push_back((last.index, bytes)),
        }

        while self.bytes > MAX_NEAR_FOLLOWER_BYTES {
            let (index, bytes) =
                self.groups.pop_front().expect("the bytes are those of the groups");
            self.near = index;
            self.bytes -= bytes;
        }
    }

    /// The number of unacknowledged messages for a follower that has the log up to `matched`.
    pub(super) fn messages(&self, matched: Index) -> usize {
        if matched >= self.near { MAX_INFLIGHT_APPENDS } else { MAX_CATCH_UP_APPENDS }
    }
}
