//! The rotation of the root certificate: stable → introduce → reissue → settle.
//!
//! | entry | phase after it | effect |
//! |---|---|---|
//! | [`rotate`] | introduce | the new root is trusted; the old one still issues certificates |
//! | [`reissue`] | reissue | the new root issues certificates, and every node gets one |
//! | [`settle`] | stable | only the new root is trusted |
//!
//! From the first to the last log entry of a rotation, both the old and the new root are trusted,
//! and the last entry leaves only the new root. There is always at least one trusted root. A
//! rotation never settles until listeners have verified certificates from the new root for a quorum
//! of the voters.
//!
//! A replaced root vouches for nothing new, but the certificates that it has issued remain valid
//! until they expire. Only a rotation after a key compromise excludes nodes.

use std::collections::BTreeSet;

use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::time::{from_seconds, to_seconds};
use raft_kv_types::{
    CLUSTER_TOKEN_ID, CaRotation, CertificateAuthority, ConfState, NodeId, RootDigest,
    RotationPhase, SealedSecret, SnapshotMeta, TokenRecord, TrustState,
};

use super::nodes;
use super::records::{node, put_trusted, token_key, tokens, trusted};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::{MAX_CERTIFICATE_BYTES, MAX_INTERMEDIATES, MAX_MISSED_ROTATIONS};
use crate::tables::format::{load_meta, meta};
use crate::tables::{StateView, Table};

/// Maximum number of roots that are trusted at the same time: the active root, and the roots that
/// were introduced to replace it.
const MAX_TRUSTED_ROOTS: usize = 4;
/// Maximum number of remembered keys of revoked roots.
const MAX_REVOKED_KEYS: usize = 64;
/// How long a certificate of a replaced root can still be valid, in seconds. Cross-signed
/// certificates are never issued for longer.
const MAX_REMAINING_VALIDITY: i64 = 366 * 24 * 3600;

/// The number of rotations after a key compromise that an excluded worker can miss and still
/// recognize its cluster.
const MAX_MISSED_COMPROMISES: usize = 3;

/// The leader's next step in a rotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RotationAction {
    /// Nothing, because no rotation is in progress.
    Stable,
    /// The new root is introduced, so it may issue certificates.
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
    let has_large_certificate = certificates.any(|cert| cert.len() > MAX_CERTIFICATE_BYTES);

    if authority.via.len() > MAX_INTERMEDIATES || has_large_certificate {
        let why = "it has too many certificates, or they are too large";
        return Err(Rejection::invalid("root", why));
    }
    Ok(())
}

/// Begins a rotation by adding `authority` to the trusted roots. It supersedes any rotation in
/// progress.
pub(super) fn rotate(
    batch: &mut ApplyBatch,
    id: u64,
    authority: &CertificateAuthority,
    deadline: i64,
    stolen: bool,
    now: i64,
) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;

    let is_same = |root: &CertificateAuthority| {
        root.digest == authority.digest || root.signer == authority.signer
    };
    if trusted.roots.iter().any(is_same) {
        return Err(reject(
            "this root or its key is already trusted; use a different root, or abort the rotation",
        ));
    }

    trusted.revoked_keys.retain(|(_, until)| *until > now);
    if trusted.revoked_keys.iter().any(|(key, _)| *key == authority.signer) {
        return Err(reject("the key of this root was revoked recently; use a different root"));
    }

    // An attacker must not prevent the rotation after a purge by using up the limits.
    let is_after_purge = std::mem::take(&mut trusted.rotation_requested);
    let is_full =
        trusted.roots.len() >= MAX_TRUSTED_ROOTS || trusted.revoked_keys.len() >= MAX_REVOKED_KEYS;
    let may_exceed = is_after_purge && trusted.roots.len() < 2 * MAX_TRUSTED_ROOTS;
    if is_full && !may_exceed {
        return Err(reject(
            "too many rotations are in progress; wait until one settles, or abort it",
        ));
    }

    // The number is derived from the trust revision that the proposer read. If the trust state has
    // changed since, the new root may be cross-signed by a root that is no longer active. Nodes
    // that trust only the active root would then reject its certificates.
    if id <= trusted.trust_revision {
        return Err(reject(
            "another rotation was started in the meantime; check its status and try again",
        ));
    }
    if authority.cross.is_none() {
        return Err(reject("the active root has not cross-signed the new one"));
    }

    // This rotation also replaces the root of the rotation in progress, whose key may be the stolen
    // key.
    let replaces_stolen = trusted.rotation.as_ref().is_some_and(|rotation| rotation.stolen);
    trusted.roots.push(authority.clone());
    trusted.rotation = Some(CaRotation {
        id,
        phase: RotationPhase::Introduce,
        target: authority.digest,
        started: from_seconds(now),
        deadline: from_seconds(deadline),
        stolen: stolen || is_after_purge || replaces_stolen,
        aborting: false,
    });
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

