//! Checks that the operations on each key are linearizable, without using revisions.
//!
//! This is a second opinion on [`revision_order`](super::revision_order), because it uses only the
//! values that clients saw and the times of the operations.
//!
//! The search follows Wing and Gong, with Lowe's cache of visited states. It applies any operation
//! that may come next, and backtracks when no operation fits. Keys can be searched separately,
//! because a history is linearizable if it is linearizable for each key.
//!
//! The search is bounded. Keys that exceed the bound are reported as unchecked, not as correct.

use std::collections::{BTreeMap, HashMap, HashSet};

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::Verdict;
use crate::history::{Function, History, Kind, Operation};

/// The number of states that the search visits for one key before it gives up.
const MAX_STATES: usize = 2_000_000;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    check_within(history, MAX_STATES)
}

fn check_within(history: &History, states: usize) -> Verdict {
    let property = "operations are linearizable, without using revisions";
    let mut keys: BTreeMap<&str, Vec<KeyOperation>> = BTreeMap::new();
    for operation in &history.operations {
        let Some(key) = operation.invoke.key.as_deref() else { continue };
        keys.entry(key).or_default().extend(KeyOperation::of(operation));
    }

    let mut searched = 0;
    let mut unchecked = Vec::new();
    let mut violations = Vec::new();
    for (key, operations) in &keys {
        match Search::new(operations, states).run() {
            SearchResult::Linearizable => searched += operations.len(),
            SearchResult::NotLinearizable(furthest) => violations.push(format!(
                "{key}: no order of its {} operations explains all results; the search stopped \
                 after {} of them, at event {} (process {})",
                operations.len(),
                furthest.depth,
                furthest.event,
                furthest.process
            )),
            SearchResult::LimitExceeded => unchecked.push(*key),
        }
    }

    let mut checked = format!("{searched} operations on {} keys", keys.len() - unchecked.len());
    if !unchecked.is_empty() {
        checked += &format!(
            "; {} keys are unchecked, they need more than {states} states: {}",
            unchecked.len(),
            unchecked.join(" ")
        );
    }
    Verdict { property, checked, violations }
}

/// The value of a key; `None` if it does not exist.
type Value<'a> = Option<&'a str>;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum KeyAction<'a> {
    /// A read, or a compare-and-set that found another value than expected.
    Read(Value<'a>),
    Write(&'a str),
    Swap {
        expected: Value<'a>,
        value: &'a str,
    },
}

/// One operation on one key.
#[derive(Clone, Debug)]
struct KeyOperation<'a> {
    action: KeyAction<'a>,
    begin: u64,
    /// `None` if the operation may take effect at any later time, or never.
    end: Option<u64>,
    process: i64,
}

impl<'a> KeyOperation<'a> {
    /// Converts an operation, or returns `None` if it neither changed nor observed anything.
    fn of(operation: &Operation<'a>) -> Option<Self> {
        let invoke = operation.invoke;
        let value = invoke.value.as_deref();
        let expected = invoke.expected.as_deref();
        let completion = operation.done();

        let action = match (invoke.f, operation.outcome(), completion) {
            (_, Kind::Fail, _) => return None,
            (Function::Read, Kind::Ok, Some(end)) => KeyAction::Read(end.value.as_deref()),
            (Function::Read, _, _) => return None,
            (Function::Write | Function::Add, _, _) => KeyAction::Write(value?),
            (Function::Cas, Kind::Ok, Some(end)) if end.swapped == Some(true) => {
                KeyAction::Swap { expected, value: value? }
            }
            (Function::Cas, Kind::Ok, Some(end)) => KeyAction::Read(end.value.as_deref()),
            // A compare-and-set with an unknown outcome only matters if it wrote.
            (Function::Cas, _, _) => KeyAction::Swap { expected, value: value? },
            _ => return None,
        };
        let end = completion.map(|end| end.index);
        Some(Self { action, begin: invoke.index, end, process: invoke.process })
    }

    /// The value that the key must have before this operation; `None` if any value is possible.
    fn finds(&self) -> Option<Value<'a>> {
        match self.action {
            KeyAction::Read(value) | KeyAction::Swap { expected: value, .. } => Some(value),
            KeyAction::Write(_) => None,
        }
    }

    /// The value that it writes, if it writes one.
    fn writes(&self) -> Option<&'a str> {
        match self.action {
            KeyAction::Write(value) | KeyAction::Swap { value, .. } => Some(value),
            KeyAction::Read(_) => None,
        }
    }

    /// The value of the key after this operation; `None` if the operation is impossible when the
    /// value is `now`.
    fn step(&self, now: Value<'a>) -> Option<Value<'a>> {
        match self.action {
            KeyAction::Read(seen) => (seen == now).then_some(now),
            KeyAction::Write(value) => Some(Some(value)),
            KeyAction::Swap { expected, value } => (expected == now).then_some(Some(value)),
        }
    }
}

