//! The binary format of network frames, log entries and stored records: little-endian integers and
//! length-prefixed bytes.
//!
//! Decoding untrusted bytes must never panic, allocate more memory than the input justifies, or
//! recurse deeper than [`MAX_DEPTH`].

use std::collections::BTreeMap;

use bytes::{Buf, Bytes, BytesMut};

/// The maximum nesting depth of values. For example, a transaction within a transaction is one
/// level.
pub const MAX_DEPTH: u32 = 32;

/// The maximum number of list items for which memory is allocated before they have been decoded.
const USUAL_ITEMS: usize = 16;

/// The bytes do not match the format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("malformed bytes: {what}")]
pub struct Malformed {
    /// The first part that does not match.
    pub what: &'static str,
}

/// Returns a [`Malformed`] error for `what`.
pub fn malformed<T>(what: &'static str) -> Result<T, Malformed> {
    Err(Malformed { what })
}

/// The destination of encoded bytes: a buffer, or the counter behind [`Wire::encoded_len`].
pub trait Sink {
    /// Appends `bytes`.
    fn write(&mut self, bytes: &[u8]);
    /// Appends whatever `encode` writes, preceded by its length as a `u32`.
    fn write_with_length(&mut self, encode: impl FnOnce(&mut Self));
}

impl Sink for BytesMut {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    fn write_with_length(&mut self, encode: impl FnOnce(&mut Self)) {
        // The length is known only afterwards, so a placeholder is written first.
        0_u32.encode(self);
        let start = self.len();
        encode(self);

        let len = u32::try_from(self.len() - start).expect("messages are bounded far below 4 GiB");
        self[start - size_of::<u32>()..start].copy_from_slice(&len.to_le_bytes());
    }
}

/// A sink that counts bytes instead of storing them.
struct ByteCounter(usize);

impl Sink for ByteCounter {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }

    fn write_with_length(&mut self, encode: impl FnOnce(&mut Self)) {
        self.0 += size_of::<u32>();
        encode(self);
    }
}

/// A value that can be encoded in the binary format.
pub trait Wire: Sized {
    /// Appends the encoded value to `out`.
    fn encode(&self, out: &mut impl Sink);
    /// Decodes a value from the front of `input`.
    fn decode(input: &mut Reader) -> Result<Self, Malformed>;

    /// Returns the exact length of the encoded value, in bytes. This neither allocates memory nor
    /// copies byte strings, so it is cheap even for large values.
    fn encoded_len(&self) -> usize {
        let mut counter = ByteCounter(0);
        self.encode(&mut counter);
        counter.0
    }

    /// Encodes the value on its own.
    fn to_bytes(&self) -> Bytes {
        // Counting the bytes first is cheaper than copying them each time the buffer grows.
        let mut out = BytesMut::with_capacity(self.encoded_len());
        self.encode(&mut out);
        out.freeze()
    }

    /// Decodes a value from bytes that contain nothing else.
    fn from_bytes(bytes: Bytes) -> Result<Self, Malformed> {
        let mut input = Reader::new(bytes);
        let value = Self::decode(&mut input)?;
        input.end()?;
        Ok(value)
    }
}

/// Decodes values from the front of a buffer. Byte strings share the buffer instead of being
/// copied.
#[derive(Debug)]
pub struct Reader {
    rest: Bytes,
    depth: u32,
}

impl Reader {
    /// Starts at the front of `bytes`.
    pub fn new(bytes: Bytes) -> Self {
        Self { rest: bytes, depth: 0 }
    }

    /// The number of bytes left.
    #[inline]
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Returns an error unless all input was decoded.
    pub fn end(&self) -> Result<(), Malformed> {
        if self.rest.is_empty() { Ok(()) } else { malformed("bytes after the end") }
    }

    /// Takes exactly `len` bytes, or returns an error for `what`.
    #[inline]
    pub fn take(&mut self, len: usize, what: &'static str) -> Result<Bytes, Malformed> {
        if len > self.rest.len() {
            return malformed(what);
        }
        Ok(self.rest.split_to(len))
    }

