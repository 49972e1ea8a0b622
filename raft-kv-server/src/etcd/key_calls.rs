//! A fast path for the KV service's frequent calls: ranges, puts, deletes and transactions.
//!
//! tonic copies a message before decoding it, wraps the bodies in several layers, and allocates
//! memory at each step, which can take longer than the read itself. Here, a message is decoded in
//! the buffer that received it, and the response is encoded directly into the buffer that is sent.
//! Requests that arrive in several parts, are compressed or are malformed are left to tonic.

use std::pin::pin;

use axum::BoxError;
use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Request, Response, header};
use http_body::Frame;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use prost::Message;
use raft_kv::serving::ClientCertificate;
use raft_kv::serving::limits::{MAX_CLIENT_MESSAGE_BYTES, REQUEST_READ_TIMEOUT};
use raft_kv_grpc::codec;
use tonic::Status;
use tower::ServiceExt;

use super::encoded_keys::{self, EncodedKeys};
use super::kv::{KvService, RangeAnswer};
use crate::api::deadline::{TimedBody, deadline_exceeded, timeout};
use crate::api::request_memory::ResponseBody;
use crate::api::response_budget::{self, BudgetPermit};
use crate::api::{EtcdApi, Sender};

/// One of the frequent calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyCall {
    /// Reads keys.
    Range,
    /// Writes a key.
    Put,
    /// Deletes keys.
    DeleteRange,
    /// Runs a transaction.
    Txn,
}

impl KeyCall {
    /// Returns the call for a request path, or `None` if it is not one of the frequent calls.
    pub fn of(path: &str) -> Option<Self> {
        Some(match path.strip_prefix("/etcdserverpb.KV/")? {
            "Range" => Self::Range,
            "Put" => Self::Put,
            "DeleteRange" => Self::DeleteRange,
            "Txn" => Self::Txn,
            _ => return None,
        })
    }
}

/// Serves the frequent calls.
#[derive(Clone, Debug)]
pub struct KeyCalls {
    etcd: EtcdApi,
    kv: KvService,
    /// All services, for unusual requests.
    tonic: axum::Router,
}

/// The part of an unusual request's body that has already been read: its first data frame, and the
/// frame after it.
type FirstParts = Box<(Bytes, Option<Result<Frame<Bytes>, BoxError>>)>;

impl KeyCalls {
    /// Serves the calls with `etcd`, and leaves unusual requests to `tonic`.
    pub fn new(etcd: EtcdApi, tonic: axum::Router) -> Self {
        Self { kv: KvService::new(etcd.clone()), etcd, tonic }
    }

    /// Serves a call from a client with this certificate.
    pub async fn respond<B>(
        &self,
        call: KeyCall,
        request: Request<B>,
        certificate: &ClientCertificate,
    ) -> Response<ResponseBody>
    where
        B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let (head, body) = request.into_parts();
        let mut body = TimedBody::new(body, REQUEST_READ_TIMEOUT);
        let message = match read_message(&head.headers, &mut body).await {
            Ok(message) => message,
            Err(unusual) => {
                let mut request = Request::from_parts(head, whole_body(*unusual, body));
                request.extensions_mut().insert(certificate.clone());
                let Ok(response) = Box::pin(self.tonic.clone().oneshot(request)).await;
                return response.map(ResponseBody::from);
            }
        };

