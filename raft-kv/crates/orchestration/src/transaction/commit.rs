//! Runs a transaction until it commits. After a conflict, it is prepared again. If its outcome is
//! unknown, the same request is repeated until the store reports the outcome.

use std::time::Duration;

use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, NotDone};
use raft_kv_types::{Header, IdempotencyKey, Revision, Txn, TxnResponse};

use super::commit_state::OnUnknown;
use super::txn_builder::TxnBuilder;
use crate::controller::controller_writes::Effects;
use crate::limits::MAX_ORCHESTRATION_ATTEMPTS;
use crate::store::{Clock, KeyValueStore};
use crate::{Fence, Orchestrator, Transaction, mutation};

/// Longest pause before a change that conflicts with concurrent changes is attempted again.
const MAX_CONFLICT_PAUSE: Duration = Duration::from_millis(200);
/// How long a transaction with an unknown outcome is sent again to learn the outcome.
const UNKNOWN_OUTCOME_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause before a request with an unknown outcome is sent again.
const REPEAT_PAUSE: Duration = Duration::from_secs(1);
/// Number of attempts that follow each other without a pause.
const IMMEDIATE_ATTEMPTS: usize = 3;
/// Pause before the first delayed attempt. It doubles up to [`MAX_CONFLICT_PAUSE`].
const FIRST_CONFLICT_PAUSE: Duration = Duration::from_millis(8);

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Runs `body` until its changes are committed. Returns the revision of the commit, or the
    /// revision of the reads if there were no changes.
    // With `AsyncFnMut`, the compiler can't prove that the future is `Send`.
    pub(crate) async fn run<T>(
        &self,
        on_unknown: OnUnknown,
        body: impl AsyncFnOnce(&mut Transaction<'_, S, C>) -> Result<T, Error> + Clone,
    ) -> Result<(Revision, T), Error> {
        self.run_with_error(on_unknown, body).await
    }

    /// Like [`run`](Self::run), for any type of error.
    pub(crate) async fn run_with_error<T, E: From<Error>>(
        &self,
        on_unknown: OnUnknown,
        body: impl AsyncFnOnce(&mut Transaction<'_, S, C>) -> Result<T, E> + Clone,
    ) -> Result<(Revision, T), E> {
        let mut backoff =
            Backoff::with_seed(FIRST_CONFLICT_PAUSE, MAX_CONFLICT_PAUSE, self.clock.random());

        for attempt in 0..MAX_ORCHESTRATION_ATTEMPTS {
            if attempt >= IMMEDIATE_ATTEMPTS {
                self.clock.sleep(backoff.next_pause()).await;
            }

            let mut tx = Transaction::new(self);
            let result = body.clone()(&mut tx).await;
            if let Some((kind, wanted)) = tx.missing_indexes.take() {
                Box::pin(self.ensure_indexes(&kind, wanted)).await?;
                continue;
            }

            if tx.builder.is_compacted() {
                continue;
            }

            let value = result?;
            if let Some(revision) = self.commit(tx.finish()?, on_unknown).await? {
                return Ok((revision, value));
            }
        }
        Err(Error::NotDone(NotDone::Busy).into())
    }

    /// Commits a transaction and returns its revision; `None` if a condition failed and nothing was
    /// written.
    pub(crate) async fn commit(
        &self,
        txn: TxnBuilder<'_, S>,
        on_unknown: OnUnknown,
    ) -> Result<Option<Revision>, Error> {
        if txn.is_empty() {
            if let Some(fence) = &self.fence {
                fence.check(&self.store).await?;
            }
            return Ok(Some(txn.revision()));
        }

        let effects = Effects::of(&txn);
        let changes_reserved_keys = effects.changes_reserved_keys;
        let fence = if mutation!(IgnoreFence) { None } else { self.fence.as_ref() };
        let request = txn.request(fence.map(Fence::compare))?;
        let (header, response) = match on_unknown {
            OnUnknown::Fail if self.controller_writes.is_none() => self.store.txn(request).await?,
            OnUnknown::Fail | OnUnknown::Resolve => self.send_until_known(request, effects).await?,
        };

        if !response.succeeded {
            // A lost fence is an error, whereas any other failed condition is a conflict.
            if let Some(fence) = fence {
                fence.check(&self.store).await?;
            }
            return Ok(None);
        }

        if changes_reserved_keys {
            self.commits.changed_reserved_keys(header.revision);
        }
        Ok(Some(header.revision))
    }

    async fn send_until_known(
        &self,
        request: Txn,
        effects: Effects,
    ) -> Result<(Header, TxnResponse), Error> {
        let key = self.commits.take_key(&self.clock);
        let pending = self.controller_writes.as_ref().map(|writes| writes.begin(key, effects));

        let result = match self.store.txn_once(key, request.clone()).await {
            Err(unknown @ Error::Unknown(_)) => {
                Ok(self.repeat(key, request).await.ok_or(unknown)?)
            }
            known => known,
        };

        if let Some(pending) = pending {
            let committed = result.as_ref().ok().filter(|(_, response)| response.succeeded);
            pending.finish(committed.map(|(header, _)| header.revision));
        }
        self.commits.return_key(key);
        result
    }

    /// Repeats a request that may have been executed, and returns its response. An error from a
    /// repetition says nothing about the first attempt, because it can occur before the key is
    /// looked up.
    async fn repeat(&self, key: IdempotencyKey, request: Txn) -> Option<(Header, TxnResponse)> {
        let deadline = self.clock.now() + UNKNOWN_OUTCOME_TIMEOUT;
        loop {
            match self.store.txn_once(key, request.clone()).await {
                Ok(response) => return Some(response),
                Err(Error::NotDone(_) | Error::Unknown(_)) if self.clock.now() < deadline => {}
                Err(_) => return None,
            }
            self.clock.sleep(REPEAT_PAUSE).await;
        }
    }
}
