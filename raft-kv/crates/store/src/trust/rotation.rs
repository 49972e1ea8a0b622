//! The rotation of the root certificate: stable → introduce → reissue → settle.
//!
//! From the first to the last log entry of a rotation, both the old and the new root are trusted.
//! The last entry leaves only the new one. There is always at least one trusted root. A rotation
//! never settles before listeners have verified certificates of the new root for a quorum of the
//! voters.
//!
//! A replaced root vouches for nothing new, but the certificates that nodes have from it remain
//! valid until they expire. Only a rotation because of a stolen key excludes nodes.

use std::collections::BTreeSet;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{from_seconds, to_seconds};
use raft_kv_types::{
    CLUSTER_TOKEN_ID, CaRotation, CertificateAuthority, ConfState, NodeId, RootDigest,
    RotationPhase, SealedSecret, SnapshotMeta, TokenRecord, TrustState, witness_in,
};

use super::nodes;
use super::records::{node, put_trusted, token_key, tokens, trusted};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::{
    MAX_CERTIFICATE_BYTES, MAX_INTERMEDIATES, MAX_MISSED_ROTATIONS, MAX_REVOKED_KEYS,
    MAX_TRUSTED_ROOTS,
};
use crate::members::kinds::kinds;
use crate::tables::format::{load_meta, meta};
use crate::tables::{StateView, Table};

/// How long a certificate of a replaced root can still be valid, in seconds. Cross-signed
/// certificates are never issued for longer.
const MAX_REMAINING_VALIDITY: i64 = 366 * 24 * 3600;

/// After how many rotations because of a key compromise an excluded worker still recognizes its
/// cluster.
const MAX_MISSED_COMPROMISES: usize = 3;

/// What the leader should do next about a rotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RotationAction {
    /// Nothing, because no rotation is in progress.
    Stable,
    /// A quorum trusts both roots, so certificates of the new root may be issued.
    Reissue {
        /// The number of the rotation.
        id: u64,
        /// The nodes that must migrate.
        pending: Vec<NodeId>,
    },
    /// Wait for nodes that must still migrate.
    Wait {
        /// The nodes that must still migrate.
        pending: Vec<NodeId>,
        /// Whether the rotation is blocked: the deadline has passed, but no quorum has migrated.
        blocked: bool,
    },
    /// Settle the rotation. Pending nodes are excluded if the key of the old root was stolen.
    Settle {
        /// The number of the rotation.
        id: u64,
        /// The nodes that have not migrated.
        pending: Vec<NodeId>,
    },
}

impl RotationAction {
    /// The nodes that have no verified certificate of the new root.
    pub fn into_pending(self) -> Vec<NodeId> {
        match self {
            Self::Stable => Vec::new(),
            Self::Reissue { pending, .. }
            | Self::Wait { pending, .. }
            | Self::Settle { pending, .. } => pending,
        }
    }
}

fn reject(why: impl Into<String>) -> ApplyError {
    Rejection::invalid("rotation", why).into()
}

pub(super) fn validate(authority: &CertificateAuthority) -> Result<(), Rejection> {
    let mut certificates =
        authority.via.iter().chain([&authority.root]).chain(authority.cross.as_ref());
    if authority.via.len() > MAX_INTERMEDIATES
        || certificates.any(|cert| cert.len() > MAX_CERTIFICATE_BYTES)
    {
        return Err(Rejection::invalid(
            "root",
            "it has too many certificates, or they are too large",
        ));
    }
    Ok(())
}

