//! Rollback points against a simple reference model, which keeps the whole state of every revision
//! and computes a rollback by comparing two of them.
//!
//! The histories are random: points, compactions, rollbacks with and without a prefix, leases, and
//! crashes at every batch. Two members remove old versions and crash independently. While a job
//! runs, the next actions of the history happen between its steps.

use std::collections::{BTreeMap, VecDeque};

use proptest::prelude::*;
use proptest::test_runner::TestCaseError;

use super::*;
use crate::limits::MAX_UNDO_POINTS;

/// The number of test cases.
pub const CASES: u32 = 200;

/// The number of keys in one step of a rollback. It is small, so that small rollbacks need several
/// steps.
const STEP_KEYS: usize = 1;

const KEYS: [&str; 9] = ["a", "a/1", "a/2", "a/3", "b", "b/1", "b/2", "c", "\u{ff}z"];
const PREFIXES: [&str; 4] = ["", "a", "b/", "nothing"];

/// A step of a random history.
#[derive(Clone, Debug)]
enum Action {
    Put(usize, u8, LeaseId),
    Delete(usize),
    DeletePrefix(usize),
    Grant(LeaseId),
    Revoke(LeaseId),
    Compact(u8),
    Point(u8, Option<u8>),
    Unpoint(u8),
    Rollback(u8, Option<usize>),
    Undo(u8),
    /// Removes old versions at the first or the second member.
    Collect(bool),
    CollectAll,
    Reopen,
    /// Crashes. All but this number of unflushed batches are lost, and Raft applies their entries
    /// again.
    Crash(u8),
    Flush,
}

fn happens() -> impl Strategy<Value = Action> {
    let key = || 0..KEYS.len();
    prop_oneof![
        14 => (key(), 0..4u8, prop_oneof![3 => Just(0i64), 2 => 1..3i64])
            .prop_map(|(key, value, lease)| Action::Put(key, value, lease)),
        5 => key().prop_map(Action::Delete),
        1 => (0..PREFIXES.len()).prop_map(Action::DeletePrefix),
        3 => (1..3i64).prop_map(Action::Grant),
        2 => (1..3i64).prop_map(Action::Revoke),
        3 => (0..5u8).prop_map(Action::Compact),
        5 => (0..5u8, prop_oneof![2 => Just(None), 1 => (0..9u8).prop_map(Some)])
            .prop_map(|(name, at)| Action::Point(name, at)),
        3 => (0..5u8).prop_map(Action::Unpoint),
        4 => (0..5u8, prop_oneof![1 => Just(None), 1 => (0..PREFIXES.len()).prop_map(Some)])
            .prop_map(|(name, prefix)| Action::Rollback(name, prefix)),
        2 => (0..3u8).prop_map(Action::Undo),
        4 => any::<bool>().prop_map(Action::Collect),
        1 => Just(Action::CollectAll),
        1 => Just(Action::Reopen),
        3 => any::<u8>().prop_map(Action::Crash),
        1 => Just(Action::Flush),
    ]
}

fn weighted(happens: impl Strategy<Value = Action>) -> impl Strategy<Value = Vec<Action>> {
    prop::collection::vec(happens, 1..70)
}

/// A key with its new value and lease; `None` if it is deleted.
type Write = (Bytes, Option<(Bytes, LeaseId)>);
type State = BTreeMap<Bytes, KeyValue>;

/// The complete history.
#[derive(Clone)]
struct PointsModel {
    /// The state at each revision.
    states: BTreeMap<Revision, State>,
    /// The events of each revision.
    events: BTreeMap<Revision, Vec<Event>>,
    leases: Vec<LeaseId>,
    points: BTreeMap<String, Revision>,
    undo: Vec<String>,
    /// The prefixes of those points.
    prefixes: BTreeMap<String, Bytes>,
    compacted: Revision,
    revision: Revision,
}

impl PointsModel {
    fn new() -> Self {
        Self {
            states: BTreeMap::from([(1, State::new())]),
            events: BTreeMap::new(),
            leases: Vec::new(),
            points: BTreeMap::new(),
            undo: Vec::new(),
            prefixes: BTreeMap::new(),
            compacted: -1,
            revision: 1,
        }
    }

