//! Checks that members keep serving trusted clients while the trusted certificates change. Each
//! member must accept a write within a bounded time, as long as no other fault is active. An
//! evicted client must not be served if its request begins more than a second after the eviction,
//! and a replaced token must be rejected.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind, Operation};

/// Maximum seconds between two writes through a member, for a machine that is also busy with other
/// work.
const MAX_WRITE_GAP_SECONDS: f64 = 5.0;
/// QUIC's idle timeout, in seconds. A member that restarts with a renewed key can't reset its old
/// connections.
const RECONNECT: f64 = 5.0;
/// An evicted client may still be served for this long, in nanoseconds.
const EVICTION_GRACE_NANOS: u64 = 1_000_000_000;
/// Faults that change which certificates are trusted but make no member unavailable.
const FAULTS: [&str; 5] =
    ["rotate-ca", "rotate-ca-twice", "abort-ca-rotation", "rotate-tokens", "evict"];

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "only trusted clients are served";
    let mut violations = Vec::new();
    let evicted = evictions(&history.operations, &mut violations);
    let tokens = tokens(&history.operations, &mut violations);
    let longest = pauses(history.events, &mut violations);

    let checked = format!(
        "{evicted} clients evicted, {tokens} replaced tokens tried; longest time without a write \
         through a member: {longest:.1} s"
    );
    Verdict { property, checked, violations }
}

fn evictions(operations: &[Operation], violations: &mut Vec<String>) -> usize {
    let evicted = operations
        .iter()
        .filter(|operation| operation.invoke.f == Function::Evict)
        .filter_map(Operation::done);
    let mut count = 0;
    for evicted in evicted {
        count += 1;
        let name = evicted.value.as_deref().unwrap_or_default();

        let visits = || {
            let visits =
                operations.iter().filter(|operation| operation.invoke.f == Function::Visit);
            visits.filter(|operation| operation.invoke.value.as_deref() == Some(name))
        };
        let after = visits()
            .filter(|operation| operation.invoke.time > evicted.time + EVICTION_GRACE_NANOS);
        if let Some(end) = after.clone().find_map(Operation::done) {
            violations.push(format!(
                "event {}: {name} was served after its eviction at event {}",
                end.index, evicted.index
            ));
        }
        if after.count() == 0 || !visits().any(|operation| operation.done().is_some()) {
            violations.push(format!(
                "event {}: {name} was not served before its eviction, or sent no request \
                 afterwards",
                evicted.index
            ));
        }
    }
    count
}

fn tokens(operations: &[Operation], violations: &mut Vec<String>) -> usize {
    let mut tried = BTreeMap::from([(true, 0), (false, 0)]);
    for operation in operations.iter().filter(|operation| operation.invoke.f == Function::Token) {
        let old = operation.invoke.swapped == Some(true);
        *tried.entry(old).or_default() += 1;
        let wrong = match (old, operation.outcome()) {
            (true, Kind::Ok) => "was accepted, although it was replaced",
            (false, Kind::Fail) => "was rejected, although it is the newest",
            _ => continue,
        };
        let (at, token) =
            (operation.invoke.index, operation.invoke.value.as_deref().unwrap_or_default());
        violations.push(format!("event {at}: the token {token} {wrong}"));
    }

    if tried[&true] > 0 && tried[&false] == 0 {
        violations.push(
            "only replaced tokens were tried, which may have been rejected for another reason"
                .to_owned(),
        );
    }
    tried[&true]
}

/// A period without a write through one member.
#[derive(Clone, Copy)]
struct Pause {
    /// Its beginning, in nanoseconds.
    since: u64,
    /// How long it may last, in seconds.
    bound: f64,
}

