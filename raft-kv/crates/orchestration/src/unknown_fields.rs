//! Keeps the fields of a stored spec that a manager's type lacks, because a newer manager has
//! written them.

use std::mem::discriminant;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Returns the spec to store for `new` in place of `stored`. The result is `stored` itself only if
/// the JSON is equal, because indexes see the stored fields, not a type's defaults or former field
/// names.
///
/// # Errors
/// The reason why a field would be lost.
pub(crate) fn encode<K: Serialize + DeserializeOwned>(
    new: &K,
    stored: &Bytes,
) -> Result<Bytes, String> {
    let plain = serde_json::to_vec(new).map_err(|error| error.to_string())?;
    let (Ok(old), Ok(new)) =
        (serde_json::from_slice::<Value>(stored), serde_json::from_slice::<Value>(&plain))
    else {
        return Ok(plain.into());
    };
    let as_known = |json: &Value| {
        serde_json::from_slice::<Value>(&serde_json::to_vec(&K::deserialize(json).ok()?).ok()?).ok()
    };

    let known = as_known(&old);
    let mut merged = new.clone();
    let keeps_all = merge(&old, known.as_ref().unwrap_or(&new), &mut merged);

    // The merge can also result in the stored JSON because it has restored a removed entry.
    let is_unchanged = new == old || known.as_ref().is_none_or(|known| *known == new);
    if keeps_all && merged == old && is_unchanged {
        return Ok(stored.clone());
    }
    if keeps_all && merged == new {
        return Ok(plain.into());
    }
    if keeps_all && as_known(&merged).is_some_and(|read| read == new) {
        return Ok(merged.to_string().into());
    }

    // What seemed to be unknown may be an alias of a field, or a default that the type does not
    // write.
    let mut ignored = Vec::new();
    let is_read =
        serde_ignored::deserialize::<_, _, K>(&old, |path| ignored.push(path.to_string())).is_ok();
    // Nothing is reported from within tagged enums and flattened fields.
    let loses_only_zeros =
        merge(&without_zeros(&old), known.as_ref().unwrap_or(&new), &mut new.clone());
    match ignored.first() {
        None if is_read && loses_only_zeros => Ok(plain.into()),
        field => Err(format!(
            "this manager does not know the stored {}, and can't preserve it; use a newer \
             manager, or `raft-kv state update`",
            field.map_or("form".into(), |field| format!("field {field}"))
        )),
    }
}

/// Adds to `new` whatever `old` has beyond its `known` part. Returns `false` if any of that has no
/// place in `new`. The Go module has the same rules, and `testdata/unknown_fields.json` tests both.
fn merge(old: &Value, known: &Value, new: &mut Value) -> bool {
    match (old, known, new) {
        (Value::Object(old), Value::Object(known), Value::Object(new)) => {
            old.iter().all(|(name, old)| merge_field(name, old, known.get(name), new))
        }
        // An item is recognized only if it is unchanged.
        (Value::Array(old), Value::Array(known), Value::Array(new)) => {
            old.iter().enumerate().all(|(at, old)| {
                // A set may be serialized in a different order, so look at the other positions too.
                let same = known.get(at).into_iter().chain(known).find(|known| agree(old, known));
                let Some(known) = same.or(known.get(at)) else { return true };
                if let Some(new) = new.iter_mut().find(|new| *new == known && same.is_some()) {
                    return merge(old, known, new);
                }
                !has_unknown_fields(old, known)
            })
        }
        // The value was replaced by one of another type, such as null.
        (old, known, _) => !has_unknown_fields(old, known),
    }
}

/// Like [`merge`], for the field `name` of an object.
fn merge_field(
    name: &str,
    old: &Value,
    known: Option<&Value>,
    new: &mut Map<String, Value>,
) -> bool {
    let empty = || Value::Object(Map::new());
    match (known, new.get_mut(name)) {
        (Some(known), Some(new)) => merge(old, known, new),
        (None, None) => new.insert(name.to_owned(), old.clone()).is_none(),
        // The type left out an object whose known fields were all empty, and one has been set since.
        (None, Some(new)) => !old.is_object() || merge(old, &empty(), new),
        // The reverse. If the caller has removed the field instead, the result is not read back as
        // the caller's value, and the change is refused.
        (Some(known), None) if has_unknown_fields(old, known) => {
            merge(old, known, new.entry(name).or_insert_with(empty))
        }
        (Some(_), None) => true,
    }
}

/// Whether `old` has any field beyond the `known` part of it.
fn has_unknown_fields(old: &Value, known: &Value) -> bool {
    let is_container = |value: &Value| value.is_object() || value.is_array();
    let has_same_shape = is_container(old) && discriminant(old) == discriminant(known);

    let mut completed = known.clone();
    has_same_shape && !(merge(old, known, &mut completed) && completed == *known)
}

