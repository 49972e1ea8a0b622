//! The responses of a server-streaming call.
//!
//! tonic encodes all messages of a stream into one buffer, which it keeps until the stream ends.
//! Each idle stream would therefore hold as much memory as its largest message, outside of any
//! budget. Here, each message has its own buffer.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::StreamBody;
use parking_lot::Mutex;
use prost::Message;
use raft_kv_grpc::codec;
use tonic::{Response, Status};

use super::status::with_shortened_text;

/// A stream of responses. Either it or its [`EncodedBody`] is read.
pub struct ResponseStream<T>(Arc<Mutex<BoxStream<'static, Result<T, Status>>>>);

/// In the extensions of a response: the gRPC body that replaces tonic's.
#[derive(Clone)]
pub struct EncodedBody(Arc<dyn Fn() -> Body + Send + Sync>);

impl<T: Message + 'static> ResponseStream<T> {
    /// The response with these messages. They end with the first error.
    pub fn response(messages: BoxStream<'static, Result<T, Status>>) -> Response<Self> {
        let messages = Arc::new(Mutex::new(messages));
        let mut response = Response::new(Self(messages.clone()));

        let body = EncodedBody(Arc::new(move || Self(messages.clone()).encode()));
        response.extensions_mut().insert(body);
        response
    }

    fn encode(self) -> Body {
        let frames = stream::unfold(Some(self), |messages| async move {
            let mut messages = messages?;
            Some(match messages.next().await {
                Some(Ok(message)) => (Frame::data(codec::encode(&message)), Some(messages)),
                Some(Err(status)) => (trailers(&status), None),
                None => (trailers(&Status::ok("")), None),
            })
        });
        Body::new(StreamBody::new(frames.map(Ok::<_, Status>).fuse()))
    }
}

impl<T> Stream for ResponseStream<T> {
    type Item = Result<T, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.lock().poll_next_unpin(context)
    }
}

impl<T> std::fmt::Debug for ResponseStream<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ResponseStream").finish_non_exhaustive()
    }
}

impl EncodedBody {
    /// The messages, followed by the status.
    pub fn into_body(self) -> Body {
        self.0()
    }
}

/// The last frame of a gRPC response.
pub fn trailers(status: &Status) -> Frame<Bytes> {
    let shortened = with_shortened_text(status);
    let status = shortened.as_ref().unwrap_or(status);

    let mut trailers = HeaderMap::new();
    status.add_header(&mut trailers).expect("its text is percent-encoded");
    Frame::trailers(trailers)
}
