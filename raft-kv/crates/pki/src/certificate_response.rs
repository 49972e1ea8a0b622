//! Turns a member's response with a certificate into credentials.

use bytes::Bytes;
use raft_kv_types::CaResponse;
use raft_kv_types::error::{Error, Rejection, Unknown};

use crate::crypto::{Credentials, NodeKey};

/// Converts a response with a certificate for `key` to credentials.
pub fn credentials_from(reply: CaResponse, key: &NodeKey) -> Result<Credentials, Error> {
    let CaResponse::Certificate { chain, roots, .. } = reply else {
        return Err(Error::Unknown(Unknown::UnreadableResponse));
    };
    checked_credentials(key, &chain, &roots)
}

/// The credentials for `key` with a `chain` and `roots` in DER form, if they fit together.
pub fn checked_credentials(
    key: &NodeKey,
    chain: &[Bytes],
    roots: &[Bytes],
) -> Result<Credentials, Error> {
    let credentials = Credentials::new(key, chain, roots);
    credentials.check()?;
    Ok(credentials)
}

/// Like [`credentials_from`], for the next certificate of the node that has `old`.
///
/// Only the ID of the node stays the same. The root changes with a rotation, and the cluster's ID
/// with a restore. The handshake has verified that the response comes from the right cluster.
pub fn next_credentials_from(
    reply: CaResponse,
    key: &NodeKey,
    old: &Credentials,
) -> Result<Credentials, Error> {
    successor_of(old, credentials_from(reply, key)?)
}

/// Returns `new` if it belongs to the same node as `old`.
pub fn successor_of(old: &Credentials, new: Credentials) -> Result<Credentials, Error> {
    if new.identity()?.node != old.identity()?.node {
        let why = "the cluster returned a certificate of another node";
        return Err(Rejection::CertificateRejected { why: why.into() }.into());
    }
    Ok(new)
}
