//! The trust state of a cluster that is restored from a copy.
//!
//! Revoked nodes stay revoked. The members of the original cluster are revoked too, as are the
//! tokens with which they could return. If the root is kept, clients and workers keep their join
//! tokens and their certificates. Those certificates name the original cluster, so its ID is
//! remembered as a predecessor.

use std::collections::BTreeSet;

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::time::to_millis;
use raft_kv_types::{CertifiedNode, ClusterId, NodeId, TrustState};

use super::records::{node, put_trusted, token_key, tokens, trusted};
use super::{nodes, sealing};
use crate::apply::batch::ApplyBatch;
use crate::auth;
use crate::limits::MAX_PREDECESSORS;
use crate::members::genesis::RestoreOptions;
use crate::tables::format::load;
use crate::tables::{StateView, Table};

const PREDECESSORS: &[u8] = b"predecessors";

/// Returns the clusters that this cluster was restored from, newest last. The certificates of their
/// clients and workers are accepted if their root is trusted.
pub fn predecessors(view: &dyn StateView) -> Result<Vec<ClusterId>, StorageFailure> {
    Ok(load(view, Table::Trust, PREDECESSORS)?.unwrap_or_default())
}

/// Converts the trust state of the original cluster. `gone` contains its members and the nodes that
/// were removed after the copy was made.
pub fn restore(
    batch: &mut ApplyBatch,
    old: ClusterId,
    plan: &RestoreOptions,
    gone: &BTreeSet<NodeId>,
) -> Result<(), StorageFailure> {
    for (id, token) in tokens(batch.view())? {
        if token.role.is_member() || plan.fresh.is_some() {
            batch.overlay.remove(Table::Trust, token_key(&id));
        }
    }
    for (id, token) in &plan.tokens {
        batch.overlay.put(Table::Trust, token_key(id), token);
    }

    reject(batch, plan, gone)?;
    nodes::put(batch, &plan.node)?;

    let mut ancestors = predecessors(batch.view())?;
    let trust_state = trusted(batch.view())?;
    match &plan.fresh {
        Some((authority, _)) => {
            ancestors.clear();
            let roots = vec![authority.clone()];
            let replaced = Vec::new();
            put_trusted(
                batch,
                TrustState {
                    roots,
                    rotation: None,
                    rotation_requested: false,
                    replaced,
                    ..trust_state
                },
            );
        }
        None => {
            ancestors.push(old);
            let first = ancestors.len().saturating_sub(MAX_PREDECESSORS);
            ancestors.drain(..first);
            put_trusted(batch, trust_state);
        }
    }

    nodes::reject_later_keys_of_excluded(batch)?;
    batch.overlay.put(Table::Trust, Bytes::from_static(PREDECESSORS), &ancestors);
    sealing::restore(
        batch,
        plan.fresh.as_ref().map(|(_, key)| *key),
        &plan.object_keys,
        to_millis(plan.node.issued),
    )
}

/// Records a node's certificates from a later state, so that the certificates that were invalid by
/// then are rejected. The node's rights are not changed.
pub fn keep_renewal(batch: &mut ApplyBatch, later: &CertifiedNode) -> Result<(), StorageFailure> {
    let Some(old) = node(batch.view(), later.id)? else { return Ok(()) };
    let CertifiedNode { key, previous_key, replaced, serial, issued, valid_from, expires, .. } =
        later.clone();

    // The later certificate may come from a rotation that began after this state. Its chain also
    // leads to the earlier root.
    let issuer =
        if trusted(batch.view())?.accepts(later.issuer) { later.issuer } else { old.issuer };
    let new = CertifiedNode {
        issuer,
        key,
        previous_key,
        replaced,
        earlier: later.earlier.clone(),
        serial,
        issued,
        valid_from,
        expires,
        ..old
    };
    nodes::put(batch, &new)
}

/// Keeps the clients and workers of the copy and revokes all other nodes.
fn reject(
    batch: &mut ApplyBatch,
    plan: &RestoreOptions,
    gone: &BTreeSet<NodeId>,
) -> Result<(), StorageFailure> {
    let known = nodes(batch.view())?;
    let is_gone = |node: &CertifiedNode| node.role.is_member() || gone.contains(&node.id);
    for node in &known {
        if is_gone(node) {
            nodes::revoke(batch, node)?;
        } else if plan.fresh.is_some() {
            // The root of its certificate is no longer trusted.
            nodes::forget(batch, node)?;
        } else {
            // Anyone with a stolen root key can forge a certificate that looks newer than the
            // backup, so administrators must use their recorded key.
            let is_restored = !auth::administers(batch.view(), &node.issued_for)?;
            nodes::put(batch, &CertifiedNode { is_restored, ..node.clone() })?;
        }
    }

    for id in gone.iter().filter(|id| !known.iter().any(|node| node.id == **id)) {
        nodes::revoke_member(batch, *id, "")?;
    }
    Ok(())
}
