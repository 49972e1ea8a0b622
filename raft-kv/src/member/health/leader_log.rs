//! Logs which member leads, when there is no leader, and (on the leader) which members do not
//! respond.
//!
//! Each change gets one line. If changes are frequent, some lines are omitted, but the final state
//! is always logged.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_consensus::raft::RaftStatus;
use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Leadership, NodeId, RaftRole, Term};

use super::background_tasks::{NextRound, RoundResult};
use crate::member::context::MemberContext;
use crate::member::network::membership::LEADERLESS_TIMEOUT;

/// How often the members are checked even if the leader has not changed. Raft forgets every second
/// which members have responded, so an interval of a whole second could always hit the moment after
/// that.
const CHECK_INTERVAL: Duration = Duration::from_millis(700);
/// A member is logged as not responding after this time. A restart is usually quicker.
const LOG_UNRESPONSIVE_AFTER: Duration = Duration::from_secs(10);

/// The background task that writes these lines.
pub(crate) struct LeaderLogger {
    member: Arc<MemberContext>,
    log: LeaderLog,
    responses: ResponseLog,
}

impl LeaderLogger {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, log: LeaderLog::new(), responses: ResponseLog::new() }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let Self { member, log, responses } = self;
        let mut leadership = member.runtime.leadership();
        let current = *leadership.borrow_and_update();
        if let Some(line) = log.next_line(&current, Instant::now()) {
            write(member, line);
        }

        // Only the leader knows the progress of others.
        let (RaftStatus { progress, .. }, _) = member.runtime.status().await?;
        let others: Vec<NodeId> = progress.keys().copied().collect();
        let active =
            others.iter().copied().filter(|id| progress[id].recent_active).collect::<Vec<_>>();

        for (id, responds) in responses.next_lines(Instant::now(), &others, &active) {
            let name = name_of(member, id);
            if responds {
                tracing::info!(member = %id, name, "a member responds again");
            } else {
                tracing::warn!(
                    member = %id, name,
                    "a member does not respond; start it, or check the network between the members"
                );
            }
        }
        Ok(NextRound::on_change(leadership, CHECK_INTERVAL))
    }
}

/// The name of a member, which a member that has just joined does not know yet.
fn name_of(member: &MemberContext, id: NodeId) -> Option<String> {
    Some(member.recorded(id).ok()??.name)
}

