//! Validates requests against the limits on keys and values. These limits determine the result of a
//! log entry, so changing one changes the meaning of existing logs.

use crate::error::Rejection;
use crate::limits::{MAX_KEY_BYTES, MAX_VALUE_BYTES};
use crate::{Compare, CompareTarget, DeleteRequest, KeyRange, PutRequest, RangeRequest};

impl RangeRequest {
    /// Rejects a request that exceeds a limit. A member does the same before it serves the request.
    pub fn validate(&self) -> Result<(), Rejection> {
        key_range(&self.range)
    }
}

impl PutRequest {
    /// Rejects an invalid put. A member does the same before it proposes the request.
    pub fn validate(&self) -> Result<(), Rejection> {
        key(&self.key)?;
        if self.ignore_value && !self.value.is_empty() {
            return Err(Rejection::ValueProvided);
        }
        if self.ignore_lease && self.lease != 0 {
            return Err(Rejection::LeaseProvided);
        }
        value(&self.value)
    }
}

impl DeleteRequest {
    /// Rejects an invalid delete. A member does the same before it proposes the request.
    pub fn validate(&self) -> Result<(), Rejection> {
        key_range(&self.range)
    }
}

impl Compare {
    /// Rejects a comparison that exceeds a limit.
    pub fn validate(&self) -> Result<(), Rejection> {
        key_range(&self.range)?;
        match &self.target {
            CompareTarget::Value(given) => value(given),
            _ => Ok(()),
        }
    }
}

/// Rejects a range whose first key is empty, or whose bounds are too long.
pub fn key_range(range: &KeyRange) -> Result<(), Rejection> {
    if range.key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    // As in etcd, an end that is not greater than the key selects nothing and is not an error.
    range_len(range)
}

/// Rejects a range whose key or bounds are too long. A bound may be one byte longer than a key,
/// because the page after a key begins at that key with a zero byte appended.
pub fn range_len(range: &KeyRange) -> Result<(), Rejection> {
    if range.is_single() {
        return key_len(&range.key);
    }
    let len = range.key.len().max(range.end.len());
    at_most(len, MAX_KEY_BYTES + 1)
}

fn key(key: &[u8]) -> Result<(), Rejection> {
    if key.is_empty() {
        return Err(Rejection::EmptyKey);
    }
    key_len(key)
}

/// Rejects a key or a prefix that is too long.
pub fn key_len(key: &[u8]) -> Result<(), Rejection> {
    at_most(key.len(), MAX_KEY_BYTES)
}

fn at_most(len: usize, max: usize) -> Result<(), Rejection> {
    if len > max {
        return Err(Rejection::KeyTooLarge { len: len as u64, max: max as u64 });
    }
    Ok(())
}

/// Whether `name` contains only ASCII letters, digits, `-`, `_` and `.`, as a node's name must.
pub fn is_plain_name(name: &str) -> bool {
    name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

fn value(value: &[u8]) -> Result<(), Rejection> {
    if value.len() > MAX_VALUE_BYTES {
        return Err(Rejection::ValueTooLarge {
            len: value.len() as u64,
            max: MAX_VALUE_BYTES as u64,
        });
    }
    Ok(())
}
