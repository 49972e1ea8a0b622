//! Recovers a member's data after its disk has been damaged or has run out of space, or after the
//! cluster has permanently lost its quorum.

pub(crate) mod check;
pub(crate) mod damage;
pub(crate) mod new_epoch;
pub(crate) mod no_room;
pub(crate) mod old_epochs;
pub(crate) mod report;
pub(crate) mod scrub;
