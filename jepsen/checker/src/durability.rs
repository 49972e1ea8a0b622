//! Checks that acknowledged writes are not lost. After all faults have ended, each member must
//! return every element that was added successfully. It must not return an element that was never
//! added, or whose addition failed.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Function, History, Kind};
use crate::interning::SharedStr;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "acknowledged writes are not lost";
    let additions: BTreeMap<&str, Kind> = (history.operations)
        .iter()
        .filter(|operation| operation.invoke.f == Function::Add)
        .filter_map(|operation| Some((operation.invoke.key.as_deref()?, operation.outcome())))
        .collect();
    let acknowledged: BTreeSet<&str> =
        additions.iter().filter(|(_, kind)| **kind == Kind::Ok).map(|(key, _)| *key).collect();

    let mut violations = Vec::new();
    let mut reads = 0;
    for read in history.operations.iter().filter_map(|operation| operation.done()) {
        if read.f != Function::FinalRead {
            continue;
        }
        reads += 1;
        let node = read.node.as_deref().unwrap_or("?");
        let held: BTreeSet<&str> = read.elements.iter().map(SharedStr::as_str).collect();

        let mut report = |elements: Vec<&str>, what: &str| {
            if let Some(first) = elements.first() {
                violations.push(format!(
                    "{node}: {} elements {what}, the first is {first}",
                    elements.len()
                ));
            }
        };

        report(acknowledged.difference(&held).copied().collect(), "were acknowledged but are lost");
        let with_outcome = |kind: Option<Kind>| {
            held.iter().copied().filter(|key| additions.get(key).copied() == kind).collect()
        };
        report(with_outcome(Some(Kind::Fail)), "exist although adding them failed");
        report(with_outcome(None), "exist but were never added");
        if held.len() < read.elements.len() {
            violations.push(format!("{node}: an element is listed twice"));
        }
    }

    if !additions.is_empty() && reads == 0 {
        violations.push("there was no final read".to_owned());
    }

    let checked = format!("{} acknowledged elements in {reads} final reads", acknowledged.len());
    Verdict { property, checked, violations }
}

#[cfg(test)]
mod tests {
    use crate::expect;

    #[test]
    fn a_final_read_has_all_acknowledged_elements_and_no_others() {
        let check = |elements: &str, violation: Option<&str>| {
            let read = format!(
                r#""process":9,"type":"ok","f":"final-read","node":"n1","revision":4,"elements":[{elements}]"#
            );
            let lines = [
                r#""process":1,"type":"invoke","f":"add","key":"done","value":"done""#,
                r#""process":1,"type":"ok","f":"add","key":"done","value":"done","revision":2"#,
                r#""process":2,"type":"invoke","f":"add","key":"unknown","value":"unknown""#,
                r#""process":2,"type":"info","f":"add","key":"unknown","value":"unknown""#,
                r#""process":3,"type":"invoke","f":"add","key":"failed","value":"failed""#,
                r#""process":3,"type":"fail","f":"add","key":"failed","value":"failed""#,
                r#""process":9,"type":"invoke","f":"final-read""#,
                &read,
            ];
            expect(super::check, &lines, violation);
        };

        check(r#""done""#, None);
        check(r#""done","unknown""#, None);
        check("", Some("are lost, the first is done"));
        check(r#""done","failed""#, Some("adding them failed"));
        check(r#""done","other""#, Some("never added"));
        check(r#""done","done""#, Some("twice"));
    }

    #[test]
    fn a_final_read_is_required() {
        let lines = [
            r#""process":1,"type":"invoke","f":"add","key":"a","value":"a""#,
            r#""process":1,"type":"ok","f":"add","key":"a","value":"a","revision":2"#,
        ];
        expect(super::check, &lines, Some("no final read"));
    }
}
