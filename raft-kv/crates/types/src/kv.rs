//! Keys, values and the requests that read and write them, with the semantics of etcd v3.

use std::time::Duration;

use bytes::Bytes;
use easy_ext::ext;

use crate::footprint::Footprint;
use crate::{LeaseId, Revision, wire_enum, wire_report, wire_struct};

/// A key and its value at one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeyValue {
    /// The key.
    pub key: Bytes,
    /// The revision at which the key was created. If the key is deleted and recreated, this is the
    /// revision of the most recent creation.
    pub create_revision: Revision,
    /// The revision of the last change.
    pub mod_revision: Revision,
    /// The number of writes since the key was created; 1 for a new key.
    pub version: i64,
    /// The value.
    pub value: Bytes,
    /// The lease that the key is attached to, or 0.
    pub lease: LeaseId,
}
wire_struct!(KeyValue { key, create_revision, mod_revision, version, value, lease });

#[ext(KeyValueExt)]
#[doc(hidden)]
pub impl KeyValue {
    /// Returns the memory that this key and its value take in a response or an event, in bytes.
    fn footprint(&self) -> usize {
        Footprint::Read.of(self.key.len(), self.value.len())
    }
}

/// A [`KeyValue`] whose key and value are borrowed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyValueRef<'a> {
    /// See [`KeyValue`].
    pub key: &'a [u8],
    /// See [`KeyValue`].
    pub create_revision: Revision,
    /// See [`KeyValue`].
    pub mod_revision: Revision,
    /// See [`KeyValue`].
    pub version: i64,
    /// See [`KeyValue`].
    pub value: &'a [u8],
    /// See [`KeyValue`].
    pub lease: LeaseId,
}

impl<'a> From<&'a KeyValue> for KeyValueRef<'a> {
    fn from(kv: &'a KeyValue) -> Self {
        let KeyValue { key, create_revision, mod_revision, version, value, lease } = kv;
        let create_revision = *create_revision;
        let mod_revision = *mod_revision;
        Self { key, create_revision, mod_revision, version: *version, value, lease: *lease }
    }
}

/// Collects the keys in the response to a range request, in the form that the caller needs.
pub trait KeyCollector: Default + Send + 'static {
    /// Adds the next key.
    fn add(&mut self, kv: KeyValueRef<'_>);

    /// Adds the next key. A collector that stores owned values can override this to avoid a copy.
    fn add_owned(&mut self, kv: KeyValue) {
        self.add(KeyValueRef::from(&kv));
    }

    /// Returns the first key that was added.
    fn first_key(&self) -> Option<&[u8]>;

    /// Returns the number of keys that were added, and the last key.
    fn last_key(&self) -> Option<(usize, &[u8])>;
}

impl KeyCollector for Vec<KeyValue> {
    fn add(&mut self, kv: KeyValueRef<'_>) {
        let KeyValueRef { key, create_revision, mod_revision, version, value, lease } = kv;
        let key = Bytes::copy_from_slice(key);
        let value = Bytes::copy_from_slice(value);
        self.push(KeyValue { key, create_revision, mod_revision, version, value, lease });
    }

    fn add_owned(&mut self, kv: KeyValue) {
        self.push(kv);
    }

    fn first_key(&self) -> Option<&[u8]> {
        Some(&self.first()?.key)
    }

    fn last_key(&self) -> Option<(usize, &[u8])> {
        Some((self.len(), &self.last()?.key[..]))
    }
}

/// A range of keys as in etcd. An empty `end` selects only `key`; an `end` of `"\0"` selects all
/// keys from `key` on; otherwise the range is `[key, end)`. If both are `"\0"`, it selects all
/// keys.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct KeyRange {
    /// The first key.
    pub key: Bytes,
    /// The end of the range; see [`KeyRange`].
    pub end: Bytes,
}
wire_struct!(KeyRange { key, end });

