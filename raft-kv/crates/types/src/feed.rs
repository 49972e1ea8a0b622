//! Change feeds: named subscriptions whose position the cluster stores.

use bytes::Bytes;

use crate::limits::DEFAULT_FEED_MAX_LAG;
use crate::{Revision, setters, wire_enum, wire_report, wire_struct};

/// A subscription to the changes of the keys with a prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Feed {
    /// Its name, unique in the cluster: up to [`MAX_NAME_BYTES`](crate::limits::MAX_NAME_BYTES).
    pub name: String,
    /// Distinguishes it from earlier feeds with this name. Chosen when it is created.
    pub id: u64,
    /// The prefix of its keys; empty for all keys.
    pub prefix: Bytes,
    /// The user with access to it while authentication is enabled, besides administrators; may be empty.
    pub user: String,
    /// All changes up to this revision are acknowledged. For a new feed, 0 means the current revision.
    pub position: Revision,
    /// Compaction keeps the changes after the position, unless the cluster is more than this many revisions
    /// ahead of it. Revisions of all keys count. At least 1.
    pub max_lag: Revision,
}
wire_struct!(Feed { name, id, prefix, user, position, max_lag });

setters!(Feed { prefix: impl Into<Bytes>, user: impl Into<String>, position: Revision, max_lag: Revision });

impl Feed {
    /// A feed of all future changes of all keys.
    pub fn new(name: impl Into<String>) -> Self {
        let prefix = Bytes::new();
        let user = String::new();
        Self { name: name.into(), id: 0, prefix, user, position: 0, max_lag: DEFAULT_FEED_MAX_LAG }
    }

    /// Its state in a cluster with this current and this compacted revision.
    pub fn state(&self, revision: Revision, compacted: Revision) -> FeedState {
        // The changes of the compacted revision itself can still be watched.
        if compacted > self.position + 1 {
            FeedState::Expired
        } else if revision - self.position > self.max_lag {
            FeedState::AtRisk
        } else {
            FeedState::Healthy
        }
    }
}

/// Whether a feed still has all the changes after its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FeedState {
    /// It has them, and compaction keeps them.
    Healthy,
    /// It has them, but it lags by more than [`Feed::max_lag`]. The next compaction may remove them.
    AtRisk,
    /// Some were compacted. The feed can't be read any more.
    Expired,
}

impl FeedState {
    /// Its name in the output of commands and in the API.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::AtRisk => "at-risk",
            Self::Expired => "expired",
        }
    }
}

/// The feeds that a caller may read.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct FeedList {
    /// The feeds, ordered by name.
    pub feeds: Vec<Feed>,
    /// The oldest readable revision; -1 before the first compaction.
    pub compacted: Revision,
}
wire_report!(FeedList + Default { feeds, compacted });

/// A command that changes feeds. It makes no revision.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FeedChange {
    /// Creates a feed.
    Create(Feed),
    /// Removes a feed.
    Remove {
        /// Its name.
        name: String,
    },
    /// Moves the position of a feed forward.
    Acknowledge {
        /// Its name.
        name: String,
        /// Its ID.
        id: u64,
        /// The new position. An older one changes nothing.
        position: Revision,
    },
}
wire_enum!(FeedChange { 1 => Create(feed), 2 => Remove { name }, 3 => Acknowledge { name, id, position } });
