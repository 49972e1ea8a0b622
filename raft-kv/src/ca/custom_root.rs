//! Custom root CAs: reads their files and verifies them before a cluster uses them.
//!
//! The rules for individual certificates are in `pki`. This module checks whole chains with the
//! verifier that connections use, so an authority that connections would reject is never proposed.

use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_pki::{self as pki, CustomRoot, Keyring, Sha256Digest};
use raft_kv_types::CertificateAuthority;
use raft_kv_types::error::Rejection;

use super::issue::CA_KEY;

/// The maximum size of a certificate or key file.
const MAX_FILE_BYTES: u64 = 256 * 1024;

/// Reads a custom root CA from PEM files and checks everything that can be checked without the
/// cluster.
///
/// - `cert` contains the signing certificate, followed by each certificate's issuer, ending with
///   the root.
/// - `key` contains the signing certificate's key. Pass `None` if an external signer holds the key.
/// - `cross` contains a certificate for that key, signed by the active root. It is needed only if
///   the cluster cannot create that certificate itself.
///
/// # Errors
/// Returns [`Rejection::Invalid`] if a file cannot be read or is larger than 256 KiB. Returns
/// [`Rejection::CertificateRejected`], which explains the problem and its solution, if the content
/// is invalid.
pub fn read_custom_root(
    cert: &Path,
    key: Option<&Path>,
    cross: Option<&Path>,
) -> Result<CustomRoot, Rejection> {
    let read = |path: &Path| {
        let invalid = |why: String| Rejection::invalid(format!("file {}", path.display()), why);
        let file = std::fs::File::open(path).map_err(|error| invalid(error.to_string()))?;

        let mut text = String::new();
        file.take(MAX_FILE_BYTES + 1)
            .read_to_string(&mut text)
            .map_err(|error| invalid(error.to_string()))?;

        if text.len() as u64 > MAX_FILE_BYTES {
            Err(invalid("it is too large".into()))
        } else {
            Ok(text)
        }
    };

    let key = key.map(read).transpose()?;
    let cross = cross.map(read).transpose()?;
    let custom = pki::custom_root_from_pem(&read(cert)?, key.as_deref(), cross.as_deref())?;

    pki::check_custom_root(&custom, SystemTime::now())?;
    Ok(custom)
}

/// Verifies a custom root CA, and returns its record for the state. The record has no cross-signed
/// certificate yet.
pub(crate) fn authority_of_custom_root(
    custom: &CustomRoot,
    keyring: &Keyring,
) -> Result<CertificateAuthority, Rejection> {
    pki::check_custom_root(custom, SystemTime::now())?;
    let signing: &Bytes = custom.via.first().unwrap_or(&custom.root);
    Ok(CertificateAuthority {
        digest: pki::RootDigest::of(signing),
        signer: pki::key_digest_of(signing)?,
        root: custom.root.clone(),
        via: custom.via.clone(),
        key: custom.key.as_ref().map(|key| keyring.seal(CA_KEY, key)),
        cross: None,
    })
}
