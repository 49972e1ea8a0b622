//! Checks that a lease lives as long as promised and not much longer:
//!
//! - Its keys exist until its TTL has passed since the last acknowledged renewal was sent.
//! - All its keys are deleted in one revision.
//! - While a leader serves, they are deleted within a bounded time after expiry.
//! - An expired lease never comes back.
//! - No key of any workload comes back without the lease that it was written with.
//!
//! All times are from this process's monotonic clock.

use std::collections::{BTreeMap, BTreeSet};

use crate::Verdict;
use crate::history::{Event, Function, History, Kind, Operation};
use crate::log::ChangeLog;
use crate::workloads::LEASED;

pub(crate) const SECOND: u64 = 1_000_000_000;
/// The maximum time for which keys may outlive the TTL. A lost expiry is proposed again after 5 s.
const MAX_DELAY: u64 = 8 * SECOND;
/// If no operation completed for this long, no leader was serving.
const LEADERLESS_AFTER: u64 = SECOND;

/// Runs the check.
pub fn check(history: &History) -> Verdict {
    let property = "leases expire on time";
    let mut leases: BTreeMap<&str, LeaseHistory> = BTreeMap::new();
    for operation in &history.operations {
        if let Some(id) = operation.invoke.key.as_deref()
            && matches!(
                operation.invoke.f,
                Function::Grant | Function::Attach | Function::KeepAlive
            )
        {
            leases.entry(id).or_default().take(operation);
        }
    }

    // Reads of the keys of one lease, or of all leases (`None`).
    let mut reads: BTreeMap<Option<&str>, Vec<(&Event, &Event)>> = BTreeMap::new();
    for operation in
        history.operations.iter().filter(|operation| operation.invoke.f == Function::Held)
    {
        let of = reads.entry(operation.invoke.key.as_deref()).or_default();
        of.extend(operation.done().map(|end| (operation.invoke, end)));
    }

    let log = ChangeLog::of(history.events, "");
    for (id, lease) in &mut leases {
        for (invoke, end) in [Some(*id), None].iter().filter_map(|of| reads.get(of)).flatten() {
            lease.look(id, invoke, end);
        }
        lease.follow(&log);
    }

    let served = LeaderPeriods::of(history.events);
    let (mut violations, mut ended, mut renewals) = (without_their_lease(&log), 0, 0);
    for (id, lease) in &leases {
        ended += usize::from(lease.gone.is_some());
        renewals += lease.renewals.len();
        violations
            .extend(lease.violations(&served).into_iter().map(|why| format!("lease {id}: {why}")));
    }

    let checked =
        format!("{} leases with {renewals} renewals, {ended} of them expired", leases.len());
    Verdict { property, checked, violations }
}

/// Finds values that were written with a lease and later without one, which no client does.
fn without_their_lease(log: &ChangeLog) -> Vec<String> {
    let first = |key| {
        let mut leased = BTreeSet::new();
        let version =
            log.versions(key).iter().filter(|version| version.value.is_some()).find(|version| {
                leased.extend((version.lease != 0).then_some(version.value));
                version.lease == 0 && leased.contains(&version.value)
            })?;
        Some(format!(
            "event {}: revision {} wrote {key} again, without its lease",
            version.event, version.revision
        ))
    };
    log.keys().filter_map(first).collect()
}

/// The events in the history that concern one lease.
#[derive(Default)]
struct LeaseHistory<'a> {
    /// The granted TTL in nanoseconds.
    ttl: u64,
    /// Each acknowledged grant and renewal: the index of its response and the time of its request.
    renewals: Vec<(u64, u64)>,
    /// When the last attempt to renew the lease ended, whatever its outcome.
    tried: u64,
    /// Each attached key, with the index of the response.
    keys: BTreeMap<&'a str, u64>,
    /// Successful attachments: the index of the response and the time of the request.
    attached: Vec<(u64, u64)>,
    /// When a key was first seen to be deleted: index and time.
    gone: Option<(u64, u64)>,
    /// The last read that found a key: the index of the response and the time of the request.
    last_found: Option<(u64, u64)>,
    /// The revisions that deleted its keys.
    removed_at: BTreeSet<i64>,
}

impl<'a> LeaseHistory<'a> {
    fn take(&mut self, operation: &Operation<'a>) {
        let Operation { invoke, end } = operation;
        if invoke.f != Function::Attach {
            self.tried = self.tried.max(end.map_or(u64::MAX, |end| end.time));
        }

        let Some(end) = operation.done() else { return };
        let ttl: i64 = end.detail().unwrap_or(-1);
        match invoke.f {
            Function::Attach => {
                self.keys.extend(invoke.value.as_deref().map(|key| (key, end.index)));
                self.attached.push((end.index, invoke.time));
            }
            _ if ttl <= 0 => {}
            f => {
                if f == Function::Grant {
                    self.ttl = ttl.unsigned_abs() * SECOND;
                }
                self.renewals.push((end.index, invoke.time));
            }
        }
    }

