//! Shared strings for histories. The same value appears where an operation begins, where it ends,
//! in watch events, and in every list read later. Clones share one allocation, and
//! [`with_interning`] does the same for values that are deserialized.

use std::borrow::{Borrow, Cow};
use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use serde::de::{Deserializer, Error, Visitor};
use serde::{Deserialize, Serialize, Serializer};

/// An immutable string whose clones share one allocation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SharedStr(Arc<str>);

thread_local! {
    /// The strings read so far, while [`with_interning`] is active.
    static INTERNED: RefCell<Option<HashSet<SharedStr>>> = const { RefCell::new(None) };
}

/// Runs `read`. Equal strings that it deserializes on this thread share one allocation.
pub fn with_interning<T>(read: impl FnOnce() -> T) -> T {
    INTERNED.set(Some(HashSet::new()));
    let all = read();
    INTERNED.set(None);
    all
}

impl SharedStr {
    /// The string slice.
    pub fn as_str(&self) -> &str {
        self
    }
}

impl Deref for SharedStr {
    type Target = str;

    fn deref(&self) -> &str {
        &self.0
    }
}

impl Borrow<str> for SharedStr {
    fn borrow(&self) -> &str {
        self
    }
}

impl From<&str> for SharedStr {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

impl From<String> for SharedStr {
    fn from(text: String) -> Self {
        Self(text.into())
    }
}

impl From<Cow<'_, str>> for SharedStr {
    fn from(text: Cow<'_, str>) -> Self {
        Self(text.into())
    }
}

impl fmt::Debug for SharedStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

impl fmt::Display for SharedStr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl Serialize for SharedStr {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self)
    }
}

impl<'de> Deserialize<'de> for SharedStr {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_str(Reader)
    }
}

struct Reader;

impl Visitor<'_> for Reader {
    type Value = SharedStr;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<SharedStr, E> {
        INTERNED.with_borrow_mut(|interned| {
            let Some(interned) = interned else { return Ok(text.into()) };
            if let Some(text) = interned.get(text) {
                return Ok(text.clone());
            }
            let text = SharedStr::from(text);
            interned.insert(text.clone());
            Ok(text)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_strings_are_interned() {
        let read = || serde_json::from_str::<Vec<SharedStr>>(r#"["a\n","b","a\n"]"#).unwrap();
        let is_one = |texts: &[SharedStr]| Arc::ptr_eq(&texts[0].0, &texts[2].0);
        let (shared, apart) = (with_interning(read), read());
        assert!(is_one(&shared) && !is_one(&apart));
        assert_eq!(shared, apart);
        assert_eq!(serde_json::to_string(&shared).unwrap(), r#"["a\n","b","a\n"]"#);
    }
}
