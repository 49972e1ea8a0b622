//! The client's methods for the history of keys: changes with their authors, differences, and undo.

use std::sync::Arc;

use raft_kv_formats::messages::call;
use raft_kv_store::Command;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{DiffPage, DiffRequest, HistoryPage, HistoryRequest, UndoPreview, UndoRequest};

use super::client::Client;
use super::reply::Reply;

impl Client {
    /// Returns this client with a reason, which is recorded together with the author of each change
    /// that it makes. Anyone who may read one of the changed keys can also read the reason.
    ///
    /// Writes are rejected if the reason contains control characters, or is longer than 256 bytes.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// client.clone().with_reason("ticket 4711").put("services/web", "replicas=5").await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_reason(mut self, reason: impl Into<String>) -> Self {
        Arc::make_mut(self.origin.annotation.get_or_insert_default()).reason = reason.into();
        self
    }

    /// Returns one page of the changes to a key or range, newest first, with their authors. The
    /// read is linearizable. To read the next page, repeat the request with [`HistoryPage::next`]
    /// in its `page` field.
    ///
    /// Changes that have been compacted are missing. However, the history of a single key also
    /// includes the older versions that rollback points have preserved.
    ///
    /// ```no_run
    /// # use raft_kv::history::HistoryRequest;
    /// # use raft_kv::{Client, KeyRange};
    /// # async fn example(client: Client) -> Result<(), raft_kv::Error> {
    /// let request = HistoryRequest::new(KeyRange::key("services/web")).limit(10);
    /// let page = client.history(request).await?.body;
    /// for change in page.changes {
    ///     if let (None, Some(by)) = (change.new, change.by) {
    ///         println!("deleted in revision {} by {}", change.revision, by.author);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`] without permission to read the range, and
    /// [`Rejection::FutureRevision`] if a revision does not exist yet. The
    /// [common errors](Self#errors) for reads also apply. Cancel safe.
    pub async fn history(&self, request: HistoryRequest) -> Result<Reply<HistoryPage>, Error> {
        self.send(call::History(request)).await
    }

    /// Returns one page of the differences between two revisions, rollback points or times. Each
    /// difference names the author of the key's last change. To read the next page, repeat the
    /// request with [`DiffPage::next`] in its `page` field.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`] without permission to read the range. If one of the two states
    /// cannot be read, returns [`Rejection::Compacted`], [`Rejection::FutureRevision`],
    /// [`Rejection::ObjectNotFound`] or [`Rejection::Invalid`]. The [common errors](Self#errors)
    /// for reads also apply. Cancel safe.
    pub async fn diff(&self, request: DiffRequest) -> Result<Reply<DiffPage>, Error> {
        self.send(call::Diff(request)).await
    }

    /// Reports what [`undo`](Self::undo) would do now, and which later changes conflict with it,
    /// without changing anything.
    ///
    /// # Errors
    /// The same as for [`undo`](Self::undo), except for conflicts. Cancel safe.
    pub async fn preview_undo(&self, request: UndoRequest) -> Result<Reply<UndoPreview>, Error> {
        Ok(self.send(call::UndoPreview(request)).await?.map(|preview| *preview))
    }

    /// Reverts a revision by restoring the previous value of each key that it changed. Returns the
    /// number of reverted keys. The undo is a single new revision, which can itself be undone. If
    /// no key needs to change, no revision is created.
    ///
    /// A restored key is attached to its previous lease if that lease still exists and the caller
    /// may use it. Otherwise, the key has no lease.
    ///
    /// ```no_run
    /// # use raft_kv::history::UndoRequest;
    /// # use raft_kv::Client;
    /// # async fn example(client: Client) -> Result<(), raft_kv::Error> {
    /// let mistake = client.put("services/web", "replicas=0").await?;
    /// client.undo(UndoRequest::new(mistake)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - [`Rejection::UndoConflict`] if one of the keys has changed since that revision.
    /// - [`Rejection::Auth`] if the caller may not read and write the range.
    /// - [`Rejection::ObjectNotFound`] if the revision changed no key in the range.
    /// - [`Rejection::Invalid`] if the revision has been compacted, changed tasks or state, or
    ///   exceeds the size limit for a delete.
    ///
    /// The [common errors](Self#errors) for writes also apply. If cancelled, it may still take
    /// effect.
    pub async fn undo(&self, request: UndoRequest) -> Result<Reply<u64>, Error> {
        self.command_for(Command::undo(request)).await
    }
}
