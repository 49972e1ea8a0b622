//! Logs which member leads, and when there is no leader.
//!
//! Each change gets one line. If changes are frequent, some lines are omitted, but the final state
//! is always logged.

use std::sync::Arc;
use std::time::{Duration, Instant};

use raft_kv_types::log_limit::LogLimit;
use raft_kv_types::{Leadership, NodeId, RaftRole, Term};

use super::background_tasks::{NextRound, RoundResult};
use crate::member::context::MemberContext;
use crate::member::network::membership::LEADERLESS_TIMEOUT;

/// How often the leadership is checked even if it has not changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The background task that writes these lines.
pub(crate) struct LeaderLogger {
    member: Arc<MemberContext>,
    log: LeaderLog,
}

impl LeaderLogger {
    pub(crate) fn new(member: Arc<MemberContext>) -> Self {
        Self { member, log: LeaderLog::new() }
    }

    pub(crate) async fn round(&mut self) -> RoundResult {
        let Self { member, log } = self;
        let mut leadership = member.runtime.leadership();
        let current = *leadership.borrow_and_update();
        if let Some(line) = log.next_line(&current, Instant::now()) {
            write(member, line);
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
    fn repeated_elections_do_not_flood_the_log() {
        let leader = |term: Term| Some(if term.is_multiple_of(2) { ME } else { OTHER });
        let mut steps: Vec<_> = (1..=600).map(|term| (term / 20, term, leader(term))).collect();
        steps.extend((30..=60).map(|second| (second, 600, leader(600))));
        let lines = lines(&steps);
        assert!(lines.len() < 15, "{}", lines.len());
        assert_eq!(lines.last(), Some(&LeaderLine::Leader { id: ME, term: 600, again: false }));
    }
}
