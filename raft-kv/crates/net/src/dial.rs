//! Outgoing connections: from a node's own socket to another member, or from a process that is only
//! a client.
//!
//! A connection is returned only after the listener has confirmed the admission. This way a
//! rejection is reported as such, and not as a broken stream later.
//!
//! A rejection keeps its type only if a verified manager sent it. Any other rejection becomes
//! [`Rejection::HandshakeFailed`], so that no caller acts on the word of a stranger.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;
use quinn::{ConnectionError, SendStream};
use raft_kv_pki::endpoints::{connect_first, resolve};
use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::tls::{DialVerifier, ExpectedServer};
use raft_kv_pki::{ConnectionPurpose, Credentials, JoinToken, TLS_NAME, TlsSessionId};
use raft_kv_types::error::{Error, NotDone, Rejection, Unknown};
use raft_kv_types::{KeyDigest, NodeId, Role, one_line};
use tokio::time::Instant;

use crate::access::Access;
use crate::admission::Denial;
use crate::connections::RESET_NO_MEMORY;
use crate::connections::{
    CLOSE_BUSY, CLOSE_DONE, CLOSE_NO_STATE, ConnectionRegistry, RegisteredConnection, register,
};
use crate::endpoint::{ADMITTED, Endpoint, PEER_CONNECTION_ID_BYTES, outgoing_transport};
use crate::frame::{FrameError, FrameReader, write_frames};
use crate::limits;
use crate::live_trust::LiveTrust;
use crate::refusal::refusal_of;
use crate::request::too_many_requests;
use crate::tls::{VerifiedPeer, alert_rejection, client_config};

/// How long one address of a peer may take to respond before the next one is tried.
pub(crate) const NEXT_ADDRESS_DELAY: Duration = Duration::from_secs(1);
/// The QUIC error code that corresponds to TLS alert 0 (RFC 9001, section 4.8).
const CRYPTO_ERROR: u64 = 0x100;
/// How often [`MemberConnection::silence`] checks the connection.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often [`close_after_pause`] reads the clock.
const PAUSE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the error for an address that does not respond. UDP gives no indication of the cause.
pub(crate) fn no_response() -> Error {
    unreachable(
        "there is no response; if the member is running, allow UDP to this port in both \
         directions, with an MTU of at least 1280",
    )
}

fn unreachable(why: impl Into<String>) -> Error {
    Error::NotDone(NotDone::Unreachable(why.into()))
}

/// Translates the TLS alert that closed a connection, if there was one.
fn alert_in(error: &ConnectionError) -> Option<Rejection> {
    let code = match error {
        ConnectionError::ConnectionClosed(close) => close.error_code,
        ConnectionError::TransportError(error) => error.code,
        _ => return None,
    };
    alert_rejection(u64::from(code).checked_sub(CRYPTO_ERROR)?)
}

/// Converts a rejection that did not come from a verified manager.
fn unverified(rejection: Rejection) -> Error {
    let why = match rejection {
        Rejection::CertificateRejected { why } => why,
        other => format!("the server is not a trusted manager, and says: {other}"),
    };
    Rejection::HandshakeFailed { why }.into()
}

/// Explains why a connection attempt failed.
fn failed(error: &ConnectionError, verifier: &DialVerifier) -> Error {
    if let Some(rejection) = verifier.rejection() {
        return unverified(rejection);
    }
    if let Some(Rejection::CertificateRejected { why }) = alert_in(error) {
        return Rejection::HandshakeFailed { why: format!("an unverified server says: {why}") }
            .into();
    }

    match error {
        ConnectionError::TimedOut => no_response(),
        ConnectionError::ApplicationClosed(close)
            if close.error_code.into_inner() == u64::from(CLOSE_BUSY) =>
        {
            unreachable("it has too many connections; try again later, or use another member")
        }
        ConnectionError::ApplicationClosed(close)
            if close.error_code.into_inner() == u64::from(CLOSE_NO_STATE) =>
        {
            Error::NotDone(NotDone::NoState)
        }
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            Error::NotDone(NotDone::Busy)
        }
        ConnectionError::ApplicationClosed(_) => {
            unreachable("the server has closed the connection")
        }
        // The text can contain a reason supplied by the peer, so it is sanitized.
        other => unreachable(one_line(&other.to_string())),
    }
}