    fn now(&self) -> &State {
        &self.states[&self.revision]
    }

    fn pins(&self, key: &[u8]) -> Vec<Revision> {
        let keeps =
            |name: &String| self.prefixes.get(name).is_none_or(|prefix| key.starts_with(prefix));
        self.points.iter().filter(|(name, _)| keeps(name)).map(|(_, pin)| *pin).collect()
    }

    fn readable(&self, revision: Revision, prefix: &str) -> bool {
        let kept = revision >= self.compacted || self.pins(prefix.as_bytes()).contains(&revision);
        revision >= 1 && revision <= self.revision && kept && self.states.contains_key(&revision)
    }

    /// Skips the revisions before `next`. They have the current state.
    fn skip_to(&mut self, next: Revision) {
        while self.revision + 1 < next {
            self.states.insert(self.revision + 1, self.now().clone());
            self.revision += 1;
        }
    }

    /// Creates a revision with these puts and deletes, if there are any.
    fn make(&mut self, wanted: Vec<Write>) -> u64 {
        let (mut state, next) = (self.now().clone(), self.revision + 1);
        let mut events = Vec::new();

        for (key, value) in wanted {
            let prev = state.remove(&key);
            let mut kv = KeyValue { key: key.clone(), mod_revision: next, ..Default::default() };
            let kind = match value {
                Some((value, lease)) => {
                    kv.create_revision = prev.as_ref().map_or(next, |prev| prev.create_revision);
                    kv.version = prev.as_ref().map_or(1, |prev| prev.version + 1);
                    kv.value = value;
                    kv.lease = lease;
                    state.insert(key, kv.clone());
                    EventKind::Put
                }
                None => EventKind::Delete,
            };

            events.push(Event { kind, kv, prev });
        }

        let many = events.len() as u64;
        if many > 0 {
            self.revision = next;
            self.states.insert(next, state);
            self.events.insert(next, events);
        }

        many
    }

    /// The changes, by key, that a rollback to the state `then` makes, and the keys that it keeps.
    fn differences(&self, then: &State, prefix: &[u8]) -> (Vec<Write>, KeptCounts) {
        let mut keys: Vec<&Bytes> = then.keys().chain(self.now().keys()).collect();
        keys.sort();
        keys.dedup();
        let (mut wanted, mut kept) = (Vec::new(), KeptCounts::default());
        for key in keys.into_iter().filter(|key| key.starts_with(prefix)) {
            let [then, now] = [then, self.now()]
                .map(|state| state.get(key).map(|kv| (kv.value.clone(), kv.lease)));
            if then != now && then.iter().chain(&now).any(|(_, lease)| *lease != 0) {
                kept.leased += 1;
            } else if then != now {
                wanted.push((key.clone(), then));
            }
        }
        (wanted, kept)
    }

    fn end_lease(&mut self, id: LeaseId) {
        let keys = self.now().values().filter(|kv| kv.lease == id);
        let wanted = keys.map(|kv| (kv.key.clone(), None)).collect();
        self.leases.retain(|lease| *lease != id);
        self.make(wanted);
    }
}

/// The tested state machine, a second independent member, and the model.
struct PointsTest {
    one: Bench,
    two: Bench,
    naive: PointsModel,
    /// The entries that Raft applies again after a crash.
    unflushed: Vec<CommittedEntry>,
    /// A counter for unique names and values.
    count: i64,
    /// The actions that have not happened yet.
    actions: VecDeque<Action>,
}

/// The newest revision, if a rollback created it.
fn undo_revision(events: u64, naive: &PointsModel) -> Vec<Revision> {
    if events > 0 { vec![naive.revision] } else { Vec::new() }
}

