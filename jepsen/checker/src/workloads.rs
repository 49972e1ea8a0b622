//! What the workloads and their checkers agree on: the keys, and the details of events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The key prefix of the workload `register`.
pub const REGISTER: &str = "r/";
/// The key prefix of the workload `set`.
pub const ELEMENT: &str = "s/";
/// The key prefix of the workload `ranges`.
pub const RANGES: &str = "g/";
/// The key prefix of the workload `lease`. The lease ID follows it.
pub const LEASED: &str = "e/";
/// The key prefix of the workload `lock`.
pub const FENCED_LOCK: &str = "k/";
/// The key prefix of the workload `unfenced-lock`.
pub const UNFENCED_LOCK: &str = "u/";
/// The key prefix of the workload `bank`.
pub const BANK: &str = "b/";
/// The prefix of the candidates' keys in the workload `managers`.
pub const ELECTION: &str = "m/";
/// Number of accounts.
pub const ACCOUNTS: u32 = 8;
/// The sum of all balances.
pub const TOTAL: i64 = 800;
/// The `key` of the final requests for hashes and members.
pub const END: &str = "end";

/// Whether a key is a register, which only writes, additions and compare-and-sets change.
pub fn is_register(key: &str) -> bool {
    [REGISTER, ELEMENT].iter().any(|prefix| key.starts_with(prefix))
}

/// The key that represents the lock of the workload with this prefix.
pub fn lock_key(prefix: &str) -> String {
    format!("{prefix}lock")
}

/// The register that this lock protects.
pub fn guarded_key(prefix: &str) -> String {
    format!("{prefix}guarded")
}

/// A key of the restored cluster: key, value, create revision, modification revision, version and
/// lease.
pub type RestoredKey = (String, String, i64, i64, i64, i64);

/// The state of a cluster other than its keys: roots, nodes, tokens, users and settings. Each entry
/// has a description, and a name such as `token ID` that is never reused.
pub type Records = BTreeMap<String, String>;

/// The content of a restored cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreDetail {
    /// Its keys at the start.
    pub keys: Vec<RestoredKey>,
    /// The leased keys that still existed long after the start.
    pub outliving: Vec<String>,
    /// Further details, if the cluster was restored from an archive.
    pub archive: Option<ArchiveDetail>,
}

/// A cluster that was restored from an archive, compared with the original.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ArchiveDetail {
    /// A revision of the original from before the restored time, and one from after it. The second
    /// is `None` for a restore to the end of the archive.
    pub between: (i64, Option<i64>),
    /// The records of the original at that time.
    pub then: Records,
    /// The original's records at the end of the archive.
    pub last: Records,
    /// The restored cluster's records, or `None` if the restore reported that it does not know the
    /// records of that time.
    pub restored: Option<Records>,
    /// The later revocations that the restore named.
    pub named: Vec<String>,
    /// Whether the restore was asked to undo these revocations.
    pub is_undone: bool,
    /// Whether one of the original's managers could write with a term that it had not acquired
    /// again, and whether it could write with a term that it had.
    pub writes: Option<(bool, bool)>,
    /// The names of the users whose login failed.
    pub locked_out: Vec<String>,
}

/// The result of a rollback or an undo.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RollbackDetail {
    /// The revision that was restored. For an undo, this is the revision before the undone one.
    pub to: i64,
    /// Number of changed keys.
    pub events: i64,
}

/// One step of a change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ChangeStep {
    /// Writes a value to a key.
    Put(String, String),
    /// Deletes the keys from the first up to, but not including, the second.
    Delete(String, String),
}

/// The field by which keys are sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SortKey {
    /// The key.
    #[default]
    Key,
    /// Number of writes since the key was created.
    Version,
    /// The revision that created the key.
    Create,
    /// The revision that last wrote the key.
    Mod,
    /// The value.
    Value,
}

/// A range request.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RangeQuery {
    /// The first key.
    pub from: String,
    /// The end of the range (exclusive); empty for a single key.
    pub to: String,
    /// Maximum number of keys; 0 for all.
    pub limit: i64,
    /// The revision to read; 0 for the current one.
    pub revision: i64,
    /// Only keys that were written at this revision or later.
    pub since: i64,
    /// The sort order.
    pub by: SortKey,
    /// Whether to sort in descending order.
    pub descend: bool,
    /// Whether to return keys without values.
    pub keys: bool,
    /// Whether to return only the number of keys.
    pub count: bool,
    /// Whether the member may answer from its own, possibly outdated, state.
    pub local: bool,
}

/// A key in a response.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FoundKey {
    /// The key.
    pub key: String,
    /// The value.
    pub value: String,
    /// The revision that created the key.
    pub create: i64,
    /// The revision that last wrote the key.
    pub modified: i64,
    /// Number of writes since the key was created.
    pub version: i64,
}

/// The result of a range request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RangeResult {
    /// The request succeeded.
    Found {
        /// The store's revision.
        at: i64,
        /// The keys in the requested order.
        rows: Vec<FoundKey>,
        /// Whether the limit omitted keys.
        more: bool,
        /// Number of keys in the range, regardless of the limit.
        count: i64,
    },
    /// The revision was compacted; the oldest one that can be read.
    Compacted(i64),
    /// The revision does not exist yet; the newest one.
    Future(i64),
}
