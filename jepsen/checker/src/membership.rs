//! Checks that a removed member stays removed: no member lists it again, it acknowledges no
//! operation that begins later, and its ID is never reused. At the end, all members must return the
//! same member list.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::workloads::END;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "removed members stay removed";
    let mut violations = Vec::new();
    let completed_ops = || {
        history
            .operations
            .iter()
            .filter_map(|operation| Some((operation.invoke, operation.done()?)))
    };
    let completed = |f: Function| completed_ops().filter(move |(_, end)| end.f == f);

    // For each ID, the index of the event after which it was removed.
    let removed: BTreeMap<&str, u64> = completed(Function::Remove)
        .filter_map(|(_, end)| Some((end.value.as_deref()?, end.index)))
        .collect();
    let was_removed_before =
        |id: &str, invoke: &Event| removed.get(id).is_some_and(|at| *at < invoke.index);

    for (invoke, end) in completed_ops().filter(|(_, end)| needs_others(end.f)) {
        if let Some(id) = end.member.as_deref().filter(|id| was_removed_before(id, invoke)) {
            violations.push(format!(
                "event {}: {id} acknowledged {:?} after it was removed",
                end.index, end.f
            ));
        }
    }

    // For each ID, the index of the first response that listed it.
    let mut seen: BTreeMap<&str, u64> = BTreeMap::new();
    for (invoke, end) in completed(Function::Members) {
        for id in end.elements.iter().filter_map(|member| member.split(' ').next()) {
            // Operations are ordered by their start, so a later one may have completed earlier.
            let first_listed = seen.entry(id).or_insert(end.index);
            *first_listed = end.index.min(*first_listed);

            if was_removed_before(id, invoke) {
                violations.push(format!(
                    "event {}: {id} is still a member after it was removed",
                    end.index
                ));
            }
        }
    }

    let mut joined = BTreeSet::new();
    for (invoke, end) in completed(Function::Join) {
        let id = end.value.as_deref().unwrap_or_default();
        if !joined.insert(id) || seen.get(id).is_some_and(|at| *at < invoke.index) {
            violations.push(format!("event {}: the ID {id} was used before", end.index));
        }
    }

    let last: Vec<&Event> = completed(Function::Members)
        .map(|(_, end)| end)
        .filter(|end| end.key.as_deref() == Some(END))
        .collect();
    match last.first() {
        None => violations.push("there is no final member list".to_owned()),
        Some(Event { index, elements, .. }) => {
            for end in last.iter().filter(|end| end.elements != *elements) {
                let (at, other) = (end.index, &end.elements);
                violations.push(format!(
                    "event {at}: {other:?} at the end, {elements:?} at event {index}"
                ));
            }
        }
    }

    let lists = completed(Function::Members).count();
    let checked = format!("{} removed, {} joined, {lists} lists", removed.len(), joined.len());
    Verdict { property, checked, violations }
}

/// Whether a member needs others to answer this operation.
fn needs_others(f: Function) -> bool {
    !matches!(f, Function::Range | Function::Hash | Function::Watch)
}

#[cfg(test)]
mod tests {
    use crate::expect;

    const REMOVE: [&str; 2] = [
        r#""process":1,"type":"invoke","f":"remove","value":"0b""#,
        r#""process":1,"type":"ok","f":"remove","value":"0b""#,
    ];
    const ASK: &str = r#""process":2,"type":"invoke","f":"members""#;
    const LIST: &str = r#""process":2,"type":"ok","f":"members","elements":["0a n1","0b n2"]"#;
    const LAST: &str =
        r#""process":2,"type":"ok","f":"members","key":"end","elements":["0a n1","0c n2"]"#;

    fn check(lines: &[&str], violation: Option<&str>) {
        expect(super::check, &[lines, &[ASK, LAST]].concat(), violation);
    }

    #[test]
    fn a_removed_member_is_not_listed() {
        check(&[ASK, LIST, REMOVE[0], REMOVE[1]], None);
        check(&[REMOVE[0], ASK, REMOVE[1], LIST], None);
        check(&[REMOVE[0], REMOVE[1], ASK, LIST], Some("0b is still a member"));
    }

    #[test]
    fn a_removed_member_acknowledges_nothing() {
        let begin = r#""process":3,"type":"invoke","f":"probe""#;
        let end = r#""process":3,"type":"ok","f":"probe","member":"0b""#;
        check(&[begin, REMOVE[0], REMOVE[1], end], None);
        check(&[REMOVE[0], REMOVE[1], begin, end], Some("acknowledged Probe"));
        check(&[REMOVE[0], REMOVE[1], begin, &end.replace("0b", "0d")], None);
    }

    #[test]
    fn ids_are_never_reused() {
        let join = |id: &str| format!(r#""process":1,"type":"ok","f":"join","value":"{id}""#);
        let (begin, new, old) =
            (r#""process":1,"type":"invoke","f":"join""#, join("0c"), join("0a"));
        check(&[ASK, LIST, begin, &new], None);
        check(&[ASK, LIST, begin, &old], Some("0a was used before"));
        check(&[begin, &new, begin, &new], Some("0c was used before"));
    }

    #[test]
    fn an_id_counts_as_used_from_the_first_response_that_lists_it() {
        let by_other_client = |line: &str| line.replace(r#""process":2"#, r#""process":3"#);
        let (fast_ask, fast_list) = (by_other_client(ASK), by_other_client(LIST));
        let begin_join = r#""process":1,"type":"invoke","f":"join""#;
        let end_join = r#""process":1,"type":"ok","f":"join","value":"0a""#;

        // The list that is requested first is the last to arrive.
        let history = [ASK, &fast_ask, &fast_list, begin_join, end_join, LIST];
        check(&history, Some("0a was used before"));
    }

    #[test]
    fn final_member_lists_are_equal() {
        let other = LAST.replace("0c", "0d");
        check(&[ASK, &other], Some("at the end"));
        expect(super::check, &[ASK, LIST], Some("no final member list"));
    }
}
