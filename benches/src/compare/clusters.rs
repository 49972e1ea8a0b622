//! The measured servers: processes on loopback with mutual TLS and their data on the disk to be
//! measured. Dropping a server ends its processes.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use raft_kv_grpc::etcd_client::{EtcdEndpoint, channel, tls_config};
use raft_kv_grpc::etcdserverpb::StatusRequest;
use raft_kv_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use raft_kv_jepsen::cluster::{Cluster as Members, Member};
use rustls::ClientConfig;
use test_kit::{Signal, send_signal};

use crate::host;

/// Members of each cluster.
pub const MEMBERS: usize = 3;
/// Maximum time that a cluster may be without a leader.
const LEADER_LIMIT: Duration = Duration::from_secs(60);

/// A server that is measured.
pub trait Server: Send + Sync {
    /// Its name in tables.
    fn name(&self) -> &str;
    /// The client endpoints of its members.
    fn endpoints(&self) -> &[EtcdEndpoint];
    /// The TLS configuration for clients.
    fn tls(&self) -> Arc<ClientConfig>;
    /// The process IDs of the running members.
    fn pids(&self) -> Vec<u32>;

    /// Resumes or suspends the members. While suspended they use no CPU time.
    ///
    /// # Errors
    /// A member has exited.
    fn run(&self, runs: bool) -> Result<(), String> {
        let signal = if runs { Signal::CONT } else { Signal::STOP };
        self.pids().into_iter().try_for_each(|pid| send_signal(pid, signal))
    }

    /// CPU time of all members so far.
    fn processor_time(&self) -> Duration {
        self.pids().into_iter().map(host::processor_time_of).sum()
    }

    /// Context switches of all members so far.
    fn context_switches(&self) -> u64 {
        self.pids().into_iter().map(host::context_switches_of).sum()
    }

    /// Resident memory of each member in bytes.
    fn resident(&self) -> Vec<u64> {
        self.pids().into_iter().map(|pid| host::resident_bytes(pid).unwrap_or(0)).collect()
    }
}

/// A cluster whose members can be killed and added.
pub trait Cluster: Server {
    /// Sends SIGKILL, which simulates a crash of the process.
    ///
    /// # Errors
    /// The member is not running.
    fn kill(&mut self, index: usize) -> Result<(), String>;

    /// Stops a member as an operator does, and waits until it has exited.
    ///
    /// # Errors
    /// The member is not running, or does not exit.
    fn stop(&mut self, index: usize) -> Result<(), String>;

    /// Restarts a member from its data without waiting until it serves.
    ///
    /// # Errors
    /// The member can't be started.
    fn start_again(&mut self, index: usize) -> Result<(), String>;

    /// Adds a member with an empty data directory. Returns its client endpoint as soon as its
    /// process runs, before it has caught up.
    fn join(&mut self) -> BoxFuture<'_, Result<EtcdEndpoint, String>>;
}

/// The index of the leader.
///
/// # Errors
/// There was no leader for a minute, or it is not one of the endpoints.
pub async fn leader(server: &dyn Server) -> Result<usize, String> {
    let began = Instant::now();
    let mut why = String::new();
    while began.elapsed() < LEADER_LIMIT {
        for (index, place) in server.endpoints().iter().enumerate() {
            let channel = channel(std::slice::from_ref(place), 0, Some(server.tls()));
            match MaintenanceClient::new(channel).status(StatusRequest {}).await {
                Ok(status) => {
                    let status = status.into_inner();
                    let own = status.header.map_or(0, |header| header.member_id);
                    if own != 0 && own == status.leader {
                        return Ok(index);
                    }
                }
                Err(status) => why = status.to_string(),
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    Err(format!("{}: there is no leader; {why}", server.name()))
}

/// A raft-kv cluster.
pub struct RaftKv {
    members: Members,
    endpoints: Vec<EtcdEndpoint>,
    tls: Arc<ClientConfig>,
}

impl RaftKv {
    /// Starts three members of `binary` with their data in `dir`, which must be empty.
    ///
    /// # Errors
    /// A member can't be started.
    pub fn start(binary: &Path, dir: &Path) -> Result<Self, String> {
        Self::start_members(binary, dir, MEMBERS)
    }

    /// Like [`start`](Self::start), with another number of members.
    ///
    /// # Errors
    /// A member can't be started.
    pub fn start_members(binary: &Path, dir: &Path, count: usize) -> Result<Self, String> {
        let members = Members::start_with_etcd(binary, dir, count)?;
        let out = dir.join("certificate");
        members.run_json(0, &["cert", "issue", "bench", "--out", &out.to_string_lossy()])?;
        let file = |name: &str| out.join(name);
        let tls = tls_config(&file("cacert.pem"), Some((&file("cert.pem"), &file("key.pem"))))?;
        let endpoints = members
            .members()
            .iter()
            .map(|member| EtcdEndpoint::parse(&member.etcd_addr, true))
            .collect::<Result<_, _>>()?;
        Ok(Self { members, endpoints, tls })
    }

    /// Adds a member with these options of `raft-kv start`, and returns its endpoint. The workloads do not
    /// use it.
    ///
    /// # Errors
    /// It can't be started.
    pub fn join_with(&mut self, options: &[&str]) -> Result<EtcdEndpoint, String> {
        let joined = self.members.join_with(options)?;
        EtcdEndpoint::parse(&self.members.members()[joined].etcd_addr, true)
    }

    /// The processes.
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Removes the limit on the size of all keys.
    ///
    /// # Errors
    /// The command failed.
    pub fn remove_quota(&self) -> Result<(), String> {
        self.members.run_json(0, &["quota", "set", "off"])?;
        Ok(())
    }
}

impl Server for RaftKv {
    fn name(&self) -> &str {
        "raft-kv"
    }

    fn endpoints(&self) -> &[EtcdEndpoint] {
        &self.endpoints
    }

    fn tls(&self) -> Arc<ClientConfig> {
        self.tls.clone()
    }

    fn pids(&self) -> Vec<u32> {
        self.members.members().iter().filter_map(Member::pid).collect()
    }
}

impl Cluster for RaftKv {
    fn kill(&mut self, index: usize) -> Result<(), String> {
        self.members.kill(index)
    }

    fn stop(&mut self, index: usize) -> Result<(), String> {
        self.members.stop(index)
    }

    fn start_again(&mut self, index: usize) -> Result<(), String> {
        self.members.start_again(index)
    }

    fn join(&mut self) -> BoxFuture<'_, Result<EtcdEndpoint, String>> {
        Box::pin(async {
            // This blocks until a process has finished.
            let joined = tokio::task::block_in_place(|| {
                let token = self.members.join_token(0)?;
                self.members.begin_join(&token)
            })?;
            EtcdEndpoint::parse(&self.members.members()[joined].etcd_addr, true)
        })
    }
}
