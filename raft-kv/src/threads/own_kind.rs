//! Caches whether this member is a voter, a learner or a read replica, so that requests need not
//! read the state to find out.

use std::sync::atomic::{AtomicBool, Ordering};

use raft_kv_engine::apply::ApplyReport;
use raft_kv_types::{MemberKind, NodeId};

/// This member's kind, according to the applied state.
pub(super) struct OwnKind {
    me: NodeId,
    is_known: AtomicBool,
    is_replica: AtomicBool,
    awaits_promotion: AtomicBool,
}

impl OwnKind {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            is_known: AtomicBool::new(false),
            is_replica: AtomicBool::new(false),
            awaits_promotion: AtomicBool::new(false),
        }
    }

    pub(super) fn update(&self, report: &ApplyReport) {
        if report.members.is_some() {
            let kind = report.kinds.get(&self.me).copied();
            self.is_replica.store(kind == Some(MemberKind::Replica), Ordering::Release);
            self.awaits_promotion.store(kind == Some(MemberKind::Learner), Ordering::Release);
            self.is_known.store(true, Ordering::Release);
        }
    }

    /// Whether the member has a state, and therefore knows its kind. This never becomes false again.
    pub(super) fn is_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    /// Whether it is a read replica.
    pub(super) fn is_replica(&self) -> bool {
        self.is_replica.load(Ordering::Acquire)
    }

    /// Whether it stays a learner until a client promotes it.
    pub(super) fn awaits_promotion(&self) -> bool {
        self.awaits_promotion.load(Ordering::Acquire)
    }
}