/// A connection attempt, with this side's credentials and the verifier for the server's
/// certificate.
struct DialAttempt<'a> {
    purpose: ConnectionPurpose,
    credentials: Option<&'a Credentials>,
    verifier: Arc<DialVerifier>,
    registry: &'a Arc<Mutex<ConnectionRegistry>>,
    /// The member's current trust in other nodes; `None` for a client.
    live: Option<&'a LiveTrust>,
}

impl DialAttempt<'_> {
    /// Explains why the listener closed a connection after the handshake instead of admitting this
    /// side.
    fn not_admitted(&self, connection: &quinn::Connection, error: &ConnectionError) -> Error {
        let has_expired =
            self.credentials.is_some_and(|own| own.check_date(SystemTime::now(), "").is_err());

        match (refusal_of(connection), alert_in(error)) {
            (Some(rejection), _) if self.is_trusted_manager(connection) => rejection.into(),
            (Some(rejection), _) => unverified(rejection),
            // An alert can be forged, but in this case the local clock confirms it.
            (None, Some(alert)) if has_expired => alert.into(),
            (None, _) => failed(error, &self.verifier),
        }
    }

    fn is_trusted_manager(&self, connection: &quinn::Connection) -> bool {
        if !self.verifier.verifies() {
            return false;
        }

        VerifiedPeer::outgoing(connection).is_ok_and(|peer| {
            // A manager that is merely unknown is trusted here, because a member that was offline
            // has missed joins and renewals.
            let is_revoked = |live: &LiveTrust| {
                live.admit(peer.leaf(), Access::Replication, SystemTime::now())
                    .is_err_and(Denial::is_final)
            };
            peer.identity().role == Role::Manager && !self.live.is_some_and(is_revoked)
        })
    }

    /// Connects to `addr`, and waits until the listener has confirmed the admission.
    async fn to(
        &self,
        quinn: &quinn::Endpoint,
        addr: SocketAddr,
    ) -> Result<Arc<RegisteredConnection>, Error> {
        let mut config = client_config(self.purpose, self.credentials, self.verifier.clone())?;
        config.transport_config(Arc::new(outgoing_transport()));
        if self.purpose == ConnectionPurpose::Peer {
            let id = || quinn::ConnectionId::new(&rand::random::<[u8; PEER_CONNECTION_ID_BYTES]>());
            config.initial_dst_cid_provider(Arc::new(id));
        }

        let handshake = async {
            let connecting = quinn
                .connect_with(config, addr, TLS_NAME)
                .map_err(|error| unreachable(error.to_string()))?;
            let connection = connecting.await.map_err(|error| failed(&error, &self.verifier))?;

            let lost = |error: ConnectionError| self.not_admitted(&connection, &error);
            let mut confirmation = connection.accept_uni().await.map_err(lost)?;
            match confirmation.read_to_end(1).await {
                Ok(confirmation) if confirmation == [ADMITTED] => {}
                Err(quinn::ReadToEndError::Read(quinn::ReadError::ConnectionLost(error))) => {
                    return Err(lost(error));
                }
                _ => return Err(unreachable("the server uses an incompatible protocol version")),
            }

            let peer = self
                .verifier
                .verifies()
                .then(|| VerifiedPeer::outgoing(&connection))
                .transpose()?;
            let leaf =
                self.credentials.and_then(|own| own.chain.first()).cloned().unwrap_or_default();

            #[expect(
                clippy::disallowed_methods,
                reason = "the task is a timer that ends with its connection"
            )]
            tokio::spawn(close_after_pause(connection.clone()));
            Ok(register(self.registry, connection, peer, self.purpose, None, leaf))
        };

        tokio::select! {
            // If this process was paused, both branches may be ready, but the connection is dead by
            // then.
            biased;
            () = tokio::time::sleep(limits::HANDSHAKE_TIMEOUT) => Err(no_response()),
            connected = handshake => connected,
        }
    }
}

