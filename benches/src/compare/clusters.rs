//! The servers under test. They run as processes with mutual TLS, usually on loopback, and store
//! their data on the disk that is being measured. Dropping a server kills its processes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use raft_kv_grpc::endpoints::{EtcdEndpoint, channel, tls_config};
use raft_kv_grpc::etcdserverpb::StatusRequest;
use raft_kv_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use raft_kv_jepsen::cluster::{Cluster, DedicatedResources, Member, MemberProgram};
use raft_kv_jepsen::disk::Disk;
use raft_kv_jepsen::network::Network;
use rustls::ClientConfig;
use test_kit::{Process, Signal, send_signal, string_field};
use tonic::transport::Channel;

use super::etcd::{Etcd, client_tls};
use crate::error::Result;
use crate::host;
use crate::wait::retry;

/// Members of each cluster.
pub const MEMBERS: usize = 3;
/// Maximum time that a cluster may be without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const NO_MEMBERS: &str = "the server that does nothing has no members";

/// A server that is measured.
pub struct Server {
    /// Its name in tables.
    pub name: &'static str,
    /// The client endpoints of the members that workloads use.
    pub endpoints: Vec<EtcdEndpoint>,
    /// The TLS configuration for clients.
    pub tls: Arc<ClientConfig>,
    processes: Processes,
}

enum Processes {
    RaftKv(Box<Cluster>),
    Etcd(Etcd),
    Noop(Process),
}

impl Server {
    /// Starts three members of raft-kv's `binary` with their data in `dir`, which must be empty.
    ///
    /// # Errors
    /// A member can't be started.
    pub fn raft_kv(binary: &Path, dir: &Path) -> Result<Self> {
        Self::of_members(Cluster::start_with_etcd(binary, dir, MEMBERS)?)
    }

    /// A raft-kv cluster that already runs.
    ///
    /// # Errors
    /// Fails if the cluster does not issue a client certificate.
    pub fn of_members(cluster: Cluster) -> Result<Self> {
        let out = cluster.dir().join("certificate");
        cluster
            .run_json(0, &["cert", "issue", "bench", "--out", &out.to_string_lossy()])
            .map_err(String::from)?;

        let tls = tls_config(
            &out.join("cacert.pem"),
            Some((&out.join("cert.pem"), &out.join("key.pem"))),
        )?;
        let endpoints = endpoints(cluster.members().iter().map(|member| &member.etcd_addr))?;
        Ok(Self {
            name: "raft-kv",
            endpoints,
            tls,
            processes: Processes::RaftKv(Box::new(cluster)),
        })
    }

    /// Starts three members of etcd with their data in `dir`, which must be empty.
    ///
    /// # Errors
    /// A member can't be started, or a file can't be written.
    pub fn etcd(name: &'static str, dir: &Path) -> Result<Self> {
        Self::of_etcd(name, dir, Etcd::start(dir, MEMBERS, DedicatedResources::NONE)?)
    }

    /// Like [`raft_kv`](Self::raft_kv), but the members have their own disks, or a simulated
    /// [`network`](Self::network).
    ///
    /// # Errors
    /// A member can't be started, or the machine cannot provide the `resources`.
    pub fn raft_kv_with(binary: &Path, dir: &Path, resources: DedicatedResources) -> Result<Self> {
        Self::of_members(Cluster::start_with_resources(
            binary,
            dir,
            MEMBERS,
            resources,
            MemberProgram::Server,
        )?)
    }

    /// Like [`raft_kv_with`](Self::raft_kv_with), for etcd.
    ///
    /// # Errors
    /// A member can't be started, or the machine cannot provide the `resources`.
    pub fn etcd_with(dir: &Path, resources: DedicatedResources) -> Result<Self> {
        Self::of_etcd("etcd", dir, Etcd::start(dir, MEMBERS, resources)?)
    }

    fn of_etcd(name: &'static str, dir: &Path, etcd: Etcd) -> Result<Self> {
        let endpoints = endpoints(etcd.members.iter().map(|member| &member.client))?;
        Ok(Self { name, endpoints, tls: client_tls(dir)?, processes: Processes::Etcd(etcd) })
    }

    /// The gRPC server that does nothing, with the certificates in `dir`.
    ///
    /// # Errors
    /// The process does not print its URL.
    pub fn noop(mut process: Process, dir: &Path) -> Result<Self> {
        let endpoints = endpoints([&string_field(&process.next_json()?, "url")?])?;
        let name = "a server that does nothing";
        Ok(Self { name, endpoints, tls: client_tls(dir)?, processes: Processes::Noop(process) })
    }

    /// A channel to one endpoint. It connects when it is first used.
    pub fn channel(&self, endpoint: &EtcdEndpoint) -> Channel {
        channel(std::slice::from_ref(endpoint), Some(self.tls.clone()))
    }

    /// The network between the members.
    ///
    /// # Errors
    /// The members run on loopback.
    pub fn network(&mut self) -> Result<&mut Network> {
        match &mut self.processes {
            Processes::RaftKv(cluster) => Ok(cluster.network()?),
            Processes::Etcd(etcd) => Ok(etcd.network.as_mut().ok_or("etcd runs on loopback")?),
            Processes::Noop(_) => Err(NO_MEMBERS.into()),
        }
    }

