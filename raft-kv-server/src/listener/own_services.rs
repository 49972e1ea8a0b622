//! The gRPC services that a linking program adds to the client listener, and who may call them.

use std::io;

use raft_kv::Role;
use raft_kv::certificates::Identity;
use raft_kv::serving::ClientCertificate;
use tonic::Status;

/// The packages of the built-in services.
const RESERVED_PACKAGES: [&str; 6] =
    ["etcdserverpb.", "v3lockpb.", "v3electionpb.", "raftkv.", "grpc.health.", "grpc.reflection."];

/// Returns the verified identity of the node that sent a request to a service that was added with
/// [`ListenerBuilder::grpc`](super::ListenerBuilder::grpc). A worker's ID is the same ID that its
/// tasks are assigned to.
///
/// # Errors
/// Returns `Unauthenticated` if the request did not arrive through a client listener.
pub fn caller<T>(request: &tonic::Request<T>) -> Result<Identity, Status> {
    let certificate = request.extensions().get::<ClientCertificate>();
    certificate
        .map(ClientCertificate::identity)
        .ok_or_else(|| Status::unauthenticated("there is no certificate"))
}

#[derive(Default)]
pub(super) struct OwnServices(Vec<OwnService>);

struct OwnService {
    name: &'static str,
    roles: Vec<Role>,
    router: axum::Router,
}

/// Whether a caller may use a service.
pub(super) enum Access {
    /// Contains the service's position in the list.
    Granted(usize),
    Denied,
}

impl OwnServices {
    pub fn add(&mut self, name: &'static str, roles: &[Role], router: axum::Router) {
        self.0.push(OwnService { name, roles: roles.to_vec(), router });
    }

    /// Fails if one service's name would shadow another service.
    pub fn check_names(&self) -> io::Result<()> {
        for (number, OwnService { name, .. }) in self.0.iter().enumerate() {
            let is_reserved = RESERVED_PACKAGES.iter().any(|package| name.starts_with(package));
            if is_reserved || self.0[..number].iter().any(|earlier| earlier.name == *name) {
                let why = format!(
                    "the name of the gRPC service {name} is taken; use a package of your own"
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
            }
        }
        Ok(())
    }

    /// Returns `None` if `path` belongs to none of these services.
    pub fn find(&self, role: Role, path: &str) -> Option<Access> {
        let name = path.split('/').nth(1)?;
        let number = self.0.iter().position(|service| service.name == name)?;
        Some(if self.0[number].roles.contains(&role) {
            Access::Granted(number)
        } else {
            Access::Denied
        })
    }

    pub fn router(&self, number: usize) -> axum::Router {
        self.0[number].router.clone()
    }
}
