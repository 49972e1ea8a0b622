//! Turns a member's response with a certificate into credentials.

use raft_kv_net::pki::{Credentials, NodeKey};
use raft_kv_types::CaResponse;
use raft_kv_types::error::{Error, Rejection, Unknown};

/// Converts a response with a certificate for `key` to credentials.
pub fn credentials_from(reply: CaResponse, key: &NodeKey) -> Result<Credentials, Error> {
    let CaResponse::Certificate { chain, roots, .. } = reply else {
        return Err(Error::Unknown(Unknown::UnreadableResponse));
    };
    let credentials = Credentials::new(key, &chain, &roots);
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
    let new = credentials_from(reply, key)?;
    if new.identity()?.node != old.identity()?.node {
        let why = "the cluster returned a certificate of another node";
        return Err(Rejection::CertificateRejected { why: why.into() }.into());
    }
    Ok(new)
}
