//! Rollback points: named revisions that stay readable, their difference from the current state,
//! and rollbacks.
//!
//! A point keeps exactly the versions that are visible at its revision; one that undoes a rollback,
//! only those below its prefix. For any other key, everything works as if that point did not exist.
//! Only [`pinned`] decides this; compaction, reads and checksums use it. The keys that changed
//! since a point are found through [`segments`], at a cost proportional to the changes and not to
//! the size of the store.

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
