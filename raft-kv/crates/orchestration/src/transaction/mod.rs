//! Transactions as closures. Each read adds a condition to the commit, so a transaction takes
//! effect as if nothing else had run at the same time.

pub(crate) mod commit;
pub(crate) mod commit_state;
pub(crate) mod large_batch;
pub(crate) mod txn_builder;

use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{KeyRange, KeyValue, NodeId, is_user_key};

use self::commit_state::OnUnknown;
use self::txn_builder::{TxnBuilder, bound};
use crate::index::{Index, KindIndexes};
use crate::limits::MAX_KEYS_PER_LIST_STEP;
use crate::orchestrator::{Change, Changed, Orchestrator, needed};
use crate::records::layout;
use crate::records::object_records;
use crate::records::stored::node_of;
use crate::records::task_records;
use crate::store::{Clock, KeyValueStore};
use crate::types::{Object, ObjectKey, Task, TaskState, TaskStatus, Worker};
use crate::{ObjectBy, TaskBy, rules};

/// The reads and changes of one call of [`Orchestrator::transact`].
///
/// All reads see a single revision, together with the transaction's own changes. Nothing is written
/// before the closure returns. If a change is rejected, the transaction fails even if the closure
/// ignores the error.
///
/// A transaction that changes something is limited to [96
/// conditions](crate::limits::MAX_BATCH_COMPARES). It needs one condition for each key, object or
/// worker that it reads or changes, and two for each task. It also needs one for each list, kind,
/// new name, reference and unique value. A new task with a generated ID needs no condition. The
/// status of an object has no version, so a concurrent change of the status is not a conflict.
pub struct Transaction<'a, S, C> {
    pub(crate) orchestrator: &'a Orchestrator<S, C>,
    pub(crate) builder: TxnBuilder<'a, S>,
    now: SystemTime,
    /// The error of the first change that failed. Some of its writes may be planned.
    failure: Option<Error>,
    /// The kind whose indexes must be completed, with these added, before the transaction can run
    /// again.
    pub(crate) missing_indexes: Option<(String, &'static [Index])>,
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Runs `body`, and commits its changes at one revision. Returns what `body` returns.
    ///
    /// If another writer changes what `body` has read, `body` runs again, so it must have no side
    /// effects. If the response is lost, the store is asked for the outcome. The changes are never
    /// made twice. To return an error type of your own, use [`try_transact`](Self::try_transact).
    ///
    /// ```no_run
    /// # use raft_kv_orchestration::{Clock, KeyValueStore, Orchestrator, Task};
    /// # use raft_kv_types::error::Error;
    /// # async fn example(orchestrator: Orchestrator<impl KeyValueStore, impl Clock>) -> Result<(), Error> {
    /// // Starts a job, unless this has been done.
    /// let started = orchestrator.transact(async |tx| {
    ///     if tx.get("jobs/migrate").await?.is_some() {
    ///         return Ok(false);
    ///     }
    ///     let id = tx.create_task(Task::new("migrate", 1, "image: migrate:7")).await?;
    ///     tx.put("jobs/migrate", id)?;
    ///     Ok(true)
    /// });
    /// println!("started: {}", started.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Any error from `body`; [`Rejection::BatchTooLarge`]; [`Rejection::Fenced`];
    /// [`Busy`](raft_kv_types::error::NotDone::Busy) after 32 conflicts; errors of the store. In
    /// these cases, nothing was changed. [`Error::Unknown`] if the store has not reported the
    /// outcome within 30 seconds.
    pub async fn transact<T>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction<'_, S, C>) -> Result<T, Error> + Clone,
    ) -> Result<T, Error> {
        self.try_transact(body).await
    }

    /// Like [`transact`](Self::transact), for a `body` that returns an error type of your own. This is
    /// a separate method because the compiler often can't infer that type.
    ///
    /// ```no_run
    /// # use raft_kv_orchestration::{Clock, KeyValueStore, Orchestrator};
    /// # use raft_kv_types::error::Error;
    /// enum BookingError {
    ///     Taken,
    ///     Store(Error),
    /// }
    ///
    /// impl From<Error> for BookingError {
    ///     fn from(error: Error) -> Self {
    ///         Self::Store(error)
    ///     }
    /// }
    ///
    /// async fn book(state: Orchestrator<impl KeyValueStore, impl Clock>) -> Result<(), BookingError> {
    ///     let booking = state.try_transact(async |tx| match tx.get("seats/7").await? {
    ///         Some(_) => Err(BookingError::Taken),
    ///         None => Ok(tx.put("seats/7", "alice")?),
    ///     });
    ///     booking.await
    /// }
    /// ```
    ///
    /// # Errors
    /// Any error from `body`, in which case nothing was changed, and the other errors of
    /// [`transact`](Self::transact).
    pub async fn try_transact<T, E: From<Error>>(
        &self,
        body: impl AsyncFnOnce(&mut Transaction<'_, S, C>) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        Ok(self.run_with_error(OnUnknown::Resolve, body).await?.1)
    }
}