/// Lets the new root issue certificates. Members that do not trust it yet accept these certificates
/// through the cross-signed certificate.
pub(super) fn reissue(batch: &mut ApplyBatch, id: u64) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let rotation = rotation_with_id(&mut trusted, id)?;
    if rotation.phase == RotationPhase::Introduce {
        rotation.phase = RotationPhase::Reissue;
        put_trusted(batch, trusted);
    }
    Ok(())
}

/// Moves the deadline of the rotation `id` forward to `now`. The rotation still needs a quorum of
/// members with new certificates.
pub(super) fn stop_waiting(batch: &mut ApplyBatch, id: u64, now: i64) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let rotation = rotation_in_progress(&mut trusted)?;
    if rotation.id != id {
        return Err(reject("it has been aborted or replaced by another rotation"));
    }

    rotation.deadline = rotation.deadline.min(from_seconds(now));
    put_trusted(batch, trusted);
    Ok(())
}

/// Reverses the rotation, so that the previously active root becomes its target. Nodes that already
/// have a certificate from the new root must migrate back.
pub(super) fn abort(batch: &mut ApplyBatch, deadline: i64, now: i64) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let old_root = trusted.active_root().digest;
    let rotation = rotation_in_progress(&mut trusted)?;
    if rotation.aborting {
        return Err(reject("it is being aborted already"));
    }
    if rotation.stolen {
        return Err(reject(
            "it replaces a stolen root, which an abort would keep; start or remove the pending \
             members, or start another rotation",
        ));
    }

    *rotation = CaRotation {
        // A new number prevents a leader that does not know of the abort from settling the old
        // rotation.
        id: rotation.id + 1,
        phase: RotationPhase::Reissue,
        target: old_root,
        started: from_seconds(now),
        deadline: from_seconds(deadline),
        stolen: false,
        aborting: true,
    };
    put_trusted(batch, trusted);
    Ok(())
}

/// Completes a rotation, after which only its target is trusted. `new_secrets` are the new secrets
/// of the join tokens.
pub(super) fn settle(
    batch: &mut ApplyBatch,
    id: u64,
    new_secrets: &[(String, SealedSecret)],
    now: i64,
) -> Result<(), ApplyError> {
    let mut trusted = trusted(batch.view())?;
    let CaRotation { target, aborting, stolen, .. } = *rotation_with_id(&mut trusted, id)?;

    // Check again, because the leader decided on an older state and a node may have joined since.
    let action = next_action(batch.view(), &trusted, &batch.state.applied.conf, now)?;
    if !matches!(action, RotationAction::Settle { .. }) {
        return Err(reject("some nodes are still pending"));
    }

    let (kept, replaced): (Vec<_>, Vec<_>) =
        std::mem::take(&mut trusted.roots).into_iter().partition(|root| root.digest == target);
    trusted.roots = kept;
    trusted.rotation = None;

    trusted.revoked_keys.retain(|(_, until)| *until > now);
    if aborting {
        // An introduced root is cross-signed by the root that remains. Its key must not lead to
        // that root any more.
        let until = now + MAX_REMAINING_VALIDITY;
        trusted.revoked_keys.extend(replaced.iter().map(|root| (root.signer, until)));
    }

    if stolen {
        // Nothing that the stolen key has signed may lead to a trusted root or admit a node.
        trusted.replaced.clear();
        super::nodes::revoke_all_earlier(batch)?;
        let cross_certificates = trusted.roots.iter_mut().filter_map(|root| root.cross.take());
        trusted.stolen_cross.splice(..0, cross_certificates);
        trusted.stolen_cross.truncate(MAX_MISSED_COMPROMISES);
    } else {
        keep_replaced_roots(batch.view(), &mut trusted, replaced)?;
    }
    put_trusted(batch, trusted);
    super::nodes::reject_later_keys_of_excluded(batch)?;

    if !aborting {
        replace_tokens(batch, new_secrets, stolen, now)?;
    }
    Ok(())
}

