//! The paths of all gRPC methods, and the frames of their messages.

use std::collections::BTreeSet;

use prost::Message;
use prost_types::FileDescriptorSet;

/// The path of the method that only workers may call.
pub const WORKER_SESSION: &str = "/raftkv.v1.WorkerService/Session";

/// The paths of all methods in the generated descriptors.
pub fn grpc_methods() -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for file in FileDescriptorSet::decode(raft_kv_grpc::DESCRIPTORS).unwrap().file {
        for service in &file.service {
            let path = |name: &str| format!("/{}.{}/{name}", file.package(), service.name());
            all.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    all
}

/// A gRPC frame with this flag and length, which need not match the message.
pub fn frame(flag: u8, length: u32, message: &[u8]) -> Vec<u8> {
    [&[flag][..], &length.to_be_bytes(), message].concat()
}

/// A message in a valid gRPC frame.
pub fn framed(message: &[u8]) -> Vec<u8> {
    frame(0, u32::try_from(message.len()).unwrap(), message)
}
