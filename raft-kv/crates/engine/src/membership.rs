//! The checks that the leader makes before it proposes a membership change, and the rule for
//! promoting a learner to voter.
//!
//! A change that would cost the cluster its quorum is rejected before it gets into the log.
//!
//! Members are added and removed one at a time, which needs no joint consensus (thesis, §4.1). A
//! new member is a learner until it has caught up (§4.2.1).

use std::time::Duration;

use raft_kv_consensus::raft::RaftStatus;
use raft_kv_store::check_room;
use raft_kv_types::error::{Error, MemberField, NotDone, Rejection};
use raft_kv_types::{ConfChange, Member, MemberRecord, MemberRole, NodeId};

use crate::mutation;

/// A voter that has been silent for this long is considered unresponsive. The checks below see this
/// as `recent_active` in the Raft status.
pub const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);

/// Checks `change` against the members and their state as the leader sees them.
pub fn check(
    change: &ConfChange,
    members: &[Member],
    status: &RaftStatus,
    me: NodeId,
) -> Result<(), Error> {
    let find = |id: NodeId| members.iter().find(|member| member.record.id == id);
    match change {
        ConfChange::AddLearner(record) | ConfChange::AddAs(record, _) => {
            Ok(check_record(record, change.adds_replica(), members)?)
        }
        ConfChange::Promote(id) => {
            let member = find(*id).ok_or(Rejection::MemberNotFound { id: *id })?;
            Ok(check_promotion(member, status)?)
        }
        ConfChange::Remove(id) => {
            let member = find(*id).ok_or(Rejection::MemberNotFound { id: *id })?;
            if !member.role.votes() {
                return Ok(());
            }
            check_removal(*id, members, status, me)
        }
    }
}

fn check_promotion(member: &Member, status: &RaftStatus) -> Result<(), Rejection> {
    let id = member.record.id;
    let why = if member.role.votes() {
        "is already a voter"
    } else if member.role == MemberRole::Replica {
        "is a read replica, which never votes; remove it and let it join as a voter"
    } else if !caught_up(status, id) {
        "has not caught up yet; try again once it has"
    } else {
        return Ok(());
    };
    Err(Rejection::InvalidMemberChange { id, why: why.into() })
}

/// Rejects a new member whose name or address is taken, or for which there is no room.
fn check_record(
    record: &MemberRecord,
    is_replica: bool,
    members: &[Member],
) -> Result<(), Rejection> {
    for member in members.iter().filter(|member| member.record.id != record.id) {
        let owner = member.record.id;
        if member.record.name == record.name && !record.is_announced() {
            return Err(Rejection::MemberConflict {
                field: MemberField::Name,
                value: record.name.clone(),
                owner,
            });
        }
        if member.record.addr == record.addr {
            return Err(Rejection::MemberConflict {
                field: MemberField::Address,
                value: record.addr.clone(),
                owner,
            });
        }
    }

    let is_member = members.iter().any(|member| member.record.id == record.id);
    if is_member { Ok(()) } else { check_room(members, is_replica) }
}

fn check_removal(
    id: NodeId,
    members: &[Member],
    status: &RaftStatus,
    me: NodeId,
) -> Result<(), Error> {
    let voters = members.iter().filter(|member| member.role.votes());
    let others: Vec<NodeId> =
        voters.map(|member| member.record.id).filter(|voter| *voter != id).collect();

    if others.is_empty() {
        let why = "it is the last voter; add another member first, or stop the process".into();
        return Err(Rejection::MemberRequired { id, why }.into());
    }

    // The voters that remain and respond must form a quorum of the new configuration.
    let active = others.iter().filter(|voter| **voter == me || is_active(status, **voter)).count();
    if active < others.len() / 2 + 1 {
        let why = format!(
            "only {active} of the {} other voters respond, which is not a majority; restart the \
             others first",
            others.len()
        );
        return Err(Rejection::MemberRequired { id, why }.into());
    }

    if id == me {
        // The leader transfers leadership first. The member that the client asked then retries with
        // the next leader.
        return Err(Error::NotDone(NotDone::NotLeader));
    }
    Ok(())
}

fn is_active(status: &RaftStatus, id: NodeId) -> bool {
    status.progress.get(&id).is_some_and(|progress| progress.recent_active)
}

/// Whether a learner has reached the commit index of one election timeout ago (thesis, §4.2.1). As
/// a voter, it then delays a commit by no more than that time.
///
/// A threshold on the number of missing entries would not work, because entry sizes and link speeds
/// vary by orders of magnitude.
pub fn caught_up(status: &RaftStatus, id: NodeId) -> bool {
    let Some(progress) = status.progress.get(&id) else { return false };
    let has_acknowledged = progress.matched > 0;
    progress.recent_active && has_acknowledged && progress.matched >= status.earlier_commit
}

