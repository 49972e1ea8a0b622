//! Checks linearizability using revisions. The store's revisions define an order of all requests,
//! which must respect real time. A simple model that executes the requests in this order must
//! produce every response and every event.
//!
//! It follows that no acknowledged write is lost or executed twice, and no read is stale. Rejected
//! requests were not executed. A request with an unknown outcome was executed once or not at all.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_store::read::DiffPosition;
use raft_kv_store::{Command, CommandResponse};
use raft_kv_types::codec::Wire;
use raft_kv_types::{
    DiffCounts, EventKind, KeyChange, Moment, PointChangeResponse, Revision, RevisionEvents,
    RollbackPoint, TxnOpResponse, TxnResponse,
};

use super::changes::{ChangeHistory, FIRST};
use super::history::{Operation, OperationInput, OperationOutcome};
use super::model::{KeyValueModel, count, difference, values};
use super::points::{PointCheck, RollbackRecord};
use super::undo::UndoCheck;
use super::{CheckResult, Violation, violation};

const CHECK: &str = "linearizability";

/// Checks all requests against the changes that were made.
pub fn check(
    history: &[Operation],
    changes: &ChangeHistory,
    points: &PointCheck,
    undos: &UndoCheck,
) -> CheckResult {
    real_time(history)?;
    let writers = writers(history, changes, points, undos)?;
    let states = replay(history, changes, points, undos, &writers)?;
    differences(history, points, &states)?;
    points.check_lists(history)
}

/// Checks that a request that began after the response to another request is not ordered before it.
fn real_time(history: &[Operation]) -> CheckResult {
    let mut moments: Vec<(Duration, bool, usize)> = Vec::new();
    for (position, operation) in history.iter().enumerate() {
        if let Some((returned, _)) = operation.returned.zip(revision(operation)) {
            // If two events have the same time, the response sorts first, because that request
            // finished before the other one began.
            moments.push((returned, false, position));
            moments.push((operation.invoked, true, position));
        }
    }
    moments.sort_unstable();

    // `floor` holds, for each request, the newest acknowledged revision at the time it began.
    let mut newest: (Revision, usize) = (0, 0);
    let mut floor: BTreeMap<usize, (Revision, usize)> = BTreeMap::new();
    for (_, begins, position) in moments {
        let operation = &history[position];
        let at = revision(operation).expect("all of these have a revision");
        if begins {
            floor.insert(position, newest);
            continue;
        }

        let (before, other) = floor.get(&position).copied().unwrap_or_default();
        let is_too_early =
            at < before || (at == before && before > 0 && wrote(operation) == Some(true));
        if is_too_early && operation.is_linearizable() {
            return fail(format!(
                "{operation:?} is at revision {at}, but began after {:?} had been answered",
                history[other]
            ));
        }

        if at > newest.0 {
            newest = (at, position);
        }
    }
    Ok(())
}

fn revision(operation: &Operation) -> Option<Revision> {
    match operation.outcome {
        OperationOutcome::Done(revision, _)
        | OperationOutcome::Read(revision, _)
        | OperationOutcome::Listed { revision, .. } => Some(revision),
        OperationOutcome::Page { ref page, .. } if matches!(&operation.input, OperationInput::Diff(input) if input.page.is_none()) => {
            Some(page.to)
        }
        _ => None,
    }
}

fn txn_wrote(response: &TxnResponse) -> bool {
    response.responses.iter().any(|response| match response {
        TxnOpResponse::Range(_) => false,
        TxnOpResponse::Put(_) => true,
        TxnOpResponse::Delete(response) => response.deleted > 0,
        TxnOpResponse::Txn(response) => txn_wrote(response),
    })
}

/// Returns whether a request created a revision, or `None` if its response does not say.
fn wrote(operation: &Operation) -> Option<bool> {
    let OperationOutcome::Done(_, reply) = &operation.outcome else { return Some(false) };
    match reply {
        CommandResponse::Put(_) => Some(true),
        CommandResponse::Delete(response) => Some(response.deleted > 0),
        CommandResponse::Txn(response) => Some(txn_wrote(response)),
        CommandResponse::Point(PointChangeResponse::RolledBack(done)) => Some(done.events > 0),
        CommandResponse::Undone { keys } => Some(*keys > 0),
        _ if matches!(operation.input, OperationInput::Command(Command::LeaseRevoke { .. })) => {
            None
        }
        _ => Some(false),
    }
}

