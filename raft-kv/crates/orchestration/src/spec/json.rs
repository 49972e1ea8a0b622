//! JSON values whose numbers keep all their digits.
//!
//! `serde_json::Value` rounds any number beyond 64 bits to an `f64`, so two different `u128` values
//! can compare as equal. Its feature `arbitrary_precision` would prevent that, but would also change
//! how the rest of the user's program decodes JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::value::RawValue;

/// The same limit on nesting as in `serde_json`. It protects the stack.
const MAX_DEPTH: usize = 128;

/// A JSON value. Two numbers are equal only if they are written in the same way.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) enum Json {
    #[default]
    Null,
    Bool(bool),
    Number(String),
    String(String),
    Array(Vec<Json>),
    Object(BTreeMap<String, Json>),
}

impl Json {
    pub fn parse(text: &[u8]) -> serde_json::Result<Self> {
        Self::from_raw(serde_json::from_slice(text)?, 1)
    }

    fn from_raw(raw: &RawValue, depth: usize) -> serde_json::Result<Self> {
        if depth > MAX_DEPTH {
            return Err(serde_json::Error::custom("it is nested too deeply"));
        }

        let text = raw.get();
        let nested = |raw| Self::from_raw(raw, depth + 1);
        Ok(match text.as_bytes()[0] {
            b'n' => Self::Null,
            b't' | b'f' => Self::Bool(text == "true"),
            b'"' => Self::String(serde_json::from_str(text)?),
            b'[' => {
                let items: Vec<&RawValue> = serde_json::from_str(text)?;
                Self::Array(items.into_iter().map(nested).collect::<Result<_, _>>()?)
            }
            b'{' => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
                let fields = fields.into_iter().map(|(name, raw)| Ok((name, nested(raw)?)));
                Self::Object(fields.collect::<serde_json::Result<_>>()?)
            }
            _ => Self::Number(text.to_owned()),
        })
    }

    /// Whether the values are equal apart from the order of their arrays.
    pub fn is_permutation_of(&self, other: &Self) -> bool {
        self == other || self.sorted() == other.sorted()
    }

    /// Returns a copy in which every array is sorted.
    pub fn sorted(&self) -> Self {
        let mut sorted = self.map_children(Self::sorted);
        if let Self::Array(items) = &mut sorted {
            items.sort();
        }
        sorted
    }

    /// Returns a copy in which all numbers except integers are rounded to single precision. After
    /// that, `1.0` equals `1`, and the last digit of an `f64` no longer matters.
    pub fn rounded(&self) -> Self {
        match self {
            Self::Number(digits) => match as_float(digits) {
                Some(float) => Self::Number((float as f32).to_string()),
                None => self.clone(),
            },
            _ => self.map_children(Self::rounded),
        }
    }

    /// Returns a copy in which `change` has been applied to each item or field.
    fn map_children(&self, change: impl Fn(&Self) -> Self) -> Self {
        match self {
            Self::Array(items) => Self::Array(items.iter().map(change).collect()),
            Self::Object(fields) => Self::Object(
                fields.iter().map(|(name, value)| (name.clone(), change(value))).collect(),
            ),
            scalar => scalar.clone(),
        }
    }
}

/// Decodes `text` as a `K`, and encodes the result again.
pub(crate) fn round_trip<K: Serialize + DeserializeOwned>(text: &[u8]) -> Option<Json> {
    let value: K = serde_json::from_slice(text).ok()?;
    Json::parse(&serde_json::to_vec(&value).ok()?).ok()
}

/// Returns the value of a number that has a fraction or an exponent, or `None` for an integer.
pub(crate) fn as_float(digits: &str) -> Option<f64> {
    if digits.contains(['.', 'e', 'E']) { digits.parse().ok() } else { None }
}

/// Writes compact JSON, with the fields of each object in alphabetical order.
impl Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |text: &str| serde_json::Value::from(text);
        let separator = |position: usize| if position == 0 { "" } else { "," };

        match self {
            Self::Null => f.write_str("null"),
            Self::Bool(value) => value.fmt(f),
            Self::Number(digits) => f.write_str(digits),
            Self::String(text) => quoted(text).fmt(f),
            Self::Array(items) => {
                f.write_str("[")?;
                for (position, item) in items.iter().enumerate() {
                    write!(f, "{}{item}", separator(position))?;
                }
                f.write_str("]")
            }
            Self::Object(fields) => {
                f.write_str("{")?;
                for (position, (name, value)) in fields.iter().enumerate() {
                    write!(f, "{}{}:{value}", separator(position), quoted(name))?;
                }
                f.write_str("}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deep_nesting_is_an_error_rather_than_a_stack_overflow() {
        let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
        Json::parse(nested(MAX_DEPTH).as_bytes()).unwrap();
        Json::parse(nested(10_000).as_bytes()).unwrap_err();
    }
}
