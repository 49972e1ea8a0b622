//! Tracks how much one request may still read, return and delete.
//!
//! All members must agree on whether a command is rejected, but only one of them reads its ranges.
//! The data that ranges return is therefore counted separately, and never causes the rejection of a
//! command that has changed keys.

use raft_kv_types::KeyRange;
use raft_kv_types::error::Rejection;
use raft_kv_types::footprint::Footprint;

use super::error::ApplyError;
use super::limited_view::read_limited;
use crate::limits::{
    CHANGE_OVERHEAD_BYTES, MAX_CLIENT_CHANGED_KEYS, MAX_DELETE_BYTES, MAX_RESPONSE_BYTES,
    MAX_TXN_READ_KEYS, VALUE_READ_BYTES,
};
use crate::tables::StateView;

/// Amount that a range in a transaction is charged for each key that the same transaction has
/// already deleted, in bytes. The range has to skip these keys one by one.
const SKIPPED_KEY_BYTES: usize = 32;

/// The remaining limits of one request, in bytes unless noted otherwise.
#[derive(Debug)]
pub struct RequestBudget {
    /// The remaining budget for the keys that ranges return, and its initial value.
    ranges: usize,
    max_ranges: usize,
    /// The remaining budget for previous versions of changed keys in the response.
    previous: usize,
    /// The remaining budget for deleted keys and for values that puts replace.
    deletes: usize,
    /// The number of keys that were deleted.
    deleted: u64,
    /// The total size of the deleted values, in units of [`VALUE_READ_BYTES`].
    deleted_parts: u64,
    /// The number of keys that may still be deleted. Every [`VALUE_READ_BYTES`] of a deleted or
    /// replaced value count as one more key.
    changes: u64,
    /// The number of keys that a transaction may still read; `None` once its ranges needed more.
    keys: Option<u64>,
}

impl RequestBudget {
    /// The limits of a new request.
    pub fn new() -> Self {
        Self {
            ranges: MAX_RESPONSE_BYTES,
            max_ranges: MAX_RESPONSE_BYTES,
            previous: MAX_RESPONSE_BYTES,
            deletes: MAX_DELETE_BYTES,
            deleted: 0,
            deleted_parts: 0,
            changes: u64::MAX,
            keys: Some(MAX_TXN_READ_KEYS),
        }
    }

    /// The limits of a read that may return `max_bytes`.
    pub fn for_read(max_bytes: usize) -> Self {
        Self { ranges: max_bytes, max_ranges: max_bytes, ..Self::new() }
    }

    /// The limits of a new command, whose caller may [be
    /// limited](crate::auth::Authorizer::is_limited).
    pub fn for_write(is_limited: bool) -> Self {
        Self { changes: if is_limited { MAX_CLIENT_CHANGED_KEYS } else { u64::MAX }, ..Self::new() }
    }

    /// The limits of a delete that runs [in steps](super::large_delete), and so may have any size.
    pub fn for_steps(is_limited: bool) -> Self {
        Self { deletes: usize::MAX, ..Self::for_write(is_limited) }
    }

    /// Returns how many more bytes ranges may return.
    pub fn ranges(&self) -> usize {
        self.ranges
    }

    /// Deducts a key that a range returns, with the lengths of the key and of its value.
    pub fn take(&mut self, key: usize, value: usize) -> Result<(), Rejection> {
        let size = Footprint::Read.of(key, value);
        self.ranges = self.ranges.checked_sub(size).ok_or_else(|| self.too_large())?;
        Ok(())
    }

    /// Deducts the previous version of a changed key that the response contains.
    pub fn take_previous(&mut self, key: usize, value: usize) -> Result<(), Rejection> {
        self.previous = self
            .previous
            .checked_sub(Footprint::Read.of(key, value))
            .ok_or_else(|| self.too_large())?;
        Ok(())
    }

    /// Deducts the cost of searching for keys to delete, which must skip the keys that this request
    /// has already deleted.
    pub fn take_search(&mut self, range: &KeyRange) -> Result<(), Rejection> {
        let skipped = usize::try_from(self.skipped(range)).unwrap_or(usize::MAX);
        self.take_deleted(skipped.saturating_mul(SKIPPED_KEY_BYTES))
    }

    /// Deducts a deleted key.
    pub fn take_delete(&mut self, key: usize, value: usize) -> Result<(), Rejection> {
        self.deleted += 1;
        self.deleted_parts += (value / VALUE_READ_BYTES) as u64;
        self.take_changes(1, value)?;
        self.take_deleted(Footprint::Change.of(key, value))
    }

    /// Deducts a value that a put replaces. Every member reads it for watchers.
    pub fn take_replaced(&mut self, value: usize) -> Result<(), Rejection> {
        let why = || format!("it replaces values of more than {MAX_DELETE_BYTES} bytes; split it");
        self.take_changes(0, value)?;
        let remaining = self.deletes.checked_sub(value);
        self.deletes = remaining.ok_or_else(|| Rejection::invalid("transaction", why()))?;
        Ok(())
    }

