//! The paths of all gRPC methods.

use std::collections::BTreeSet;

use prost::Message;
use prost_types::FileDescriptorSet;

/// The path of the only method that workers may call.
pub const WORKER_SESSION: &str = "/raftkv.Worker/Session";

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
