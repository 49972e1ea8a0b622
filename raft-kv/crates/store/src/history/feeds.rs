//! Change feeds. A feed is only a position in the history of keys; its changes are read with a watch.
//! Compaction must not remove the changes after the position while the feed is within its limit.
//!
//! The positions are not keys, because each acknowledgement would then be another change to deliver.

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::validate::is_plain_name;
use raft_kv_types::{Feed, FeedChange, FeedState, Revision};

use super::feed_list::{feeds, unknown_feed};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::command::CommandResponse;
use crate::command::field_limits::text;
use crate::limits::{
    FEED_SKIP_REVISIONS, MAX_AUTH_NAME_BYTES, MAX_FEED_PREFIX_BYTES, MAX_FEEDS, MAX_NAME_BYTES,
};
use crate::mutation;
use crate::tables::format::{log_key, logged_changes, meta};
use crate::tables::{StateView, Table};

/// Rejects a change that exceeds a limit.
pub fn validate(change: &FeedChange) -> Result<(), Rejection> {
    let (FeedChange::Create(Feed { name, .. })
    | FeedChange::Remove { name }
    | FeedChange::Acknowledge { name, .. }) = change;
    text("feed name", name, MAX_NAME_BYTES)?;
    let FeedChange::Create(feed) = change else { return Ok(()) };
    if !is_plain_name(name) {
        return Err(Rejection::invalid("feed name", "use only letters, digits, `-`, `_` and `.`"));
    }
    if !feed.user.is_empty() {
        text("user", &feed.user, MAX_AUTH_NAME_BYTES)?;
    }
    if feed.prefix.len() > MAX_FEED_PREFIX_BYTES {
        let why = format!("it has {} bytes, the limit is {MAX_FEED_PREFIX_BYTES}", feed.prefix.len());
        return Err(Rejection::invalid("prefix", why));
    }
    if feed.position < 0 {
        return Err(Rejection::invalid("position", "it must not be negative"));
    }
    if feed.max_lag < 1 {
        return Err(Rejection::invalid("maximum lag", "it must be at least 1 revision"));
    }
    Ok(())
}

/// Applies a change that has been [validated](validate).
pub fn change(batch: &mut ApplyBatch, change: &FeedChange) -> Result<CommandResponse, ApplyError> {
    let mut all = feeds(batch.view())?;
    let find = |name: &String| all.binary_search_by(|feed| feed.name.cmp(name));
    let existing = |requested: Revision| match requested <= batch.state.revision {
        true => Ok(requested),
        false => Err(Rejection::FutureRevision { requested, current: batch.state.revision }),
    };
    let response = match change {
        FeedChange::Create(feed) => {
            let Err(at) = find(&feed.name) else {
                return Err(Rejection::NameTaken { kind: "feed".into(), name: feed.name.clone() }.into());
            };
            if all.len() >= MAX_FEEDS {
                let why = format!("the cluster already has {MAX_FEEDS} feeds; remove one first");
                return Err(Rejection::invalid("feed", why).into());
            }
            let position = if feed.position == 0 { batch.state.revision } else { existing(feed.position)? };
            if position < batch.state.compacted {
                return Err(
                    Rejection::Compacted { requested: position, compacted: batch.state.compacted }.into()
                );
            }
            all.insert(at, feed.clone().position(position));
            CommandResponse::Feed(Box::new(all[at].clone()))
        }
        FeedChange::Remove { name } => {
            let at = find(name).map_err(|_| unknown_feed(name))?;
            all.remove(at);
            CommandResponse::Done
        }
        FeedChange::Acknowledge { name, id, position } => {
            let at = find(name).map_err(|_| unknown_feed(name))?;
            // The new feed may need changes that the reader of the old one has never seen.
            if all[at].id != *id && !mutation!(AcknowledgeReplacedFeed) {
                let what = format!("feed {name:?} with the ID {id:016x}; it was replaced, so read it again");
                return Err(Rejection::ObjectNotFound { what }.into());
            }
            // Otherwise the feed would look as if it had missed nothing.
            let is_expired = all[at].state(batch.state.revision, batch.state.compacted) == FeedState::Expired;
            if is_expired && !mutation!(AcknowledgeExpiredFeed) {
                let requested = all[at].position + 1;
                let compacted = batch.state.compacted;
                return Err(Rejection::Compacted { requested, compacted }.into());
            }
            all[at].position = all[at].position.max(existing(*position)?);
            CommandResponse::Done
        }
    };
    batch.overlay.put(Table::Meta, meta::FEEDS, &all);
    Ok(response)
}

