//! Checks that no key outlives the lease that it was written with. The key is deleted when the
//! lease expires or is revoked, and never comes back without it.
//!
//! For this check to work, a workload must not write the same value to a key both with and without
//! a lease.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::{Event, EventKind, LeaseId};

use super::{CheckResult, violation};

const CHECK: &str = "no key outlives its lease";

/// The keys that have or had a lease.
#[derive(Debug, Default)]
pub struct LeasedKeyCheck {
    /// The keys that currently have a lease.
    pub live: BTreeMap<Bytes, LeaseId>,
    /// All keys and values that were written with a lease.
    written: BTreeSet<(Bytes, Bytes)>,
    ended: BTreeSet<LeaseId>,
}

impl LeasedKeyCheck {
    /// Records a change to a key.
    pub fn changed(&mut self, Event { kind, kv, .. }: &Event) -> CheckResult {
        self.live.remove(&kv.key);
        let pair = (kv.key.clone(), kv.value.clone());
        match kind {
            EventKind::Delete => {}
            EventKind::Put if kv.lease == 0 && !self.written.contains(&pair) => {}
            EventKind::Put if kv.lease == 0 => {
                return violation(CHECK, format!("{kv:?} has lost its lease"));
            }
            EventKind::Put if self.ended.contains(&kv.lease) => {
                return violation(CHECK, format!("the lease of {kv:?} has ended"));
            }
            EventKind::Put => {
                self.live.insert(kv.key.clone(), kv.lease);
                self.written.insert(pair);
            }
        }
        Ok(())
    }

    /// Records that a lease expired or was revoked. All changes up to that point must have been
    /// reported.
    pub fn ended(&mut self, id: LeaseId) -> CheckResult {
        self.ended.insert(id);
        match self.live.iter().find(|(_, lease)| **lease == id) {
            Some((key, _)) => {
                violation(CHECK, format!("{key:?} still exists after the end of lease {id}"))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_types::KeyValue;

    use super::*;

    fn event(kind: EventKind, value: &'static str, lease: LeaseId) -> Event {
        Event {
            kind,
            kv: KeyValue { key: "a".into(), value: value.into(), lease, ..KeyValue::default() },
            prev: None,
        }
    }

    #[test]
    fn a_key_ends_with_its_lease_and_does_not_return() {
        let mut check = LeasedKeyCheck::default();
        check.changed(&event(EventKind::Put, "1", 7)).unwrap();
        assert!(check.ended(7).is_err(), "it still exists");
        check.changed(&event(EventKind::Delete, "", 0)).unwrap();
        check.ended(7).unwrap();
        assert!(
            check.changed(&event(EventKind::Put, "1", 0)).is_err(),
            "it returns without its lease"
        );
        assert!(
            check.changed(&event(EventKind::Put, "1", 7)).is_err(),
            "it returns with its lease"
        );
        check.changed(&event(EventKind::Put, "2", 0)).unwrap();
    }
}