/// Reads the history from a revision on, in the smallest possible parts.
fn in_parts(bench: &Bench, from: Revision) -> Result<Vec<RevisionEvents>, TestCaseError> {
    let (mut position, to) = ((from, 0), bench.machine.revision());
    let mut all: Vec<RevisionEvents> = Vec::new();
    while position.0 <= to {
        let from = read::HistoryPosition { revision: position.0, part: position.1 };
        let read::EventPage { changes, next_part: rest } =
            bench.view(|view| read::history(view, from, to, 1)).unwrap().unwrap();
        same("changes at once", changes.len() <= 1, true)?;
        let Some(change) = changes.into_iter().next() else { break };
        if rest.is_some() || position.1 > 0 {
            same("events of a part", change.events.len() <= STEP_KEYS, true)?;
        }
        let revision = change.revision;
        match all.last_mut() {
            Some(last) if last.revision == revision => last.events.extend(change.events),
            _ => all.push(change),
        }
        position = rest.map_or((revision + 1, 0), |rest| (revision, rest));
    }
    Ok(all)
}

/// Sorts the events of each revision. A rollback restores a key out of order if the key's lease ends
/// while the rollback runs.
fn by_key(mut changes: Vec<RevisionEvents>) -> Vec<RevisionEvents> {
    for change in changes.iter_mut() {
        change.events.sort_by_key(|event| event.kv.key.clone());
    }
    changes
}

fn small(bench: Bench) -> Bench {
    Bench { machine: bench.machine.with_steps(STEP_KEYS), ..bench }
}

fn reopen(bench: &mut Bench) {
    bench.reopen();
    let machine = std::mem::replace(&mut bench.machine, Bench::new().machine);
    bench.machine = machine.with_steps(STEP_KEYS);
}

impl PointsTest {
    fn new(actions: VecDeque<Action>) -> Self {
        let (one, two) = (small(Bench::new()), small(Bench::new()));
        Self { one, two, naive: PointsModel::new(), unflushed: Vec::new(), count: 0, actions }
    }

    /// Applies a command at both members, including all steps of its job. If the command has to wait
    /// for another job, this returns [`TestCaseError::Reject`].
    fn run(
        &mut self,
        command: Command,
    ) -> Result<(Result<CommandResponse, Rejection>, ApplyOutput), TestCaseError> {
        let mut applied = self.apply(command)?;
        match applied.outcomes[0].result {
            Err(Rejection::BlockedByJob) => return Err(TestCaseError::reject("blocked")),
            Ok(CommandResponse::JobStarted) => {
                while self.one.machine.job().is_some() {
                    self.act_between_steps()?;
                    applied = self.apply(Command::ContinueJob)?;
                }
            }
            _ => {}
        }
        Ok((applied.outcomes.pop().unwrap().result, applied))
    }

    fn act_between_steps(&mut self) -> Verdict {
        for _ in 0..2 {
            match self.actions.pop_front().map(|action| self.happen(&action)) {
                None => return Ok(()),
                Some(Err(TestCaseError::Reject(_))) => {}
                Some(verdict) => verdict?,
            }
        }
        self.check()?;
        self.check_discard()
    }

    /// A copy in which the job is discarded behaves as if the job had never been started.
    fn check_discard(&self) -> Verdict {
        let copy = || {
            let mut bench = small(Bench::open(self.one.machine.store().snapshot()));
            bench.machine.discard_job().unwrap();
            bench
        };
        let mut world =
            Self { one: copy(), two: copy(), naive: self.naive.clone(), ..Self::new([].into()) };
        world.check_garbage()?;
        world.naive.points.clone().keys().take(1).try_for_each(|name| world.rollback(name, None))
    }

    /// Applies one entry at both members.
    fn apply(&mut self, command: Command) -> Result<ApplyOutput, TestCaseError> {
        let index = self.one.machine.applied().index + 1;
        let payload = self.one.proposals(&[command]);
        let entry = CommittedEntry { index, term: 1, payload };
        self.unflushed.push(entry.clone());
        let applied = self.one.machine.apply(vec![entry.clone()]).unwrap();
        same("what two members did", &self.two.machine.apply(vec![entry]).unwrap(), &applied)?;
        Ok(applied)
    }