/// Plain keys.
impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    /// Returns the value of a key.
    pub async fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error> {
        let found = self.builder.get_unchanged(&Bytes::copy_from_slice(key.as_ref())).await?;
        Ok(found.map(|kv| kv.value))
    }

    /// Returns the keys that start with `prefix`, sorted. A new key with the prefix is a conflict,
    /// too.
    pub async fn get_prefix(&mut self, prefix: impl AsRef<[u8]>) -> Result<Vec<KeyValue>, Error> {
        let keys = self.keys_in(KeyRange::prefix(Bytes::copy_from_slice(prefix.as_ref()))).await?;
        self.builder.fetch(keys.clone()).await?;

        let mut kvs = Vec::with_capacity(keys.len());
        for key in &keys {
            kvs.extend(self.builder.get_unchanged(key).await?);
        }
        Ok(kvs)
    }

    /// Writes a key, without a lease. Keys below `_rk/` are rejected.
    pub fn put(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let key = self.plain_key(key.as_ref())?;
        self.builder.put(key, Bytes::copy_from_slice(value.as_ref()));
        Ok(())
    }

    /// Deletes a key, if it exists. Keys below `_rk/` are rejected.
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<(), Error> {
        let key = self.plain_key(key.as_ref())?;
        self.builder.remove(key);
        Ok(())
    }

    fn plain_key(&mut self, key: &[u8]) -> Result<Bytes, Error> {
        if !is_user_key(key) {
            return self.record(Err(Rejection::ReservedPrefix.into()));
        }
        Ok(Bytes::copy_from_slice(key))
    }
}

/// Objects with specs in any format. They are changed with [`apply`](Self::apply).
impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    /// Returns the object with this key.
    pub async fn object(&mut self, key: &ObjectKey) -> Result<Option<Object>, Error> {
        self.builder.fetch(vec![layout::object(key), layout::object_status(key)]).await?;
        self.builder.require_unchanged(&layout::object(key)).await?;
        let Some(object) = object_records::read(&mut self.builder, key).await? else {
            return Ok(None);
        };
        object_records::opened(self.builder.store(), object).await.map(Some)
    }

    /// Returns the object with this name.
    pub async fn object_named(&mut self, kind: &str, name: &str) -> Result<Option<Object>, Error> {
        let index = layout::object_name(kind, name);
        match self.builder.get(&index).await? {
            // The name is a part of the object, so the object's condition covers it.
            Some(id) => {
                self.object(&ObjectKey::new(kind, String::from_utf8_lossy(&id.value))).await
            }
            None => self.builder.require_unchanged(&index).await.map(|()| None),
        }
    }

    /// Lists objects of a kind, ordered by ID.
    pub async fn objects(&mut self, kind: &str, by: ObjectBy) -> Result<Vec<Object>, Error> {
        if let ObjectBy::Index(..) = by {
            by.check(kind, &self.indexes(kind, &[]).await?)?;
        }

        let ids = self.ids_in(by.range(kind)).await?;
        let keys: Vec<ObjectKey> = ids.into_iter().map(|id| ObjectKey::new(kind, id)).collect();
        let wanted =
            keys.iter().flat_map(|key| [layout::object(key), layout::object_status(key)]).collect();
        self.builder.fetch(wanted).await?;

        let mut objects = Vec::with_capacity(keys.len());
        for key in &keys {
            objects.extend(self.object(key).await?);
        }
        Ok(objects)
    }

    /// Like [`Orchestrator::set_status`].
    pub async fn set_status(
        &mut self,
        key: &ObjectKey,
        status: impl Into<Bytes>,
    ) -> Result<(), Error> {
        let planned = object_records::set_status(&mut self.builder, key, status.into()).await;
        self.record(planned)
    }
}