/// Returns the longest time without a write through any one member, while only faults from `FAULTS`
/// are active. The first write after a different fault may have to wait for new connections.
fn pauses(history: &[Event], violations: &mut Vec<String>) -> f64 {
    let probes = |event: &&Event| event.f == Function::Probe && event.kind == Kind::Ok;
    let nodes: BTreeSet<&str> =
        history.iter().filter(probes).filter_map(|event| event.node.as_deref()).collect();

    let mut open: Vec<&str> = Vec::new();
    let mut pauses: BTreeMap<&str, Pause> = BTreeMap::new();
    let mut longest: f64 = 0.0;

    for event in history {
        let name = event.value.as_deref().unwrap_or_default();
        let alone = !open.is_empty() && open.iter().all(|fault| FAULTS.contains(fault));
        let mut end = |node: &str, pause: Pause| {
            let seconds = event.time.saturating_sub(pause.since) as f64 / 1e9;
            longest = longest.max(seconds);
            if seconds > pause.bound {
                violations.push(format!(
                    "event {}: {node} accepted no write for {seconds:.1} s during {open:?}",
                    event.index
                ));
            }
        };
        match event.f {
            Function::Probe if event.kind == Kind::Ok && alone => {
                let Some(node) = event.node.as_deref() else { continue };
                if let Some(pause) =
                    pauses.insert(node, Pause { since: event.time, bound: MAX_WRITE_GAP_SECONDS })
                {
                    end(node, pause);
                }
            }
            Function::Break | Function::Heal => {
                if alone {
                    for (node, pause) in pauses.iter() {
                        end(node, *pause);
                    }
                }
                if event.f == Function::Break {
                    open.push(name);
                } else if let Some(at) = open.iter().position(|fault| *fault == name) {
                    open.remove(at);
                }
                let bound = if FAULTS.contains(&name) {
                    MAX_WRITE_GAP_SECONDS
                } else {
                    MAX_WRITE_GAP_SECONDS + RECONNECT
                };
                pauses =
                    nodes.iter().map(|node| (*node, Pause { since: event.time, bound })).collect();
            }
            _ => {}
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::check;
    use crate::expect;

    fn line(process: i64, kind: &str, f: &str, seconds: f64, rest: &str) -> String {
        let time = (seconds * 1e9) as u64;
        format!(r#""process":{process},"type":"{kind}","f":"{f}","time":{time}{rest}"#)
    }

    #[test]
    fn an_evicted_client_is_not_served() {
        let name = r#","value":"v""#;
        let run = |served: f64, outcome: &str| {
            vec![
                line(1, "invoke", "visit", 1.0, name),
                line(1, "ok", "visit", 1.0, name),
                line(2, "invoke", "evict", 2.0, name),
                line(2, "ok", "evict", 2.0, name),
                line(3, "invoke", "visit", served, name),
                line(3, outcome, "visit", served, name),
                line(4, "invoke", "visit", 9.0, name),
                line(4, "info", "visit", 9.0, name),
            ]
        };
        expect(check, &run(2.5, "ok"), None);
        expect(check, &run(3.5, "info"), None);
        expect(check, &run(3.5, "ok"), Some("v was served"));
        expect(check, &run(2.5, "ok")[..6], Some("no request afterwards"));
        expect(check, &run(2.5, "info")[2..], Some("not served before"));
    }

    #[test]
    fn only_current_tokens_are_accepted() {
        let token = |old: bool, kind: &str| {
            let rest = format!(r#","value":"t","swapped":{old}"#);
            [line(1, "invoke", "token", 1.0, &rest), line(1, kind, "token", 1.0, &rest)]
        };
        expect(check, &[token(true, "fail"), token(false, "ok")].concat(), None);
        expect(
            check,
            &[token(true, "ok"), token(false, "ok")].concat(),
            Some("though it was replaced"),
        );
        expect(
            check,
            &[token(true, "fail"), token(false, "fail")].concat(),
            Some("though it is the newest"),
        );
        expect(check, &token(true, "fail"), Some("only replaced tokens"));
    }

    #[test]
    fn members_accept_writes_during_a_ca_rotation() {
        let run = |fault: &str, served: f64| {
            let (fault, node) = (format!(r#","value":"{fault}""#), r#","node":"n1""#);
            vec![
                line(-1, "info", "break", 1.0, &fault),
                line(1, "invoke", "probe", served, node),
                line(1, "ok", "probe", served, node),
                line(-1, "info", "heal", 8.0, &fault),
            ]
        };
        expect(check, &run("rotate-ca", 4.0), None);
        expect(check, &run("rotate-ca", 7.0), Some("n1 accepted no write for 6.0 s"));
        expect(check, &run("rotate-ca", 1.5), Some("6.5 s"));
        expect(check, &run("kill", 7.0), None);
    }

    #[test]
    fn a_restart_during_a_ca_rotation_counts_from_the_first_write() {
        let run = |end: f64| {
            vec![
                line(-1, "info", "break", 1.0, r#","value":"rotate-ca""#),
                line(-1, "info", "break", 1.5, r#","value":"kill""#),
                line(-1, "info", "heal", 2.0, r#","value":"kill""#),
                line(1, "invoke", "probe", 8.0, r#","node":"n1""#),
                line(1, "ok", "probe", 8.0, r#","node":"n1""#),
                line(-1, "info", "heal", end, r#","value":"rotate-ca""#),
            ]
        };
        expect(check, &run(9.0), None);
        expect(check, &run(14.0), Some("n1 accepted no write for 6.0 s"));
    }

    #[test]
    fn a_restarted_member_does_not_wait_for_the_end_of_a_ca_rotation() {
        let lines = [
            line(-1, "info", "break", 1.0, r#","value":"rotate-ca""#),
            line(-1, "info", "break", 1.5, r#","value":"kill""#),
            line(-1, "info", "heal", 2.0, r#","value":"kill""#),
            line(-1, "info", "heal", 13.0, r#","value":"rotate-ca""#),
            line(1, "invoke", "probe", 24.0, r#","node":"n1""#),
            line(1, "ok", "probe", 24.0, r#","node":"n1""#),
        ];
        expect(check, &lines, Some("n1 accepted no write for 11.0 s"));
    }
}