    fn put(&mut self, key: usize, value: u8, lease: LeaseId) -> Verdict {
        let value = ["", "1", "2", &long('3')][value as usize].to_owned();
        let (key, value) = (bytes(KEYS[key]), bytes(&value));
        let request =
            PutRequest { key: key.clone(), value: value.clone(), lease, ..Default::default() };
        let (result, _) = self.run(Command::Put(request))?;
        let allowed = lease == 0 || self.naive.leases.contains(&lease);
        same("a put is taken", result.is_ok(), allowed)?;
        if allowed {
            self.naive.make(vec![(key, Some((value, lease)))]);
        }
        Ok(())
    }

    fn delete(&mut self, range: KeyRange) -> Verdict {
        // Without previous values, so that it runs in steps.
        self.run(Command::Delete(DeleteRequest::new(range.clone())))?.0.unwrap();
        let keys = self.naive.now().keys().filter(|key| range.contains(key));
        let wanted = keys.map(|key| (key.clone(), None)).collect();
        self.naive.make(wanted);
        Ok(())
    }

    fn point(&mut self, name: u8, back: Option<u8>) -> Verdict {
        let name = format!("p{name}");
        let at = back.map(|back| self.naive.revision - i64::from(back));
        let revision = at.unwrap_or(self.naive.revision);
        let was_readable = self.naive.readable(revision, "");
        let (result, _) = self.run(create(&name, at, self.count))?;
        let good = was_readable && !self.naive.points.contains_key(&name);
        same(&format!("point {name} at {at:?} is made"), result.is_ok(), good)?;
        if good {
            self.naive.points.insert(name, revision);
        }
        Ok(())
    }

    fn rollback(&mut self, name: &str, prefix: Option<&str>) -> Verdict {
        let prefix = prefix.map(bytes);
        let Some(&to) = self.naive.points.get(name) else {
            return same("unknown point", self.run(rollback(name, prefix, 0))?.0.is_err(), true);
        };
        let started_at = self.naive.revision;
        let then = self.naive.states[&to].clone();
        let restored =
            self.naive.prefixes.get(name).or(prefix.as_ref()).cloned().unwrap_or_default();
        let (wanted, kept) = self.naive.differences(&then, &restored);
        self.check_diff(name, prefix.clone(), &then, &wanted)?;
        let (result, applied) = self.run(rollback(name, prefix, self.count))?;
        let Ok(CommandResponse::Point(PointChangeResponse::RolledBack(done))) = result else {
            return Err(TestCaseError::fail(format!("the rollback was answered {result:?}")));
        };

        // The rollback must act as if all of it happened now. Only the kept keys are counted earlier.
        let (wanted, _) = self.naive.differences(&then, &restored);
        let kept = if self.naive.revision == started_at { kept } else { done.kept };
        self.naive.skip_to(done.revision);
        let before = self.naive.revision;
        let events = self.naive.make(wanted);
        let undo = (events > 0).then(|| undo_point_name(self.naive.revision));
        let expected = RollbackResult {
            to,
            revision: self.naive.revision,
            compared: done.compared,
            events,
            kept,
            undo: undo.clone(),
        };
        same("the rollback's answer", &done, &expected)?;
        same("compared at least", done.compared >= events, true)?;
        if let Some(undo) = undo {
            self.naive.points.insert(undo.clone(), before);
            self.naive.prefixes.insert(undo.clone(), restored);
            self.naive.undo.retain(|name| self.naive.points.contains_key(name));
            self.naive.undo.push(undo);
            if self.naive.undo.len() > MAX_UNDO_POINTS {
                let oldest = self.naive.undo.remove(0);
                self.naive.points.remove(&oldest);
            }
        }
        let published = applied.changes;
        let large: Vec<Revision> =
            if published.is_empty() { undo_revision(events, &self.naive) } else { Vec::new() };
        same(
            "large revisions",
            &Vec::from_iter(applied.large.iter().map(|large| large.revision)),
            &large,
        )?;
        if let Some(change) = published.first() {
            same("published events", &change.events, &self.naive.events[&change.revision])?;
        }
        same("published", published.len() + large.len(), usize::from(events > 0))
    }

