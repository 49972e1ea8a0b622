//! Generates the messages, the gRPC stubs, their JSON form and the descriptors for reflection,
//! without `protoc`.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;

/// The files that define etcd's API, in `proto/etcd/`.
const ETCD_FILES: [&str; 11] = [
    "mvcc",
    "authpb",
    "header",
    "kv",
    "watch",
    "lease",
    "cluster",
    "maintenance",
    "auth",
    "lock",
    "election",
];
/// The files that define raft-kv's own services, in `proto/raftkv/v1/`.
const OWN_FILES: [&str; 5] = ["orchestration", "rollback", "history", "worker", "certificates"];

/// Messages with passwords and tokens. `lib.rs` implements `Debug` for them.
const SECRETS: [&str; 5] = [
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".raftkv.v1.EnrollNodeRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");

    let etcd_files = ETCD_FILES.map(|name| format!("etcd/{name}.proto"));
    let own_files = OWN_FILES.map(|name| format!("raftkv/v1/{name}.proto"));
    let descriptors = protox::compile(etcd_files.iter().chain(&own_files), ["proto"])?;
    let encoded = descriptors.encode_to_vec();
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("descriptors.bin"), &encoded)?;

    tonic_prost_build::configure()
        .codec_path("crate::codec::SmallCodec")
        .bytes(".")
        .skip_debug(SECRETS)
        .compile_fds(descriptors)?;

    // etcd's gateway ignores unknown fields. Our own services reject them, because a misspelled
    // fence would otherwise go unnoticed.
    pbjson_build::Builder::new()
        .register_descriptors(&encoded)?
        .preserve_proto_field_names()
        .build(&[".raftkv"])?;
    pbjson_build::Builder::new()
        .register_descriptors(&encoded)?
        .preserve_proto_field_names()
        .ignore_unknown_fields()
        .build(&[".mvccpb", ".authpb", ".etcdserverpb", ".v3lockpb", ".v3electionpb"])?;
    Ok(())
}
