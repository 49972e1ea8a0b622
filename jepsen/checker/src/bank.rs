//! Checks that money is neither created nor lost. Every read of all accounts at one revision, and
//! every revision that watchers received, must show the full total and no negative balance. Each
//! transfer must be in the revision that its response names.

use std::collections::BTreeMap;

use crate::Verdict;
use crate::history::{Event, Function, History};
use crate::log::ChangeLog;
use crate::workloads::{ACCOUNTS, BANK, TOTAL};

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "money is neither created nor lost";
    let log = ChangeLog::of(history.events, BANK);
    let mut reads = 0;
    let mut transfers = 0;
    let mut violations = Vec::new();
    for end in history.operations.iter().filter_map(|operation| operation.done()) {
        let held = match end.f {
            Function::Balances => {
                reads += 1;
                end.detail()
                    .and_then(|held: BTreeMap<String, i64>| check_total(held.values().copied()))
            }
            Function::Transfer => {
                transfers += 1;
                check_transfer(&log, end)
            }
            _ => continue,
        };
        if let Err(why) = held {
            violations.push(format!("{}: {why}", end.name()));
        }
    }

    let mut accounts: BTreeMap<&str, i64> = BTreeMap::new();
    for revision in log.revisions() {
        for (account, amount) in log.changes(revision) {
            accounts.insert(account, amount.and_then(|text| text.parse().ok()).unwrap_or(0));
        }
        if let Err(why) = check_total(accounts.values().copied()) {
            violations.push(format!(
                "event {}: watchers received revision {revision}: {why}",
                log.event(revision)
            ));
            // Stop here, because all later revisions would be wrong too.
            break;
        }
    }

    let checked = format!("{reads} reads of all accounts and {transfers} transfers");
    Verdict { property, checked, violations }
}

fn check_total(amounts: impl Iterator<Item = i64>) -> Result<(), String> {
    let amounts: Vec<i64> = amounts.collect();
    let sum: i64 = amounts.iter().sum();
    if amounts.len() != ACCOUNTS as usize
        || sum != TOTAL
        || amounts.iter().any(|amount| *amount < 0)
    {
        let count = amounts.len();
        return Err(format!(
            "{count} accounts hold {sum} ({amounts:?}); expected {TOTAL} in {ACCOUNTS}"
        ));
    }
    Ok(())
}

fn check_transfer(log: &ChangeLog, end: &Event) -> Result<(), String> {
    let after: BTreeMap<String, i64> = end.detail()?;
    let revision = end.revision.ok_or("the transfer has no revision")?;

    let observed = log.changes(revision);
    let same = observed.len() == after.len()
        && after.iter().all(|(account, amount)| {
            observed.get(account.as_str()).copied().flatten() == Some(amount.to_string().as_str())
        });
    if same {
        Ok(())
    } else {
        Err(format!(
            "it reported {after:?} at revision {revision}, but watchers received {observed:?}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{expect, observed};

    fn opened() -> Vec<String> {
        (0..ACCOUNTS).map(|number| observed(&format!("b/{number}"), Some("100"), 2)).collect()
    }

    fn check_with(more: &[String], violation: Option<&str>) {
        expect(check, &[&opened(), more].concat(), violation);
    }

    fn balances(first: i64, second: i64) -> Vec<String> {
        let mut held: BTreeMap<String, i64> =
            (0..ACCOUNTS).map(|number| (format!("b/{number}"), 100)).collect();
        held.extend([("b/0".to_owned(), first), ("b/1".to_owned(), second)]);
        let balances = serde_json::to_string(&held).unwrap();
        vec![
            r#""process":1,"type":"invoke","f":"balances""#.to_owned(),
            format!(r#""process":1,"type":"ok","f":"balances","revision":2,"detail":{balances}"#),
        ]
    }

    #[test]
    fn every_read_shows_the_full_total() {
        check_with(&balances(100, 100), None);
        check_with(&balances(30, 170), None);
        check_with(&balances(30, 100), Some("8 accounts hold 730"));
        check_with(&balances(-10, 210), Some("accounts hold 800 ([-10"));
        let nothing =
            r#""process":1,"type":"ok","f":"balances","revision":2,"detail":{}"#.to_owned();
        check_with(&[balances(1, 1)[0].clone(), nothing], Some("0 accounts hold 0"));
    }

    #[test]
    fn a_transfer_is_in_the_reported_revision() {
        let both = [observed("b/0", Some("90"), 3), observed("b/1", Some("110"), 3)];
        let apart = [observed("b/0", Some("90"), 3), observed("b/1", Some("110"), 4)];
        let response = |revision: i64| {
            [
                r#""process":1,"type":"invoke","f":"transfer""#.to_owned(),
                format!(
                    r#""process":1,"type":"ok","f":"transfer","revision":{revision},"detail":{{"b/0":90,"b/1":110}}"#
                ),
            ]
        };
        check_with(&[&both[..], &response(3)].concat(), None);
        check_with(&apart, Some("received revision 3: 8 accounts hold 790"));
        check_with(&response(3), Some("watchers received {}"));
        check_with(&[&both[..], &response(4)].concat(), Some("at revision 4"));
    }
}
