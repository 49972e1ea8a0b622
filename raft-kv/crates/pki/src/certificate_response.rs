//! Converts a member's response to a certificate request into credentials.

use bytes::Bytes;
use raft_kv_types::CaResponse;
use raft_kv_types::error::{Error, Rejection, Unknown};

use crate::crypto::{Credentials, NodeKey};

/// Converts a response with a certificate for `key` to credentials.
pub fn credentials_from(reply: CaResponse, key: &NodeKey) -> Result<Credentials, Error> {
    let CaResponse::Certificate { chain, roots } = reply else {
        return Err(Error::Unknown(Unknown::UnreadableResponse));
    };
    checked_credentials(key, &chain, &roots)
}

/// Returns the credentials for `key`, after checking that the leaf belongs to that key. `chain` and
/// `roots` are in DER.
pub fn checked_credentials(
    key: &NodeKey,
    chain: &[Bytes],
    roots: &[Bytes],
) -> Result<Credentials, Error> {
    let credentials = Credentials::new(key, chain, roots);
    credentials.check()?;
    Ok(credentials)
}

/// Like [`credentials_from`], but for the renewal of the credentials `old`.
///
/// Only the node ID is checked, because the root differs after a CA rotation, and the cluster ID
/// differs after a restore. The handshake has already verified that the response comes from the
/// right cluster.
pub fn renewed_credentials_from(
    reply: CaResponse,
    key: &NodeKey,
    old: &Credentials,
) -> Result<Credentials, Error> {
    ensure_same_node(old, credentials_from(reply, key)?)
}

/// Returns `new` if it belongs to the same node as `old`.
pub fn ensure_same_node(old: &Credentials, new: Credentials) -> Result<Credentials, Error> {
    if new.identity()?.node != old.identity()?.node {
        let why = "the cluster returned a certificate of another node";
        return Err(Rejection::CertificateRejected { why: why.into() }.into());
    }
    Ok(new)
}
