//! Any number of independent changes, divided among transactions that run at the same time.

use futures_util::future::join_all;
use parking_lot::Mutex;
use raft_kv_types::Revision;
use raft_kv_types::error::{Error, Rejection};

use crate::limits::{MAX_BATCH_COMPARES, MAX_CHANGES_PER_TXN, MAX_PIPELINED_TXNS};
use crate::store::{Clock, KeyValueStore};
use crate::{Change, Orchestrator};

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Applies any number of independent changes, in no particular order and in few transactions.
    /// Returns the highest revision of these transactions, or 0 if there are no changes.
    ///
    /// # Errors
    /// The same as for [`batch`](Self::batch). If any change is malformed, none is made. After any
    /// other error, or if the call is cancelled, some changes may have been made.
    pub async fn apply_all(&self, mut changes: Vec<Change>) -> Result<Revision, Error> {
        for change in &mut changes {
            self.prepare(change)?;
        }

        let waiting = Mutex::new(divide(&changes));
        // Each pipeline runs to its end even if another has failed, so that a controller knows
        // about all its writes.
        let results =
            join_all([(); MAX_PIPELINED_TXNS].map(|()| self.commit_groups(&waiting))).await;
        results.into_iter().try_fold(0, |highest, result| Ok(highest.max(result?)))
    }

    /// Commits groups from `waiting` until none is left, splitting any group that is too large.
    async fn commit_groups(&self, waiting: &Mutex<Vec<&[Change]>>) -> Result<Revision, Error> {
        let mut last = 0;
        loop {
            let Some(group) = waiting.lock().pop() else { return Ok(last) };
            let _turn = self.commits.pipeline.acquire().await;
            match self.batch(group.to_vec()).await {
                Ok((revision, _)) => last = revision,
                Err(Error::Rejected(why)) if group.len() > 1 && is_too_large(&why) => {
                    waiting.lock().extend(group.chunks(group.len().div_ceil(2)).rev());
                }
                Err(error) => {
                    waiting.lock().clear();
                    return Err(error);
                }
            }
        }
    }
}

/// Whether a smaller group may be accepted.
fn is_too_large(why: &Rejection) -> bool {
    match why {
        Rejection::BatchTooLarge { .. } | Rejection::RequestTooLarge { .. } => true,
        // The store limits the size of what a transaction deletes and replaces.
        Rejection::Invalid { field, .. } => field == "range" || field == "transaction",
        _ => false,
    }
}

/// Divides the changes into groups that usually fit into a transaction. The groups are returned in
/// reverse order, so that they can be popped.
fn divide(mut changes: &[Change]) -> Vec<&[Change]> {
    let mut groups = Vec::new();
    while !changes.is_empty() {
        let mut conditions = 0;
        let fitting = changes.iter().take(MAX_CHANGES_PER_TXN).take_while(|change| {
            conditions += match change {
                Change::CreateTask(task, None) if task.id.is_empty() => 0,
                Change::CreateTask(..) | Change::SetDesired { .. } | Change::DeleteTask(_) => 1,
                Change::Assign { .. } | Change::Adopt(_) => 2,
                Change::Create(_) | Change::Update(_) | Change::Delete(..) => 3,
            };
            conditions < MAX_BATCH_COMPARES
        });
        let (group, rest) = changes.split_at(fitting.count());
        groups.push(group);
        changes = rest;
    }
    groups.reverse();
    groups
}
