//! A simulated archive of the cluster: a full backup, followed by the key events and the changes to
//! all other records, which are read from any member.
//!
//! The production code replays the archive, and the result must equal the original after every
//! step. Files and their encryption are not simulated.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv_store::archive::{Page, PageReader, Position, Replay, later_revocations};
use raft_kv_store::{MemoryStore, StateStore, read};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Index, NodeId, NodeStanding};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use crate::checks::{CheckResult, Violation, restores, violation};
use crate::cluster::Cluster;
use crate::member::Host;
use crate::restore_recovery::has_complete_state;
use crate::scheduler::{Counts, stream};

/// Interval between the steps of the archiver.
pub(crate) const INTERVAL: Duration = Duration::from_millis(500);
/// The page size is small, so that reading all records takes several pages.
const PAGE_BYTES: usize = 1024;

/// The archive, and one of the states that can be restored from it.
pub(crate) struct Archiver {
    random: ChaCha8Rng,
    /// The last full backup, with all later changes replayed on it.
    replayed: Option<(MemoryStore, Replay<MemoryStore>)>,
    /// The state after one of the steps, chosen uniformly by reservoir sampling.
    chosen: Option<MemoryStore>,
    steps: u64,
    pub(crate) counts: Counts,
}

fn unusable(failed: StorageFailure) -> Violation {
    Violation::new(restores::CHECK, failed.to_string())
}

impl Archiver {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            random: stream(seed, "archive"),
            replayed: None,
            chosen: None,
            steps: 0,
            counts: Counts::default(),
        }
    }

    /// Archives what a member has applied since the last step, and checks a restore to that moment.
    pub(crate) fn step(&mut self, cluster: &Cluster) -> CheckResult {
        let host = self.random.random_range(0..cluster.hosts().len());
        if !cluster.hosts()[host].runs() || !has_complete_state(cluster, host) {
            return Ok(());
        }

        let Some(restored) = self.archive(&cluster.hosts()[host]).map_err(unusable)? else {
            return Ok(());
        };
        restores::check_replayed(cluster.hosts()[host].store(), &restored)?;
        self.counts.add("restores from an archive compared", 1);

        self.steps += 1;
        if self.random.random_range(0..self.steps) == 0 {
            self.chosen = Some(restored);
        }
        Ok(())
    }

    /// Archives the new changes, and returns the state that the archive now restores. Returns
    /// `None` if there were none, or if a full backup was needed.
    fn archive(&mut self, member: &Host) -> Result<Option<MemoryStore>, StorageFailure> {
        let original = member.store();
        let journal = member.process.as_ref().expect("it runs").applier.journal();
        let now = original.view(Position::of)?;
        if let Some((store, replay)) = &mut self.replayed {
            let since = replay.position();
            if now.index <= since.index || now.revision < since.revision {
                return Ok(None);
            }

            let history = original.view(|view| {
                read::history(
                    view,
                    read::HistoryPosition::start_of(since.revision + 1),
                    now.revision,
                    usize::MAX,
                )
            })?;
            if let Ok(read::EventPage { changes: events, .. }) = history {
                let mut events = events.iter().peekable();
                let mut reader = PageReader::new(since.index);
                let changes = loop {
                    let page = original
                        .view(|view| Page::read(journal, view, &reader.request, PAGE_BYTES))?;
                    if let Some(changes) = reader.add(page) {
                        break changes;
                    }
                };

                for records in changes {
                    while let Some(change) =
                        events.next_if(|event| event.revision <= records.position.revision)
                    {
                        replay.revision(change)?;
                    }
                    replay.records(&records)?;
                    self.counts
                        .add("archive steps with all records", u64::from(records.is_complete));
                }
                events.try_for_each(|change| replay.revision(change))?;
                return Ok(Some(store.snapshot()));
            }
        }

        // There is no archive yet, or the changes that it needs next were compacted.
        let full = original.snapshot();
        self.replayed = Some((full.clone(), Replay::open(full)?));
        self.counts.add("full backups in an archive", 1);
        Ok(None)
    }

    /// Restores the state at some earlier time, with the revocations from the `newest` state. The
    /// result must not accept any node that was ever `revoked`.
    pub(crate) fn restore(
        &mut self,
        newest: &MemoryStore,
        revoked: &BTreeMap<NodeId, Index>,
    ) -> Result<Option<MemoryStore>, Violation> {
        let Some(store) = self.chosen.take() else { return Ok(None) };
        let later = store.view(|then| newest.view(|later| later_revocations(then, later, true)));

        let mut replay = Replay::open(store.clone()).map_err(unusable)?;
        for revocation in later.map_err(unusable)? {
            let is_kept = replay.keep(&revocation).map_err(unusable)?;
            self.counts.add("later revocations kept in a restore", u64::from(is_kept));
        }

        for id in revoked.keys() {
            if let NodeStanding::Known(role) =
                store.view(|view| read::standing(view, *id)).map_err(unusable)?
            {
                return violation(
                    "nothing revoked returns",
                    format!("a restore accepts the {role} {id} again"),
                );
            }
        }
        Ok(Some(store))
    }
}
