//! After a restore, the tasks that workers actually run take precedence over the restored records.
//! Each worker names its tasks once, and the records are adjusted:
//!
//! | the task is | its record |
//! |---|---|
//! | named and stored | gets the worker's state |
//! | only named | is created as [claimed](Task::is_claimed), until a manager adopts or ends it |
//! | only stored | becomes [orphaned](TaskState::Orphaned), so that it is not started again |
//!
//! A claim is only a hint. A worker must never gain access to a spec or an object just by making
//! a claim.
//! Because a claim cannot be verified, tasks that are only named are accepted for just
//! [`CLAIM_PERIOD`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::limits::MAX_CLOCK_DIFFERENCE;
use raft_kv_types::{NodeId, Revision};

use crate::leadership::fence::restore_record;
use crate::limits::{CLAIM_PERIOD, MAX_CLAIMS, MAX_ORCHESTRATION_READ_KEYS};
use crate::records::layout;
use crate::records::task_records;
use crate::store::{Clock, KeyValueStore};
use crate::transaction::commit_state::OnUnknown;
use crate::types::{CLAIM_LABEL, Task, TaskState, TaskStatus, Worker, spec_digest};
use crate::{CachedState, Change, Orchestrator, Page, TaskBy, Transaction, rules};

/// The number of tasks in one transaction. Each needs up to three conditions.
const TASKS_PER_TXN: usize = MAX_ORCHESTRATION_READ_KEYS / 3;
/// The value of [`layout::claims_accepted`] while only some of a worker's claims are stored.
const IN_PROGRESS: &str = "in progress";
/// The length of a [`spec_digest`].
const DIGEST_LEN: usize = 64;

/// A task that a worker has started.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The task's ID.
    pub id: String,
    /// When the task was created; `None` if the worker does not distinguish tasks with the same ID.
    pub created: Option<SystemTime>,
    /// The ID of its service.
    pub service: String,
    /// Its slot.
    pub slot: u64,
    /// The [`spec_digest`] of its spec.
    pub spec_digest: String,
    /// The last state that the worker has reported; [`Assigned`](TaskState::Assigned) for none.
    pub state: TaskState,
}

impl Claim {
    fn check(&self) -> Result<(), Rejection> {
        rules::check_name("task ID", &self.id)?;
        rules::check_name("service", &self.service)?;
        if self.spec_digest.len() != DIGEST_LEN {
            return Err(Rejection::invalid(
                "claim",
                "the spec digest must be a SHA-256 hash (64 \
                                                    hexadecimal digits)",
            ));
        }
        if !(TaskState::Assigned..TaskState::Remove).contains(&self.state) {
            return Err(Rejection::invalid("claim", "a node can't report its state"));
        }
        Ok(())
    }

    /// Whether the claim is for this `task`, rather than for a later task with the same ID.
    fn is_for(&self, task: &Task) -> bool {
        self.created.is_none_or(|created| created == task.created)
    }

    /// Whether the claim names the same service, slot and spec as `task`.
    fn describes(&self, task: &Task) -> bool {
        // When the backup was made, the task may still have been a claim from an earlier restore.
        let digest = task.claimed_digest().map_or_else(|| spec_digest(&task.spec), str::to_owned);
        (&self.service, self.slot, &self.spec_digest) == (&task.service, task.slot, &digest)
    }
}

impl<S: KeyValueStore, C: Clock> Orchestrator<S, C> {
    /// Whether `node` has named its tasks since the revision `restore`.
    pub(crate) async fn has_claimed(&self, node: NodeId, restore: Revision) -> Result<bool, Error> {
        Transaction::new(self).has_claimed(node, restore).await
    }

    async fn is_claim_period_over(&self, restore: Revision) -> Result<bool, Error> {
        let record = restore_record(self.store()).await?.filter(|last| last.revision == restore);
        Ok(record.is_some_and(|record| self.now() > record.noticed + CLAIM_PERIOD))
    }

    /// Adjusts the records to the `claims` of a node. It is safe to repeat after an error.
    pub(crate) async fn accept_claims(
        &self,
        node: NodeId,
        restore: Revision,
        claims: Vec<Claim>,
    ) -> Result<(), Error> {
        if claims.len() > MAX_CLAIMS {
            let why = format!("there are more than {MAX_CLAIMS}");
            return Err(Rejection::invalid("claims", why).into());
        }
        claims.iter().try_for_each(Claim::check)?;

        let stored = self.tasks_without_specs(node).await?;
        let by_id = BTreeMap::from_iter(stored.iter().map(|task| (&task.id, task)));
        let named = BTreeSet::from_iter(claims.iter().map(|claim| &claim.id));
        let is_stored =
            |claim: &&Claim| by_id.get(&claim.id).is_some_and(|task| claim.is_for(task));
        let (known, mut unknown): (Vec<_>, Vec<_>) = claims.iter().partition(is_stored);

        let newer = known.into_iter().filter(|claim| claim.state > by_id[&claim.id].status.state);
        let report = |claim: &Claim| (claim.id.clone(), TaskStatus::new(claim.state, self.now()));
        self.report(node, newer.map(report).collect()).await?;

        // Claims that an interrupted attempt has stored count towards the limit too.
        let earlier = stored.iter().filter(|task| task.is_claimed()).count();
        let is_late = self.is_claim_period_over(restore).await?;
        unknown.truncate(if is_late { 0 } else { MAX_CLAIMS.saturating_sub(earlier) });
        for claims in unknown.chunks(TASKS_PER_TXN) {
            self.run(OnUnknown::Fail, async |tx| tx.store_claims(node, restore, claims).await)
                .await?;
        }

        let is_gone = |task: &&Task| {
            task.version < restore && !task.status.state.is_final() && !named.contains(&task.id)
        };
        let gone = Vec::from_iter(stored.iter().filter(is_gone).map(|task| task.id.clone()));
        for ids in gone.chunks(TASKS_PER_TXN) {
            self.run(OnUnknown::Fail, async |tx| tx.orphan_all(ids).await).await?;
        }

        let finish = self.run(OnUnknown::Fail, async |tx| {
            tx.builder.put(layout::claims_accepted(node), Bytes::new());
            Ok(())
        });
        finish.await.map(drop)
    }