/// Whether the fields that both have are equal.
fn agree(old: &Value, known: &Value) -> bool {
    match (old, known) {
        (Value::Object(old), Value::Object(known)) => {
            old.iter().all(|(name, old)| known.get(name).is_none_or(|known| agree(old, known)))
        }
        (Value::Array(old), Value::Array(known)) => {
            old.iter().all(|old| known.iter().any(|known| agree(old, known)))
        }
        _ => old == known,
    }
}

fn without_zeros(json: &Value) -> Value {
    let is_zero =
        |value: &Value| ["null", "false", "0", r#""""#, "[]", "{}"].contains(&&*value.to_string());
    match json {
        Value::Object(fields) => {
            let fields = fields.iter().filter(|(_, value)| !is_zero(value));
            fields.map(|(name, value)| (name, without_zeros(value))).collect()
        }
        Value::Array(items) => items.iter().map(without_zeros).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use serde::Deserialize as _;

    use super::*;

    #[derive(Serialize, serde::Deserialize)]
    struct Old {
        #[serde(alias = "former")]
        n: u8,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        list: Vec<Old>,
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        map: BTreeMap<String, u8>,
    }

    #[track_caller]
    fn check(stored: &'static str, new: &str, expected: Option<&str>) {
        let encoded = encode(&serde_json::from_str::<Old>(new).unwrap(), &stored.into()).ok();
        let parse = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap();
        assert_eq!(encoded.map(|json| parse(&json)), expected.map(|json| parse(json.as_bytes())));
    }

    /// The type in the table of cases. The Go test declares the same one.
    #[derive(Default, Serialize, serde::Deserialize)]
    #[serde(default)]
    struct Service {
        image: String,
        #[serde(skip_serializing_if = "Resources::is_empty")]
        resources: Resources,
        #[serde(skip_serializing_if = "Option::is_none")]
        limits: Option<Resources>,
        #[serde(skip_serializing_if = "Vec::is_empty")]
        sidecars: Vec<Resources>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        zones: BTreeMap<String, Resources>,
    }

    #[derive(Default, Serialize, serde::Deserialize)]
    struct Resources {
        #[serde(skip_serializing_if = "Option::is_none")]
        cpu: Option<u8>,
    }

    impl Resources {
        fn is_empty(&self) -> bool {
            self.cpu.is_none()
        }
    }

    #[test]
    fn an_unknown_field_is_kept_or_the_change_is_refused() {
        let cases = include_str!("../testdata/unknown_fields.json");
        for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
            let new = Service::deserialize(&case["new"]).unwrap();
            let encoded = encode(&new, &case["stored"].to_string().into());

            let result = encoded.map_or(Value::Null, |json| serde_json::from_slice(&json).unwrap());
            assert_eq!(result, case["expected"], "{}", case["case"]);
        }
    }

    #[test]
    fn a_spec_that_cannot_be_decoded_keeps_its_other_fields() {
        check(r#"{"n":"wrong","x":7}"#, r#"{"n":2}"#, Some(r#"{"n":2,"x":7}"#));
    }

    #[test]
    fn what_the_type_knows_can_be_removed() {
        check(
            r#"{"n":1,"map":{"a":1,"b":2}}"#,
            r#"{"n":1,"map":{"a":1}}"#,
            Some(r#"{"n":1,"map":{"a":1}}"#),
        );
        check(r#"{"former":1}"#, r#"{"n":2}"#, Some(r#"{"n":2}"#));
        check("no JSON", r#"{"n":2}"#, Some(r#"{"n":2}"#));
    }

    #[test]
    fn only_equal_json_is_not_written() {
        #[derive(Serialize, serde::Deserialize)]
        struct New {
            #[serde(alias = "former")]
            n: u8,
            #[serde(default)]
            team: String,
        }
        let save = |stored: &'static str| {
            encode(&serde_json::from_str::<New>(stored).unwrap(), &stored.into()).unwrap()
        };

        assert_eq!(save(r#"{"n":1}"#), r#"{"n":1,"team":""}"#);
        assert_eq!(save(r#"{"former":1,"team":"a"}"#), r#"{"n":1,"team":"a"}"#);
        let equal = r#"{ "x": 7, "team": "a", "n": 1 }"#;
        assert_eq!(save(equal), equal);
    }

    #[test]
    fn an_item_of_a_set_of_tagged_enums_keeps_its_fields() {
        #[derive(Serialize, serde::Deserialize, PartialEq, Eq, PartialOrd, Ord)]
        #[serde(tag = "t")]
        enum Port {
            Tcp { n: u8 },
        }
        let stored = Bytes::from(r#"[{"t":"Tcp","n":2,"x":7},{"t":"Tcp","n":1}]"#);
        let save =
            |ports: [u8; 2]| encode(&BTreeSet::from(ports.map(|n| Port::Tcp { n })), &stored);
        assert_eq!(serde_json::from_slice::<Value>(&save([2, 3]).unwrap()).unwrap()[0]["x"], 7);
        save([1, 3]).unwrap_err();
    }
}
