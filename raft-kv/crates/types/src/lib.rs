//! The types that several crates share. Except for the contents of the public modules, everything
//! is exported from the crate's root.
//!
//! | Module | Holds |
//! |---|---|
//! | `kv`, `requests`, `tree`, [`validate`] | keys and the requests for them, with builders and limits |
//! | [`footprint`] | the memory that a key and its value take |
//! | `history`, `points`, `job` | authors, differences, undo, rollback points, and the progress of jobs |
//! | `state_class` | the classes of state, and what each operation does with them |
//! | `auth`, `trust`, `sealing` | users, the certificate authority, and data keys |
//! | `member`, `member_kind`, `leadership`, `log`, `transfer` | members, and Raft's entries and configurations |
//! | `quota`, `retention`, `alert`, `backup_status` | limits on space, alerts, and the record of backups |
//! | [`error`] | errors, grouped by what the caller should do next |
//! | [`codec`], [`time`] | the binary format of frames, entries and records, and times as numbers |
//! | [`histogram`], [`log_limit`], [`rate_limiter`] | counters and limits for frequent events |
//! | [`backoff`] | the growing pauses between retries |
//! | [`limits`], [`mutation`], [`crash`] | shared limits, and the hooks for tests |
//!
//! # Invariants
//! - Decoding never panics, and needs memory and depth only in proportion to its input.
//! - `Debug` prints no secret, and an error contains no member's address.
//! - The hooks for tests do nothing without the feature `test-hooks`.
//!
//! # What it must not know
//! Any other crate of raft-kv, files and sockets. A change here rebuilds everything, so a type that
//! only one crate needs belongs to that crate.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

pub mod advice;
mod alert;
mod auth;
pub mod backoff;
mod backup_status;
pub mod codec;
pub mod crash;
pub mod error;
pub mod ext;
pub mod footprint;
pub mod histogram;
mod history;
mod job;
mod kv;
mod leadership;
pub mod limits;
mod log;
pub mod log_limit;
mod member;
mod member_kind;
pub mod mutation;
mod points;
mod purge;
mod quota;
pub mod rate_limiter;
mod requests;
mod retention;
mod sealing;
mod secrets;
mod setters;
mod state_class;
pub mod time;
mod transfer;
mod tree;
mod trust;
pub mod validate;

pub use alert::*;
pub use auth::*;
pub use backup_status::*;
pub use history::*;
pub use job::*;
pub use kv::*;
pub use leadership::*;
pub use log::*;
pub use member::*;
pub use member_kind::*;
pub use points::*;
pub use purge::*;
pub use quota::*;
pub use requests::CompareField;
pub use retention::*;
pub use sealing::*;
pub use secrets::*;
pub use state_class::*;
pub use transfer::*;
pub use tree::*;
pub use trust::*;

/// A revision of the store. An empty store has revision 1, and each request that changes any keys
/// increments it by one.
pub type Revision = i64;
/// The ID of a lease.
pub type LeaseId = i64;
/// A Raft term.
pub type Term = u64;
/// A Raft log index.
pub type Index = u64;
/// The cluster version, which identifies the features that every member's binary supports.
pub type ClusterVersion = u32;

/// Escapes the control characters in `text`, so that text from another node cannot forge a log
/// line.
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() {
            line.extend(character.escape_default())
        } else {
            line.push(character)
        }
    }
    line
}

macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:016x}", self.0)
            }
        }
        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
        impl FromStr for $name {
            type Err = std::num::ParseIntError;
            fn from_str(text: &str) -> Result<Self, Self::Err> {
                u64::from_str_radix(text, 16).map(Self)
            }
        }
        impl $crate::codec::Wire for $name {
            fn encode(&self, out: &mut impl $crate::codec::Sink) {
                self.0.encode(out);
            }
            fn decode(input: &mut $crate::codec::Reader) -> Result<Self, $crate::codec::Malformed> {
                u64::decode(input).map(Self)
            }
        }
    };
}

hex_id! {
    /// The ID of a node, which is also a member's Raft ID. It is random, never 0 and never reused.
    /// Displayed as 16 hexadecimal digits.
    NodeId
}

impl NodeId {
    /// Shorter prefixes could easily be confused with names such as `b` or `db`, and select the
    /// wrong node.
    const MIN_PREFIX_DIGITS: usize = 6;

    /// Returns the nodes that an operator may mean by `given`. If `given` is a node's full ID, only
    /// that node is returned. Otherwise, a node matches if `given` is its name, or at least the
    /// first six digits of its ID. `describe` returns a node's ID and name.
    pub fn select<'a, T>(
        given: &str,
        nodes: &'a [T],
        describe: impl Fn(&T) -> (Self, &str),
    ) -> Vec<&'a T> {
        let lower = given.to_ascii_lowercase();
        if let Some(node) = nodes.iter().find(|node| describe(node).0.to_string() == lower) {
            return vec![node];
        }

        let is_prefix =
            |id: Self| lower.len() >= Self::MIN_PREFIX_DIGITS && id.to_string().starts_with(&lower);
        let matches = |(id, name): (Self, &str)| name == given || is_prefix(id);
        nodes.iter().filter(|node| !given.is_empty() && matches(describe(node))).collect()
    }
}

hex_id! {
    /// The ID of a cluster. It is chosen at random when the cluster is created, and is never 0. It
    /// is displayed as 16 hexadecimal digits.
    ClusterId
}

/// Identifies one attempt of one request. It is unique across processes and restarts; a retry gets
/// a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct RequestId {
    /// The member whose client waits for the response.
    pub member: NodeId,
    /// A random number that the member chooses at each start.
    pub boot: u64,
    /// Increases with each request since that start.
    pub seq: u64,
}
crate::wire_struct!(RequestId { member, boot, seq });

/// An identifier that the client chooses for a request. A retry with the same identifier returns
/// the first response instead of executing the request again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IdempotencyKey {
    /// A random number that identifies the client.
    pub client: u64,
    /// Starts at 1 and increases with each new request. A client sends one such request at a time.
    pub seq: u64,
}
crate::wire_struct!(IdempotencyKey { client, seq });

/// Describes the state that a response was created from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Header {
    /// The cluster that sent the response.
    pub cluster: ClusterId,
    /// The member that sent the response.
    pub member: NodeId,
    /// The current revision of the store when the response was created.
    pub revision: Revision,
    /// The Raft term when the response was created.
    pub term: Term,
}
crate::wire_struct!(Header { cluster, member, revision, term });

/// Escapes bytes for display: printable ASCII is unchanged, other bytes become `\xNN`.
pub fn readable(bytes: &Bytes) -> String {
    bytes.escape_ascii().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_selects_no_node_by_its_id() {
        let nodes = [(NodeId(0xbe8f_0000_0000_0001), "a"), (NodeId(0xc172_8abd_0000_0002), "b")];
        let check = |given, expect: &[&str]| {
            let matching = NodeId::select(given, &nodes, |(id, name)| (*id, name));
            assert_eq!(
                Vec::from_iter(matching.into_iter().map(|(_, name)| *name)),
                expect,
                "{given}"
            );
        };
        check("b", &["b"]);
        check("c", &[]);
        check("c1728", &[]);
        check("C1728A", &["b"]);
        check("be8f000000000001", &["a"]);
    }

    #[test]
    fn an_empty_argument_does_not_select_the_nodes_without_a_name() {
        assert!(NodeId::select("", &[NodeId(1)], |id| (*id, "")).is_empty());
    }
}
