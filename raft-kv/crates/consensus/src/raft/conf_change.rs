//! Checks membership changes against the active configuration, and converts them to the types of
//! raft-rs.
//!
//! The raft-rs encoding of a change is stored only so that raft-rs can check the proposal, and is
//! never read back. A committed change is rebuilt from the [`ConfProposal`] in the entry's context.

use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfChangeV2};
use raft_kv_types::codec::{Malformed, Wire, malformed};
use raft_kv_types::error::Rejection;
use raft_kv_types::{
    CommittedEntry, CommittedPayload, ConfChange, ConfProposal, ConfState, Entry, EntryKind, NodeId,
};

use super::adapter::is_in;
use crate::limits::MAX_MEMBERS_AND_REPLICAS;

/// Checks whether `change` can be applied to `conf`.
pub(super) fn check(change: &ConfChange, conf: &ConfState) -> Result<(), Rejection> {
    let invalid =
        |id: NodeId, why: &str| Err(Rejection::InvalidMemberChange { id, why: why.into() });
    match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) if record.id == NodeId(0) => {
            Err(Rejection::invalid("member ID", "it is 0; choose a random ID"))
        }
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) if conf.votes(record.id) => {
            invalid(
                record.id,
                "is a voter and can't become a learner; remove it and add it under a new ID",
            )
        }
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            let members = conf.voters.len() + conf.learners.len();
            if !is_in(conf, record.id) && members >= MAX_MEMBERS_AND_REPLICAS {
                return Err(Rejection::TooManyMembers { max: MAX_MEMBERS_AND_REPLICAS as u64 });
            }
            Ok(())
        }
        ConfChange::Promote(id) if !is_in(conf, *id) => Err(Rejection::MemberNotFound { id: *id }),
        ConfChange::Promote(id) if !conf.learners.contains(id) => {
            invalid(*id, "is already a voter")
        }
        ConfChange::Promote(_) => Ok(()),
        ConfChange::Remove(id) if !is_in(conf, *id) => Err(Rejection::MemberNotFound { id: *id }),
        ConfChange::Remove(id) if conf.voters == [*id] => Err(Rejection::MemberRequired {
            id: *id,
            why: "it is the only voter; add another first".into(),
        }),
        ConfChange::Remove(_) => Ok(()),
    }
}

/// Converts `change` to Raft's type.
pub(super) fn to_raft(change: &ConfChange) -> ConfChangeV2 {
    let (id, kind) = match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            (record.id, ConfChangeType::AddLearnerNode)
        }
        ConfChange::Promote(id) => (*id, ConfChangeType::AddNode),
        ConfChange::Remove(id) => (*id, ConfChangeType::RemoveNode),
    };

    let single =
        ConfChangeSingle { node_id: id.0, change_type: kind, ..ConfChangeSingle::default() };
    ConfChangeV2 { changes: vec![single].into(), ..ConfChangeV2::default() }
}

/// Returns the change in a configuration entry.
pub(super) fn from_entry(entry: &Entry) -> Result<ConfProposal, Malformed> {
    if entry.kind != EntryKind::Config {
        return malformed("a membership change is not a configuration entry");
    }
    ConfProposal::from_bytes(entry.context.clone())
}

/// Converts an entry for the state machine, and updates `conf` if it is a membership change. This
/// is for tools that apply entries without running Raft. As in the core, an invalid change has no
/// effect.
pub fn committed_entry(entry: &Entry, conf: &mut ConfState) -> Result<CommittedEntry, Malformed> {
    let payload = match entry.kind {
        EntryKind::Normal => CommittedPayload::Proposals(entry.data.clone()),
        EntryKind::Config => {
            let ConfProposal { change, request } = from_entry(entry)?;
            if check(&change, conf).is_ok() {
                *conf = apply_to(&change, conf);
            }
            CommittedPayload::Config { change, request, after: conf.clone() }
        }
    };
    Ok(CommittedEntry { index: entry.index, term: entry.term, payload })
}

/// Returns `conf` after `change`, which must have passed [`check`].
fn apply_to(change: &ConfChange, conf: &ConfState) -> ConfState {
    let mut after = conf.clone();
    let remove = |all: &mut Vec<NodeId>, id: NodeId| all.retain(|other| *other != id);
    let insert = |all: &mut Vec<NodeId>, id: NodeId| {
        if let Err(at) = all.binary_search(&id) {
            all.insert(at, id);
        }
    };

    match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            insert(&mut after.learners, record.id)
        }
        ConfChange::Promote(id) => {
            remove(&mut after.learners, *id);
            insert(&mut after.voters, *id);
        }
        ConfChange::Remove(id) => {
            remove(&mut after.learners, *id);
            remove(&mut after.voters, *id);
        }
    }
    after
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use raft::{Changer, ProgressTracker};
    use raft_kv_types::MemberRecord;
    use raft_kv_types::codec::Wire;

    use super::super::adapter::conf_from_raft;
    use super::*;

    fn change() -> impl Strategy<Value = ConfChange> {
        (0..3u8, 1..6u64).prop_map(|(kind, id)| match kind {
            0 => ConfChange::AddLearner(MemberRecord { id: NodeId(id), ..MemberRecord::default() }),
            1 => ConfChange::Promote(NodeId(id)),
            _ => ConfChange::Remove(NodeId(id)),
        })
    }

    fn entry(index: u64, change: &ConfChange) -> Entry {
        let proposal = ConfProposal { change: change.clone(), request: None };
        let (kind, context) = (EntryKind::Config, proposal.to_bytes());
        Entry { index, term: 1, kind, data: bytes::Bytes::new(), context }
    }

    proptest! {
        /// Entries applied without consensus lead to the same configuration as in raft.
        #[test]
        fn the_configuration_equals_that_of_raft(changes in proptest::collection::vec(change(), 0..40)) {
            let mut tracker = ProgressTracker::new(16);
            let take = |tracker: &mut ProgressTracker, change: &ConfChange| {
                let raw = to_raft(change);
                let (conf, changes) = Changer::new(tracker).simple(raw.get_changes()).unwrap();
                tracker.apply_conf(conf, changes, 1);
            };

            take(&mut tracker, &ConfChange::Promote(NodeId(1)));
            let mut conf = ConfState { voters: vec![NodeId(1)], ..ConfState::default() };

            for (index, change) in changes.iter().enumerate() {
                let fits = check(change, &conf).is_ok();
                let committed = committed_entry(&entry(index as u64 + 1, change), &mut conf).unwrap();
                if fits {
                    take(&mut tracker, change);
                }
                let raw = conf_from_raft(&tracker.conf().to_conf_state());
                prop_assert_eq!(&conf, &raw);
                let expect = CommittedPayload::Config { change: change.clone(), request: None, after: raw };
                prop_assert_eq!(committed.payload, expect);
            }
        }
    }
}
