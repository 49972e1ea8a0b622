//! An index that finds the watchers of a key: a map for single keys and an interval tree for
//! ranges. The cost for a key depends on the matching watchers, not on all watchers.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::KeyRange;

/// The ID of a watcher, unique within its hub.
pub type WatcherId = u64;

/// The watched ranges with their watchers.
#[derive(Debug, Default)]
pub(super) struct WatcherIndex {
    single: BTreeMap<Bytes, BTreeSet<WatcherId>>,
    spans: Option<Box<IndexNode>>,
    /// The number of ranges added so far, from which node priorities are derived.
    added: u64,
}

/// A range, as ordered in the tree. An `end` of `None` means that it is unbounded.
#[derive(Clone, PartialEq, Eq, Debug)]
struct WatchedRange {
    start: Bytes,
    end: Option<Bytes>,
}

/// A node of a treap: ordered by range, and a heap by `priority`. Each node knows the furthest end
/// in its subtree.
#[derive(Debug)]
struct IndexNode {
    span: WatchedRange,
    watchers: BTreeSet<WatcherId>,
    priority: u64,
    /// The furthest end of the ranges in this subtree.
    reach: Option<Bytes>,
    left: Option<Box<IndexNode>>,
    right: Option<Box<IndexNode>>,
}

impl WatcherIndex {
    /// Adds a watcher of `range`.
    pub(super) fn add(&mut self, range: &KeyRange, id: WatcherId) {
        if range.is_single() {
            self.single.entry(range.key.clone()).or_default().insert(id);
            return;
        }

        let span = WatchedRange { start: range.key.clone(), end: range.upper() };
        if let Some(node) = find(&mut self.spans, &span) {
            node.watchers.insert(id);
            return;
        }

        self.added += 1;
        let node = IndexNode {
            reach: span.end.clone(),
            span,
            watchers: BTreeSet::from([id]),
            priority: scatter(self.added),
            left: None,
            right: None,
        };

        let (before, after) = split(self.spans.take(), &node.span);
        self.spans = merge(merge(before, Some(Box::new(node))), after);
    }

    /// Removes a watcher of `range`.
    pub(super) fn remove(&mut self, range: &KeyRange, id: WatcherId) {
        if range.is_single() {
            if let Some(watchers) = self.single.get_mut(&range.key) {
                watchers.remove(&id);
                if watchers.is_empty() {
                    self.single.remove(&range.key);
                }
            }
            return;
        }

        let span = WatchedRange { start: range.key.clone(), end: range.upper() };
        let Some(node) = find(&mut self.spans, &span) else { return };
        node.watchers.remove(&id);
        if node.watchers.is_empty() {
            self.spans = without(self.spans.take(), &span);
        }
    }

    /// Calls `found` once for each watcher whose range contains `key`.
    pub(super) fn holding(&self, key: &[u8], mut found: impl FnMut(WatcherId)) {
        if let Some(watchers) = self.single.get(key) {
            watchers.iter().copied().for_each(&mut found);
        }
        stab(&self.spans, key, &mut found);
    }
}

impl Ord for WatchedRange {
    fn cmp(&self, other: &Self) -> Ordering {
        self.start.cmp(&other.start).then_with(|| compare_ends(&self.end, &other.end))
    }
}

impl PartialOrd for WatchedRange {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

fn compare_ends(a: &Option<Bytes>, b: &Option<Bytes>) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) => a.cmp(b),
        (a, b) => b.is_some().cmp(&a.is_some()),
    }
}

fn ends_after(end: &Option<Bytes>, key: &[u8]) -> bool {
    end.as_ref().is_none_or(|end| end.as_ref() > key)
}

/// Maps consecutive numbers to evenly distributed numbers, using the finalizer of SplitMix64. This
/// keeps the tree shallow for any insertion order, and gives it the same shape in every run.
fn scatter(number: u64) -> u64 {
    let mut bits = number.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

impl IndexNode {
    /// Recomputes `reach` after a change of the subtree.
    fn refresh(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| &node.reach);
        let furthest = below.chain([&self.span.end]).max_by(|a, b| compare_ends(a, b));
        self.reach = furthest.cloned().flatten();
    }
}

fn find<'a>(
    tree: &'a mut Option<Box<IndexNode>>,
    span: &WatchedRange,
) -> Option<&'a mut IndexNode> {
    let node = tree.as_mut()?;
    match span.cmp(&node.span) {
        Ordering::Equal => Some(node),
        Ordering::Less => find(&mut node.left, span),
        Ordering::Greater => find(&mut node.right, span),
    }
}

