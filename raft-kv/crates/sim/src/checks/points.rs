//! Checks rollback points. A simple model processes every change to the points in log order. It
//! must predict each member's response, each list of points at its index, and the target of each
//! rollback.
//!
//! [`super::revision_order`] uses this check's records to verify how rollbacks change keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_store::{Command, CommandResponse, ProposalResult};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;
use raft_kv_types::ext::RollbackPointExt;
use raft_kv_types::time::{from_millis, to_millis};
use raft_kv_types::{
    IdempotencyKey, Index, KeyRange, PointChange, PointChangeResponse, PointList, PointOrigin,
    PointSchedule, RequestId, Revision, RollbackPoint, RollbackResult, ScheduleStatus, UNDO_PREFIX,
    undo_point_name,
};
use time::OffsetDateTime;

use super::history::{Operation, OperationInput, OperationOutcome};
use super::{CheckResult, violation};
use crate::limits::{MAX_CLIENT_POINTS, MAX_UNDO_POINTS};

const CHECK: &str = "rollback points";

/// A completed rollback.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RollbackRecord {
    /// The index of its last entry.
    pub index: Index,
    /// The request.
    pub change: PointChange,
    /// The response.
    pub done: RollbackResult,
    /// The prefix of the keys that it covers.
    pub prefix: Bytes,
    /// Whether other revisions were made while it was running.
    pub has_concurrent_writes: bool,
}

impl RollbackRecord {
    /// The keys that it covers.
    pub fn range(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    /// Whether it undoes another rollback.
    pub fn is_undo(&self) -> bool {
        matches!(&self.change, PointChange::Rollback { point, .. } if point.starts_with(UNDO_PREFIX))
    }
}

struct PendingPointChange {
    index: Index,
    idempotency_key: Option<IdempotencyKey>,
    change: PointChange,
    outcome: Option<ProposalResult>,
}

/// A change that has started a job. It takes effect when the job finishes.
struct RunningChange {
    request: RequestId,
    /// For a rollback, the point as it was when the job started. The point may be removed in the
    /// meantime.
    target: Option<RollbackPoint>,
    /// The revision at the start of the job, and the newest revision since then.
    revisions: (Revision, Revision),
}

type RecordedResult = (Revision, Result<CommandResponse, Rejection>);

/// The points and schedules that are expected after each entry.
#[derive(Default)]
pub struct PointCheck {
    requests: BTreeMap<RequestId, PendingPointChange>,
    /// The first result of each request with an idempotency key, which a retry must repeat.
    first_results: BTreeMap<IdempotencyKey, RecordedResult>,
    /// The highest index that any member has applied.
    max_applied: Index,
    running: Option<RunningChange>,
    /// The job that has just finished, while its result is being checked.
    ending: Option<RunningChange>,
    points: BTreeMap<String, RollbackPoint>,
    schedules: BTreeMap<String, ScheduleStatus>,
    lists: BTreeMap<Index, PointList>,
    /// All rollbacks in order, including those without effect.
    pub rolled: Vec<RollbackRecord>,
}

impl PointCheck {
    /// Records the change to the points in a newly committed entry, if it has one.
    pub fn committed(&mut self, index: Index, proposal: &raft_kv_store::Proposal) {
        if let Command::Point(change) = &proposal.command {
            let pending = PendingPointChange {
                index,
                idempotency_key: proposal.origin.idempotency_key,
                change: change.clone(),
                outcome: None,
            };
            self.requests.insert(proposal.request, pending);
        }
    }

    /// Checks the outcomes of the entries that a member has applied, up to the index `at`.
    pub fn applied(&mut self, at: Index, outcomes: &[ProposalResult]) -> CheckResult {
        for outcome in outcomes {
            let is_new = at > self.max_applied;
            self.ending = self.running.take_if(|job| is_new && job.request == outcome.request);
            if let Some(RunningChange { revisions: (_, newest), .. }) = &mut self.running {
                *newest = outcome.revision.max(*newest);
            }

            let Some(pending) = self.requests.get_mut(&outcome.request) else { continue };
            if outcome.result == Ok(CommandResponse::JobStarted) {
                if is_new {
                    let target = match &pending.change {
                        PointChange::Rollback { point, .. } => self.points.get(point).cloned(),
                        _ => None,
                    };
                    let revisions = (outcome.revision, outcome.revision);
                    self.running =
                        Some(RunningChange { request: outcome.request, target, revisions });
                }
                continue;
            }
            if self.ending.is_some() {
                pending.index = at;
            }

            match &pending.outcome {
                None => pending.outcome = Some(outcome.clone()),
                Some(known) if known == outcome => continue,
                Some(known) => {
                    let detail = format!("{known:?} at one member, {outcome:?} at another");
                    return violation("equal states", detail);
                }
            }

            if pending.index <= self.max_applied {
                return violation(
                    CHECK,
                    format!("{outcome:?} was missing when other members applied the entry"),
                );
            }

            // Clients that are not administrators cannot use up all points.
            let at_limit = match &pending.change {
                PointChange::Create { name, .. } => {
                    self.points.len() >= MAX_CLIENT_POINTS && !self.points.contains_key(name)
                }
                _ => false,
            };
            match outcome.result {
                Err(Rejection::Auth(_) | Rejection::BlockedByJob) => continue,
                Err(Rejection::Invalid { .. }) if at_limit => continue,
                _ => {}
            }

            let index = pending.index;
            let idempotency_key = pending.idempotency_key;
            let change = pending.change.clone();
            self.record_outcome(index, idempotency_key, change, outcome)?;
        }

        self.max_applied = self.max_applied.max(at);
        Ok(())
    }

