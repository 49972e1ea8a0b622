//! A set of keys as merged ranges: the union of several permissions. A requested range may span
//! adjacent permissions.

use bytes::Bytes;
use raft_kv_types::KeyRange;

/// Ranges in ascending order that neither overlap nor touch. `None` means that a range has no end.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyRangeSet(Vec<(Bytes, Option<Bytes>)>);

/// Returns the first key in the range and the first key after it. Keys are never empty, so the
/// smallest key is a single zero byte.
fn bounds(range: &KeyRange) -> (Bytes, Option<Bytes>) {
    if range.key.is_empty() {
        // A watch of the empty key watches the smallest possible key.
        let smallest = KeyRange::span(&b"\0"[..], range.end.clone());
        let upper = smallest.upper();
        return (smallest.key, upper);
    }
    (range.key.clone(), range.upper())
}

fn is_empty(lower: &Bytes, upper: Option<&Bytes>) -> bool {
    upper.is_some_and(|upper| upper <= lower)
}

impl KeyRangeSet {
    /// The union of the given ranges.
    pub fn of<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Self {
        let mut all: Vec<_> =
            ranges.map(bounds).filter(|(lower, upper)| !is_empty(lower, upper.as_ref())).collect();
        all.sort_by(|(one, _), (other, _)| one.cmp(other));

        let mut merged: Vec<(Bytes, Option<Bytes>)> = Vec::with_capacity(all.len());
        for (lower, upper) in all {
            match merged.last_mut() {
                Some((_, end)) if end.as_ref().is_none_or(|end| lower <= *end) => {
                    *end = end.take().zip(upper).map(|(end, upper)| end.max(upper));
                }
                _ => merged.push((lower, upper)),
            }
        }
        Self(merged)
    }

    /// Returns whether every key in the range is in the set. An unbounded range is covered only by
    /// an unbounded range, and an empty range is covered by every set.
    pub fn cover(&self, range: &KeyRange) -> bool {
        let (lower, upper) = bounds(range);
        if is_empty(&lower, upper.as_ref()) {
            return true;
        }

        let after = self.0.partition_point(|(start, _)| *start <= lower);
        let Some((_, end)) = after.checked_sub(1).map(|at| &self.0[at]) else { return false };
        match (end, upper) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(end), Some(upper)) => upper <= *end,
        }
    }

    /// Returns whether the set contains every key in a sorted list. `next` returns the list's first
    /// key at or after its argument, and is called at most once per range in the set, plus once
    /// more.
    pub fn cover_all<E>(
        &self,
        next: impl Fn(&[u8]) -> Result<Option<Bytes>, E>,
    ) -> Result<bool, E> {
        let mut from: &[u8] = b"";
        while let Some(key) = next(from)? {
            let after = self.0.partition_point(|(start, _)| *start <= key);
            match after.checked_sub(1).map(|at| &self.0[at]) {
                Some((_, None)) => return Ok(true),
                Some((_, Some(end))) if key < *end => from = end,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Whether the set contains all possible keys.
    pub fn is_everything(&self) -> bool {
        self.cover(&KeyRange::all())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn span(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::span(key, end)
    }

    fn check(held: &[KeyRange], operation: KeyRange, expect: bool) {
        assert_eq!(
            KeyRangeSet::of(held.iter()).cover(&operation),
            expect,
            "{held:?} cover {operation:?}"
        );
    }

    #[test]
    fn spans_are_merged_where_they_meet() {
        let split = [span("a", "c"), span("c", "e"), span("f", "g")];
        check(&split, span("a", "e"), true);
        check(&split, span("a", "f"), false);
        check(&split, span("b", "d"), true);
        check(&split, span("f", "f\u{1}"), true);
        check(&split, span("x", "b"), true);
        check(&[KeyRange::key("k")], KeyRange::key("k"), true);
        check(&[KeyRange::key("k")], KeyRange::key("k\0"), false);
        check(&[KeyRange::key("k"), KeyRange::key("k\0")], span("k", "k\0\0"), true);
        check(&[KeyRange::key("k")], span("k", "l"), false);
    }

    #[test]
    fn the_keys_of_a_list_are_searched_once_for_each_range() {
        let check = |keys: &[&'static str], expect: bool, searches: usize| {
            let set = KeyRangeSet::of([span("a", "c"), span("f", "h"), span("x", "\0")].iter());
            let searched = std::cell::Cell::new(0);
            let found = set.cover_all(|from| {
                searched.set(searched.get() + 1);
                let next = keys.iter().find(|key| key.as_bytes() >= from);
                Ok::<_, ()>(next.map(|key| Bytes::from_static(key.as_bytes())))
            });
            assert_eq!(found, Ok(expect), "{keys:?}");
            assert_eq!(searched.get(), searches, "{keys:?}");
        };
        check(&[], true, 1);
        check(&["a", "a1", "b", "bz"], true, 2);
        check(&["a", "b", "f", "g", "x", "y", "z"], true, 3);
        check(&["a", "b", "c"], false, 2);
        check(&["A", "b"], false, 1);
        check(&["b", "g", "h"], false, 3);
    }

    #[test]
    fn an_open_ended_range_needs_an_open_ended_permission() {
        let open = [span("m", "\0"), span("a", "n")];
        check(&open, span("a", "\0"), true);
        check(&open, KeyRange::all(), false);
        check(&[span("\0", "\u{7f}")], KeyRange::all(), false);
        check(&[KeyRange::all()], KeyRange::all(), true);
        check(&[KeyRange::all()], span("", "\0"), true);
        check(&[], KeyRange::all(), false);
        check(&[], KeyRange::key("k"), false);
        check(&[], span("", ""), false);
        check(&[KeyRange::key("\0")], span("", ""), true);
        check(&[span("z", "a")], KeyRange::key("z"), false);
    }
}