    /// The tasks of a worker. Their specs may not fit into memory together.
    async fn tasks_without_specs(&self, node: NodeId) -> Result<Vec<Task>, Error> {
        let mut all = Vec::new();
        let mut page = Page::first(MAX_CLAIMS);
        loop {
            let found = self.tasks(TaskBy::Worker(node), page.clone()).await?;
            all.extend(found.items.into_iter().map(|task| Task { spec: Bytes::new(), ..task }));
            page.after = found.next;
            if page.after.is_none() {
                return Ok(all);
            }
        }
    }
}

impl<S: KeyValueStore, C: Clock> Transaction<'_, S, C> {
    async fn has_claimed(&mut self, node: NodeId, restore: Revision) -> Result<bool, Error> {
        let accepted = self.builder.get_unchanged(&layout::claims_accepted(node)).await?;
        Ok(accepted.is_some_and(|kv| kv.mod_revision > restore && kv.value != IN_PROGRESS))
    }

    async fn store_claims(
        &mut self,
        node: NodeId,
        restore: Revision,
        claims: &[&Claim],
    ) -> Result<(), Error> {
        self.builder.fetch(claims.iter().map(|claim| layout::task(&claim.id)).collect()).await?;

        for claim in claims {
            if let Some(stored) = task_records::read(&mut self.builder, &claim.id).await? {
                // Either the task had no worker when the backup was made, or its worker has since
                // enrolled again.
                let is_confirmed = match stored.node {
                    Some(other) => self.has_claimed(other, restore).await?,
                    None => false,
                };
                // If the record already belongs to this worker, its ID has been reused since the
                // backup.
                let is_plausible = stored.node == Some(node) || claim.describes(&stored);
                if is_confirmed || stored.version >= restore || !is_plausible {
                    continue;
                }
                task_records::delete(&mut self.builder, &claim.id).await?;
            }

            let now = self.orchestrator.now();
            let task = Task::new(&claim.service, claim.slot, Bytes::new())
                .id(&claim.id)
                .node(node)
                .labels(vec![(CLAIM_LABEL.into(), claim.spec_digest.clone())])
                .status(TaskStatus::new(claim.state, now));
            // The record keeps the time of creation, by which the worker recognizes its task.
            let is_possible = |created: &SystemTime| *created < now + MAX_CLOCK_DIFFERENCE;
            let created = claim.created.filter(is_possible).unwrap_or(now);
            task_records::create(&mut self.builder, task, None, created).await?;
        }

        // With this key, the store accepts the transaction even if it lacks space.
        self.builder.put(layout::claims_accepted(node), IN_PROGRESS.into());
        Ok(())
    }

    async fn orphan_all(&mut self, ids: &[String]) -> Result<(), Error> {
        let keys = ids.iter().flat_map(|id| [layout::task(id), layout::task_status(id)]);
        self.builder.fetch(keys.collect()).await?;

        let status = TaskStatus::new(TaskState::Orphaned, self.orchestrator.now())
            .message("it has ended since the backup, with an unknown outcome");
        for id in ids {
            if self.task(id).await?.is_some_and(|task| !task.status.state.is_final()) {
                self.set_task_status(id, status.clone()).await?;
            }
        }
        Ok(())
    }
}

impl CachedState {
    /// Returns the changes that adopt the [claimed](Task::is_claimed) tasks among the `tasks` of a
    /// service. Apply these changes before you decide anything else. There are none, except after a
    /// restore.
    ///
    /// `wanted` returns the task that you would create in a slot, or `None` if you would not place
    /// it on this worker. Ignore the worker's state, because it has only just returned. A claim is
    /// adopted if it has the wanted spec. Otherwise it stays without a spec, and you should replace
    /// it like a task of an earlier release.
    ///
    /// Afterwards, a slot can contain both an adopted task and the task that it had replaced. Only
    /// your scheduler knows whether a slot may have several tasks, so it has to remove duplicates.
    /// Keep the task that was created last.
    pub fn resolve_claims(
        &self,
        tasks: &[&Task],
        wanted: impl Fn(u64, &Worker) -> Option<Task>,
    ) -> Vec<Change> {
        let adoption = |claim: &&Task| {
            let task = wanted(claim.slot, self.worker(claim.node?)?)?;
            claim.claims_spec(&task.spec).then(|| Change::Adopt(task.id(&claim.id)))
        };
        tasks.iter().filter(|task| is_open_claim(task)).filter_map(adoption).collect()
    }
}

/// Whether a task is claimed, and no manager has ended it.
fn is_open_claim(task: &Task) -> bool {
    task.is_claimed() && task.desired <= TaskState::Running
}