    fn record_outcome(
        &mut self,
        index: Index,
        idempotency_key: Option<IdempotencyKey>,
        change: PointChange,
        outcome: &ProposalResult,
    ) -> CheckResult {
        if let Some(idempotency_key) = idempotency_key {
            let actual = (outcome.revision, outcome.result.clone());
            match self.first_results.get(&idempotency_key) {
                Some(first_results) if *first_results == actual => return Ok(()),
                _ if matches!(outcome.result, Err(Rejection::RequestSuperseded { .. })) => {
                    return Ok(());
                }
                Some(first_results) => {
                    return violation(
                        CHECK,
                        format!(
                            "{change:?} returned {first_results:?}, but {actual:?} when it was repeated"
                        ),
                    );
                }
                None => drop(self.first_results.insert(idempotency_key, actual)),
            }
        }

        let expected = self.expected_response(&change, outcome);
        let is_expected = match (&expected, &outcome.result) {
            (Ok(expected), Ok(CommandResponse::Point(actual))) => expected == actual,
            (Err(()), Err(_)) => true,
            // Other checks decide whether an older revision can be read, and whether there is
            // enough space.
            (Ok(_), Err(Rejection::AlarmActive { .. })) => {
                matches!(change, PointChange::Create { .. })
            }
            (Ok(_), Err(Rejection::Compacted { .. } | Rejection::FutureRevision { .. })) => {
                matches!(change, PointChange::Create { at: Some(_), .. })
            }
            _ => false,
        };

        if !is_expected {
            return violation(
                CHECK,
                format!("{change:?} returned {outcome:?}, expected {expected:?}"),
            );
        }

        if let Ok(CommandResponse::Point(reply)) = &outcome.result {
            let prefix = self.restored(&change).unwrap_or_default();
            self.apply(&change, reply, outcome.revision);
            if let PointChangeResponse::RolledBack(done) = reply {
                let has_concurrent_writes =
                    self.ending.as_ref().is_some_and(|job| job.revisions.0 != job.revisions.1);
                self.rolled.push(RollbackRecord {
                    index,
                    change,
                    done: done.clone(),
                    prefix,
                    has_concurrent_writes,
                });
            }
            self.lists.insert(index, self.list());
        }
        Ok(())
    }

    /// Returns the expected response to a change. The counts of a rollback are taken from the
    /// actual response.
    fn expected_response(
        &self,
        change: &PointChange,
        outcome: &ProposalResult,
    ) -> Result<PointChangeResponse, ()> {
        match change {
            PointChange::Create { name, at, expires, author, comment, now } => {
                if self.points.contains_key(name) {
                    return Err(());
                }
                Ok(PointChangeResponse::Created(RollbackPoint {
                    name: name.clone(),
                    revision: at.unwrap_or(outcome.revision),
                    created: from_millis(*now),
                    expires: expires.map(from_millis),
                    author: author.clone(),
                    comment: comment.clone(),
                    origin: PointOrigin::Request,
                }))
            }
            PointChange::Remove { name } => {
                self.points.get(name).cloned().map(PointChangeResponse::Removed).ok_or(())
            }
            PointChange::SetSchedule(_) | PointChange::ExpirePoints { .. } => {
                Ok(PointChangeResponse::Done)
            }
            PointChange::RemoveSchedule { name } => {
                self.schedules.get(name).map(|_| PointChangeResponse::Done).ok_or(())
            }
            PointChange::Rollback { point, .. } => {
                self.restored(change).ok_or(())?;
                let to = self.target(point).ok_or(())?.revision;
                let Ok(CommandResponse::Point(PointChangeResponse::RolledBack(actual))) =
                    &outcome.result
                else {
                    return Err(());
                };
                let undo = (actual.events > 0).then(|| undo_point_name(outcome.revision));
                Ok(PointChangeResponse::RolledBack(RollbackResult {
                    to,
                    revision: outcome.revision,
                    undo,
                    ..actual.clone()
                }))
            }
        }
    }