pub(super) fn rotate(
    batch: &mut ApplyBatch,
    id: u64,
    authority: &CertificateAuthority,
    deadline: i64,
    stolen: bool,
    now: i64,
) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    if trusted
        .roots
        .iter()
        .any(|root| root.digest == authority.digest || root.signer == authority.signer)
    {
        return Err(reject(
            "this root or its key is already trusted; use another one, or abort the rotation",
        ));
    }
    trusted.revoked_keys.retain(|(_, until)| *until > now);
    if trusted.revoked_keys.iter().any(|(key, _)| *key == authority.signer) {
        return Err(reject("the key of this root was revoked recently; use another one"));
    }
    // An attacker must not prevent the rotation after a purge by using up the limits.
    let is_after_purge = std::mem::take(&mut trusted.rotation_requested);
    let is_full =
        trusted.roots.len() >= MAX_TRUSTED_ROOTS || trusted.revoked_keys.len() >= MAX_REVOKED_KEYS;
    if is_full && !(is_after_purge && trusted.roots.len() < 2 * MAX_TRUSTED_ROOTS) {
        return Err(reject(
            "too many rotations are in progress; wait until one settles, or abort it",
        ));
    }
    // The number is derived from the trust revision that the leader read. If the trust state has
    // changed since, the new root may be cross-signed by a root that is no longer active. Nodes
    // that trust only the active root would then reject its certificates.
    let overtaken = id <= trusted.trust_revision;
    if overtaken || authority.cross.is_none() {
        return Err(reject(
            "another rotation was started in the meantime; check its status and try again",
        ));
    }
    trusted.roots.push(authority.clone());
    // This rotation also replaces the root of the one in progress, whose key may be the stolen one.
    let stolen = stolen
        || is_after_purge
        || trusted.rotation.as_ref().is_some_and(|rotation| rotation.stolen);
    let phase = RotationPhase::Introduce;
    let target = authority.digest;
    let started = from_seconds(now);
    let deadline = from_seconds(deadline);
    trusted.rotation =
        Some(CaRotation { id, phase, target, started, deadline, stolen, aborting: false });
    put_trusted(batch, trusted);
    Ok(())
}

fn rotation_in_progress(trusted: &mut TrustState) -> Result<&mut CaRotation, ApplyError> {
    trusted.rotation.as_mut().ok_or_else(|| reject("no rotation is in progress"))
}

fn rotation_with_id(trusted: &mut TrustState, id: u64) -> Result<&mut CaRotation, ApplyError> {
    let rotation = rotation_in_progress(trusted)?;
    if rotation.id == id {
        Ok(rotation)
    } else {
        Err(reject("another rotation was started in the meantime"))
    }
}

pub(super) fn reissue(batch: &mut ApplyBatch, id: u64) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let rotation = rotation_with_id(&mut trusted, id)?;
    if rotation.phase == RotationPhase::Introduce {
        rotation.phase = RotationPhase::Reissue;
        put_trusted(batch, trusted);
    }
    Ok(())
}

pub(super) fn abort(batch: &mut ApplyBatch, deadline: i64, now: i64) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let back = trusted.active_root().digest;
    let rotation = rotation_in_progress(&mut trusted)?;
    if rotation.aborting {
        return Err(reject("it is being aborted already"));
    }
    // A new number prevents a leader that does not know of the abort from settling the old
    // rotation.
    let id = rotation.id + 1;
    let phase = RotationPhase::Reissue;
    let started = from_seconds(now);
    let deadline = from_seconds(deadline);
    *rotation =
        CaRotation { id, phase, target: back, started, deadline, stolen: false, aborting: true };
    put_trusted(batch, trusted);
    Ok(())
}

pub(super) fn settle(
    batch: &mut ApplyBatch,
    id: u64,
    new: &[(String, SealedSecret)],
    now: i64,
) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let (target, aborting, stolen) = {
        let rotation = rotation_with_id(&mut trusted, id)?;
        (rotation.target, rotation.aborting, rotation.stolen)
    };
    match next_action(batch.view(), &trusted, &batch.state.applied.conf, now)? {
        RotationAction::Settle { .. } => {}
        _ => return Err(reject("some nodes are still pending")),
    }
    let (kept, replaced): (Vec<_>, Vec<_>) =
        std::mem::take(&mut trusted.roots).into_iter().partition(|root| root.digest == target);
    trusted.roots = kept;
    trusted.rotation = None;
    trusted.revoked_keys.retain(|(_, until)| *until > now);
    // An introduced root is cross-signed by the root that remains. Its key must not lead to that
    // root any more.
    let crossed = replaced
        .iter()
        .filter(|_| aborting)
        .map(|root| (root.signer, now + MAX_REMAINING_VALIDITY));
    trusted.revoked_keys.extend(crossed);
    if stolen {
        // Nothing that the stolen key has signed may lead to a trusted root or admit a node.
        trusted.replaced.clear();
        trusted
            .stolen_cross
            .splice(..0, trusted.roots.iter_mut().filter_map(|root| root.cross.take()));
        trusted.stolen_cross.truncate(MAX_MISSED_COMPROMISES);
    } else {
        keep_replaced_roots(batch.view(), &mut trusted, replaced)?;
    }
    put_trusted(batch, trusted);
    super::nodes::reject_later_keys_of_excluded(batch)?;
    if aborting {
        return Ok(());
    }
    // The old join tokens pin a root that is no longer trusted.
    for (token, record) in tokens(batch.view())? {
        // A cluster token pins no root, and the members' machines have copies of it. But the
        // attacker of a root's key has probably found it in the same place.
        if token == CLUSTER_TOKEN_ID && !stolen {
            continue;
        }
        match new.iter().find(|(id, _)| *id == token) {
            Some((_, secret)) => {
                let record =
                    TokenRecord { secret: secret.clone(), created: from_seconds(now), ..record };
                batch.overlay.put(Table::Trust, token_key(&token), &record);
            }
            None => batch.overlay.remove(Table::Trust, token_key(&token)),
        }
    }
    Ok(())
}

