//! Checks state machine safety and leader completeness (figure 3 of the Raft paper). Once a member
//! learns that an entry is committed at an index, no member learns of a different entry there, and
//! every later leader has it.

use raft_kv_types::{CommittedEntry, CommittedPayload, Index, Term};

use super::{CheckResult, violation};

/// The index of the first entry that Raft commits. The entry before it starts the cluster.
const FIRST: Index = 2;

#[derive(Clone, Copy, Debug)]
struct KnownCommit {
    term: Term,
    content: u32,
    /// The lowest term in which a member is known to have learned of the commit.
    by: Term,
}

/// All entries that any member knows to be committed.
#[derive(Debug, Default)]
pub struct CommitCheck {
    ledger: Vec<KnownCommit>,
}

fn content(entry: &CommittedEntry) -> u32 {
    match &entry.payload {
        CommittedPayload::Proposals(bytes) => crc32c::crc32c(bytes),
        CommittedPayload::Config { change, .. } => crc32c::crc32c(format!("{change:?}").as_bytes()),
    }
}

impl CommitCheck {
    /// The last committed index.
    pub fn last(&self) -> Index {
        FIRST - 1 + self.ledger.len() as Index
    }

    /// Records that a member learned in term `by` that an entry is committed. Returns whether it
    /// was the first member to do so.
    pub fn committed(
        &mut self,
        entry: &CommittedEntry,
        by: Term,
    ) -> Result<bool, super::Violation> {
        let now = KnownCommit { term: entry.term, content: content(entry), by };
        let position = entry.index.checked_sub(FIRST).map(|position| position as usize);
        match position.and_then(|position| self.ledger.get(position)) {
            Some(known) if (known.term, known.content) == (now.term, now.content) => Ok(false),
            Some(known) => violation(
                "state machine safety",
                format!(
                    "entry {} was committed as {known:?} and is committed as {now:?}",
                    entry.index
                ),
            ),
            None if position == Some(self.ledger.len()) => {
                self.ledger.push(now);
                Ok(true)
            }
            None => violation(
                "state machine safety",
                format!(
                    "entry {} is committed, but the last known is {}",
                    entry.index,
                    self.last()
                ),
            ),
        }
    }

    /// Checks that a leader of `term` has every entry that was committed before its term. `term_at`
    /// returns the term of the leader's entry at an index, or `None` before its first entry.
    pub fn leader(
        &self,
        term: Term,
        last: Index,
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> CheckResult {
        let Some(position) = self.ledger.iter().rposition(|known| known.by < term) else {
            return Ok(());
        };

        let index = FIRST + position as Index;
        let ledger_entry = self.ledger[position];
        let stored_term = term_at(index);
        if index > last || stored_term.is_some_and(|stored_term| stored_term != ledger_entry.term) {
            return violation(
                "leader completeness",
                format!(
                    "the leader of term {term} lacks entry {index} of term {}: it has {stored_term:?}",
                    ledger_entry.term
                ),
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: Index, term: Term, text: &'static str) -> CommittedEntry {
        CommittedEntry { index, term, payload: CommittedPayload::Proposals(text.into()) }
    }

    fn filled() -> CommitCheck {
        let mut commits = CommitCheck::default();
        for (index, text) in [(2, "a"), (3, "b")] {
            assert!(commits.committed(&entry(index, 2, text), 2).unwrap());
        }
        commits
    }

    #[test]
    fn members_commit_equal_entries_in_order() {
        let mut commits = filled();
        assert!(!commits.committed(&entry(3, 2, "b"), 4).unwrap());
        assert!(commits.committed(&entry(3, 2, "c"), 2).is_err(), "other content");
        assert!(commits.committed(&entry(3, 3, "b"), 3).is_err(), "another term");
        assert!(commits.committed(&entry(5, 3, "d"), 3).is_err(), "a gap");
    }

    #[test]
    fn later_leaders_have_committed_entries() {
        let commits = filled();
        assert!(commits.leader(3, 9, |_| Some(2)).is_ok());
        assert!(commits.leader(3, 9, |_| None).is_ok(), "a snapshot covers the entry");
        assert!(commits.leader(3, 2, |_| Some(2)).is_err(), "too short");
        assert!(commits.leader(3, 9, |_| Some(1)).is_err(), "another entry");
        assert!(commits.leader(2, 1, |_| None).is_ok(), "a leader of an old term");
    }
}
