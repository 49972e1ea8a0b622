//! Incoming requests. Each one has its own stream, on which one or several responses are sent.
//!
//! A request holds memory of the [`MemoryPool`] from the moment that its stream is accepted. The
//! memory for a response is attached to the response's bytes, because QUIC keeps these until the
//! client has acknowledged them. A handler therefore cannot use memory that is not accounted for,
//! however slow the client is.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use quinn::{ReadExactError, RecvStream, SendStream};
use raft_kv_pki::{Identity, TlsSessionId};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::{KeyDigest, NodeId};
use tokio::time::{Instant, timeout};

use crate::client_certificate::ClientCertificate;
use crate::connections::{RESET_NO_MEMORY, RegisteredConnection};
use crate::fair_share::{BudgetShare, FairBudget, Turn};
use crate::frame::length_prefix;
use crate::limits::{
    CLIENT_SILENCE_TIMEOUT, MAX_JOIN_FRAME_BYTES, MAX_REQUEST_FRAME_BYTES, OPEN_REQUEST_BYTES,
    REQUEST_READ_TIMEOUT, RESPONSE_STALL_TIMEOUT, SMALL_RESPONSE_BYTES, UNCOUNTED_RESPONSE_BYTES,
};
use crate::live_trust::LiveTrust;
use crate::memory_pool::{MemoryPool, with_reservation};
use crate::tls::VerifiedPeer;

/// Memory that a request over QUIC is charged in addition while parts of it are missing, in bytes.
/// QUIC's reassembly buffer can waste this much on a single stream.
const REASSEMBLY_BYTES: usize = 32 * 1024;
/// The memory that QUIC needs for an unacknowledged frame in addition to its content, in bytes.
const SENT_FRAME_OVERHEAD_BYTES: usize = 256;

/// A connection from a client, or from a member that forwards requests of its clients.
#[derive(Debug)]
pub struct ClientConn {
    pub(crate) connection: Arc<RegisteredConnection>,
    pub(crate) pool: Arc<MemoryPool>,
    pub(crate) live: Arc<LiveTrust>,
}

impl ClientConn {
    /// Returns the next request; `None` after the connection has ended. The connection stays open
    /// until this value and all of its streams are dropped.
    ///
    /// If the client has used up its share of the memory, its requests are refused and skipped.
    /// They cannot wait, because QUIC would buffer their data in the meantime.
    pub async fn next_stream(&self) -> Option<RequestStream> {
        let peer = self.connection.identity()?;
        loop {
            let (mut send, recv) = self.connection.quic.accept_bi().await.ok()?;
            if let Some(memory) = reserve(&self.pool.requests, peer, OPEN_REQUEST_BYTES) {
                let stream = RequestStream::new(&self.connection, &self.pool, send, recv);
                return Some(RequestStream {
                    memory: Some(memory),
                    removals: Some(self.live.clone()),
                    ..stream
                });
            }

            // Unlike a response, a reset needs no buffer. It fails if the client has given up.
            let _ = send.reset(RESET_NO_MEMORY.into());
        }
    }
}

fn reserve(
    share: &Arc<FairBudget<NodeId>>,
    peer: Identity,
    bytes: usize,
) -> Option<BudgetShare<NodeId>> {
    share.try_take_as(peer.node, bytes, peer.role.is_member())
}

/// The error for a client that has used up its share of the memory for requests.
pub(crate) fn too_many_requests() -> Error {
    Error::NotDone(NotDone::limit_reached("unfinished requests of this member"))
}

/// A connection from a joining node, which is not authenticated.
#[derive(Debug)]
pub struct JoinConn {
    pub(crate) connection: Arc<RegisteredConnection>,
    pub(crate) from: SocketAddr,
    pub(crate) pool: Arc<MemoryPool>,
}

impl JoinConn {
    /// Returns the address at which the joining node completed the handshake. The connection's
    /// current address could be forged.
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
        let accepted = timeout(REQUEST_READ_TIMEOUT, self.connection.quic.accept_bi()).await;
        let (send, recv) = accepted.ok()?.ok()?;
        Some(RequestStream::new(&self.connection, &self.pool, send, recv))
    }
}

/// A request and the stream for its responses.
pub struct RequestStream {
    /// The sender of the request; `None` for a joining node.
    pub identity: Option<Identity>,
    /// The sender's certificate; `None` for a joining node.
    pub certificate: Option<ClientCertificate>,
    send: SendStream,
    /// `None` once the request has been read.
    recv: Option<RecvStream>,
    /// The memory for the request. A joining node has none, because it can only send one small
    /// request at a time.
    memory: Option<BudgetShare<NodeId>>,
    /// Knows whether the sender has been removed; `None` if it receives its response regardless.
    removals: Option<Arc<LiveTrust>>,
    pool: Arc<MemoryPool>,
    connection: Arc<RegisteredConnection>,
}