struct FurthestFailure {
    depth: usize,
    event: u64,
    process: i64,
}

enum SearchResult {
    Linearizable,
    NotLinearizable(FurthestFailure),
    LimitExceeded,
}

/// A hash of a set of operations: the XOR of a random number for each. Two sets of one search
/// collide with a probability of 1 in 2^80.
type SetHash = u128;

struct Search<'c, 'a> {
    /// First the operations that completed, then the operations that may take effect at any time or
    /// never. Each group is in the order in which its operations began.
    operations: Vec<&'c KeyOperation<'a>>,
    /// Number of operations that ended.
    ended: usize,
    /// For each value, the operations without an end that write it.
    writers: HashMap<&'a str, Vec<usize>>,
    /// For each value, how many remaining operations read or write it.
    open: HashMap<Value<'a>, PendingCounts>,
    done: Vec<bool>,
    numbers: Vec<SetHash>,
    limit: usize,
    tried: HashSet<(SetHash, Value<'a>)>,
}

/// How many remaining operations read or write a value.
#[derive(Clone, Copy, Default)]
struct PendingCounts {
    /// Operations that ended and read it.
    must_find: usize,
    /// All operations that would read it, including those that may never take effect.
    may_find: usize,
    /// Operations that write it.
    write: usize,
}

/// One step of the search: the state after one more operation.
struct SearchFrame<'a> {
    value: Value<'a>,
    /// All operations that ended before this index are already applied.
    first: usize,
    /// Candidates for the next operation, tried from the back.
    next: Vec<usize>,
    /// The candidate that is being tried.
    chosen: usize,
}

