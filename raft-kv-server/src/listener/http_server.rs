//! The limits and timeouts of the HTTP server behind the client and monitoring listeners.

use std::time::Duration;

use hyper_util::rt::TokioTimer;
use hyper_util::server::conn::auto;
use raft_kv::serving::limits;

/// Timeout for receiving the headers of an HTTP/1.1 request, from their first byte. Idle
/// connections stay open.
const CLIENT_HEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a connection may be idle before TCP and HTTP/2 check whether the client is still there.
pub(super) const KEEP_ALIVE: Duration = Duration::from_secs(20);
/// The maximum amount of unread data on one stream, in bytes.
const STREAM_WINDOW: u32 = 1024 * 1024;
/// The maximum amount of unread data on one connection, in bytes. A new connection receives a
/// smaller window if the open connections have already reserved most of the memory for windows.
pub(super) const CONNECTION_WINDOW: u32 = 2 * 1024 * 1024;
/// A stream's next frame is produced only while it has fewer unsent bytes than this. The fixed charge
/// for the stream's request has to cover them.
const SEND_BUFFER: usize = limits::UNCOUNTED_RESPONSE_BYTES;

/// Returns an HTTP server with the client listener's limits. `executor` runs its HTTP/2 requests.
pub fn http_builder<E>(executor: E) -> auto::Builder<E> {
    let mut http = auto::Builder::new(executor);

    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(CLIENT_HEADER_TIMEOUT)
        .max_buf_size(limits::MAX_CLIENT_HEADER_BYTES as usize)
        // Otherwise each connection would copy its responses into a buffer that never shrinks.
        .writev(true)
        .keep_alive(true);

    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits::MAX_CLIENT_STREAMS)
        // These are requests that the client cancelled before they were read. By default, more than
        // 20 of them would close the connection, and abort all of its other requests.
        .max_pending_accept_reset_streams(limits::MAX_CLIENT_STREAMS as usize)
        .max_header_list_size(limits::MAX_CLIENT_HEADER_BYTES)
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .adaptive_window(false)
        .max_send_buf_size(SEND_BUFFER)
        .keep_alive_interval(KEEP_ALIVE)
        .keep_alive_timeout(limits::CLIENT_SILENCE_TIMEOUT - KEEP_ALIVE);
    http
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::future::ready;
    use std::pin::pin;
    use std::sync::Arc;

    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::{BodyExt, Full};
    use hyper::body::Incoming;
    use hyper::service::service_fn;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use raft_kv_grpc::write_coalescing::{CoalescingStream, InFlight};
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::api::request_memory::until_sent;
    use crate::listener::connection_task::{ConnectionTask, RequestStarter};
    use crate::listener::header_timer::HeaderTimer;

    #[tokio::test]
    async fn many_cancelled_requests_do_not_close_a_connection() {
        const CANCELLED: u32 = 1000;
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        const GOAWAY: u8 = 7;

        let frame = |kind: u8, flags: u8, stream: u32, content: &[u8]| {
            let len = (content.len() as u32).to_be_bytes();
            [&len[1..], &[kind, flags], &stream.to_be_bytes(), content].concat()
        };

        // A complete request: GET, http, /.
        let request = |number: u32| frame(HEADERS, 5, 2 * number + 1, &[0x82, 0x86, 0x84]);
        let mut sent =
            [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat();
        for number in 0..CANCELLED {
            sent.extend(request(number));
            sent.extend(frame(RST_STREAM, 0, 2 * number + 1, &8_u32.to_be_bytes()));
        }
        sent.extend(request(CANCELLED));

        // The server finds everything at once.
        let (mut client, server) = tokio::io::duplex(sent.len());
        client.write_all(&sent).await.unwrap();
        tokio::spawn(async move {
            let respond = |_: Request<Incoming>| async {
                Ok::<_, Infallible>(Response::new(Full::<Bytes>::default()))
            };
            let http = http_builder(TokioExecutor::new());
            http.serve_connection(TokioIo::new(server), service_fn(respond)).await
        });

        loop {
            let mut head = [0; 9];
            client.read_exact(&mut head).await.expect("the connection stays open");
            let [high, middle, low, kind, _, stream @ ..] = head;
            let mut content = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
            client.read_exact(&mut content).await.unwrap();
            assert_ne!(kind, GOAWAY, "{}", content.escape_ascii());
            if kind == HEADERS && u32::from_be_bytes(stream) == 2 * CANCELLED + 1 {
                return;
            }
        }
    }

    /// Serves one connection as the listener does. Each response has `body`.
    fn connect(body: impl Fn() -> axum::body::Body + Send + 'static) -> DuplexStream {
        let (client, server) = tokio::io::duplex(64 * 1024);
        tokio::spawn(async move {
            let (stream, started) =
                (CoalescingStream::new(server, InFlight::default()), RequestStarter::default());
            let mut task = ConnectionTask::new(started.clone());
            let mut http = http_builder(started);
            http.http1().timer(HeaderTimer(stream.has_unanswered_data()));
            let respond =
                move |_| ready(Ok::<_, Infallible>(until_sent(Response::new(body()), None, None)));
            let connection = http.serve_connection(TokioIo::new(stream), service_fn(respond));
            task.run(pin!(connection), pin!(std::future::pending::<()>())).await;
        });
        client
    }

    #[tokio::test(start_paused = true)]
    async fn an_http1_connection_may_be_idle_but_its_headers_must_not_be_slow() {
        let mut client = connect(axum::body::Body::empty);
        let mut response = [0; 1024];
        for _ in 0..3 {
            client.write_all(b"GET / HTTP/1.1\r\nhost: h\r\n\r\n").await.unwrap();
            assert!(client.read(&mut response).await.unwrap() > 0, "the connection is open");
            tokio::time::sleep(100 * CLIENT_HEADER_TIMEOUT).await;
        }
        client.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        let closed = tokio::time::timeout(2 * CLIENT_HEADER_TIMEOUT, client.read(&mut response));
        assert_eq!(closed.await.unwrap().unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_http2_response_is_released_only_if_its_client_reads_nothing() {
        let held = Arc::new(());
        let holder = Arc::downgrade(&held);
        // Long pauses, with much data between them.
        let stream = connect(move || {
            let parts =
                futures_util::stream::unfold((holder.upgrade(), 0), |(held, number)| async move {
                    if number % 1000 == 0 {
                        tokio::time::sleep(2 * limits::CLIENT_SILENCE_TIMEOUT).await;
                    }
                    Some((Ok::<_, Infallible>(vec![0; 16 * 1024]), (held, number + 1)))
                });
            axum::body::Body::from_stream(parts)
        });

        let mut http2 = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        let handshake = http2.initial_stream_window_size(64 * 1024).handshake(TokioIo::new(stream));
        let (mut client, connection) = handshake.await.unwrap();
        tokio::spawn(connection);

        let request = Request::get("http://h/").body(Full::<Bytes>::default()).unwrap();
        let mut body = client.send_request(request).await.unwrap().into_body();
        for _ in 0..100 {
            body.frame().await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
        assert_eq!(Arc::strong_count(&held), 2, "the client is slow, but it reads");

        tokio::time::sleep(limits::CLIENT_SILENCE_TIMEOUT).await;
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