        let sender = Sender { headers: &head.headers, certificate: Some(certificate) };
        let mut response = pin!(self.answer(call, sender, message));
        let result = match timeout(&head.headers) {
            Ok(Some(limit)) => {
                let result = tokio::time::timeout(limit, response.as_mut()).await;
                result.unwrap_or_else(|_| Err(deadline_exceeded()))
            }
            // An invalid header means no deadline.
            Ok(None) | Err(_) => response.await,
        };
        result.unwrap_or_else(|status| status.into_http::<Body>().map(ResponseBody::from))
    }

    async fn answer(
        &self,
        call: KeyCall,
        sender: Sender<'_>,
        message: Bytes,
    ) -> Result<Response<ResponseBody>, Status> {
        // The largest call would determine the size of this future, which is moved for every
        // request. The rarer calls are therefore boxed.
        let (message, permit) = match call {
            KeyCall::Range => {
                match self.kv.range_for(sender, decode(message)?, EncodedKeys::size).await? {
                    RangeAnswer::Whole(header, response, permit) => {
                        (encoded_keys::finish(header, response), permit)
                    }
                    RangeAnswer::TooLarge(large) => {
                        let response = Box::pin(large.into_grpc()).await?;
                        return Ok(response.map(|body| Body::new(body).into()));
                    }
                }
            }
            KeyCall::Put => encode(self.kv.put_for(sender, decode(message)?).await?),
            KeyCall::DeleteRange => {
                encode(Box::pin(self.kv.delete_for(sender, decode(message)?)).await?)
            }
            KeyCall::Txn => encode(Box::pin(self.kv.txn_for(sender, decode(message)?)).await?),
        };

        let mut body = ResponseBody::message(message);
        if permit.is_some() {
            body = response_budget::body(body, Some(self.etcd.budget().tracker(permit))).into();
        }

        let mut response = Response::new(body);
        response
            .headers_mut()
            .insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        Ok(response)
    }
}

/// Reassembles a body from the frames that were already read and the rest.
fn whole_body<B>(
    (first, next): (Bytes, Option<Result<Frame<Bytes>, BoxError>>),
    rest: TimedBody<B>,
) -> Body
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<BoxError>,
{
    let read = Some(Ok(Frame::data(first))).into_iter().chain(next);
    Body::new(StreamBody::new(stream::iter(read).chain(BodyStream::new(rest))))
}

/// Reads a message that arrives in one piece, and returns it without its prefix. For any other
/// body, the error contains what has been read so far.
async fn read_message<B>(headers: &HeaderMap, body: &mut TimedBody<B>) -> Result<Bytes, FirstParts>
where
    B: http_body::Body<Data = Bytes> + Unpin,
    B::Error: Into<BoxError>,
{
    let mut first = Bytes::new();
    if headers.contains_key("grpc-encoding") {
        return Err(Box::new((first, None)));
    }

    while let Some(frame) = body.frame().await {
        let next = match frame.map(Frame::into_data) {
            // Many clients end the body with an empty part.
            Ok(Ok(data)) if data.is_empty() => continue,
            Ok(Ok(data)) if first.is_empty() => {
                first = data;
                continue;
            }
            Ok(Ok(data)) => Ok(Frame::data(data)),
            Ok(Err(frame)) => Ok(frame),
            Err(error) => Err(error),
        };
        return Err(Box::new((first, Some(next))));
    }

    let message =
        codec::single_message(&first).filter(|message| message.len() <= MAX_CLIENT_MESSAGE_BYTES);
    message.ok_or_else(|| Box::new((first, None)))
}

/// Decodes a message without copying its keys and values.
fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    M::decode(message).map_err(|error| Status::internal(error.to_string()))
}

/// Encodes a response as a gRPC message with its prefix.
fn encode<M: Message>((message, permit): (M, BudgetPermit)) -> (Bytes, BudgetPermit) {
    (codec::encode(&message), permit)
}

#[cfg(test)]
mod tests {
    use raft_kv::Role;
    use raft_kv::certificates::Identity;
    use raft_kv_grpc::etcdserverpb as pb;
    use tonic::Code;

    use super::*;
    use crate::etcd::kv::tests::TestCluster;

    /// A message with its prefix.
    fn framed(message: impl Message) -> Vec<u8> {
        codec::encode(&message).to_vec()
    }

    fn request(path: &str, encoding: Option<&str>, parts: &[&[u8]]) -> Request<Body> {
        let parts: Vec<_> =
            parts.iter().map(|part| Ok::<_, BoxError>(Bytes::copy_from_slice(part))).collect();
        let mut request = Request::post(path).header("content-type", "application/grpc");
        if let Some(encoding) = encoding {
            request = request.header("grpc-encoding", encoding);
        }
        request.body(Body::from_stream(stream::iter(parts))).unwrap()
    }

