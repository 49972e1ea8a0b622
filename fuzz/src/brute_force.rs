//! Compares the history checkers with brute force.
//!
//! A store that sometimes returns wrong results generates short histories, and brute force tries
//! every possible order of their operations. A target panics if a checker disagrees with it.

use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use raft_kv_checker::history::{Event, Function, History, Kind, ListStep};
use raft_kv_checker::interning::SharedStr;
use raft_kv_checker::{cycles, linear, revision_order};

use crate::targets::Target;

/// All targets.
pub const TARGETS: &[Target] =
    &[("linear", check_linear), ("cycles", check_cycles), ("revision_order", check_revision_order)];

/// The maximum number of operations in a history. The cost of brute force grows factorially.
const MAX_OPERATIONS: usize = 6;
const CLIENTS: usize = 3;

/// The content of the store: a register, or lists.
type Register = Option<SharedStr>;
type Lists = BTreeMap<SharedStr, Vec<SharedStr>>;

/// A kind of store, with its requests and their effects.
trait Store {
    type State: Clone + Default;
    /// Creates a request. No value is written twice.
    fn new_request(u: &mut Unstructured, number: usize) -> Result<Event>;
    /// Executes an operation and adds its response.
    fn apply(state: &mut Self::State, event: &mut Event);
    /// May replace the response by a wrong one.
    fn corrupt_response(u: &mut Unstructured, event: &mut Event) -> Result<()>;
    /// Returns the possible states of the store after an operation. The list is empty if the store
    /// cannot have returned this response.
    fn after(state: &Self::State, event: &Event) -> Vec<Self::State> {
        let (mut after, mut response) = (state.clone(), event.clone());
        Self::apply(&mut after, &mut response);
        let fits = event.kind == Kind::Invoke || response == *event;
        fits.then_some(after).into_iter().collect()
    }
}

/// An operation of a client. It is executed some time after the request, and may never get a
/// response.
struct OpenOperation {
    requested: Event,
    response: Option<Event>,
}

/// Creates a history of a few clients from the choices in `u`.
fn history<S: Store>(u: &mut Unstructured) -> Result<Vec<Event>> {
    let (mut events, mut state) = (Vec::new(), S::State::default());
    let mut clients: [Option<OpenOperation>; CLIENTS] = Default::default();
    let (mut process, mut requested) = (0, 0);
    let mut record = |event: &Event| {
        let index = events.len() as u64;
        events.push(Event { index, ..event.clone() });
    };

    for _ in 0..4 * MAX_OPERATIONS {
        let at = u.int_in_range(0..=CLIENTS - 1)?;
        match &mut clients[at] {
            None if requested < MAX_OPERATIONS => {
                process += 1;
                let event = Event { process, ..S::new_request(u, requested)? };
                requested += 1;
                record(&event);
                clients[at] = Some(OpenOperation { requested: event, response: None });
            }
            None => {}
            Some(open) if open.response.is_none() => {
                let mut response = Event { kind: Kind::Ok, ..open.requested.clone() };
                S::apply(&mut state, &mut response);
                if u.ratio(1, 5)? {
                    S::corrupt_response(u, &mut response)?;
                }
                open.response = Some(response);
            }
            Some(open) => {
                let response = open.response.take().expect("the response exists");
                let unknown = Event { kind: Kind::Info, ..open.requested.clone() };
                record(if u.ratio(1, 6)? { &unknown } else { &response });
                clients[at] = None;
            }
        }

        if u.is_empty() {
            break;
        }
    }
    Ok(events)
}

/// An operation, with the positions of its request and its response in the history. Without a
/// response, it may take effect at any later time or never, and `event` is its request.
struct CompleteOperation<'a> {
    event: &'a Event,
    begin: u64,
    end: Option<u64>,
}

fn operations(history: &[Event]) -> Vec<CompleteOperation<'_>> {
    let begun = history.iter().filter(|event| event.kind == Kind::Invoke);
    let all = begun.map(|begun| {
        let end = history.iter().find(|end| end.process == begun.process && end.kind == Kind::Ok);
        CompleteOperation {
            event: end.unwrap_or(begun),
            begin: begun.index,
            end: end.map(|end| end.index),
        }
    });
    all.collect()
}

