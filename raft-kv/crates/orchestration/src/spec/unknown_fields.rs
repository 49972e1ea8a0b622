//! Keeps the fields of a stored spec that a manager's type lacks, because a newer manager has
//! written them.

use std::collections::BTreeMap;
use std::mem::discriminant;

use super::json::Json;
use super::pairs::Pairs;

/// Adds to `new` whatever `stored` has beyond its `known` part. Returns `false` if any of that has
/// no place in `new`.
pub(super) fn add_unknown_fields(stored: &Json, known: &Json, new: &mut Json) -> bool {
    match (stored, known, new) {
        (Json::Object(stored), Json::Object(known), Json::Object(new)) => {
            stored.iter().all(|(name, stored)| add_to_field(name, stored, known.get(name), new))
        }
        (Json::Array(_), ..) if stored.is_permutation_of(known) => true,
        (Json::Array(stored), Json::Array(known), Json::Array(new)) => {
            add_to_items(stored, known, new)
        }
        // The value was replaced by one of another type, such as null.
        _ => !has_unknown_fields(stored, known),
    }
}

/// Like [`add_unknown_fields`], for the items of an array. An item is recognized only if it is
/// unchanged, because its fields must never end up in a different item.
fn add_to_items(stored: &[Json], known: &[Json], new: &mut [Json]) -> bool {
    let mut decoded = Pairs::of_decoded(stored, known);
    decoded.pair_the_rest();
    let position_in_new = Pairs::of_equal(known, new).partners();

    decoded.matched.into_iter().all(|(stored_at, known_at)| {
        let (stored, known) = (&stored[stored_at], &known[known_at]);
        match position_in_new[known_at] {
            Some(at) => add_unknown_fields(stored, known, &mut new[at]),
            None => !has_unknown_fields(stored, known),
        }
    })
}

/// Like [`add_unknown_fields`], for the field `name` of an object.
fn add_to_field(
    name: &str,
    stored: &Json,
    known: Option<&Json>,
    new: &mut BTreeMap<String, Json>,
) -> bool {
    let empty = || Json::Object(BTreeMap::new());
    match (known, new.get_mut(name)) {
        (Some(known), Some(new)) => add_unknown_fields(stored, known, new),
        (None, None) => new.insert(name.to_owned(), stored.clone()).is_none(),
        // The type left out an object whose known fields were all empty, and one has been set since.
        (None, Some(new)) => add_unknown_fields(stored, &empty(), new),
        // The reverse. If the caller has removed the field instead, the result is not read back as
        // the caller's value, and the change is refused.
        (Some(known), None) if has_unknown_fields(stored, known) => {
            add_unknown_fields(stored, known, new.entry(name.to_owned()).or_insert_with(empty))
        }
        (Some(_), None) => true,
    }
}

/// Whether `stored` has any field beyond the `known` part of it.
fn has_unknown_fields(stored: &Json, known: &Json) -> bool {
    let is_container = matches!(stored, Json::Object(_) | Json::Array(_));
    if !is_container || discriminant(stored) != discriminant(known) {
        return false;
    }

    let mut completed = known.clone();
    !add_unknown_fields(stored, known, &mut completed) || completed != *known
}