impl RequestStream {
    fn new(
        connection: &Arc<RegisteredConnection>,
        pool: &Arc<MemoryPool>,
        send: SendStream,
        recv: RecvStream,
    ) -> Self {
        Self {
            identity: connection.identity(),
            certificate: connection.info.peer.as_ref().map(|peer| peer.certificate().clone()),
            send,
            recv: Some(recv),
            memory: None,
            removals: None,
            pool: pool.clone(),
            connection: connection.clone(),
        }
    }

    /// The public key of the sender's verified certificate; `None` for a joining node.
    pub fn key(&self) -> Option<KeyDigest> {
        self.connection.info.peer.as_ref().map(VerifiedPeer::key)
    }

    /// Returns the request, which must arrive within [`REQUEST_READ_TIMEOUT`]. Returns `None` if
    /// there is none, or if it has been read already. Data that follows the request is discarded.
    ///
    /// # Errors
    /// [`Rejection::RequestTooLarge`] or [`NotDone::LimitReached`], after which a response can
    /// still be sent; [`NotDone::Deadline`]; [`Unknown::ConnectionLost`].
    pub async fn recv(&mut self) -> Result<Option<Bytes>, Error> {
        // Dropping this half of the stream frees its buffers, and tells the client to stop sending.
        let Some(mut recv) = self.recv.take() else { return Ok(None) };

        let received = timeout(REQUEST_READ_TIMEOUT, self.receive(&mut recv)).await;
        let received = received.unwrap_or(Err(Error::NotDone(NotDone::Deadline)));

        // This releases the memory for reassembly.
        let kept = if let Ok(Some(request)) = &received { request.len() } else { 0 };
        self.charge(kept)?;
        received
    }

    async fn receive(&mut self, recv: &mut RecvStream) -> Result<Option<Bytes>, Error> {
        let failed = |error| match error {
            ReadExactError::FinishedEarly(_) => {
                Rejection::Malformed { what: "it is truncated".into() }.into()
            }
            ReadExactError::ReadError(_) => Error::Unknown(Unknown::ConnectionLost),
        };

        let mut prefix = [0; 4];
        match self.read_exact(recv, &mut prefix).await? {
            Err(ReadExactError::FinishedEarly(0)) => return Ok(None),
            read => read.map_err(failed)?,
        }

        let len = u32::from_le_bytes(prefix) as usize;
        let max =
            if self.identity.is_some() { MAX_REQUEST_FRAME_BYTES } else { MAX_JOIN_FRAME_BYTES };
        if len > max {
            return Err(Rejection::RequestTooLarge { len: len as u64, max: max as u64 }.into());
        }

        self.charge(len)?;
        let mut request = vec![0; len];
        self.read_exact(recv, &mut request).await?.map_err(failed)?;
        Ok(Some(request.into()))
    }

    /// Fills `buffer`. If the data has not all arrived yet, the request is charged for QUIC's
    /// reassembly buffer, and the outer result is an error if there is no memory for that.
    async fn read_exact(
        &mut self,
        recv: &mut RecvStream,
        buffer: &mut [u8],
    ) -> Result<Result<(), ReadExactError>, Error> {
        let len = buffer.len();
        let mut read = pin!(recv.read_exact(buffer));
        if let Poll::Ready(read) = read.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return Ok(read);
        }