/// Closes a connection if this process was paused for so long that the peer has timed it out.
///
/// QUIC does not notice this. It finds an old acknowledgement in the socket, mistakes the pause for
/// a round trip, and raises its idle timeout to about three times the pause (RFC 9000, section
/// 10.1).
async fn close_after_pause(connection: quinn::Connection) {
    let mut last_check = Instant::now();
    while tokio::time::timeout(PAUSE_CHECK_INTERVAL, connection.closed()).await.is_err() {
        let now = Instant::now();
        if now - last_check >= limits::IDLE_TIMEOUT {
            return connection.close(CLOSE_DONE.into(), b"the process was paused");
        }
        last_check = now;
    }
}

impl Endpoint {
    /// Connects to the member at `addr` (`host:port`). If `node` is given, the member must have
    /// this ID. It must pass the same admission check as a member that connects to this node.
    pub(crate) async fn dial(
        &self,
        purpose: ConnectionPurpose,
        addr: &str,
        node: Option<NodeId>,
    ) -> Result<Arc<RegisteredConnection>, Error> {
        let trust_changes = self.live().changed();
        let connection = self.dial_unadmitted(purpose, addr, node).await?;
        connection.admit(self.live(), &trust_changes).await?;
        Ok(connection)
    }

    /// Returns the manager at `addr` (`host:port`), whether or not this member admits it. Nothing is
    /// sent to it.
    ///
    /// # Errors
    /// The same as for [`connect_to`](Self::connect_to).
    pub async fn manager_at(&self, addr: &str) -> Result<VerifiedPeer, Error> {
        let connection = self.dial_unadmitted(ConnectionPurpose::Join, addr, None).await?;
        connection.info.peer.clone().ok_or_else(|| unreachable("there is no certificate"))
    }

    /// Checks whether the manager at `addr` (`host:port`) admits this member, whether or not this
    /// member admits it in turn. If `node` is given, the manager must have this ID. Nothing is sent
    /// to it.
    ///
    /// # Errors
    /// The same as for [`connect_to`](Self::connect_to).
    pub async fn check_admitted_at(&self, addr: &str, node: Option<NodeId>) -> Result<(), Error> {
        self.dial_unadmitted(ConnectionPurpose::Client, addr, node).await.map(drop)
    }

    /// Connects as a peer to the server at `addr`, so that this member appears among that server's
    /// [callers](Self::peer_callers) even if it is not admitted.
    pub async fn call_as_peer(&self, addr: &str) {
        let _ = self.dial_unadmitted(ConnectionPurpose::Peer, addr, None).await;
    }

    /// Connects to a manager of this cluster that this member may not know. The connection must not
    /// carry any data.
    async fn dial_unadmitted(
        &self,
        purpose: ConnectionPurpose,
        addr: &str,
        node: Option<NodeId>,
    ) -> Result<Arc<RegisteredConnection>, Error> {
        let trust = self.live().current();
        if node
            .is_some_and(|node| self.live().has_been_removed(&self.live().identity_of_member(node)))
        {
            return Err(unreachable("that node was removed from the cluster"));
        }

        let mut addrs = resolve(addr).await?;
        addrs.retain(|addrs| self.local_addr().is_ipv6() || addrs.is_ipv4());
        let addrs = &addrs;
        let trust = &trust;

        let connect = |index: usize| async move {
            let verifier = DialVerifier::new(trust.expect_member(node));
            // A join connection presents no certificate, so it succeeds even if the other member
            // does not know this member's key.
            let credentials = (purpose != ConnectionPurpose::Join).then_some(&trust.credentials);
            let dial = DialAttempt {
                purpose,
                credentials,
                verifier,
                registry: self.registry(),
                live: Some(self.live()),
            };
            let connection = dial.to(self.quinn(), addrs[index]).await?;

            // Don't send anything to a removed member, whichever address it has.
            let removed =
                connection.identity().is_some_and(|peer| self.live().has_been_removed(&peer));
            if removed {
                return Err(unreachable("the member at this address was removed from the cluster"));
            }
            Ok(connection)
        };

        // A peer keeps only the newest connection from this node, so a second connection is opened
        // only if the first has probably failed.
        let delay = match purpose {
            ConnectionPurpose::Peer => NEXT_ADDRESS_DELAY,
            _ => limits::NEXT_ENDPOINT_DELAY,
        };
        let no_address =
            || unreachable("the name has no address that the listening socket can reach");

        connect_first(addrs.len(), delay, connect)
            .await
            .map_err(|mut errors| errors.pop().unwrap_or_else(no_address))
    }