/// Adds the roots that were just `replaced` to those that nodes may still have certificates of.
/// Forgets earlier ones that no node uses any more.
fn keep_replaced_roots(
    view: &dyn StateView,
    trusted: &mut TrustState,
    replaced: Vec<CertificateAuthority>,
) -> Result<(), StorageFailure> {
    // A node may not have received its newest certificate. It then uses the one verified before.
    let used: BTreeSet<RootDigest> = nodes(view)?
        .into_iter()
        .flat_map(|node| [node.issuer, node.verified.unwrap_or_default()])
        .collect();
    let mut known: BTreeSet<RootDigest> = trusted.roots.iter().map(|root| root.digest).collect();
    let earlier = std::mem::take(&mut trusted.replaced)
        .into_iter()
        .filter(|root| used.contains(&root.digest));
    let all = replaced.into_iter().rev().chain(earlier).filter(|root| known.insert(root.digest));
    let public = |CertificateAuthority { digest, signer, root, .. }| CertificateAuthority {
        digest,
        signer,
        root,
        ..CertificateAuthority::default()
    };
    trusted.replaced = all.take(MAX_MISSED_ROTATIONS).map(public).collect();
    Ok(())
}

/// Returns what the leader should do next about a rotation. `now` is the leader's time.
pub fn rotation_action(view: &dyn StateView, now: i64) -> Result<RotationAction, StorageFailure> {
    next_action(view, &trusted(view)?, &load_meta::<SnapshotMeta>(view, meta::APPLIED)?.conf, now)
}

fn next_action(
    view: &dyn StateView,
    trusted: &TrustState,
    conf: &ConfState,
    now: i64,
) -> Result<RotationAction, StorageFailure> {
    let Some(rotation) = &trusted.rotation else { return Ok(RotationAction::Stable) };
    let behind = nodes::pending_nodes(view, rotation.target, rotation.aborting, now)?;
    let pending: Vec<NodeId> = behind.iter().map(|record| record.id).collect();
    if rotation.phase == RotationPhase::Introduce {
        return Ok(RotationAction::Reissue { id: rotation.id, pending });
    }

    let is_ready = |id| !pending.contains(&id) && node(view, id).is_ok_and(|node| node.is_some());
    // The witness votes only for a log as new as its own, which may be that of an excluded member
    // alone. So the members that remain must be able to elect a leader without it.
    let witness = witness_in(&kinds(view)?).filter(|_| rotation.stolen);
    let keeps_newest_log =
        conf.voters.iter().copied().all(|id| is_ready(id) || Some(id) == witness)
            || conf.is_quorum(|id| is_ready(id) && Some(id) != witness);
    let quorum = conf.is_quorum(is_ready) && keeps_newest_log;
    let due = now >= to_seconds(rotation.deadline);
    if quorum && (pending.is_empty() || rotation.stolen || due) {
        return Ok(RotationAction::Settle { id: rotation.id, pending });
    }
    Ok(RotationAction::Wait { pending, blocked: due && !quorum })
}
