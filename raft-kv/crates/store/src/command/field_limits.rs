//! Checks of individual fields that several kinds of requests have in common.

use raft_kv_types::error::Rejection;
pub use raft_kv_types::validate::key_len;
use raft_kv_types::{MemberRecord, NodeId};

use crate::limits::{MAX_ADDR_BYTES, MAX_NAME_BYTES};

pub fn text(field: &str, text: &str, max: usize) -> Result<(), Rejection> {
    if text.is_empty() {
        return Err(Rejection::invalid(field, "it is empty; use at least one character"));
    }
    if text.len() > max {
        return Err(Rejection::invalid(
            field,
            format!("it has {} bytes, the limit is {max}", text.len()),
        ));
    }
    if text.chars().any(char::is_control) {
        return Err(Rejection::invalid(field, "it contains control characters; remove them"));
    }
    Ok(())
}

/// Rejects an invalid record of a member.
pub fn member(record: &MemberRecord) -> Result<(), Rejection> {
    if record.id == NodeId(0) {
        return Err(Rejection::invalid("member ID", "it must not be 0"));
    }
    if !record.is_announced() {
        text("member name", &record.name, MAX_NAME_BYTES)?;
    }
    text("member address", &record.addr, MAX_ADDR_BYTES)?;
    match record.client_url.as_str() {
        "" => Ok(()),
        url => text("member client URL", url, MAX_ADDR_BYTES + "https://".len()),
    }
}
