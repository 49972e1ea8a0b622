//! Keeps the stored values that a manager's type can read only approximately, as long as the manager
//! does not change them. For example, `#[serde(other)]` reads each newer variant of an enum as the
//! same value.

use super::json::Json;
use super::pairs::{Pairs, agree};

/// Returns `new` with the `stored` value in each place where `new` equals `known`. Returns `None` if
/// a list has changed so much that it is unclear which item a stored value belongs to.
pub(super) fn with_stored_values(stored: &Json, known: &Json, new: &Json) -> Option<Json> {
    match (stored, known, new) {
        (Json::Object(stored), Json::Object(known), Json::Object(new)) => {
            let mut fields = new.clone();
            for (name, value) in &mut fields {
                if let (Some(stored), Some(known)) = (stored.get(name), known.get(name)) {
                    *value = with_stored_values(stored, known, value)?;
                }
            }
            Some(Json::Object(fields))
        }
        (Json::Array(_), ..) if stored.is_permutation_of(known) => Some(new.clone()),
        (Json::Array(stored), Json::Array(known), Json::Array(new)) => {
            with_stored_items(stored, known, new).map(Json::Array)
        }
        _ if known == new => Some(stored.clone()),
        _ => Some(new.clone()),
    }
}

fn with_stored_items(stored: &[Json], known: &[Json], new: &[Json]) -> Option<Vec<Json>> {
    let mut decoded = Pairs::of_decoded(stored, known);
    let approximated = decoded.only_right.clone();
    decoded.pair_the_rest();

    // If only one item differs, it has been edited.
    let mut edits = Pairs::of_equal(known, new);
    if edits.only_left.len() == 1 && edits.only_right.len() == 1 {
        edits.pair_the_rest();
    }
    let position_in_new = edits.partners();

    let mut items = new.to_vec();
    for (stored_at, known_at) in decoded.matched {
        let restored =
            |at: usize| with_stored_values(&stored[stored_at], &known[known_at], &new[at]);
        if let Some(at) = position_in_new[known_at] {
            items[at] = restored(at)?;
            continue;
        }

        // The item was either removed, or edited to become any one of the unpaired items.
        for at in &edits.only_right {
            if restored(*at)?.rounded() != new[*at].rounded() {
                return None;
            }
        }
    }

    // The type has skipped some items, or a set has merged them into the approximated ones.
    if approximated.iter().all(|at| position_in_new[*at].is_some()) {
        let unseen = decoded.only_left.iter().map(|at| &stored[*at]);
        let is_duplicate = |item: &Json| known.iter().any(|known| agree(item, known));
        items.extend(unseen.filter(|item| !is_duplicate(item)).cloned());
    }
    Some(items)
}
