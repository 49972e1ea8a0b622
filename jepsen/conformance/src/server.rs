//! etcd and raft-kv as child processes.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use raft_kv_jepsen::cluster::Cluster;
use tempfile::TempDir;
use test_kit::{Process, free_addr};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

/// The time that a server has to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The three TLS files that a client needs.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The root certificate.
    pub ca: PathBuf,
    /// The client's certificate chain.
    pub cert: PathBuf,
    /// The client's private key.
    pub key: PathBuf,
}

impl TlsFiles {
    /// The files in a directory that `raft-kv` has written.
    fn in_dir(dir: &Path) -> Self {
        let [ca, cert, key] = ["cacert.pem", "cert.pem", "key.pem"].map(|name| dir.join(name));
        Self { ca, cert, key }
    }
}

/// The address of a server, with its TLS files.
#[derive(Clone, Debug)]
pub struct ServerAddress {
    /// `host:port` of every member.
    pub addrs: Vec<String>,
    /// The TLS files, if the server uses TLS.
    pub files: Option<TlsFiles>,
}

impl ServerAddress {
    /// Connects to a member.
    ///
    /// # Errors
    /// A file can't be read, or the member does not accept connections in time.
    pub async fn connect(&self, member: usize) -> Result<Channel, String> {
        let scheme = if self.files.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{}", self.addrs[member]))
            .map_err(|error| error.to_string())?
            .connect_timeout(Duration::from_secs(2));

        let endpoint = match &self.files {
            None => endpoint,
            Some(files) => {
                let read =
                    |path: &Path| fs::read(path).map_err(|e| format!("{}: {e}", path.display()));
                let config = ClientTlsConfig::new()
                    .ca_certificate(Certificate::from_pem(read(&files.ca)?))
                    .identity(Identity::from_pem(read(&files.cert)?, read(&files.key)?));
                endpoint.tls_config(config).map_err(|error| error.to_string())?
            }
        };

        let began = Instant::now();
        loop {
            match endpoint.connect().await {
                Ok(channel) => return Ok(channel),
                Err(error) if began.elapsed() > START_TIMEOUT => {
                    return Err(format!("{:?}", error));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// A running server.
#[derive(Debug)]
pub enum Server {
    /// A single member of etcd.
    Etcd(Etcd),
    /// A raft-kv cluster.
    RaftKv(RaftKv),
}

impl Server {
    /// The address of the server.
    pub fn address(&self) -> &ServerAddress {
        match self {
            Self::Etcd(etcd) => &etcd.address,
            Self::RaftKv(cluster) => &cluster.address,
        }
    }

    /// The reason why a process of this server has exited, if one has. Another program's server may
    /// then be listening on its address.
    pub fn exit_reason(&mut self) -> Option<String> {
        match self {
            Self::Etcd(etcd) => etcd.process.check_running().err(),
            Self::RaftKv(cluster) => cluster.cluster.exited().into_iter().next(),
        }
    }

    /// The log of the first member.
    pub fn log(&self) -> String {
        let log = match self {
            Self::Etcd(etcd) => etcd.dir.path().join("n1.log"),
            Self::RaftKv(cluster) => cluster.dir.path().join("cluster/n1.log"),
        };
        fs::read_to_string(log).unwrap_or_default()
    }
}

/// A temporary directory for server data, in memory if the machine has `/dev/shm`.
///
/// # Errors
/// The directory can't be created.
pub fn memory_dir(prefix: &str) -> Result<TempDir, String> {
    let memory = Path::new("/dev/shm");
    let builder = tempfile::Builder::new().prefix(prefix).to_owned();
    let created = if memory.is_dir() { builder.tempdir_in(memory) } else { builder.tempdir() };
    created.map_err(|error| error.to_string())
}

/// One member of etcd.
#[derive(Debug)]
pub struct Etcd {
    process: Process,
    /// Its address. The files of clients may differ from its own.
    pub address: ServerAddress,
    dir: TempDir,
}

impl Etcd {
    /// Starts a member without data. With `files` it uses TLS and requires client certificates.
    ///
    /// # Errors
    /// etcd can't be built, or it does not start.
    pub fn start(files: Option<TlsFiles>) -> Result<Self, String> {
        let dir = memory_dir("conformance-etcd-")?;
        let (client, peer) = (free_addr()?, free_addr()?);
        let scheme = if files.is_some() { "https" } else { "http" };
        let (client_url, peer_url) = (format!("{scheme}://{client}"), format!("http://{peer}"));
        let (data_dir, cluster) = (dir.path().join("data"), format!("n1={peer_url}"));

        let mut command = test_kit::etcd("n1", &data_dir, &client_url, &peer_url, &cluster)?;
        command.args(["--bcrypt-cost", "4", "--logger", "zap", "--log-level", "error"]);
        if let Some(files) = &files {
            command.arg("--client-cert-auth").arg("--trusted-ca-file").arg(&files.ca);
            command.arg("--cert-file").arg(&files.cert).arg("--key-file").arg(&files.key);
        }

        let process = Process::start_in(dir.path(), "n1", &command)?;
        Ok(Self { process, address: ServerAddress { addrs: vec![client.to_string()], files }, dir })
    }
}

/// A raft-kv cluster that serves etcd's API.
#[derive(Debug)]
pub struct RaftKv {
    /// The member processes.
    pub cluster: Cluster,
    /// The addresses of the client listeners.
    pub address: ServerAddress,
    /// The data directory; removed on drop.
    pub dir: TempDir,
}

impl RaftKv {
    /// Starts `nodes` members with data in memory and issues an administrator's certificate. It is
    /// named `root`, because etcd identifies the user by the name.
    ///
    /// # Errors
    /// A member does not start.
    pub fn start(binary: &Path, nodes: usize) -> Result<Self, String> {
        let dir = memory_dir("conformance-raft-kv-")?;
        let cluster = Cluster::start_with_etcd(binary, &dir.path().join("cluster"), nodes)?;
        let addrs = cluster.members().iter().map(|member| member.etcd_addr.clone()).collect();
        let mut started = Self { cluster, address: ServerAddress { addrs, files: None }, dir };
        started.address.files = Some(started.issue("root", &["--admin"])?);
        Ok(started)
    }

    /// The addresses of all members for `raft-kv` commands, separated by commas.
    pub fn endpoints(&self) -> String {
        self.cluster
            .members()
            .iter()
            .map(|member| member.addr.as_str())
            .collect::<Vec<_>>()
            .join(",")
    }

    /// The address with a new certificate of an application, which is not an administrator.
    ///
    /// # Errors
    /// The certificate can't be issued.
    pub fn application_address(&self) -> Result<ServerAddress, String> {
        let files = Some(self.issue("application", &[])?);
        Ok(ServerAddress { files, ..self.address.clone() })
    }

    /// The certificate of a member, for another server on this machine.
    ///
    /// # Errors
    /// The files can't be read or written.
    pub fn member_files(&self) -> Result<TlsFiles, String> {
        const END: &str = "-----END CERTIFICATE-----";
        let files = TlsFiles::in_dir(&self.cluster.members()[0].data_dir.join("cert"));
        let all = fs::read_to_string(&files.cert)
            .map_err(|error| format!("{}: {error}", files.cert.display()))?;

        let mut certificates: Vec<&str> =
            all.split_inclusive(END).filter(|part| part.contains(END)).collect();
        // Move the last certificate, which contains the address, to the front, because other
        // servers present only the first one.
        certificates.rotate_right(1);

        let cert = self.dir.path().join("etcd.pem");
        fs::write(&cert, certificates.join("\n"))
            .map_err(|error| format!("{}: {error}", cert.display()))?;
        Ok(TlsFiles { cert, ..files })
    }

    /// Issues a client certificate named `name`, with these options of `cert issue`.
    ///
    /// # Errors
    /// The command fails.
    pub fn issue(&self, name: &str, options: &[&str]) -> Result<TlsFiles, String> {
        let out = self.dir.path().join(format!("cert-{name}"));
        let out_dir = out.to_string_lossy();
        self.cluster
            .run_json(0, &[&["cert", "issue", name, "--out", &out_dir], options].concat())?;
        Ok(TlsFiles::in_dir(&out))
    }
}
