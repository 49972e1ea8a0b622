//! Checks that enough happened for the other checks to mean something. A run fails if clients did
//! too little, a fault never occurred, or no client was served while a quorum was available.

use std::collections::{BTreeMap, BTreeSet};

use crate::checker::Verdict;
use crate::history::{Event, Function, Kind};
use crate::nemesis;

/// The minimum activity of a run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plan {
    /// How many operations of each kind must be done in the whole run.
    pub done: Vec<(Function, usize)>,
    /// Operations that must be done during each fault that leaves a quorum.
    pub during: usize,
    /// Operations that must be done after each fault, before the next one.
    pub after: usize,
    /// Faults that must occur at least once.
    pub faults: Vec<&'static str>,
}

/// Compares the history with the plan.
pub fn check(history: &[Event], plan: &Plan) -> Verdict {
    let activity = ObservedActivity::in_all(history);
    let mut violations = Vec::new();
    for &(f, minimum) in &plan.done {
        let count = activity.done.get(&f).copied().unwrap_or(0);
        if count < minimum {
            violations.push(format!("{f:?}: {count} done, at least {minimum} expected"));
        }
    }

    for &fault in &plan.faults {
        if !activity
            .faults
            .iter()
            .any(|(event, _)| event.f == Function::Heal && name(event) == fault)
        {
            violations.push(format!("the fault {fault} was never completed"));
        }
    }

    for (number, &(event, before)) in activity.faults.iter().enumerate() {
        let (when, end, minimum) = if event.f == Function::Break {
            let quorum = nemesis::find(name(event)).is_some_and(nemesis::Fault::leaves_quorum);
            ("during", Some(activity.at_end_of(number)), if quorum { plan.during } else { 0 })
        } else {
            ("after", activity.at_end_of_calm(number), plan.after)
        };
        // Another fault was still active, so the time after this fault belongs to that one.
        let Some(end) = end else { continue };
        let count = end - before;
        if count < minimum {
            violations.push(format!(
                "event {}: {count} operations done {when} the fault {}, at least {minimum} expected",
                event.index,
                name(event)
            ));
        }
    }

    let faults = activity.faults.iter().filter(|(event, _)| event.f == Function::Break).count();
    let (operations, terms, watches) =
        (activity.operations, activity.terms.len(), activity.watches);
    let checked = format!(
        "{operations} operations, {faults} faults, {terms} terms, {watches} watches started"
    );
    Verdict { property: "enough operations and faults occurred", checked, violations }
}

fn name(event: &Event) -> &str {
    event.value.as_deref().unwrap_or_default()
}

/// The activity in a history.
#[derive(Default)]
struct ObservedActivity<'a> {
    done: BTreeMap<Function, usize>,
    /// Client operations that were done.
    operations: usize,
    /// Begin and end events of faults, each with the number of operations done before it.
    faults: Vec<(&'a Event, usize)>,
    terms: BTreeSet<u64>,
    /// Started watches.
    watches: usize,
}

impl<'a> ObservedActivity<'a> {
    fn in_all(history: &'a [Event]) -> Self {
        let mut activity = Self::default();
        for event in history {
            match (event.f, event.kind) {
                (Function::Break | Function::Heal, _) => {
                    activity.faults.push((event, activity.operations))
                }
                (f, Kind::Ok) => *activity.done.entry(f).or_default() += 1,
                (f, kind) => {
                    activity.watches += usize::from(f == Function::Watch && kind == Kind::Invoke)
                }
            }
            activity.operations += usize::from(event.is_operation_done());
            activity.terms.extend(event.term);
        }
        activity
    }

    /// Operations done when a fault ended, or by the end of the history.
    fn at_end_of(&self, fault: usize) -> usize {
        let (begin, _) = self.faults[fault];
        let ends =
            |(event, _): &&(&Event, usize)| event.f == Function::Heal && event.value == begin.value;
        self.faults[fault..].iter().find(ends).map_or(self.operations, |(_, done)| *done)
    }

    /// Operations done when the next fault began; `None` if another fault was active all the time.
    fn at_end_of_calm(&self, heal: usize) -> Option<usize> {
        let begins = |(event, _): &&(&Event, usize)| event.f == Function::Break;
        let begun = self.faults[..=heal].iter().filter(begins).count();
        if begun > heal + 1 - begun {
            return None;
        }
        Some(self.faults[heal..].iter().find(begins).map_or(self.operations, |(_, done)| *done))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::events_of;

    fn check(lines: &[&str], violation: Option<&str>) {
        let plan =
            Plan { done: vec![(Function::Read, 2)], during: 1, after: 1, faults: vec!["kill"] };
        let violations = super::check(&events_of(lines), &plan).violations;
        match violation {
            None => assert!(violations.is_empty(), "{violations:?}"),
            Some(part) => {
                assert!(violations.iter().any(|b| b.contains(part)), "{part}: {violations:?}")
            }
        }
    }

    const DONE: &str = r#""process":1,"type":"ok","f":"read","revision":1"#;
    const FAILED: &str = r#""process":1,"type":"fail","f":"read""#;
    const BREAK: &str = r#""process":-1,"type":"info","f":"break","value":"kill""#;
    const HEAL: &str = r#""process":-1,"type":"info","f":"heal","value":"kill""#;

    #[test]
    fn too_little_activity_fails() {
        check(&[BREAK, DONE, HEAL, DONE], None);
        check(&[BREAK, DONE, HEAL, FAILED], Some("after the fault kill"));
        check(&[BREAK, FAILED, HEAL, DONE, DONE], Some("during the fault kill"));
        check(&[DONE, DONE], Some("never completed"));
        check(&[BREAK, DONE, HEAL], Some("Read: 1 done"));
    }

    #[test]
    fn overlapping_faults() {
        let other = |line: &str| line.replace("kill", "pause");
        check(&[&other(BREAK), BREAK, DONE, HEAL, &other(HEAL), DONE], None);
        check(
            &[&other(BREAK), DONE, BREAK, HEAL, &other(HEAL), DONE],
            Some("during the fault kill"),
        );
        check(
            &[&other(BREAK), BREAK, DONE, DONE, HEAL, &other(HEAL)],
            Some("after the fault pause"),
        );
    }

    #[test]
    fn no_activity_is_required_without_a_quorum() {
        let (broken, healed) =
            (BREAK.replace("kill", "kill-all"), HEAL.replace("kill", "kill-all"));
        check(&[BREAK, DONE, HEAL, DONE, &broken, FAILED, &healed, DONE], None);
    }
}
