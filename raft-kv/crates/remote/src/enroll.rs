//! Requests with a token: for a first certificate, or for a new one under the same ID.
//!
//! The secret of a token is sent only to a member of its cluster, so no trust on first use is
//! needed. The token must never appear in errors or logs.

use std::path::Path;

use raft_kv_formats::messages::call;
use raft_kv_net::pki::{Credentials, MemberToken, NodeKey, UnlockKey};
use raft_kv_net::{read_credentials_in, replace_credentials};
use raft_kv_types::EnrollRequest;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::error::{Error, NotDone, StorageFailure};

use crate::certificate_response::credentials_from;
use crate::find_cluster::connect_with_token;
use crate::outgoing::{JOIN_TIMEOUT, send_with_proof};
use crate::readmission::send_readmission;
use crate::renewal::{forget_key, next_key};
use crate::renewal_status::RenewalStatus;

/// Requests the first certificate of a client or worker with a token of that role, from a member at
/// one of `endpoints` (`host:port`). With the cluster token, the client is an administrator. The
/// key is generated locally.
///
/// Pass the result to `Client::connect`, or store it with `write_credentials`.
///
/// # Errors
/// [`Rejection::InvalidJoinToken`]; [`Rejection::Invalid`] for an invalid name or the name of a
/// user; [`NotDone::TooManyJoinFailures`].
/// After [`Error::Unknown`] one use of the token may have been consumed.
pub async fn enroll(token: &str, endpoints: &[String], name: &str) -> Result<Credentials, Error> {
    enroll_unlocked(token, None, endpoints, name).await
}

/// Like [`enroll`]. While autolock is on, the cluster token is only valid together with the
/// `unlock` key, which is not sent.
///
/// # Errors
/// Those of [`enroll`].
pub async fn enroll_unlocked(
    token: &str,
    unlock: Option<&UnlockKey>,
    endpoints: &[String],
    name: &str,
) -> Result<Credentials, Error> {
    let token = token.parse::<MemberToken>()?;
    let key = NodeKey::generate();
    let request = |session: &_| {
        call::Enroll(EnrollRequest {
            secret: token.secret().to_text().into(),
            request: key.request().into(),
            name: name.into(),
            unlock_proof: unlock.map(|key| key.prove(session)),
        })
    };

    let mut remaining = endpoints.to_vec();
    loop {
        let connection = connect_with_token(&token, &remaining).await?;
        let asked = connection.endpoint().to_owned();
        remaining.retain(|endpoint| *endpoint != asked);

        match send_with_proof(async { Ok(connection) }, request, JOIN_TIMEOUT).await {
            // That member is still joining.
            Err(Error::NotDone(NotDone::NoState)) if !remaining.is_empty() => {}
            response => return credentials_from(response?, &key),
        }
    }
}

/// Requests a new certificate for a node whose certificate is no longer trusted, with a token of
/// its role. The node keeps its ID. For certificates in files use [`readmit_in`], which can recover
/// from a lost response.
///
/// # Errors
/// [`Rejection::InvalidJoinToken`]; [`Rejection::NodeRemoved`]; [`Rejection::CertificateRejected`]
/// for a node that is unknown, has a newer certificate, or was excluded by a CA rotation and not
/// readmitted;
/// [`NotDone::TooManyJoinFailures`]. After
/// [`Error::Unknown`] the cluster may have recorded a key that is lost.
pub async fn readmit(
    credentials: &Credentials,
    token: &str,
    endpoints: &[String],
) -> Result<Credentials, Error> {
    request_readmission(credentials, &NodeKey::generate(), token, endpoints).await
}

/// Like [`readmit`], for the files of a client or worker in `dir`. The new key is written to disk
/// before the request is sent, so a repeat after a lost response succeeds.
///
/// # Errors
/// Those of [`readmit`]; [`Error::Stopped`] if files can't be written.
pub async fn readmit_in(
    dir: &Path,
    token: &str,
    endpoints: &[String],
) -> Result<RenewalStatus, Error> {
    let unwritable = |failed: StorageFailure| Error::Stopped(failed.to_string());
    let old = read_credentials_in(dir)?;
    let key = next_key(dir, &old).map_err(unwritable)?;
    let credentials = request_readmission(&old, &key, token, endpoints).await?;
    replace_credentials(dir, &credentials).map_err(unwritable)?;
    forget_key(dir, key.der()).map_err(unwritable)?;
    Ok(RenewalStatus::of(&credentials, 1)?)
}

/// Requests a certificate for `key`, for the node with the credentials `old`.
pub async fn request_readmission(
    old: &Credentials,
    key: &NodeKey,
    token: &str,
    endpoints: &[String],
) -> Result<Credentials, Error> {
    let token: MemberToken = token.parse()?;
    send_readmission(
        old,
        key,
        token.secret().to_text().into(),
        connect_with_token(&token, endpoints),
    )
    .await
}
