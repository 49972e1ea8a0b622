//! The guarantees that a read can ask for.

use raft_kv_types::RangeRequest;

/// How recent the result of a read has to be. The terms are etcd's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Consistency {
    /// The read sees every write that was acknowledged before it began, which needs a quorum.
    Linearizable,
    /// The read sees the member's own state, which may be out of date.
    Serializable,
}

impl Consistency {
    pub(crate) fn of(request: &RangeRequest) -> Self {
        if request.serializable { Self::Serializable } else { Self::Linearizable }
    }
}
