//! Finds the stored fields that a type reads but does not write back, such as an alias, or a default
//! value that it omits. They look like unknown fields, but nothing is lost without them.
//!
//! Serde can't report which fields a type reads within tagged enums and flattened structs, so each
//! field is tested by changing it and decoding the spec again.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::json::{Json, round_trip};
use super::pairs::Pairs;

/// The names and positions that lead from the top of a spec to one of its fields.
type Path = Vec<String>;

/// The result of [`remove_read_fields`].
pub(super) struct Remainder {
    pub stored: Json,
    /// The path of the first field that was kept, with dots between its parts.
    pub first_unknown: Option<String>,
}

/// Removes each field from `stored` that is missing in `known` although `K` understands it.
pub(super) fn remove_read_fields<K>(stored: &Json, known: &Json) -> Remainder
where
    K: Serialize + DeserializeOwned,
{
    let decode =
        |json: &Json| round_trip::<K>(json.to_string().as_bytes()).map(|json| json.sorted());
    let decoded = decode(stored);
    let has_effect = |path: &Path, value: Option<Json>| {
        let mut changed = stored.clone();
        set_field(&mut changed, path, value);
        decode(&changed) != decoded
    };
    // No type reads this value in the same way as any real value.
    let garbage = || Json::Array(vec![Json::String("\0".into()), Json::Null]);
    let is_read = |path: &Path| has_effect(path, Some(garbage()));
    // A type with random defaults would seem to read everything.
    let can_be_tested = decoded.is_some() && decode(stored) == decoded;

    let mut remainder = Remainder { stored: stored.clone(), first_unknown: None };
    for (path, value) in missing_fields(stored, known, &Path::new()) {
        // A string that is read as the default value can be a newer variant of an enum.
        let is_text = matches!(value, Json::String(text) if !text.is_empty());
        let is_understood = can_be_tested
            && is_read(&path)
            && all_fields(value, &path).iter().all(is_read)
            && (!is_text || has_effect(&path, None));

        if is_understood {
            set_field(&mut remainder.stored, &path, None);
        } else {
            remainder.first_unknown.get_or_insert_with(|| path.join("."));
        }
    }
    remainder
}

/// Returns the outermost fields of `stored` that `known` lacks. Both are located at `path`.
fn missing_fields<'a>(stored: &'a Json, known: &Json, path: &Path) -> Vec<(Path, &'a Json)> {
    let mut missing = Vec::new();
    match (stored, known) {
        (Json::Object(stored), Json::Object(known)) => {
            for (name, value) in stored {
                match known.get(name) {
                    Some(known) => missing.extend(missing_fields(value, known, &child(path, name))),
                    None => missing.push((child(path, name), value)),
                }
            }
        }
        (Json::Array(stored), Json::Array(known)) => {
            let mut decoded = Pairs::of_decoded(stored, known);
            decoded.pair_the_rest();
            for (at, known_at) in decoded.matched {
                missing.extend(missing_fields(&stored[at], &known[known_at], &child(path, at)));
            }
        }
        _ => {}
    }
    missing
}

/// Returns all fields at any depth within the value at `path`.
fn all_fields(value: &Json, path: &Path) -> Vec<Path> {
    let mut all = Vec::new();
    match value {
        Json::Object(fields) => {
            for (name, value) in fields {
                all.push(child(path, name));
                all.extend(all_fields(value, &child(path, name)));
            }
        }
        Json::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                all.extend(all_fields(item, &child(path, at)));
            }
        }
        _ => {}
    }
    all
}

fn child(parent: &Path, part: impl ToString) -> Path {
    [parent.as_slice(), &[part.to_string()]].concat()
}

/// Replaces the value of an existing field, or removes the field if `value` is `None`.
fn set_field(json: &mut Json, path: &[String], value: Option<Json>) {
    match (json, path) {
        (Json::Object(fields), [name]) => {
            fields.remove(name);
            fields.extend(value.map(|value| (name.clone(), value)));
        }
        (Json::Object(fields), [name, rest @ ..]) => {
            set_field(fields.get_mut(name).expect("the field exists"), rest, value);
        }
        (Json::Array(items), [position, rest @ ..]) => {
            let position: usize = position.parse().expect("an array has positions");
            set_field(&mut items[position], rest, value);
        }
        _ => unreachable!("a path ends at a field"),
    }
}
