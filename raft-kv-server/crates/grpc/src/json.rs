//! Decodes and encodes the JSON form of etcd's messages. The input is untrusted: it must never
//! cause a panic, nor let a few bytes allocate a lot of memory. The caller sets both limits.

use bytes::{Buf, Bytes, BytesMut};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Limits for one request.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum size in bytes.
    pub bytes: usize,
    /// Maximum number of values: objects, lists and their elements.
    pub values: usize,
}

/// Why the input was rejected.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum JsonError {
    /// The input exceeds a limit.
    TooLarge,
    /// The input is not JSON or does not match the message. The text says what is wrong and where.
    Invalid(String),
}

/// Decodes the message at the beginning of `bytes`. As in etcd's gateway, everything after the
/// message is ignored, and an empty input is an empty message. Fields that are `null` count as
/// missing, and whole numbers may have a fraction or an exponent, as in `1.5e3`.
///
/// # Errors
/// Returns [`JsonError`] if the input is invalid or too large.
pub fn decode<T: DeserializeOwned + Default>(bytes: &[u8], bounds: Bounds) -> Result<T, JsonError> {
    if bytes.len() > bounds.bytes || count_values(bytes) > bounds.values {
        return Err(JsonError::TooLarge);
    }
    if let Ok(message) = first::<T>(bytes) {
        return Ok(message.unwrap_or_default());
    }

    // Only if direct decoding fails, parse the input into a tree and normalize it.
    let tree = first::<Value>(bytes).map_err(|error| JsonError::Invalid(error.to_string()))?;
    let Some(mut tree) = tree.filter(|tree| !tree.is_null()) else { return Ok(T::default()) };
    normalize(&mut tree);
    serde_path_to_error::deserialize(tree).map_err(|error| {
        // pbjson tries both a number and a string, and its error then names only an internal type.
        let text = error.to_string();
        let unclear = "data did not match any variant of untagged enum Content";
        JsonError::Invalid(
            text.replace(unclear, "expected a whole number within the range of this field"),
        )
    })
}

/// An upper bound for the number of values that begin in a part of a request.
pub fn count_values(bytes: &[u8]) -> usize {
    bytes.iter().filter(|byte| matches!(byte, b'{' | b'[' | b',')).count()
}

fn first<T: DeserializeOwned>(bytes: &[u8]) -> Result<Option<T>, serde_json::Error> {
    serde_json::Deserializer::from_slice(bytes).into_iter().next().transpose()
}

/// Removes fields that are `null`, and turns whole numbers into integers. The recursion is bounded
/// by `serde_json`'s limit on nesting.
fn normalize(value: &mut Value) {
    /// Larger numbers may have lost digits.
    const MAX_EXACT: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(normalize);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        Value::Number(number) => {
            if let Some(whole) =
                number.as_f64().filter(|float| float.fract() == 0.0 && float.abs() < MAX_EXACT)
            {
                *number = (whole as i64).into();
            }
        }
        _ => {}
    }
}

/// Encodes a message as JSON.
///
/// # Errors
/// Fails if an enum field contains a number that has no name.
pub fn encode<T: Serialize>(message: &T) -> Result<Bytes, serde_json::Error> {
    serde_json::to_vec(message).map(Bytes::from)
}

/// Splits a stream of bytes into consecutive JSON objects. It buffers at most one object, plus the
/// rest of the chunk in which that object ends.
#[derive(Debug)]
pub struct Splitter {
    waiting: BytesMut,
    /// The number of bytes of `waiting` that were scanned.
    seen: usize,
    depth: usize,
    quoted: bool,
    escaped: bool,
    bounds: Bounds,
}

impl Splitter {
    /// Creates a splitter at the beginning of a stream.
    pub fn new(bounds: Bounds) -> Self {
        let waiting = BytesMut::new();
        Self { waiting, seen: 0, depth: 0, quoted: false, escaped: false, bounds }
    }

    /// Adds the next part of the stream.
    pub fn push(&mut self, piece: &[u8]) {
        self.waiting.extend_from_slice(piece);
    }

    /// The next complete object.
    ///
    /// # Errors
    /// Returns [`JsonError`] if the stream contains anything other than objects, or an object that
    /// is too large. The stream cannot be used afterwards.
    pub fn next_object(&mut self) -> Result<Option<Bytes>, JsonError> {
        if self.depth == 0 {
            let blank = self.waiting.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            self.waiting.advance(blank);
            match self.waiting.first() {
                None => return Ok(None),
                Some(b'{') => {}
                Some(other) => {
                    let what = char::from(*other).escape_default();
                    return Err(JsonError::Invalid(format!(
                        "invalid character '{what}' looking for beginning of value"
                    )));
                }
            }
        }

        while let Some(byte) = self.waiting.get(self.seen) {
            self.seen += 1;
            if self.closed_by(*byte) {
                let object = self.waiting.split_to(self.seen).freeze();
                self.seen = 0;
                // Release the buffer of a long object, which no longer counts toward any limit.
                if object.len() >= self.waiting.len() {
                    self.waiting = BytesMut::from(&self.waiting[..]);
                }
                return if object.len() > self.bounds.bytes {
                    Err(JsonError::TooLarge)
                } else {
                    Ok(Some(object))
                };
            }
        }

        if self.waiting.len() > self.bounds.bytes { Err(JsonError::TooLarge) } else { Ok(None) }
    }

    /// The number of buffered bytes that do not belong to a complete object yet.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether the stream is at the boundary between two objects.
    pub fn is_between(&self) -> bool {
        self.depth == 0 && self.waiting.is_empty()
    }

    /// Whether `byte` ends the object. Mismatched kinds of brackets are detected later by the
    /// parser.
    fn closed_by(&mut self, byte: u8) -> bool {
        match byte {
            _ if self.escaped => self.escaped = false,
            b'\\' if self.quoted => self.escaped = true,
            b'"' => self.quoted = !self.quoted,
            _ if self.quoted => {}
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => {
                self.depth -= 1;
                return self.depth == 0;
            }
            _ => {}
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_numbers_may_have_any_form_and_errors_name_the_field() {
        let revision = |number: &str| {
            let text = format!(r#"{{"success":[{{"request_range":{{"revision":{number}}}}}]}}"#);
            let txn: crate::etcdserverpb::TxnRequest =
                decode(text.as_bytes(), Bounds { bytes: 999, values: 99 })?;
            Ok(String::from_utf8(encode(&txn).unwrap().into()).unwrap())
        };
        for number in ["1.63872e+12", "1638720000000.0", r#""1638720000000""#] {
            assert_eq!(revision(number), revision("1638720000000"), "{number}");
        }
        for number in ["1.5", "1e17", "true"] {
            let Err(JsonError::Invalid(text)) = revision(number) else {
                panic!("{number} is accepted")
            };
            assert!(
                text.starts_with("success[0].request_range.revision: expected a whole number"),
                "{text}"
            );
        }
    }

    #[test]
    fn a_stream_does_not_keep_the_buffer_of_a_long_object() {
        let mut splitter = Splitter::new(Bounds { bytes: 1 << 20, values: 10 });
        splitter.push(format!("{{{}}}{{", " ".repeat(100_000)).as_bytes());
        drop(splitter.next_object().unwrap().unwrap());
        assert!(!splitter.waiting.try_reclaim(50_000));
    }
}
