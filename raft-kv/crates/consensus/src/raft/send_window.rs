//! Limits the unacknowledged bytes that a leader has in flight to a follower, because the follower
//! has to hold them in memory until they are on its disk.
//!
//! raft-rs limits only the number of messages. Allowing many small messages keeps the latency low,
//! but the same number of large messages would exceed a small member's memory. A follower therefore
//! gets the full window only while its replication lag is small. A follower that is further behind
//! receives full-sized messages, and needs only a few of them at a time.

use std::collections::VecDeque;

use raft_kv_types::{Entry, Index};

use crate::limits::{MAX_APPEND_BYTES, MAX_CATCH_UP_APPENDS, MAX_INFLIGHT_APPENDS};

/// The replication lag beyond which a follower counts as catching up, in bytes.
const MAX_NEAR_FOLLOWER_BYTES: usize = 8 * 1024 * 1024;

/// The sizes of the newest entries of the log.
#[derive(Debug)]
pub(super) struct SendWindow {
    /// The entries after this index take at most [`MAX_NEAR_FOLLOWER_BYTES`] in total.
    near: Index,
    /// The last index and the size of each group of these entries. A group fills about one message.
    groups: VecDeque<(Index, usize)>,
    bytes: usize,
}

impl SendWindow {
    /// For a log that ends at `last`.
    pub(super) fn new(last: Index) -> Self {
        Self { near: last, groups: VecDeque::new(), bytes: 0 }
    }

    /// Records entries that were appended to the log. Any entries that they replace keep counting,
    /// which is harmless because it only makes a window smaller.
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

    /// Returns how many messages may be in flight to a follower that has acknowledged the log up to
    /// `matched`.
    pub(super) fn messages(&self, matched: Index) -> usize {
        if matched >= self.near { MAX_INFLIGHT_APPENDS } else { MAX_CATCH_UP_APPENDS }
    }
}