/// Tasks and workers.
impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    /// Returns the task with this ID.
    pub async fn task(&mut self, id: &str) -> Result<Option<Task>, Error> {
        let keys = [layout::task(id), layout::task_status(id)];
        self.builder.fetch(keys.to_vec()).await?;
        for key in &keys {
            self.builder.require_unchanged(key).await?;
        }
        task_records::read(&mut self.builder, id).await
    }

    /// Lists tasks, in the order of [`Orchestrator::tasks`].
    pub async fn tasks(&mut self, by: TaskBy) -> Result<Vec<Task>, Error> {
        let ids = self.ids_in(by.range()).await?;
        let wanted =
            ids.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]).collect();
        self.builder.fetch(wanted).await?;

        let mut tasks = Vec::with_capacity(ids.len());
        for id in &ids {
            tasks.extend(self.task(id).await?);
        }
        Ok(tasks)
    }

    /// Returns a worker.
    pub async fn worker(&mut self, id: NodeId) -> Result<Option<Worker>, Error> {
        self.builder.get_unchanged(&layout::node(id)).await?.as_ref().map(node_of).transpose()
    }

    /// Like [`Orchestrator::create_task`]. Returns the task's ID.
    pub async fn create_task(&mut self, mut task: Task) -> Result<String, Error> {
        self.complete_id(&mut task);
        let id = task.id.clone();
        self.apply(Change::CreateTask(task, None)).await?;
        Ok(id)
    }

    fn complete_id(&mut self, task: &mut Task) {
        if task.id.is_empty() {
            task.id = task_records::draw_id(self.orchestrator.clock());
            self.builder.mark_fresh(layout::task(&task.id));
            self.builder.mark_fresh(layout::task_status(&task.id));
        }
    }

    /// Like [`Orchestrator::assign`].
    pub async fn assign(&mut self, id: &str, node: NodeId) -> Result<(), Error> {
        self.apply(Change::Assign { id: id.into(), node }).await
    }

    /// Like [`Orchestrator::set_desired`].
    pub async fn set_desired(&mut self, id: &str, desired: TaskState) -> Result<(), Error> {
        self.apply(Change::SetDesired { id: id.into(), desired }).await
    }

    /// Like [`Orchestrator::delete_task`].
    pub async fn delete_task(&mut self, id: &str) -> Result<(), Error> {
        self.apply(Change::DeleteTask(id.into())).await
    }

    /// Like [`Orchestrator::set_task_status`].
    pub async fn set_task_status(&mut self, id: &str, status: TaskStatus) -> Result<(), Error> {
        let builder = &mut self.builder;
        let plan = async {
            builder.fetch(vec![layout::task(id), layout::task_status(id)]).await?;
            let task = task_records::needed(builder, id).await?;
            rules::manager_status(&task, &status)?;
            builder.require_same_existence(&layout::task(id)).await?;
            task_records::set_status(builder, task, status).await
        };
        let planned = plan.await;
        self.record(planned)
    }
}

impl<'a, S: KeyValueStore, C: Clock> Transaction<'a, S, C> {
    pub(crate) fn new(orchestrator: &'a Orchestrator<S, C>) -> Self {
        let builder = TxnBuilder::new(orchestrator.store());
        Self {
            orchestrator,
            builder,
            now: orchestrator.now(),
            failure: None,
            missing_indexes: None,
        }
    }