    /// Returns the point with this name, as it was when the current rollback started.
    fn target(&self, name: &str) -> Option<&RollbackPoint> {
        self.ending.as_ref().map_or(self.points.get(name), |job| job.target.as_ref())
    }

    /// The prefix that a rollback restores.
    fn restored(&self, change: &PointChange) -> Option<Bytes> {
        let PointChange::Rollback { point, prefix, .. } = change else { return None };
        self.target(point)?.common_prefix(prefix.as_ref())
    }

    fn apply(&mut self, change: &PointChange, reply: &PointChangeResponse, revision: Revision) {
        match (change, reply) {
            (_, PointChangeResponse::Created(point)) => {
                self.points.insert(point.name.clone(), point.clone());
            }
            (_, PointChangeResponse::Removed(point)) => {
                self.points.remove(&point.name);
            }
            (PointChange::SetSchedule(schedule), _) => {
                let last = self.schedules.get(&schedule.name).and_then(|before| before.last);
                let status = ScheduleStatus { schedule: schedule.clone(), last };
                self.schedules.insert(schedule.name.clone(), status);
            }
            (PointChange::RemoveSchedule { name }, _) => {
                self.schedules.remove(name);
            }
            (PointChange::ExpirePoints { now }, _) => self.expire_points(*now, revision),
            (
                PointChange::Rollback { point, author, now, .. },
                PointChangeResponse::RolledBack(done),
            ) if done.events > 0 => {
                let prefix = self.restored(change).unwrap_or_default();
                let origin =
                    PointOrigin::Rollback { to: point.clone(), revision: done.revision, prefix };
                self.undo(done.revision, author, *now, origin);
            }
            _ => {}
        }
    }

    fn undo(&mut self, made: Revision, author: &str, now: i64, origin: PointOrigin) {
        let point = RollbackPoint {
            name: undo_point_name(made),
            revision: made - 1,
            created: from_millis(now),
            expires: Some(from_millis(now) + crate::limits::UNDO_POINT_LIFETIME),
            author: author.to_owned(),
            comment: String::new(),
            origin,
        };
        self.points.insert(point.name.clone(), point);

        // Only the limit per author is modeled. There are too few authors to reach the overall
        // limit.
        let mut undo_points: Vec<(Revision, String)> = Vec::new();
        for point in self.points.values().filter(|point| point.author == author) {
            if let PointOrigin::Rollback { revision, .. } = point.origin {
                undo_points.push((revision, point.name.clone()));
            }
        }

        undo_points.sort();
        let too_many = undo_points.len().saturating_sub(MAX_UNDO_POINTS);
        for (_, name) in &undo_points[..too_many] {
            self.points.remove(name);
        }
    }

    fn expire_points(&mut self, now: i64, revision: Revision) {
        self.points.retain(|_, point| point.expires.is_none_or(|expires| to_millis(expires) > now));
        for status in self.schedules.values_mut() {
            let PointSchedule { name, every, keep } = status.schedule.clone();
            let every = every.as_millis() as i64;
            let due = status
                .last
                .map(to_millis)
                .is_none_or(|last| now >= last + every || last > now + every);
            if !due {
                continue;
            }

            status.last = Some(from_millis(now));
            let point = RollbackPoint {
                name: format!("{name}-{}", stamp(now)),
                revision,
                created: from_millis(now),
                expires: None,
                author: String::new(),
                comment: String::new(),
                origin: PointOrigin::Schedule { name: name.clone() },
            };
            self.points.entry(point.name.clone()).or_insert(point);

            let ours = PointOrigin::Schedule { name };
            let mut points: Vec<_> =
                self.points.values().filter(|point| point.origin == ours).collect();
            points.sort_by_key(|point| (point.revision, point.created, &point.name));
            let too_many = points.len().saturating_sub(keep as usize);
            let old: Vec<String> =
                points[..too_many].iter().map(|point| point.name.clone()).collect();
            for name in old.iter() {
                self.points.remove(name);
            }
        }
    }

    fn list(&self) -> PointList {
        let points = self.points.values().cloned().collect();
        PointList { points, schedules: self.schedules.values().cloned().collect() }
    }

