//! The kind of this member, for requests that have to know it without reading the state.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use raft_kv_replica::apply::ApplyReport;
use raft_kv_types::{MemberKind, NodeId, kind_in};

/// What the applied state says about this member.
pub(super) struct OwnKind {
    me: NodeId,
    is_witness: OnceLock<bool>,
    is_standby: AtomicBool,
    awaits_promotion: AtomicBool,
}

impl OwnKind {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            is_witness: OnceLock::new(),
            is_standby: AtomicBool::new(false),
            awaits_promotion: AtomicBool::new(false),
        }
    }

    pub(super) fn update(&self, report: &ApplyReport) {
        if report.members.is_some() {
            let kind = kind_in(&report.placements, self.me);
            self.is_standby.store(kind.is_some_and(MemberKind::is_standby), Ordering::Release);
            self.awaits_promotion.store(kind == Some(MemberKind::Learner), Ordering::Release);
            self.is_witness.get_or_init(|| kind == Some(MemberKind::Witness));
        }
    }

    /// `None` until the member has a state. The answer never changes after that.
    pub(super) fn is_witness(&self) -> Option<bool> {
        self.is_witness.get().copied()
    }

    /// Whether it is a read replica or a spare.
    pub(super) fn is_standby(&self) -> bool {
        self.is_standby.load(Ordering::Acquire)
    }

    /// Whether it stays a learner until a client promotes it.
    pub(super) fn awaits_promotion(&self) -> bool {
        self.awaits_promotion.load(Ordering::Acquire)
    }
}
