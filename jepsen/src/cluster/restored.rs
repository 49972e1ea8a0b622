//! A second cluster of one member, restored from a backup or an archive of the first.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use raft_kv::certificates::credentials_of;
use raft_kv::{Client, Credentials, KeyRange, KeyValue, RangeRequest, Reply};
use raft_kv_grpc::worker_client::channel;
use serde_json::Value;
use test_kit::{CommandOutput, LIMIT, Process, free_addr, run};
use tokio::time::sleep;
use tonic::transport::Channel;

use super::MemberDirectory;
use crate::checker::workloads::{RestoreDetail, RestoredKey};
use crate::history::text_of;

/// The time within which the restored leases must expire. Nobody renews them, and none has a TTL of
/// more than a few seconds.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// A running member that was restored from a backup or an archive. Dropping it kills the member.
pub struct RestoredCluster {
    /// The result of `backup restore`.
    pub report: Value,
    data_dir: PathBuf,
    grpc_addr: String,
    _member: Process,
}

impl RestoredCluster {
    /// Restores a cluster and starts its member `name`. `source` holds the file and the options for
    /// `backup restore`.
    ///
    /// # Errors
    /// The restore failed, or the member does not serve.
    pub fn start(
        directory: &MemberDirectory,
        name: &str,
        source: &[&str],
    ) -> Result<Self, CommandOutput> {
        let data_dir = directory.dir().join(name);
        // Remove what an earlier restore may have left.
        let _ = std::fs::remove_dir_all(&data_dir);

        let address = || free_addr().map(|addr| addr.to_string()).map_err(CommandOutput::not_run);
        let (addr, grpc_addr) = (address()?, address()?);
        let mut restore = directory.command(&[&["backup", "restore"], source].concat());
        restore.args(["--name", name, "--listen-addr", &addr, "--etcd-addr", &grpc_addr]);
        let restored = run(restore.arg("--data-dir").arg(&data_dir), &[]);
        let report = restored.unwrap_or_else(CommandOutput::not_run).result()?;

        let mut start = directory.command(&["start"]);
        let member =
            Process::start_in(directory.dir(), name, start.arg("--data-dir").arg(&data_dir));
        let serving = member.and_then(|mut member| member.serving().map(|_| member));
        Ok(Self { report, data_dir, grpc_addr, _member: serving.map_err(CommandOutput::not_run)? })
    }

    /// The revision of the original cluster that was restored.
    pub fn source_revision(&self) -> Option<i64> {
        self.report["from_revision"].as_i64()
    }

    /// A client with the member's own certificate.
    ///
    /// # Errors
    /// The member does not answer.
    pub async fn connect(&self) -> Result<Client, String> {
        let (credentials, addr) =
            credentials_of(&self.data_dir).map_err(|error| error.to_string())?;
        let client =
            Client::connect(&[addr], credentials).await.map_err(|error| error.to_string())?;
        Ok(client.with_timeout(LIMIT).with_leader_timeout(LIMIT))
    }

    /// A gRPC channel with a certificate of the original cluster.
    ///
    /// # Errors
    /// The member does not answer, or one side rejects the other.
    pub async fn channel(&self, credentials: &Credentials) -> Result<Channel, String> {
        channel(&self.grpc_addr, credentials).await.map_err(|error| error.to_string())
    }

    /// Reads the keys as they were restored, and waits until the leased keys have expired.
    ///
    /// # Errors
    /// The member does not answer.
    pub async fn keys(&self) -> Result<RestoreDetail, String> {
        let client = self.connect().await?;
        let first = self.report["revision"].as_i64().ok_or("the restore has no revision")?;
        let (keys, began) = (read(&client, first).await?.iter().map(row).collect(), Instant::now());
        loop {
            let leased = read(&client, 0).await?.into_iter().filter(|kv| kv.lease != 0);
            let outliving: Vec<String> = leased.map(|kv| text_of(&kv.key)).collect();
            if outliving.is_empty() || began.elapsed() > EXPIRY_TIMEOUT {
                return Ok(RestoreDetail { keys, outliving, archive: None });
            }
            sleep(PAUSE).await;
        }
    }
}

async fn read(client: &Client, revision: i64) -> Result<Vec<KeyValue>, String> {
    let response =
        client.range(RangeRequest { revision, ..RangeRequest::new(KeyRange::all()) }).await;
    response
        .map(|Reply { body: response, .. }| response.kvs)
        .map_err(|error| format!("the restored cluster: {error}"))
}

fn row(kv: &KeyValue) -> RestoredKey {
    (
        text_of(&kv.key),
        text_of(&kv.value),
        kv.create_revision,
        kv.mod_revision,
        kv.version,
        kv.lease,
    )
}
