//! Accepts connections, and identifies each client with a TLS handshake. No HTTP is read before the
//! client has been admitted.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

#[cfg(any(target_os = "linux", test))]
use raft_kv::serving::limits;
use raft_kv::serving::{ENROLLMENT_NAME, HandshakeError, LogLimit};
use rustix::net::sockopt;
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;

use super::client_limits::{ConnectionSlot, TOO_MANY};
use super::connection::{Client, MaybeTls, serve};
use super::context::{ListenerContext, ListenerState};
use super::enrollment;
use super::http_server::KEEP_ALIVE;
use super::socket;
use super::socket::{Protocols, Socket, Stream};

/// Pause after a failed `accept`, which is most likely caused by a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The interval between TCP keepalive probes, after the first probe has gone unanswered.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Waits for the next connection on `port`. Errors, such as a lack of file descriptors, are logged
/// and retried.
pub(super) async fn next_connection<T>(
    port: &str,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<io::Result<T>>,
) -> T {
    static FAILED: LogLimit = LogLimit::new();
    loop {
        let error = match std::future::poll_fn(&mut poll).await {
            Ok(accepted) => return accepted,
            Err(error) => error,
        };

        if let Some(omitted) = FAILED.admit() {
            tracing::warn!(%error, port, omitted, "failed to accept a connection");
        }
        tokio::time::sleep(ACCEPT_PAUSE).await;
    }
}

/// Accepts connections until it is aborted.
pub(super) async fn accept(shared: Arc<ListenerContext>, socket: Socket) {
    static REFUSED: LogLimit = LogLimit::new();
    loop {
        let (stream, from) =
            next_connection("etcd API", |context| socket.poll_accept(context)).await;

        let is_known = shared.known.contains(from.ip(), socket::local_ip(&stream));
        if let Some(slot) = shared.connections.accept(from.ip(), is_known) {
            let connection =
                NewConnection { stream, protocols: socket.protocols, from, is_known, slot };
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one connection, and a failure closes it"
            )]
            tokio::spawn(start_connection(shared.clone(), connection));
            continue;
        }

        shared.metrics.handshake_rejected(TOO_MANY);
        if let Some(omitted) = REFUSED.admit() {
            let open = shared.connections.used();
            tracing::warn!(
                %from,
                open,
                omitted,
                "refused a client: there are too many connections, or too many from its address; \
                 close idle ones, or raise the setting `memory` or the limit on open files"
            );
        }
        shared.close_unused();
    }
}

/// A connection whose client is not admitted yet.
struct NewConnection {
    stream: Stream,
    protocols: Protocols,
    from: SocketAddr,
    /// Whether it comes from this machine, or from an address that has previously presented a valid
    /// certificate.
    is_known: bool,
    slot: ConnectionSlot,
}

/// The outcome for a connection after its handshake.
#[allow(clippy::large_enum_variant, reason = "it is taken apart at once")]
enum Admitted {
    Client(Client),
    /// The client has no certificate, and may only request one.
    Enrollment(TlsStream<Stream>, ConnectionSlot),
}

/// Identifies the client. This involves a TLS handshake if the socket requires TLS, or if the
/// client begins a handshake.
async fn admit_client(
    shared: &ListenerContext,
    connection: NewConnection,
) -> Result<Admitted, HandshakeError> {
    let NewConnection { stream, protocols, from, is_known, slot } = connection;
    if let Stream::Left(tcp) = &stream {
        set_options(tcp).map_err(|error| HandshakeError::from_io_error(&error))?;
    }

    let mut peer = None;
    // Our own clients verify the member's certificate even on a port that etcd clients use without
    // TLS.
    let stream = if protocols.tls || socket::begins_with_tls(&stream).await {
        let stream = handshake(shared, stream, from.ip(), is_known).await?;
        if is_for_enrollment(stream.get_ref().1.server_name()) {
            return Ok(Admitted::Enrollment(stream, slot));
        }
        peer = shared.trust.https_peer(stream.get_ref().1, &shared.policy)?;
        MaybeTls::Left(stream)
    } else {
        MaybeTls::Right(stream)
    };

    let certificate = match &peer {
        Some(peer) => {
            // The certificate chain is valid. The node must also be admitted before anything is
            // served.
            shared.trust.https_admitted(peer).await?;
            peer.certificate().clone()
        }
        None => shared.trust.anonymous_client(from.ip()),
    };

    let certificate = certificate.received_from(from).with_rights(shared.policy.rights);
    let slots = shared.admit(slot, from.ip(), certificate.identity())?;

    if peer.is_some() {
        shared.known.insert(from.ip());
    }
    Ok(Admitted::Client(Client { stream, protocols, peer, certificate, slots }))
}

