//! The etcd v3 API: messages, server traits and clients generated from this crate's proto files,
//! and the JSON form that etcd's gateway uses. Only [`codec`] and [`json`] are written by hand.
#![allow(missing_docs, clippy::all)]

pub mod codec;
pub mod json;

/// Keys and events.
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
    include!(concat!(env!("OUT_DIR"), "/mvccpb.serde.rs"));
}

/// Users and permissions.
pub mod authpb {
    tonic::include_proto!("authpb");
    include!(concat!(env!("OUT_DIR"), "/authpb.serde.rs"));
}

/// KV, Watch, Lease, Cluster, Maintenance, Auth.
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
    include!(concat!(env!("OUT_DIR"), "/etcdserverpb.serde.rs"));

    /// Shows one harmless field of a message, but not its passwords and tokens.
    macro_rules! hide_secrets {
        ($($message:ident: $shown:ident),*) => {$(
            impl std::fmt::Debug for $message {
                fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                    let mut shown = f.debug_struct(stringify!($message));
                    shown.field(stringify!($shown), &self.$shown).finish_non_exhaustive()
                }
            }
        )*};
    }
    hide_secrets!(
        AuthenticateRequest: name,
        AuthenticateResponse: header,
        AuthUserAddRequest: name,
        AuthUserChangePasswordRequest: name
    );
}

/// Locks.
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
    include!(concat!(env!("OUT_DIR"), "/v3lockpb.serde.rs"));
}

/// Elections.
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
    include!(concat!(env!("OUT_DIR"), "/v3electionpb.serde.rs"));
}

/// raft-kv's own services: rollback points, history, feeds, state, tasks, alerts and worker sessions.
pub mod raftkv {
    tonic::include_proto!("raftkv");
    include!(concat!(env!("OUT_DIR"), "/raftkv.serde.rs"));
}

/// The encoded descriptors of all services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

#[cfg(test)]
mod tests {
    use crate::etcdserverpb::*;

    #[test]
    fn debug_output_contains_no_password() {
        let (name, password) = (String::from("alice"), String::from("secret"));
        let login = AuthenticateRequest { name: name.clone(), password: password.clone() };
        let answer = AuthenticateResponse { token: password.clone(), ..Default::default() };
        let add = AuthUserAddRequest {
            name: name.clone(),
            password: password.clone(),
            hashed_password: password.clone(),
            ..Default::default()
        };
        let change =
            AuthUserChangePasswordRequest { name, password: password.clone(), hashed_password: password };
        let shown = format!("{login:?} {answer:?} {add:?} {change:?}");
        assert!(shown.contains("alice") && !shown.contains("secret"), "{shown}");
    }
}