/// Finds the request that created each revision, using the responses and the written values, which
/// are unique.
fn writers(
    history: &[Operation],
    changes: &ChangeHistory,
    points: &PointCheck,
    undos: &UndoCheck,
) -> Result<BTreeMap<Revision, usize>, Violation> {
    let mut writers = BTreeMap::new();
    let mut authors: BTreeMap<Bytes, usize> = BTreeMap::new();
    for (position, operation) in history.iter().enumerate() {
        if let OperationInput::Command(command) = &operation.input {
            authors.extend(values(command).into_iter().map(|value| (value, position)));
        }
        if wrote(operation) == Some(true) {
            let at = revision(operation).expect("a completed write has a revision");
            if let Some(other) = writers.insert(at, position) {
                return fail(format!(
                    "{operation:?} and {:?} both returned revision {at}",
                    history[other]
                ));
            }
            if changes.get(at).is_none() {
                return fail(format!(
                    "{operation:?} was acknowledged, but is lost: revision {at} was never made"
                ));
            }
        }
    }

    let mut done: BTreeMap<usize, Revision> =
        writers.iter().map(|(revision, position)| (*position, *revision)).collect();
    // The values that a rollback or an undo restores were written by earlier requests.
    let restores = |revision| points.made(revision).is_some() || undos.made.contains_key(&revision);
    for change in
        changes.iter().filter(|change| !restores(change.revision) && !is_by_programs(change))
    {
        let put = change.events.iter().find(|event| event.kind == EventKind::Put);
        let Some(event) = put else { continue };
        let Some(&position) = authors.get(&event.kv.value) else {
            return fail(format!("no request explains {change:?}"));
        };

        let operation = &history[position];
        let is_reported_as_not_executed =
            matches!(operation.outcome, OperationOutcome::Rejected(_) | OperationOutcome::NotDone);
        if is_reported_as_not_executed {
            return fail(format!(
                "{operation:?} was reported as not executed, but made {change:?}"
            ));
        }

        match done.insert(position, change.revision) {
            Some(before) if before != change.revision => {
                return fail(format!(
                    "{operation:?} was executed at revision {before} and again as \
                                     {change:?}"
                ));
            }
            _ => {}
        }

        if changes.time(change.revision).is_some_and(|time| time < operation.invoked) {
            return fail(format!("{change:?} was made before its request {operation:?}"));
        }

        match writers.insert(change.revision, position) {
            Some(other) if other != position => {
                return fail(format!(
                    "{:?} returned the revision of {operation:?}, {change:?}",
                    history[other]
                ));
            }
            _ => {}
        }
    }
    Ok(writers)
}

/// Returns whether a change touches only the keys of simulated programs, whose requests are not in
/// the history.
fn is_by_programs(change: &RevisionEvents) -> bool {
    change.events.iter().all(|event| !event.kv.key.starts_with(b"k"))
}

fn fail<T>(detail: String) -> Result<T, Violation> {
    violation(CHECK, detail)
}