    /// Evaluates a read of the lease's keys.
    fn look(&mut self, id: &str, invoke: &Event, end: &Event) {
        let prefix = format!("{LEASED}{id}/");
        if end.elements.iter().any(|key| key.starts_with(&prefix)) {
            self.last_found = self.last_found.max(Some((end.index, invoke.time)));
        }

        let missing = self.keys.iter().any(|(key, attached)| {
            *attached < invoke.index && !end.elements.iter().any(|held| held.as_str() == *key)
        });
        if missing {
            self.record_deletion(end.index, end.time);
        }
    }

    /// Evaluates the deletions of its keys that watchers received.
    fn follow(&mut self, log: &ChangeLog) {
        for key in self.keys.keys().copied().collect::<Vec<_>>() {
            for version in log.versions(key).iter().filter(|version| version.value.is_none()) {
                self.removed_at.insert(version.revision);
                self.record_deletion(version.event, version.observed);
            }
        }
    }

    fn record_deletion(&mut self, index: u64, time: u64) {
        if self.gone.is_none_or(|(_, known)| time < known) {
            self.gone = Some((index, time));
        }
    }

    fn violations(&self, served: &LeaderPeriods) -> Vec<String> {
        let mut violations = Vec::new();
        let seconds = |time: u64| time as f64 / SECOND as f64;

        if let Some((at, gone)) = self.gone {
            let late = self.renewals.iter().find(|(_, requested)| gone < requested + self.ttl);
            if let Some((event, requested)) = late {
                violations.push(format!(
                    "event {event}: it was renewed at {:.3} s or later for {:.0} s, but at {:.3} s \
                     a key was deleted (event {at})",
                    seconds(*requested),
                    seconds(self.ttl),
                    seconds(gone),
                ));
            }
            if let Some((event, _)) = self.attached.iter().find(|(_, requested)| *requested > gone)
            {
                violations.push(format!("event {event}: a key was attached after it had expired"));
            }
        }

        if let Some((event, requested)) = self.last_found {
            let since = self.tried.max(served.since(requested));
            if requested > since.saturating_add(self.ttl + MAX_DELAY) {
                violations.push(format!(
                    "event {event}: a key still exists at {:.3} s, {:.3} s after the last possible \
                     renewal",
                    seconds(requested),
                    seconds(requested - since)
                ));
            }
        }

        if self.removed_at.len() > 1 {
            violations
                .push(format!("its keys were deleted at several revisions: {:?}", self.removed_at));
        }
        violations
    }
}

/// For each time at which a response proves that there was a leader, the time since which that
/// leader had been serving.
pub(crate) struct LeaderPeriods(Vec<(u64, u64)>);

impl LeaderPeriods {
    /// A response with a revision and a term proves that a leader was serving.
    pub(crate) fn of(history: &[Event]) -> Self {
        let (mut term, mut since, mut served) = (0, 0, Vec::new());
        for event in
            history.iter().filter(|event| event.kind == Kind::Ok && event.f != Function::Watch)
        {
            let (Some(_), Some(of)) = (event.revision, event.term) else { continue };
            let last = served.last().map_or(0, |(time, _)| *time);
            if of > term || event.time > last + LEADERLESS_AFTER {
                term = term.max(of);
                since = event.time;
            }
            served.push((event.time, since));
        }
        Self(served)
    }

