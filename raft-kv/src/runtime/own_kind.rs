//! The kind of this member, for requests that have to know it without reading the state.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_kv_engine::apply::ApplyReport;
use raft_kv_types::{MemberKind, NodeId};

/// What the applied state says about this member.
pub(super) struct OwnKind {
    me: NodeId,
    is_witness: OnceLock<bool>,
    is_replica: AtomicBool,
    awaits_promotion: AtomicBool,
}

impl OwnKind {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            is_witness: OnceLock::new(),
            is_replica: AtomicBool::new(false),
            awaits_promotion: AtomicBool::new(false),
        }
    }

    pub(super) fn update(&self, report: &ApplyReport) {
        if report.members.is_some() {
            let kind = report.kinds.get(&self.me).copied();
            self.is_replica.store(kind == Some(MemberKind::Replica), Ordering::Release);
            self.awaits_promotion.store(kind == Some(MemberKind::Learner), Ordering::Release);
            self.is_witness.get_or_init(|| kind == Some(MemberKind::Witness));
        }
    }

    /// `None` until the member has a state. The answer never changes after that.
    pub(super) fn is_witness(&self) -> Option<bool> {
        self.is_witness.get().copied()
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
