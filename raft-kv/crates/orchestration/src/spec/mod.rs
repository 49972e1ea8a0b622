//! Decides which JSON to store when a manager saves a typed spec. It must lose neither the caller's
//! change nor anything that a newer manager has stored; if it can't keep both, it refuses.
//!
//! The decision is a three-way merge of these values:
//!
//! - `stored` is the JSON in the store.
//! - `known` is `stored` after a round trip through the caller's type. It is what the caller saw.
//! - `new` is the JSON of the caller's value.
//!
//! Wherever `new` equals `known`, the caller has changed nothing, so the stored data is kept. The Go
//! module follows the same rules, and `testdata/unknown_fields.json` tests both.

pub(crate) mod json;
mod pairs;
mod sets;
#[cfg(test)]
mod tests;
pub(crate) mod typed;
mod unchanged_values;
mod unknown_fields;
mod unwritten_fields;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::json::{Json, round_trip};
use unchanged_values::with_stored_values;
use unknown_fields::add_unknown_fields;
use unwritten_fields::remove_read_fields;

const UNREADABLE: &str = "its type writes JSON for this value but can't read it back, as happens \
                          with a float that is NaN or infinite; change the value or the type";
const AMBIGUOUS: &str = "this manager can't tell which items of a list should keep the values that \
                         it does not know; change one item at a time";

/// Returns the spec to store for `value` in place of `stored_spec`.
///
/// If the value is unchanged, the result is usually `stored_spec` itself. However, fields that the
/// stored JSON lacks or names differently are written, because indexes see only the stored fields.
///
/// # Errors
/// The reason why something would be lost.
pub(crate) fn encode<K: Serialize + DeserializeOwned>(
    value: &K,
    stored_spec: &Bytes,
) -> Result<Bytes, String> {
    let plain = serde_json::to_vec(value).map_err(|error| error.to_string())?;
    let new = Json::parse(&plain).map_err(|error| error.to_string())?;
    let expected = round_trip::<K>(&plain).ok_or(UNREADABLE)?.rounded();
    let Ok(stored) = Json::parse(stored_spec) else { return Ok(plain.into()) };

    // Whatever is kept must not undo the caller's change, for example by restoring a removed entry.
    let reads_back = |json: &Json| {
        let read = || round_trip::<K>(json.to_string().as_bytes());
        *json == new || read().is_some_and(|read| read.rounded().is_permutation_of(&expected))
    };
    // Unlike `Json`, the type writes its fields in the order of their declaration.
    let to_bytes = |json: &Json| {
        Bytes::from(if *json == new { plain.clone() } else { json.to_string().into() })
    };

    // If the stored spec can't be decoded, the caller has not seen it, and replaces all its values.
    let known = round_trip::<K>(stored_spec);
    let (base, changed) = match &known {
        Some(known) => (
            with_stored_values(&stored, known, known).ok_or(AMBIGUOUS)?,
            with_stored_values(&stored, known, &new).ok_or(AMBIGUOUS)?,
        ),
        None => (new.clone(), new.clone()),
    };

    let merge = |stored: &Json| {
        let mut merged = changed.clone();
        (add_unknown_fields(stored, &base, &mut merged) && reads_back(&merged)).then_some(merged)
    };
    if let Some(merged) = merge(&stored) {
        let only_sets_are_reordered = || {
            merged.is_permutation_of(&stored)
                && known.as_ref().is_some_and(|known| sets::are_equal::<K>(known, &new))
        };
        let is_unchanged = merged == stored || only_sets_are_reordered();
        return Ok(if is_unchanged { stored_spec.clone() } else { to_bytes(&merged) });
    }

    // Some of the fields that seemed to be unknown may not be. Finding that out is slow.
    let remainder = remove_read_fields::<K>(&stored, &base);
    if let Some(merged) = merge(&remainder.stored) {
        return Ok(to_bytes(&merged));
    }

    let unknown = remainder.first_unknown.map_or("form".into(), |path| format!("field {path}"));
    Err(format!(
        "this manager does not know the stored {unknown}, and can't preserve it; use a newer \
         manager, or `raft-kv state update`"
    ))
}