    /// Returns the time since which the leader that was active at `time` had been serving, or
    /// `time` itself if there was none.
    pub(crate) fn since(&self, time: u64) -> u64 {
        let before = self.0.partition_point(|(at, _)| *at <= time);
        match self.0[..before].last() {
            Some((at, since)) if time <= at + LEADERLESS_AFTER => *since,
            _ => time,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{expect, observed, observed_leased};

    /// One event: (time in tenths of a second, process, type, f, other fields).
    type Line<'a> = (u64, i64, &'a str, &'a str, &'a str);

    const GRANTED: [Line; 4] = [
        (0, 1, "invoke", "grant", r#""key":"a""#),
        (1, 1, "ok", "grant", r#""key":"a","detail":2,"revision":1,"term":1"#),
        (1, 1, "invoke", "attach", r#""key":"a","value":"e/a/0""#),
        (2, 1, "ok", "attach", r#""key":"a","value":"e/a/0","revision":2,"term":1"#),
    ];

    fn after_grant(lines: &[Line], violation: Option<&str>) {
        let line = |(time, process, kind, f, rest): &Line| {
            format!(
                r#""time":{},"process":{process},"type":"{kind}","f":"{f}",{rest}"#,
                time * SECOND / 10
            )
        };
        let lines: Vec<String> = GRANTED.iter().chain(lines).map(line).collect();
        expect(check, &lines, violation);
    }

    fn held(time: u64, keys: &'static str) -> [Line<'static>; 2] {
        [(time, 2, "invoke", "held", r#""key":"a""#), (time, 2, "ok", "held", keys)]
    }

    const HERE: &str = r#""key":"a","elements":["e/a/0"],"revision":2,"term":1"#;
    const GONE: &str = r#""key":"a","revision":3,"term":1"#;

    #[test]
    fn no_key_is_deleted_early() {
        after_grant(&held(25, GONE), None);
        after_grant(&held(15, GONE), Some("a key was deleted"));
        let observed = |time| (time, 8, "ok", "watch", r#""key":"e/a/0","revision":3"#);
        after_grant(&[observed(25)], None);
        after_grant(&[observed(15)], Some("a key was deleted"));
        // The renewal counts from its request at 1.5 s, whenever the response arrived.
        let renewed = |ttl: &'static str| {
            [(15, 1, "invoke", "keep-alive", r#""key":"a""#), (19, 1, "ok", "keep-alive", ttl)]
        };
        let lives = r#""key":"a","detail":2,"term":1"#;
        after_grant(&[&renewed(lives)[..], &held(36, GONE)].concat(), None);
        after_grant(&[&renewed(lives)[..], &held(34, GONE)].concat(), Some("a key was deleted"));
        after_grant(&[&renewed(r#""key":"a","detail":-1"#)[..], &held(34, GONE)].concat(), None);
    }

    #[test]
    fn an_expired_lease_stays_expired() {
        let dead = held(25, GONE);
        let renewed = |ttl: &'static str| {
            [(30, 1, "invoke", "keep-alive", r#""key":"a""#), (31, 1, "ok", "keep-alive", ttl)]
        };
        after_grant(&[&dead[..], &renewed(r#""key":"a","detail":-1"#)].concat(), None);
        after_grant(
            &[&dead[..], &renewed(r#""key":"a","detail":2"#)].concat(),
            Some("a key was deleted"),
        );
        let attach = |kind: &'static str| {
            [
                (30, 1, "invoke", "attach", r#""key":"a","value":"e/a/1""#),
                (31, 1, kind, "attach", r#""key":"a""#),
            ]
        };
        after_grant(&[&dead[..], &attach("fail")].concat(), None);
        after_grant(&[&dead[..], &attach("ok")].concat(), Some("after it had expired"));
    }

    #[test]
    fn keys_are_deleted_in_time_while_a_leader_serves() {
        let serving: Vec<Line> = (1..24).flat_map(|half| held(half * 5, HERE)).collect();
        after_grant(&serving[..20], None);
        after_grant(&serving, Some("a key still exists at 11.5"));
        // No leader served most of the time.
        after_grant(&[&serving[..8], &serving[42..]].concat(), None);
        // A new leader gives the lease its full TTL.
        let new = (60, 3, "ok", "read", r#""revision":2,"term":2"#);
        let begin = (60, 3, "invoke", "read", r#""key":"x""#);
        after_grant(&[&serving[..24], &[begin, new], &serving[24..]].concat(), None);
    }

    #[test]
    fn no_key_returns_without_its_lease() {
        let after = |last| [observed_leased("k", "1", 2), observed("k", None, 3), last];
        expect(check, &after(observed_leased("k", "1", 4)), None);
        expect(check, &after(observed("k", Some("2"), 4)), None);
        expect(
            check,
            &after(observed("k", Some("1"), 4)),
            Some("wrote k again, without its lease"),
        );
    }

    #[test]
    fn keys_are_deleted_in_one_revision() {
        let more = [
            (2, 1, "invoke", "attach", r#""key":"a","value":"e/a/1""#),
            (3, 1, "ok", "attach", r#""key":"a","revision":3,"term":1"#),
            (30, 8, "ok", "watch", r#""key":"e/a/0","revision":4"#),
        ];
        after_grant(
            &[&more[..], &[(30, 8, "ok", "watch", r#""key":"e/a/1","revision":4"#)]].concat(),
            None,
        );
        let apart = (30, 8, "ok", "watch", r#""key":"e/a/1","revision":5"#);
        after_grant(&[&more[..], &[apart]].concat(), Some("at several revisions: {4, 5}"));
    }
}
