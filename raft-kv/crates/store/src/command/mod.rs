//! The state machine's commands and their responses, with everything that can be known about a
//! command without the state: its origin, size, limits and rules.

pub(crate) mod field_limits;
pub(crate) mod proposal;
mod rules;
pub mod validate;

use std::time::Duration;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    AlarmRequest, AuthChange, BackupReport, ClusterVersion, DeleteRequest, DeleteResponse,
    Incarnation, LeaseId, Member, MemberRecord, NodeId, PointChange, PointChangeResponse,
    PutRequest, PutResponse, Retention, Revision, Term, TrustChange, Txn, TxnOp, TxnResponse,
    UndoRequest, wire_enum,
};

use crate::history::retention_record::DiskShare;

/// Bytes that each comparison and operation adds to the size of a writing transaction, besides its
/// encoded length. A decoded operation occupies much more memory than an encoded one.
const TXN_OP_OVERHEAD_BYTES: usize = 96;

/// A command that changes the state machine. It has the same result on every member. The tags are
/// stored on disk and sent over the network, so their meaning must never change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Writes a key.
    Put(PutRequest),
    /// Deletes keys.
    Delete(DeleteRequest),
    /// Executes a transaction.
    Txn(Txn),
    /// Discards the versions that were replaced at or before `revision`.
    Compact {
        /// The oldest revision that stays readable.
        revision: Revision,
    },
    /// Grants a lease. The proposer chooses the `id` if the client sent 0.
    LeaseGrant {
        /// The ID; not 0.
        id: LeaseId,
        /// The time to live, in seconds.
        ttl: i64,
    },
    /// Grants the lease for worker sessions, even if there is no space left. As with the keys of
    /// sessions, only a member's own process can request it.
    SessionLeaseGrant {
        /// The ID; not 0.
        id: LeaseId,
        /// The time to live, in seconds.
        ttl: i64,
    },
    /// Revokes a lease and deletes its keys in one revision.
    LeaseRevoke {
        /// The lease.
        id: LeaseId,
    },
    /// Revokes leases that the leader of `term` found to have expired. The command is rejected if
    /// it ends up in an entry of another term.
    LeaseExpire {
        /// The leases, each of which is revoked in its own revision. Unknown IDs are ignored.
        ids: Vec<LeaseId>,
        /// The term of the leader that found them expired.
        term: Term,
    },
    /// Changes the name or address of a member.
    MemberUpdate(MemberRecord),
    /// Changes trusted roots, nodes, join tokens or data keys.
    Trust(TrustChange),
    /// Changes nothing, but has a position in the log.
    Noop,
    /// Changes users, roles or permissions.
    Auth(AuthChange),
    /// Activates or deactivates an alarm.
    Alarm(AlarmRequest),
    /// Changes rollback points, or rolls back to one.
    Point(PointChange),
    /// Sets the quota on live bytes.
    Quota {
        /// The maximum size of the live keys and values, in bytes; at least 1. `None` for no quota.
        bytes: Option<u64>,
    },
    /// Changes or enforces the limits on the history.
    Retention(RetentionChange),
    /// Removes a manager's fence, so that any term can acquire it.
    ResetFence {
        /// The key of the fence.
        key: Bytes,
    },
    /// Records that a backup was made, or that an archiver has failed.
    RecordBackup(BackupReport),
    /// Records the current incarnation of a member. Proposed by the leader; see `incarnations`.
    RecordIncarnation {
        /// The member.
        id: NodeId,
        /// The member's current incarnation.
        incarnation: Incarnation,
    },
    /// Raises the cluster version. Proposed by the leader once every member supports it; see
    /// `upgrade`.
    RaiseClusterVersion {
        /// The new cluster version.
        to: ClusterVersion,
        /// The members that have reported that they support it, each with its incarnation at that
        /// time.
        counted: Vec<(NodeId, Incarnation)>,
    },
    /// Reverts the changes of a revision.
    Undo {
        /// The revision and the keys.
        request: UndoRequest,
        /// The prefix of Kubernetes' keys, if any, according to the member that received the request.
        kubernetes_prefix: Option<Bytes>,
    },
    /// Executes the next step of the running job, such as a large rollback. Has no effect if there
    /// is no job. Proposed by the leader.
    ContinueJob,
    /// A command that only the simulated newer build supports; see `next_version`.
    #[cfg(any(test, feature = "test-hooks"))]
    FutureCommand {
        /// The value that it records.
        mark: FutureValue,
    },
}
wire_enum!(Command {
    1 => Put(request), 2 => Delete(request), 3 => Txn(request), 4 => Compact { revision },
    5 => LeaseGrant { id, ttl }, 6 => LeaseRevoke { id }, 7 => LeaseExpire { ids, term },
    8 => MemberUpdate(record), 10 => Noop,
    11 => Auth(change), 12 => Alarm(request),
    14 => Trust(change),  16 => Point(change), 19 => Quota { bytes },
    21 => RecordIncarnation { id, incarnation }, 22 => RaiseClusterVersion { to, counted },
    23 => Undo { request, kubernetes_prefix }, 24 => Retention(change),
    28 => SessionLeaseGrant { id, ttl },
    29 => ResetFence { key }, 30 => RecordBackup(report), 31 => ContinueJob,
    #[cfg(any(test, feature = "test-hooks"))]
    255 => FutureCommand { mark },
});

