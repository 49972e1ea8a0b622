//! The records of the certificate authority: trusted roots, nodes, revocations and join tokens.
//! Each has its own key in the `Trust` table.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::{CertifiedNode, NodeId, Revocation, TokenRecord, TrustState};

use crate::apply::batch::ApplyBatch;
use crate::tables::format::{damaged, decode, load};
use crate::tables::{StateView, Table};

const TRUSTED: &[u8] = b"trusted";
const TOKENS: &[u8] = b"token/";
const NODES: &[u8] = b"node/";
pub(super) const REVOKED: &[u8] = b"revoked/";
/// The prefix of the index of certificates and revocations by expiry, which is used to remove
/// expired ones.
pub(super) const ENDS: &[u8] = b"ends/";

/// The first key after all keys that start with `prefix`, which must end with a slash.
pub(super) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    *end.last_mut().expect("no prefix is empty") += 1;
    end
}

/// The key of the trusted roots.
pub fn trusted_key() -> Bytes {
    Bytes::from_static(TRUSTED)
}

/// The key of a join token.
pub fn token_key(id: &str) -> Bytes {
    [TOKENS, id.as_bytes()].concat().into()
}

/// The key of a node.
pub fn node_key(id: NodeId) -> Bytes {
    [NODES, &id.0.to_be_bytes()].concat().into()
}

pub(super) fn revoked_key(id: NodeId) -> Bytes {
    [REVOKED, &id.0.to_be_bytes()].concat().into()
}

/// The key in the expiry index for a record of node `id` that expires at `at`.
pub fn ends_key(at: i64, id: NodeId) -> Bytes {
    [ENDS, &at.max(0).to_be_bytes(), &id.0.to_be_bytes()].concat().into()
}

/// Returns the trusted roots.
pub fn trusted(view: &dyn StateView) -> Result<TrustState, StorageFailure> {
    let trusted: Option<TrustState> = load(view, Table::Trust, TRUSTED)?;
    match trusted {
        Some(trusted) if !trusted.roots.is_empty() => Ok(trusted),
        _ => Err(damaged(Table::Trust, "the root is missing")),
    }
}

/// Returns the join token with this ID.
pub fn token(view: &dyn StateView, id: &str) -> Result<Option<TokenRecord>, StorageFailure> {
    load(view, Table::Trust, &token_key(id))
}

/// Returns all join tokens, ordered by ID.
pub fn tokens(view: &dyn StateView) -> Result<Vec<(String, TokenRecord)>, StorageFailure> {
    view.scan(Table::Trust, TOKENS, Some(&prefix_end(TOKENS)))
        .map(|pair| {
            let (key, value) = pair?;
            let id = String::from_utf8(key[TOKENS.len()..].to_vec())
                .map_err(|_| damaged(Table::Trust, "the ID of a token is not valid UTF-8"))?;
            Ok((id, decode(Table::Trust, value)?))
        })
        .collect()
}

/// Returns the record of a node.
pub fn node(view: &dyn StateView, id: NodeId) -> Result<Option<CertifiedNode>, StorageFailure> {
    load(view, Table::Trust, &node_key(id))
}

/// Returns all nodes that have a certificate, ordered by ID.
pub fn nodes(view: &dyn StateView) -> Result<Vec<CertifiedNode>, StorageFailure> {
    view.scan(Table::Trust, NODES, Some(&prefix_end(NODES)))
        .map(|pair| decode(Table::Trust, pair?.1))
        .collect()
}

/// Returns the revocation of a node, if it was revoked.
pub fn revocation(view: &dyn StateView, id: NodeId) -> Result<Option<Revocation>, StorageFailure> {
    load(view, Table::Trust, &revoked_key(id))
}

/// Returns all revocations, ordered by ID.
pub(super) fn revocations(
    view: &dyn StateView,
) -> Result<Vec<(NodeId, Revocation)>, StorageFailure> {
    view.scan(Table::Trust, REVOKED, Some(&prefix_end(REVOKED)))
        .map(|pair| {
            let (key, value) = pair?;
            let id = key[REVOKED.len()..]
                .try_into()
                .map_err(|_| damaged(Table::Trust, "a node ID is cut short"))?;
            Ok((NodeId(u64::from_be_bytes(id)), decode(Table::Trust, value)?))
        })
        .collect()
}

/// Returns whether the cluster has had other members whose certificates may still be valid. This is
/// the case after a member was removed, after a recovery, and after a restore.
pub fn had_other_members(view: &dyn StateView) -> Result<bool, StorageFailure> {
    Ok(revocations(view)?.iter().any(|(_, revoked)| revoked.role.is_member()))
}

pub(super) fn put_trusted(batch: &mut ApplyBatch, mut trusted: TrustState) {
    trusted.trust_revision += 1;
    assert!(!trusted.roots.is_empty(), "there is always a trusted root");
    batch.overlay.put(Table::Trust, trusted_key(), &trusted);
}
