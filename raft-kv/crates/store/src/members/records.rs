//! The records of the members, in addition to Raft's membership.

use std::collections::BTreeSet;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{ConfState, Member, MemberKind, MemberRecord, MemberRole, NodeId};

use super::kinds::kinds;
use crate::limits::{MAX_MEMBERS, MAX_REPLICAS};
use crate::tables::format::{decode, load, member_key, members_end, meta};
use crate::tables::{StateView, Table};

/// The IDs of all voters and learners.
pub fn ids(conf: &ConfState) -> BTreeSet<NodeId> {
    conf.voters.iter().chain(&conf.learners).copied().collect()
}

/// Returns the stored records, ordered by ID.
pub fn records(view: &dyn StateView) -> Result<Vec<MemberRecord>, StorageFailure> {
    let from = member_key(NodeId(0));
    let to = members_end();
    view.scan(Table::Members, &from, Some(&to))
        .map(|pair| decode(Table::Members, pair?.1))
        .collect()
}

/// Returns the members of `conf`, ordered by ID.
pub fn list(view: &dyn StateView, conf: &ConfState) -> Result<Vec<Member>, StorageFailure> {
    let kinds = kinds(view)?;
    let role = |id: NodeId| match (kinds.get(&id).copied(), conf.votes(id)) {
        (_, true) => MemberRole::Voter,
        (Some(MemberKind::Replica), false) => MemberRole::Replica,
        (Some(MemberKind::Learner) | None, false) => MemberRole::Learner,
    };
    let members = records(view)?;
    Ok(members.into_iter().map(|record| Member { role: role(record.id), record }).collect())
}

/// Returns the number of voters and read replicas that a new cluster needs before it accepts
/// changes, or `None` once it accepts them.
pub fn forming(view: &dyn StateView) -> Result<Option<u64>, StorageFailure> {
    load(view, Table::Meta, meta::FORMING)
}

/// Whether the node is a member.
pub fn is_member(view: &dyn StateView, id: NodeId) -> Result<bool, StorageFailure> {
    Ok(view.get(Table::Members, &member_key(id))?.is_some())
}

/// Whether the node is a member that has joined, and was not only announced.
pub fn has_joined(view: &dyn StateView, id: NodeId) -> Result<bool, StorageFailure> {
    let record: Option<MemberRecord> = load(view, Table::Members, &member_key(id))?;
    Ok(record.is_some_and(|record| !record.is_announced()))
}

/// Rejects a new read replica or other member if the cluster already has the maximum number of that
/// kind.
pub fn check_room(members: &[Member], is_replica: bool) -> Result<(), Rejection> {
    let alike =
        members.iter().filter(|member| (member.role == MemberRole::Replica) == is_replica).count();
    let max = if is_replica { MAX_REPLICAS } else { MAX_MEMBERS };
    if alike < max { Ok(()) } else { Err(Rejection::TooManyMembers { max: max as u64 }) }
}