    fn take_changes(&mut self, keys: u64, value: usize) -> Result<(), Rejection> {
        let remaining = self.changes.checked_sub(keys + (value / VALUE_READ_BYTES) as u64);
        self.changes =
            remaining.ok_or_else(|| too_many_changes("request", "split it into smaller ranges"))?;
        Ok(())
    }

    fn take_deleted(&mut self, bytes: usize) -> Result<(), Rejection> {
        let why = || {
            format!(
                "it contains more than {MAX_DELETE_BYTES} bytes, counting at least \
                 {CHANGE_OVERHEAD_BYTES} extra bytes per key; delete it in parts, or outside a \
                 transaction and without previous values"
            )
        };
        self.deletes =
            self.deletes.checked_sub(bytes).ok_or_else(|| Rejection::invalid("range", why()))?;
        Ok(())
    }

    /// The number of deleted keys that a read of `range` may have to skip.
    fn skipped(&self, range: &KeyRange) -> u64 {
        if range.is_single() { 0 } else { self.deleted }
    }

    /// Evaluates the conditions of a transaction. They read only current versions, which are the
    /// same on every member, so all members reject the same transactions.
    pub fn conditions<R>(
        &mut self,
        view: &dyn StateView,
        evaluate: impl FnOnce(&dyn StateView) -> Result<R, ApplyError>,
    ) -> Result<R, ApplyError> {
        let mut keys = self.keys.unwrap_or(0);
        let result = read_limited(view, &mut keys, evaluate)?;
        self.keys = Some(keys);
        result.ok_or_else(|| too_many_keys("split it, or use conditions on fewer keys").into())
    }

    /// Takes out the number of keys that a transaction may still read for `range`. The caller must
    /// [give back](Self::give_back) the unused part, unless the range needed more.
    pub fn take_keys(&mut self, range: &KeyRange) -> Option<u64> {
        let skipped = self.skipped(range);
        self.keys.take()?.checked_sub(skipped)
    }

    /// See [`take_keys`](Self::take_keys).
    pub fn give_back(&mut self, keys: u64) {
        self.keys = Some(keys);
    }

    /// Whether the response of a transaction is incomplete or too large.
    pub fn is_exceeded(&self) -> bool {
        self.keys.is_none() || self.ranges + self.previous < MAX_RESPONSE_BYTES
    }

    /// The number of keys that the request has read and deleted, where every [`VALUE_READ_BYTES`]
    /// of a value count as another key. Rejects a transaction whose response would be incomplete or
    /// too large.
    pub fn visited(&self) -> Result<u64, Rejection> {
        match self.keys {
            None => Err(too_many_keys("read the ranges in a request of their own")),
            Some(_) if self.is_exceeded() => Err(self.too_large()),
            Some(keys) => Ok(MAX_TXN_READ_KEYS - keys + self.deleted + self.deleted_parts),
        }
    }

    /// The error for a response that is too large.
    pub fn too_large(&self) -> Rejection {
        Rejection::ResponseTooLarge { max: self.max_ranges as u64 }
    }
}

/// Returns the error for a command that exceeds [`MAX_CLIENT_CHANGED_KEYS`]. `advice` explains how
/// to split it.
pub fn too_many_changes(field: &'static str, advice: &str) -> Rejection {
    let why = format!(
        "it affects more than {MAX_CLIENT_CHANGED_KEYS} keys (every {VALUE_READ_BYTES} bytes of a \
         value count as another key), so it would block all other writes; {advice}, or ask an \
         administrator"
    );
    Rejection::invalid(field, why)
}

fn too_many_keys(advice: &str) -> Rejection {
    let why = format!(
        "a transaction that writes can read at most {MAX_TXN_READ_KEYS} keys (every \
         {VALUE_READ_BYTES} bytes of a value count as another key) and return at most \
         {MAX_RESPONSE_BYTES} bytes; {advice}"
    );
    Rejection::invalid("transaction", why)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A short transaction can delete many keys and then search them again very often.
    #[test]
    fn searching_deleted_keys_again_is_limited() {
        let mut budget = RequestBudget::new();
        let many = 1000;
        for _ in 0..many {
            budget.take_delete(1, 0).unwrap();
        }
        let all = KeyRange::all();
        let searches =
            (MAX_DELETE_BYTES - many * Footprint::Change.of(1, 0)) / (many * SKIPPED_KEY_BYTES);
        for _ in 0..searches {
            budget.take_search(&all).unwrap();
        }
        assert!(budget.take_search(&all).is_err());
        // A single key is found without a search.
        budget.take_search(&KeyRange::key("k")).unwrap();
    }
}