/// Returns whether some order of the remaining operations explains their responses. An operation
/// cannot be ordered before another operation that completed before it began.
fn has_order<S: Store>(remaining: &mut Vec<CompleteOperation<'_>>, state: &S::State) -> bool {
    if remaining.iter().all(|operation| operation.end.is_none()) {
        return true;
    }

    for at in 0..remaining.len() {
        let soonest =
            remaining.iter().filter_map(|operation| operation.end).min().unwrap_or(u64::MAX);
        if remaining[at].begin > soonest {
            continue;
        }
        let operation = remaining.swap_remove(at);
        let has_valid_order =
            S::after(state, operation.event).iter().any(|after| has_order::<S>(remaining, after));
        remaining.push(operation);
        let last = remaining.len() - 1;
        remaining.swap(at, last);

        if has_valid_order {
            return true;
        }
    }
    false
}

struct OneRegister;

impl Store for OneRegister {
    type State = Register;

    fn new_request(u: &mut Unstructured, number: usize) -> Result<Event> {
        let event = Event { key: Some("k".into()), ..Event::default() };
        let value = Some(format!("{number}").into());
        Ok(match u.int_in_range(0..=3)? {
            0 | 1 => Event { f: Function::Read, ..event },
            2 => Event { f: Function::Write, value, ..event },
            _ => Event { f: Function::Cas, value, expected: any(u)?, ..event },
        })
    }

    fn apply(state: &mut Register, event: &mut Event) {
        match event.f {
            Function::Write => state.clone_from(&event.value),
            Function::Cas if *state == event.expected => {
                // If the outcome is unknown, the event keeps the value of the request.
                state.clone_from(&event.value);
                event.swapped = Some(true);
            }
            Function::Cas => (event.swapped, event.value) = (Some(false), state.clone()),
            _ => event.value.clone_from(state),
        }
    }

    fn corrupt_response(u: &mut Unstructured, event: &mut Event) -> Result<()> {
        let other = any(u)?;
        // A failed swap that returns the expected value is wrong in any order, so it is not
        // created.
        if event.f == Function::Read || (event.swapped == Some(false) && other != event.expected) {
            event.value = other;
        }
        Ok(())
    }
}

fn any(u: &mut Unstructured) -> Result<Register> {
    let number = u.int_in_range(0..=MAX_OPERATIONS)?;
    Ok((number < MAX_OPERATIONS).then(|| format!("{number}").into()))
}

/// The fuzz target for the linearizability checker.
pub fn check_linear(bytes: &[u8]) {
    let Ok(history) = history::<OneRegister>(&mut Unstructured::new(bytes)) else { return };
    let violations = linear::check(&History::of(&history)).violations;
    let good = has_order::<OneRegister>(&mut operations(&history), &None);
    assert_eq!(violations.is_empty(), good, "{violations:?} in {history:#?}");
}

/// Registers with revisions, in a store whose other keys are also being written.
struct Versioned;

/// The newest revision, and each register with the revision that wrote it.
type Versions = (i64, BTreeMap<SharedStr, (SharedStr, i64)>);

const REGISTERS: [&str; 2] = ["r/a", "r/b"];
/// A revision above all revisions in any history, even a corrupted history.
const HIGHEST: i64 = MAX_OPERATIONS as i64 + 2;

fn writes(event: &Event) -> bool {
    event.f == Function::Write || event.swapped == Some(true)
}

impl Store for Versioned {
    type State = Versions;

    fn new_request(u: &mut Unstructured, number: usize) -> Result<Event> {
        let key = Some((*u.choose(&REGISTERS)?).into());
        Ok(Event { key, ..OneRegister::new_request(u, number)? })
    }

    fn apply((revision, registers): &mut Versions, event: &mut Event) {
        let key = event.key.clone().expect("every request has a key");
        let (mut register, found_at) = registers.get(&key).cloned().unzip();
        OneRegister::apply(&mut register, event);
        if writes(event) {
            *revision += 1;
            registers.extend(register.map(|value| (key, (value, *revision))));
        } else {
            event.found_at = found_at;
        }
        event.revision = Some(*revision);
    }

    fn corrupt_response(u: &mut Unstructured, event: &mut Event) -> Result<()> {
        let number = u.int_in_range(1..=HIGHEST)?;
        match u.int_in_range(0..=2)? {
            0 => event.revision = Some(number),
            1 if event.found_at.is_some() => event.found_at = Some(number),
            _ if writes(event) => {}
            _ => {
                OneRegister::corrupt_response(u, event)?;
                event.found_at = event.value.as_ref().map(|_| event.found_at.unwrap_or(number));
            }
        }
        Ok(())
    }

    /// Other clients may have written in between, so revisions may be skipped. The revision of a
    /// write without a response is unknown.
    fn after((revision, registers): &Versions, event: &Event) -> Vec<Versions> {
        let before = match event.revision {
            Some(response) => vec![response - i64::from(writes(event))],
            None => (*revision..HIGHEST).collect(),
        };

        let later = before.into_iter().filter(|before| before >= revision);
        let after = later.filter_map(|before| {
            let (mut after, mut response) = ((before, registers.clone()), event.clone());
            Self::apply(&mut after, &mut response);
            (event.kind == Kind::Invoke || response == *event).then_some(after)
        });
        after.collect()
    }
}