/// Leaves the feeds of a deleted user to administrators, so that a new user with its name does not get them.
pub fn forget_user(batch: &mut ApplyBatch, name: &str) -> Result<(), StorageFailure> {
    let mut all = feeds(batch.view())?;
    if all.iter().any(|feed| feed.user == name) {
        all.iter_mut().filter(|feed| feed.user == name).for_each(|feed| feed.user.clear());
        batch.overlay.put(Table::Meta, meta::FEEDS, &all);
    }
    Ok(())
}

/// Lets all feeds expire after a restore or a recovery has compacted the whole history. Their consumers may
/// have seen changes that are now lost, however little the revision was raised.
pub fn expire_all(batch: &mut ApplyBatch) -> Result<(), StorageFailure> {
    let mut all = feeds(batch.view())?;
    if !all.is_empty() {
        all.iter_mut().for_each(|feed| feed.position = feed.position.min(batch.state.compacted - 2));
        batch.overlay.put(Table::Meta, meta::FEEDS, &all);
    }
    Ok(())
}

/// Before a compaction up to `target`, moves the feeds that would expire past the changes of other keys. Their
/// consumers have nothing to receive there, and acknowledge such revisions only now and then. Returns how far
/// the compaction may go.
pub fn skip_other_keys(
    batch: &mut ApplyBatch,
    target: Revision,
    may_expire: impl Fn(FeedState) -> bool,
) -> Result<Revision, StorageFailure> {
    let mut all = feeds(batch.view())?;
    let mut limit = target;
    let mut has_moved = false;
    for feed in &mut all {
        let is_at_risk = may_expire(feed.state(batch.state.revision, batch.state.compacted));
        if !is_at_risk || !(2..=FEED_SKIP_REVISIONS).contains(&(target - feed.position)) {
            continue;
        }
        let (position, is_log_end) = last_of_other_keys(batch.view(), feed, target)?;
        if is_log_end {
            // The latest revisions of the current entry have no record yet, so their keys are unknown.
            limit = limit.min(position);
        }
        has_moved |= position > feed.position;
        feed.position = position;
    }
    if has_moved {
        batch.overlay.put(Table::Meta, meta::FEEDS, &all);
    }
    Ok(limit)
}

/// Returns the last revision up to `target` before the next change of the feed's keys, and whether the log
/// ended first.
fn last_of_other_keys(
    view: &dyn StateView,
    feed: &Feed,
    target: Revision,
) -> Result<(Revision, bool), StorageFailure> {
    let mut last = feed.position;
    for pair in view.scan(Table::Log, &log_key(feed.position + 1, 0), None) {
        let (key, value) = pair?;
        for (revision, change) in logged_changes(&key, value)? {
            if revision > target {
                return Ok((target, false));
            }
            if revision > feed.position && change.key.starts_with(&feed.prefix) {
                return Ok((revision - 1, false));
            }
            last = last.max(revision);
        }
    }
    Ok((last, true))
}

/// The highest revision up to which feeds let the history be compacted, if they limit it.
pub fn compaction_limit(
    view: &dyn StateView,
    revision: Revision,
    compacted: Revision,
) -> Result<Option<Revision>, StorageFailure> {
    let holds = |feed: &Feed| {
        feed.state(revision, compacted) == FeedState::Healthy && !mutation!(CompactIgnoresFeeds)
    };
    Ok(feeds(view)?.into_iter().filter(holds).map(|feed| feed.position).min())
}