    /// The preview of a rollback equals its result.
    fn check_diff(
        &self,
        name: &str,
        prefix: Option<Bytes>,
        then: &State,
        wanted: &[Write],
    ) -> Verdict {
        let mut found = Vec::new();
        let mut counts = DiffCounts::default();
        let limit = self.count as u64 % 4;
        let mut request = DiffRequest::since_point(name, prefix).limit(limit);

        loop {
            let page = self.one.view(|view| read::diff(view, &request)).unwrap().unwrap();
            same("a page's limit", limit == 0 || page.changes.len() as u64 <= limit, true)?;
            same("the diff's revision", page.to, self.naive.revision)?;

            counts = counts.plus(page.counts);
            found.extend(
                page.changes.into_iter().map(|change| (change.key, change.old, change.new)),
            );

            let Some(next) = page.next else { break };
            request.page = Some(next);
        }

        let expected: Vec<_> = wanted
            .iter()
            .map(|(key, _)| {
                (key.clone(), then.get(key).cloned(), self.naive.now().get(key).cloned())
            })
            .collect();
        same("counted", counts.differing(), expected.len() as u64)?;

        let created = expected.iter().filter(|(_, old, _)| old.is_none()).count();
        let deleted = expected.iter().filter(|(.., new)| new.is_none()).count();
        same("kinds", (counts.created, counts.deleted), (created as u64, deleted as u64))?;

        same("the difference", found, expected)
    }

    fn happen(&mut self, what: &Action) -> Verdict {
        self.count += 1;
        match *what {
            Action::Put(key, value, lease) => self.put(key, value, lease),
            Action::Delete(key) => self.delete(KeyRange::key(KEYS[key])),
            Action::DeletePrefix(prefix) => self.delete(KeyRange::prefix(PREFIXES[prefix])),
            Action::Grant(id) => {
                let (result, _) = self.run(Command::LeaseGrant { id, ttl: 60 })?;
                same("a lease is granted", result.is_ok(), !self.naive.leases.contains(&id))?;
                if result.is_ok() {
                    self.naive.leases.push(id);
                }
                Ok(())
            }
            Action::Revoke(id) => {
                let (result, _) = self.run(Command::LeaseRevoke { id })?;
                same("a lease is revoked", result.is_ok(), self.naive.leases.contains(&id))?;
                if result.is_ok() {
                    self.naive.end_lease(id);
                }
                Ok(())
            }
            Action::Compact(back) => {
                let revision = self.naive.revision - i64::from(back);
                let (result, _) = self.run(Command::Compact { revision })?;
                same("a compaction is taken", result.is_ok(), revision > self.naive.compacted)?;
                self.naive.compacted = self.naive.compacted.max(revision);
                Ok(())
            }
            Action::Point(name, back) => self.point(name, back),
            Action::Unpoint(name) => {
                let name = format!("p{name}");
                let (result, _) =
                    self.run(Command::Point(PointChange::Remove { name: name.clone() }))?;
                same(
                    "a point is removed",
                    result.is_ok(),
                    self.naive.points.remove(&name).is_some(),
                )
            }
            Action::Rollback(name, prefix) => {
                self.rollback(&format!("p{name}"), prefix.map(|prefix| PREFIXES[prefix]))
            }
            Action::Undo(back) => {
                let known = self.naive.undo.iter().rev().nth(usize::from(back)).cloned();
                self.rollback(&known.unwrap_or_else(|| "none".into()), None)
            }
            Action::Collect(first) => {
                if first { &mut self.one } else { &mut self.two }.machine.collect().unwrap();
                Ok(())
            }
            Action::CollectAll => {
                self.one.collect_all();
                Ok(())
            }
            Action::Reopen => {
                reopen(&mut self.one);
                Ok(())
            }
            Action::Crash(keep) => self.crash(keep),
            Action::Flush => {
                self.one.machine.store().flush().unwrap();
                self.unflushed.clear();
                Ok(())
            }
        }
    }

