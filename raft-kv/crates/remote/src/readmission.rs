//! The request of a node whose certificate is no longer trusted.

use raft_kv_formats::messages::call;
use raft_kv_net::MemberConnection;
use raft_kv_net::pki::{self, Credentials, NodeKey};
use raft_kv_types::error::Error;
use raft_kv_types::{ReadmitRequest, SecretString};

use crate::certificate_response::next_credentials_from;
use crate::outgoing::{JOIN_TIMEOUT, send_request};

/// Requests a certificate for `key`. The `secret` is that of a token; a worker's can be empty.
pub(crate) async fn send_readmission(
    old: &Credentials,
    key: &NodeKey,
    secret: SecretString,
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
) -> Result<Credentials, Error> {
    let request = key.request();
    let readmission = ReadmitRequest {
        secret,
        proof: pki::sign_possession_proof(&old.key, &request)?.into(),
        old: old.chain.first().cloned().unwrap_or_default().into(),
        request: request.into(),
    };
    let requested = send_request(connecting, call::Readmit(readmission), JOIN_TIMEOUT);
    next_credentials_from(requested.await?, key, old)
}
