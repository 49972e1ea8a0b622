//! Checks that members with the same revision and the same compacted revision have the same keys.
//! At the end, without faults or load, this must hold for all members.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Function, History};
use crate::workloads::END;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let mut violations = Vec::new();
    // (revision, compacted revision) -> checksum -> the members that reported it.
    let mut hashes: BTreeMap<(i64, i64), BTreeMap<&str, BTreeSet<&str>>> = BTreeMap::new();
    let mut events = BTreeMap::new();
    let mut end = BTreeMap::new();
    for event in history.done(Function::Hash) {
        let position: (i64, i64) = match event.detail() {
            Ok(place) => place,
            Err(why) => {
                violations.push(why);
                continue;
            }
        };
        let (hash, node) =
            (event.value.as_deref().unwrap_or("?"), event.node.as_deref().unwrap_or("?"));
        hashes.entry(position).or_default().entry(hash).or_default().insert(node);
        events.insert(position, event.index);
        if event.key.as_deref() == Some(END) {
            end.insert(node, (hash, position));
        }
    }

    for (place, of) in hashes.iter().filter(|(_, of)| of.len() > 1) {
        let (event, revision) = (events[place], place.0);
        violations.push(format!(
            "event {event}: members have different keys at revision {revision}: {of:?}"
        ));
    }

    let last: BTreeSet<_> = end.values().collect();
    if last.len() != 1 {
        let why = if end.is_empty() {
            "there are no final checksums"
        } else {
            "members differ at the end"
        };
        violations.push(format!("{why}: {end:?}"));
    }

    let compared =
        hashes.values().filter(|of| of.values().map(BTreeSet::len).sum::<usize>() > 1).count();
    let checked = format!(
        "{compared} revisions compared between members, the last one at {} members",
        end.len()
    );
    Verdict { property: "all members have the same keys", checked, violations }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::expect;

    fn check_hashes(responses: &[(&str, &str, i64, i64, &str)], violation: Option<&str>) {
        let line = |(node, hash, revision, compacted, key): &(&str, &str, i64, i64, &str)| {
            format!(
                r#""process":1,"type":"ok","f":"hash","node":"{node}","value":"{hash}","detail":[{revision},{compacted}],"key":"{key}""#
            )
        };
        let lines: Vec<String> = responses.iter().map(line).collect();
        expect(check, &lines, violation);
    }

    #[test]
    fn members_have_the_same_keys_at_the_same_revision() {
        let end = [("n1", "a", 9, 1, END), ("n2", "a", 9, 1, END)];
        check_hashes(&end, None);
        check_hashes(&[("n1", "a", 9, 1, END), ("n2", "b", 9, 1, END)], Some("n2"));
        check_hashes(&[("n1", "a", 9, 1, END), ("n2", "a", 8, 1, END)], Some("differ at the end"));
        let during =
            |other| [&end[..], &[("n1", "c", 5, 1, ""), ("n2", "d", 5, other, "")]].concat();
        check_hashes(&during(1), Some("different keys at revision 5"));
        // One member had compacted further, so their checksums can't be compared.
        check_hashes(&during(2), None);
        check_hashes(&[("n1", "a", 9, 1, "")], Some("no final checksums"));
    }
}
