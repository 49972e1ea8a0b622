//! etcd: three members and their certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel, tls_config};
use raft_kv_grpc::etcdserverpb::MemberAddRequest;
use raft_kv_grpc::etcdserverpb::cluster_client::ClusterClient;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ClientConfig;
use test_kit::{Process, free_addr};

use super::clusters::{Cluster, MEMBERS, Server};

/// An etcd cluster with its members in the order of their names.
pub struct Etcd {
    name: String,
    dir: PathBuf,
    members: Vec<EtcdMember>,
    endpoints: Vec<EtcdEndpoint>,
    tls: Arc<ClientConfig>,
}

struct EtcdMember {
    client: String,
    peer: String,
    process: Option<Process>,
}

impl EtcdMember {
    fn new() -> Result<Self, String> {
        Ok(Self { client: free_url()?, peer: free_url()?, process: None })
    }

    fn take_process(&mut self) -> Result<Process, String> {
        self.process.take().ok_or_else(|| "the member is not running".to_owned())
    }
}

fn free_url() -> Result<String, String> {
    Ok(format!("https://{}", free_addr()?))
}

impl Etcd {
    /// Starts three members with their data in `dir`, which must be empty.
    ///
    /// # Errors
    /// A member can't be started, or a file can't be written.
    pub fn start(name: &str, dir: &Path) -> Result<Self, String> {
        fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        certificates(dir)?;
        let members = (0..MEMBERS).map(|_| EtcdMember::new()).collect::<Result<Vec<_>, _>>()?;
        let endpoints = members
            .iter()
            .map(|member| EtcdEndpoint::parse(&member.client, true))
            .collect::<Result<_, _>>()?;
        let tls = client_tls(dir)?;
        let mut etcd = Self { name: name.to_owned(), dir: dir.to_owned(), members, endpoints, tls };
        (0..MEMBERS).try_for_each(|index| etcd.launch(index, "new"))?;
        Ok(etcd)
    }

    /// Starts a member of a `new` or `existing` cluster. If the member has data, etcd ignores this
    /// state.
    fn launch(&mut self, index: usize, state: &str) -> Result<(), String> {
        let file = |name: &str| self.dir.join(name);
        let all =
            self.members.iter().enumerate().map(|(number, member)| format!("n{number}={}", member.peer));
        let (all, member) = (all.collect::<Vec<_>>().join(","), &self.members[index]);
        let name = format!("n{index}");
        let mut command = test_kit::etcd(&name, &file(&name), &member.client, &member.peer, &all)?;
        command.args(["--initial-cluster-state", state]);
        // The same quota as that of raft-kv.
        command.args(["--quota-backend-bytes", "8589934592", "--log-level", "warn"]);
        for (side, asks) in [("", "--client-cert-auth"), ("peer-", "--peer-client-cert-auth")] {
            command.arg(asks).arg(format!("--{side}trusted-ca-file")).arg(file(ROOT));
            command.arg(format!("--{side}cert-file")).arg(file(CERTIFICATE));
            command.arg(format!("--{side}key-file")).arg(file(KEY));
        }
        self.members[index].process = Some(Process::start_in(&self.dir, &name, &command)?);
        Ok(())
    }
}

impl Server for Etcd {
    fn name(&self) -> &str {
        &self.name
    }

    fn endpoints(&self) -> &[EtcdEndpoint] {
        &self.endpoints
    }

    fn tls(&self) -> Arc<ClientConfig> {
        self.tls.clone()
    }

    fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| member.process.as_ref().map(Process::id)).collect()
    }
}

impl Cluster for Etcd {
    fn kill(&mut self, index: usize) -> Result<(), String> {
        self.members[index].take_process().map(drop)
    }

    fn stop(&mut self, index: usize) -> Result<(), String> {
        self.members[index].take_process()?.stop().map(drop)
    }

    fn start_again(&mut self, index: usize) -> Result<(), String> {
        self.launch(index, "existing")
    }

    fn join(&mut self) -> BoxFuture<'_, Result<EtcdEndpoint, String>> {
        Box::pin(async {
            let new = EtcdMember::new()?;
            let place = EtcdEndpoint::parse(&new.client, true)?;
            let channel = channel(&self.endpoints, 0, Some(self.tls.clone()));
            let add = MemberAddRequest { peer_ur_ls: vec![new.peer.clone()], ..MemberAddRequest::default() };
            let added = ClusterClient::new(channel).member_add(add).await;
            added.map_err(|status| format!("member add: {status}"))?;
            self.members.push(new);
            self.launch(self.members.len() - 1, "existing")?;
            Ok(place)
        })
    }
}

/// The root certificate, in the directory of [`certificates`].
pub const ROOT: &str = "ca.pem";
/// The certificate of servers, peers and clients in that directory.
pub const CERTIFICATE: &str = "both.pem";
/// The key of that certificate.
pub const KEY: &str = "both-key.pem";

/// Writes a root certificate, and one P-256 certificate for servers, peers and clients, like those
/// of raft-kv.
///
/// # Errors
/// A file can't be written.
pub fn certificates(dir: &Path) -> Result<(), String> {
    let make = || -> Result<[(&str, String); 3], rcgen::Error> {
        let mut params = CertificateParams::new(Vec::<String>::new())?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "root");
        let root = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
        let key = KeyPair::generate()?;
        let leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()])?.signed_by(&key, &root)?;
        Ok([(ROOT, root.pem()), (CERTIFICATE, leaf.pem()), (KEY, key.serialize_pem())])
    };
    for (name, text) in make().map_err(|error| error.to_string())? {
        fs::write(dir.join(name), text).map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// The TLS configuration of a client with these certificates.
///
/// # Errors
/// The certificates can't be read.
pub fn client_tls(dir: &Path) -> Result<Arc<ClientConfig>, String> {
    tls_config(&dir.join(ROOT), Some((&dir.join(CERTIFICATE), &dir.join(KEY))))
}
