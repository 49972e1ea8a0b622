//! Compares the versions of a key at two revisions.
//!
//! A rollback and its preview use the same functions, so each key that the preview lists becomes
//! exactly one event of the rollback.

use bytes::Bytes;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StateClassExt;
use raft_kv_types::footprint::Footprint;
use raft_kv_types::{Effect, Operation, Revision, StateClass};

use crate::kv::versions::{SortedLookup, superseded_at, version_at};
use crate::limits::APPLY_STEP_BYTES;
use crate::mutation;
use crate::tables::StateView;
use crate::tables::format::VersionRecord;

/// The version of a key at a rollback point, and a later version.
pub struct VersionPair {
    /// The version at the point.
    pub then: Option<VersionRecord>,
    /// The version at the later revision.
    pub now: Option<VersionRecord>,
    /// The class of the key. It counts as leased if either version has a lease: the old version
    /// must not outlive its lease, and the new version belongs to a holder that is still alive.
    pub class: StateClass,
}

impl VersionPair {
    /// The pair of two versions of `key`; `None` if neither exists.
    fn of(key: &[u8], then: Option<VersionRecord>, now: Option<VersionRecord>) -> Option<Self> {
        let lease = then.iter().chain(&now).map(|version| version.lease).find(|lease| *lease != 0);
        let class = StateClass::of_key(key, lease.unwrap_or(0));
        (then.is_some() || now.is_some()).then_some(Self { then, now, class })
    }

    /// Returns the effect of a rollback or an undo on the key.
    pub fn effect(&self, operation: Operation) -> Effect {
        match self.class {
            StateClass::Leased if mutation!(RollBackLeasedKeys) => Effect::Reverted,
            StateClass::Observed if mutation!(RollBackObservedState) => Effect::Reverted,
            StateClass::Control if mutation!(RollBackControlState) => Effect::Reverted,
            class => class.effect(operation),
        }
    }

    /// Whether both versions exist, with the same value and lease.
    pub fn are_equal(&self, view: &dyn StateView, key: &[u8]) -> Result<bool, StorageFailure> {
        let (Some(then), Some(now)) = (&self.then, &self.now) else { return Ok(false) };

        // Values may have to be read from the disk, so they are compared last.
        let may_be_equal = then.lease == now.lease && then.value_len() == now.value_len();
        Ok(may_be_equal && then.value(view, key)? == now.value(view, key)?)
    }

    /// The total length of both values, in bytes.
    pub fn value_bytes(&self) -> usize {
        self.then.iter().chain(&self.now).map(VersionRecord::value_len).sum()
    }

    /// By how many bytes the live keys and values grow if `key` is restored; negative if they
    /// shrink.
    pub fn growth(&self, key: &[u8]) -> i64 {
        let size = |version: &Option<VersionRecord>| {
            version.as_ref().map_or(0, |version| (key.len() + version.value_len()) as i64)
        };
        size(&self.then) - size(&self.now)
    }

    /// Whether a rollback restores the key.
    pub fn is_rolled_back(&self) -> bool {
        self.effect(Operation::Rollback) == Effect::Reverted
    }
}

/// Returns both versions of `key` if it was written between `pin` and the revision `now`, where
/// `None` means the current revision. This reads no values.
pub fn rewritten(
    view: &dyn StateView,
    key: &[u8],
    pin: Revision,
    now: Option<Revision>,
) -> Result<Option<VersionPair>, StorageFailure> {
    let now = version_at(view, key, now)?;
    if now.as_ref().is_some_and(|now| now.mod_revision <= pin) {
        return Ok(None);
    }

    // The version at `now` is newer than the point, so the version at the point has been
    // superseded.
    let then = superseded_at(view, key, pin)?.map(|(_, past)| past.stored);
    Ok(VersionPair::of(key, then, now))
}

/// Like [`rewritten`] at the current revision, for the next batch of the `changed` keys, which must
/// be in ascending order. This is much faster if the keys are close together.
///
/// It consumes as many keys as a step of `step_keys` does, plus one more that shows whether another
/// step follows. Returns the keys that were rewritten, or `None` if no key was left.
pub fn next_rewritten(
    view: &dyn StateView,
    changed: &mut impl Iterator<Item = Result<Bytes, StorageFailure>>,
    step_keys: usize,
    pin: Revision,
) -> Result<Option<Vec<(Bytes, VersionPair)>>, StorageFailure> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    for key in changed {
        let key = key?;
        let is_full = keys.len() >= step_keys || bytes >= APPLY_STEP_BYTES;
        bytes += Footprint::Change.of(key.len(), 0);
        keys.push(key);
        if is_full {
            break;
        }
    }

    let Some(last) = keys.last() else { return Ok(None) };
    let mut lookup = SortedLookup::up_to(view, last);

    let mut found = Vec::with_capacity(keys.len());
    for key in keys {
        let now = lookup.current(&key)?;
        if now.as_ref().is_some_and(|now| now.mod_revision <= pin) {
            continue;
        }
        let then = lookup.superseded_at(&key, pin)?;
        found.extend(VersionPair::of(&key, then, now).map(|versions| (key, versions)));
    }
    Ok(Some(found))
}

/// Like [`rewritten`], but also returns `None` if both versions have the same value and lease.
pub fn differing(
    view: &dyn StateView,
    key: &[u8],
    pin: Revision,
    now: Option<Revision>,
) -> Result<Option<VersionPair>, StorageFailure> {
    match rewritten(view, key, pin, now)? {
        Some(found) if !found.are_equal(view, key)? => Ok(Some(found)),
        _ => Ok(None),
    }
}
