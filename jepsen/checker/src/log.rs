//! The history of the store's keys, rebuilt from the events that watchers received. Other checkers
//! use it as a reference; [`watches`](super::watches) checks that it is complete and consistent.

use std::collections::BTreeMap;

use crate::history::{Event, Function, Kind};

/// The state of a key from one revision onwards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Version<'a> {
    /// The revision that wrote or deleted it.
    pub revision: i64,
    /// The revision that created the key.
    pub create: i64,
    /// Number of writes since it was created; 0 if it was deleted.
    pub version: i64,
    /// `None` if it was deleted.
    pub value: Option<&'a str>,
    /// Its lease; 0 for none.
    pub lease: i64,
    /// When a watcher first received this change, in nanoseconds.
    pub observed: u64,
    /// The index of that event.
    pub event: u64,
}

/// All changes of some keys.
#[derive(Debug, Default)]
pub struct ChangeLog<'a> {
    /// The versions of each key, in ascending order.
    keys: BTreeMap<&'a str, Vec<Version<'a>>>,
    /// The keys that each revision changed.
    revisions: BTreeMap<i64, Vec<&'a str>>,
}

impl<'a> ChangeLog<'a> {
    /// Collects the changes of all keys that begin with `prefix`.
    pub fn of(history: &'a [Event], prefix: &str) -> Self {
        let mut observed: BTreeMap<(i64, &str), &Event> = BTreeMap::new();
        for event in
            history.iter().filter(|event| event.f == Function::Watch && event.kind == Kind::Ok)
        {
            let (Some(key), Some(revision)) = (event.key.as_deref(), event.revision) else {
                continue;
            };
            if key.starts_with(prefix) {
                observed.entry((revision, key)).or_insert(event);
            }
        }

        let mut log = Self::default();
        for ((revision, key), Event { index: event, time: observed, value, lease, .. }) in observed
        {
            let (value, lease, observed, event) =
                (value.as_deref(), lease.unwrap_or(0), *observed, *event);
            let versions = log.keys.entry(key).or_default();
            let before = versions.last().filter(|version| version.value.is_some());
            let create = before.map_or(revision, |version| version.create);
            let version =
                if value.is_some() { before.map_or(0, |version| version.version) + 1 } else { 0 };
            versions.push(Version { revision, create, version, value, lease, observed, event });
            log.revisions.entry(revision).or_default().push(key);
        }
        log
    }

    /// The version of a key at a revision, if it existed.
    pub fn at(&self, key: &str, revision: i64) -> Option<Version<'a>> {
        let versions = self.keys.get(key)?;
        let behind = versions.partition_point(|version| version.revision <= revision);
        versions[..behind].last().copied().filter(|version| version.value.is_some())
    }

    /// The keys in `from..to` that existed at a revision, in order.
    pub fn range(&self, from: &str, to: &str, revision: i64) -> Vec<(&'a str, Version<'a>)> {
        if to <= from {
            return Vec::new();
        }
        let keys = self
            .keys
            .range::<str, _>((std::ops::Bound::Included(from), std::ops::Bound::Excluded(to)));
        keys.filter_map(|(key, _)| Some((*key, self.at(key, revision)?))).collect()
    }

    /// All versions of a key.
    pub fn versions(&self, key: &str) -> &[Version<'a>] {
        self.keys.get(key).map_or(&[], Vec::as_slice)
    }

    /// Every key that ever existed.
    pub fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.keys.keys().copied()
    }

    /// The changes of a revision: keys with their new values, `None` for deleted keys.
    pub fn changes(&self, revision: i64) -> BTreeMap<&'a str, Option<&'a str>> {
        let keys = self.revisions.get(&revision).into_iter().flatten();
        keys.map(|key| (*key, self.at(key, revision).and_then(|version| version.value))).collect()
    }

    /// The index of the event in which watchers received a revision.
    pub fn event(&self, revision: i64) -> u64 {
        let key = self.revisions.get(&revision).and_then(|keys| keys.first());
        let versions = key.map_or(&[][..], |key| self.versions(key));
        versions
            .iter()
            .find(|version| version.revision == revision)
            .map_or(0, |version| version.event)
    }

    /// The revisions that changed any of these keys.
    pub fn revisions(&self) -> impl Iterator<Item = i64> {
        self.revisions.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{events_of, observed};

    #[test]
    fn a_key_can_be_deleted_and_recreated() {
        let lines = [
            observed("x/a", Some("1"), 2),
            observed("x/a", Some("2"), 3),
            observed("y", Some("0"), 4),
            observed("x/a", None, 5),
            observed("x/a", Some("3"), 6),
            observed("x/b", Some("4"), 6),
            // A second watcher.
            observed("x/a", Some("1"), 2),
        ];
        let history = events_of(&lines);
        let log = ChangeLog::of(&history, "x/");

        let at = |revision| {
            let version = log.at("x/a", revision)?;
            Some((version.value.unwrap(), version.create, version.revision, version.version))
        };
        let all: Vec<_> = (1..7).map(at).collect();
        let (one, two, new) = (Some(("1", 2, 2, 1)), Some(("2", 2, 3, 2)), Some(("3", 6, 6, 1)));
        assert_eq!(all, [None, one, two, two, None, new]);

        assert_eq!(log.range("x/a", "x/b", 6).len(), 1);
        assert_eq!(log.range("x/", "x0", 6).len(), 2);
        assert_eq!(log.range("x/b", "x/a", 6).len(), 0);

        assert_eq!(log.changes(5), BTreeMap::from([("x/a", None)]));
        assert_eq!(log.changes(6).len(), 2);
        assert_eq!(log.changes(4).len(), 0);
        assert_eq!(log.event(5), 3);
        assert_eq!(log.revisions().collect::<Vec<_>>(), [2, 3, 5, 6]);
    }
}