    /// Connects to the member at `addr` (`host:port`) for requests, with this node's own
    /// certificate. If `node` is given, the member must have this ID.
    ///
    /// # Errors
    /// [`Error::Rejected`] if one side rejects the other, [`Error::NotDone`] if there is no
    /// response.
    pub async fn connect_to(
        &self,
        addr: &str,
        node: Option<NodeId>,
    ) -> Result<MemberConnection, Error> {
        let connection = self.dial(ConnectionPurpose::Client, addr, node).await?;
        Ok(MemberConnection::new(connection, addr, self.registry()))
    }
}

/// A connection to one member, used to send requests. It closes when dropped.
#[derive(Debug)]
pub struct MemberConnection {
    connection: Arc<RegisteredConnection>,
    endpoint: String,
    received: Mutex<ReceivedPackets>,
    _registry: Arc<Mutex<ConnectionRegistry>>,
}

/// The number of packets received as of the last check, and when that number last changed.
#[derive(Debug)]
struct ReceivedPackets {
    count: u64,
    changed: Instant,
}

impl MemberConnection {
    fn new(
        connection: Arc<RegisteredConnection>,
        endpoint: &str,
        registry: &Arc<Mutex<ConnectionRegistry>>,
    ) -> Self {
        let received = Mutex::new(ReceivedPackets { count: 0, changed: Instant::now() });
        Self { connection, endpoint: endpoint.to_owned(), received, _registry: registry.clone() }
    }

    /// Connects to the first of `endpoints` (`host:port`) that admits this client, without opening
    /// a listening socket. An unresponsive endpoint delays the attempt on the next endpoint only
    /// briefly.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the credentials are rejected or the member that responds is not
    /// trusted; [`NotDone::Unreachable`] with the reason of each endpoint if none responds.
    pub async fn connect(
        endpoints: &[String],
        credentials: &Credentials,
        purpose: ConnectionPurpose,
    ) -> Result<Self, Error> {
        let expect = || ExpectedServer::member(credentials);
        Self::first(endpoints, purpose, Some(credentials), expect).await
    }

    /// Connects without a certificate to the first of `endpoints` that proves to belong to the
    /// cluster of `token`. No part of the token is sent.
    ///
    /// # Errors
    /// As for [`connect`](Self::connect).
    pub async fn join(endpoints: &[String], token: &JoinToken) -> Result<Self, Error> {
        let expect = || Ok(ExpectedServer::Pinned(token.root));
        Self::first(endpoints, ConnectionPurpose::Join, None, expect).await
    }

    /// Connects without a certificate to the server at `endpoint`, which can be anyone. Both ends
    /// must [prove](raft_kv_pki::JoinSecret::prove) on this connection that they know a token
    /// before either trusts what the other sends. Never send a secret over this connection.
    ///
    /// # Errors
    /// [`NotDone::Unreachable`] if there is no response.
    pub async fn unverified(endpoint: &str) -> Result<Self, Error> {
        let expect = || Ok(ExpectedServer::Unverified);
        Self::to_endpoint(endpoint, ConnectionPurpose::Join, None, &expect, &Arc::default()).await
    }

    /// Connects to the first of `endpoints` that admits this client, or reports why each of them
    /// failed.
    async fn first(
        endpoints: &[String],
        purpose: ConnectionPurpose,
        credentials: Option<&Credentials>,
        expect: impl Fn() -> Result<ExpectedServer, Rejection>,
    ) -> Result<Self, Error> {
        if endpoints.is_empty() {
            return Err(Rejection::invalid(
                "endpoints",
                "none is given; give at least one host:port",
            )
            .into());
        }

        let expect = &expect;
        let registry = &Arc::default();
        let connect = |index: usize| {
            Self::to_endpoint(&endpoints[index], purpose, credentials, expect, registry)
        };
        let connected = connect_first(endpoints.len(), limits::NEXT_ENDPOINT_DELAY, connect).await;
        let errors = match connected {
            Ok(connection) => return Ok(connection),
            Err(errors) => errors,
        };

        let why = format!(
            "no endpoint could be reached ({}); members listen on UDP, by default on port 2380",
            describe_failures(endpoints, &errors)
        );

        // Prefer a manager's rejection to a failed handshake, because it says more.
        let rejections = errors.into_iter().filter(|error| matches!(error, Error::Rejected(_)));
        let rejection = rejections.min_by_key(Error::is_transient);
        Err(rejection.unwrap_or_else(|| unreachable(why)))
    }

