//! Serves connections from nodes that have no trusted certificate. These nodes request a special
//! server name, and are kept apart from all other clients, so they can reach only the Enrollment
//! service.
//!
//! Anyone can open such a connection. It therefore keeps its handshake slot, carries one small
//! request at a time, is closed after a short time, and is displaced by newer connections.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use raft_kv::serving::RequestPermit;
use raft_kv::serving::limits;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tower::ServiceExt;

use super::socket::Stream;
use crate::api::EtcdApi;
use crate::orchestrator::certificates::EnrollmentApi;

/// For how long a connection for enrollment on the client port can wait with its request.
const ENROLLMENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last request can take. An external signer may need most of it.
const RESPONSE_TIMEOUT: Duration = limits::SIGNER_TIMEOUT.saturating_add(Duration::from_secs(10));

/// Serves a connection until it is closed or times out.
pub(super) async fn serve(etcd: EtcdApi, stream: TlsStream<Stream>, from: SocketAddr) {
    let server = EnrollmentApi::server(etcd, from);
    // HTTP/2's limit on streams is not enough, because it does not count a cancelled request that is
    // still waiting in a queue.
    let one_request = Arc::new(Mutex::new(()));
    let service = hyper::service::service_fn(move |request| {
        let (server, one_request) = (server.clone(), one_request.clone());
        async move {
            let permit = RequestPermit::new(Arc::new(one_request.lock_owned().await));
            permit.scope(server.oneshot(request)).await
        }
    });

    let connection = http2::Builder::new(TokioExecutor::new())
        .max_concurrent_streams(1)
        .max_header_list_size(limits::MAX_CLIENT_HEADER_BYTES)
        .initial_stream_window_size(limits::UNVERIFIED_WINDOW_BYTES)
        .initial_connection_window_size(limits::UNVERIFIED_WINDOW_BYTES)
        .serve_connection(TokioIo::new(stream), service);

    // Errors from an unauthenticated client are not worth logging.
    let mut connection = pin!(connection);
    if timeout(ENROLLMENT_REQUEST_TIMEOUT, connection.as_mut()).await.is_err() {
        connection.as_mut().graceful_shutdown();
        let _ = timeout(RESPONSE_TIMEOUT, connection).await;
    }
}