    /// Takes exactly `N` bytes by value. Most of the input is numbers, and a shared slice of the
    /// buffer for each of them would dominate the cost of decoding.
    fn array<const N: usize>(&mut self, what: &'static str) -> Result<[u8; N], Malformed> {
        let Some(&front) = self.rest.first_chunk() else { return malformed(what) };
        self.rest.advance(N);
        Ok(front)
    }

    /// Takes what [`Sink::write_with_length`] has written.
    pub fn part(&mut self) -> Result<Self, Malformed> {
        Ok(Self { rest: Bytes::decode(self)?, depth: self.depth })
    }

    /// Decodes a value, or returns the default at the end of the input.
    pub fn unless_ended<T: Wire + Default>(&mut self) -> Result<T, Malformed> {
        if self.rest.is_empty() { Ok(T::default()) } else { T::decode(self) }
    }

    /// Runs `inner` one level deeper, or returns an error if that exceeds [`MAX_DEPTH`].
    #[inline]
    pub fn nested<T>(
        &mut self,
        inner: impl FnOnce(&mut Self) -> Result<T, Malformed>,
    ) -> Result<T, Malformed> {
        if self.depth >= MAX_DEPTH {
            return malformed("nested too deep");
        }

        self.depth += 1;
        let value = inner(self);
        self.depth -= 1;
        value
    }
}

macro_rules! wire_int {
    ($($int:ty),*) => {$(
        impl Wire for $int {
            #[inline]
            fn encode(&self, out: &mut impl Sink) {
                out.write(&self.to_le_bytes());
            }
            #[inline]
            fn decode(input: &mut Reader) -> Result<Self, Malformed> {
                input.array(concat!("a ", stringify!($int), " is cut short")).map(Self::from_le_bytes)
            }
        }
    )*};
}
wire_int!(u8, u16, u32, u64, i64);

impl Wire for bool {
    #[inline]
    fn encode(&self, out: &mut impl Sink) {
        u8::from(*self).encode(out);
    }
    #[inline]
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        match u8::decode(input)? {
            0 => Ok(false),
            1 => Ok(true),
            _ => malformed("a bool is neither 0 nor 1"),
        }
    }
}

#[inline]
fn put_bytes(bytes: &[u8], out: &mut impl Sink) {
    let len = u32::try_from(bytes.len()).expect("byte strings are bounded far below 4 GiB");
    len.encode(out);
    out.write(bytes);
}

impl Wire for Bytes {
    #[inline]
    fn encode(&self, out: &mut impl Sink) {
        put_bytes(self, out);
    }
    #[inline]
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let len = u32::decode(input)? as usize;
        input.take(len, "a byte string is cut short")
    }
}