    /// Crashes the first member, possibly during a job. Every read then returns a state that
    /// existed. Afterwards the lost entries are applied again.
    fn crash(&mut self, keep: u8) -> Verdict {
        let store = self.one.machine.store().clone();
        store.crash(usize::from(keep) % (store.unflushed() + 1));
        reopen(&mut self.one);

        let revision = self.one.machine.revision();
        self.check_state(&self.one, revision)?;

        // Another member installs a snapshot of this state and continues from there.
        let mut third = Bench::open(store.snapshot());
        third = small(third);

        // Data that a job still needs must not be removed.
        self.one.machine.collect().unwrap();

        let applied = self.one.machine.applied().index;
        for entry in std::mem::take(&mut self.unflushed) {
            if entry.index > applied {
                third.machine.apply(vec![entry.clone()]).unwrap();
                self.one.machine.apply(vec![entry]).unwrap();
            }
        }

        store.flush().unwrap();
        same("hash after a crash", third.hash(), self.one.hash())
    }

    /// All ways of reading the newest state return the state of `revision`.
    fn check_state(&self, bench: &Bench, revision: Revision) -> Verdict {
        let state = &self.naive.states[&revision];
        let expected: Vec<KeyValue> = state.values().cloned().collect();
        let all = RangeRequest::new(KeyRange::all());
        same("the newest state", &bench.range(&all).unwrap().kvs, &expected)?;

        same("live bytes and keys", quota::noted(bench), quota::counted(&expected))?;

        let txn = Txn {
            compares: expected
                .iter()
                .map(|kv| Compare {
                    range: KeyRange::key(kv.key.clone()),
                    op: CompareOp::Equal,
                    target: CompareTarget::Mod(kv.mod_revision),
                })
                .collect(),
            success: vec![TxnOp::Range(all)],
            failure: Vec::new(),
        };
        let response =
            bench.view(|view| read::txn_read_only(view, &txn, usize::MAX)).unwrap().unwrap().1;
        let Some(TxnOpResponse::Range(range)) = response.responses.into_iter().next() else {
            return Err(TestCaseError::fail("a transaction sees another state"));
        };
        same("the newest state in a transaction", range.kvs, expected)?;

        for id in [1, 2] {
            let keys = bench.view(|view| read::lease_keys(view, id)).unwrap().unwrap();
            let of = state.values().filter(|kv| kv.lease == id).map(|kv| kv.key.clone());
            same(&format!("keys of lease {id}"), keys, of.collect())?;
        }

        let newest = bench.history(bench.machine.compacted().max(1)).unwrap();
        let beyond = newest.iter().any(|change| change.revision > revision);
        same("events beyond the newest revision", beyond, false)
    }

    fn check(&self) -> Verdict {
        let naive = &self.naive;
        for bench in [&self.one, &self.two] {
            same("revision", bench.machine.revision(), naive.revision)?;
            self.check_state(bench, naive.revision)?;

            for revision in 1..=naive.revision {
                let request = RangeRequest::new(KeyRange::all()).at_revision(revision);
                let expected =
                    naive.readable(revision, "").then(|| naive.states[&revision].values().cloned());
                let kvs = bench.range(&request).ok().map(|response| response.kvs);
                same(&format!("all keys at {revision}"), kvs, expected.map(Iterator::collect))?;
                for key in ["a", "b/1"] {
                    let expected = naive
                        .readable(revision, key)
                        .then(|| naive.states[&revision].get(key.as_bytes()));
                    let request = RangeRequest { range: KeyRange::key(key), ..request.clone() };
                    let kvs =
                        bench.range(&request).ok().map(|response| response.kvs.into_iter().next());
                    same(&format!("{key} at {revision}"), kvs, expected.map(Option::<&_>::cloned))?;
                }
            }

            let compacted = naive.compacted.max(1);
            let expected: Vec<RevisionEvents> = naive
                .events
                .range(compacted..)
                .map(|(&revision, events)| {
                    let mut events = events.clone();
                    if revision <= naive.compacted {
                        for event in events.iter_mut() {
                            event.prev = None;
                        }
                    }
                    RevisionEvents { revision, events }
                })
                .collect();
            same("events", &by_key(bench.history(compacted).unwrap()), &expected)?;
            same("events in parts", by_key(in_parts(bench, compacted)?), expected)?;

            let points: BTreeMap<String, Revision> = bench
                .view(read::points)
                .unwrap()
                .into_iter()
                .map(|point| (point.name, point.revision))
                .collect();
            same("points", &points, &naive.points)?;
        }

        same("hash", self.one.hash(), self.two.hash())?;
        let keys = |bench: &Bench| bench.view(|view| read::hash_kv(view, 0)).unwrap();
        same("hash of keys", keys(&self.one), keys(&self.two))
    }

