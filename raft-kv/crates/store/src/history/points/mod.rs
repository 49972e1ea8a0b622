//! Rollback points: named revisions that stay readable, their difference from the current state,
//! and rollbacks.
//!
//! A point keeps exactly the versions that are visible at its revision. A point that undoes a
//! rollback keeps only the versions under its prefix; for any other key, everything works as if
//! that point did not exist. This rule is implemented only in [`pinned`], which compaction, reads
//! and checksums all use.
//!
//! The keys that have changed since a point are found through [`segments`], at a cost that is
//! proportional to the number of changes rather than to the size of the store.

mod change;
mod compare;
mod edit;
mod growth;
mod kept_changes;
mod records;
mod rollback;
mod schedule;
mod segments;
mod space;
mod stolen_secrets;

pub use change::{change, remove_after, remove_all, validate, validate_prefix};
pub use compare::{VersionPair, differing};
pub use edit::{create_step, release_pin};
pub use growth::{check_client_point, check_client_rollback, plan_rollback};
pub use kept_changes::{KeptChange, keep, kept_changes};
pub use records::{
    Pins, check_client_limit, known, list, pin_exists, pinned, pins, point, rolled_back, schedules,
};
pub use rollback::{restore_key, step as rollback_step};
pub use schedule::{PointsDue, due};
pub use segments::{
    ChangedSince, add_revisit, forget_delete, forget_revisits, needs_sweep, note_delete, sweep,
};
pub use space::{PointSpace, kept_bytes, point_space};
