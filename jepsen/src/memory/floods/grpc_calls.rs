//! Lists the gRPC calls, and makes up a request for each from its descriptor.
//!
//! A member rejects an invalid request before it does any work, so a flood of such requests would
//! prove little. Each call is therefore tried with fewer and fewer fields, and the flood uses the
//! first request that the member accepts. If it accepts none, the flood uses all fields.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use prost::Message;
use prost::encoding::{self, WireType};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use raft_kv_grpc::codec;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::callers::{Caller, Callers};
use super::traffic::{KEY, VALUE_BYTES};
use crate::memory::requests::text;

/// The descriptors of everything that the client port serves.
const DESCRIPTORS: [&[u8]; 4] = [
    raft_kv_grpc::DESCRIPTORS,
    tonic_health::pb::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
    tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
];
/// The depth to which nested messages are filled in. Some of them are recursive.
const MAX_DEPTH: usize = 3;
/// A request that has not been rejected within this time counts as accepted.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// A gRPC call from one caller.
#[derive(Clone)]
pub struct GrpcCall {
    pub name: String,
    pub caller: Arc<Caller>,
    pub path: String,
    /// The request, with its gRPC prefix.
    pub message: Bytes,
    pub messages: Messages,
}

/// How many messages a caller sends in each request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Messages {
    /// One, which completes the request.
    Unary,
    /// One, after which the stream stays open.
    First,
    /// As many as flow control allows.
    Endless,
}

/// Returns the calls whose names are selected, for each caller that can reach them.
pub async fn list(
    callers: &Callers,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<GrpcCall>, String> {
    let schema = Schema::load()?;
    let mut calls = Vec::new();

    for caller in [&callers.stranger, &callers.worker, &callers.administrator] {
        let channel = caller.channel().await?;
        let mut has_unreachable_call = false;

        for method in schema.methods().filter(|method| is_selected(&method.path)) {
            let (message, code) = choose_request(&channel, &schema, &method).await?;
            // The member turns these away in the same way, so one of them stands for all.
            let is_unreachable = matches!(code, Code::PermissionDenied | Code::Unimplemented);
            if is_unreachable && std::mem::replace(&mut has_unreachable_call, true) {
                continue;
            }

            let call = |suffix, messages| GrpcCall {
                name: format!("{}{suffix}", method.path),
                caller: caller.clone(),
                path: method.path.clone(),
                message: message.clone(),
                messages,
            };
            if method.has_request_stream {
                calls.push(call("", Messages::First));
                calls.push(call(" with many messages", Messages::Endless));
            } else {
                calls.push(call("", Messages::Unary));
            }
        }
    }
    Ok(calls)
}

/// Returns the request for a flood with `method`, and the status that the member responds with.
async fn choose_request(
    channel: &Channel,
    schema: &Schema,
    method: &Method,
) -> Result<(Bytes, Code), String> {
    let fields = schema.fields(&method.input, 0);
    let mut fullest = None;

    for count in (0..=fields.len()).rev() {
        let content = fields[..count].concat();
        let message = Bytes::from([&codec::prefix(content.len() as u32)[..], &content].concat());
        match send(channel, &method.path, message.clone()).await? {
            Code::Ok => return Ok((message, Code::Ok)),
            code => fullest.get_or_insert((message, code)),
        };
    }
    Ok(fullest.expect("at least the empty request was sent"))
}

/// Sends one request, and returns the status with which the member rejects it, or else `Ok`.
async fn send(channel: &Channel, path: &str, message: Bytes) -> Result<Code, String> {
    let request = http::Request::post(path)
        .header(http::header::CONTENT_TYPE, "application/grpc")
        .body(tonic::body::Body::new(Full::new(message)))
        .map_err(text)?;

    let Ok(response) = timeout(REJECTION_TIMEOUT, channel.clone().oneshot(request)).await else {
        return Ok(Code::Ok);
    };
    let response = response.map_err(|error| format!("{path}: {error:?}"))?;
    Ok(Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()))
}

struct Method {
    path: String,
    /// The full name of the request's type.
    input: String,
    has_request_stream: bool,
}

/// The descriptors, with an index of their message types by full name.
struct Schema {
    files: Vec<FileDescriptorProto>,
    types: HashMap<String, DescriptorProto>,
}

impl Schema {
    fn load() -> Result<Self, String> {
        let mut files = Vec::new();
        for encoded in DESCRIPTORS {
            files.extend(FileDescriptorSet::decode(encoded).map_err(text)?.file);
        }

        let mut types = HashMap::new();
        for file in &files {
            for message in &file.message_type {
                types.insert(format!(".{}.{}", file.package(), message.name()), message.clone());
            }
        }
        Ok(Self { files, types })
    }

    fn methods(&self) -> impl Iterator<Item = Method> {
        self.files.iter().flat_map(|file| {
            file.service.iter().flat_map(move |service| {
                service.method.iter().map(move |method| Method {
                    path: format!("/{}.{}/{}", file.package(), service.name(), method.name()),
                    input: method.input_type().to_owned(),
                    has_request_stream: method.client_streaming(),
                })
            })
        })
    }

    /// Encodes each field of a message type that does not keep its default value. Of the
    /// alternatives in a `oneof`, only the first is set.
    fn fields(&self, type_name: &str, depth: usize) -> Vec<Vec<u8>> {
        let Some(message) = self.types.get(type_name) else { return Vec::new() };
        let mut previous_oneof = None;
        let mut fields = Vec::new();

        for field in &message.field {
            let is_alternative = field.oneof_index.is_some() && field.oneof_index == previous_oneof;
            previous_oneof = field.oneof_index;
            let (false, Some(content)) = (is_alternative, self.content(field, depth)) else {
                continue;
            };

            let mut encoded = Vec::new();
            encoding::encode_key(field.number() as u32, WireType::LengthDelimited, &mut encoded);
            encoding::encode_varint(content.len() as u64, &mut encoded);
            fields.push([encoded, content].concat());
        }
        fields
    }

    /// Makes up the content of a field. Numbers keep their default, which usually means "latest",
    /// "unlimited" or "choose one".
    fn content(&self, field: &FieldDescriptorProto, depth: usize) -> Option<Vec<u8>> {
        match (field.r#type(), field.name()) {
            (Type::Bytes, "range_end") => None,
            (Type::Bytes, "key" | "name" | "prefix") | (Type::String, _) => Some(KEY.into()),
            (Type::Bytes, _) => Some(vec![b'v'; VALUE_BYTES]),
            (Type::Message, _) if depth < MAX_DEPTH => {
                Some(self.fields(field.type_name(), depth + 1).concat())
            }
            _ => None,
        }
    }
}
