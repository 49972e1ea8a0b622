//! Reads the stored list of change feeds. `feeds.rs` changes it.

use raft_kv_types::Feed;
use raft_kv_types::error::{Rejection, StorageFailure};

use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// Returns all feeds, ordered by name.
pub fn feeds(view: &dyn StateView) -> Result<Vec<Feed>, StorageFailure> {
    Ok(load(view, Table::Meta, meta::FEEDS)?.unwrap_or_default())
}

/// The rejection for a name that no feed has.
pub fn unknown_feed(name: &str) -> Rejection {
    Rejection::ObjectNotFound { what: format!("feed {name:?}; `raft-kv feed ls` lists the feeds") }
}
