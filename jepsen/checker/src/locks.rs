//! Checks that only the holder of a fenced lock writes the register it protects. Each successful
//! write must come from the client that held the lock at that revision, so fencing tokens never
//! decrease. A rejected write must have no effect.
//!
//! Without fencing, this property does not hold, and a run with such a lock must detect the
//! violation. That run serves as the canary.

use std::collections::HashMap;

use crate::Verdict;
use crate::history::{Event, Function, History, Operation};
use crate::log::{ChangeLog, Version};
use crate::workloads::{FENCED_LOCK, UNFENCED_LOCK, guarded_key, lock_key};

/// Checks the fenced lock.
pub fn check(history: &History) -> Verdict {
    check_lock(history, FENCED_LOCK, "only the holder of a fenced lock writes")
}

/// Checks the unfenced lock for the same property.
pub fn unfenced(history: &History) -> Verdict {
    check_lock(history, UNFENCED_LOCK, "only the holder of an unfenced lock writes")
}

/// Requires the unfenced lock to fail. A test that misses this violation would miss others as well.
pub fn canary(history: &History) -> Verdict {
    let Verdict { checked, violations, .. } = unfenced(history);
    let property = "canary: the unfenced lock is found to fail";
    let checked = format!("{checked}; {} writes by former holders", violations.len());
    let silent =
        "no former holder of the unfenced lock wrote to the register, so the test proves nothing";
    let violations = if violations.is_empty() { vec![silent.to_owned()] } else { Vec::new() };
    Verdict { property, checked, violations }
}

fn check_lock(history: &History, prefix: &str, property: &'static str) -> Verdict {
    let (name, guarded) = (lock_key(prefix), guarded_key(prefix));
    let log = ChangeLog::of(history.events, prefix);

    // If several versions have the same value, the first one is kept.
    let observed = log.versions(&guarded).iter().rev();
    let observed: HashMap<&str, i64> =
        observed.filter_map(|version| Some((version.value?, version.revision))).collect();

    // A rollback or an undo of all keys may delete the register or repeat a value without holding
    // the lock.
    let restores = history.events.iter().any(Event::restores_all_keys);
    let is_first =
        |version: &Version| version.value.is_some_and(|value| observed[value] == version.revision);
    let writes: Vec<&Version> =
        log.versions(&guarded).iter().filter(|version| !restores || is_first(version)).collect();

    let mut violations = Vec::new();
    let (mut holders, mut rejected) = (0, 0);
    for operation in &history.operations {
        let Some(end) = operation.done() else { continue };
        match end.f {
            Function::Acquire if end.key.as_deref() == Some(&name) => {
                holders += usize::from(end.swapped == Some(true));
            }
            Function::Guarded | Function::Unfenced if end.key.as_deref() == Some(&guarded) => {
                rejected += usize::from(end.swapped == Some(false));
                violations.extend(check_response(&observed, operation, end));
            }
            _ => {}
        }
    }

    // This also covers the writes whose outcome the client never learned.
    let mut highest = 0;
    for write in &writes {
        let token =
            write.value.and_then(|value| value.split(' ').next()?.parse().ok()).unwrap_or(0);
        let holder = log.at(&name, write.revision).map(|lock| lock.create);
        if holder != Some(token) || token < highest {
            let now =
                holder.map_or("no client held it".to_owned(), |other| format!("{other} held it"));
            violations.push(format!(
                "event {}: the write of revision {} came from holder {token} while {now}; \
                 {highest} had already written",
                write.event, write.revision
            ));
        }
        highest = highest.max(token);
    }

    let writes = writes.len();
    let checked = format!("{writes} writes by {holders} holders; {rejected} were rejected");
    Verdict { property, checked, violations }
}

/// Compares the outcome reported to the writer with what watchers received.
fn check_response(
    observed: &HashMap<&str, i64>,
    operation: &Operation,
    end: &Event,
) -> Option<String> {
    let observed = observed.get(operation.invoke.value.as_deref()?).copied();
    let why = match end.swapped {
        Some(true) if observed != end.revision => "the response says that the write succeeded",
        Some(false) if observed.is_some() => "the response says that the write was rejected",
        _ => return None,
    };
    Some(format!("{}: {why}; watchers received it at {observed:?}", end.name()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{events_of, expect, observed};

    /// Holder 2 has the lock until revision 4, holder 5 from then on. `writes` are (token,
    /// revision).
    fn lines(prefix: &str, writes: &[(i64, i64)]) -> Vec<String> {
        let (lock, guarded) = (format!("{prefix}lock"), format!("{prefix}guarded"));
        let mut lines = vec![
            observed(&lock, Some("1"), 2),
            observed(&lock, None, 4),
            observed(&lock, Some("2"), 5),
        ];
        lines.extend(
            writes.iter().map(|(token, at)| observed(&guarded, Some(&format!("{token} x")), *at)),
        );
        lines
    }

    fn check_with(writes: &[(i64, i64)], more: &[&str], violation: Option<&str>) {
        let lines = lines("k/", writes);
        let all: Vec<&str> = lines.iter().map(String::as_str).chain(more.iter().copied()).collect();
        expect(check, &all, violation);
    }

    #[test]
    fn only_the_holder_writes() {
        check_with(&[(2, 3), (5, 6), (5, 7)], &[], None);
        check_with(&[(2, 3), (2, 6)], &[], Some("from holder 2 while 5 held it"));
        check_with(&[(2, 4)], &[], Some("while no client held it"));
        check_with(&[(5, 6), (2, 7)], &[], Some("5 had already written"));
    }

    #[test]
    fn a_rollback_of_all_keys_may_repeat_a_write() {
        let rollback = [r#""process":1,"type":"invoke","f":"rollback","key":"""#];
        check_with(&[(2, 3), (5, 6), (2, 7)], &rollback, None);
        check_with(&[(5, 6), (2, 7)], &rollback, Some("5 had already written"));
        check_with(&[(2, 3), (5, 6), (2, 7)], &[], Some("5 had already written"));
    }

    #[test]
    fn responses_match_the_watch_events() {
        let response = |end: &'static str| {
            [r#""process":1,"type":"invoke","f":"guarded","key":"k/guarded","value":"2 x""#, end]
        };
        let taken = response(
            r#""process":1,"type":"ok","f":"guarded","key":"k/guarded","swapped":true,"revision":3"#,
        );
        check_with(&[(2, 3)], &taken, None);
        check_with(&[], &taken, Some("says that the write succeeded"));
        let rejected = response(
            r#""process":1,"type":"ok","f":"guarded","key":"k/guarded","swapped":false,"revision":3"#,
        );
        check_with(&[], &rejected, None);
        check_with(&[(2, 3)], &rejected, Some("says that the write was rejected"));
    }

    #[test]
    fn the_canary_must_fail() {
        let hear = |writes: &[(i64, i64)]| {
            canary(&History::of(&events_of(&lines("u/", writes)))).violations
        };
        assert!(hear(&[(2, 3), (5, 6), (2, 7)]).is_empty());
        assert!(hear(&[(2, 3), (5, 6)])[0].contains("proves nothing"));
        assert!(hear(&[])[0].contains("proves nothing"));
    }
}
