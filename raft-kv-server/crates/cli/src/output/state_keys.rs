//! How commands and the console show the keys of tasks and state.

use std::borrow::Cow;

use raft_kv::orchestration::{describe, is_index_key};
use raft_kv::{KeyRange, KeyValue};

use super::text::count;

/// Returns a value as it is shown to people. The fields of tasks and state are decoded into JSON.
pub fn shown_value(kv: &KeyValue) -> Cow<'_, [u8]> {
    describe(kv).map_or(Cow::Borrowed(&kv.value), |fields| Cow::Owned(fields.into_bytes()))
}

/// Returns whether text output omits a key. Index keys are omitted unless the requested range
/// starts with an index key.
pub fn is_hidden(key: &[u8], requested: &KeyRange) -> bool {
    is_index_key(key) && !is_index_key(&requested.key)
}

/// Returns a line that says how many keys were omitted, or nothing if none were.
pub fn hidden_note(keys: usize) -> String {
    match keys {
        0 => String::new(),
        _ => format!("# and {}; --json shows them\n", count(keys as u64, "index key")),
    }
}
