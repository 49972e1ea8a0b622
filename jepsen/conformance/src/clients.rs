//! Runs unmodified etcd clients against real members. Each client runs as a separate program
//! against its own cluster, and receives only the endpoints and three certificate files.

pub mod bugs;
pub mod etcd_tests;
pub mod etcdctl;
pub mod go;
pub mod managers;
#[cfg(feature = "rust-client")]
pub mod rust;
pub mod scripts;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::server::{Etcd, RaftKv, Server, ServerAddress};

/// The number of members in a test cluster.
pub const MEMBERS: usize = 3;

/// The server that the clients are tested against, and the directory for their packages.
#[derive(Clone, Debug)]
pub struct ClientTestConfig {
    /// The raft-kv binary. Without it, the clients run against a single etcd member, which tests
    /// the scripts themselves.
    pub binary: Option<PathBuf>,
    /// Where packages from registries are kept between runs.
    pub tools: PathBuf,
    /// Whether the clients know only a read replica, instead of the voters.
    pub replica: bool,
}

impl ClientTestConfig {
    /// Starts a new cluster.
    ///
    /// # Errors
    /// The cluster does not start.
    pub async fn cluster(&self) -> Result<Server, String> {
        match &self.binary {
            Some(binary) => Ok(Server::RaftKv(self.start_raft_kv(binary)?)),
            None => {
                let server = Server::Etcd(Etcd::start(None)?);
                crate::endpoint::EndpointClient::connect(server.address(), 0).await?;
                Ok(server)
            }
        }
    }

    fn start_raft_kv(&self, binary: &Path) -> Result<RaftKv, String> {
        let mut server = RaftKv::start(binary, MEMBERS)?;
        if self.replica {
            let replica = server.cluster.join_with(&["--replica"])?;
            server.address.addrs = vec![server.cluster.members()[replica].etcd_addr.clone()];
        }
        Ok(server)
    }
}

/// Passes the endpoints and certificate files to a script as environment variables.
pub(crate) fn set_environment(command: &mut Command, address: &ServerAddress) {
    command.env("ENDPOINTS", address.addrs.join(","));
    for name in ["CA", "CERT", "KEY", "KILL"] {
        command.env_remove(name);
    }
    if let Some(files) = &address.files {
        command.env("CA", &files.ca).env("CERT", &files.cert).env("KEY", &files.key);
    }
}

/// The directory with this crate's client scripts.
pub(crate) fn scripts_dir() -> PathBuf {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    Path::new(&manifest).join("clients")
}