/// Gives the join tokens new secrets, because the old secrets pin a root that is no longer trusted.
/// A token without a new secret is removed.
fn replace_tokens(
    batch: &mut ApplyBatch,
    new_secrets: &[(String, SealedSecret)],
    stolen: bool,
    now: i64,
) -> Result<(), StorageFailure> {
    for (token, record) in tokens(batch.view())? {
        // A cluster token pins no root, and the members' machines have copies of it, so it is
        // normally kept. However, an attacker who has stolen a root's key has probably found the
        // token in the same place.
        if token == CLUSTER_TOKEN_ID && !stolen {
            continue;
        }

        match new_secrets.iter().find(|(id, _)| *id == token) {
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

/// Adds the roots that were just `replaced` to the list of roots from which nodes may still hold
/// certificates, and forgets earlier roots that no node uses any more.
fn keep_replaced_roots(
    view: &dyn StateView,
    trusted: &mut TrustState,
    replaced: Vec<CertificateAuthority>,
) -> Result<(), StorageFailure> {
    let mut used = BTreeSet::new();
    for node in nodes(view)? {
        used.insert(node.issuer);
        // A node may not have received its newest certificate, in which case it still uses the
        // previously verified certificate.
        used.extend(node.verified);
        used.extend(node.earlier.iter().map(|certificate| certificate.issuer));
    }
    let earlier = std::mem::take(&mut trusted.replaced)
        .into_iter()
        .filter(|root| used.contains(&root.digest));

    // The newest first, each once, and without its private key.
    let mut root_digests: BTreeSet<RootDigest> =
        trusted.roots.iter().map(|root| root.digest).collect();
    for CertificateAuthority { digest, signer, root, .. } in
        replaced.into_iter().rev().chain(earlier)
    {
        if root_digests.insert(digest) {
            trusted.replaced.push(CertificateAuthority {
                digest,
                signer,
                root,
                ..CertificateAuthority::default()
            });
        }
    }
    trusted.replaced.truncate(MAX_MISSED_ROTATIONS);
    Ok(())
}

/// Returns what the leader should do next about a rotation. `now` is the leader's time.
pub fn rotation_action(view: &dyn StateView, now: i64) -> Result<RotationAction, StorageFailure> {
    let trusted = trusted(view)?;
    let applied: SnapshotMeta = load_meta(view, meta::APPLIED)?;
    next_action(view, &trusted, &applied.conf, now)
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
    let has_quorum = conf.is_quorum(is_ready);

    // An ordinary rotation waits for all nodes until its deadline, but a stolen root must be
    // dropped immediately.
    let is_overdue = now >= to_seconds(rotation.deadline);
    if has_quorum && (pending.is_empty() || rotation.stolen || is_overdue) {
        return Ok(RotationAction::Settle { id: rotation.id, pending });
    }
    Ok(RotationAction::Wait { pending, blocked: is_overdue && !has_quorum })
}
