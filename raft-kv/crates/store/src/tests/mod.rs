//! Tests of the state machine: a simple reference model, the special cases of etcd, and mutations.

mod alarms;
mod cluster_versions;
mod costs;
mod epoch;
mod etcd_semantics;
mod feeds;
mod key_history;
mod limits;
mod model;
mod mutations;
mod nodes;
mod points;
mod points_rules;
mod quota;
mod random;
mod ranges;
mod restore;
mod rotation;
mod sealing;
mod tenants;
mod tokens;
mod trust;
mod users;

use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{from_seconds, from_seconds_or_max as until, to_seconds, to_seconds_or_max};
use raft_kv_types::*;

use super::*;
use crate::bench::*;
use crate::members::{cluster_version, upgrade};
use crate::tables::format;

/// A value that is large enough to be stored separately.
pub fn long(digit: char) -> String {
    format!("{digit}{:0>1$}", 1, format::MAX_INLINE_BYTES)
}
