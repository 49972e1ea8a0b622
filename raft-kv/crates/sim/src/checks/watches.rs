//! Checks that a watcher receives each event once and in order, whole revisions without gaps, and
//! correct progress notifications. This holds across crashes, provided that the watcher resumes
//! after the last revision that it received.

use raft_kv_types::{Event, EventKind, Revision, RevisionEvents, WatchBatch, WatchRequest};

use super::changes::ChangeHistory;
use super::{CheckResult, violation};

/// The progress of one watcher.
#[derive(Debug)]
pub struct WatchCheck {
    request: WatchRequest,
    /// The watcher has received everything up to this revision.
    done: Revision,
    /// The events received so far of a revision that arrives in parts.
    parts: Option<RevisionEvents>,
}

impl WatchCheck {
    /// Creates a watcher that requested everything after `done`.
    pub fn new(request: WatchRequest, done: Revision) -> Self {
        Self { request, done, parts: None }
    }

    /// The revision up to which the watcher has received everything.
    pub fn done(&self) -> Revision {
        self.done
    }

    /// Records that the watcher starts again, possibly on another member. It discards a revision
    /// that it has received only in part.
    pub fn resumed(&mut self) {
        self.parts = None;
    }

    fn wants(&self, event: &Event) -> bool {
        let filtered = match event.kind {
            EventKind::Put => self.request.no_put,
            EventKind::Delete => self.request.no_delete,
        };
        !filtered && self.request.range.contains(&event.kv.key)
    }

    /// The events of a revision that this watcher must receive.
    fn expected_events(&self, change: &RevisionEvents) -> Vec<Event> {
        change.events.iter().filter(|event| self.wants(event)).cloned().collect()
    }

    /// The first revision up to `to` with events that this watcher must still receive.
    fn next_expected_revision(&self, changes: &ChangeHistory, to: Revision) -> Option<Revision> {
        (self.done + 1..=to).find(|revision| {
            changes.get(*revision).is_some_and(|change| !self.expected_events(change).is_empty())
        })
    }

    /// Checks a batch that the watcher received. `compacted` is the highest revision up to which
    /// the history may have been compacted.
    pub fn check_batch(
        &mut self,
        changes: &ChangeHistory,
        batch: &WatchBatch,
        compacted: Revision,
    ) -> CheckResult {
        match batch {
            WatchBatch::Part(part) => match &mut self.parts {
                Some(parts) if parts.revision == part.revision => {
                    parts.events.extend(part.events.iter().cloned())
                }
                Some(parts) => {
                    let new = part.revision;
                    let old = parts.revision;
                    let why = format!(
                        "a part of revision {new} arrived before the rest of revision {old}"
                    );
                    return violation("watch", why);
                }
                none => *none = Some(part.clone()),
            },
            WatchBatch::Changes(received) => {
                let first_revision = received.first().map(|first| first.revision);
                let mut received = received.clone();
                // The first change may be the last part of a revision that arrived in parts.
                if let Some(mut parts) = self.parts.take() {
                    if first_revision == Some(parts.revision) {
                        parts.events.extend(received.remove(0).events);
                    }
                    received.insert(0, parts);
                }
                received
                    .iter()
                    .try_for_each(|change| self.check_revision(changes, change, compacted))?;
            }
            WatchBatch::Progress(revision) => {
                if let Some(parts) = self.parts.take() {
                    self.check_revision(changes, &parts, compacted)?;
                }
                if let Some(expected) = self.next_expected_revision(changes, *revision) {
                    let why = format!(
                        "progress up to revision {revision} was reported, but revision {expected} was \
                         not delivered"
                    );
                    return violation("watch", why);
                }
                self.done = self.done.max(*revision);
            }
            WatchBatch::Compacted(revision) if *revision > compacted => {
                let why = format!(
                    "revision {revision} was reported as compacted, but no request compacted \
                     beyond {compacted}"
                );
                return violation("watch", why);
            }
            WatchBatch::Compacted(_) => {}
        }
        Ok(())
    }