    /// The disk of one member.
    ///
    /// # Errors
    /// The members share a disk.
    pub fn disk(&mut self, index: usize) -> Result<&mut Disk> {
        match &mut self.processes {
            Processes::RaftKv(cluster) => Ok(cluster.disk(index)?),
            Processes::Etcd(etcd) => {
                Ok(etcd.members[index].disk.as_mut().ok_or("etcd's members share a disk")?)
            }
            Processes::Noop(_) => Err(NO_MEMBERS.into()),
        }
    }

    /// The process IDs of the running members.
    pub fn pids(&self) -> Vec<u32> {
        match &self.processes {
            Processes::RaftKv(cluster) => {
                cluster.members().iter().filter_map(Member::pid).collect()
            }
            Processes::Etcd(etcd) => {
                etcd.members.iter().flat_map(|member| &member.process).map(Process::id).collect()
            }
            Processes::Noop(process) => vec![process.id()],
        }
    }

    /// Suspends the members, so that they use no CPU time.
    ///
    /// # Errors
    /// A member has exited.
    pub fn suspend(&self) -> Result {
        self.signal(Signal::STOP)
    }

    /// Resumes the members after [`suspend`](Self::suspend).
    ///
    /// # Errors
    /// A member has exited.
    pub fn resume(&self) -> Result {
        self.signal(Signal::CONT)
    }

    fn signal(&self, signal: Signal) -> Result {
        Ok(self.pids().into_iter().try_for_each(|pid| send_signal(pid, signal))?)
    }

    /// CPU time of all members so far.
    pub fn cpu_time(&self) -> Duration {
        self.pids().into_iter().map(host::cpu_time_of).sum()
    }

    /// Context switches of all members so far.
    pub fn context_switches(&self) -> u64 {
        self.pids().into_iter().map(host::context_switches_of).sum()
    }

    /// Resident memory of each member in bytes.
    pub fn resident(&self) -> Vec<u64> {
        self.pids().into_iter().map(|pid| host::resident_bytes(pid).unwrap_or(0)).collect()
    }

    /// Sends SIGKILL, which simulates a crash of the process.
    ///
    /// # Errors
    /// The member is not running.
    pub fn kill(&mut self, index: usize) -> Result {
        match &mut self.processes {
            Processes::RaftKv(cluster) => Ok(cluster.kill(index)?),
            Processes::Etcd(etcd) => etcd.members[index].take_process().map(drop),
            Processes::Noop(_) => Err(NO_MEMBERS.into()),
        }
    }

    /// Stops a member gracefully, and waits until it has exited.
    ///
    /// # Errors
    /// The member is not running, or does not exit.
    pub fn stop(&mut self, index: usize) -> Result {
        match &mut self.processes {
            Processes::RaftKv(cluster) => Ok(cluster.stop(index)?),
            Processes::Etcd(etcd) => Ok(etcd.members[index].take_process()?.stop().map(drop)?),
            Processes::Noop(_) => Err(NO_MEMBERS.into()),
        }
    }

    /// Restarts a member from its data without waiting until it serves.
    ///
    /// # Errors
    /// The member can't be started.
    pub fn begin_restart(&mut self, index: usize) -> Result {
        match &mut self.processes {
            Processes::RaftKv(cluster) => Ok(cluster.begin_restart(index)?),
            Processes::Etcd(etcd) => etcd.launch(index, "existing"),
            Processes::Noop(_) => Err(NO_MEMBERS.into()),
        }
    }

    /// Adds a member with an empty data directory. Returns a channel to it as soon as its process
    /// runs, before it has caught up.
    pub async fn join(&mut self) -> Result<Channel> {
        let url = match &mut self.processes {
            Processes::RaftKv(cluster) => {
                // This blocks until a process has finished.
                let joined =
                    tokio::task::block_in_place(|| cluster.begin_join(&cluster.join_token(0)?))?;
                cluster.members()[joined].etcd_addr.clone()
            }
            Processes::Etcd(etcd) => {
                etcd.join(channel(&self.endpoints, Some(self.tls.clone()))).await?
            }
            Processes::Noop(_) => return Err(NO_MEMBERS.into()),
        };

        Ok(self.channel(&EtcdEndpoint::parse(&url)?))
    }

    /// The current Raft term. Each election raises it.
    ///
    /// # Errors
    /// The same as for [`leader`](Self::leader).
    pub async fn term(&self) -> Result<u64> {
        let leader = self.channel(&self.endpoints[self.leader().await?]);
        Ok(MaintenanceClient::new(leader).status(StatusRequest {}).await?.get_ref().raft_term)
    }

    /// The index of the leader.
    ///
    /// # Errors
    /// There was no leader for a minute, or it is not one of the endpoints.
    pub async fn leader(&self) -> Result<usize> {
        let find = async || {
            let mut why = String::new();
            for (index, endpoint) in self.endpoints.iter().enumerate() {
                match MaintenanceClient::new(self.channel(endpoint)).status(StatusRequest {}).await
                {
                    Ok(status) => {
                        let status = status.into_inner();
                        if status.leader != 0
                            && status.header.is_some_and(|header| header.member_id == status.leader)
                        {
                            return Ok(index);
                        }
                    }
                    Err(status) => why = status.to_string(),
                }
            }
            Err(format!("{}: there is no leader; {why}", self.name).into())
        };

        retry(LEADER_TIMEOUT, find).await
    }
}

fn endpoints<'a>(urls: impl IntoIterator<Item = &'a String>) -> Result<Vec<EtcdEndpoint>> {
    urls.into_iter().map(|url| Ok(EtcdEndpoint::parse(url)?)).collect()
}
