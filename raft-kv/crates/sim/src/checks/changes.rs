//! All changes to keys, by revision. Every member that applies a revision must make the same
//! changes.

use std::time::Duration;

use raft_kv_types::{Revision, RevisionEvents};

use super::{Violation, violation};

/// The first revision with changes.
pub const FIRST: Revision = 2;

/// All changes, each with the time at which the first member applied it.
#[derive(Debug)]
pub struct ChangeHistory {
    before: Revision,
    /// One item for each revision; `None` if a rollback has skipped it.
    all: Vec<Option<(RevisionEvents, Duration)>>,
}

impl Default for ChangeHistory {
    fn default() -> Self {
        Self::after(FIRST - 1)
    }
}

impl ChangeHistory {
    /// Creates the history of a cluster that starts after the revision `before`.
    pub fn after(before: Revision) -> Self {
        Self { before, all: Vec::new() }
    }

    /// Records that a member applied this change. Returns whether it was the first member to do so.
    pub fn made(&mut self, change: &RevisionEvents, now: Duration) -> Result<bool, Violation> {
        if change.events.is_empty() {
            return violation("revisions", format!("revision {} changed nothing", change.revision));
        }

        if change.revision == self.head() + 1 {
            self.all.push(Some((change.clone(), now)));
            return Ok(true);
        }

        match self.get(change.revision) {
            Some(known) if known == change => Ok(false),
            Some(known) => violation(
                "equal states",
                format!(
                    "revision {} is {known:?} at one member, {change:?} at another",
                    change.revision
                ),
            ),
            None => violation(
                "revisions",
                format!("revision {} follows revision {}", change.revision, self.head()),
            ),
        }
    }

    /// Notes that a rollback has skipped all remaining revisions before `next`.
    pub fn skip_to(&mut self, next: Revision) {
        self.all.extend((self.head() + 1..next).map(|_| None));
    }

    /// The newest revision.
    pub fn head(&self) -> Revision {
        self.before + self.all.len() as Revision
    }

    /// The change of a revision.
    pub fn get(&self, revision: Revision) -> Option<&RevisionEvents> {
        self.at(revision).map(|(change, _)| change)
    }

    /// When the first member applied a revision.
    pub fn time(&self, revision: Revision) -> Option<Duration> {
        self.at(revision).map(|(_, time)| *time)
    }

    fn at(&self, revision: Revision) -> Option<&(RevisionEvents, Duration)> {
        self.all.get(usize::try_from(revision - self.before - 1).ok()?)?.as_ref()
    }

    /// All changes in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &RevisionEvents> {
        self.all.iter().flatten().map(|(change, _)| change)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use raft_kv_types::{Event, EventKind, KeyValue};

    use super::*;

    /// A change with a put of each key.
    pub(crate) fn change(revision: Revision, keys: &[&'static str]) -> RevisionEvents {
        let kv = |key: &'static str| KeyValue {
            key: key.into(),
            mod_revision: revision,
            create_revision: revision,
            version: 1,
            value: format!("{key}{revision}").into(),
            lease: 0,
        };
        let event = |key: &&'static str| Event { kind: EventKind::Put, kv: kv(key), prev: None };
        RevisionEvents { revision, events: keys.iter().map(event).collect() }
    }

    #[test]
    fn revisions_are_consecutive_and_equal_at_all_members() {
        let mut changes = ChangeHistory::default();
        let now = Duration::ZERO;
        for revision in [2, 3, 2, 4, 3] {
            changes.made(&change(revision, &["a"]), now).unwrap();
        }
        assert_eq!(changes.head(), 4);
        assert!(changes.made(&change(6, &["a"]), now).is_err(), "a gap");
        assert!(changes.made(&change(3, &["b"]), now).is_err(), "another change");
        assert!(changes.made(&change(5, &[]), now).is_err(), "nothing changed");
    }
}