impl KeyRange {
    /// Selects a single key.
    pub fn key(key: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: Bytes::new() }
    }

    /// Selects the keys from `key` up to but not including `end`.
    pub fn span(key: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        Self { key: key.into(), end: end.into() }
    }

    /// Selects all keys.
    pub fn all() -> Self {
        Self::span(&b"\0"[..], &b"\0"[..])
    }

    /// Selects the keys that start with `prefix`; all keys if it is empty.
    pub fn prefix(prefix: impl Into<Bytes>) -> Self {
        let key: Bytes = prefix.into();
        if key.is_empty() {
            return Self::all();
        }

        // As in etcd's `clientv3.GetPrefixRangeEnd`, increment the last byte that is below 0xff. If
        // there is no such byte, the range has no end.
        let mut end = key.to_vec();
        while let Some(last) = end.pop() {
            if last < 0xff {
                end.push(last + 1);
                return Self { key, end: end.into() };
            }
        }

        Self { key, end: Bytes::from_static(b"\0") }
    }

    /// Whether the range selects a single key.
    pub fn is_single(&self) -> bool {
        self.end.is_empty()
    }

    /// The first key after the range, or `None` if the range has no end.
    pub fn upper(&self) -> Option<Bytes> {
        if self.is_single() {
            let mut end = self.key.to_vec();
            end.push(0);
            Some(end.into())
        } else if self.end.as_ref() == b"\0" {
            None
        } else {
            Some(self.end.clone())
        }
    }

    /// Whether the range contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        if self.is_single() {
            return key == self.key.as_ref();
        }
        key >= self.key.as_ref() && (self.end.as_ref() == b"\0" || key < self.end.as_ref())
    }

    /// Whether all keys of the range begin with `prefix`.
    pub fn is_below(&self, prefix: &Bytes) -> bool {
        let ends_within = |end| self.upper().is_some_and(|upper| upper <= end);
        self.key.starts_with(prefix)
            && (self.is_single() || Self::prefix(prefix.clone()).upper().is_none_or(ends_within))
    }
}

#[ext(KeyRangeExt)]
#[doc(hidden)]
pub impl KeyRange {
    /// Returns a deep copy, which can be stored without keeping the original message's buffer
    /// alive.
    fn with_own_memory(&self) -> Self {
        Self { key: Bytes::copy_from_slice(&self.key), end: Bytes::copy_from_slice(&self.end) }
    }
}

/// The kind of change that was made to a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted.
    Delete,
}
wire_enum!(EventKind { 0 => Put, 1 => Delete });

/// One change to one key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The kind of change.
    pub kind: EventKind,
    /// The key after a put. For a delete, only `key` and `mod_revision` (the revision of the
    /// delete) are set.
    pub kv: KeyValue,
    /// The key before the change, if it existed and its old version is still available.
    pub prev: Option<KeyValue>,
}
wire_struct!(Event { kind, kv, prev });

/// All events of one revision, in the order of the request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RevisionEvents {
    /// The revision.
    pub revision: Revision,
    /// The events: at least one, and at most one for each key.
    pub events: Vec<Event>,
}
wire_struct!(RevisionEvents { revision, events });

/// The field by which a range is sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// The create revision.
    Create,
    /// The mod revision.
    Mod,
    /// The value.
    Value,
}
wire_enum!(SortTarget { 0 => Key, 1 => Version, 2 => Create, 3 => Mod, 4 => Value });

/// The order in which a range is sorted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SortOrder {
    /// Ascending order, whatever the sort target is.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}
wire_enum!(SortOrder { 0 => None, 1 => Ascend, 2 => Descend });

/// Reads a range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeRequest {
    /// The keys to read.
    pub range: KeyRange,
    /// The maximum number of keys to return; 0 or less for no limit.
    pub limit: i64,
    /// The revision to read at; 0 or less for the current one.
    pub revision: Revision,
    /// The sort order.
    pub sort_order: SortOrder,
    /// The field to sort by.
    pub sort_target: SortTarget,
    /// Read the local state of this member, which may be stale.
    pub serializable: bool,
    /// Return the keys without their values.
    pub keys_only: bool,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Return only keys with at least this mod revision; 0 for no bound.
    pub min_mod_revision: Revision,
    /// Return only keys with at most this mod revision; 0 for no bound.
    pub max_mod_revision: Revision,
    /// Return only keys with at least this create revision; 0 for no bound.
    pub min_create_revision: Revision,
    /// Return only keys with at most this create revision; 0 for no bound.
    pub max_create_revision: Revision,
}
wire_struct!(RangeRequest {
    range,
    limit,
    revision,
    sort_order,
    sort_target,
    serializable,
    keys_only,
    count_only,
    min_mod_revision,
    max_mod_revision,
    min_create_revision,
    max_create_revision,
});

