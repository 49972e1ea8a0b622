//! Encrypts and decrypts the content of objects of the kind `secret`, for managers only.
//!
//! They have keys of their own, which the data key seals. So a new data key changes no object, and the history and
//! rollback points stay readable. The content is bound to the object's ID.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_net::pki::DataKeyCipher;
use raft_kv_store::read::sealing;
use raft_kv_types::error::{AuthRejection, Error, NotDone, Rejection};
use raft_kv_types::{DataKey, DataKeyId, SealedSecret, SealingState, SecretBytes, TrustChange};
use zeroize::Zeroizing;

use super::context::{RequestOrigin, Service};
use crate::ca::data_keys::OBJECT_KEY;

/// The number of the first key in the header of a ciphertext. Those of data keys are lower.
const FIRST_KEY: DataKeyId = 1 << 48;

fn context(id: &str) -> String {
    format!("secret object {id}")
}

impl Service {
    pub(super) async fn seal_secret(
        &self,
        origin: &RequestOrigin,
        id: &str,
        plain: &[u8],
        timeout: Duration,
    ) -> ServiceResult {
        // A purge may have retired the key.
        self.member.barrier(timeout).await?;
        self.may_orchestrate(origin, timeout).await?;
        let mut state = self.member.read(sealing)?;
        if state.object_key().is_none() && state.active > state.stolen {
            let key = self.member.keyring.seal(OBJECT_KEY, DataKey::generate(0).key.as_ref());
            let added =
                self.ca.propose_trust(TrustChange::ObjectKey { number: state.object_keys.len() as u64, key });
            // Nothing that the caller has asked for is changed either way.
            added.await.map_err(|_| Error::NotDone(NotDone::Busy))?;
            state = self.member.read(sealing)?;
        }
        let key = state.object_key().map(|number| self.object_key(&state, number)).transpose()?.flatten();
        let sealed = key.ok_or(Error::NotDone(NotDone::Busy))?.seal(&context(id), plain);
        Ok((self.member.now()?, Response::Secret(Some(SecretBytes { bytes: sealed.0 }))))
    }

    pub(super) async fn open_secret(
        &self,
        origin: &RequestOrigin,
        id: &str,
        sealed: Bytes,
        timeout: Duration,
    ) -> ServiceResult {
        let plain = match self.may_orchestrate(origin, timeout).await {
            Ok(()) => self.decrypted(id, &SealedSecret(sealed), timeout).await?,
            Err(Error::Rejected(Rejection::Auth(
                AuthRejection::Denied | AuthRejection::NoUser | AuthRejection::NotOrchestrator,
            ))) => None,
            Err(error) => return Err(error),
        };
        Ok((self.member.now()?, Response::Secret(plain.map(|bytes| SecretBytes { bytes }))))
    }

    async fn decrypted(
        &self,
        id: &str,
        sealed: &SealedSecret,
        timeout: Duration,
    ) -> Result<Option<Bytes>, Error> {
        let Some(number) = sealed.key().and_then(|key| key.checked_sub(FIRST_KEY)) else { return Ok(None) };
        if number >= self.member.read(sealing)?.object_keys.len() as u64 {
            self.member.barrier(timeout).await?;
        }
        let key = self.object_key(&self.member.read(sealing)?, number)?;
        Ok(key.and_then(|key| key.open(&context(id), sealed)).map(|plain| Bytes::copy_from_slice(&plain)))
    }

    /// The key with this number; `None` if there is none, or if a restore has lost it.
    fn object_key(&self, state: &SealingState, number: u64) -> Result<Option<DataKey>, Error> {
        let Some(sealed) = state.object_keys.get(number as usize).filter(|key| !key.0.is_empty()) else {
            return Ok(None);
        };
        // This member may still have to fetch the data key.
        let key = self.member.keyring.open(OBJECT_KEY, sealed).map_err(|_| Error::NotDone(NotDone::Busy))?;
        let key = <[u8; 32]>::try_from(Zeroizing::new(key).as_slice()).ok();
        Ok(key.map(|key| DataKey { id: FIRST_KEY + number, key: Zeroizing::new(key) }))
    }
}
