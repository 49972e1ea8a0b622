//! Identifies the caller of a QUIC request, and sends the response.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::ServiceResult;
use raft_kv_net::RequestStream;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{Caller, Header, Role};

use super::access::origin::RequestOrigin;
use super::context::Service;

/// How long the last response of a request may take to arrive.
const LAST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The caller of a request, and the node whose certificate it was received with.
pub(crate) fn origin(service: &Service, stream: &RequestStream) -> Result<RequestOrigin, Error> {
    Ok(RequestOrigin::new(caller(service, stream)?, stream.certificate.as_ref()))
}

/// The sender of a request, for the audit log. Unlike [`origin`], it does not fail for an
/// unidentified caller.
pub(crate) fn sender(service: &Service, stream: &RequestStream) -> RequestOrigin {
    let caller = caller(service, stream).unwrap_or(Caller::Anonymous);
    RequestOrigin::new(caller, stream.certificate.as_ref())
}

/// The caller of a request, according to the certificate of the connection.
pub(crate) fn caller(service: &Service, stream: &RequestStream) -> Result<Caller, Error> {
    match stream.identity.map(|identity| identity.role) {
        Some(Role::Manager | Role::Client) => {
            service.access.caller(None, stream.certificate.as_ref())
        }
        // Neither a worker nor a node without a certificate can open a client connection.
        Some(Role::Worker) | None => Err(Rejection::NotAllowed { role: "missing".into() }.into()),
    }
}

/// Sends the last response of a request and waits until it has arrived.
pub(crate) async fn send_response(stream: &mut RequestStream, answered: ServiceResult) {
    let frame = encode_response(stream, answered);
    if stream.send_last(frame).await.is_ok() {
        finish(stream).await;
    }
}

/// Encodes a response, leaving out whatever its recipient may not see.
pub(crate) fn encode_response(stream: &RequestStream, answered: ServiceResult) -> Bytes {
    if stream.identity.is_some() {
        return answered.to_bytes();
    }

    // A joining node learns nothing about this member or the store.
    let redact = |header: Header| Header { cluster: header.cluster, ..Header::default() };
    answered.map(|(header, response)| (redact(header), response)).to_bytes()
}

/// Finishes the stream, and waits until the client has received the responses or has closed the
/// stream.
pub(crate) async fn finish(stream: &mut RequestStream) {
    stream.finish();
    let _ = tokio::time::timeout(LAST_RESPONSE_TIMEOUT, stream.stopped()).await;
}