/// Returns the learners that have caught up and can be promoted.
pub fn promotable_learners(
    members: &[Member],
    status: &RaftStatus,
) -> impl Iterator<Item = NodeId> {
    let is_due = |role| {
        role == MemberRole::Learner || (role == MemberRole::Replica && mutation!(PromoteReplica))
    };
    let learners = members.iter().filter(move |member| is_due(member.role));
    learners.map(|member| member.record.id).filter(|id| caught_up(status, *id))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use raft_kv_consensus::raft::{FollowerProgress, ReplicationState};
    use raft_kv_types::{ConfState, Index, RaftRole};

    use super::*;
    use crate::limits;

    const ME: NodeId = NodeId(1);

    fn record(id: u64) -> MemberRecord {
        MemberRecord {
            id: NodeId(id),
            name: format!("m{id}"),
            addr: format!("h{id}:1"),
            ..Default::default()
        }
    }

    fn members(voters: &[u64], learners: &[u64]) -> Vec<Member> {
        let all = |ids: &[u64], role| {
            let member = move |id: &u64| Member { record: record(*id), role };
            ids.iter().map(member).collect::<Vec<_>>()
        };
        [all(voters, MemberRole::Voter), all(learners, MemberRole::Learner)].concat()
    }

    /// The leader's view: which members respond, and how far their logs go. It has committed ten
    /// entries within the last election timeout.
    fn status(commit: Index, others: &[(u64, bool, Index)]) -> RaftStatus {
        let progress: BTreeMap<_, _> = others
            .iter()
            .map(|&(id, recent_active, matched)| {
                (
                    NodeId(id),
                    FollowerProgress {
                        matched,
                        recent_active,
                        sending: ReplicationState::Replicate,
                    },
                )
            })
            .collect();
        RaftStatus {
            id: ME,
            role: RaftRole::Leader,
            term: 2,
            leader: Some(ME),
            commit,
            earlier_commit: commit.saturating_sub(10),
            handed_out: commit,
            applied: commit,
            first_index: 1,
            last_index: commit,
            persisted: commit,
            transfer_to: None,
            conf: ConfState::default(),
            progress,
        }
    }

    #[test]
    fn a_removal_must_leave_a_quorum() {
        let check =
            |id: u64, voters: &[u64], learners: &[u64], alive: &[u64], expect: Result<(), &str>| {
                let others: Vec<_> =
                    voters.iter().map(|voter| (*voter, alive.contains(voter), 9)).collect();
                let change = ConfChange::Remove(NodeId(id));
                let result =
                    self::check(&change, &members(voters, learners), &status(9, &others), ME);
                match (&result, expect) {
                    (Ok(()), Ok(())) => {}
                    (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                    _ => panic!("{id} of {voters:?} with {alive:?}: {result:?}"),
                }
            };

        check(3, &[1, 2, 3], &[], &[2, 3], Ok(()));
        check(3, &[1, 2, 3], &[], &[2], Ok(()));
        check(3, &[1, 2, 3], &[], &[3], Err("not a majority"));
        check(2, &[1, 2], &[], &[], Ok(()));
        check(1, &[1], &[], &[], Err("last voter"));
        check(1, &[1], &[2], &[2], Err("last voter"));
        check(2, &[1], &[2], &[], Ok(()));
        check(1, &[1, 2, 3], &[], &[2, 3], Err("the leader has changed"));
        check(1, &[1, 2, 3], &[], &[2], Err("not a majority"));
        check(9, &[1, 2, 3], &[], &[2, 3], Err("no member has the ID"));
        check(5, &[1, 2, 3, 4, 5], &[], &[2], Err("only 2 of the 4"));
    }

    #[test]
    fn only_a_caught_up_learner_is_promoted() {
        let check = |active: bool, matched: Index, expect: bool| {
            let all = members(&[1], &[2]);
            let status = status(1_000, &[(2, active, matched)]);
            let change = ConfChange::Promote(NodeId(2));
            assert_eq!(
                promotable_learners(&all, &status).next(),
                expect.then_some(NodeId(2)),
                "{active} {matched}"
            );
            assert_eq!(self::check(&change, &all, &status, ME).is_ok(), expect);
        };

        check(true, 1_000, true);
        check(true, 990, true);
        check(true, 989, false);
        check(true, 0, false);
        check(false, 1_000, false);

        let none = status(10, &[]);
        assert_eq!(promotable_learners(&members(&[1], &[2]), &none).next(), None);
        // A young log: a learner that has acknowledged nothing has not caught up.
        assert_eq!(
            promotable_learners(&members(&[1], &[2]), &status(5, &[(2, true, 0)])).next(),
            None
        );

        let voter = self::check(&ConfChange::Promote(ME), &members(&[1], &[]), &none, ME);
        assert!(voter.unwrap_err().to_string().contains("already a voter"));
    }

    #[test]
    fn names_and_addresses_are_unique() {
        let check = |id: u64, name: &str, addr: &str, expect: Option<&str>| {
            let record = MemberRecord {
                id: NodeId(id),
                name: name.into(),
                addr: addr.into(),
                ..Default::default()
            };
            let result = self::check(
                &ConfChange::AddLearner(record),
                &members(&[1, 2], &[3]),
                &status(1, &[]),
                ME,
            );
            let text = result.err().map(|error| error.to_string());
            assert_eq!(text.is_some(), expect.is_some(), "{text:?}");
            assert!(text.unwrap_or_default().contains(expect.unwrap_or_default()));
        };

        check(4, "m4", "h4:1", None);
        check(4, "m3", "h4:1", Some("name"));
        check(4, "m4", "h1:1", Some("address"));
        // The same node again, after an interrupted join.
        check(3, "m3", "h3:1", None);

        let full: Vec<u64> = (1..=limits::MAX_MEMBERS as u64).collect();
        let result = self::check(
            &ConfChange::AddLearner(record(99)),
            &members(&full, &[]),
            &status(1, &[]),
            ME,
        );
        assert_eq!(
            result,
            Err(Rejection::TooManyMembers { max: limits::MAX_MEMBERS as u64 }.into())
        );
    }
}