/// A command that concerns the limits on the history. Each of these commands also compacts the
/// history that exceeds the limits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RetentionChange {
    /// Sets the limits.
    Set(Retention),
    /// Records the limits that a member's options request. This sets the limits only if none have
    /// been chosen yet or if the member's options have changed, so that members with different
    /// options do not keep overriding each other.
    Options {
        /// The name of the member.
        member: String,
        /// The limits that the options request.
        retention: Retention,
    },
    /// Lets the history age. Proposed by the leader.
    Enforce {
        /// The leader's term. The elapsed time is ignored if the entry has a different term.
        term: Term,
        /// The time since the leader's previous `Enforce` command was applied or, for the first
        /// command, since it became the leader.
        elapsed: Duration,
    },
    /// Compacts the revisions that exceed the limit on their number. Proposed by the leader.
    LimitRevisions,
    /// Sets how much disk space the voters can spare for the history. Proposed by the leader.
    DiskShare(DiskShare),
}
wire_enum!(RetentionChange {
    1 => Set(retention),
    2 => Options { member, retention },
    3 => Enforce { term, elapsed as micros },
    4 => DiskShare(share),
    5 => LimitRevisions,
});

/// The response of the state machine to a [`Command`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandResponse {
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    Delete(DeleteResponse),
    /// The response to a transaction.
    Txn(TxnResponse),
    /// The granted lease.
    Lease {
        /// The ID of the lease.
        id: LeaseId,
        /// The time to live, in seconds; at least the minimum.
        ttl: i64,
    },
    /// The members after a membership change.
    Members(Vec<Member>),
    /// The response to any other command.
    Done,
    /// The response to a change of rollback points, or to a rollback.
    Point(PointChangeResponse),
    /// The transaction was executed, but its response is too large. The client gets
    /// [`Unknown::ResponseTooLarge`](raft_kv_types::error::Unknown::ResponseTooLarge).
    TooLarge,
    /// The response to an undo.
    Undone {
        /// The number of keys that the undo changed. If there were none, it created no revision.
        keys: u64,
    },
    /// The result of a purge.
    Purged(Box<raft_kv_types::PurgeReport>),
    /// The command has started a job. Its final result follows when the job ends, so clients never
    /// receive this response.
    JobStarted,
}
wire_enum!(CommandResponse {
    1 => Put(response), 2 => Delete(response), 3 => Txn(response), 4 => Lease { id, ttl },
    5 => Members(members), 6 => Done, 7 => Point(reply), 8 => TooLarge, 9 => Undone { keys },
    11 => Purged(report), 12 => JobStarted,
});

impl Command {
    /// Creates an undo as a client sends it. The receiving member adds its settings.
    pub fn undo(request: UndoRequest) -> Self {
        Self::Undo { request, kubernetes_prefix: None }
    }

    /// Returns the bytes that the command is charged in queues and towards the limit on the size of
    /// a request: its encoded length, plus a fixed overhead for each part of a transaction.
    pub fn size(&self) -> usize {
        let parts = if let Self::Txn(txn) = self { count_parts(txn) } else { 0 };
        self.encoded_len() + parts * TXN_OP_OVERHEAD_BYTES
    }

    /// Whether the command must be the only one in its entry, because it may execute a step of a
    /// job. An entry is applied in one batch, which has room for only one step.
    pub fn must_apply_alone(&self) -> bool {
        match self {
            Self::Point(PointChange::Rollback { .. }) => true,
            Self::Point(PointChange::Create { at, .. }) => at.is_some(),
            Self::Delete(request) => may_take_steps(request),
            Self::LeaseRevoke { .. } | Self::LeaseExpire { .. } | Self::ContinueJob => true,
            _ => false,
        }
    }
}

/// Counts the comparisons and operations of a transaction, including those in nested transactions.
pub fn count_parts(txn: &Txn) -> usize {
    let operations = txn.success.iter().chain(&txn.failure).map(|operation| match operation {
        TxnOp::Txn(nested) => 1 + count_parts(nested),
        TxnOp::Range(_) | TxnOp::Put(_) | TxnOp::Delete(_) => 1,
    });
    txn.compares.len() + operations.sum::<usize>()
}

/// Returns whether a delete runs in steps if it covers many keys. A delete that returns the
/// previous values does not, because it must hold all of them in memory anyway.
pub(crate) fn may_take_steps(request: &DeleteRequest) -> bool {
    !request.range.is_single() && !request.prev_kv
}

/// A value that only the next build can decode.
#[cfg(any(test, feature = "test-hooks"))]
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FutureValue(pub u64);

#[cfg(any(test, feature = "test-hooks"))]
impl Wire for FutureValue {
    fn encode(&self, out: &mut impl raft_kv_types::codec::Sink) {
        self.0.encode(out);
    }
    fn decode(
        input: &mut raft_kv_types::codec::Reader,
    ) -> Result<Self, raft_kv_types::codec::Malformed> {
        if crate::members::newer_build::runs() {
            Ok(Self(u64::decode(input)?))
        } else {
            raft_kv_types::codec::malformed("unknown kind of Command")
        }
    }
}
