//! Checks the managers' election, and all fences:
//!
//! - The winner of an election is the oldest candidate.
//! - After a change with some term, none with a lower term is made.
//! - A term is rejected only if a manager has used a higher one. Elections of the store do not
//!   count.
//! - The key of a fence is never deleted, and never has the same value twice.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::classes::FENCES;
use crate::history::{Event, Function, History, Kind};
use crate::log::ChangeLog;
use crate::workloads::ELECTION;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let candidates = ChangeLog::of(history.events, ELECTION);
    let mut violations: Vec<String> = history
        .done(Function::Campaign)
        .filter_map(|won| check_winner(&candidates, won).err())
        .collect();
    violations.extend(fallen_keys(&ChangeLog::of(history.events, FENCES)));

    // The highest term that was sent, and the highest term that made a change.
    let mut sent = 0;
    let mut highest = 0;
    // For each process, the value of `highest` when its current request began.
    let mut known = BTreeMap::new();
    let mut made = 0;
    let mut rejected = 0;
    for event in history.events.iter().filter(|event| event.f == Function::Fenced) {
        let term: u64 = event.detail().unwrap_or(0);
        match (event.kind, event.swapped) {
            (Kind::Invoke, _) => {
                sent = sent.max(term);
                known.insert(event.process, highest);
            }
            (Kind::Ok, Some(true)) => {
                made += 1;
                highest = highest.max(term);
                if let Some(higher) = known.get(&event.process).filter(|known| term < **known) {
                    violations.push(format!(
                        "{}: term {term} made a change after term {higher}",
                        event.name()
                    ));
                }
            }
            (Kind::Ok, _) => {
                rejected += 1;
                if term >= sent {
                    violations.push(format!(
                        "{}: term {term} was rejected, but is the highest",
                        event.name()
                    ));
                }
            }
            (Kind::Fail | Kind::Info, _) => {}
        }
    }

    if made == 0 || rejected == 0 {
        violations.push(format!(
            "{made} changes were made and {rejected} rejected, which proves nothing"
        ));
    }

    let leaders = history.done(Function::Campaign).count();
    let checked =
        format!("{made} changes by {leaders} leaders; {rejected} of former leaders were rejected");
    Verdict { property: "a fence never falls", checked, violations }
}

fn check_winner(candidates: &ChangeLog, won: &Event) -> Result<(), String> {
    let (term, revision): (i64, _) = (won.detail()?, won.revision.unwrap_or(0));
    match candidates.keys().filter_map(|key| Some(candidates.at(key, revision)?.create)).min() {
        oldest @ Some(older) if older < term => Err(format!(
            "{}: {term} won at revision {revision}, but the oldest was {oldest:?}",
            won.name()
        )),
        // The winner's own lease may have expired by then.
        _ => Ok(()),
    }
}

fn fallen_keys(log: &ChangeLog) -> Vec<String> {
    let first = |key| {
        let mut values = BTreeSet::new();
        let fell = log
            .versions(key)
            .iter()
            .find(|version| version.value.is_none() || !values.insert(version.value))?;
        Some(format!("event {}: revision {} took the fence {key} back", fell.event, fell.revision))
    };
    log.keys().filter_map(first).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{expect, observed};

    fn change(process: i64, term: u64, is_made: bool) -> [String; 2] {
        let rest = format!(r#""f":"fenced","detail":{term},"swapped":{is_made}"#);
        ["invoke", "ok"].map(|kind| format!(r#""process":{process},"type":"{kind}",{rest}"#))
    }

    /// Term 5 has replaced term 2.
    fn after_two_terms(lines: &[String], violation: Option<&str>) {
        let before = [change(1, 2, true), change(2, 5, true), change(1, 2, false)].concat();
        expect(check, &[&before, lines].concat(), violation);
    }

    #[test]
    fn only_the_highest_term_makes_changes() {
        after_two_terms(&change(2, 5, true), None);
        after_two_terms(&change(1, 2, true), Some("term 2 made a change after term 5"));
        after_two_terms(&change(2, 5, false), Some("term 5 was rejected"));
        // Both outcomes are possible while a higher term is under way.
        for is_made in [true, false] {
            let ([begin, end], next) = (change(2, 5, is_made), change(3, 9, true));
            after_two_terms(&[&[begin][..], &next, &[end]].concat(), None);
        }
        expect(check, &change(1, 2, true), Some("proves nothing"));
    }

    #[test]
    fn the_key_of_a_fence_only_rises() {
        let third = |value| {
            [(Some("1"), 2), (Some("2"), 3), (value, 4)]
                .map(|write| observed("_rk/f/m", write.0, write.1))
        };
        after_two_terms(&third(Some("3")), None);
        after_two_terms(&third(Some("1")), Some("took the fence _rk/f/m back"));
        after_two_terms(&third(None), Some("took the fence _rk/f/m back"));
    }

    #[test]
    fn the_oldest_candidate_wins() {
        let second_wins = |revision: i64| {
            let won = format!(
                r#""process":1,"type":"ok","f":"campaign","detail":3,"revision":{revision}"#
            );
            [
                observed("m/a", Some(""), 2),
                observed("m/b", Some(""), 3),
                observed("m/a", None, 4),
                won,
            ]
        };
        after_two_terms(&second_wins(4), None);
        after_two_terms(&second_wins(3), Some("the oldest was Some(2)"));
    }
}
