//! Single requests to other members. Clients that send many use a connection with retries instead.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Call, FromResponse, ServiceResult};
use raft_kv_net::MemberConnection;
use raft_kv_net::pki::TlsSessionId;
use raft_kv_types::Header;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection, Unknown};

/// Timeout of a request with a token.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a request on a new connection.
pub async fn send_request<C: Call>(
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
    request: C,
    timeout: Duration,
) -> Result<C::Response, Error> {
    send_with_proof(connecting, |_| request, timeout).await
}

/// Sends a request on a new connection. It is made for the ID of the connection's TLS session.
pub async fn send_with_proof<C: Call>(
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
    request: impl FnOnce(&TlsSessionId) -> C,
    timeout: Duration,
) -> Result<C::Response, Error> {
    let asked = async {
        let connection = connecting.await?;
        let request = request(&connection.session_id()).into();
        Ok(content_of(decode_response(connection.call(request.to_bytes()).await?))?.1)
    };
    tokio::time::timeout(timeout, asked).await.map_err(|_| Error::Unknown(Unknown::Deadline))?
}

/// Decodes a response of a member.
pub fn decode_response(bytes: Bytes) -> ServiceResult {
    ServiceResult::from_bytes(bytes)
        .unwrap_or_else(|error| Err(Rejection::Malformed { what: error.to_string() }.into()))
}

/// The error for a response of the wrong kind. The other side has a bug or a newer version.
pub fn unexpected(reply: &impl std::fmt::Debug) -> Error {
    let what = format!("unexpected response: {reply:?}");
    Error::Rejected(Rejection::Malformed { what: what.chars().take(200).collect() })
}

/// The header and the content of a response, or the error for a response of another kind.
pub fn content_of<T: FromResponse>(answered: ServiceResult) -> Result<(Header, T), Error> {
    let (header, response) = answered?;
    Ok((header, T::from_response(response).map_err(|other| unexpected(&other))?))
}