    /// After all old versions are removed, only versions remain that the history or a point needs.
    fn check_garbage(&mut self) -> Verdict {
        self.one.collect_all();
        self.two.collect_all();
        self.check()?;

        let compacted = self.naive.compacted;
        for bench in [&self.one, &self.two] {
            bench.view(|view| -> Verdict {
                let mut values = 0;
                for pair in view.scan(Table::Past, b"", None) {
                    let (key, past) = pair.unwrap();
                    let past: format::SupersededVersion =
                        format::decode(Table::Past, past).unwrap();
                    let pins = self
                        .naive
                        .pins(&format::unescape(&format::split_past(&key).unwrap().0).unwrap());
                    let is_pinned =
                        pins.iter().any(|pin| past.stored.mod_revision <= *pin && *pin < past.end);
                    same(
                        &format!("{past:?} is kept for something"),
                        past.end > compacted || is_pinned,
                        true,
                    )?;
                    values +=
                        usize::from(matches!(past.stored.value, format::StoredValue::Separate(_)));
                }
                for pair in view.scan(Table::Live, b"", None) {
                    let live: format::VersionRecord =
                        format::decode(Table::Live, pair.unwrap().1).unwrap();
                    values += usize::from(matches!(live.value, format::StoredValue::Separate(_)));
                }
                same("values", view.scan(Table::Values, b"", None).count(), values)?;
                if self.naive.points.is_empty() {
                    same("changed keys", view.scan(Table::Changed, b"", None).count(), 0)?;
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

pub fn create(name: &str, at: Option<Revision>, now: i64) -> Command {
    Command::Point(PointChange::Create {
        name: name.into(),
        at,
        expires: None,
        author: "ann".into(),
        comment: "before the upgrade".into(),
        now,
    })
}

pub fn rollback(point: &str, prefix: Option<Bytes>, now: i64) -> Command {
    Command::Point(PointChange::Rollback {
        point: point.into(),
        prefix,
        author: "ann".into(),
        now,
        secrets: Default::default(),
        kubernetes_prefix: None,
    })
}

fn check(steps: &[Action]) -> Verdict {
    let mut world = PointsTest::new(steps.to_vec().into());
    while let Some(action) = world.actions.pop_front() {
        world.happen(&action)?;
        world.check()?;
    }
    // Every remaining point still restores exactly its state.
    world.check_garbage()?;
    for name in world.naive.points.clone().into_keys() {
        world.rollback(&name, None)?;
        world.check()?;
    }
    world.check_garbage()
}

/// Runs `cases` test cases. A failing case is reduced in up to `max_shrink_iters` attempts.
pub fn run(cases: u32, max_shrink_iters: u32) -> Result<(), String> {
    run_cases(cases, max_shrink_iters, &weighted(happens()), |steps| check(&steps))
}

/// Versions that only one point kept are removed together with it, even if all others were removed
/// long before.
#[test]
fn a_removed_point_leaves_no_versions() {
    let mut bench = Bench::new();
    bench.put("k", "old").unwrap();
    bench.ask(create("p", None, 0)).unwrap();
    bench.put("k", "new").unwrap();
    bench.ask(Command::Compact { revision: bench.machine.revision() }).unwrap();
    for _ in 0..3 {
        bench.collect_all();
        assert_eq!(bench.records(Table::Past), 1);
    }
    bench.ask(Command::Point(PointChange::Remove { name: "p".into() })).unwrap();
    bench.collect_all();
    assert_eq!(bench.records(Table::Past), 0);
}

#[test]
fn points_keep_what_they_see_and_rollbacks_are_exact() {
    run(CASES, 4000).unwrap();
}
