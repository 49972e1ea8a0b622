//! Finds out which items of two JSON arrays correspond to each other.

use crate::json::Json;

/// The positions of corresponding items in two arrays, and of the items that have no partner.
pub(super) struct Pairs {
    pub matched: Vec<(usize, usize)>,
    pub only_left: Vec<usize>,
    pub only_right: Vec<usize>,
}

impl Pairs {
    /// Pairs each item with at most one item of the other array for which `is_match` holds. An item
    /// at the same position is preferred.
    pub fn new(left: &[Json], right: &[Json], is_match: impl Fn(&Json, &Json) -> bool) -> Self {
        let matches_in_place = |at: &usize| match (left.get(*at), right.get(*at)) {
            (Some(left), Some(right)) => is_match(left, right),
            _ => false,
        };
        let (in_place, moved): (Vec<_>, Vec<_>) = (0..left.len()).partition(matches_in_place);

        let mut pairs = Self {
            matched: in_place.iter().map(|at| (*at, *at)).collect(),
            only_left: Vec::new(),
            only_right: (0..right.len()).filter(|at| in_place.binary_search(at).is_err()).collect(),
        };
        for from in moved {
            match pairs.only_right.iter().position(|to| is_match(&left[from], &right[*to])) {
                Some(found) => pairs.matched.push((from, pairs.only_right.remove(found))),
                None => pairs.only_left.push(from),
            }
        }
        pairs
    }

    /// Pairs items that are equal, apart from the order of any sets within them.
    pub fn of_equal(left: &[Json], right: &[Json]) -> Self {
        let sorted = |items: &[Json]| Vec::from_iter(items.iter().map(Json::sorted));
        Self::new(&sorted(left), &sorted(right), Json::eq)
    }

    /// Pairs each stored item with the item that the caller's type has made of it. The position
    /// does not suffice, because a set can be written in any order.
    pub fn of_decoded(stored: &[Json], known: &[Json]) -> Self {
        Self::new(stored, known, agree)
    }

    /// Pairs the remaining items in their order, until one array has none left.
    pub fn pair_the_rest(&mut self) {
        let count = self.only_left.len().min(self.only_right.len());
        self.matched.extend(self.only_left.drain(..count).zip(self.only_right.drain(..count)));
    }

    /// Returns the partner of each item of the left array.
    pub fn partners(&self) -> Vec<Option<usize>> {
        let mut partners = vec![None; self.matched.len() + self.only_left.len()];
        for (left, right) in &self.matched {
            partners[*left] = Some(*right);
        }
        partners
    }
}

/// Whether the fields that both values have are equal.
pub(super) fn agree(stored: &Json, known: &Json) -> bool {
    match (stored, known) {
        (Json::Object(stored), Json::Object(known)) => stored
            .iter()
            .all(|(name, stored)| known.get(name).is_none_or(|known| agree(stored, known))),
        (Json::Array(stored), Json::Array(known)) => {
            stored == known
                || stored.iter().all(|stored| known.iter().any(|known| agree(stored, known)))
        }
        _ => stored == known,
    }
}
