//! The data keys that seal the cluster's secrets, and their rotation: next → active → settled.
//!
//! A key seals secrets only after a quorum has stored it on disk, and it is kept as long as a
//! secret is sealed with it. So a quorum can decrypt every secret at any time. Nothing is decrypted
//! here; the header of a secret names its key.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{
    ConfState, DataKeyId, NodeId, PendingDataKey, ResealedSecret, SealedSecret, SealingState,
    SecretLocation, SnapshotMeta, TrustChange,
};

use super::records::{token, token_key, tokens, trusted, trusted_key};
use crate::apply::batch::ApplyBatch;
use crate::apply::error::ApplyError;
use crate::limits::{DATA_KEY_LOST_TIMEOUT, MAX_RESEALED_SECRETS_PER_CHANGE};
use crate::tables::format::{load, load_meta, meta};
use crate::tables::{StateView, Table};
use crate::{auth, members};

/// Maximum size of a sealed secret, in bytes. The signing key of a root is the largest.
const MAX_SEALED_BYTES: usize = 8 * 1024;
/// How long a new data key waits for members that have not stored it and are not needed for a
/// quorum, in seconds.
const DATA_KEY_STORE_TIMEOUT: u64 = 5;
/// The key of the record with the numbers of the data keys.
pub const SEALING: &[u8] = b"sealing";

/// The maximum gap between the numbers of consecutive keys, which prevents a member from using up
/// all numbers.
const MAX_SKIPPED_KEYS: DataKeyId = 1 << 16;

/// The leader's next step in a rotation of data keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataKeyAction {
    /// Nothing.
    Settled,
    /// Wait for members that must still store the next key.
    Wait {
        /// The members that have not stored it.
        pending: Vec<NodeId>,
    },
    /// Activate the next key.
    Activate(DataKeyId),
    /// Seal these secrets with the active key.
    Reseal(Vec<(SecretLocation, SealedSecret)>),
    /// Give up the previous key, which is no longer needed.
    Settle(DataKeyId),
    /// Create a key with this number or a higher one. A rotation was requested, or the next key is
    /// lost.
    Create(DataKeyId),
}

/// Returns the data keys in use and the state of autolock.
pub fn sealing(view: &dyn StateView) -> Result<SealingState, StorageFailure> {
    Ok(load(view, Table::Trust, SEALING)?.unwrap_or_default())
}

fn put(batch: &mut ApplyBatch, sealing: &SealingState) {
    batch.overlay.put(Table::Trust, Bytes::from_static(SEALING), sealing);
}

fn reject(why: &str) -> ApplyError {
    Rejection::invalid("data key", why).into()
}

/// Rejects a new secret that is sealed with a key which is no longer in use, or which an attacker
/// may know.
pub fn check_key(batch: &ApplyBatch, secret: &SealedSecret) -> Result<(), ApplyError> {
    let stolen = sealing(batch.view())?.stolen;
    if secret.key().is_some_and(|key| key <= stolen) {
        return Err(reject("it was stolen, and is being replaced; try again in a few seconds"));
    }
    check_key_in_use(batch, secret)
}

/// Marks all data keys as stolen, including a key that is not active yet, and requests a new key.
pub(super) fn mark_stolen(batch: &mut ApplyBatch, now: Option<i64>) -> Result<(), StorageFailure> {
    let sealing = sealing(batch.view())?;
    let newest = sealing.newest + 1;
    let retired_object_keys = sealing.object_keys.len() as u64;
    put(
        batch,
        &SealingState {
            next: None,
            newest,
            stolen: newest,
            rotation_requested: true,
            retired_object_keys,
            stolen_object_keys: retired_object_keys,
            purged: now,
            ..sealing
        },
    );
    Ok(())
}

/// Rejects a secret that is sealed with a key which is no longer in use.
pub(super) fn check_key_in_use(
    batch: &ApplyBatch,
    secret: &SealedSecret,
) -> Result<(), ApplyError> {
    match secret.key() {
        Some(key) if !sealing(batch.view())?.takes(key) => {
            Err(reject("it was rotated in the meantime; try again"))
        }
        _ => Ok(()),
    }
}

