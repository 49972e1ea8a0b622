//! etcd: three members and their certificates.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_kv_grpc::endpoints::tls_config;
use raft_kv_grpc::etcdserverpb::MemberAddRequest;
use raft_kv_grpc::etcdserverpb::cluster_client::ClusterClient;
use raft_kv_jepsen::cluster::DedicatedResources;
use raft_kv_jepsen::disk::{Disk, USUAL_BYTES};
use raft_kv_jepsen::network::{ETCD_PORT, Network, PORT};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ClientConfig;
use test_kit::{Process, free_addr};
use tonic::transport::Channel;

use crate::error::Result;

/// An etcd cluster with its members in the order of their names.
pub struct Etcd {
    dir: PathBuf,
    pub members: Vec<EtcdMember>,
    /// The members' own network; `None` if they run on loopback.
    pub network: Option<Network>,
}

/// The URLs of a member, and its process while it runs.
pub struct EtcdMember {
    pub client: String,
    peer: String,
    pub process: Option<Process>,
    /// Its own disk, which is dropped after the process has exited.
    pub disk: Option<Disk>,
}

impl EtcdMember {
    fn new() -> Result<Self> {
        let free_url = || free_addr().map(|addr| format!("https://{addr}"));
        Ok(Self { client: free_url()?, peer: free_url()?, process: None, disk: None })
    }

    /// The member with this index in `network`.
    fn in_network(network: &mut Network, index: usize) -> Result<Self> {
        let host = network.member_address(index)?;
        let url = |port| format!("https://{host}:{port}");
        Ok(Self { client: url(ETCD_PORT), peer: url(PORT), process: None, disk: None })
    }

    pub fn take_process(&mut self) -> Result<Process> {
        Ok(self.process.take().ok_or("the member is not running")?)
    }
}

impl Etcd {
    /// Starts `count` members with their data in `dir`, which must be empty. Of the `resources`, they
    /// can have their own network and their own disks.
    ///
    /// # Errors
    /// A member can't be started, or a file can't be written.
    pub fn start(dir: &Path, count: usize, resources: DedicatedResources) -> Result<Self> {
        let mut network = resources.network.then(Network::new).transpose()?;
        let mut hosts = Vec::new();
        let mut members = Vec::new();
        for index in 0..count {
            members.push(match &mut network {
                Some(network) => {
                    hosts.push(network.member_address(index)?);
                    EtcdMember::in_network(network, index)?
                }
                None => EtcdMember::new()?,
            });
        }
        certificates_for(dir, hosts)?;

        if resources.disks {
            for (index, member) in members.iter_mut().enumerate() {
                let mount = dir.join(format!("disk{index}"));
                member.disk = Some(Disk::new(&mount.with_extension("ext4"), &mount, USUAL_BYTES)?);
            }
        }

        let mut etcd = Self { dir: dir.to_owned(), members, network };
        (0..count).try_for_each(|index| etcd.launch(index, "new"))?;
        Ok(etcd)
    }

    /// Adds an empty member through `channel`, and starts it. Returns its URL for clients.
    pub async fn join(&mut self, channel: Channel) -> Result<String> {
        let new = EtcdMember::new()?;
        let add =
            MemberAddRequest { peer_ur_ls: vec![new.peer.clone()], ..MemberAddRequest::default() };
        ClusterClient::new(channel)
            .member_add(add)
            .await
            .map_err(|status| format!("member add: {status}"))?;

        let url = new.client.clone();
        self.members.push(new);
        self.launch(self.members.len() - 1, "existing").map(|()| url)
    }

    /// Starts a member of a `new` or `existing` cluster. If the member has data, etcd ignores this
    /// state.
    pub fn launch(&mut self, index: usize, state: &str) -> Result {
        let file = |name: &str| self.dir.join(name);
        let all = self
            .members
            .iter()
            .enumerate()
            .map(|(number, member)| format!("n{number}={}", member.peer));
        let (all, member) = (all.collect::<Vec<_>>().join(","), &self.members[index]);

        let name = format!("n{index}");
        let data_dir = member.disk.as_ref().map_or(&*self.dir, Disk::path).join(&name);
        let mut command = test_kit::etcd(&name, &data_dir, &member.client, &member.peer, &all)?;
        command.args(["--initial-cluster-state", state]);

        // Use the same quota as raft-kv.
        command.args(["--quota-backend-bytes", "8589934592", "--log-level", "warn"]);
        for (side, require_cert) in
            [("", "--client-cert-auth"), ("peer-", "--peer-client-cert-auth")]
        {
            command.arg(require_cert).arg(format!("--{side}trusted-ca-file")).arg(file(ROOT));
            command.arg(format!("--{side}cert-file")).arg(file(CERTIFICATE));
            command.arg(format!("--{side}key-file")).arg(file(KEY));
        }

        if let Some(network) = &self.network {
            let mut in_network = network.command(index, command.get_program());
            in_network.args(command.get_args());
            command = in_network;
        }

        self.members[index].process = Some(Process::start_in(&self.dir, &name, &command)?);
        Ok(())
    }
}

/// The root certificate, in the directory of [`certificates`].
pub const ROOT: &str = "ca.pem";
/// The certificate of servers, peers and clients in that directory.
pub const CERTIFICATE: &str = "both.pem";
/// The key of that certificate.
pub const KEY: &str = "both-key.pem";

/// Writes a root certificate, and a single certificate for servers, peers and clients. Like
/// raft-kv's certificates, it uses P-256.
///
/// # Errors
/// A file can't be written.
pub fn certificates(dir: &Path) -> Result {
    certificates_for(dir, Vec::new())
}

/// Like [`certificates`], for `hosts` in addition to loopback.
fn certificates_for(dir: &Path, mut hosts: Vec<String>) -> Result {
    hosts.push("127.0.0.1".to_owned());
    fs::create_dir_all(dir).map_err(|error| format!("{}: {error}", dir.display()))?;

    let mut params = CertificateParams::new(Vec::<String>::new())?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "root");
    let root = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )?;

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let leaf = CertificateParams::new(hosts)?.signed_by(&key, &root)?;

    for (name, text) in [(ROOT, root.pem()), (CERTIFICATE, leaf.pem()), (KEY, key.serialize_pem())]
    {
        fs::write(dir.join(name), text).map_err(|error| format!("{name}: {error}"))?;
    }
    Ok(())
}

/// The TLS configuration of a client with these certificates.
///
/// # Errors
/// The certificates can't be read.
pub fn client_tls(dir: &Path) -> Result<Arc<ClientConfig>> {
    Ok(tls_config(&dir.join(ROOT), Some((&dir.join(CERTIFICATE), &dir.join(KEY))))?)
}