fn write(member: &MemberContext, line: LeaderLine) {
    match line {
        LeaderLine::Leader { id, term, again } => {
            let name = name_of(member, id);
            if again {
                tracing::info!(leader = %id, name, term, "there is a leader again");
            } else {
                tracing::info!(leader = %id, name, term, "a leader was elected");
            }
        }
        LeaderLine::QuorumLost { term } => tracing::warn!(
            term,
            "this member no longer leads, because it has lost contact with a quorum; check the \
             other members and the network"
        ),
        LeaderLine::NoLeader { term } => tracing::warn!(
            term,
            "there is no leader, so writes fail; start the missing members, and check the network \
             between them"
        ),
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LeaderLine {
    /// A member leads. `again` follows one of the other lines.
    Leader { id: NodeId, term: Term, again: bool },
    /// This member led, and has lost contact with its quorum.
    QuorumLost { term: Term },
    /// There was no leader for [`LEADERLESS_TIMEOUT`].
    NoLeader { term: Term },
}

struct LeaderLog {
    /// The last leader that was logged, with its term.
    leader: Option<(NodeId, Term)>,
    /// Since when there is no leader.
    leaderless: Option<Instant>,
    /// Whether it was logged that there is no leader.
    warned: bool,
    /// The term in which this member led when it was last checked.
    led: Option<Term>,
    limit: LogLimit,
}

impl LeaderLog {
    fn new() -> Self {
        Self { leader: None, leaderless: None, warned: false, led: None, limit: LogLimit::new() }
    }

    /// The line to write now, if any.
    fn next_line(&mut self, current: &Leadership, now: Instant) -> Option<LeaderLine> {
        let term = current.term;
        let led =
            std::mem::replace(&mut self.led, (current.role == RaftRole::Leader).then_some(term));

        let line = match current.leader {
            Some(id) => {
                self.leaderless = None;
                let is_new = self.warned || self.leader != Some((id, term));
                is_new.then_some(LeaderLine::Leader { id, term, again: self.warned })?
            }
            None => {
                let since = *self.leaderless.get_or_insert(now);
                if self.warned {
                    return None;
                }
                // A leader that was replaced learns of a higher term.
                if led == Some(term) {
                    LeaderLine::QuorumLost { term }
                } else if now.duration_since(since) >= LEADERLESS_TIMEOUT {
                    LeaderLine::NoLeader { term }
                } else {
                    return None;
                }
            }
        };

        self.limit.admit_at(now)?;
        self.warned = current.leader.is_none();
        if let Some(id) = current.leader {
            self.leader = Some((id, term));
        }
        Some(line)
    }
}

struct ResponseLog {
    last_active: LastActive,
    /// The members that were logged as not responding.
    silent: BTreeSet<NodeId>,
    limit: LogLimit,
}

impl ResponseLog {
    fn new() -> Self {
        Self { last_active: LastActive::default(), silent: BTreeSet::new(), limit: LogLimit::new() }
    }

    /// The members to write a line about now, and whether they respond. `others` is empty unless
    /// this member leads.
    fn next_lines(
        &mut self,
        now: Instant,
        others: &[NodeId],
        active: &[NodeId],
    ) -> Vec<(NodeId, bool)> {
        self.silent.retain(|id| others.contains(id));
        let inactive = self.last_active.inactive(now, others, active);

        let mut lines = Vec::new();
        for id in others {
            let responds = self.silent.contains(id);
            let has_changed = if responds { active.contains(id) } else { inactive.contains(id) };
            if has_changed && self.limit.admit_at(now).is_some() {
                if !self.silent.remove(id) {
                    self.silent.insert(*id);
                }
                lines.push((*id, responds));
            }
        }
        lines
    }
}

/// When some members were last active.
#[derive(Default)]
struct LastActive(BTreeMap<NodeId, Instant>);

impl LastActive {
    /// Returns the `members` that have not been `active` for [`LOG_UNRESPONSIVE_AFTER`]. A new one counts
    /// as active now.
    fn inactive(&mut self, now: Instant, members: &[NodeId], active: &[NodeId]) -> Vec<NodeId> {
        self.0.retain(|id, _| members.contains(id));
        let mut inactive = Vec::new();
        for id in members {
            let last = self.0.entry(*id).or_insert(now);
            if active.contains(id) {
                *last = now;
            } else if now.saturating_duration_since(*last) >= LOG_UNRESPONSIVE_AFTER {
                inactive.push(*id);
            }
        }
        inactive
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId(1);
    const OTHER: NodeId = NodeId(2);

    fn leadership(term: Term, leader: Option<NodeId>) -> Leadership {
        let role = if leader == Some(ME) { RaftRole::Leader } else { RaftRole::Follower };
        Leadership { term, role, leader, ready: false }
    }

    /// The lines for these terms and leaders, each with its time in seconds.
    fn lines(steps: &[(u64, Term, Option<NodeId>)]) -> Vec<LeaderLine> {
        let (mut log, start) = (LeaderLog::new(), Instant::now());
        let line = |(seconds, term, leader): &(u64, Term, Option<NodeId>)| {
            log.next_line(&leadership(*term, *leader), start + Duration::from_secs(*seconds))
        };
        steps.iter().filter_map(line).collect()
    }

    #[test]
    fn each_change_of_the_leader_is_logged_once() {
        let leader = |id, term| LeaderLine::Leader { id, term, again: false };
        let steps = [
            (0, 1, None),
            (1, 2, Some(ME)),
            (2, 2, Some(ME)),
            // An ordinary election: the leader learns of the next term.
            (3, 3, None),
            (4, 3, Some(OTHER)),
            (5, 4, Some(OTHER)),
        ];
        assert_eq!(lines(&steps), [leader(ME, 2), leader(OTHER, 3), leader(OTHER, 4)]);
    }

    #[test]
    fn missing_leader_is_logged_once_until_there_is_one_again() {
        let again = |id| LeaderLine::Leader { id, term: 2, again: true };
        let steps = [(0, 2, Some(OTHER)), (1, 2, None), (5, 2, None), (6, 2, None), (60, 2, None)];
        let steps = [&steps[..], &[(61, 2, Some(OTHER)), (62, 2, Some(OTHER))]].concat();
        assert_eq!(lines(&steps)[1..], [LeaderLine::NoLeader { term: 2 }, again(OTHER)]);
        let steps = [(0, 2, Some(ME)), (1, 2, None), (60, 2, None), (61, 2, Some(ME))];
        assert_eq!(lines(&steps)[1..], [LeaderLine::QuorumLost { term: 2 }, again(ME)]);
    }

    #[test]
    fn leader_logs_once_that_a_member_does_not_respond_and_once_that_it_does_again() {
        let (mut log, start) = (ResponseLog::new(), Instant::now());
        let mut lines = |seconds, others: &[NodeId], active: &[NodeId]| {
            log.next_lines(start + Duration::from_secs(seconds), others, active)
        };

        let both = [ME, OTHER];
        assert_eq!(lines(0, &both, &both), []);

        // A restart.
        assert_eq!(lines(5, &both, &[ME]), []);
        assert_eq!(lines(6, &both, &both), []);
        assert_eq!(lines(16, &both, &[ME]), [(OTHER, false)]);
        assert_eq!(lines(60, &both, &[ME]), []);
        assert_eq!(lines(61, &both, &both), [(OTHER, true)]);
        assert_eq!(lines(62, &both, &both), []);

        // A removed member.
        assert_eq!(lines(72, &both, &[ME]), [(OTHER, false)]);
        assert_eq!(lines(73, &[ME], &[ME]), []);
        assert_eq!(lines(74, &both, &both), []);

        // Lines are omitted, but not the last state.
        let many: Vec<NodeId> = (1..=14).map(NodeId).collect();
        assert_eq!(lines(200, &many, &many), []);
        assert_eq!(lines(210, &many, &[]).len() + lines(211, &many, &[]).len(), 10);
        assert_eq!(lines(270, &many, &[]).len(), 4);
    }

    #[test]
    fn repeated_elections_do_not_flood_the_log() {
        let leader = |term: Term| Some(if term.is_multiple_of(2) { ME } else { OTHER });
        let mut steps: Vec<_> = (1..=600).map(|term| (term / 20, term, leader(term))).collect();
        steps.extend((30..=60).map(|second| (second, 600, leader(600))));
        let lines = lines(&steps);
        assert!(lines.len() < 15, "{}", lines.len());
        assert_eq!(lines.last(), Some(&LeaderLine::Leader { id: ME, term: 600, again: false }));
    }
}