/// Returns the secrets that a change adds to the state and that must be sealed with a key that is
/// in use.
pub(super) fn secrets_of(change: &TrustChange) -> Vec<&SealedSecret> {
    match change {
        TrustChange::Rotate { authority, .. } => authority.key.iter().collect(),
        TrustChange::Settle { tokens, .. } => tokens.iter().map(|(_, secret)| secret).collect(),
        TrustChange::TokenCreate { token, .. } => vec![&token.secret],
        TrustChange::TokenRotate { secret, .. } => vec![secret],
        TrustChange::Reseal { items } => items.iter().map(|item| &item.new).collect(),
        TrustChange::ObjectKey { key, .. } => vec![key],
        TrustChange::Unlock { key, .. } => key.iter().collect(),
        TrustChange::Reissue { .. }
        | TrustChange::StopWaiting { .. }
        | TrustChange::Abort { .. }
        | TrustChange::Issue { .. }
        | TrustChange::VerifiedCertificates { .. }
        | TrustChange::Confirmed { .. }
        | TrustChange::RevokeEarlier { .. }
        | TrustChange::Failed { .. }
        | TrustChange::TokenRevoke { .. }
        | TrustChange::NodeRemove { .. }
        | TrustChange::NodeRole { .. }
        | TrustChange::Readmit { .. }
        | TrustChange::RemoveExpired { .. }
        | TrustChange::Purge { .. }
        | TrustChange::MemberRequest { .. }
        | TrustChange::KeyNext { .. }
        | TrustChange::KeyStored { .. }
        | TrustChange::KeyActivate { .. }
        | TrustChange::KeySettle { .. } => Vec::new(),
    }
}

/// Rejects secrets that are too large, too many or not sealed.
pub(super) fn validate(change: &TrustChange) -> Result<(), Rejection> {
    if let TrustChange::Reseal { items } = change
        && items.len() > MAX_RESEALED_SECRETS_PER_CHANGE
    {
        return Err(Rejection::invalid("secrets", "there are too many for one change"));
    }
    let is_invalid =
        |secret: &&SealedSecret| secret.key().is_none() || secret.0.len() > MAX_SEALED_BYTES;
    match secrets_of(change).iter().find(|secret| is_invalid(secret)) {
        Some(_) => Err(Rejection::invalid("secret", "it is not sealed, or it is too long")),
        None => Ok(()),
    }
}

/// Starts a rotation by announcing the next data key.
pub(super) fn next(batch: &mut ApplyBatch, id: DataKeyId, now: i64) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    if id <= sealing.newest || sealing.old.is_some() {
        return Err(reject("another one was created in the meantime; try again"));
    }
    if id - sealing.newest > MAX_SKIPPED_KEYS {
        return Err(reject("its number is too high"));
    }

    sealing.rotation_requested = false;
    sealing.newest = id;
    sealing.next = Some(PendingDataKey { id, stored: Vec::new(), made: now });
    put(batch, &sealing);
    Ok(())
}

/// Records that the member `node` has stored the next data key on its disk.
pub(super) fn stored(
    batch: &mut ApplyBatch,
    id: DataKeyId,
    node: NodeId,
) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    if !members::is_member(batch.view(), node)? {
        return Ok(());
    }
    let Some(next) = sealing.next.as_mut().filter(|next| next.id == id) else { return Ok(()) };

    if let Err(at) = next.stored.binary_search(&node) {
        next.stored.insert(at, node);
        put(batch, &sealing);
    }
    Ok(())
}

/// Makes the next data key the active key.
pub(super) fn activate(
    batch: &mut ApplyBatch,
    id: DataKeyId,
    token_key: &SealedSecret,
) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    let Some(next) = sealing.next.take().filter(|next| next.id == id) else {
        return Err(reject("it is not the next one"));
    };
    if !is_safely_stored(&batch.state.applied.conf, &next) {
        return Err(reject("a quorum of the members has not stored it yet"));
    }
    if token_key.key() != Some(id) {
        return Err(reject("it does not seal the new token key"));
    }

    // The previous data key sealed the token key, so an attacker who has the former also has the
    // latter. Replace it too.
    let mut status = auth::status(batch.view())?;
    if status.enabled || !status.token_key.0.is_empty() {
        status.token_key = token_key.clone();
        batch.overlay.put(Table::Trust, auth::status_key(), &status);
    }

    sealing.old = Some(sealing.active);
    sealing.active = id;
    put(batch, &sealing);
    Ok(())
}