/// Executes everything on the model, revision by revision. Returns the state before the first
/// revision and after each one.
fn replay(
    history: &[Operation],
    changes: &ChangeHistory,
    points: &PointCheck,
    undos: &UndoCheck,
    writers: &BTreeMap<Revision, usize>,
) -> Result<Vec<KeyValueModel>, Violation> {
    let mut reads: BTreeMap<Revision, Vec<usize>> = BTreeMap::new();
    for (position, operation) in history.iter().enumerate() {
        if let Some(at) = state_of(operation) {
            if at > changes.head() {
                return fail(format!("{operation:?} refers to a revision that was never made"));
            }
            reads.entry(at).or_default().push(position);
        }
    }

    let mut deletes = Deletes::new(history);
    let mut model = KeyValueModel::default();
    check_reads(history, &model, reads.remove(&(FIRST - 1)), FIRST - 1)?;
    let mut states = vec![model.clone()];

    for change in changes.iter() {
        let at = change.revision;
        // A skipped revision has the state before the rollback.
        for skipped in FIRST - 1 + states.len() as Revision..at {
            check_reads(history, &model, reads.remove(&skipped), skipped)?;
            states.push(model.clone());
        }

        match (points.made(at), writers.get(&at)) {
            (Some(rolled), position) => {
                roll_back(rolled, &states, &mut model, change)?;
                let input = position.map(|position| &history[*position].input);
                if input.is_some_and(|input| {
                    *input != OperationInput::Command(Command::Point(rolled.change.clone()))
                }) {
                    return fail(format!("{input:?} returned the revision of {rolled:?}"));
                }
            }
            (None, position) if undos.made.contains_key(&at) => {
                // `super::undo` checks which keys it changes.
                let undo = OperationInput::Command(Command::undo(undos.made[&at].clone()));
                if position.is_some_and(|position| history[*position].input != undo)
                    || !model.repeat(change)
                {
                    return fail(format!("{undo:?} does not explain {change:?}"));
                }
            }
            (None, Some(position)) => write(&history[*position], &mut model, change)?,
            (None, None) if is_by_programs(change) => {
                if !model.repeat(change) {
                    return fail(format!("{change:?} does not follow from the keys before it"));
                }
            }
            (None, None) => {
                deletes.explain(
                    history,
                    &mut model,
                    change,
                    changes.time(at).unwrap_or_default(),
                )?;
            }
        }

        check_reads(history, &model, reads.remove(&at), at)?;
        states.push(model.clone());
    }

    for rolled in points.rolled.iter().filter(|rolled| rolled.done.events == 0) {
        let mut model = state(&states, rolled.done.revision)?.clone();
        let nothing = RevisionEvents { revision: rolled.done.revision, events: Vec::new() };
        roll_back(rolled, &states, &mut model, &nothing)?;
    }
    Ok(states)
}

/// The state after a revision. It is empty before the first one.
fn state(states: &[KeyValueModel], revision: Revision) -> Result<&KeyValueModel, Violation> {
    let at = usize::try_from((revision - (FIRST - 1)).max(0)).ok();
    match at.and_then(|at| states.get(at)) {
        Some(state) => Ok(state),
        None => fail(format!("revision {revision} was never made")),
    }
}

/// Checks that a rollback made exactly the expected changes, with one event each, and reported them
/// correctly.
fn roll_back(
    rolled: &RollbackRecord,
    states: &[KeyValueModel],
    model: &mut KeyValueModel,
    change: &RevisionEvents,
) -> CheckResult {
    let then = state(states, rolled.done.to)?;
    let (events, kept) = model.roll_back(then, &rolled.range(), change.revision);
    let mut actual = change.events.clone();
    actual.sort_by_key(|event| event.kv.key.clone());
    if events != actual {
        return fail(format!("{rolled:?} made {change:?}, expected {events:?}"));
    }

    let done = &rolled.done;
    let event_count = events.len() as u64;
    // A kept key is counted when the rollback reaches it, and may change afterwards.
    let kept = if rolled.has_concurrent_writes { done.kept } else { kept };
    if (done.events, done.kept) != (event_count, kept) || done.compared < event_count + kept.total()
    {
        return fail(format!(
            "{rolled:?} reports wrong counts, it made {event_count} events and kept {kept:?}"
        ));
    }
    Ok(())
}

