//! Recovers a member's data after damage to its disk, or after the cluster has permanently lost its
//! quorum.

pub(crate) mod check;
pub(crate) mod damage;
pub(crate) mod new_epoch;
pub(crate) mod old_epochs;
pub(crate) mod report;
pub(crate) mod scrub;