    /// Connects to the first address of `endpoint` that admits this client.
    async fn to_endpoint(
        endpoint: &str,
        purpose: ConnectionPurpose,
        credentials: Option<&Credentials>,
        expect: &impl Fn() -> Result<ExpectedServer, Rejection>,
        registry: &Arc<Mutex<ConnectionRegistry>>,
    ) -> Result<Self, Error> {
        let addrs = &resolve(endpoint).await?;
        let connect = |index: usize| async move {
            let verifier = DialVerifier::new(expect()?);
            let dial = DialAttempt { purpose, credentials, verifier, registry, live: None };
            let quinn = quinn::Endpoint::client(any_port(addrs[index]))
                .map_err(|error| unreachable(error.to_string()))?;
            dial.to(&quinn, addrs[index]).await
        };

        match connect_first(addrs.len(), limits::NEXT_ENDPOINT_DELAY, connect).await {
            Ok(connection) => Ok(Self::new(connection, endpoint, registry)),
            Err(mut errors) => Err(errors.pop().expect("a name has at least one address")),
        }
    }

    /// The ID of the TLS session, with which both ends prove that they know a token.
    pub fn session_id(&self) -> TlsSessionId {
        self.connection.session_id()
    }

    /// Returns the node ID and the key in the server's certificate. On an
    /// [unverified](Self::unverified) connection, the handshake has proved only that the server
    /// owns this key.
    pub fn server_key(&self) -> Option<(NodeId, KeyDigest)> {
        VerifiedPeer::outgoing(&self.connection.quic)
            .ok()
            .map(|peer| (peer.identity().node, peer.key()))
    }

    /// Returns the server's certificates in DER form, leaf first. On an
    /// [unverified](Self::unverified) connection, the handshake has proved only that the server
    /// owns the key of the leaf.
    pub fn server_chain(&self) -> Vec<Vec<u8>> {
        VerifiedPeer::outgoing(&self.connection.quic).map(|peer| peer.chain()).unwrap_or_default()
    }

    /// The access that this member grants to the member at the other end. `None` unless the
    /// connection comes from [`Endpoint::connect_to`].
    pub fn server_access(&self) -> Option<Access> {
        self.connection.access()
    }

    /// Returns the endpoint that responded, spelled as the caller gave it.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Completes when the member has sent nothing for [`limits::SILENCE_TIMEOUT`]. A healthy member
    /// acknowledges keep-alive packets, so silence means that its process hangs or the network is
    /// broken. Cancel safe.
    pub async fn silence(&self) {
        while !self.is_silent() {
            tokio::time::sleep(SILENCE_CHECK_INTERVAL).await;
        }
    }

    fn is_silent(&self) -> bool {
        let packets = self.connection.quic.stats().udp_rx.datagrams;
        let mut received = self.received.lock();
        if received.count != packets {
            *received = ReceivedPackets { count: packets, changed: Instant::now() };
        }
        received.changed.elapsed() >= limits::SILENCE_TIMEOUT
    }

    /// Returns whether the connection is closed, in which case the next call would fail.
    pub fn is_closed(&self) -> bool {
        self.connection.quic.close_reason().is_some()
    }

    /// Returns the rejection with which the member closed the connection, if any.
    pub fn refusal(&self) -> Option<Rejection> {
        refusal_of(&self.connection.quic)
    }

    /// Sends a request and waits for its single response. There is no deadline. If the call is
    /// cancelled, the outcome is unknown.
    ///
    /// # Errors
    /// [`Error::NotDone`] if the request was not sent, [`Error::Unknown`] if it was sent but no
    /// response arrived.
    pub async fn call(&self, request: Bytes) -> Result<Bytes, Error> {
        let mut stream = self.open_stream(request).await?;
        stream.finish();
        stream.next().await?.ok_or(Error::Unknown(Unknown::ConnectionLost))
    }

