//! A stream of objects, tasks or workers: first all existing ones, then every change. Each step
//! contains the state of a single revision.
//!
//! The last change of an object or task is never missed, whatever fails in between. Memory use is
//! limited to one page or one watch batch.

use std::collections::BTreeSet;

use futures_util::stream::{self, Stream};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{Event, KeyRange, NodeId, Revision, WatchBatch, WatchRequest};

use super::page::Page;
use crate::limits::{MAX_PAGE_BYTES, ORCHESTRATION_WATCH_RETRY_PAUSE};
use crate::listing::page;
use crate::orchestrator::Orchestrator;
use crate::records::layout;
use crate::records::object_records::opened;
use crate::records::stored::{node_of, object_of, task_of};
use crate::store::{Clock, KeyValueStore, WatchStream};
use crate::types::{Object, ObjectKey, Task, Worker};
use crate::{ObjectBy, TaskBy};

/// Maximum number of existing objects or tasks in one step of the initial listing of a watch.
const MAX_OBJECTS_PER_WATCH_STEP: usize = 200;

/// One step of the stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ChangeStep {
    /// Revision up to which the stream is complete. Pass it to [`follow`](Orchestrator::follow) to
    /// continue from there later.
    pub revision: Revision,
    /// More steps follow for the initial list, or for changes that are too large for one step.
    pub more: bool,
    /// Objects that were created or changed.
    pub objects: Vec<Object>,
    /// Deleted objects.
    pub removed_objects: Vec<ObjectKey>,
    /// Tasks that were created or changed, with their status.
    pub tasks: Vec<Task>,
    /// Deleted tasks.
    pub removed_tasks: Vec<String>,
    /// Workers that were created or changed.
    pub workers: Vec<Worker>,
    /// Deleted workers.
    pub removed_workers: Vec<NodeId>,
}

/// The items whose changes a stream reports.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FollowTarget {
    /// Objects of one kind. A change of the status alone is not reported; the status is current
    /// whenever something else changes.
    Objects(String),
    /// All tasks, including changes of their status.
    Tasks,
    /// All workers, including whether they are connected.
    Workers,
}

impl FollowTarget {
    fn range(&self) -> KeyRange {
        match self {
            Self::Objects(kind) => layout::objects(kind),
            Self::Workers => layout::nodes(),
            // The two prefixes are adjacent.
            Self::Tasks => {
                let statuses = layout::statuses();
                let tasks = layout::tasks();
                KeyRange { key: statuses.key, end: tasks.end }
            }
        }
    }

    /// Returns the ID of the object or task that an event belongs to.
    fn id_of(&self, event: &Event) -> Option<String> {
        let mut parts = layout::parts(&event.kv.key)?;
        let is_followed = match (self, parts.len(), parts[0].as_str()) {
            (Self::Objects(kind), 3, "o") => parts[1] == *kind,
            (Self::Tasks, 2, "t" | "s") => true,
            (Self::Workers, 2, "w") => u64::from_str_radix(&parts[1], 16).is_ok(),
            _ => false,
        };
        if is_followed { parts.pop() } else { None }
    }
}

/// A stream of objects or tasks; see [`Orchestrator::follow`].
#[derive(Debug)]
pub struct ChangeStream<S: KeyValueStore, C> {
    orchestrator: Orchestrator<S, C>,
    subject: FollowTarget,
    /// The next page of the initial list, until it is complete.
    listing: Option<Page>,
    complete_to: Revision,
    watch: Option<S::Watch>,
    changed: Option<PendingChanges>,
    /// Whether the last step announced that more changes from its revision will follow.
    revision_incomplete: bool,
}

/// Changes that the watch has reported, but that have not been read yet.
#[derive(Clone, Debug)]
struct PendingChanges {
    revision: Revision,
    /// Whether more of the revision follows.
    more: bool,
    ids: BTreeSet<String>,
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Follows objects, tasks or workers. The stream continues after the revision `after`, or
    /// starts with all existing ones if it is 0.
    pub fn follow(&self, subject: FollowTarget, after: Revision) -> ChangeStream<S, C> {
        let listing = (after <= 0).then(|| Page::first(MAX_OBJECTS_PER_WATCH_STEP));
        ChangeStream {
            orchestrator: self.clone(),
            subject,
            listing,
            complete_to: after,
            watch: None,
            changed: None,
            revision_incomplete: false,
        }
    }
}

