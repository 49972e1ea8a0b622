//! Checks that members that have applied the same entries have the same revision and the same hash,
//! and that a running member's state never moves backward.

use std::collections::BTreeMap;

use raft_kv_types::{Index, Revision};

use super::{CheckResult, violation};

/// Revisions and hashes by index, and the position of each running member.
#[derive(Debug, Default)]
pub struct StateCheck {
    revisions: BTreeMap<Index, Revision>,
    hashes: BTreeMap<Index, u64>,
    positions: BTreeMap<usize, (Index, Revision)>,
    sums: BTreeMap<(Revision, Revision), u32>,
}

impl StateCheck {
    /// Records that a process started. Its state may be older than before the restart.
    pub fn started(&mut self, host: usize) {
        self.positions.remove(&host);
    }

    /// Checks the position that a member has reached by applying entries.
    pub fn applied(&mut self, host: usize, index: Index, revision: Revision) -> CheckResult {
        let before = self.positions.insert(host, (index, revision)).unwrap_or_default();
        if index <= before.0 || revision < before.1 {
            return violation(
                "the applied state never goes back",
                format!("m{host} went from {before:?} to {:?}", (index, revision)),
            );
        }

        match *self.revisions.entry(index).or_insert(revision) {
            known if known == revision => Ok(()),
            known => violation(
                "equal states",
                format!(
                    "after entry {index} one member is at revision {known}, m{host} at {revision}"
                ),
            ),
        }
    }

    /// Records the checksum of a member's keys, at a revision and a compacted revision.
    pub fn sum(&mut self, host: usize, at: (Revision, Revision), sum: u32) -> CheckResult {
        match *self.sums.entry(at).or_insert(sum) {
            known if known == sum => Ok(()),
            known => violation(
                "equal states",
                format!(
                    "at revision and compacted revision {at:?} the checksum of the keys is \
                     {known:08x} at one member, {sum:08x} at m{host}"
                ),
            ),
        }
    }

    /// Records the hash of a member's state.
    pub fn hash(&mut self, host: usize, index: Index, hash: u64) -> CheckResult {
        match *self.hashes.entry(index).or_insert(hash) {
            known if known == hash => Ok(()),
            known => violation(
                "equal states",
                format!(
                    "after entry {index} the hash is {known:016x} at one member, {hash:016x} at \
                     m{host}"
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_agree_and_move_forward() {
        let mut states = StateCheck::default();
        assert!(states.applied(0, 5, 3).is_ok() && states.applied(1, 5, 3).is_ok());
        assert!(states.hash(0, 5, 9).is_ok() && states.hash(1, 5, 9).is_ok());
        assert!(states.hash(2, 5, 8).is_err());
        assert!(states.sum(0, (3, -1), 9).is_ok() && states.sum(1, (3, 2), 8).is_ok());
        assert!(states.sum(1, (3, -1), 8).is_err());
        assert!(states.applied(2, 5, 4).is_err(), "another revision");
        assert!(states.applied(0, 5, 3).is_err(), "twice");
        assert!(states.applied(0, 6, 2).is_err(), "the revision decreases");
        states.started(1);
        assert!(states.applied(1, 5, 3).is_ok(), "replayed after a crash");
    }
}
