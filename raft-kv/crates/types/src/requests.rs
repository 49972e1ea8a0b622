//! Constructors for requests, and a builder for transactions. Any field that a constructor does not
//! set has its default value.

use bytes::Bytes;

use crate::{
    Compare, CompareOp, CompareTarget, DeleteRequest, KeyRange, LeaseId, PutRequest, RangeRequest,
    Revision, SortOrder, SortTarget, Txn, TxnOp, WatchRequest,
};

/// Adds the constructors that all requests for a range of keys have.
macro_rules! range_constructors {
    ($($request:ident: $verb:literal),*) => {$(
        impl $request {
            #[doc = concat!($verb, " the keys of `range`.")]
            pub fn new(range: KeyRange) -> Self {
                Self { range, ..Self::default() }
            }

            #[doc = concat!($verb, " one key.")]
            pub fn key(key: impl Into<Bytes>) -> Self {
                Self::new(KeyRange::key(key))
            }

            #[doc = concat!($verb, " the keys that start with `prefix`.")]
            pub fn prefix(prefix: impl Into<Bytes>) -> Self {
                Self::new(KeyRange::prefix(prefix))
            }
        }
    )*};
}
range_constructors!(RangeRequest: "Reads", DeleteRequest: "Deletes", WatchRequest: "Watches");

macro_rules! with_prev_kv {
    ($($request:ident),*) => {$(
        impl $request {
            /// Returns the previous version of each changed key.
            #[must_use]
            pub fn with_prev_kv(self) -> Self {
                Self { prev_kv: true, ..self }
            }
        }
    )*};
}
with_prev_kv!(PutRequest, DeleteRequest, WatchRequest);

impl PutRequest {
    /// Writes `value` to `key`.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into(), ..Self::default() }
    }

    /// Attaches the key to a lease, so that the key is deleted when the lease expires or is
    /// revoked.
    #[must_use]
    pub fn with_lease(self, lease: LeaseId) -> Self {
        Self { lease, ..self }
    }
}

impl RangeRequest {
    /// Returns at most `limit` keys.
    #[must_use]
    pub fn limit(self, limit: i64) -> Self {
        Self { limit, ..self }
    }

    /// Reads the keys as they were at `revision`.
    #[must_use]
    pub fn at_revision(self, revision: Revision) -> Self {
        Self { revision, ..self }
    }

    /// Sorts the keys.
    #[must_use]
    pub fn sort(self, sort_target: SortTarget, sort_order: SortOrder) -> Self {
        Self { sort_order, sort_target, ..self }
    }

    /// Returns the keys without their values.
    #[must_use]
    pub fn keys_only(self) -> Self {
        Self { keys_only: true, ..self }
    }

    /// Returns only the number of keys.
    #[must_use]
    pub fn count_only(self) -> Self {
        Self { count_only: true, ..self }
    }

    /// Reads the responding member's local state, which may be stale, without contacting other
    /// members.
    #[must_use]
    pub fn serializable(self) -> Self {
        Self { serializable: true, ..self }
    }
}

impl WatchRequest {
    /// Starts with the changes of `revision`. Without this, it starts with the next revision.
    #[must_use]
    pub fn from_revision(self, start_revision: Revision) -> Self {
        Self { start_revision, ..self }
    }
}

/// ```
/// # use raft_kv_types as raft_kv;
/// use raft_kv::{Compare, Txn, TxnOp};
///
/// // Creates the key, or reads it if it exists.
/// let txn = Txn::new()
///     .when([Compare::version("leader").equals(0)])
///     .then([TxnOp::put("leader", "manager-1")])
///     .otherwise([TxnOp::get("leader")]);
/// # assert_eq!(txn.compares.len() + txn.success.len() + txn.failure.len(), 3);
/// ```
impl Txn {
    /// A transaction without conditions and operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds conditions.
    #[must_use]
    pub fn when(mut self, compares: impl IntoIterator<Item = Compare>) -> Self {
        self.compares.extend(compares);
        self
    }

    /// Adds operations that are executed if all conditions hold.
    #[must_use]
    pub fn then(mut self, ops: impl IntoIterator<Item = TxnOp>) -> Self {
        self.success.extend(ops);
        self
    }

    /// Adds operations that are executed if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self, ops: impl IntoIterator<Item = TxnOp>) -> Self {
        self.failure.extend(ops);
        self
    }
}

impl TxnOp {
    /// Writes `value` to `key`.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self::Put(PutRequest::new(key, value))
    }

    /// Reads one key.
    pub fn get(key: impl Into<Bytes>) -> Self {
        Self::Range(RangeRequest::key(key))
    }

    /// Deletes one key.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        Self::Delete(DeleteRequest::key(key))
    }
}

/// The field of a key that a condition tests. Call one of its methods to complete the condition.
#[derive(Debug)]
pub struct CompareField<T> {
    key: Bytes,
    target: fn(T) -> CompareTarget,
}

impl<T> CompareField<T> {
    fn with(self, op: CompareOp, value: impl Into<T>) -> Compare {
        Compare { range: KeyRange::key(self.key), op, target: (self.target)(value.into()) }
    }

    /// Requires that the field has this value.
    pub fn equals(self, value: impl Into<T>) -> Compare {
        self.with(CompareOp::Equal, value)
    }

    /// Requires that the field differs from this value.
    pub fn differs_from(self, value: impl Into<T>) -> Compare {
        self.with(CompareOp::NotEqual, value)
    }

    /// Requires that the field is greater than this value.
    pub fn is_greater_than(self, value: impl Into<T>) -> Compare {
        self.with(CompareOp::Greater, value)
    }

    /// Requires that the field is less than this value.
    pub fn is_less_than(self, value: impl Into<T>) -> Compare {
        self.with(CompareOp::Less, value)
    }
}

impl Compare {
    /// The number of writes since the key was created; 0 if it does not exist.
    pub fn version(key: impl Into<Bytes>) -> CompareField<i64> {
        CompareField { key: key.into(), target: CompareTarget::Version }
    }

    /// The revision at which the key was created; 0 if it does not exist.
    pub fn create_revision(key: impl Into<Bytes>) -> CompareField<Revision> {
        CompareField { key: key.into(), target: CompareTarget::Create }
    }

    /// The revision of the key's last change; 0 if it does not exist.
    pub fn mod_revision(key: impl Into<Bytes>) -> CompareField<Revision> {
        CompareField { key: key.into(), target: CompareTarget::Mod }
    }

    /// The value. Every condition on the value of a missing key is false.
    pub fn value(key: impl Into<Bytes>) -> CompareField<Bytes> {
        CompareField { key: key.into(), target: CompareTarget::Value }
    }

    /// The lease that the key is attached to; 0 for none.
    pub fn lease(key: impl Into<Bytes>) -> CompareField<LeaseId> {
        CompareField { key: key.into(), target: CompareTarget::Lease }
    }
}
