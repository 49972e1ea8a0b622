//! A gRPC connection for calls with one request and one response.
//!
//! The clients share the processors with the server that they measure. A call through tonic's channel
//! passes several tasks and queues, and costs the client more than a read costs raft-kv. This
//! connection uses the HTTP/2 library directly.

use std::future::poll_fn;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use h2::client::SendRequest;
use http::uri::{Parts, PathAndQuery};
use http::{HeaderMap, HeaderValue, Request, Uri, header};
use prost::Message;
use raft_kv_grpc::codec::{PREFIX_BYTES, encode, message_len, single_message};
use raft_kv_grpc::etcd_client::{CONNECTION_WINDOW, EtcdEndpoint, STREAM_WINDOW};
use rustls::ClientConfig;
use tonic::{Code, Status};

/// A connection to a member. Clones share it, and it closes when the last clone is dropped.
#[derive(Clone)]
pub struct Connection {
    requests: SendRequest<Bytes>,
    origin: Uri,
}

fn failed(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl Connection {
    /// Connects to `endpoint`.
    ///
    /// # Errors
    /// `Unavailable` if that fails.
    pub async fn open(endpoint: &EtcdEndpoint, tls: Arc<ClientConfig>) -> Result<Self, Status> {
        let stream = endpoint.connect(Some(&tls)).await.map_err(failed)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(CONNECTION_WINDOW);
        let (requests, connection) = builder.handshake(stream).await.map_err(failed)?;
        // If it fails, so do its calls.
        tokio::spawn(connection);
        Ok(Self { requests, origin: endpoint.to_string().parse().map_err(failed)? })
    }

    /// Calls the method with this path, such as `/etcdserverpb.KV/Put`.
    ///
    /// # Errors
    /// The server's status, or `Unavailable` if the connection has failed.
    pub async fn call<R: Message + Default>(
        &mut self,
        path: &'static str,
        request: impl Message,
    ) -> Result<R, Status> {
        poll_fn(|context| self.requests.poll_ready(context)).await.map_err(failed)?;
        let (response, mut body) = self.requests.send_request(self.head(path)?, false).map_err(failed)?;
        body.send_data(encode(&request), true).map_err(failed)?;
        let (head, mut body) = response.await.map_err(failed)?.into_parts();
        check_status(&head.headers)?;
        let mut message = BytesMut::new();
        while let Some(data) = body.data().await {
            let data = data.map_err(failed)?;
            body.flow_control().release_capacity(data.len()).map_err(failed)?;
            if let (true, Some(prefix)) = (message.is_empty(), data.first_chunk()) {
                message.reserve(PREFIX_BYTES + message_len(*prefix));
            }
            message.put(data);
        }
        let trailers = body.trailers().await.map_err(failed)?;
        check_status(&trailers.ok_or_else(|| failed("the response has no status"))?)?;
        let message = single_message(&message.freeze());
        R::decode(message.ok_or_else(|| failed("the response is not a single message"))?).map_err(failed)
    }

    fn head(&self, path: &'static str) -> Result<Request<()>, Status> {
        let mut uri = Parts::from(self.origin.clone());
        uri.path_and_query = Some(PathAndQuery::from_static(path));
        let head = Request::post(uri).header(header::TE, HeaderValue::from_static("trailers"));
        head.header(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"))
            .body(())
            .map_err(failed)
    }
}

/// Fails if the headers or trailers of a response contain an error.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match headers.get("grpc-status") {
        Some(code) if Code::from_bytes(code.as_bytes()) != Code::Ok => {
            Err(Status::from_header_map(headers).unwrap_or_else(|| failed("the status is malformed")))
        }
        _ => Ok(()),
    }
}