    /// Sends a request on a new stream, which stays open in both directions.
    ///
    /// # Errors
    /// [`Error::NotDone`] if the request was not sent completely, [`Error::Rejected`] if it is too
    /// large or the peer closed the connection with a rejection.
    pub async fn open_stream(&self, request: Bytes) -> Result<ResponseStream, Error> {
        if request.len() > limits::MAX_REQUEST_FRAME_BYTES {
            let len = request.len() as u64;
            let max = limits::MAX_REQUEST_FRAME_BYTES as u64;
            return Err(Rejection::RequestTooLarge { len, max }.into());
        }

        let not_sent = |error: &ConnectionError| match self.refusal() {
            Some(rejection) => Error::Rejected(rejection),
            None => {
                unreachable(format!("the connection broke before the request was sent ({error})"))
            }
        };
        let (send, recv) =
            self.connection.quic.open_bi().await.map_err(|error| not_sent(&error))?;
        let recv = FrameReader::new(recv, limits::MAX_RESPONSE_FRAME_BYTES);
        let mut stream = ResponseStream { send, recv, connection: self.connection.clone() };

        // The server never processes a truncated frame, so a failure here means that nothing was
        // done.
        match write_frames(&mut stream.send, [request]).await {
            Ok(()) => Ok(stream),
            Err(quinn::WriteError::ConnectionLost(error)) => Err(not_sent(&error)),
            // The server responded early and stopped reading. Its response contains the reason.
            Err(quinn::WriteError::Stopped(_)) => Ok(stream),
            Err(error) => Err(unreachable(error.to_string())),
        }
    }
}

/// Returns a wildcard address with an ephemeral port, in the same address family as `to`.
pub(crate) fn any_port(to: SocketAddr) -> SocketAddr {
    match to {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    }
}

/// The responses to one request. Dropping this value asks the server to stop.
pub struct ResponseStream {
    send: SendStream,
    recv: FrameReader,
    connection: Arc<RegisteredConnection>,
}

impl ResponseStream {
    /// Closes the sending side of the stream, which tells the server that no more frames follow.
    pub fn finish(&mut self) {
        let _ = self.send.finish();
    }

    /// Returns the next response; `None` after the last one. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the connection failed or the server gave up, [`Error::Rejected`] if
    /// the server closed the connection with a rejection, and [`Error::NotDone`] if it had no memory
    /// for the request.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        self.recv.next().await.map_err(|error| match (error, refusal_of(&self.connection.quic)) {
            (FrameError::Lost(quinn::ReadError::ConnectionLost(_)), Some(rejection)) => {
                rejection.into()
            }
            (FrameError::Lost(quinn::ReadError::Reset(code)), _)
                if code == RESET_NO_MEMORY.into() =>
            {
                too_many_requests()
            }
            _ => Error::Unknown(Unknown::ConnectionLost),
        })
    }
}

impl std::fmt::Debug for ResponseStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ResponseStream(..)")
    }
}

/// For tests: connects with the trusted roots of `trusting` but without a certificate. Only the
/// join protocol admits such a client.
#[cfg(test)]
pub(crate) async fn without_certificate(
    addr: &str,
    trusting: &Credentials,
    purpose: ConnectionPurpose,
) -> Result<MemberConnection, Error> {
    MemberConnection::first(&[addr.to_owned()], purpose, None, || ExpectedServer::member(trusting))
        .await
}

/// Says why each endpoint has failed. Endpoints with the same reason are listed together, so that
/// its advice appears only once.
fn describe_failures(endpoints: &[String], errors: &[Error]) -> String {
    let mut groups: Vec<(Vec<&str>, String)> = Vec::new();
    for (endpoint, error) in endpoints.iter().zip(errors) {
        let reason = match error {
            Error::NotDone(why) => why.to_string(),
            error => error.to_string(),
        };
        match groups.iter_mut().find(|(_, known)| *known == reason) {
            Some((group, _)) => group.push(endpoint),
            None => groups.push((vec![endpoint], reason)),
        }
    }

    let described = groups.iter().map(|(group, reason)| format!("{}: {reason}", group.join(", ")));
    described.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_with_the_same_failure_share_its_advice() {
        let endpoints = ["a:1", "b:1", "c:1"].map(String::from);
        let errors = ["silent", "unknown host", "silent"].map(|why| unreachable(why.to_owned()));
        assert_eq!(describe_failures(&endpoints, &errors), "a:1, c:1: silent; b:1: unknown host");
    }
}
