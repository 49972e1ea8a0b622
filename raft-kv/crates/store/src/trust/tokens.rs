//! Join tokens: the role they grant, how often they can be used, and when they expire.

use raft_kv_types::error::Rejection;
use raft_kv_types::time::{from_seconds, to_seconds_or_max};
use raft_kv_types::{Role, SealedSecret, TokenRecord};

use super::records::{token, token_key, tokens};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::{MAX_AUTH_NAME_BYTES, MAX_JOIN_TOKENS, MAX_NAME_BYTES, MAX_SECRET_BYTES};
use crate::tables::Table;

fn bad(why: &str) -> ApplyError {
    Rejection::InvalidJoinToken { why: why.into() }.into()
}

fn not_found(id: &str) -> ApplyError {
    Rejection::ObjectNotFound { what: format!("token {id:?}; `raft-kv token ls` lists all tokens") }
        .into()
}

pub(super) fn validate(id: &str, token: &TokenRecord) -> Result<(), Rejection> {
    let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_' || c == '.';
    if id.is_empty() || id.len() > MAX_NAME_BYTES || !id.chars().all(plain) {
        return Err(Rejection::invalid(
            "token ID",
            "it must consist of 1 to 128 letters, digits, hyphens, underscores and dots",
        ));
    }

    if token.label.chars().any(char::is_control) {
        return Err(Rejection::invalid("token label", "it contains control characters"));
    }
    if token.label.len() > MAX_NAME_BYTES {
        return Err(Rejection::invalid(
            "token label",
            format!("it is longer than {MAX_NAME_BYTES} bytes"),
        ));
    }
    if token.issued_for.user_name().len() > MAX_AUTH_NAME_BYTES {
        return Err(Rejection::invalid(
            "user",
            format!("it is longer than {MAX_AUTH_NAME_BYTES} bytes"),
        ));
    }
    if token.secret.0.len() > MAX_SECRET_BYTES {
        return Err(Rejection::invalid("token secret", "it is too long"));
    }
    Ok(())
}

pub(super) fn create(
    batch: &mut ApplyBatch,
    id: &str,
    record: &TokenRecord,
    now: i64,
) -> Result<(), ApplyError> {
    if token(batch.view(), id)?.is_some() {
        return Err(Rejection::invalid(
            "token ID",
            format!("a token with the ID {id:?} already exists"),
        )
        .into());
    }

    // Remove tokens that can no longer be used.
    for (old, record) in tokens(batch.view())? {
        if to_seconds_or_max(record.expires) <= now || record.uses == Some(0) {
            batch.overlay.remove(Table::Trust, token_key(&old));
        }
    }

    if tokens(batch.view())?.len() >= MAX_JOIN_TOKENS {
        let why =
            format!("there are already {MAX_JOIN_TOKENS}, which is the limit; revoke unused ones");
        return Err(Rejection::invalid("tokens", why).into());
    }
    batch.overlay.put(Table::Trust, token_key(id), record);
    Ok(())
}

pub(super) fn rotate(
    batch: &mut ApplyBatch,
    id: &str,
    secret: &SealedSecret,
    now: i64,
) -> Result<(), ApplyError> {
    let record = token(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    let record = TokenRecord { secret: secret.clone(), created: from_seconds(now), ..record };
    batch.overlay.put(Table::Trust, token_key(id), &record);
    Ok(())
}

pub(super) fn revoke(batch: &mut ApplyBatch, id: &str) -> Result<(), ApplyError> {
    token(batch.view(), id)?.ok_or_else(|| not_found(id))?;
    batch.overlay.remove(Table::Trust, token_key(id));
    Ok(())
}

/// Consumes one use of a token for a node with this `role`.
///
/// The use is not refunded if a later step fails. It may be unknown whether that step was executed,
/// and refunding a use twice would admit one node too many.
pub(super) fn take(
    batch: &mut ApplyBatch,
    id: &str,
    role: Role,
    now: i64,
) -> Result<(), ApplyError> {
    let Some(record) = token(batch.view(), id)? else {
        return Err(bad("it was revoked; request a new one"));
    };

    // The cluster token also enrolls administrators.
    if record.role != role && (id, role) != (raft_kv_types::CLUSTER_TOKEN_ID, Role::Client) {
        return Err(bad("it is for another role"));
    }
    if record.has_expired(from_seconds(now)) {
        return Err(bad("it has expired; request a new one"));
    }

    match record.uses {
        None => {}
        Some(0) => return Err(bad("it has no uses left; request a new one")),
        Some(remaining) => {
            let record = TokenRecord { uses: Some(remaining - 1), ..record };
            batch.overlay.put(Table::Trust, token_key(id), &record);
        }
    }
    Ok(())
}
