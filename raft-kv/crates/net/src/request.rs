//! Incoming requests. Each one has its own stream, on which one or several responses are sent.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use quinn::SendStream;
use raft_kv_pki::{Identity, TlsSessionId};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{KeyDigest, NodeId};

use crate::client_certificate::ClientCertificate;
use crate::connections::RegisteredConnection;
use crate::fair_share::BudgetShare;
use crate::frame::{FrameError, FrameReader, framed};
use crate::limits::{
    CLIENT_SILENCE_TIMEOUT, MAX_JOIN_FRAME_BYTES, MAX_REQUEST_FRAME_BYTES, REQUEST_READ_TIMEOUT,
};
use crate::tls::VerifiedPeer;

/// A connection from a client, or from a member that forwards requests of its clients.
#[derive(Debug)]
pub struct ClientConn(pub(crate) Arc<RegisteredConnection>);

impl ClientConn {
    /// Returns the next request; `None` after the connection has ended. The connection stays open
    /// until this value and all of its streams are dropped.
    pub async fn next_stream(&self) -> Option<RequestStream> {
        next_stream(&self.0, MAX_REQUEST_FRAME_BYTES).await
    }
}

/// A connection from a joining node, which is not authenticated.
#[derive(Debug)]
pub struct JoinConn {
    pub(crate) connection: Arc<RegisteredConnection>,
    pub(crate) from: SocketAddr,
}

impl JoinConn {
    /// The address at which the joining node has received the handshake. A later one could be
    /// forged.
    pub fn remote_addr(&self) -> SocketAddr {
        self.from
    }

    /// The ID of the TLS session, with which both ends prove that they know a token.
    pub fn session_id(&self) -> TlsSessionId {
        self.connection.session_id()
    }

    /// Returns the next request; `None` after the connection has ended.
    pub async fn next_stream(&self) -> Option<RequestStream> {
        // Unauthenticated peers must not keep idle connections open.
        let next = next_stream(&self.connection, MAX_JOIN_FRAME_BYTES);
        tokio::time::timeout(REQUEST_READ_TIMEOUT, next).await.ok()?
    }
}

async fn next_stream(connection: &Arc<RegisteredConnection>, max: usize) -> Option<RequestStream> {
    let (send, recv) = connection.quic.accept_bi().await.ok()?;
    Some(RequestStream {
        identity: connection.identity(),
        certificate: connection.info.peer.as_ref().map(|peer| peer.certificate().clone()),
        send,
        recv: FrameReader::new(recv, max),
        _reserved: None,
        connection: connection.clone(),
    })
}

/// A request and the stream for its responses.
pub struct RequestStream {
    /// The sender of the request; `None` for a joining node.
    pub identity: Option<Identity>,
    /// The sender's certificate; `None` for a joining node.
    pub certificate: Option<ClientCertificate>,
    send: SendStream,
    recv: FrameReader,
    /// The memory for the last request, until the stream ends.
    _reserved: Option<BudgetShare<NodeId>>,
    connection: Arc<RegisteredConnection>,
}

impl RequestStream {
    /// The public key of the sender's verified certificate; `None` for a joining node.
    pub fn key(&self) -> Option<KeyDigest> {
        self.connection.info.peer.as_ref().map(VerifiedPeer::key)
    }

    /// Returns the request, which must arrive within [`REQUEST_READ_TIMEOUT`]; `None` if there is
    /// none.
    ///
    /// # Errors
    /// [`Rejection::RequestTooLarge`] or [`NotDone::LimitReached`], after which a response can
    /// still be sent; [`NotDone::Deadline`]; [`Unknown::ConnectionLost`].
    pub async fn recv(&mut self) -> Result<Option<Bytes>, Error> {
        let received = tokio::time::timeout(REQUEST_READ_TIMEOUT, self.receive()).await;
        let received = received.unwrap_or(Err(Error::NotDone(NotDone::Deadline)));
        if received.is_err() {
            self.recv.stop();
        }
        received
    }

    async fn receive(&mut self) -> Result<Option<Bytes>, Error> {
        let failed = |error: FrameError| match error {
            FrameError::TooLarge { len, max } => {
                Error::from(Rejection::RequestTooLarge { len, max })
            }
            FrameError::Truncated => Rejection::Malformed { what: "it is truncated".into() }.into(),
            FrameError::Lost(_) => Error::Unknown(Unknown::ConnectionLost),
        };
        let Some(len) = self.recv.next_len().await.map_err(failed)? else { return Ok(None) };
        self._reserved = self.connection.reserve(len)?;
        self.recv.next().await.map_err(failed)
    }

    /// Sends one response. Waits if the client reads too slowly.
    ///
    /// # Errors
    /// [`Unknown::ConnectionLost`] if the client is gone, or has read nothing for
    /// [`CLIENT_SILENCE_TIMEOUT`].
    pub async fn send(&mut self, answer: Bytes) -> Result<(), Error> {
        let mut chunks = framed([answer]);
        let mut rest = &mut chunks[..];
        while !rest.is_empty() {
            let written =
                tokio::time::timeout(CLIENT_SILENCE_TIMEOUT, self.send.write_chunks(rest)).await;
            let Ok(Ok(written)) = written else {
                // This frees the data that waits. It fails if the stream is closed already.
                let _ = self.send.reset(0_u32.into());
                return Err(Error::Unknown(Unknown::ConnectionLost));
            };
            rest = &mut rest[written.chunks..];
        }
        Ok(())
    }

    /// Ends the stream of responses. Dropping this value does the same.
    pub fn finish(&mut self) {
        let _ = self.send.finish();
    }

    /// Completes when the client stops reading responses.
    pub fn stopped(&self) -> impl Future<Output = ()> + Send + Sync + 'static {
        let stopped = self.send.stopped();
        async move {
            let _ = stopped.await;
        }
    }
}

impl std::fmt::Debug for RequestStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RequestStream").field("identity", &self.identity).finish_non_exhaustive()
    }
}
