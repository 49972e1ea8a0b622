//! `enroll` exchanges a token for the first certificate of a client or a worker.
//!
//! Clients are given the members' QUIC addresses, and workers their gRPC addresses. Neither a token
//! nor an address reveals which case applies, so the command uses the protocol that the endpoints
//! respond to.

use raft_kv::certificates::{
    MemberToken, UnlockKey, enroll_unlocked, replace_credentials, write_credentials,
};
use raft_kv::{Credentials, Error, NotDone, Rejection, Role};

use crate::args::EnrollArgs;
use crate::commands::cert::{create_directory, environment, files_json};
use crate::connect::given_endpoints;
use crate::failure::Failure;
use crate::output::Output;
use crate::secret::read_join_token;

pub async fn run(args: &EnrollArgs, output: &mut Output) -> Result<(), Failure> {
    let endpoints = given_endpoints(args.endpoints.as_deref(), |name| std::env::var_os(name))?;
    let endpoints = endpoints.ok_or_else(|| {
        Failure::usage(
            "--endpoints (or RAFT_KV_ENDPOINTS) is missing: it lists the members to contact",
        )
    })?;
    let token = read_join_token(args.token_file.as_deref())?;
    let unlock = crate::secret::read_unlock_key(args.unlock_key_file.as_deref())?;

    // Check the directory before the token is used, because a certificate is useless if its files
    // cannot be written.
    let dir = create_directory(&args.out)?;
    let request = Enrollment {
        token: &token,
        unlock: unlock.as_ref(),
        endpoints: &endpoints,
        name: &args.name,
    };
    let (credentials, protocol) = request.send().await?;
    if dir.join("key.pem").exists() {
        replace_credentials(&dir, &credentials)?;
    } else {
        write_credentials(&dir, &credentials)?;
    }

    // A client can enroll on either port, but its commands work only over QUIC.
    if protocol == Protocol::Grpc && credentials.identity()?.role == Role::Client {
        output.advise(
            "to use this certificate with `raft-kv` commands, set RAFT_KV_ENDPOINTS to the members' \
             UDP addresses (port 2380 by default)",
        );
        return output.print_data(|| files_json(&dir), || environment(&dir, &[]));
    }
    output.print_data(|| files_json(&dir), || environment(&dir, &endpoints))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Protocol {
    Quic,
    Grpc,
}

struct Enrollment<'a> {
    token: &'a str,
    unlock: Option<&'a UnlockKey>,
    endpoints: &'a [String],
    name: &'a str,
}

impl Enrollment<'_> {
    /// Returns the certificate, and the protocol over which it was issued.
    async fn send(&self) -> Result<(Credentials, Protocol), Error> {
        let mut failed_handshake = None;
        let mut unreachable = Vec::new();

        // The next protocol is tried only after errors that cannot have consumed the token.
        for &protocol in self.protocols()? {
            match self.send_over(protocol).await {
                Err(Error::NotDone(NotDone::Unreachable(why))) => unreachable.push(why),
                Err(error @ Error::Rejected(Rejection::HandshakeFailed { .. })) => {
                    failed_handshake.get_or_insert(error);
                }
                result => return Ok((result?, protocol)),
            }
        }
        Err(failed_handshake
            .unwrap_or(Error::NotDone(NotDone::Unreachable(unreachable.join("; ")))))
    }

    /// The protocols to try, in order.
    fn protocols(&self) -> Result<&'static [Protocol], Rejection> {
        let has_default_quic_port = |endpoint: &String| endpoint.ends_with(":2380");
        Ok(match self.token.parse()? {
            // A cluster token pins no root, and only the QUIC port proves that it knows the token.
            MemberToken::Cluster(_) => &[Protocol::Quic],
            // A firewall may silently drop TCP packets to this port.
            MemberToken::Join(_) if self.endpoints.iter().all(has_default_quic_port) => {
                &[Protocol::Quic, Protocol::Grpc]
            }
            // A closed TCP port usually fails at once, whereas a closed UDP port times out.
            MemberToken::Join(_) => &[Protocol::Grpc, Protocol::Quic],
        })
    }

    async fn send_over(&self, protocol: Protocol) -> Result<Credentials, Error> {
        let Self { token, unlock, endpoints, name } = *self;
        match protocol {
            Protocol::Quic => enroll_unlocked(token, unlock, endpoints, name).await,
            Protocol::Grpc => raft_kv_worker::certificate::enroll(token, endpoints, name).await,
        }
    }
}
