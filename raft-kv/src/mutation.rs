//! The deliberate bugs of this crate and of those below it. A test must detect each of them.

#[cfg(test)]
pub use raft_kv_remote::mutation::*;
pub use raft_kv_replica::mutation::*;

raft_kv_types::mutations! {
    /// A watch that is resumed on another member starts at the last event that was already
    /// delivered.
    RepeatLastEvent,
    /// A member that lags keeps its streams.
    KeepStreamsWhileLagging,
    /// The token of a login expires although it is used.
    ExpireTokensInUse,
    /// Any certificate in a node's name can be renewed, regardless of its key.
    RenewAnyKey,
    /// A worker receives the same error details as other clients.
    LeakErrorsToWorkers,
    /// Confidential CA data is returned to any certificate of a node.
    SkipRequesterKeyCheck,
    /// A token for members is sufficient although autolock is on.
    AdmitWithoutUnlockKey,
    /// External clients can write raw keys of tasks and state.
    OpenReservedPrefix,
    /// An archiver resumes one revision too late.
    ArchiveSkipsRevision,
    /// An archive file gets its final name before it is complete.
    ArchiveRenamesEarly,
    /// An archiver that was dropped still writes the file that it had prepared.
    ArchiveWritesAfterStop,
    /// Archivers give the same name to objects with the same revisions.
    ArchiversShareNames,
    /// A backup without a key is written to object storage.
    UploadUnencrypted,
    /// Archive files before the newest full backup are removed although they are still within the
    /// retention period.
    ArchiveForgetsChain,
    /// An archive whose last files were removed counts as complete.
    IgnoreShortenedArchive,
    /// An archiver continues files that no full backup leads to.
    ArchiverContinuesBrokenChain,
    /// A restore to a time after the end of the backups gets their last state.
    RestoreBeyondEnd,
    /// A restore or a recovery adds a fixed number to the revision and the term.
    AddFixedMargin,
    /// Backups are dated by the clock of the client, and no time is too late for them.
    TrustOwnClock,
    /// A resumed watch passes on the progress of a member that lacks the partly delivered revision.
    EndPartsEarly,
    /// A member keeps a certificate that is not valid yet.
    KeepFutureCertificate,
    /// The first member of a list creates a cluster although others may have data.
    CreateWithoutOthers,
    /// A member creates a cluster although members of an existing one look for it.
    CreateWithoutListening,
    /// A restored member serves at once, although it was given a list of members.
    ServeRestoredAlone,
    /// A new member serves alone although another cluster calls its address.
    IgnoreCallers,
    /// A member without a token can take the place of a voter that is down.
    PeerReplacesVoter,
    /// The errors of a background task do not affect its health.
    IgnoreTaskErrors,
    /// The audit lines of changes are lost like other log lines.
    DropAuditLines,
}