/// Whether a quorum has stored the key, so that every other quorum includes a member with it.
fn is_safely_stored(conf: &ConfState, key: &PendingDataKey) -> bool {
    conf.is_quorum(|id| key.stored.contains(&id))
}

/// Adds the key for secret objects with this `number`.
pub(super) fn add_object_key(
    batch: &mut ApplyBatch,
    number: u64,
    key: &SealedSecret,
) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    // If the number is taken, another member has just added a key.
    if sealing.object_key().is_none() && number == sealing.object_keys.len() as u64 {
        sealing.object_keys.push(key.clone());
        put(batch, &sealing);
    }
    Ok(())
}

/// Returns the secrets that a new data key must reseal, and where they are stored.
pub fn secrets(
    view: &dyn StateView,
) -> Result<Vec<(SecretLocation, SealedSecret)>, StorageFailure> {
    let mut all = Vec::new();
    for root in trusted(view)?.roots {
        all.extend(root.key.map(|key| (SecretLocation::Authority(root.digest), key)));
    }
    for (id, record) in tokens(view)? {
        all.push((SecretLocation::Token(id), record.secret));
    }
    for (name, record) in auth::users(view)? {
        all.extend(record.password.map(|hash| (SecretLocation::User(name), hash)));
    }
    let SealingState { unlock, object_keys, .. } = sealing(view)?;
    all.extend(unlock.map(|key| (SecretLocation::UnlockKey, key)));
    all.extend((0..).map(SecretLocation::ObjectKey).zip(object_keys));
    Ok(all)
}

/// Returns the secrets that are not sealed with the active key.
fn outdated(
    view: &dyn StateView,
    active: DataKeyId,
) -> Result<Vec<(SecretLocation, SealedSecret)>, StorageFailure> {
    let other = |secret: &SealedSecret| secret.key().is_some_and(|key| key != active);
    Ok(secrets(view)?.into_iter().filter(|(_, secret)| other(secret)).collect())
}

/// Replaces secrets with their resealed form, unless they have changed in the meantime.
pub(super) fn reseal(batch: &mut ApplyBatch, items: &[ResealedSecret]) -> Result<(), ApplyError> {
    for item in items {
        let swap = |held: &mut SealedSecret| {
            let is_unchanged = *held == item.old;
            if is_unchanged {
                held.clone_from(&item.new);
            }
            is_unchanged
        };
        match &item.location {
            SecretLocation::Authority(digest) => {
                let mut trusted = trusted(batch.view())?;
                let root = trusted.roots.iter_mut().find(|root| root.digest == *digest);
                if root.and_then(|root| root.key.as_mut()).is_some_and(swap) {
                    batch.overlay.put(Table::Trust, trusted_key(), &trusted);
                }
            }
            SecretLocation::Token(id) => {
                if let Some(mut record) = token(batch.view(), id)?
                    && swap(&mut record.secret)
                {
                    batch.overlay.put(Table::Trust, token_key(id), &record);
                }
            }
            SecretLocation::User(name) => {
                if let Some(mut record) = auth::user(batch.view(), name)?
                    && record.password.as_mut().is_some_and(swap)
                {
                    batch.overlay.put(Table::Trust, auth::user_key(name), &record);
                }
            }
            SecretLocation::ObjectKey(number) => {
                let mut sealing = sealing(batch.view())?;
                if sealing.object_keys.get_mut(*number as usize).is_some_and(swap) {
                    put(batch, &sealing);
                }
            }
            SecretLocation::UnlockKey => {
                let mut sealing = sealing(batch.view())?;
                if sealing.unlock.as_mut().is_some_and(swap) {
                    put(batch, &sealing);
                }
            }
        }
    }
    Ok(())
}