impl<S: KeyValueStore, C: Clock> ChangeStream<S, C> {
    /// Returns the next step. Cancel safe, and can be called again after an error.
    ///
    /// # Errors
    /// [`Rejection::Compacted`] if the changes are no longer available: start again from 0. Errors
    /// of the store.
    pub async fn next(&mut self) -> Result<ChangeStep, Error> {
        self.ready().await?;
        let Some(PendingChanges { revision, more, ids }) = self.changed.clone() else {
            let page = self.listing.clone().expect("without changes, only the list is ready");
            return self.list(page).await;
        };

        let (mut followed, count) = self.read(revision, &ids).await?;
        let ids: BTreeSet<String> = ids.into_iter().skip(count).collect();
        followed.more = more || !ids.is_empty();
        followed.revision = if followed.more { self.complete_to } else { revision };

        self.changed = (!ids.is_empty()).then_some(PendingChanges { revision, more, ids });
        self.complete_to = followed.revision;
        self.revision_incomplete = followed.more;
        Ok(followed)
    }

    /// Waits until [`next`](Self::next) only has to read its step. Cancel safe.
    ///
    /// # Errors
    /// The same as for [`next`](Self::next).
    pub async fn ready(&mut self) -> Result<(), Error> {
        while self.listing.is_none() && self.changed.is_none() {
            self.wait_for_changes().await?;
        }
        Ok(())
    }

    /// Continues through another orchestrator of the same cluster, for example one with renewed
    /// permissions.
    pub fn set_orchestrator(&mut self, orchestrator: Orchestrator<S, C>) {
        self.orchestrator = orchestrator;
    }

    /// The steps as a [`Stream`], which ends after its first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<ChangeStep, Error>> + Send + Unpin {
        Box::pin(stream::try_unfold(self, async |mut steps| Ok(Some((steps.next().await?, steps)))))
    }

    async fn list(&mut self, page: Page) -> Result<ChangeStep, Error> {
        let mut followed = ChangeStep::default();
        let (revision, next) = match &self.subject {
            FollowTarget::Objects(kind) => {
                let listed = self.orchestrator.objects(kind, ObjectBy::All, page).await?;
                followed.objects = listed.items;
                (listed.revision, listed.next)
            }
            FollowTarget::Tasks => {
                let listed = self.orchestrator.tasks(TaskBy::All, page).await?;
                followed.tasks = listed.items;
                (listed.revision, listed.next)
            }
            FollowTarget::Workers => {
                let listed = self.orchestrator.workers(page).await?;
                followed.workers = listed.items;
                (listed.revision, listed.next)
            }
        };

        followed.more = next.is_some();
        followed.revision = if followed.more { 0 } else { revision };
        self.complete_to = followed.revision;
        self.listing =
            next.map(|after| Page { after: Some(after), limit: MAX_OBJECTS_PER_WATCH_STEP });
        Ok(followed)
    }

    /// Waits for the next batch from the watch, which is opened first if necessary.
    async fn wait_for_changes(&mut self) -> Result<(), Error> {
        let store = self.orchestrator.store();
        let watch = match &mut self.watch {
            Some(watch) => watch,
            none => {
                let range = self.subject.range();
                let start_revision = self.complete_to + 1;
                none.insert(
                    store
                        .watch(WatchRequest { range, start_revision, ..Default::default() })
                        .await?,
                )
            }
        };

        let (changes, more) = match watch.next().await {
            Ok(Some(WatchBatch::Changes(changes))) => (changes, false),
            Ok(Some(WatchBatch::Part(change))) => (vec![change], true),
            Ok(Some(WatchBatch::Progress(revision))) => {
                // Progress shows that an incomplete revision has ended, which the caller must be
                // told.
                match self.revision_incomplete {
                    true => {
                        self.changed =
                            Some(PendingChanges { revision, more: false, ids: BTreeSet::new() })
                    }
                    false => self.complete_to = self.complete_to.max(revision),
                }
                return Ok(());
            }
            Ok(Some(WatchBatch::Compacted(oldest))) => {
                self.watch = None;
                return Err(Rejection::Compacted {
                    requested: self.complete_to + 1,
                    compacted: oldest,
                }
                .into());
            }
            Ok(None) => {
                self.watch = None;
                self.orchestrator.clock().sleep(ORCHESTRATION_WATCH_RETRY_PAUSE).await;
                return Ok(());
            }
            Err(error) => {
                self.watch = None;
                return Err(error);
            }
        };

        let Some(revision) = changes.last().map(|change| change.revision) else { return Ok(()) };
        let events = changes.iter().flat_map(|change| &change.events);
        let ids = events.filter_map(|event| self.subject.id_of(event)).collect();
        self.changed = Some(PendingChanges { revision, more, ids });
        Ok(())
    }

    /// Reads as many of the first `ids` as fit into a step, and returns their number.
    async fn read(
        &mut self,
        at: Revision,
        ids: &BTreeSet<String>,
    ) -> Result<(ChangeStep, usize), Error> {
        let store = self.orchestrator.store();
        let mut step = ChangeStep::default();

        let count = match &self.subject {
            FollowTarget::Objects(kind) => step.read_objects(store, kind, ids, at).await?,
            FollowTarget::Tasks => step.read_tasks(store, ids, at).await?,
            FollowTarget::Workers => step.read_workers(store, ids, at).await?,
        };
        Ok((step, count))
    }
}

