//! Options and results of a recovery.

use raft_kv_pki::UnlockKey;
use raft_kv_types::{
    ClusterId, Index, Member, MemberRole, NodeId, Purge, PurgeReport, Revision, Term, setters,
};

use crate::member::config::{ExternalSigner, Tuning};

/// Options of a recovery.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RecoverOptions {
    /// The cluster's unlock key, if the member's disk is locked.
    pub unlock: Option<UnlockKey>,
    /// Signs certificates if the cluster's signing key is kept outside the cluster.
    pub external_signer: Option<ExternalSigner>,
    /// How much to add to the revision; at least 1. It must exceed the number of revisions that the
    /// old epoch may have created without this member. By default, the new revision is derived from
    /// the clock.
    pub revisions: Option<Revision>,
    /// Continue with the state alone if the log is damaged. Entries that exist only in the log are
    /// lost, possibly including acknowledged writes. Rejected if the log is intact.
    pub without_log: bool,
    /// Recover even if this member forms a quorum on its own, provided that there are non-voting
    /// members to remove.
    pub remove_learners: bool,
    /// Also revoke an attacker's access, like [`Client::purge`](crate::Client::purge). The member
    /// rotates the data key and the root CA when it starts.
    pub purge: Option<Purge>,
    /// Settings of the member.
    pub tuning: Tuning,
}

setters!(RecoverOptions {
    unlock: impl Into<Option<UnlockKey>>,
    external_signer: impl Into<Option<ExternalSigner>>,
    revisions: impl Into<Option<Revision>>,
    without_log: bool,
    remove_learners: bool,
    purge: impl Into<Option<Purge>>,
    tuning: Tuning,
});

/// The report of a recovery: what it found, what it keeps, and what may be lost.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Recovery {
    /// The cluster's ID, which does not change.
    pub cluster: ClusterId,
    /// The member's name, which does not change.
    pub name: String,
    /// The member's address, which does not change.
    pub addr: String,
    /// The member's ID in the old epoch.
    pub old_id: NodeId,
    /// The member's ID in the new epoch; `NodeId(0)` before the recovery.
    pub new_id: NodeId,
    /// The member's role in the old epoch; `None` if it had been removed.
    pub role: Option<MemberRole>,
    /// The number of the old epoch. The new epoch has the next number.
    pub epoch: u64,
    /// The other members of the old epoch, as this member knew them. Their certificates are
    /// revoked.
    pub others: Vec<Member>,
    /// Whether the log is discarded.
    pub without_log: bool,
    /// The last entry on this member's disk.
    pub last_index: Index,
    /// The term of that entry.
    pub last_term: Term,
    /// The last entry that this member knows to be committed.
    pub committed: Index,
    /// The last entry that was applied to the state on disk.
    pub applied: Index,
    /// The revision of that state.
    pub revision: Revision,
    /// The revision after applying every entry up to `last_index`; 0 before the recovery.
    pub kept_revision: Revision,
    /// The first revision of the new epoch; 0 before the recovery.
    pub new_revision: Revision,
    /// The number of managers' fences. A recovery closes them until they are acquired with a higher
    /// term.
    pub closed_fences: u64,
    /// The subdirectory of the data directory that holds the old content; empty before the
    /// recovery.
    pub set_aside: String,
    /// The changes made by [`RecoverOptions::purge`]. Before the recovery, this is what it would
    /// do, judging by the state alone without the log.
    pub purged: Option<PurgeReport>,
}

impl Recovery {
    /// The number of entries on this member's disk that are not known to be committed. They are
    /// kept, because a quorum with this member may have acknowledged them.
    pub fn uncertain(&self) -> u64 {
        self.last_index.saturating_sub(self.committed.max(self.applied))
    }
}

/// The result of a recovery or survey.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecoverStatus {
    /// A new epoch can be created. Nothing was changed.
    Possible(Recovery),
    /// This member forms a quorum on its own and can start normally. Nothing was changed.
    Alone(Recovery),
    /// The new epoch was created, and the member can start.
    Done(Recovery),
}
