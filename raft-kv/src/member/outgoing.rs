//! Single requests to other members. Clients that send many use a connection with retries instead.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_net::MemberConnection;
use raft_kv_net::pki::{ConnectionPurpose, Credentials};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection, Unknown};

/// Timeout of a request with a token.
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends a request to the first of `endpoints` that responds.
pub(crate) async fn request_with_certificate(
    endpoints: &[String],
    credentials: &Credentials,
    request: Request,
    timeout: Duration,
) -> Result<Response, Error> {
    let connecting = MemberConnection::connect(endpoints, credentials, ConnectionPurpose::Client);
    send_request(connecting, request, timeout).await
}

/// Sends a request on a new connection.
pub(crate) async fn send_request(
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
    request: Request,
    timeout: Duration,
) -> Result<Response, Error> {
    let asked = async {
        let connection = connecting.await?;
        Ok(decode_response(connection.call(request.to_bytes()).await?)?.1)
    };
    tokio::time::timeout(timeout, asked).await.map_err(|_| Error::Unknown(Unknown::Deadline))?
}

/// Decodes a response of a member.
pub(crate) fn decode_response(bytes: Bytes) -> ServiceResult {
    ServiceResult::from_bytes(bytes)
        .unwrap_or_else(|error| Err(Rejection::Malformed { what: error.to_string() }.into()))
}

/// The error for a response of the wrong kind. The other side has a bug or a newer version.
pub(crate) fn unexpected(reply: &impl std::fmt::Debug) -> Error {
    let what = format!("unexpected response: {reply:?}");
    Error::Rejected(Rejection::Malformed { what: what.chars().take(200).collect() })
}

/// The header and the value of the expected response, or the error for any other response.
macro_rules! expect_response {
    ($answered:expr, $pattern:pat => $value:expr) => {
        match $answered? {
            (header, $pattern) => Ok((header, $value)),
            (_, other) => Err($crate::member::outgoing::unexpected(&other)),
        }
    };
}
pub(crate) use expect_response;
