//! Checks log matching: if two logs have an entry with the same index and term, the entries are
//! equal, and so are all entries before them.
//!
//! It suffices to check that index and term identify one entry and the term before it. The rest
//! follows by induction.

use std::collections::BTreeMap;

use raft_kv_consensus::raft::LogView;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Entry, Index, Term};

use super::{CheckResult, violation};

/// The entries seen in any log, and the terms in each log at its last scan.
#[derive(Debug, Default)]
pub struct LogCheck {
    known: BTreeMap<(Index, Term), (Term, u32)>,
    seen: BTreeMap<usize, ScannedLog>,
}

#[derive(Debug, Default)]
struct ScannedLog {
    first: Index,
    terms: Vec<Term>,
}

impl ScannedLog {
    fn term(&self, index: Index) -> Option<Term> {
        self.terms.get(usize::try_from(index.checked_sub(self.first)?).ok()?).copied()
    }

    /// Forgets all entries except `first..end`, which must all be known.
    fn keep(&mut self, first: Index, end: Index) {
        if first >= end {
            *self = Self { first, terms: Vec::new() };
            return;
        }
        self.terms.truncate((end - self.first) as usize);
        self.terms.drain(..(first - self.first) as usize);
        self.first = first;
    }
}

/// A checksum of an entry's content.
pub fn content(entry: &Entry) -> u32 {
    let sum = crc32c::crc32c(&entry.data);
    crc32c::crc32c_append(crc32c::crc32c_append(sum, &entry.context), &[entry.kind as u8])
}

impl LogCheck {
    /// Makes the next scan read the whole log of a host.
    pub fn forget(&mut self, host: usize) {
        self.seen.remove(&host);
    }

    /// Records an entry of any log, with the term of the entry before it.
    pub fn entry(&mut self, index: Index, term: Term, before: Term, content: u32) -> CheckResult {
        if before > term {
            return violation(
                "log matching",
                format!("terms decrease at entry {index}: {before}, then {term}"),
            );
        }
        match *self.known.entry((index, term)).or_insert((before, content)) {
            known if known == (before, content) => Ok(()),
            known => violation(
                "log matching",
                format!(
                    "entry {index} of term {term} is {known:?} in one log, {:?} in another",
                    (before, content)
                ),
            ),
        }
    }

    /// Reads the entries of a log that are new since its last scan.
    pub fn scan(&mut self, host: usize, log: &impl LogView) -> Result<CheckResult, StorageFailure> {
        let first = log.first_index();
        let last = log.last_index();
        let mut from = last + 1;
        let mut seen = self.seen.remove(&host).unwrap_or_default();
        if first < seen.first {
            seen = ScannedLog::default();
        }

        // Go back to the last entry that is unchanged since the previous scan.
        while from > first
            && (seen.term(from - 1).is_none() || seen.term(from - 1) != log.term(from - 1)?)
        {
            from -= 1;
        }

        seen.keep(first, from);
        let mut before = log.term(from - 1)?.unwrap_or_default();
        let mut verdict = Ok(());
        let mut next = from;
        while next <= last {
            for entry in log.entries(next, last + 1, u64::MAX)? {
                verdict = verdict.and(self.entry(entry.index, entry.term, before, content(&entry)));
                before = entry.term;
                seen.terms.push(entry.term);
                next = entry.index + 1;
            }
        }

        self.seen.insert(host, seen);
        Ok(verdict)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn index_and_term_identify_an_entry() {
        let mut logs = LogCheck::default();
        assert!(logs.entry(5, 2, 1, 77).is_ok());
        assert!(logs.entry(5, 2, 1, 77).is_ok());
        assert!(logs.entry(5, 3, 1, 78).is_ok(), "another term, another entry");
        assert!(logs.entry(5, 2, 1, 78).is_err(), "other content");
        assert!(logs.entry(5, 2, 2, 77).is_err(), "another history");
        assert!(logs.entry(6, 1, 2, 0).is_err(), "terms decrease");
    }
}
