//! Output for the keys that a rollback or an undo leaves unchanged.

use raft_kv::history::{KeptCounts, KeptKey};
use serde::Serialize;

use super::json::{self, BytesField};
use crate::bytes_arg::escape;

#[derive(Serialize)]
pub struct KeptJson {
    change: &'static str,
    #[serde(flatten)]
    key: BytesField,
    class: &'static str,
}

pub fn kept_json(kept: &KeptKey) -> KeptJson {
    KeptJson { change: "kept", key: json::bytes("key", &kept.key), class: kept.class.name() }
}

pub fn kept_text(kept: &KeptKey) -> String {
    format!("= {}\t({})\n", escape(&kept.key), kept.class.name())
}

/// Returns a line that starts with `verb` and counts the keys, or nothing if there are none.
pub fn kept_summary(verb: &str, counts: KeptCounts) -> String {
    if counts.total() == 0 { String::new() } else { format!("{verb} unchanged: {counts}\n") }
}