/// Completes a rotation by retiring the previous data key.
pub(super) fn settle(batch: &mut ApplyBatch, id: DataKeyId) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    if sealing.active != id || sealing.old.is_none() {
        return Err(reject("there is no rotation to settle"));
    }
    if !outdated(batch.view(), id)?.is_empty() {
        return Err(reject("some secrets are still sealed with the previous one"));
    }

    sealing.old = None;
    put(batch, &sealing);
    // The log up to this point contains secrets that are sealed with the old key.
    batch.output.forget_log = true;
    Ok(())
}

/// Sets or removes the unlock key, unless it has changed since `version`.
pub(super) fn unlock(
    batch: &mut ApplyBatch,
    key: &Option<SealedSecret>,
    version: u64,
) -> Result<(), ApplyError> {
    let mut sealing = sealing(batch.view())?;
    if sealing.version != version {
        return Err(
            Rejection::invalid("unlock key", "it was changed in the meantime; try again").into()
        );
    }

    sealing.version += 1;
    sealing.unlock.clone_from(key);
    // The previous data keys were stored on disks without this unlock key, so the leader rotates
    // them.
    sealing.rotation_requested |= key.is_some();
    put(batch, &sealing);
    Ok(())
}

/// Sets the data keys of a restored cluster: the keys from the copy or, if those are not available,
/// the new key `fresh`.
pub(super) fn restore(
    batch: &mut ApplyBatch,
    fresh: Option<DataKeyId>,
    object_keys: &BTreeMap<u64, SealedSecret>,
    now: i64,
) -> Result<(), StorageFailure> {
    let mut sealing = sealing(batch.view())?;
    // Object keys that are lost keep their numbers, and the next secret receives a new key.
    let count = object_keys
        .keys()
        .map(|number| number + 1)
        .fold(sealing.object_keys.len() as u64, u64::max);
    sealing.object_keys =
        (0..count).map(|number| object_keys.get(&number).cloned().unwrap_or_default()).collect();
    sealing.retired_object_keys = count;

    match fresh {
        Some(active) => {
            assert!(active > sealing.newest, "the number of a data key is never reused");
            sealing = SealingState {
                active,
                newest: active,
                version: sealing.version + 1,
                object_keys: sealing.object_keys,
                retired_object_keys: count,
                stolen_object_keys: count,
                purged: Some(now),
                ..SealingState::default()
            };
        }
        // Members of the original cluster do not store keys for this one.
        None => sealing.next.iter_mut().for_each(|next| next.stored.clear()),
    }
    put(batch, &sealing);
    Ok(())
}

/// Returns the next step of a data key rotation. After a timeout, the rotation stops waiting for
/// members that are not needed for a quorum; they request the key from other members later.
pub fn seal_step(
    view: &dyn StateView,
    now: i64,
    most: usize,
) -> Result<DataKeyAction, StorageFailure> {
    let sealing = sealing(view)?;
    if let Some(next) = &sealing.next {
        let conf = load_meta::<SnapshotMeta>(view, meta::APPLIED)?.conf;
        let members: BTreeSet<NodeId> = members::records(view)?
            .iter()
            .filter(|member| !member.is_announced())
            .map(|member| member.id)
            .collect();

        let is_pending = |id: &NodeId| !next.stored.contains(id);
        let pending: Vec<NodeId> = members.into_iter().filter(is_pending).collect();
        // A time in the future comes from another leader's clock, so use the absolute difference.
        let waited = now.abs_diff(next.made);
        return Ok(match is_safely_stored(&conf, next) {
            true if pending.is_empty() || waited >= DATA_KEY_STORE_TIMEOUT => {
                DataKeyAction::Activate(next.id)
            }
            // The members that have the key may be gone.
            false if waited >= DATA_KEY_LOST_TIMEOUT => DataKeyAction::Create(sealing.newest + 1),
            _ => DataKeyAction::Wait { pending },
        });
    }

    if sealing.old.is_some() {
        let mut outdated = outdated(view, sealing.active)?;
        outdated.truncate(most.min(MAX_RESEALED_SECRETS_PER_CHANGE));
        return Ok(match outdated.is_empty() {
            true => DataKeyAction::Settle(sealing.active),
            false => DataKeyAction::Reseal(outdated),
        });
    }

    Ok(if sealing.rotation_requested {
        DataKeyAction::Create(sealing.newest + 1)
    } else {
        DataKeyAction::Settled
    })
}