#[ext(RangeRequestExt)]
#[doc(hidden)]
pub impl RangeRequest {
    /// Whether the request filters keys by their revisions.
    fn has_filters(&self) -> bool {
        let bounds = [
            self.min_mod_revision,
            self.max_mod_revision,
            self.min_create_revision,
            self.max_create_revision,
        ];
        bounds.into_iter().any(|bound| bound != 0)
    }

    /// Whether the response is sorted in the order in which keys are stored.
    fn in_key_order(&self) -> bool {
        self.sort_target == SortTarget::Key && self.sort_order != SortOrder::Descend
    }

    /// Whether the response contains all keys of the range, in the order in which they are stored.
    /// Only such a range can be read in parts.
    fn comes_in_order(&self) -> bool {
        self.in_key_order() && !self.has_filters()
    }
}

/// The response to a [`RangeRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RangeResponse<K = Vec<KeyValue>> {
    /// The keys, sorted, filtered and limited as requested.
    pub kvs: K,
    /// Whether the limit left out some keys.
    pub more: bool,
    /// The number of keys in the range, regardless of limit and filters.
    pub count: i64,
}
wire_struct!(RangeResponse { kvs, more, count });

/// Writes one key.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutRequest {
    /// The key; not empty.
    pub key: Bytes,
    /// The value; must be empty with `ignore_value`.
    pub value: Bytes,
    /// The lease to attach the key to, or 0 for none.
    pub lease: LeaseId,
    /// Return the previous version of the key.
    pub prev_kv: bool,
    /// Keep the current value. The key must exist.
    pub ignore_value: bool,
    /// Keep the current lease. The key must exist.
    pub ignore_lease: bool,
}
wire_struct!(PutRequest { key, value, lease, prev_kv, ignore_value, ignore_lease });

/// The response to a [`PutRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PutResponse {
    /// The previous version of the key, if requested and the key existed.
    pub prev: Option<KeyValue>,
}
wire_struct!(PutResponse { prev });

/// Deletes a range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteRequest {
    /// The keys to delete.
    pub range: KeyRange,
    /// Return the previous versions of the keys.
    pub prev_kv: bool,
}
wire_struct!(DeleteRequest { range, prev_kv });

/// The response to a [`DeleteRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeleteResponse {
    /// The number of deleted keys.
    pub deleted: i64,
    /// The previous versions of the keys, if requested.
    pub prevs: Vec<KeyValue>,
}
wire_struct!(DeleteResponse { deleted, prevs });

/// How the stored value must relate to the given one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum CompareOp {
    /// They are equal.
    #[default]
    Equal,
    /// The stored value is greater.
    Greater,
    /// The stored value is less.
    Less,
    /// They differ.
    NotEqual,
}
wire_enum!(CompareOp { 0 => Equal, 1 => Greater, 2 => Less, 3 => NotEqual });

/// The field to compare, and the value to compare it with.
///
/// For a missing key all fields are 0, but a comparison of its value is always false.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CompareTarget {
    /// The version.
    Version(i64),
    /// The create revision.
    Create(Revision),
    /// The mod revision.
    Mod(Revision),
    /// The value.
    Value(Bytes),
    /// The lease.
    Lease(LeaseId),
}
wire_enum!(CompareTarget {
    0 => Version(v),
    1 => Create(v),
    2 => Mod(v),
    3 => Value(v),
    4 => Lease(v),
});

/// One condition of a transaction. Every key of the range must satisfy it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Compare {
    /// The keys to compare.
    pub range: KeyRange,
    /// The relation.
    pub op: CompareOp,
    /// The field and the value to compare it with.
    pub target: CompareTarget,
}
wire_struct!(Compare { range, op, target });

/// One operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnOp {
    /// Reads keys, including the changes of earlier operations in the same transaction.
    Range(RangeRequest),
    /// Writes a key.
    Put(PutRequest),
    /// Deletes keys.
    Delete(DeleteRequest),
    /// Runs a nested transaction.
    Txn(Txn),
}
wire_enum!(TxnOp {
    1 => Range(request),
    2 => Put(request),
    3 => Delete(request),
    4 => Txn(request),
});

