//! Checks undo. It must restore a user's data to what it was before the undone revision, and change
//! nothing else. It must never overwrite a later change unless the request allows that.

use std::collections::BTreeMap;

use raft_kv_store::{Command, CommandResponse, Proposal, ProposalResult};
use raft_kv_types::error::Rejection;
use raft_kv_types::{Event, EventKind, KeyValue, RequestId, Revision, StateClass, UndoRequest};

use super::changes::ChangeHistory;
use super::model::{class, differ};
use super::{CheckResult, violation};

const CHECK: &str = "undo";

/// The undos in the log, and their results.
#[derive(Debug, Default)]
pub struct UndoCheck {
    requests: BTreeMap<RequestId, UndoRequest>,
    results: Vec<(UndoRequest, ProposalResult)>,
    /// The undo that made each of these revisions.
    pub made: BTreeMap<Revision, UndoRequest>,
}

fn version_after(event: &Event) -> Option<&KeyValue> {
    (event.kind == EventKind::Put).then_some(&event.kv)
}

impl UndoCheck {
    /// Records a proposal that was committed for the first time.
    pub fn committed(&mut self, proposal: &Proposal) {
        if let Command::Undo { request, .. } = &proposal.command {
            self.requests.insert(proposal.request, request.clone());
        }
    }

    /// Records the outcomes of entries that a member has applied.
    pub fn applied(&mut self, outcomes: &[ProposalResult]) {
        for outcome in outcomes {
            let Some(request) = self.requests.remove(&outcome.request) else { continue };
            if let Ok(CommandResponse::Undone { keys: 1.. }) = outcome.result {
                self.made.insert(outcome.revision, request.clone());
            }
            self.results.push((request, outcome.clone()));
        }
    }

    /// Returns the undos that the state machine has examined, even if it rejected them.
    pub fn executed(&self) -> impl Iterator<Item = &UndoRequest> {
        let is_examined = |outcome: &ProposalResult| {
            matches!(
                outcome.result,
                Ok(_) | Err(Rejection::Invalid { .. } | Rejection::UndoConflict { .. })
            )
        };
        self.results
            .iter()
            .filter(move |(_, outcome)| is_examined(outcome))
            .map(|(request, _)| request)
    }

    /// Checks all results against the changes that were made.
    pub fn check(&self, changes: &ChangeHistory) -> CheckResult {
        self.results.iter().try_for_each(|(request, outcome)| check(request, outcome, changes))
    }
}

fn check(request: &UndoRequest, outcome: &ProposalResult, changes: &ChangeHistory) -> CheckResult {
    let fail = |why: &str| violation(CHECK, format!("{request:?} returned {outcome:?}: {why}"));
    let events_of = |revision| changes.get(revision).map_or(&[][..], |change| &change.events);

    let (before, made) = match outcome.result {
        Ok(CommandResponse::Undone { keys: 0 }) | Err(Rejection::UndoConflict { .. }) => {
            (outcome.revision, &[][..])
        }
        Ok(CommandResponse::Undone { keys })
            if events_of(outcome.revision).len() as u64 == keys =>
        {
            (outcome.revision - 1, events_of(outcome.revision))
        }
        Ok(_) => return fail("its revision has another number of changes"),
        Err(_) => return Ok(()),
    };

    let mut has_later_changes = false;
    let mut has_kept_keys = false;
    let mut restored = 0;
    for undone in
        events_of(request.revision).iter().filter(|event| request.range.contains(&event.kv.key))
    {
        let of_key = |event: &&Event| event.kv.key == undone.kv.key;
        let last = (request.revision..=before)
            .rev()
            .find_map(|revision| events_of(revision).iter().find(of_key));
        let Some(last) = last else { return fail("it precedes the revision that it undoes") };

        let then = undone.prev.as_ref();
        let now = version_after(last);
        match class(&undone.kv.key, [then, now]) {
            _ if !differ(then, now) => continue,
            StateClass::UserData => {}
            StateClass::Desired => return fail("it must be rejected, because it changed objects"),
            _ => {
                has_kept_keys = true;
                continue;
            }
        }

        let is_later = last.kv.mod_revision > request.revision.max(request.overwrite_until);
        has_later_changes |= is_later;
        if outcome.result.is_err() {
            continue;
        }

        if made.iter().find(of_key).is_none_or(|written| differ(version_after(written), then)) {
            return fail(&format!("{undone:?} was not reverted"));
        }
        restored += 1;
        if is_later && differ(now, version_after(undone)) {
            return fail(&format!("it has overwritten {last:?}"));
        }
    }

    if outcome.result.is_ok() && restored == 0 && has_kept_keys {
        return fail("it must be rejected, because it can restore nothing");
    }
    if restored != made.len() {
        return fail(&format!("it made {made:?}, which includes other keys"));
    }
    if outcome.result.is_err() && !has_later_changes {
        fail("no key has changed since")
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checks::changes::tests::change;

    /// Revisions 2 to 4 write `a`. Revision 5 undoes one of them and writes `value`.
    fn check_undo(request: UndoRequest, value: &'static str) -> CheckResult {
        check_undo_with_lease(request, value, 0)
    }

    /// The same, and the version of revision `leased` has a lease.
    fn check_undo_with_lease(
        request: UndoRequest,
        value: &'static str,
        leased: Revision,
    ) -> CheckResult {
        let (mut changes, mut prev) = (ChangeHistory::default(), None);

        for revision in 2..=5 {
            let mut change = change(revision, &["a"]);

            if revision == 5 {
                change.events[0].kv.value = value.into();
            }
            change.events[0].kv.lease = i64::from(revision == leased);
            change.events[0].prev = prev.replace(change.events[0].kv.clone());
            changes.made(&change, Duration::ZERO).unwrap();
        }

        let result = Ok(CommandResponse::Undone { keys: 1 });
        check(
            &request,
            &ProposalResult { request: RequestId::default(), revision: 5, result },
            &changes,
        )
    }

    #[test]
    fn an_undo_restores_the_previous_value_and_respects_later_changes() {
        check_undo(UndoRequest::new(4), "a3").unwrap();
        check_undo(UndoRequest::new(3).overwrite_until(4), "a2").unwrap();
        assert!(check_undo(UndoRequest::new(4), "a2").is_err(), "another value");
        assert!(check_undo(UndoRequest::new(3), "a2").is_err(), "a later change is lost");
        assert!(
            check_undo_with_lease(UndoRequest::new(4), "a3", 3).is_err(),
            "a key outlives its lease"
        );
        assert!(
            check_undo_with_lease(UndoRequest::new(4), "a3", 4).is_err(),
            "a holder loses its key"
        );
    }
}
