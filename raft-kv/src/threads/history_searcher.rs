//! Runs the history searches of all of a member's watchers on one blocking thread, which exits when
//! no search is left.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::StateStore;
use raft_kv_store::watch::{HistorySearch, Matches, Query};
use raft_kv_types::error::{Error, StorageFailure};

use super::shared::{AbortOnPanic, stopped};

/// The number of changes that one step examines. New searches are added between steps.
const STEP_CHANGES: usize = 16 * 1024;

/// A callback that receives the result of a search. Dropping it cancels the search.
pub(crate) type OnFound = dyn Fn(Result<Matches, Error>) + Send + Sync;

#[derive(Default)]
pub(crate) struct HistorySearcher {
    /// The searches that have not begun yet; `None` while the thread is not running.
    inbox: Mutex<Option<Vec<NewSearch>>>,
}

type NewSearch = (Query, Weak<OnFound>);

impl HistorySearcher {
    pub(crate) fn search(self: &Arc<Self>, state: &StateDb, query: Query, on_found: &Arc<OnFound>) {
        let mut inbox = self.inbox.lock();
        if inbox.is_none() {
            let searcher = self.clone();
            let state = state.clone();
            tokio::task::spawn_blocking(move || searcher.run(&state));
        }
        inbox.get_or_insert_default().push((query, Arc::downgrade(on_found)));
    }

    fn run(&self, state: &StateDb) {
        let _guard = AbortOnPanic;
        let mut search = HistorySearch::default();

        while let Some(added) = self.take_added(search.is_empty()) {
            for (query, owner) in added {
                if let Err(failed) = state.view(|view| search.add(view, query, owner.clone())) {
                    report(&owner, Err(&failed));
                }
            }
            search.cancel(|owner| owner.strong_count() == 0);

            match state.view(|view| search.step(view, STEP_CHANGES)) {
                Ok(ended) => {
                    ended.into_iter().for_each(|(owner, matches)| report(&owner, Ok(matches)))
                }
                Err(failed) => search.cancel(|owner| {
                    report(owner, Err(&failed));
                    true
                }),
            }
        }
    }

    /// Takes the searches that have been added. Returns `None` if the thread should exit.
    fn take_added(&self, is_idle: bool) -> Option<Vec<NewSearch>> {
        let mut inbox = self.inbox.lock();
        inbox.take_if(|added| is_idle && added.is_empty());
        inbox.as_mut().map(std::mem::take)
    }
}

fn report(owner: &Weak<OnFound>, result: Result<Matches, &StorageFailure>) {
    if let Some(on_found) = owner.upgrade() {
        on_found(result.map_err(stopped));
    }
}
