//! How a client or worker stores the key and the result of a renewal.
//!
//! The new key is written to disk before the request is sent. If the response is lost, the request
//! can therefore be repeated with the same key.

use std::fs;
use std::path::Path;

use raft_kv_types::error::{Error, Rejection, StorageFailure};

use crate::credential_files::{lock_credentials, update_credentials, write_private};
use crate::crypto::{Credentials, NodeKey};
use crate::ext::CredentialsExt;
use crate::tls::direct_root_of;

/// The key of the next certificate.
const NEXT_KEY: &str = "next-key.pem";

/// Returns the key for the certificate that succeeds `old`. The key is stored in `dir` first, so
/// that a request whose response was lost can be repeated with it.
///
/// # Errors
/// [`Error::Stopped`] if it can't be written.
pub async fn stored_next_key(dir: &Path, old: &Credentials) -> Result<NodeKey, Error> {
    let dir = dir.to_path_buf();
    let old = old.clone();
    on_disk(move || next_key(&dir, &old)).await
}

/// Writes the new `credentials` for `key` to the files. Returns the credentials that the files then
/// contain, which another process may have written.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the root is missing; [`Error::Stopped`] if files can't be
/// written.
pub async fn store(
    dir: &Path,
    old: &Credentials,
    credentials: Credentials,
    key: NodeKey,
) -> Result<Credentials, Error> {
    if direct_root_of(&credentials)?.is_none() {
        let why = "the cluster returned a certificate without its root";
        return Err(Rejection::CertificateRejected { why: why.into() }.into());
    }

    let dir = dir.to_path_buf();
    let old = old.clone();
    on_disk(move || {
        let credentials = update_credentials(&dir, &old, credentials)?;
        forget_key(&dir, key.der())?;
        Ok(credentials)
    })
    .await
}

/// Runs `work`, which may wait for the disk or for the lock on the files, on another thread.
///
/// # Errors
/// [`Error::Stopped`] with the failure.
pub async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StorageFailure> + Send + 'static,
) -> Result<T, Error> {
    let result = tokio::task::spawn_blocking(work)
        .await
        .map_err(|error| Error::Stopped(error.to_string().into()))?;
    result.map_err(|failed| Error::Stopped(failed.into()))
}

/// Returns the key for the next request. The key of an earlier request is reused, because the
/// cluster may have processed that request. Otherwise, a new key is written to disk.
fn next_key(dir: &Path, old: &Credentials) -> Result<NodeKey, StorageFailure> {
    let path = dir.join(NEXT_KEY);
    // Processes that share the files use the same key, so both can use whichever response arrives
    // first.
    let _lock = lock_credentials(dir)?;
    let stored = key_in(&path).filter(|key| *key != old.key);
    if let Some(key) = stored.and_then(|key| NodeKey::from_der(&key).ok()) {
        return Ok(key);
    }

    let key = NodeKey::generate();
    let pem = Credentials { key: key.der().to_vec(), ..Credentials::default() }.to_pem().key;
    write_private(&path, pem.as_bytes())?;
    Ok(key)
}

/// Removes the file with the next key, now that this key belongs to the current certificate.
fn forget_key(dir: &Path, key: &[u8]) -> Result<(), StorageFailure> {
    let path = dir.join(NEXT_KEY);
    let _lock = lock_credentials(dir)?;
    if key_in(&path).is_some_and(|stored| stored == key) {
        // If the removal fails, the file is ignored later, because its key equals the current one.
        let _ = fs::remove_file(&path);
    }
    Ok(())
}

fn key_in(path: &Path) -> Option<Vec<u8>> {
    Credentials::key_from_pem(&fs::read_to_string(path).ok()?).ok()
}