/// The fuzz target for the checker `revision_order`. A run has watchers that receive every change,
/// so a write that nobody saw was not executed.
pub fn check_revision_order(bytes: &[u8]) {
    let Ok(history) = history::<Versioned>(&mut Unstructured::new(bytes)) else { return };

    let violations = revision_order::check(&History::of(&history)).violations;
    let was_observed =
        |value| history.iter().any(|event| event.found_at.is_some() && event.value == value);

    let mut all = operations(&history);
    all.retain(|operation| operation.end.is_some() || was_observed(operation.event.value.clone()));

    let good = has_order::<Versioned>(&mut all, &Versions::default());
    assert_eq!(violations.is_empty(), good, "{violations:?} in {history:#?}");
}

struct AppendLists;

const LISTS: [&str; 2] = ["l/a", "l/b"];

impl Store for AppendLists {
    type State = Lists;

    fn new_request(u: &mut Unstructured, number: usize) -> Result<Event> {
        let mut txn = Vec::new();
        for step in 0..u.int_in_range(1..=3)? {
            let k = (*u.choose(&LISTS)?).into();
            let append = u.arbitrary()?;
            txn.push(if append {
                ListStep::Append { k, v: format!("{number}.{step}").into() }
            } else {
                ListStep::R { k, v: None }
            });
        }
        Ok(Event { f: Function::Txn, txn, ..Event::default() })
    }

    fn apply(state: &mut Lists, event: &mut Event) {
        for step in &mut event.txn {
            match step {
                ListStep::Append { k, v } => state.entry(k.clone()).or_default().push(v.clone()),
                ListStep::R { k, v } => *v = Some(state.get(k).cloned().unwrap_or_default()),
            }
        }
    }

    fn corrupt_response(u: &mut Unstructured, event: &mut Event) -> Result<()> {
        let at = u.int_in_range(0..=event.txn.len() - 1)?;
        if let ListStep::R { v: Some(list), .. } = &mut event.txn[at] {
            match u.int_in_range(0..=2)? {
                0 => drop(list.pop()),
                1 if !list.is_empty() => drop(list.remove(0)),
                _ => list.reverse(),
            }
        }
        Ok(())
    }
}

/// The fuzz target for the cycle checker. The order of a list is only known if a client has read
/// all of it, so a complete read is added.
pub fn check_cycles(bytes: &[u8]) {
    let Ok(mut history) = history::<AppendLists>(&mut Unstructured::new(bytes)) else { return };

    let mut lists = Lists::new();
    let completed_ops =
        operations(&history).into_iter().filter(|operation| operation.end.is_some());
    let steps: Vec<&ListStep> = completed_ops.flat_map(|operation| &operation.event.txn).collect();
    for step in &steps {
        if let ListStep::R { k, v: Some(list) } = step
            && lists.get(k).is_none_or(|longest| longest.len() < list.len())
        {
            lists.insert(k.clone(), list.clone());
        }
    }

    // Values that no client has read come last, in the order of the responses.
    for step in steps {
        if let ListStep::Append { k, v } = step
            && !lists.get(k).is_some_and(|list| list.contains(v))
        {
            lists.entry(k.clone()).or_default().push(v.clone());
        }
    }

    let read = |list: &&str| ListStep::R { k: (*list).into(), v: None };
    let requested = Event {
        process: 1000,
        f: Function::Txn,
        txn: LISTS.iter().map(read).collect(),
        ..Event::default()
    };
    let mut response = Event { kind: Kind::Ok, ..requested.clone() };
    AppendLists::apply(&mut lists, &mut response);
    for event in [requested, response] {
        history.push(Event { index: history.len() as u64, ..event });
    }

    let violations = cycles::check(&History::of(&history)).violations;
    let good = has_order::<AppendLists>(&mut operations(&history), &Lists::new());
    assert_eq!(violations.is_empty(), good, "{violations:?} in {history:#?}");
}

/// Histories from random choices.
pub fn seeds() -> Vec<(&'static str, Vec<u8>)> {
    let noise = |seed: u32| {
        (0..80_u32).map(move |at| (at.wrapping_mul(seed).wrapping_mul(2_654_435_761) >> 23) as u8)
    };
    let all = |name| (1..=5).map(move |seed| (name, noise(seed * 77 + 1).collect()));
    TARGETS.iter().flat_map(|(name, _)| all(*name)).collect()
}
