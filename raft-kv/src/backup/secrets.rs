//! The content that only an encrypted backup can restore: secret objects and passwords.
//!
//! **Property:** none of them is lost unless the operator has accepted that.

use std::collections::BTreeMap;

use raft_kv_formats::messages::KeyedContent;
use raft_kv_orchestration::{Object, object_of, secret_keys};
use raft_kv_pki::{BackupKey, DataKeyCipher, Keyring};
use raft_kv_store::{StateView, auth, read};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Rejection, StorageFailure};
use raft_kv_types::{DataKey, RangeRequest, SealedSecret};
use zeroize::Zeroizing;

use crate::ca::data_keys::OBJECT_KEY;
use crate::ca::object_key::ObjectCipher;
use crate::error::BackupError;

/// The number of secrets that are read at once, and their size in bytes.
const PAGE_KEYS: usize = 1000;
const PAGE_BYTES: usize = 4 * 1024 * 1024;

/// Whether a backup is encrypted. Only an encrypted backup can restore secret objects, passwords
/// and the root CA. An `Option<&BackupKey>` converts into this type.
#[derive(Clone, Copy, Debug)]
pub enum Encryption<'a> {
    /// The backup is encrypted with this key.
    Key(&'a BackupKey),
    /// The backup is not encrypted. This is rejected if the cluster has secret objects or
    /// passwords.
    None,
    /// The backup is not encrypted, and the loss of secret objects and passwords is accepted.
    AllowLoss,
}

impl<'a> From<Option<&'a BackupKey>> for Encryption<'a> {
    fn from(key: Option<&'a BackupKey>) -> Self {
        key.map_or(Self::None, Self::Key)
    }
}

impl<'a> Encryption<'a> {
    /// Uses `key` if there is one. Otherwise, `allow_loss` decides.
    pub fn new(key: Option<&'a BackupKey>, allow_loss: bool) -> Self {
        if key.is_none() && allow_loss { Self::AllowLoss } else { key.into() }
    }

    pub(crate) fn key(self) -> Option<&'a BackupKey> {
        if let Self::Key(key) = self { Some(key) } else { None }
    }

    /// Rejects a backup that would lose this content.
    pub(crate) fn check(self, content: KeyedContent) -> Result<(), Rejection> {
        if matches!(self, Self::None) && !content.is_empty() {
            let why = format!(
                "without a key, it can't restore {content}; create a key with {} and give it \
                 with {}, or add {}",
                Advice::NewBackupKey,
                Advice::BackupKey,
                Advice::BackupWithoutSecrets
            );
            return Err(Rejection::invalid("backup", why));
        }
        Ok(())
    }
}

pub(crate) fn keyed_content(view: &dyn StateView) -> Result<KeyedContent, StorageFailure> {
    let request = RangeRequest { count_only: true, ..RangeRequest::new(secret_keys()) };
    let (_, found) = read::range(view, &request)?.expect("the current revision can be counted");
    Ok(KeyedContent {
        secrets: found.count as u64,
        passwords: users_with_passwords(view)?.len() as u64,
    })
}

pub(super) fn users_with_passwords(view: &dyn StateView) -> Result<Vec<String>, StorageFailure> {
    Ok(auth::users(view)?
        .into_iter()
        .filter_map(|(name, user)| user.usable_password().map(|_| name))
        .collect())
}

/// The keys of secret objects, by their numbers. The data key that sealed them at the restored
/// moment may be in no file, so they are taken from any state that can be decrypted.
#[derive(Default)]
pub(super) struct ObjectKeys(BTreeMap<u64, Zeroizing<Vec<u8>>>);

impl ObjectKeys {
    /// Adds the keys of a state that one of `data_keys` has sealed.
    pub(super) fn collect(
        &mut self,
        view: &dyn StateView,
        data_keys: &[DataKey],
    ) -> Result<(), StorageFailure> {
        for (number, sealed) in (0..).zip(read::sealing(view)?.object_keys) {
            if let Some(key) = data_keys.iter().find_map(|key| key.open(OBJECT_KEY, &sealed)) {
                self.0.entry(number).or_insert(key);
            }
        }
        Ok(())
    }

    /// Tries to decrypt every secret object. Returns the names of the lost secrets, and keeps only
    /// the keys that this state needs.
    pub(super) fn try_on(&mut self, view: &dyn StateView) -> Result<Vec<String>, BackupError> {
        let mut needed = read::sealing(view)?.object_keys.len() as u64;
        let mut lost = Vec::new();
        let mut request = RangeRequest::new(secret_keys());

        let mut more = true;
        while more {
            let page;
            (_, page, more) = read::page(view, &request, PAGE_KEYS, PAGE_BYTES)??;
            for kv in page {
                request.range.key = [&kv.key[..], &[0]].concat().into();
                let Object { key, name, spec, .. } = object_of(&kv, None)?;
                match self.number_that_opens(&key.id, &SealedSecret(spec.clone())) {
                    Some(number) => needed = needed.max(number + 1),
                    None if spec.is_empty() => {}
                    None => lost.push(name),
                }
            }
        }

        self.0.retain(|number, _| *number < needed);
        lost.sort();
        Ok(lost)
    }

    fn number_that_opens(&self, id: &str, sealed: &SealedSecret) -> Option<u64> {
        let number = ObjectCipher::number_of(sealed)?;
        ObjectCipher::new(number, self.0.get(&number)?)?.open(id, sealed).map(|_| number)
    }

    pub(super) fn sealed_with(&self, keyring: &Keyring) -> BTreeMap<u64, SealedSecret> {
        self.0.iter().map(|(number, key)| (*number, keyring.seal(OBJECT_KEY, key))).collect()
    }
}
