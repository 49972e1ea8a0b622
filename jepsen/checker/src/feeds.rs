//! Checks that the consumers of a feed together receive every change that watchers received: in order,
//! and at least once. Only a new consumer may begin with changes that were already delivered.

use std::collections::BTreeSet;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::ConsumerDetail;

/// The changes that no consumer has received yet: revision and key.
type Missing<'a> = BTreeSet<(i64, &'a str)>;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let log = ChangeLog::of(history.events, "");
    let keys = |revision| log.changes(revision).into_keys().map(move |key| (revision, key));
    let mut missing: Missing = log.revisions().flat_map(keys).collect();
    let (mut violations, mut consumers, mut delivered) = (Vec::new(), 0, 0);
    for event in history.done(Function::Consume) {
        consumers += 1;
        match check_consumer(&log, event, &mut missing) {
            Ok(changes) => delivered += changes,
            Err(why) => {
                // All later consumers would report the same gap.
                violations.push(format!("{}: {why}", event.name()));
                break;
            }
        }
    }
    let checked = format!("{delivered} changes delivered to {consumers} consumers");
    Verdict { property: "a feed misses nothing", checked, violations }
}

/// Returns the number of changes that the consumer received.
fn check_consumer<'a>(
    log: &ChangeLog<'a>,
    event: &Event,
    missing: &mut Missing<'a>,
) -> Result<usize, String> {
    let ConsumerDetail { after, goal, changes } = event.detail()?;
    missing.retain(|(revision, _)| *revision > after);
    let complete_before = |missing: &Missing, end: i64| match missing.first() {
        Some((revision, key)) if *revision < end => {
            Err(format!("the feed missed {key} of revision {revision}"))
        }
        _ => Ok(()),
    };
    // The watchers may have stopped before the last consumer.
    let (watched, mut last) = (log.revisions().last().unwrap_or(0), after + 1);
    for (revision, key, value) in changes.iter().filter(|(revision, ..)| *revision <= watched) {
        if *revision < last {
            return Err(format!("revision {revision} was delivered out of order"));
        }
        last = *revision;
        complete_before(missing, last)?;
        match log.changes(last).get_key_value(key.as_str()) {
            Some((key, watched)) if *watched == value.as_deref() => missing.remove(&(last, *key)),
            _ => return Err(format!("{key} did not become {value:?} in revision {last}")),
        };
    }
    complete_before(missing, goal.unwrap_or(0) + 1)?;
    Ok(changes.len())
}

#[cfg(test)]
mod tests {
    use crate::{expect, observed};

    /// The feed begins after revision 2 and must reach 5. A consumer is a list of revisions with a key.
    fn check(consumers: &[&[(i64, &str)]], violation: Option<&str>) {
        let watched = [(2, "a"), (3, "a"), (4, "a"), (4, "b"), (5, "a")];
        let mut lines: Vec<String> = watched.iter().map(|(at, key)| observed(key, Some("v"), *at)).collect();
        for (number, changes) in consumers.iter().enumerate() {
            let changes: Vec<_> = changes.iter().map(|(revision, key)| (revision, key, "v")).collect();
            let goal = (number + 1 == consumers.len()).then_some(5);
            let detail = serde_json::json!({"after": 2, "goal": goal, "changes": changes});
            lines.push(format!(r#""process":1,"type":"ok","f":"consume","detail":{detail}"#));
        }
        expect(super::check, &lines, violation);
    }

    #[test]
    fn every_change_arrives_at_least_once_and_in_order() {
        let all = [(3, "a"), (4, "a"), (4, "b"), (5, "a"), (6, "a")];
        check(&[&all], None);
        check(&[&all[..2], &[], &all[1..]], None);
        check(&[&all[..2], &all[3..]], Some("missed b of revision 4"));
        check(&[&all[1..]], Some("missed a of revision 3"));
        check(&[&all[..3]], Some("missed a of revision 5"));
        check(&[&[&all[..3], &all].concat()], Some("revision 3 was delivered out of order"));
        check(&[&[(3, "b")]], Some("b did not become"));
    }
}