// Each of these adds as many of the first `ids` as fit, and returns their number. An item that does
// not exist at the revision `at` is added as removed.
impl ChangeStep {
    async fn read_objects(
        &mut self,
        store: &impl KeyValueStore,
        kind: &str,
        ids: &BTreeSet<String>,
        at: Revision,
    ) -> Result<usize, Error> {
        let key_of = |id: &String| ObjectKey { kind: kind.to_owned(), id: id.clone() };
        let records_of = |id| [layout::object(&key_of(id)), layout::object_status(&key_of(id))];
        let keys: Vec<_> = ids.iter().map(records_of).collect();
        let response = page::read_within(store, &keys, at, MAX_PAGE_BYTES).await?;

        for (id, [record, status]) in ids.iter().zip(&response) {
            match record {
                Some(record) => {
                    let object = object_of(record, status.as_ref())?;
                    self.objects.push(opened(store, object).await?);
                }
                None => self.removed_objects.push(key_of(id)),
            }
        }
        Ok(response.len())
    }

    async fn read_tasks(
        &mut self,
        store: &impl KeyValueStore,
        ids: &BTreeSet<String>,
        at: Revision,
    ) -> Result<usize, Error> {
        let keys: Vec<_> =
            ids.iter().map(|id| [layout::task(id), layout::task_status(id)]).collect();
        let response = page::read_within(store, &keys, at, MAX_PAGE_BYTES).await?;

        for (id, [record, status]) in ids.iter().zip(&response) {
            match record {
                Some(record) => self.tasks.push(task_of(record, status.as_ref())?),
                None => self.removed_tasks.push(id.clone()),
            }
        }
        Ok(response.len())
    }

    async fn read_workers(
        &mut self,
        store: &impl KeyValueStore,
        ids: &BTreeSet<String>,
        at: Revision,
    ) -> Result<usize, Error> {
        // `id_of` accepts only hexadecimal IDs, so none is skipped and the count stays right.
        let parse = |id: &String| u64::from_str_radix(id, 16).ok().map(NodeId);
        let ids: Vec<NodeId> = ids.iter().filter_map(parse).collect();
        let keys: Vec<_> = ids.iter().map(|id| [layout::node(*id)]).collect();
        let response = page::read_within(store, &keys, at, MAX_PAGE_BYTES).await?;

        for (id, [record]) in ids.into_iter().zip(&response) {
            match record {
                Some(record) => self.workers.push(node_of(record)?),
                None => self.removed_workers.push(id),
            }
        }
        Ok(response.len())
    }
}

#[cfg(test)]
mod tests;
