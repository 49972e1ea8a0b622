//! Finds out which items of two JSON arrays correspond to each other.

use std::collections::{BTreeMap, VecDeque};

use crate::spec::json::Json;

/// The positions of corresponding items in two arrays, and of the items that have no partner.
pub(super) struct Pairs {
    pub matched: Vec<(usize, usize)>,
    pub only_left: Vec<usize>,
    pub only_right: Vec<usize>,
}

impl Pairs {
    /// Pairs items that are equal, apart from the order of any sets within them.
    pub fn of_equal(left: &[Json], right: &[Json]) -> Self {
        let sorted = |items: &[Json]| Vec::from_iter(items.iter().map(Json::sorted));
        let (left, right) = (sorted(left), sorted(right));
        let mut pairs = Self::in_place(&left, &right, Json::eq);

        let mut unpaired = BTreeMap::<&Json, VecDeque<usize>>::new();
        for at in pairs.only_right.drain(..) {
            unpaired.entry(&right[at]).or_default().push_back(at);
        }
        for from in std::mem::take(&mut pairs.only_left) {
            match unpaired.get_mut(&left[from]).and_then(VecDeque::pop_front) {
                Some(to) => pairs.matched.push((from, to)),
                None => pairs.only_left.push(from),
            }
        }

        pairs.only_right.extend(unpaired.into_values().flatten());
        pairs
    }

    /// Pairs each stored item with the item that the caller's type has made of it. The position
    /// does not suffice, because a set can be written in any order.
    pub fn of_decoded(stored: &[Json], known: &[Json]) -> Self {
        let mut pairs = Self::in_place(stored, known, agree);
        for from in std::mem::take(&mut pairs.only_left) {
            match pairs.only_right.iter().position(|to| agree(&stored[from], &known[*to])) {
                Some(found) => pairs.matched.push((from, pairs.only_right.remove(found))),
                None => pairs.only_left.push(from),
            }
        }
        pairs
    }

    /// Pairs the items at the same position for which `is_match` holds.
    fn in_place(left: &[Json], right: &[Json], is_match: fn(&Json, &Json) -> bool) -> Self {
        let is_paired = |at: usize| match (left.get(at), right.get(at)) {
            (Some(left), Some(right)) => is_match(left, right),
            _ => false,
        };
        let paired = Vec::from_iter((0..left.len().max(right.len())).map(is_paired));

        Self {
            matched: (0..left.len()).filter(|at| paired[*at]).map(|at| (at, at)).collect(),
            only_left: (0..left.len()).filter(|at| !paired[*at]).collect(),
            only_right: (0..right.len()).filter(|at| !paired[*at]).collect(),
        }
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