    /// Checks that the watcher has received this revision in the right order, and that the revision
    /// contains exactly the expected events. Then advances `done` to this revision.
    fn check_revision(
        &mut self,
        changes: &ChangeHistory,
        received: &RevisionEvents,
        compacted: Revision,
    ) -> CheckResult {
        let revision = received.revision;
        if revision <= self.done {
            return violation(
                "watch",
                format!("revision {revision} arrived after revision {}", self.done),
            );
        }
        if let Some(expected) = self.next_expected_revision(changes, revision - 1) {
            return violation(
                "watch",
                format!("revision {revision} arrived, but revision {expected} was skipped"),
            );
        }
        let Some(change) = changes.get(revision) else {
            return violation(
                "watch",
                format!("revision {revision} arrived, but no member has made it"),
            );
        };

        let mut expected = self.expected_events(change);
        for (event, received) in expected.iter_mut().zip(&received.events) {
            // At and below the compacted revision, the previous value is no longer available.
            if !self.request.prev_kv || (received.prev.is_none() && revision <= compacted) {
                event.prev = None;
            }
        }

        if expected != received.events {
            return violation(
                "watch",
                format!("revision {revision} has {:?}, expected {expected:?}", received.events),
            );
        }

        self.done = revision;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::KeyRange;

    use super::*;
    use crate::checks::changes::tests::change;

    fn check(batches: &[WatchBatch]) -> CheckResult {
        let mut changes = ChangeHistory::default();
        for (revision, keys) in [(2, &["a"][..]), (3, &["b"]), (4, &["a", "b"]), (5, &["a"])] {
            changes.made(&change(revision, keys), std::time::Duration::ZERO).unwrap();
        }
        let request = WatchRequest::key("a");
        let mut check = WatchCheck::new(request, 1);
        batches.iter().try_for_each(|batch| check.check_batch(&changes, batch, 3))
    }

    fn batch_of(revisions: &[Revision]) -> WatchBatch {
        WatchBatch::Changes(revisions.iter().map(|revision| change(*revision, &["a"])).collect())
    }

    #[test]
    fn good_histories_pass() {
        check(&[batch_of(&[2]), batch_of(&[4, 5])]).unwrap();
        check(&[batch_of(&[2]), WatchBatch::Progress(3), batch_of(&[4])]).unwrap();
        check(&[WatchBatch::Compacted(3)]).unwrap();
    }

    #[test]
    fn resumed_watcher_discards_a_partial_revision() {
        let mut changes = ChangeHistory::default();
        changes.made(&change(2, &["a", "b"]), std::time::Duration::ZERO).unwrap();
        let part = |key| WatchBatch::Part(change(2, &[key]));
        let request = WatchRequest::new(KeyRange::all());
        let mut check = WatchCheck::new(request, 1);
        check.check_batch(&changes, &part("a"), -1).unwrap();
        check.resumed();
        check.check_batch(&changes, &part("a"), -1).unwrap();
        check.check_batch(&changes, &WatchBatch::Changes(vec![change(2, &["b"])]), -1).unwrap();
        assert_eq!(check.done(), 2);
    }

    #[test]
    fn bad_histories_are_found() {
        let torn = WatchBatch::Changes(vec![change(2, &["a", "b"])]);
        for bad in [
            vec![batch_of(&[4])],
            vec![batch_of(&[2, 2])],
            vec![batch_of(&[2, 5])],
            vec![batch_of(&[4, 2])],
            vec![torn],
            vec![batch_of(&[2]), WatchBatch::Progress(4)],
            vec![batch_of(&[2, 4, 5, 6])],
            vec![WatchBatch::Compacted(4)],
        ] {
            assert!(check(&bad).is_err(), "{bad:?}");
        }
    }
}