    /// All points and schedules after an entry.
    pub fn at(&self, index: Index) -> PointList {
        self.lists.range(..=index).next_back().map(|(_, list)| list.clone()).unwrap_or_default()
    }

    /// The rollback that made a revision.
    pub fn made(&self, revision: Revision) -> Option<&RollbackRecord> {
        let at = self.rolled.partition_point(|rolled| rolled.done.revision < revision);
        self.rolled[at..]
            .iter()
            .take_while(|rolled| rolled.done.revision == revision)
            .find(|rolled| rolled.done.events > 0)
    }

    /// Checks that every list is correct for its index, and that the index is recent enough.
    pub fn check_lists(&self, history: &[Operation]) -> CheckResult {
        let mut indexes: BTreeMap<Bytes, Index> = BTreeMap::new();
        for pending in self.requests.values() {
            // If a request was retried, its first index counts.
            let first = indexes.entry(pending.change.to_bytes()).or_insert(pending.index);
            *first = pending.index.min(*first);
        }

        let mut acknowledged: Vec<(Duration, Index)> = Vec::new();
        for operation in history {
            if let (OperationInput::Command(Command::Point(change)), OperationOutcome::Done(..)) =
                (&operation.input, &operation.outcome)
                && let Some((returned, index)) =
                    operation.returned.zip(indexes.get(&change.to_bytes()))
            {
                acknowledged.push((returned, *index));
            }
        }

        for operation in history {
            let OperationOutcome::Listed { index, list, .. } = &operation.outcome else { continue };
            let expected = self.at(*index);
            if expected != *list {
                return violation(
                    CHECK,
                    format!("the list at entry {index} is {list:?}, expected {expected:?}"),
                );
            }

            let newest = acknowledged.iter().filter(|(returned, _)| *returned < operation.invoked);
            let newest = newest.map(|(_, index)| *index).max().unwrap_or_default();
            if newest > *index {
                let detail = format!(
                    "{operation:?} is older than entry {newest}, which was answered \
                                      before the request began"
                );
                return violation(CHECK, detail);
            }
        }
        Ok(())
    }
}

fn stamp(millis: i64) -> String {
    let at =
        OffsetDateTime::from_unix_timestamp(millis.div_euclid(1000)).expect("the time is in range");
    let date = at.date();
    let month = u8::from(at.month());
    format!(
        "{:04}{month:02}{:02}T{:02}{:02}{:02}Z",
        date.year(),
        date.day(),
        at.hour(),
        at.minute(),
        at.second()
    )
}

#[cfg(test)]
mod tests {
    use raft_kv_types::NodeId;

    use super::*;

    fn create(name: &str) -> PointChange {
        let (author, comment) = (String::new(), String::new());
        PointChange::Create {
            name: name.into(),
            at: None,
            expires: None,
            author,
            comment,
            now: 1000,
        }
    }

    fn created(name: &str, revision: Revision) -> Result<CommandResponse, Rejection> {
        let point = RollbackPoint {
            name: name.into(),
            revision,
            created: from_millis(1000),
            expires: None,
            author: String::new(),
            comment: String::new(),
            origin: PointOrigin::Request,
        };
        Ok(CommandResponse::Point(PointChangeResponse::Created(point)))
    }

    fn roll_back(point: &str) -> PointChange {
        PointChange::Rollback {
            point: point.into(),
            prefix: None,
            author: String::new(),
            now: 2000,
            secrets: Default::default(),
            kubernetes_prefix: None,
        }
    }

    fn rolled_back(
        to: Revision,
        revision: Revision,
        events: u64,
        undo: Option<&str>,
    ) -> Result<CommandResponse, Rejection> {
        let undo = undo.map(str::to_owned);
        let result = RollbackResult {
            to,
            revision,
            compared: events,
            events,
            kept: Default::default(),
            undo,
        };
        Ok(CommandResponse::Point(PointChangeResponse::RolledBack(result)))
    }

    /// Applies each change in an entry of its own, from index 10 on, with the revision after it.
    fn apply_changes(
        changes: &[(PointChange, Revision, Result<CommandResponse, Rejection>)],
    ) -> Result<PointCheck, String> {
        let mut points = PointCheck::default();
        for (position, (change, revision, result)) in changes.iter().enumerate() {
            let request = RequestId { member: NodeId(1), boot: 1, seq: position as u64 };
            let command = Command::Point(change.clone());
            points.committed(
                10 + position as Index,
                &raft_kv_store::Proposal { request, ..command.into() },
            );
            let outcome = ProposalResult { request, revision: *revision, result: result.clone() };
            let seen = points.applied(10 + position as Index, std::slice::from_ref(&outcome));
            seen.map_err(|violation| violation.detail)?;
            // Every other member reports the same outcome.
            let again = points.applied(10 + position as Index, &[outcome]);
            again.map_err(|violation| violation.detail)?;
        }
        Ok(points)
    }

