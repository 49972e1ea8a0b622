//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

pub use raft_kv_types::mutation::*;

raft_kv_types::mutations! {
    /// The observed state of a task moves backwards.
    StatusGoesBack,
    /// A task that is assigned to a node is assigned to another one.
    ReassignTask,
    /// An update keeps the object's previous index entries.
    KeepStaleIndex,
    /// The spec of a secret is stored as it is.
    StorePlainSecret,
    /// An update or delete ignores the given version.
    IgnoreVersion,
    /// The changes of a replaced leader are executed.
    IgnoreFence,
    /// A change of tasks and state is committed even if the data it is based on has changed.
    SkipConflictCheck,
    /// A worker is not notified of the last of several changes.
    SessionSkipsChange,
    /// A worker receives tasks of nodes with a similar ID.
    SessionLeaksOthers,
    /// A worker does not leave a manager that hangs.
    StayWithHungManager,
    /// A worker's session token is valid for any node.
    ResumeTrustsAnyToken,
    /// Sessions whose reports share a transaction receive each other's responses.
    MixReportResponses,
    /// A manager's background tasks continue after their member has lost leadership.
    LeaderTaskOutlivesTerm,
    /// A new leader does not report the workers whose sessions have ended before it began.
    MonitorSkipsEndedSessions,
    /// The leader never resolves an alert.
    AlertNeverEnds,
    /// A watch of tasks does not report their status.
    WatchOmitsStatus,
    /// Two objects get the same value of a unique index.
    SkipUniqueCheck,
    /// A new index lacks the objects that exist.
    IndexOnlyNewObjects,
    /// A transaction with an unknown outcome is sent again as a new request.
    RepeatWithNewKey,
    /// A controller decides before its cache shows its own last write.
    DecideOnStaleCache,
    /// A new leader decides before its cache shows the writes of the previous one.
    LeadWithStaleCache,
}
