//! Sends single requests to other members. Clients that send many requests use a [connection with
//! retries](crate::connection) instead.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{Call, FromResponse, ServiceResult};
use raft_kv_net::MemberConnection;
use raft_kv_pki::TlsSessionId;
use raft_kv_types::Header;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, Rejection, Unknown};
use raft_kv_types::ext::ErrorExt;

/// Sends a request on a new connection.
pub async fn send_request<C: Call>(
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
    request: C,
    timeout: Duration,
) -> Result<C::Response, Error> {
    send_with_proof(connecting, |_| request, timeout).await
}

/// Sends a request on a new connection. The request is built from the ID of the connection's TLS
/// session, so that it can contain a proof that is bound to that session.
pub async fn send_with_proof<C: Call>(
    connecting: impl Future<Output = Result<MemberConnection, Error>>,
    request: impl FnOnce(&TlsSessionId) -> C,
    timeout: Duration,
) -> Result<C::Response, Error> {
    let exchange = async {
        let connection = connecting.await?;
        let request = request(&connection.session_id()).into();
        Ok(content_of(decode_response(connection.call(request.to_bytes()).await?))?.1)
    };
    tokio::time::timeout(timeout, exchange).await.map_err(|_| Error::Unknown(Unknown::Deadline))?
}

/// Decodes a member's response. If it comes from a newer build and cannot be decoded, it counts as
/// a rejection only if its first bytes identify it as one.
pub fn decode_response(bytes: Bytes) -> ServiceResult {
    ServiceResult::from_bytes(bytes.clone()).unwrap_or_else(|_| match &bytes[..] {
        [0, error @ ..] => Err(Error::of_newer_build(error)),
        _ => Err(Error::Unknown(Unknown::UnreadableResponse)),
    })
}

/// Returns the error for a read-only request that got the wrong kind of response. This means that
/// the other side has a bug or is a newer version.
pub fn unexpected(response: &impl std::fmt::Debug) -> Error {
    let what = format!("unexpected response: {response:?}");
    Error::Rejected(Rejection::Malformed { what: what.chars().take(200).collect() })
}

/// Returns the header and the content of a response, or an error if the response is of another
/// kind.
pub fn content_of<T: FromResponse>(answered: ServiceResult) -> Result<(Header, T), Error> {
    let (header, response) = answered?;
    Ok((
        header,
        T::from_response(response).map_err(|_| Error::Unknown(Unknown::UnreadableResponse))?,
    ))
}

#[cfg(test)]
mod tests {
    use raft_kv_formats::messages::Response;
    use raft_kv_types::PutResponse;
    use raft_kv_types::error::NotDone;

    use super::*;

    const UNREADABLE: Error = Error::Unknown(Unknown::UnreadableResponse);

    /// Decodes `known` with its last byte, a tag, replaced by one that no build has yet.
    fn with_new_tag(known: ServiceResult) -> Error {
        let mut bytes = known.to_bytes().to_vec();
        *bytes.last_mut().unwrap() = u8::MAX;
        decode_response(bytes.into()).unwrap_err()
    }

    #[test]
    fn an_error_of_a_newer_build_keeps_its_class() {
        assert!(matches!(with_new_tag(Err(Rejection::EmptyKey.into())), Error::Rejected(_)));
        assert!(matches!(with_new_tag(Err(Error::NotDone(NotDone::Busy))), Error::NotDone(_)));
        assert_eq!(with_new_tag(Err(Error::Unknown(Unknown::Deadline))), UNREADABLE);
    }

    #[test]
    fn a_write_with_an_unreadable_response_may_have_been_executed() {
        let response = Ok((Header::default(), Response::Done));
        assert_eq!(with_new_tag(response.clone()), UNREADABLE);
        assert_eq!(content_of::<PutResponse>(response), Err(UNREADABLE));
        assert_eq!(decode_response(Bytes::new()), Err(UNREADABLE));
    }
}
