//! Custom root CAs: reads their files and verifies them before a cluster uses them.
//!
//! The rules for certificates are in `pki`. This module checks whole chains with the same verifier
//! as connections. An authority that it would reject is never proposed.

use std::io::Read;
use std::path::Path;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_pki::{self as pki, CustomRoot, Keyring, Sha256Digest};
use raft_kv_types::CertificateAuthority;
use raft_kv_types::error::Rejection;

use super::issue::CA_KEY;

/// Larger files are not read.
const MAX_FILE_BYTES: u64 = 256 * 1024;

/// Reads a custom root CA from PEM files and checks everything that can be checked without the
/// cluster.
///
/// * `cert` contains the signing certificate, followed by the issuer of each one, the root last.
/// * `key` is the key of the signing certificate; `None` if it is kept outside the cluster.
/// * `cross` is a certificate of that key, signed by the active root. It is needed only if the
///   cluster can't make it.
///
/// # Errors
/// [`Rejection::Invalid`] for an unreadable file. [`Rejection::CertificateRejected`] for invalid
/// content, with the problem and its solution.
pub fn read_custom_root(
    cert: &Path,
    key: Option<&Path>,
    cross: Option<&Path>,
) -> Result<CustomRoot, Rejection> {
    let read = |path: &Path| {
        let why = |why: String| Rejection::invalid(format!("file {}", path.display()), why);
        let file = std::fs::File::open(path).map_err(|error| why(error.to_string()))?;
        let mut text = String::new();
        file.take(MAX_FILE_BYTES + 1)
            .read_to_string(&mut text)
            .map_err(|error| why(error.to_string()))?;
        if text.len() as u64 > MAX_FILE_BYTES {
            Err(why("it is too large".into()))
        } else {
            Ok(text)
        }
    };
    let key = key.map(read).transpose()?;
    let cross = cross.map(read).transpose()?;
    let own = pki::custom_root_from_pem(&read(cert)?, key.as_deref(), cross.as_deref())?;
    pki::check_custom_root(&own, SystemTime::now())?;
    Ok(own)
}

/// The verified authority of a custom root CA, still without a cross-signed certificate.
pub(crate) fn authority_of_custom_root(
    own: &CustomRoot,
    keyring: &Keyring,
) -> Result<CertificateAuthority, Rejection> {
    pki::check_custom_root(own, SystemTime::now())?;
    let signing: &Bytes = own.via.first().unwrap_or(&own.root);
    Ok(CertificateAuthority {
        digest: pki::RootDigest::of(signing),
        signer: pki::key_digest_of(signing)?,
        root: own.root.clone(),
        via: own.via.clone(),
        key: own.key.as_ref().map(|key| keyring.seal(CA_KEY, key)),
        cross: None,
    })
}
