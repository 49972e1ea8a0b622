//! Compares three members with two members and a witness, and measures what the witness needs.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::Instant;

use raft_kv_jepsen::cluster::Cluster;
use test_kit::{free_addr, http_request};

use super::{Comparison, Rounds};
use crate::compare::clusters::Server;
use crate::compare::keys::ready;
use crate::compare::many_keys::failover;
use crate::compare::workload::{CLIENTS, DataSet, Workload, cell};
use crate::error::Result;
use crate::host;

const MB: f64 = 1e6;

/// Measures puts and failovers of both clusters. One is suspended while the other is measured.
///
/// # Errors
/// A member can't be started, or a request failed.
pub async fn measure(binary: &Path, dir: &Path, rounds: Rounds) -> Result<Comparison> {
    let three = Cluster::start_with_etcd(binary, &dir.join("three"), 3)?;
    let (mut two, metrics) = (Cluster::start_with_etcd(binary, &dir.join("two"), 2)?, free_addr()?);
    two.join_with(&["--witness", "--metrics-addr", &metrics.to_string()])?;
    two.await_voters()?;
    let third_dirs = [&three, &two].map(|cluster| cluster.members()[2].data_dir.clone());
    let mut clusters = [Server::of_members(three)?, Server::of_members(two)?];
    // The witness serves no clients.
    clusters[1].endpoints.pop();
    clusters.iter().try_for_each(|cluster| cluster.run(false))?;

    let mut comparison = Comparison::new(["three members", "two and a witness"]);
    for side in rounds.sides() {
        let cluster = &mut clusters[side];
        cluster.run(true)?;
        ready(cluster).await?;
        let (first, began) = (cluster.leader().await?, Instant::now());
        let before = if side == 1 { Some(traffic(metrics)?) } else { None };
        for clients in CLIENTS {
            let seen = cell(cluster, DataSet::SMALL, first, Workload::Put, clients, rounds.during).await;
            seen.error.clone().map_or(Ok(()), Err)?;
            comparison.add(side, &format!("puts per second, {clients} at a time"), seen.rate());
        }
        if let Some(before) = before {
            let rate = (traffic(metrics)? - before) / began.elapsed().as_secs_f64();
            comparison.add(side, "third member: messages in and out, kB/s", rate / 1e3);
        }
        let memory = cluster.pids().get(2).copied().and_then(host::anonymous_bytes).unwrap_or(0);
        comparison.add(side, "third member: memory without the program, MB", memory as f64 / MB);
        let disk = host::folder_bytes(&third_dirs[side])?;
        comparison.add(side, "third member: disk, MB", disk as f64 / MB);
        let took = failover(cluster).await?;
        comparison.add(side, "next write after the leader was killed, s", took.as_secs_f64());
        cluster.run(false)?;
    }
    Ok(comparison)
}

/// The bytes of all messages that the member with this address for metrics has sent and received.
fn traffic(metrics: SocketAddr) -> Result<f64> {
    let stream = TcpStream::connect(metrics).map_err(|error| format!("{metrics}: {error}"))?;
    let (_, page) = http_request(stream, "GET /metrics");
    let counters =
        page.lines().filter(|line| line.starts_with("etcd_network_peer_") && line.contains("_bytes"));
    Ok(counters.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}
