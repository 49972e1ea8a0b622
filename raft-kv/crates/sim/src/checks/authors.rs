//! Checks the history that members show to people. It must list every change that has not been
//! compacted, and name the member and the user that really made it.

use std::collections::BTreeMap;

use raft_kv_store::{Command, CommandResponse, EntryData, ProposalResult};
use raft_kv_types::time::to_millis;
use raft_kv_types::{EventKind, KeyChange, NodeId, RequestId, Revision};

use super::changes::{ChangeHistory, FIRST};
use super::{CheckResult, violation};

const CHECK: &str = "history of keys";

/// The member, the user and the time of a revision.
type Origin = (NodeId, String, i64);

/// The origins of the revisions that puts have made.
#[derive(Debug, Default)]
pub struct AuthorCheck {
    requests: BTreeMap<RequestId, Origin>,
    revisions: BTreeMap<Revision, Origin>,
}

impl AuthorCheck {
    /// Records an entry that was committed for the first time.
    pub fn committed(&mut self, entry: &EntryData) {
        // A retry returns the revision of the first attempt.
        for proposal in
            entry.proposals.iter().filter(|proposal| proposal.origin.idempotency_key.is_none())
        {
            let Command::Put(_) = proposal.command else { continue };
            let user = proposal.origin.user().unwrap_or_default().to_owned();
            self.requests.insert(proposal.request, (proposal.request.member, user, entry.time));
        }
    }

    /// Records the outcomes of entries that a member has applied.
    pub fn applied(&mut self, outcomes: &[ProposalResult]) {
        for outcome in outcomes {
            if let (Some(origin), Ok(CommandResponse::Put(_))) =
                (self.requests.remove(&outcome.request), &outcome.result)
            {
                self.revisions.insert(outcome.revision, origin);
            }
        }
    }

    /// Checks the changes of all keys that a member lists after the revision `compacted`.
    pub fn check(
        &self,
        listed: &[KeyChange],
        compacted: Revision,
        changes: &ChangeHistory,
    ) -> CheckResult {
        let revisions = ((compacted + 1).max(FIRST)..=changes.head()).rev();
        let mut expected = revisions
            .filter_map(|revision| changes.get(revision))
            .flat_map(|change| &change.events);

        for change in listed {
            let event = expected.next();
            let is_same = event.is_some_and(|event| {
                (&change.key, change.revision, &change.old)
                    == (&event.kv.key, event.kv.mod_revision, &event.prev)
                    && change.new.as_ref() == (event.kind == EventKind::Put).then_some(&event.kv)
            });
            if !is_same {
                return violation(CHECK, format!("it lists {change:?}, expected {event:?}"));
            }

            let origin = change
                .by
                .as_ref()
                .map(|by| (by.author.member, by.author.user.clone(), to_millis(by.time)));
            if let Some(expected) = self
                .revisions
                .get(&change.revision)
                .filter(|expected| Some(*expected) != origin.as_ref())
            {
                return violation(
                    CHECK,
                    format!("it lists {change:?}, but the request came from {expected:?}"),
                );
            }
        }

        expected.next().map_or(Ok(()), |event| violation(CHECK, format!("{event:?} is missing")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checks::changes::tests::change;

    #[test]
    fn missing_changes_and_authors_are_detected() {
        let (mut changes, mut authors) = (ChangeHistory::default(), AuthorCheck::default());
        let made = change(2, &["a"]);
        changes.made(&made, Duration::ZERO).unwrap();
        let new = Some(made.events[0].kv.clone());
        let listed = [KeyChange { key: "a".into(), revision: 2, new, ..Default::default() }];
        authors.check(&listed, 0, &changes).unwrap();
        authors.check(&[], 2, &changes).unwrap();
        assert!(authors.check(&[], 0, &changes).is_err());
        authors.revisions.insert(2, (NodeId(1), "alice".into(), 1));
        assert!(authors.check(&listed, 0, &changes).is_err());
    }
}