fn is_for_enrollment(server_name: Option<&str>) -> bool {
    server_name == Some(ENROLLMENT_NAME)
}

/// Starts a task for the connection if its client is admitted.
async fn start_connection(shared: Arc<ListenerContext>, connection: NewConnection) {
    static REJECTED: LogLimit = LogLimit::new();
    // Subscribe before the handshake, so that no change of trust during the handshake is missed.
    let changed = shared.trust.changed();
    let from = connection.from;

    match admit_client(&shared, connection).await {
        Ok(Admitted::Client(client)) => {
            #[expect(
                clippy::disallowed_methods,
                reason = "the task serves one connection, and a failure closes it"
            )]
            tokio::spawn(serve(shared, client, changed));
        }
        Ok(Admitted::Enrollment(stream, _slot)) => {
            let mut state = shared.state.clone();
            let served = Box::pin(enrollment::serve(shared.etcd.clone(), stream, from));
            tokio::select! {
                _ = shared.enrollments.run(served) => {}
                _ = state.wait_for(|state| !matches!(state, ListenerState::Open)) => {}
            }
        }
        Err(fault) => {
            shared.metrics.handshake_rejected(fault.reason);
            if let Some(omitted) = REJECTED.admit() {
                let reason = fault.reason;
                tracing::warn!(%from, reason, why = %fault, omitted, "rejected a client's TLS handshake");
            }
        }
    }
}

/// Makes the kernel close a connection whose client has vanished, or has stopped accepting data.
fn set_options(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEP_ALIVE)?;
    sockopt::set_tcp_keepintvl(stream, PROBE_INTERVAL)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(stream, limits::CLIENT_SILENCE_TIMEOUT.as_millis() as u32)?;
    Ok(())
}

/// Waits for the client's turn, and performs the TLS handshake.
async fn handshake(
    shared: &ListenerContext,
    stream: Stream,
    from: IpAddr,
    is_known: bool,
) -> Result<TlsStream<Stream>, HandshakeError> {
    let failed = |error: io::Error| HandshakeError::from_io_error(&error);
    let begun = tokio::select! {
        begun = shared.handshakes.first_data(socket::readable(&stream)) => begun,
        () = shared.slot_is_needed(Instant::now()) => {
            let why = "the client sent nothing, and there are too many connections".to_owned();
            return Err(HandshakeError::of(TOO_MANY, why));
        }
    };
    begun?.map_err(failed)?;

    let accept = async {
        let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let config = if is_for_enrollment(begun.client_hello().server_name()) {
            shared.enrollment_tls.clone()
        } else {
            shared.tls.clone()
        };

        begun.into_stream(config).await
    };
    shared.handshakes.run(from, is_known, accept).await?.map_err(failed)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_system_probes_quiet_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        set_options(&stream).unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert!(sockopt::tcp_keepidle(&stream).unwrap() < limits::CLIENT_SILENCE_TIMEOUT);
        #[cfg(target_os = "linux")]
        assert!((1..60_000).contains(&sockopt::tcp_user_timeout(&stream).unwrap()));
    }
}