/// Evaluates conditions, then executes one of two lists of operations. This is atomic and creates
/// at most one revision.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Txn {
    /// The conditions, which must all hold for `success` to be executed. The conditions of nested
    /// transactions are also evaluated against the state before the outer transaction.
    pub compares: Vec<Compare>,
    /// Executed if all conditions hold.
    pub success: Vec<TxnOp>,
    /// Executed otherwise.
    pub failure: Vec<TxnOp>,
}
wire_struct!(Txn { compares, success, failure });

impl Txn {
    /// Whether neither list contains an operation that can change the store.
    pub fn is_read_only(&self) -> bool {
        self.success.iter().chain(&self.failure).all(|op| matches!(op, TxnOp::Range(_)))
    }

    /// Whether any branch contains a put or a delete, including the branches of nested transactions.
    pub fn has_writes(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            TxnOp::Range(_) => false,
            TxnOp::Put(_) | TxnOp::Delete(_) => true,
            TxnOp::Txn(nested) => nested.has_writes(),
        })
    }
}

/// The response to one operation of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TxnOpResponse {
    /// The response to a range.
    Range(RangeResponse),
    /// The response to a put.
    Put(PutResponse),
    /// The response to a delete.
    Delete(DeleteResponse),
    /// The response to a nested transaction.
    Txn(TxnResponse),
}
wire_enum!(TxnOpResponse {
    1 => Range(response),
    2 => Put(response),
    3 => Delete(response),
    4 => Txn(response),
});

/// The response to a [`Txn`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TxnResponse {
    /// Whether all conditions held.
    pub succeeded: bool,
    /// One response for each executed operation.
    pub responses: Vec<TxnOpResponse>,
}
wire_struct!(TxnResponse { succeeded, responses });

/// The state of a lease.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LeaseStatus {
    /// The lease.
    pub id: LeaseId,
    /// The remaining time in whole seconds; `None` if the lease does not exist.
    pub remaining: Option<Duration>,
    /// The granted time to live.
    pub granted: Duration,
    /// The keys attached to the lease, if requested.
    pub keys: Vec<Bytes>,
}
wire_report!(LeaseStatus { id, remaining as seconds_or_none, granted as whole_seconds, keys });

/// Watches a range of keys.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatchRequest {
    /// The keys to watch.
    pub range: KeyRange,
    /// The first revision to return events of; 0 for the next one. A negative revision is rejected.
    pub start_revision: Revision,
    /// Do not return puts.
    pub no_put: bool,
    /// Do not return deletes.
    pub no_delete: bool,
    /// Return the previous version of each key.
    pub prev_kv: bool,
    /// Send the current revision periodically while there are no events.
    pub progress_notify: bool,
}
wire_struct!(WatchRequest { range, start_revision, no_put, no_delete, prev_kv, progress_notify });

impl WatchRequest {
    /// Whether a change of this kind to `key` is in the range, and passes the filters.
    pub fn matches(&self, kind: EventKind, key: &[u8]) -> bool {
        let is_filtered = match kind {
            EventKind::Put => self.no_put,
            EventKind::Delete => self.no_delete,
        };
        !is_filtered && self.range.contains(key)
    }
}

/// A message to a watcher.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchBatch {
    /// The events that match the request. Revisions are complete and in ascending order.
    Changes(Vec<RevisionEvents>),
    /// All events up to and including this revision have been sent. The watch can be resumed at the
    /// next one.
    Progress(Revision),
    /// The requested history has been compacted, so the watch is cancelled. Contains the oldest
    /// revision that can still be watched.
    Compacted(Revision),
    /// Some events of one revision, in order. Used for a rollback or a delete that is too large to
    /// be held in memory.
    ///
    /// The rest of the revision follows in further parts, before any other message. The revision is
    /// completed either by a [`Changes`](Self::Changes) message that begins with the same revision,
    /// or, if no event is left for this watcher, by a [`Progress`](Self::Progress) message.
    Part(RevisionEvents),
}
wire_enum!(WatchBatch {
    1 => Changes(changes), 2 => Progress(revision), 3 => Compacted(revision), 4 => Part(change),
});
