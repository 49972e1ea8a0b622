//! The parts of the JSON output that all commands share. The format is described in
//! `docs/src/reference/json.md`.
//!
//! The library's types are printed with their own serialization. Every other result is a
//! [`Summary`], or has a type next to its command.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft_kv::cluster::ClusterVersion;
use raft_kv::{NodeId, Revision, Role, Term};
use serde::Serialize;
use serde_json::Value;

use crate::bytes_arg::to_base64;

/// The results that consist of a few plain fields.
#[derive(Serialize)]
#[serde(untagged)]
pub enum Summary<'a> {
    Added {
        id: &'a str,
        added: bool,
    },
    AlertEnded {
        cause: &'a str,
        subject: &'a str,
        ended: bool,
    },
    Compacted {
        revision: Revision,
        compacted: Revision,
    },
    Diff {
        created: u64,
        changed: u64,
        deleted: u64,
        from: Revision,
        to: Revision,
    },
    Files {
        cacert: PathBuf,
        cert: PathBuf,
        key: PathBuf,
    },
    History {
        changes: u64,
        compacted: Revision,
        next_page: Option<&'a str>,
    },
    LeaderMoved {
        to: Option<NodeId>,
        term: Term,
        revision: Revision,
    },
    Lease {
        id: Option<String>,
        granted_ttl: u64,
    },
    LeaseGranted {
        id: Option<String>,
        ttl: u64,
        revision: Revision,
    },
    LeaseRevoked {
        id: Option<String>,
        revision: Revision,
    },
    Leases {
        leases: Vec<Self>,
        revision: Revision,
    },
    Locked {
        event: &'a str,
        data_dir: String,
    },
    MemberToAdd {
        name: &'a str,
        addr: &'a str,
        command: &'a str,
    },
    NodeReadmitted {
        id: NodeId,
        name: &'a str,
        readmitted: bool,
    },
    NodeRemoved {
        id: NodeId,
        name: &'a str,
        removed: bool,
    },
    ObjectRemoved {
        kind: &'a str,
        id: &'a str,
        removed: bool,
    },
    FenceReset {
        name: &'a str,
        reset: bool,
    },
    PointRemoved {
        name: &'a str,
        removed: bool,
    },
    Removed {
        id: &'a str,
        removed: bool,
    },
    Revoked {
        id: &'a str,
        revoked: bool,
    },
    Scheduled {
        name: &'a str,
        every: u64,
        keep: u32,
    },
    Setting {
        name: &'a str,
        value: Option<&'a str>,
        source: &'a str,
    },
    Token {
        id: &'a str,
        role: Role,
        token: Option<&'a str>,
        command: &'a str,
    },
    Undone {
        undone: Revision,
        keys: u64,
        revision: Revision,
        kept_keys: raft_kv::history::KeptCounts,
    },
    Unscheduled {
        name: &'a str,
        ended: bool,
    },
    Version {
        client: &'a str,
        member: Option<&'a str>,
        cluster_version: Option<ClusterVersion>,
    },
    WatchCompacted {
        r#type: &'a str,
        revision: Revision,
    },
}

/// Converts a result to JSON, with its fields in alphabetical order.
pub fn value(result: impl Serialize) -> Value {
    serde_json::to_value(result).expect("results have texts as keys and paths")
}

/// An object with a single field.
pub fn field<T>(name: &str, value: T) -> BTreeMap<&str, T> {
    BTreeMap::from([(name, value)])
}

/// An object with a single field, which is a list.
pub fn list<T>(name: &str, items: impl Iterator<Item = T>) -> BTreeMap<&str, Vec<T>> {
    field(name, items.collect())
}

/// A field whose name depends on its value, for `#[serde(flatten)]`.
pub type BytesField = BTreeMap<String, String>;

/// Returns `bytes` in the field `name` if they are valid UTF-8, and in `name_base64` otherwise.
pub fn bytes(name: &str, bytes: &[u8]) -> BytesField {
    BTreeMap::from([match std::str::from_utf8(bytes) {
        Ok(text) => (name.to_owned(), text.to_owned()),
        Err(_) => (format!("{name}_base64"), to_base64(bytes)),
    }])
}

/// Maps an empty string to `null`.
pub fn unless_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}