/// Checks that every page of differences contains what a rollback would change.
fn differences(
    history: &[Operation],
    points: &PointCheck,
    states: &[KeyValueModel],
) -> CheckResult {
    for operation in history {
        let (OperationInput::Diff(input), OperationOutcome::Page { index, page }) =
            (&operation.input, &operation.outcome)
        else {
            continue;
        };

        let position =
            |page: &Bytes| DiffPosition::from_bytes(page.clone()).expect("a member has made it");
        let start = input.page.as_ref().map(position);
        let end = page.next.as_ref().map(position);
        // Later pages compare the same revisions as the first page, as long as some point still
        // holds the earlier revision.
        let is_compared = |point: &RollbackPoint| match &start {
            None => input.from == Moment::Point(point.name.clone()),
            Some(start) => (start.from, start.to) == (page.from, page.to),
        };
        if !points
            .at(*index)
            .points
            .iter()
            .any(|point| point.revision == page.from && is_compared(point))
        {
            return fail(format!("{operation:?} does not match its rollback point"));
        }

        let then = state(states, page.from)?;
        let now = state(states, page.to)?;
        let (mut expected, mut kept) = difference(then, now, &input.range);
        let named = points
            .at(*index)
            .points
            .into_iter()
            .find(|point| input.from == Moment::Point(point.name.clone()));
        let prefix = named.map(|point| point.prefix()).unwrap_or_default();
        let is_on_page = |key: &Bytes| {
            key.starts_with(&prefix)
                && start.as_ref().is_none_or(|start| Some(key) > start.after.as_ref())
                && end.as_ref().is_none_or(|end| Some(key) <= end.after.as_ref())
        };
        expected.retain(|entry| is_on_page(&entry.key));
        kept.retain(|entry| is_on_page(&entry.key));

        let count_changes =
            |of: fn(&KeyChange) -> bool| expected.iter().filter(|change| of(change)).count() as u64;
        let counts = DiffCounts {
            created: count_changes(|change| change.old.is_none()),
            changed: count_changes(|change| change.old.is_some() && change.new.is_some()),
            deleted: count_changes(|change| change.new.is_none()),
            compared: page.counts.compared,
            kept: count(&kept),
        };
        if input.count_only {
            expected.clear();
            kept.clear();
        }

        let fits = input.limit == 0 || counts.differing() <= input.limit;
        let without_author =
            |change: &KeyChange| KeyChange { revision: 0, by: None, ..change.clone() };
        if !page.changes.iter().map(without_author).eq(expected.iter().cloned())
            || page.kept != kept
            || page.counts != counts
            || counts.compared < counts.differing()
            || !fits
        {
            return fail(format!("{operation:?}: expected {expected:?}, {kept:?}, {counts:?}"));
        }
    }
    Ok(())
}

/// The revision of the state that a response without changes refers to.
fn state_of(operation: &Operation) -> Option<Revision> {
    match (&operation.outcome, &operation.input) {
        (OperationOutcome::Read(_, _), OperationInput::Range(request)) if request.revision > 0 => {
            Some(request.revision)
        }
        (OperationOutcome::Read(at, _), _) => Some(*at),
        (OperationOutcome::Done(at, _), _) if wrote(operation) == Some(false) => Some(*at),
        _ => None,
    }
}

fn write(operation: &Operation, model: &mut KeyValueModel, change: &RevisionEvents) -> CheckResult {
    let OperationInput::Command(command) = &operation.input else {
        return fail(format!("{operation:?} is not a change, but made {change:?}"));
    };

    let Some((events, response)) = model.command(command, change.revision) else {
        return fail(format!("{operation:?} does not change keys, but made {change:?}"));
    };
    if events != change.events {
        return fail(format!("{operation:?} made {change:?}, expected {events:?}"));
    }

    match &operation.outcome {
        OperationOutcome::Done(_, actual) if *actual != response => fail(format!(
            "{operation:?}: expected the response {response:?} at revision {}",
            change.revision
        )),
        _ => Ok(()),
    }
}

