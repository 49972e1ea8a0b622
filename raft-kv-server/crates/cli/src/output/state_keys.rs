//! How commands and the console show the keys of tasks and state.

use std::borrow::Cow;

use raft_kv::orchestration::{describe, is_index_key};
use raft_kv::{KeyRange, KeyValue};

use super::text::count;

/// The value as people see it: for tasks and state, its fields as JSON.
pub fn shown_value(kv: &KeyValue) -> Cow<'_, [u8]> {
    describe(kv).map_or(Cow::Borrowed(&kv.value), |fields| Cow::Owned(fields.into_bytes()))
}

/// Whether text leaves out a key of the requested range. It leaves out index keys, unless the range
/// begins with one.
pub fn is_hidden(key: &[u8], requested: &KeyRange) -> bool {
    is_index_key(key) && !is_index_key(&requested.key)
}

/// The line that says how many keys were left out, if there are any.
pub fn hidden_note(keys: usize) -> String {
    match keys {
        0 => String::new(),
        _ => format!("# and {}; --json shows them\n", count(keys as u64, "index key")),
    }
}
