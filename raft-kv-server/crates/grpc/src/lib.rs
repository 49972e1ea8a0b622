//! The gRPC side of raft-kv without a member: the messages and stubs of all services, generated
//! from this crate's proto files, and the clients that are built on them.
//!
//! | module | contains |
//! |---|---|
//! | [`worker_client`] | the client of a worker: its session, its tasks and its reports |
//! | [`endpoints`] | connections to gRPC endpoints |
//! | [`orchestration_messages`], [`worker_messages`] | conversions between messages and the types of `raft-kv` |
//! | [`codec`], [`json`] | messages as gRPC frames, and in the JSON form of etcd's gateway |
//! | [`write_coalescing`] | one write for several messages |
//! | [`etcdserverpb`], [`raftkv`] and the others | generated code, one module for each proto package |
//!
//! # Invariants
//! * etcd's messages have etcd's field numbers and JSON names.
//! * Input is untrusted: decoding and converting it returns an error, and never panics.
//! * The debug output of a message contains no password and no login token.
//!
//! # What it must not know
//! The crate `raft-kv`, the store and RocksDB. Workers and fuzz targets link this crate without
//! them.

#![cfg_attr(not(test), warn(clippy::disallowed_methods))]

pub mod codec;
pub mod endpoints;
pub mod json;
pub mod orchestration_messages;
mod started_tasks;
pub mod worker_client;
pub mod worker_messages;
pub mod write_coalescing;

/// Implements `Debug` so that it shows one harmless field of a message, and none of its passwords
/// or tokens.
macro_rules! hide_secrets {
    ($($message:ident: $shown:ident),*) => {$(
        impl std::fmt::Debug for $message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let mut debug_struct = f.debug_struct(stringify!($message));
                debug_struct.field(stringify!($shown), &self.$shown).finish_non_exhaustive()
            }
        }
    )*};
}

/// Keys and events.
#[allow(missing_docs, clippy::all)]
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
    include!(concat!(env!("OUT_DIR"), "/mvccpb.serde.rs"));
}

/// Users and permissions.
#[allow(missing_docs, clippy::all)]
pub mod authpb {
    tonic::include_proto!("authpb");
    include!(concat!(env!("OUT_DIR"), "/authpb.serde.rs"));
}

/// KV, Watch, Lease, Cluster, Maintenance, Auth.
#[allow(missing_docs, clippy::all)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.serde.rs"));

    hide_secrets!(
        AuthenticateRequest: name,
        AuthenticateResponse: header,
        AuthUserAddRequest: name,
        AuthUserChangePasswordRequest: name
    );
}

/// Locks.
#[allow(missing_docs, clippy::all)]
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.serde.rs"));
}

/// Elections.
#[allow(missing_docs, clippy::all)]
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.serde.rs"));
}

/// The package `raftkv.v1`, with raft-kv's own services: rollback points, history, state, tasks,
/// alerts, worker sessions and certificates.
#[allow(missing_docs, clippy::all)]
pub mod raftkv {
    pub use v1::*;

    // The generated code reaches etcd's messages by relative paths, so it must be nested as deeply
    // as its package.
    mod v1 {
        tonic::include_proto!("raftkv.v1");
        include!(concat!(env!("OUT_DIR"), "/raftkv.v1.serde.rs"));

        hide_secrets!(EnrollNodeRequest: name);
    }
}

/// The encoded descriptors of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

#[cfg(test)]
mod tests {
    use crate::etcdserverpb::*;

    #[test]
    fn only_our_own_messages_reject_unknown_fields() {
        use crate::json::{Bounds, decode};

        let bounds = Bounds { bytes: 100, values: 100 };
        decode::<PutRequest>(br#"{"fense": 3}"#, bounds).unwrap();
        let rejected =
            decode::<crate::raftkv::CreateTaskRequest>(br#"{"fense": 3}"#, bounds).unwrap_err();
        assert!(format!("{rejected:?}").contains("unknown field `fense`"), "{rejected:?}");
        for desired in [r#"{"desired": 512}"#, r#"{"desired": "TASK_STATE_RUNNING"}"#] {
            assert_eq!(
                decode::<crate::raftkv::TaskRecord>(desired.as_bytes(), bounds).unwrap().desired,
                512
            );
        }
    }

    #[test]
    fn debug_output_contains_no_password() {
        let (name, password) = (String::from("alice"), String::from("secret"));
        let login = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let response = AuthenticateResponse { token: password.clone(), ..Default::default() };
        let add = AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            hashed_password: password.clone(),
            ..Default::default()
        };
        let change = AuthUserChangePasswordRequest {
            name,
            password: password.clone(),
            hashed_password: password,
        };
        let text = format!("{login:?} {response:?} {add:?} {change:?}");
        assert!(text.contains("alice") && !text.contains("secret"), "{text}");
    }
}
