//! Requests that are authorized by a token: for a node's first certificate, or for a new
//! certificate with the same node ID.
//!
//! The secret of a token is sent only to a member of its cluster, so no trust on first use is
//! needed. The token must never appear in errors or logs.

use std::path::Path;

use raft_kv_formats::messages::{Call, call};
use raft_kv_net::MemberConnection;
use raft_kv_pki::certificate_response::{credentials_from, renewed_credentials_from};
use raft_kv_pki::ext::{MemberTokenExt, RenewalStatusExt, UnlockProofExt};
use raft_kv_pki::limits::JOIN_TIMEOUT;
use raft_kv_pki::renewal::{store, stored_next_key};
use raft_kv_pki::renewal_status::RenewalStatus;
use raft_kv_pki::{
    Credentials, MemberToken, NodeKey, TlsSessionId, UnlockKey, read_credentials_in,
    sign_possession_proof,
};
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{CaResponse, EnrollRequest, ReadmitRequest};

use crate::find_cluster::connect_with_token;
use crate::outgoing::send_with_proof;

/// Requests the first certificate of a client with a token of that role, from a member at
/// one of `endpoints` (`host:port`). With the cluster token, the client is an administrator. The
/// key is generated locally.
///
/// Workers enroll over gRPC instead, with the crate `raft-kv-worker`.
///
/// Pass the result to `Client::connect`, or store it with `write_credentials`.
///
/// # Errors
/// - [`Rejection::InvalidJoinToken`] if the token is malformed, expired or unknown.
/// - [`Rejection::Invalid`] if `name` is invalid, or is the name of a user.
/// - [`NotDone::TooManyJoinFailures`] after too many attempts with an invalid token.
/// - [`Error::Unknown`] if no response arrived. One use of the token may have been consumed.
pub async fn enroll(token: &str, endpoints: &[String], name: &str) -> Result<Credentials, Error> {
    enroll_unlocked(token, None, endpoints, name).await
}

/// Like [`enroll`], for a cluster with autolock. While autolock is on, the cluster token is valid
/// only together with the `unlock` key. The key itself is never sent.
///
/// # Errors
/// The same as for [`enroll`].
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

    credentials_from(send_with_token(&token, endpoints, |_| Ok(()), request).await?, &key)
}

/// Sends a request to the first member of the token's cluster that is able to serve it. Nothing is
/// sent to a server that `check_server` rejects.
pub async fn send_with_token<C: Call>(
    token: &MemberToken,
    endpoints: &[String],
    check_server: impl Fn(&MemberConnection) -> Result<(), Rejection>,
    request: impl Fn(&TlsSessionId) -> C,
) -> Result<C::Response, Error> {
    let mut remaining = endpoints.to_vec();
    loop {
        let connection = connect_with_token(token, &remaining).await?;
        let asked = connection.endpoint().to_owned();
        remaining.retain(|endpoint| *endpoint != asked);

        match check_server(&connection) {
            Ok(()) => {}
            Err(_) if !remaining.is_empty() => continue,
            Err(rejection) => return Err(rejection.into()),
        }
        match send_with_proof(async { Ok(connection) }, &request, JOIN_TIMEOUT).await {
            // This member is still joining, so try the next one.
            Err(Error::NotDone(NotDone::NoState)) if !remaining.is_empty() => {}
            response => return response,
        }
    }
}

/// Requests a new certificate for a client whose certificate is no longer trusted, with a token of
/// its role. The client keeps its ID. For certificates in files, use [`readmit_in`], which can
/// recover from a lost response.
///
/// # Errors
/// - [`Rejection::InvalidJoinToken`] if the token is malformed, expired or unknown.
/// - [`Rejection::NodeRemoved`] if the node was removed from the cluster.
/// - [`Rejection::CertificateRejected`] if the node is unknown, has a newer certificate, or was
///   excluded by a CA rotation and has not been readmitted.
/// - [`NotDone::TooManyJoinFailures`] after too many attempts with an invalid token.
/// - [`Error::Unknown`] if no response arrived. The cluster may then have recorded a key that this
///   process no longer has.
pub async fn readmit(
    credentials: &Credentials,
    token: &str,
    endpoints: &[String],
) -> Result<Credentials, Error> {
    request_readmission(credentials, &NodeKey::generate(), token, endpoints).await
}

/// Like [`readmit`], but for a client whose files are in `dir`. The new key is written to disk
/// before the request is sent, so the call can be repeated if the response is lost.
///
/// # Errors
/// The same as for [`readmit`], and [`Error::Stopped`] if the files cannot be written.
pub async fn readmit_in(
    dir: impl AsRef<Path>,
    token: &str,
    endpoints: &[String],
) -> Result<RenewalStatus, Error> {
    let dir = dir.as_ref();
    let old = read_credentials_in(dir)?;
    let key = stored_next_key(dir, &old).await?;
    let credentials = request_readmission(&old, &key, token, endpoints).await?;
    let credentials = store(dir, &old, credentials, key).await?;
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
    let request = call::Readmit(readmission_proof(old, key, &token)?);

    match send_with_token(&token, endpoints, |_| Ok(()), |_| request.clone()).await? {
        CaResponse::Done | CaResponse::MustRejoin => {
            let why = "it belongs to a member, which obtains its own certificates while it runs";
            Err(Rejection::invalid("certificate", why).into())
        }
        response => renewed_credentials_from(response, key, old),
    }
}

/// Builds a request for a certificate for `key`, which proves that its sender knows `token` and
/// owns the key of the credentials `old`.
pub fn readmission_proof(
    old: &Credentials,
    key: &NodeKey,
    token: &MemberToken,
) -> Result<ReadmitRequest, Error> {
    let request = key.request();
    Ok(ReadmitRequest {
        secret: token.secret().to_text().into(),
        proof: sign_possession_proof(&old.key, &request)?.into(),
        old: old.chain.first().cloned().unwrap_or_default().into(),
        request: request.into(),
    })
}
