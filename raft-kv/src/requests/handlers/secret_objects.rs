//! Encrypts and decrypts the content of objects of the kind `secret`, for managers only.
//!
//! Secrets are encrypted with separate object keys, which are in turn sealed with the data key.
//! Rotating the data key therefore changes no object, and the history and rollback points stay
//! readable. Each ciphertext is bound to its object's ID.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_pki::DataKeyCipher;
use raft_kv_store::read::sealing;
use raft_kv_types::error::{AuthRejection, Error, NotDone, Rejection};
use raft_kv_types::{DataKey, SealedSecret, SealingState, SecretBytes, TrustChange, Unreadable};
use zeroize::Zeroizing;

use crate::ca::data_keys::OBJECT_KEY;
use crate::ca::issue::Ca;
use crate::ca::object_key::ObjectCipher;
use crate::requests::access::auth::AccessControl;
use crate::requests::access::origin::RequestOrigin;

/// Encrypts `plain` for the object `id`, and creates an object key first if there is none.
pub(crate) async fn seal_secret(
    ca: &Ca,
    access: &AccessControl,
    origin: &RequestOrigin,
    id: &str,
    plain: &[u8],
    timeout: Duration,
) -> ServiceResult {
    // Catch up first, because the response to a key compromise may have retired the object key.
    ca.member.barrier(timeout).await?;
    access.may_orchestrate(origin, timeout).await?;

    let mut state = ca.member.read(sealing)?;
    // After a compromise, a new object key must wait for a data key that the attacker does not have.
    let is_data_key_trusted = state.active > state.stolen;
    if state.object_key().is_none() && is_data_key_trusted {
        // Only the random bytes of this key are used, not its ID.
        let key = ca.member.keyring.seal(OBJECT_KEY, DataKey::generate(0).key.as_ref());
        let proposal = ca
            .propose_trust(TrustChange::ObjectKey { number: state.object_keys.len() as u64, key });
        // Whatever the outcome, the caller's own change has not been made, so it can safely retry.
        proposal.await.map_err(|_| Error::NotDone(NotDone::Busy))?;
        state = ca.member.read(sealing)?;
    }

    let busy = || Error::NotDone(NotDone::Busy);
    let number = state.object_key().ok_or_else(busy)?;
    let sealed = object_key(ca, &state, number)?.ok_or_else(busy)?.seal(id, plain);
    Ok((ca.member.current_header()?, Response::Secret(Ok(SecretBytes { bytes: sealed.0 }))))
}

/// Decrypts a secret. A missing permission or a lost key is reported in the response, not as an
/// error.
pub(crate) async fn open_secret(
    ca: &Ca,
    access: &AccessControl,
    origin: &RequestOrigin,
    id: &str,
    sealed: Bytes,
    timeout: Duration,
) -> ServiceResult {
    let plain = match access.may_orchestrate(origin, timeout).await {
        Ok(()) => decrypt(ca, id, &SealedSecret(sealed), timeout).await?.ok_or(Unreadable::Lost),
        Err(Error::Rejected(Rejection::Auth(
            AuthRejection::Denied | AuthRejection::NoUser | AuthRejection::NotOrchestrator,
        ))) => Err(Unreadable::Forbidden),
        Err(error) => return Err(error),
    };
    Ok((ca.member.current_header()?, Response::Secret(plain.map(|bytes| SecretBytes { bytes }))))
}

async fn decrypt(
    ca: &Ca,
    id: &str,
    sealed: &SealedSecret,
    timeout: Duration,
) -> Result<Option<Bytes>, Error> {
    let Some(number) = ObjectCipher::number_of(sealed) else { return Ok(None) };

    // The key may be newer than this member's state, so catch up before reporting it as lost.
    if number >= ca.member.read(sealing)?.object_keys.len() as u64 {
        ca.member.barrier(timeout).await?;
    }

    let key = object_key(ca, &ca.member.read(sealing)?, number)?;
    Ok(key.and_then(|key| key.open(id, sealed)).map(|plain| Bytes::copy_from_slice(&plain)))
}

/// Returns the object key `number`, or `None` if it does not exist or was lost in a restore.
fn object_key(ca: &Ca, state: &SealingState, number: u64) -> Result<Option<ObjectCipher>, Error> {
    let Some(sealed) = state.object_keys.get(number as usize).filter(|key| !key.0.is_empty())
    else {
        return Ok(None);
    };

    // A retry helps only if this member has yet to fetch the data key. Any other failure to decrypt
    // means that the object key is damaged.
    let keyring = &ca.member.keyring;
    if sealed.key().is_some_and(|data_key| !keyring.holds(data_key)) {
        return Err(Error::NotDone(NotDone::Busy));
    }

    let key = keyring.open(OBJECT_KEY, sealed)?;
    Ok(ObjectCipher::new(number, &Zeroizing::new(key)))
}
