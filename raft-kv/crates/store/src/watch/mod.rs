//! Watches: decides which events each watcher receives.
//!
//! Each watcher receives every matching event once, in order and without gaps. The events of a
//! revision are delivered together, and a watch can be resumed after any batch. A progress
//! notification means that all earlier events have been delivered. If events are missing because
//! the history was compacted, the watcher is notified and the watch ends.
//!
//! This module uses no clock and no threads. It stores only the position of each watcher, not its
//! events.

mod history;
mod hub;
mod ready_queue;
mod recent_changes;
mod search;
mod watcher_index;

pub use history::{HistoryChunk, HistoryRange, Matches};
pub use hub::{Position, WatchHub, WatchHubOptions, WatchPoll};
pub use ready_queue::ReadyQueue;
pub use search::{HistorySearch, Query};
pub use watcher_index::WatcherId;