impl Wire for String {
    fn encode(&self, out: &mut impl Sink) {
        put_bytes(self.as_bytes(), out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let raw = Bytes::decode(input)?;
        String::from_utf8(raw.to_vec()).or(malformed("a text is not UTF-8"))
    }
}

impl<T: Wire> Wire for Option<T> {
    fn encode(&self, out: &mut impl Sink) {
        self.is_some().encode(out);
        if let Some(value) = self {
            value.encode(out);
        }
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        if bool::decode(input)? { T::decode(input).map(Some) } else { Ok(None) }
    }
}

impl<T: Wire> Wire for Vec<T> {
    fn encode(&self, out: &mut impl Sink) {
        let len = u32::try_from(self.len()).expect("lists are bounded far below 2^32");
        len.encode(out);
        for item in self {
            item.encode(out);
        }
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let len = u32::decode(input)? as usize;
        // Every item takes at least one byte, so a larger count is invalid.
        if len > input.remaining() {
            return malformed("a list is longer than its bytes");
        }

        input.nested(|input| {
            // A long list grows while it is decoded: an item may be much larger in memory than in
            // the input.
            let mut items = Vec::with_capacity(len.min(USUAL_ITEMS));
            for _ in 0..len {
                items.push(T::decode(input)?);
            }
            Ok(items)
        })
    }
}

/// Encoded like the list of its pairs, in ascending order.
impl<K: Wire + Ord, V: Wire> Wire for BTreeMap<K, V> {
    fn encode(&self, out: &mut impl Sink) {
        let len = u32::try_from(self.len()).expect("maps are bounded far below 2^32");
        len.encode(out);
        for (key, value) in self {
            key.encode(out);
            value.encode(out);
        }
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        let pairs = Vec::<(K, V)>::decode(input)?;
        if !pairs.is_sorted_by(|(one, _), (next, _)| one < next) {
            return malformed("the keys of a map are not in ascending order");
        }
        Ok(pairs.into_iter().collect())
    }
}

/// Encoded like the value without the box. A type that contains itself through a box must bound its
/// depth; see [`MAX_DEPTH`].
impl<T: Wire> Wire for Box<T> {
    fn encode(&self, out: &mut impl Sink) {
        T::encode(self, out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        T::decode(input).map(Box::new)
    }
}

impl<A: Wire, B: Wire> Wire for (A, B) {
    fn encode(&self, out: &mut impl Sink) {
        self.0.encode(out);
        self.1.encode(out);
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        Ok((A::decode(input)?, B::decode(input)?))
    }
}

impl<T: Wire, E: Wire> Wire for Result<T, E> {
    fn encode(&self, out: &mut impl Sink) {
        self.is_ok().encode(out);
        match self {
            Ok(value) => value.encode(out),
            Err(error) => error.encode(out),
        }
    }
    fn decode(input: &mut Reader) -> Result<Self, Malformed> {
        if bool::decode(input)? { T::decode(input).map(Ok) } else { E::decode(input).map(Err) }
    }
}

impl Wire for () {
    fn encode(&self, _: &mut impl Sink) {}
    fn decode(_: &mut Reader) -> Result<Self, Malformed> {
        Ok(())
    }
}

/// Implements [`Wire`] for a struct by encoding its fields in the given order. For a field that
/// holds a time, `as` selects one of the encodings in `types::time`. Adding `+ Default` also
/// implements `Default`, with all times set to the Unix epoch.
#[macro_export]
macro_rules! wire_struct {
    ($name:ident + Default { $($field:ident $(as $form:ident)?),* $(,)? }) => {
        $crate::wire_struct!($name { $($field $(as $form)?),* });
        impl Default for $name {
            fn default() -> Self {
                Self { $($field: $crate::wire_struct!(@default $($form)?)),* }
            }
        }
    };
    (@default) => { Default::default() };
    (@default seconds) => { std::time::SystemTime::UNIX_EPOCH };
    (@default millis) => { std::time::SystemTime::UNIX_EPOCH };
    (@encode $value:expr, $out:ident) => { $crate::codec::Wire::encode($value, $out) };
    (@encode $value:expr, $out:ident, $form:ident) => { $crate::time::$form::encode($value, $out) };
    (@decode $input:ident) => { $crate::codec::Wire::decode($input) };
    (@decode $input:ident, $form:ident) => { $crate::time::$form::decode($input) };
    ($name:ty { $($field:ident $(as $form:ident)?),* $(,)? }) => {
        impl $crate::codec::Wire for $name {
            fn encode(&self, out: &mut impl $crate::codec::Sink) {
                $($crate::wire_struct!(@encode &self.$field, out $(, $form)?);)*
            }
            #[inline]
            fn decode(input: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                Ok(Self { $($field: $crate::wire_struct!(@decode input $(, $form)?)?),* })
            }
        }
    };
}

/// Like [`wire_struct`], but for a report that other versions must be able to read. The encoding
/// begins with its length, so an older version can skip the fields that it does not know. List
/// fields that are added after a release behind a `;`. They take their default values if an older
/// version has sent the report.
///
/// Do not use this macro for requests, commands or stored records, because a member must never
/// ignore any part of them.
#[macro_export]
macro_rules! wire_report {
    ($name:ident + Default { $($field:ident $(as $form:ident)?),* $(,)? $(; $($added:ident),* $(,)?)? }) => {
        $crate::wire_report!($name { $($field $(as $form)?),* $(; $($added),*)? });
        impl Default for $name {
            fn default() -> Self {
                Self {
                    $($field: $crate::wire_struct!(@default $($form)?),)*
                    $($($added: Default::default(),)*)?
                }
            }
        }
    };
    ($name:ty { $($field:ident $(as $form:ident)?),* $(,)? $(; $($added:ident),* $(,)?)? }) => {
        impl $crate::codec::Wire for $name {
            fn encode(&self, out: &mut impl $crate::codec::Sink) {
                $crate::codec::Sink::write_with_length(out, |out| {
                    $($crate::wire_struct!(@encode &self.$field, out $(, $form)?);)*
                    $($($crate::codec::Wire::encode(&self.$added, out);)*)?
                });
            }
            fn decode(input: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                let input = &mut input.part()?;
                Ok(Self {
                    $($field: $crate::wire_struct!(@decode input $(, $form)?)?,)*
                    $($($added: input.unless_ended()?,)*)?
                })
            }
        }
    };
}

/// Implements [`Wire`] for an enum: a tag byte followed by the fields of the variant.
///
/// A released tag must keep its meaning forever. A variant may be preceded by `#[cfg]`. `as` names
/// the form of a time, as in [`wire_struct`].
#[macro_export]
macro_rules! wire_enum {
    ($name:ty { $($(#[$attribute:meta])* $tag:literal => $variant:ident $(( $($item:ident),* ))? $({ $($field:ident $(as $form:ident)?),* $(,)? })?),* $(,)? }) => {
        impl $crate::codec::Wire for $name {
            fn encode(&self, out: &mut impl $crate::codec::Sink) {
                match self {
                    $($(#[$attribute])* Self::$variant $(( $($item),* ))? $({ $($field),* })? => {
                        $crate::codec::Wire::encode(&($tag as u8), out);
                        $($($crate::codec::Wire::encode($item, out);)*)?
                        $($($crate::wire_struct!(@encode $field, out $(, $form)?);)*)?
                    })*
                }
            }
            fn decode(input: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                input.nested(|input| match <u8 as $crate::codec::Wire>::decode(input)? {
                    $($(#[$attribute])* $tag => {
                        $($(let $item = $crate::codec::Wire::decode(input)?;)*)?
                        $($(let $field = $crate::wire_struct!(@decode input $(, $form)?)?;)*)?
                        Ok(Self::$variant $(( $($item),* ))? $({ $($field),* })?)
                    })*
                    _ => $crate::codec::malformed(concat!("unknown kind of ", stringify!($name))),
                })
            }
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(PartialEq, Debug)]
    struct Old {
        term: u64,
    }
    wire_report!(Old { term });

    #[derive(PartialEq, Debug)]
    struct New {
        term: u64,
        zone: String,
    }
    wire_report!(New + Default { term; zone });

    #[test]
    fn an_older_build_skips_added_fields_and_reads_what_follows() {
        let new = (vec![New { term: 1, zone: "east".into() }, New::default()], true);
        assert_eq!(
            Wire::from_bytes(new.to_bytes()),
            Ok((vec![Old { term: 1 }, Old { term: 0 }], true))
        );
        assert_eq!(Wire::from_bytes(new.to_bytes()), Ok(new));
    }

    #[test]
    fn the_encoded_length_is_exact() {
        let report = New { term: 1, zone: "east".into() };
        let value = (vec![report], BTreeMap::from([(7_u8, Some(Bytes::from("value")))]));
        assert_eq!(value.encoded_len(), value.to_bytes().len());
    }

    #[test]
    fn only_added_fields_may_be_missing() {
        let old = (Old { term: 1 }, true).to_bytes();
        assert_eq!(Wire::from_bytes(old), Ok((New { term: 1, zone: String::new() }, true)));
        assert!(New::from_bytes(Bytes::new().to_bytes()).is_err());
    }
}