    /// Makes any change of a [batch](Orchestrator::batch).
    pub async fn apply(&mut self, mut change: Change) -> Result<(), Error> {
        let planned = match self.orchestrator.prepare(&mut change) {
            Ok(()) => self.plan(change).await.map(drop),
            Err(error) => Err(error),
        };
        self.record(planned)
    }

    /// Plans the writes of a change that was [prepared](Orchestrator::prepare).
    pub(crate) async fn plan(&mut self, mut change: Change) -> Result<Changed, Error> {
        if let Change::CreateTask(task, _) = &mut change {
            self.complete_id(task);
        }

        self.builder.fetch(needed(&change)).await?;
        let indexes = &match &change {
            Change::Create(Object { key, .. }) | Change::Update(Object { key, .. }) => {
                self.indexes(&key.kind, &[]).await?.built
            }
            // A delete does not wait for an index, because it may have to free the space for that
            // index.
            Change::Delete(key, _) => KindIndexes::read(&mut self.builder, &key.kind).await?.built,
            _ => Vec::new(),
        };

        let txn = &mut self.builder;
        let now = self.now;
        match change {
            Change::Create(object) => {
                object_records::create(txn, indexes, object, now).await.map(Changed::Object)
            }
            Change::Update(object) => {
                object_records::update(txn, indexes, object, now).await.map(Changed::Object)
            }
            Change::Delete(key, version) => {
                object_records::delete(txn, indexes, &key, version).await.map(|()| Changed::Gone)
            }
            Change::CreateTask(task, history) => {
                task_records::create(txn, task, history, now).await.map(Changed::Task)
            }
            Change::Assign { id, node } => {
                task_records::assign(txn, &id, node, now).await.map(Changed::Task)
            }
            Change::SetDesired { id, desired } => {
                task_records::set_desired(txn, &id, desired, now).await.map(Changed::Task)
            }
            Change::DeleteTask(id) => task_records::delete(txn, &id).await.map(|()| Changed::Gone),
            Change::Adopt(wanted) => task_records::adopt(txn, wanted, now).await.map(Changed::Task),
        }
    }

    /// Returns the indexes of a kind, if they are all ready and include the `wanted` indexes.
    pub(crate) async fn indexes(
        &mut self,
        kind: &str,
        wanted: &'static [Index],
    ) -> Result<KindIndexes, Error> {
        let indexes = KindIndexes::read(&mut self.builder, kind).await?;
        let has_wanted = wanted.iter().all(|index| indexes.defined.contains(&index.stored()));
        if has_wanted && indexes.are_ready() {
            return Ok(indexes);
        }
        self.missing_indexes = Some((kind.into(), wanted));
        Err(Error::NotDone(NotDone::Busy))
    }

    /// Remembers whether a change has failed.
    pub(crate) fn record<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error) = &result {
            self.failure.get_or_insert_with(|| error.clone());
        }
        result
    }

    /// Returns what is to be committed.
    pub(crate) fn finish(self) -> Result<TxnBuilder<'a, S>, Error> {
        self.failure.map_or(Ok(self.builder), Err)
    }

    /// Lists a range, and makes any new key in it a conflict. A deleted key is a conflict only if
    /// the caller reads it.
    async fn keys_in(&mut self, range: KeyRange) -> Result<Vec<Bytes>, Error> {
        let (keys, _) = self.builder.list_unchanged(range, MAX_KEYS_PER_LIST_STEP + 1).await?;
        bound("or more items in one list", keys.len(), MAX_KEYS_PER_LIST_STEP)?;
        Ok(keys)
    }

    async fn ids_in(&mut self, index: KeyRange) -> Result<Vec<String>, Error> {
        Ok(self.keys_in(index).await?.iter().filter_map(|key| layout::last_part(key)).collect())
    }
}

impl<S, C> std::fmt::Debug for Transaction<'_, S, C> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}