    /// The message, and the status: from the trailers or, without a message, from the headers.
    async fn read(
        response: Response<impl http_body::Body<Data = Bytes>>,
    ) -> (Bytes, Option<Status>) {
        assert_eq!(response.headers()["content-type"], "application/grpc");
        let rejected = Status::from_header_map(response.headers());
        let Ok(body) = response.into_body().collect().await else { panic!("the body is complete") };
        let status =
            rejected.or_else(|| Status::from_header_map(body.trailers().expect("a status")));
        (body.to_bytes(), status)
    }

    #[tokio::test]
    async fn responses_equal_those_of_tonic() {
        let one = TestCluster::start().await;
        let tonic = crate::listener::routes::grpc(one.etcd.clone()).prepare().into_axum_router();
        let calls = KeyCalls::new(one.etcd.clone(), tonic.clone());
        let identity =
            Identity { cluster: one.etcd.cluster(), node: one.etcd.member(), role: Role::Manager };
        let certificate = ClientCertificate::new(identity, Default::default());
        let key = |number: usize| Bytes::from(format!("k{number}"));

        for number in 0..9 {
            let value = "v".repeat(number * number * 100).into();
            let put = framed(pb::PutRequest { key: key(number), value, ..Default::default() });
            let put = request("/etcdserverpb.KV/Put", None, &[&put]);
            let (_, status) = read(calls.respond(KeyCall::Put, put, &certificate).await).await;
            assert_eq!(status.unwrap().code(), Code::Ok);
        }

        let range = |from, to| pb::RangeRequest {
            key: key(from),
            range_end: key(to),
            ..Default::default()
        };
        let get = framed(pb::RangeRequest { key: key(3), ..Default::default() });
        let all = &framed(range(0, 9))[..];
        let compressed = [&[1][..], &all[1..]].concat();
        let too_long = [&[0][..], &u32::MAX.to_be_bytes(), &all[5..]].concat();
        let delete =
            framed(pb::DeleteRangeRequest { key: key(99), prev_kv: true, ..Default::default() });
        let kept =
            framed(pb::PutRequest { key: key(99), ignore_value: true, ..Default::default() });
        let txn = framed(pb::TxnRequest {
            success: vec![pb::RequestOp {
                request: Some(pb::request_op::Request::RequestRange(range(0, 9))),
            }],
            ..Default::default()
        });
        type Case<'a> = (&'a str, Option<&'a str>, Vec<&'a [u8]>);
        let cases: Vec<Case<'_>> = vec![
            ("Range", None, vec![all]),
            ("Range", None, vec![all, &[]]),
            ("Range", None, vec![&all[..7], &all[7..]]),
            ("Range", None, vec![&all[..3], &all[3..6], &all[6..]]),
            ("Range", Some("identity"), vec![all]),
            ("Range", Some("gzip"), vec![all]),
            ("Range", None, vec![&compressed[..]]),
            ("Range", None, vec![&too_long[..]]),
            ("Range", None, vec![&all[..all.len() - 1]]),
            ("Range", None, vec![]),
            ("Range", None, vec![&[0; 5][..]]),
            ("Range", None, vec![&b"\0\0\0\0\x03\xff\xff\xff"[..]]),
            ("Range", None, vec![&get[..]]),
            ("Put", None, vec![&kept[..]]),
            ("DeleteRange", None, vec![&delete[..]]),
            ("Txn", None, vec![&txn[..]]),
        ];

        for (name, encoding, parts) in cases {
            let path = format!("/etcdserverpb.KV/{name}");
            let call = KeyCall::of(&path).unwrap();
            let own =
                read(calls.respond(call, request(&path, encoding, &parts), &certificate).await)
                    .await;
            let mut request = request(&path, encoding, &parts);
            request.extensions_mut().insert(certificate.clone());
            let Ok(theirs) = tonic.clone().oneshot(request).await;
            let theirs = read(theirs).await;

            let text = |status: Option<Status>| {
                status.map(|status| (status.code(), status.message().to_owned()))
            };
            assert_eq!(
                (own.0, text(own.1)),
                (theirs.0, text(theirs.1)),
                "{name} {encoding:?} {parts:?}"
            );
        }
    }
}
