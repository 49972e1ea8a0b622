//! Tells a reordered list, which is a change, from a reordered set, which is not.
//!
//! Both are arrays in JSON, and serde does not say which is which. However, a list keeps its order
//! in a round trip through its type, whereas each `HashSet` chooses a new order.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::json::{Json, round_trip};
use super::pairs::Pairs;

/// A set of two items keeps its order in about half of all round trips. If it does so in all of
/// them, it is taken for a list, which costs only an unnecessary write.
const ROUND_TRIPS: usize = 32;

/// Whether two values that a `K` has written are equal, apart from the order of their sets.
pub(super) fn are_equal<K: Serialize + DeserializeOwned>(first: &Json, second: &Json) -> bool {
    let mut values = [first.clone(), second.clone()];
    for _ in 0..ROUND_TRIPS {
        if values[0] == values[1] {
            return true;
        }
        for value in &mut values {
            if let Some(reread) = round_trip::<K>(value.to_string().as_bytes()) {
                sort_sets(value, &reread);
            }
        }
    }
    false
}

/// Sorts each array in `value` whose items have a different order in `reread`.
fn sort_sets(value: &mut Json, reread: &Json) {
    match (value, reread) {
        (Json::Object(fields), Json::Object(reread)) => {
            for (name, value) in fields {
                if let Some(reread) = reread.get(name) {
                    sort_sets(value, reread);
                }
            }
        }
        (Json::Array(items), Json::Array(reread)) => {
            let pairs = Pairs::of_equal(items, reread);
            for (at, reread_at) in &pairs.matched {
                sort_sets(&mut items[*at], &reread[*reread_at]);
            }

            let is_reordered = pairs.matched.iter().any(|(at, reread_at)| at != reread_at);
            if is_reordered && pairs.only_left.is_empty() {
                items.sort_by_cached_key(Json::sorted);
            }
        }
        _ => {}
    }
}
