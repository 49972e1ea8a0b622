//! The client's methods for the history of keys: changes with their authors, differences, and undo.

use std::sync::Arc;

use raft_kv_formats::messages::call;
use raft_kv_store::Command;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    DiffPage, DiffRequest, Header, HistoryPage, HistoryRequest, UndoPreview, UndoRequest,
};

use super::client::Client;

impl Client {
    /// The same client with a reason, which is recorded with the author of each of its changes.
    /// Every caller that may read one of the changed keys can read it.
    ///
    /// Writes are rejected if the reason has control characters or more than
    /// [`MAX_REASON_BYTES`](crate::limits::MAX_REASON_BYTES).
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

    /// One page of the changes of a key or range, the newest first, with their authors. The read is
    /// linearizable. To get the next page, pass [`HistoryPage::next`] until there is none.
    ///
    /// Compacted changes are missing. For a single key, the list ends with those that rollback
    /// points keep.
    ///
    /// ```no_run
    /// # use raft_kv::history::HistoryRequest;
    /// # use raft_kv::{Client, KeyRange};
    /// # async fn example(client: Client) -> Result<(), raft_kv::Error> {
    /// let (_, page) = client.history(HistoryRequest::new(KeyRange::key("services/web")).limit(10)).await?;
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
    /// [`Rejection::Auth`] without permission to read the range, [`Rejection::FutureRevision`]; and
    /// those of any [read](Self#errors). Cancel safe.
    pub async fn history(&self, request: HistoryRequest) -> Result<(Header, HistoryPage), Error> {
        self.send(call::History(request)).await
    }

    /// One page of the differences between two revisions, rollback points or times, each with the
    /// author of its last change. To get the next page, pass [`DiffPage::next`] until there is
    /// none.
    ///
    /// # Errors
    /// [`Rejection::Auth`] without permission to read the range. [`Rejection::Compacted`],
    /// [`Rejection::FutureRevision`], [`Rejection::ObjectNotFound`] or [`Rejection::Invalid`] for a
    /// state that can't be read; and those of any [read](Self#errors). Cancel safe.
    pub async fn diff(&self, request: DiffRequest) -> Result<(Header, DiffPage), Error> {
        self.send(call::Diff(request)).await
    }

    /// What [`undo`](Self::undo) would do now, and which later changes conflict with it. Changes
    /// nothing.
    ///
    /// # Errors
    /// Those of [`undo`](Self::undo), except for conflicts. Cancel safe.
    pub async fn preview_undo(&self, request: UndoRequest) -> Result<(Header, UndoPreview), Error> {
        self.send(call::UndoPreview(request)).await.map(|(header, preview)| (header, *preview))
    }

    /// Writes the keys that a revision changed as they were before it. This is one new revision,
    /// which can be undone in turn. Returns the number of keys that changed; if there are none, no
    /// revision is made.
    ///
    /// A key returns to its lease if that still exists and the caller may use it. Otherwise it has
    /// none.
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
    /// [`Rejection::UndoConflict`] if a key has changed since. [`Rejection::Auth`] without
    /// permission to read and write the range. [`Rejection::ObjectNotFound`] if the revision
    /// changed no key in the range. [`Rejection::Invalid`] if it was compacted, changed tasks or
    /// state, or is larger than a delete may be; and those of any [write](Self#errors). If
    /// cancelled, it may still take effect.
    pub async fn undo(&self, request: UndoRequest) -> Result<(Header, u64), Error> {
        self.command_for(Command::Undo(request)).await
    }
}
