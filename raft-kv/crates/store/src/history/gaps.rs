//! Gaps in the sequence of revisions.
//!
//! A large rollback reserves revisions for the writes that continue while it runs, and skips the
//! ones that remain unused. A skipped revision has no changes, and stands for the state before the
//! rollback. Reads, watches and compactions need no special case for it. Only code that counts
//! revisions, or steps through them backwards, has to know where the gaps are.

use std::collections::BTreeMap;

use raft_kv_types::error::StorageFailure;
use raft_kv_types::{Revision, wire_struct};

use crate::tables::format::{load, meta};
use crate::tables::{StateView, Table};

/// The skipped revisions between `previous` and `next`, both exclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Gap {
    pub previous: Revision,
    pub next: Revision,
    /// When `previous` was made, in milliseconds since 1970, if that is known. A compaction inside
    /// the gap removes the record of that revision, although its state stays readable.
    pub previous_time: Option<i64>,
}
wire_struct!(Gap { previous, next, previous_time });

/// The gaps in ascending order. Gaps in compacted history may be missing.
pub struct Gaps(pub Vec<Gap>);

impl Gaps {
    /// Reads the gaps from the store.
    pub fn load(view: &dyn StateView) -> Result<Self, StorageFailure> {
        Ok(Self(load(view, Table::Meta, meta::GAPS)?.unwrap_or_default()))
    }

    /// The gap that contains `revision`, if that revision was skipped.
    pub fn containing(&self, revision: Revision) -> Option<Gap> {
        self.0.iter().find(|gap| gap.previous < revision && revision < gap.next).copied()
    }

    /// Returns the last revision up to `revision` that was not skipped. Both revisions have the
    /// same state.
    pub fn last_used(&self, revision: Revision) -> Revision {
        self.containing(revision).map_or(revision, |gap| gap.previous)
    }

    /// Goes back `count` revisions from the `current` one, without counting skipped revisions.
    pub fn count_back(&self, current: Revision, count: u64) -> Revision {
        let mut revision = current.saturating_sub_unsigned(count);
        for gap in self.0.iter().rev() {
            if revision < gap.next {
                revision = revision.saturating_sub(gap.next - gap.previous - 1);
            }
        }
        revision
    }
}

/// Maps each of the ascending `revisions` that ends a gap to the last revision before that gap.
pub fn gaps_before(
    view: &dyn StateView,
    revisions: &[Revision],
) -> Result<BTreeMap<Revision, Revision>, StorageFailure> {
    let Gaps(gaps) = Gaps::load(view)?;
    let wanted = gaps.iter().filter(|gap| revisions.binary_search(&gap.next).is_ok());
    Ok(wanted.map(|gap| (gap.next, gap.previous)).collect())
}