fn check_reads(
    history: &[Operation],
    model: &KeyValueModel,
    positions: Option<Vec<usize>>,
    at: Revision,
) -> CheckResult {
    for position in positions.unwrap_or_default() {
        let operation = &history[position];
        match (&operation.input, &operation.outcome) {
            (OperationInput::Range(request), OperationOutcome::Read(_, actual)) => {
                let expected = model.range(request);
                if expected != *actual {
                    return fail(format!("{operation:?} at revision {at}: expected {expected:?}"));
                }
            }
            (OperationInput::Command(command), OperationOutcome::Done(_, actual)) => {
                let Some((events, expected)) = model.clone().command(command, at + 1) else {
                    continue;
                };
                if !events.is_empty() || expected != *actual {
                    return fail(format!(
                        "{operation:?} at revision {at}: expected {events:?}, {expected:?}"
                    ));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Explains the deletions that no response accounts for: deletes with an unknown outcome, and
/// expired or revoked leases.
struct Deletes {
    unknown: Vec<usize>,
}

impl Deletes {
    fn new(history: &[Operation]) -> Self {
        let unknown = |operation: &Operation| {
            let deletes = matches!(operation.input, OperationInput::Command(Command::Delete(_)));
            deletes && operation.outcome == OperationOutcome::Unknown
        };
        Self {
            unknown: (0..history.len()).filter(|position| unknown(&history[*position])).collect(),
        }
    }

    fn explain(
        &mut self,
        history: &[Operation],
        model: &mut KeyValueModel,
        change: &RevisionEvents,
        time: Duration,
    ) -> CheckResult {
        let Some(first) = change.events.first() else { return Ok(()) };
        let lease = model.get(&first.kv.key).map_or(0, |kv| kv.lease);
        let mut after = model.clone();
        let events = after.command(&Command::LeaseRevoke { id: lease }, change.revision);
        if lease != 0 && events.is_some_and(|(events, _)| events == change.events) {
            *model = after;
            return Ok(());
        }

        let matching = self.unknown.iter().position(|position| {
            let operation = &history[*position];
            let OperationInput::Command(command) = &operation.input else { return false };
            let made = model.clone().command(command, change.revision);
            operation.invoked <= time && made.is_some_and(|(events, _)| events == change.events)
        });
        let Some(matching) = matching else {
            return fail(format!("no request explains {change:?}"));
        };
        self.unknown.remove(matching);
        for event in &change.events {
            model.remove(&event.kv.key, change.revision);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::{
        DeleteRequest, KeptCounts, KeyRange, PointChange, PutRequest, PutResponse, RangeRequest,
        RollbackResult,
    };

    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn put(value: &'static str, times: (u64, Option<u64>), outcome: OperationOutcome) -> Operation {
        let request = PutRequest::new("k", value);
        let input = OperationInput::Command(Command::Put(request));
        Operation { invoked: MS(times.0), returned: times.1.map(MS), input, outcome }
    }

    fn done(revision: Revision) -> OperationOutcome {
        OperationOutcome::Done(revision, CommandResponse::Put(PutResponse::default()))
    }

    fn read(changes: &ChangeHistory, times: (u64, u64), at: Revision) -> Operation {
        let request = RangeRequest::key("k");
        let mut model = KeyValueModel::default();
        for change in changes.iter().filter(|change| change.revision <= at) {
            let kv = &change.events[0].kv;
            let put = PutRequest::new(kv.key.clone(), kv.value.clone());
            model.command(&Command::Put(put), change.revision);
        }
        let outcome = OperationOutcome::Read(at, model.range(&request));
        Operation {
            invoked: MS(times.0),
            returned: Some(MS(times.1)),
            input: OperationInput::Range(request),
            outcome,
        }
    }

    /// The changes that result from a put of each value, one per revision.
    fn made(values: &[&'static str]) -> ChangeHistory {
        let mut changes = ChangeHistory::default();
        let mut model = KeyValueModel::default();
        for (position, value) in values.iter().enumerate() {
            let revision = FIRST + position as Revision;
            let request = PutRequest::new("k", *value);
            let (events, _) = model.command(&Command::Put(request), revision).unwrap();
            changes.made(&RevisionEvents { revision, events }, MS(1000)).unwrap();
        }
        changes
    }

    fn check(history: &[Operation], changes: &ChangeHistory) -> CheckResult {
        super::check(history, changes, &PointCheck::default(), &UndoCheck::default())
    }

    #[test]
    fn good_histories_pass() {
        let changes = made(&["a", "b"]);
        let (a, b) =
            (put("a", (0, Some(5)), done(2)), put("b", (6, None), OperationOutcome::Unknown));
        check(&[a.clone(), b.clone()], &changes).unwrap();
        check(
            &[a.clone(), b.clone(), read(&changes, (7, 9), 2), read(&changes, (10, 12), 3)],
            &changes,
        )
        .unwrap();
        let lost = put("c", (7, None), OperationOutcome::Unknown);
        let rejected = put("d", (7, Some(8)), OperationOutcome::NotDone);
        check(&[a, b, lost, rejected], &changes).unwrap();
    }

    /// Checks a history with puts of "a" and "b", a rollback point at the first one, and a rollback
    /// to it in revision 4 that reports `done`. With `lost`, the rollback restores a wrong value.
    fn rolled_back(done: RollbackResult, lost: bool) -> CheckResult {
        let mut changes = made(&["a", "b"]);
        let (mut model, mut states) = (KeyValueModel::default(), vec![KeyValueModel::default()]);

        for change in changes.iter() {
            let kv = &change.events[0].kv;
            let put = PutRequest::new(kv.key.clone(), kv.value.clone());
            model.command(&Command::Put(put), change.revision).unwrap();
            states.push(model.clone());
        }

        let (mut events, _) = model.roll_back(&states[1], &KeyRange::all(), 4);
        if lost {
            events[0].kv.value = "b".into();
        }
        changes.made(&RevisionEvents { revision: 4, events }, MS(20)).unwrap();

        let change = PointChange::Rollback {
            point: "p".into(),
            prefix: None,
            author: String::new(),
            now: 1,
            secrets: Default::default(),
            kubernetes_prefix: None,
        };
        let response = CommandResponse::Point(PointChangeResponse::RolledBack(done.clone()));
        let input = OperationInput::Command(Command::Point(change.clone()));
        let outcome = OperationOutcome::Done(4, response);
        let operation = Operation { invoked: MS(9), returned: Some(MS(30)), input, outcome };

        let (a, b) = (
            put("a", (0, Some(5)), super::tests::done(2)),
            put("b", (6, Some(8)), super::tests::done(3)),
        );
        let rolled = RollbackRecord {
            index: 9,
            change,
            done,
            prefix: Bytes::new(),
            has_concurrent_writes: false,
        };

        let mut points = PointCheck::default();
        points.rolled.push(rolled);
        super::check(&[a, b, operation], &changes, &points, &UndoCheck::default())
    }

    #[test]
    fn rollback_must_restore_old_values() {
        let (kept, undo) = (KeptCounts::default(), Some("u".into()));
        let result = RollbackResult { to: 2, revision: 4, compared: 1, events: 1, kept, undo };
        rolled_back(result.clone(), false).unwrap();
        assert!(rolled_back(result.clone(), true).is_err(), "another value was restored");
        let miscounted = RollbackResult { compared: 2, events: 2, ..result.clone() };
        assert!(rolled_back(miscounted, false).is_err(), "another number of events was reported");
        let kept = RollbackResult {
            compared: 2,
            kept: KeptCounts { leased: 1, ..kept },
            ..result.clone()
        };
        assert!(rolled_back(kept, false).is_err(), "another number of kept keys was reported");
        assert!(
            rolled_back(RollbackResult { to: 3, ..result }, false).is_err(),
            "another revision was restored"
        );
    }

    #[test]
    fn bad_histories_are_found() {
        let changes = made(&["a", "b"]);
        let a = put("a", (0, Some(5)), done(2));
        let b = |outcome| put("b", (6, Some(8)), outcome);

        let wrong_answer = {
            let mut read = read(&changes, (10, 12), 3);
            if let OperationOutcome::Read(_, response) = &mut read.outcome {
                response.count = 2;
            }
            read
        };
        let deleted = DeleteRequest::key("k");
        let delete = Operation::new(OperationInput::Command(Command::Delete(deleted)), MS(20));

        for (why, bad) in [
            ("a stale read", vec![a.clone(), b(done(3)), read(&changes, (10, 12), 2)]),
            ("a wrong answer", vec![a.clone(), b(done(3)), wrong_answer]),
            (
                "an acknowledged write is lost",
                vec![a.clone(), b(done(3)), put("c", (9, Some(10)), done(4))],
            ),
            ("two writes, one revision", vec![a.clone(), b(done(2))]),
            ("another's revision", vec![put("a", (0, Some(5)), done(3)), b(done(2))]),
            ("executed although rejected", vec![a.clone(), b(OperationOutcome::NotDone)]),
            ("a write goes back in time", vec![put("a", (9, Some(12)), done(2)), b(done(3))]),
            ("no request explains it", vec![a.clone(), delete.clone()]),
            ("a read of the future", vec![a.clone(), b(done(3)), read(&changes, (10, 12), 9)]),
        ] {
            assert!(check(&bad, &changes).is_err(), "{why}");
        }

        let twice = made(&["a", "a"]);
        assert!(
            check(&[put("a", (0, None), OperationOutcome::Unknown)], &twice).is_err(),
            "executed twice"
        );
    }
}