    fn taken() -> Result<CommandResponse, Rejection> {
        Err(Rejection::invalid("point name", "it is taken"))
    }

    #[test]
    fn good_histories_pass() {
        let points = apply_changes(&[
            (create("a"), 5, created("a", 5)),
            (create("a"), 6, taken()),
            (roll_back("a"), 9, rolled_back(5, 9, 2, Some("before-rollback-9"))),
            (roll_back("a"), 9, rolled_back(5, 9, 0, None)),
            (roll_back("before-rollback-9"), 10, rolled_back(8, 10, 2, Some("before-rollback-10"))),
            (
                PointChange::ExpirePoints { now: 1 },
                10,
                Ok(CommandResponse::Point(PointChangeResponse::Done)),
            ),
        ])
        .unwrap();

        assert_eq!(points.rolled.len(), 3);
        assert!(points.made(9).is_some_and(|rolled| !rolled.is_undo()) && points.made(8).is_none());
        assert!(points.made(10).is_some_and(RollbackRecord::is_undo));

        let names =
            |index| points.at(index).points.into_iter().map(|point| point.name).collect::<Vec<_>>();
        assert_eq!(names(9), Vec::<String>::new());
        assert_eq!(names(11), ["a"]);
        assert_eq!(names(99), ["a", "before-rollback-10", "before-rollback-9"]);
    }

    #[test]
    fn bad_histories_are_found() {
        let a = || (create("a"), 5, created("a", 5));
        for (why, bad) in [
            ("another revision", vec![(create("a"), 5, created("a", 4))]),
            ("a name twice", vec![a(), (create("a"), 6, created("a", 6))]),
            ("rejected without a reason", vec![(create("a"), 5, taken())]),
            (
                "an unknown point",
                vec![(roll_back("b"), 6, rolled_back(5, 6, 1, Some("before-rollback-6")))],
            ),
            (
                "to another revision",
                vec![a(), (roll_back("a"), 9, rolled_back(4, 9, 1, Some("before-rollback-9")))],
            ),
            ("no undo point", vec![a(), (roll_back("a"), 9, rolled_back(5, 9, 1, None))]),
            (
                "a missing schedule",
                vec![(
                    PointChange::RemoveSchedule { name: "s".into() },
                    5,
                    Ok(CommandResponse::Point(PointChangeResponse::Done)),
                )],
            ),
        ] {
            assert!(apply_changes(&bad).is_err(), "{why}");
        }
    }

    #[test]
    fn lists_match_their_index_and_are_recent() {
        let points = apply_changes(&[(create("a"), 5, created("a", 5))]).unwrap();

        let ms = Duration::from_millis;
        let made = Operation {
            invoked: ms(0),
            returned: Some(ms(5)),
            input: OperationInput::Command(Command::Point(create("a"))),
            outcome: OperationOutcome::Done(5, created("a", 5).unwrap()),
        };
        let listed = |index, list| Operation {
            invoked: ms(6),
            returned: Some(ms(7)),
            input: OperationInput::Points,
            outcome: OperationOutcome::Listed { revision: 5, index, list },
        };

        points.check_lists(&[made.clone(), listed(10, points.at(10))]).unwrap();
        assert!(
            points.check_lists(&[made.clone(), listed(10, PointList::default())]).is_err(),
            "a point is missing"
        );
        assert!(
            points.check_lists(&[made, listed(9, PointList::default())]).is_err(),
            "the list is old"
        );
    }

    #[test]
    fn schedules_make_points_and_keep_the_newest() {
        let schedule = PointSchedule { name: "s".into(), every: Duration::from_secs(60), keep: 2 };
        let done = || Ok(CommandResponse::Point(PointChangeResponse::Done));
        let expire_points = |minutes: i64| {
            (PointChange::ExpirePoints { now: minutes * 60_000 }, 5 + minutes, done())
        };
        let changes = [
            (PointChange::SetSchedule(schedule), 5, done()),
            expire_points(1),
            expire_points(1),
            expire_points(2),
            expire_points(3),
        ];
        let points = apply_changes(&changes).unwrap();
        let names: Vec<_> =
            points.at(99).points.into_iter().map(|point| (point.name, point.revision)).collect();
        let expected = [("s-19700101T000200Z", 7), ("s-19700101T000300Z", 8)];
        assert_eq!(names, expected.map(|(name, revision)| (name.to_owned(), revision)));
    }
}