        self.charge(len + REASSEMBLY_BYTES)?;
        Ok(read.await)
    }

    /// Sets the memory charged to this request to `bytes`, with a minimum of
    /// [`OPEN_REQUEST_BYTES`]. Call this if the decoded request is much larger than its frame.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if the client has used up its share.
    pub fn charge(&mut self, bytes: usize) -> Result<(), Error> {
        let bytes = bytes.max(OPEN_REQUEST_BYTES);
        let fits = self.memory.as_mut().is_none_or(|memory| memory.resize(bytes));
        if fits { Ok(()) } else { Err(too_many_requests()) }
    }

    /// Moves the request's memory to the share for streams. Call this for a request that stays open
    /// for as long as its client likes, so that it leaves room for short requests.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if the client has too many open streams.
    pub fn keep_open(&mut self) -> Result<(), Error> {
        let (Some(peer), Some(memory)) = (self.identity, &mut self.memory) else { return Ok(()) };
        let what = "open streams that fit into the setting `memory` of this member";
        *memory = reserve(&self.pool.streams, peer, memory.amount())
            .ok_or_else(|| Error::NotDone(NotDone::limit_reached(what)))?;
        Ok(())
    }

    /// Lets the sender receive the response even if it has been removed by then. This is for a write,
    /// which is authorized when it is applied, and which may remove its own sender.
    pub fn respond_despite_removal(&mut self) {
        self.removals = None;
    }

    /// Reserves the memory for a response of `bytes` bytes, unless that would mean waiting. A
    /// handler that can build its response again should then drop it, and call
    /// [`reserve`](Self::reserve).
    pub fn try_reserve(&self, bytes: usize) -> Option<Turn> {
        let node = self.identity.map(|peer| peer.node);
        self.pool.responses(bytes).try_turn(node, bytes + SENT_FRAME_OVERHEAD_BYTES)
    }

    /// Waits for the memory for a response of `bytes` bytes. Cancel safe.
    ///
    /// # Errors
    /// [`Unknown::ConnectionLost`] if the client has closed the connection or cancelled the request.
    pub async fn reserve(&self, bytes: usize) -> Result<Turn, Error> {
        let node = self.identity.map(|peer| peer.node);
        let turn = self.pool.responses(bytes).turn(node, bytes + SENT_FRAME_OVERHEAD_BYTES);

        // A closed connection keeps its unsent responses until all of its streams are dropped, so
        // this stream could otherwise wait forever for the memory that it keeps in use itself.
        tokio::select! {
            turn = turn => Ok(turn),
            () = self.stopped() => Err(Error::Unknown(Unknown::ConnectionLost)),
        }
    }

    /// Sends one response. Waits if there is no memory for it, or if the client reads too slowly.
    ///
    /// # Errors
    /// [`Unknown::ConnectionLost`] if the client is gone, has been removed, or has stopped reading.
    pub async fn send(&mut self, frame: Bytes) -> Result<(), Error> {
        let len = frame.len();
        if let Some(turn) = self.try_reserve(len) {
            return self.send_reserved(frame, turn).await;
        }

        // The frame stays in memory while it waits. Memory for a large frame was reserved before
        // the frame was built, or the frame belongs to one of a few backups. However, there can be
        // very many small frames, so they are charged to the request.
        let is_small = (UNCOUNTED_RESPONSE_BYTES + 1..=SMALL_RESPONSE_BYTES).contains(&len);
        let charged = self.memory.as_ref().map_or(0, BudgetShare::amount);
        if is_small && self.charge(charged + len).is_err() {
            return Err(self.abort());
        }

        let turn = self.reserve(len).await?;
        self.charge(charged)?;
        self.send_reserved(frame, turn).await
    }

    /// Like [`send`](Self::send), with the memory that was [reserved](Self::reserve) for `frame`.
    ///
    /// # Errors
    /// The same errors as [`send`](Self::send).
    pub async fn send_reserved(&mut self, frame: Bytes, mut turn: Turn) -> Result<(), Error> {
        turn.keep(frame.len() + SENT_FRAME_OVERHEAD_BYTES);
        self.write(frame, turn).await
    }

    /// Like [`send`](Self::send), for the last response. A tiny response takes over the request's
    /// memory, so it never waits for other responses.
    ///
    /// # Errors
    /// The same errors as [`send`](Self::send).
    pub async fn send_last(&mut self, frame: Bytes) -> Result<(), Error> {
        if frame.len() > UNCOUNTED_RESPONSE_BYTES {
            return self.send(frame).await;
        }
        self.charge(0)?;
        let memory = self.memory.take();
        self.write(frame, memory).await
    }

    /// Passes a frame to QUIC, which drops `reservation` when it no longer needs the frame.
    async fn write(&mut self, frame: Bytes, reservation: impl Send + 'static) -> Result<(), Error> {
        if let (Some(live), Some(peer)) = (&self.removals, &self.identity)
            && live.has_been_removed(peer)
        {
            self.connection.refuse(&Rejection::NodeRemoved);
            return Err(self.abort());
        }

        let prefix = length_prefix(&frame);
        let mut chunks = [prefix, with_reservation(frame, reservation)];
        let mut rest = &mut chunks[..];
        let mut last_progress = Instant::now();

        while !rest.is_empty() {
            match timeout(RESPONSE_STALL_TIMEOUT, self.send.write_chunks(rest)).await {
                Ok(Ok(written)) => {
                    rest = &mut rest[written.chunks..];
                    last_progress = Instant::now();
                }
                Ok(Err(_)) => return Err(self.abort()),
                Err(_stalled) => {
                    let is_silent = last_progress.elapsed() >= CLIENT_SILENCE_TIMEOUT;
                    if is_silent || self.pool.has_waiting_responses() {
                        return Err(self.abort());
                    }
                }
            }
        }
        Ok(())
    }

    /// Discards the responses that have not arrived yet, and returns the error for the handler.
    fn abort(&mut self) -> Error {
        // This fails if the stream is closed already.
        let _ = self.send.reset(0_u32.into());
        Error::Unknown(Unknown::ConnectionLost)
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