impl<'c, 'a> Search<'c, 'a> {
    fn new(operations: &'c [KeyOperation<'a>], limit: usize) -> Self {
        let (mut sorted, open): (Vec<_>, Vec<_>) =
            operations.iter().partition(|operation| operation.end.is_some());
        let ended = sorted.len();
        sorted.extend(open);

        let mut rng = ChaCha8Rng::seed_from_u64(operations.len() as u64);
        let numbers = sorted.iter().map(|_| rng.random()).collect();

        let mut writers: HashMap<&str, Vec<usize>> = HashMap::new();
        for (at, operation) in sorted.iter().enumerate().skip(ended) {
            writers
                .entry(operation.writes().expect("only writes can lack an end"))
                .or_default()
                .push(at);
        }

        let done = vec![true; sorted.len()];
        let (open, tried) = (HashMap::new(), HashSet::new());
        let mut search =
            Self { operations: sorted, ended, writers, open, done, numbers, limit, tried };
        for at in 0..operations.len() {
            search.mark(at, false);
        }
        search
    }

    fn mark(&mut self, at: usize, done: bool) {
        let (operation, ended) = (self.operations[at], at < self.ended);
        let count = |of: &mut usize| if done { *of -= 1 } else { *of += 1 };
        if let Some(value) = operation.finds() {
            let open = self.open.entry(value).or_default();
            count(&mut open.may_find);
            if ended {
                count(&mut open.must_find);
            }
        }
        if let Some(value) = operation.writes() {
            count(&mut self.open.entry(Some(value)).or_default().write);
        }
        self.done[at] = done;
    }

    fn open(&self, value: Value<'a>) -> PendingCounts {
        self.open.get(&value).copied().unwrap_or_default()
    }

    /// Finds the candidates for the next operation, which are the operations that began before any
    /// remaining operation completed.
    fn frame(&self, value: Value<'a>, mut first: usize) -> SearchFrame<'a> {
        while first < self.ended && self.done[first] {
            first += 1;
        }

        let (mut open, mut soonest) = (Vec::new(), u64::MAX);
        for at in first..self.ended {
            if self.operations[at].begin > soonest {
                break;
            }
            if !self.done[at] {
                soonest = soonest.min(self.operations[at].end.unwrap_or(u64::MAX));
                open.push(at);
            }
        }

        open.retain(|&at| self.operations[at].begin < soonest);
        let next = match open.iter().find(|&&at| self.is_free(at, value)) {
            Some(&at) => vec![at],
            None => [self.useful_writes(&open, value, soonest), open].concat(),
        };
        SearchFrame { value, first, next, chosen: usize::MAX }
    }

    /// Returns whether this operation can be applied immediately without ruling out any order. That
    /// is the case if it reads the current value and writes nothing, or if neither the value that
    /// it overwrites nor the value that it writes is read by a remaining operation.
    fn is_free(&self, at: usize, now: Value<'a>) -> bool {
        match (self.operations[at].finds(), self.operations[at].writes()) {
            (Some(value), None) => value == now,
            (None, Some(value)) => {
                self.open(now).may_find == 0 && self.open(Some(value)).may_find == 0
            }
            _ => false,
        }
    }

    /// Whether this operation would overwrite a value that others still have to read and that is
    /// not written again.
    fn is_too_early(&self, at: usize, now: Value<'a>) -> bool {
        let operation = self.operations[at];
        let itself = usize::from(at < self.ended && operation.finds() == Some(now));
        let PendingCounts { must_find, write, .. } = self.open(now);
        operation.writes().is_some() && write == 0 && must_find > itself
    }

    /// Returns the candidates among the operations that may never take effect.
    ///
    /// If such an operation's value is never read, it can be omitted from any order. If the value
    /// is read, the operation can come directly before that read. An operation is therefore a
    /// candidate only if its value is read by one of `open`, or by another candidate.
    fn useful_writes(&self, open: &[usize], now: Value<'a>, soonest: u64) -> Vec<usize> {
        let mut needed: Vec<&str> =
            open.iter().filter_map(|&at| self.operations[at].finds()?).collect();
        let mut useful_writes = Vec::new();
        while let Some(value) = needed.pop() {
            if now == Some(value) {
                continue;
            }
            for &at in self.writers.get(value).into_iter().flatten() {
                let operation = self.operations[at];
                if !self.done[at] && operation.begin < soonest && !useful_writes.contains(&at) {
                    useful_writes.push(at);
                    needed.extend(operation.finds().flatten());
                }
            }
        }
        useful_writes
    }

    fn run(mut self) -> SearchResult {
        let (mut set, mut left): (SetHash, usize) = (0, self.ended);
        let mut furthest = FurthestFailure { depth: 0, event: 0, process: 0 };
        let mut frames = vec![self.frame(None, 0)];

        while left > 0 {
            let Some(frame) = frames.last_mut() else {
                return SearchResult::NotLinearizable(furthest);
            };
            let Some(at) = frame.next.pop() else {
                frames.pop();
                if let Some(&SearchFrame { chosen, .. }) = frames.last() {
                    self.mark(chosen, false);
                    set ^= self.numbers[chosen];
                    left += usize::from(chosen < self.ended);
                }
                continue;
            };

            let operation = self.operations[at];
            let depth = self.ended - left;
            let step = operation.step(frame.value).filter(|_| !self.is_too_early(at, frame.value));
            let Some(value) = step else {
                if depth >= furthest.depth
                    && let Some(event) = operation.end
                {
                    furthest = FurthestFailure { depth, event, process: operation.process };
                }
                continue;
            };

            if !self.tried.insert((set ^ self.numbers[at], value)) {
                continue;
            }
            if self.tried.len() > self.limit {
                return SearchResult::LimitExceeded;
            }

            frame.chosen = at;
            let first = frame.first;
            self.mark(at, true);
            set ^= self.numbers[at];
            left -= usize::from(at < self.ended);
            frames.push(self.frame(value, first));
        }
        SearchResult::Linearizable
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn operation(
        action: KeyAction<'static>,
        begin: u64,
        end: Option<u64>,
    ) -> KeyOperation<'static> {
        KeyOperation { action, begin, end, process: 1 }
    }

    fn good(operations: &[KeyOperation]) -> bool {
        matches!(Search::new(operations, MAX_STATES).run(), SearchResult::Linearizable)
    }

    const X: KeyAction = KeyAction::Write("x");
    const Y: KeyAction = KeyAction::Write("y");
    const SAW_X: KeyAction = KeyAction::Read(Some("x"));
    const SAW_Y: KeyAction = KeyAction::Read(Some("y"));
    const SAW_NOTHING: KeyAction = KeyAction::Read(None);

    #[test]
    fn sequential_operations() {
        assert!(good(&[operation(X, 0, Some(1)), operation(SAW_X, 2, Some(3))]));
        assert!(!good(&[operation(X, 0, Some(1)), operation(SAW_NOTHING, 2, Some(3))]));
        assert!(!good(&[operation(SAW_X, 0, Some(1)), operation(X, 2, Some(3))]));
    }

    #[test]
    fn concurrent_operations_need_one_common_order() {
        let beside = [
            operation(X, 0, Some(9)),
            operation(SAW_NOTHING, 1, Some(2)),
            operation(SAW_X, 3, Some(4)),
        ];
        assert!(good(&beside));

        let back = [
            operation(X, 0, Some(9)),
            operation(SAW_X, 1, Some(2)),
            operation(SAW_NOTHING, 3, Some(4)),
        ];
        assert!(!good(&back));

        // Two readers see two writes in opposite orders.
        let opposite = [
            operation(X, 0, Some(20)),
            operation(Y, 1, Some(21)),
            operation(SAW_X, 2, Some(3)),
            operation(SAW_Y, 4, Some(5)),
            operation(SAW_X, 6, Some(7)),
        ];
        assert!(!good(&opposite));
    }

    #[test]
    fn an_unfinished_write_takes_effect_at_most_once() {
        assert!(good(&[operation(X, 0, None), operation(SAW_NOTHING, 1, Some(2))]));
        assert!(good(&[
            operation(X, 0, None),
            operation(SAW_NOTHING, 1, Some(2)),
            operation(SAW_X, 3, Some(4))
        ]));
        let twice = [
            operation(X, 0, None),
            operation(SAW_X, 1, Some(2)),
            operation(Y, 3, Some(4)),
            operation(SAW_Y, 5, Some(6)),
            operation(SAW_X, 7, Some(8)),
        ];
        assert!(!good(&twice));
    }

    #[test]
    fn compare_and_set() {
        let swap = KeyAction::Swap { expected: Some("x"), value: "y" };
        assert!(good(&[
            operation(X, 0, Some(1)),
            operation(swap, 2, Some(3)),
            operation(SAW_Y, 4, Some(5))
        ]));
        assert!(!good(&[operation(swap, 2, Some(3))]));

        // Two compare-and-sets both find x.
        let other = KeyAction::Swap { expected: Some("x"), value: "z" };
        assert!(!good(&[
            operation(X, 0, Some(1)),
            operation(swap, 2, Some(9)),
            operation(other, 3, Some(8))
        ]));

        let maybe = swap;
        assert!(good(&[
            operation(X, 0, Some(1)),
            operation(maybe, 2, None),
            operation(SAW_X, 4, Some(5)),
            operation(SAW_Y, 6, Some(7))
        ]));
        assert!(!good(&[operation(maybe, 2, None), operation(SAW_Y, 6, Some(7))]));
    }

    #[test]
    fn a_violation_names_the_key() {
        let lines = [
            r#""process":1,"type":"invoke","f":"write","key":"a","value":"x""#,
            r#""process":1,"type":"ok","f":"write","key":"a","value":"x","revision":2"#,
            r#""process":2,"type":"invoke","f":"read","key":"a""#,
            r#""process":2,"type":"ok","f":"read","key":"a","revision":2"#,
        ];
        crate::expect(check, &lines, Some("a: no order of its 2 operations"));
        crate::expect(check, &lines[..3], None);
    }

    #[test]
    fn a_key_beyond_the_limit_is_reported_as_unchecked() {
        let writes = |kind: &'static str| {
            (0..12).map(move |n| {
                format!(r#""process":{n},"type":"{kind}","f":"write","key":"a","value":"{n}""#)
            })
        };
        let read = [
            r#""process":99,"type":"invoke","f":"read","key":"a""#.to_owned(),
            r#""process":99,"type":"ok","f":"read","key":"a","value":"?""#.to_owned(),
        ];
        let history =
            crate::events_of(&writes("invoke").chain(read).chain(writes("ok")).collect::<Vec<_>>());
        let verdict = check_within(&History::of(&history), 10);
        assert!(
            verdict.checked.contains("0 operations")
                && verdict.checked.contains("1 keys are unchecked"),
            "{verdict:?}"
        );
    }

    /// Tries every order.
    fn by_force(operations: &[KeyOperation<'static>], done: u32, now: Value<'static>) -> bool {
        let left = |at: usize| done >> at & 1 == 0;
        if (0..operations.len()).all(|at| !left(at) || operations[at].end.is_none()) {
            return true;
        }
        (0..operations.len()).filter(|&at| left(at)).any(|at| {
            let first = (0..operations.len())
                .filter(|&other| other != at && left(other))
                .all(|other| operations[other].end.is_none_or(|end| end > operations[at].begin));
            first
                && operations[at]
                    .step(now)
                    .is_some_and(|next| by_force(operations, done | 1 << at, next))
        })
    }

    fn any_call() -> impl Strategy<Value = (usize, u64, u64, bool)> {
        (0usize..7, 0u64..30, 1u64..12, prop::bool::weighted(0.4))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]
        #[test]
        fn the_search_agrees_with_brute_force(drawn in prop::collection::vec(any_call(), 1..8)) {
            let kinds = [
                X, Y, SAW_X, SAW_Y, SAW_NOTHING,
                KeyAction::Swap { expected: Some("x"), value: "y" },
                KeyAction::Swap { expected: Some("y"), value: "x" },
            ];
            let mut operations: Vec<KeyOperation> = (0..).zip(&drawn).map(|(number, &(kind, begin, long, open))| {
                // No two events may have the same time.
                let (begin, end) = (begin * 16 + number, (begin + long) * 16 + number + 8);
                let open = open && !matches!(kinds[kind], KeyAction::Read(_));
                operation(kinds[kind], begin, (!open).then_some(end))
            }).collect();
            operations.sort_by_key(|operation| operation.begin);
            prop_assert_eq!(good(&operations), by_force(&operations, 0, None));
        }
    }
}