/// Splits a tree into the ranges less than `at` and the others.
fn split(
    tree: Option<Box<IndexNode>>,
    at: &WatchedRange,
) -> (Option<Box<IndexNode>>, Option<Box<IndexNode>>) {
    let Some(mut node) = tree else { return (None, None) };
    if node.span < *at {
        let (before, after) = split(node.right.take(), at);
        node.right = before;
        node.refresh();
        (Some(node), after)
    } else {
        let (before, after) = split(node.left.take(), at);
        node.left = after;
        node.refresh();
        (before, Some(node))
    }
}

/// Joins two trees. All ranges in `before` must be less than those in `behind`.
fn merge(before: Option<Box<IndexNode>>, after: Option<Box<IndexNode>>) -> Option<Box<IndexNode>> {
    match (before, after) {
        (None, tree) | (tree, None) => tree,
        (Some(mut before), Some(after)) if before.priority > after.priority => {
            before.right = merge(before.right.take(), Some(after));
            before.refresh();
            Some(before)
        }
        (before, Some(mut after)) => {
            after.left = merge(before, after.left.take());
            after.refresh();
            Some(after)
        }
    }
}

fn without(tree: Option<Box<IndexNode>>, span: &WatchedRange) -> Option<Box<IndexNode>> {
    let mut node = tree?;
    match span.cmp(&node.span) {
        Ordering::Equal => return merge(node.left.take(), node.right.take()),
        Ordering::Less => node.left = without(node.left.take(), span),
        Ordering::Greater => node.right = without(node.right.take(), span),
    }
    node.refresh();
    Some(node)
}

/// Calls `found` for each watcher whose range contains `key`. This is a stabbing query on the
/// interval tree.
fn stab(tree: &Option<Box<IndexNode>>, key: &[u8], found: &mut impl FnMut(WatcherId)) {
    let Some(node) = tree else { return };
    if !ends_after(&node.reach, key) {
        return;
    }

    stab(&node.left, key, found);
    if node.span.start.as_ref() <= key {
        if ends_after(&node.span.end, key) {
            node.watchers.iter().copied().for_each(&mut *found);
        }
        stab(&node.right, key, found);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn holding(matching: &WatcherIndex, key: &[u8]) -> Vec<WatcherId> {
        let mut ids = Vec::new();
        matching.holding(key, |id| ids.push(id));
        ids.sort_unstable();
        ids
    }

    fn range() -> impl Strategy<Value = KeyRange> {
        let key = || prop::collection::vec(0u8..4, 1..3);
        prop_oneof![
            key().prop_map(KeyRange::key),
            key().prop_map(|key| KeyRange::span(key, &b"\0"[..])),
            key().prop_map(KeyRange::prefix),
            (key(), key()).prop_map(|(a, b)| KeyRange::span(a, b)),
        ]
    }

    proptest! {
        #[test]
        fn finds_the_same_watchers_as_a_scan(
            steps in prop::collection::vec((range(), any::<bool>()), 0..60),
            keys in prop::collection::vec(prop::collection::vec(0u8..5, 1..4), 1..20),
        ) {
            let mut matching = WatcherIndex::default();
            let mut ranges: BTreeMap<WatcherId, KeyRange> = BTreeMap::new();
            for (id, (range, take_out)) in steps.into_iter().enumerate() {
                matching.add(&range, id as u64);
                ranges.insert(id as u64, range);
                if take_out {
                    let (gone, range) = ranges.pop_first().unwrap();
                    matching.remove(&range, gone);
                }
                for key in &keys {
                    let expect: Vec<WatcherId> = ranges.iter()
                        .filter(|(_, range)| range.contains(key)).map(|(id, _)| *id).collect();
                    prop_assert_eq!(holding(&matching, key), expect);
                }
            }
        }
    }

    fn depth(tree: &Option<Box<IndexNode>>) -> usize {
        tree.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    #[test]
    fn stays_shallow_for_nested_and_ordered_ranges() {
        let mut matching = WatcherIndex::default();
        for id in 0..20_000u64 {
            let start = format!("{id:08}");
            matching.add(&KeyRange::span(start, "z"), id);
        }
        assert!(depth(&matching.spans) < 50, "{}", depth(&matching.spans));
        assert_eq!(holding(&matching, b"00000002x"), [0, 1, 2]);
    }
}
