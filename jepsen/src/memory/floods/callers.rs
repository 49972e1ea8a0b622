//! The kinds of caller that send the floods.

use std::sync::Arc;
use std::time::Duration;

use raft_kv::Role;
use raft_kv::certificates::read_credentials_in;
use raft_kv_grpc::worker_client::connect;
use raft_kv_pki::tls::{manager_tls_config, readmission_tls_config};
use raft_kv_pki::{Credentials, ENROLLMENT_NAME, TLS_NAME};
use rustls::ClientConfig;
use tokio::task::block_in_place;
use tonic::transport::Channel;

use crate::cluster::Cluster;
use crate::memory::SERVING;
use crate::memory::requests::text;

/// One caller of each kind.
pub struct Callers {
    /// Has neither a certificate nor a token.
    pub stranger: Arc<Caller>,
    pub worker: Arc<Caller>,
    /// A client without special rights.
    pub client: Arc<Caller>,
    pub administrator: Arc<Caller>,
}

/// Everything that a caller needs to connect to the flooded member.
pub struct Caller {
    /// The kind of caller, with an article.
    pub name: &'static str,
    /// `None` for a stranger.
    pub credentials: Option<Credentials>,
    pub tls: Arc<ClientConfig>,
    pub grpc_addr: String,
    pub quic_addr: String,
}

impl Callers {
    /// Obtains a certificate for each caller that has one.
    pub async fn enroll(cluster: &Cluster) -> Result<Self, String> {
        let member = &cluster.members()[SERVING];
        let issue = |name: &str, options: &[&str]| {
            let files = cluster.dir().join(name);
            let command =
                ["cert", "issue", name, "--out", &*files.to_string_lossy()].map(String::from);
            let words = Vec::from_iter(command.iter().map(String::as_str).chain(options.to_vec()));
            block_in_place(|| cluster.run_json(SERVING, &words))?;
            read_credentials_in(&files).map_err(text)
        };
        let client = issue("flooding-client", &[])?;
        let administrator = issue("flooding-administrator", &["--admin"])?;

        let own_client = cluster.connect(&[SERVING]).await?;
        let token = own_client.join_token(Role::Worker).await.map_err(text)?;
        let managers = [member.etcd_addr.clone()];
        let worker = raft_kv_worker::certificate::enroll(&token, &managers, "flooding-worker");
        let worker = worker.await.map_err(text)?;

        let caller = |name, credentials: Option<&Credentials>| {
            // The stranger uses the client's roots to verify the member, but shows no certificate.
            let tls =
                credentials.map_or_else(|| readmission_tls_config(&client), manager_tls_config);
            Ok::<_, String>(Arc::new(Caller {
                name,
                credentials: credentials.cloned(),
                tls: tls.map_err(text)?,
                grpc_addr: member.etcd_addr.clone(),
                quic_addr: member.addr.clone(),
            }))
        };
        Ok(Self {
            stranger: caller("a stranger", None)?,
            worker: caller("a worker", Some(&worker))?,
            client: caller("a client", Some(&client))?,
            administrator: caller("an administrator", Some(&administrator))?,
        })
    }
}

impl Caller {
    /// Whether the caller has no certificate. A stranger can send only one request at a time on each
    /// connection.
    pub fn is_stranger(&self) -> bool {
        self.credentials.is_none()
    }

    /// The name that the caller requests in a TLS handshake on the client port.
    pub fn server_name(&self) -> &'static str {
        if self.is_stranger() { ENROLLMENT_NAME } else { TLS_NAME }
    }

    /// The number of connections on which the caller sends a flood.
    pub fn connections(&self) -> usize {
        if self.is_stranger() { 16 } else { 4 }
    }

    /// Opens an ordinary gRPC channel.
    pub async fn channel(&self) -> Result<Channel, String> {
        let (tls, name) = (self.tls.clone(), self.server_name());
        connect(&self.grpc_addr, tls, name, Duration::MAX).await.map_err(text)
    }
}
