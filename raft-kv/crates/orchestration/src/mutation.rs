//! The deliberate bugs in this crate and in the crates below it. Each proves that a checker can
//! fail.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// The observed state of a task moves backwards.
    StatusGoesBack,
    /// The changes of a replaced leader are executed.
    IgnoreFence,
    /// A worker is not notified of the last of several changes.
    SessionSkipsChange,
    /// A worker does not leave a manager that hangs.
    StayWithHungManager,
    /// A new leader does not report the workers whose sessions have ended before it began.
    MonitorSkipsEndedSessions,
}
