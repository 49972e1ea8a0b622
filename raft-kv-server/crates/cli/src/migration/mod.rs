//! Migration from an etcd cluster: copies its keys and leases into a raft-kv cluster. `import` does
//! this once, `mirror` continues with all later changes.
//!
//! The key [`reader::MARKER`] in the target contains a record of the migration in progress: its source, the
//! process that runs it, and the last copied revision of the source. Every write of the migration
//! requires that the record is unchanged. If a second process takes over the migration, no delayed
//! write of the first one can succeed. The record is deleted at the end of the migration.
//!
//! Nothing here writes to the source.

pub mod copy;
pub mod leases;
pub mod reader;
mod retry;
pub mod target;
pub mod verify;

use std::sync::Arc;

use leases::Leases;
use raft_kv::history::PointOrigin;
use raft_kv::limits::ORCHESTRATION_PREFIX;
use raft_kv::{Client, Revision};
use raft_kv_grpc::etcd_client::{EtcdClient, EtcdEndpoint, tls_config};
use raft_kv_grpc::etcdserverpb::RangeRequest;
use reader::{ReadError, Reader, Store, source_failure};
use retry::retry;
use serde::Serialize;
use target::{Target, reserved_keys};
use verify::{Verified, verify};

use crate::args::ImportArgs;
use crate::connect::connect_for_long;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::progress::Progress;
use crate::secret::SOURCE_PASSWORD;

/// A migration in progress.
pub struct Migration {
    /// The etcd cluster to copy from.
    pub source: EtcdClient,
    /// The cluster ID of the source.
    pub source_cluster: u64,
    /// The raft-kv cluster to copy to.
    pub target: Target,
    /// The leases that are kept alive in the target.
    pub leases: Arc<Leases>,
    /// The progress that is shown to the user.
    pub progress: Progress,
    margin: Revision,
}

/// Checks the options for the source, and creates its client.
pub fn source_client(args: &ImportArgs) -> Result<EtcdClient, Failure> {
    let endpoints: Vec<EtcdEndpoint> = args
        .from
        .split(',')
        .map(str::trim)
        .filter(|endpoint| !endpoint.is_empty())
        .map(|endpoint| EtcdEndpoint::parse(endpoint, args.from_cacert.is_some()).map_err(Failure::usage))
        .collect::<Result<_, _>>()?;
    if endpoints.is_empty() {
        return Err(Failure::usage("--from is empty; specify the endpoints of the source cluster"));
    }
    let identity = args.from_cert.as_deref().zip(args.from_key.as_deref());
    let tls = match &args.from_cacert {
        Some(cacert) => Some(tls_config(cacert, identity).map_err(Failure::usage)?),
        None if endpoints.iter().any(EtcdEndpoint::is_tls) => {
            return Err(Failure::usage("an https endpoint requires --from-cacert"));
        }
        None => None,
    };
    let user = args.from_user.as_deref().map(|name| {
        if name.contains(':') {
            let why = "--from-user takes only the name; give the password with --from-password-file";
            return Err(Failure::usage(why));
        }
        let password = SOURCE_PASSWORD.read(args.from_password_file.as_deref())?.ok_or_else(|| {
            let variable = SOURCE_PASSWORD.variable;
            Failure::usage(format!("--from-user requires --from-password-file or the variable {variable}"))
        })?;
        Ok((name.to_owned(), password.to_string()))
    });
    Ok(EtcdClient::new(endpoints, tls, user.transpose()?))
}

/// The current revision and the cluster ID of the source.
pub async fn head(source: &EtcdClient) -> Result<(Revision, u64), Failure> {
    let request = RangeRequest { key: "\0".into(), count_only: true, limit: 1, ..RangeRequest::default() };
    let response = source.range(request).await.map_err(|status| source_failure(&status))?;
    let header = response.header.unwrap_or_default();
    Ok((header.revision, header.cluster_id))
}

/// A migration ends by deleting the history of the target. Fails if that would remove a rollback point that
/// someone has created, and names what else depends on the history.
async fn check_history(target: &Client, progress: &mut Progress) -> Result<(), Failure> {
    let points = retry(|| target.points()).await?.1.points;
    let created = points.iter().filter(|point| matches!(point.origin, PointOrigin::Request));
    let created: Vec<_> = created.map(|point| format!("{:?}", point.name)).collect();
    if !created.is_empty() {
        return Err(Failure::rejected(format!(
            "a migration deletes the history of this cluster, and would remove these rollback points: {}; \
             use `raft-kv backup create` if you need a way back, remove them with `raft-kv rollback point rm`, \
             and run the same command again",
            created.join(", ")
        )));
    }
    if !points.is_empty() {
        let text = format!("the migration removes all automatic rollback points ({})", points.len());
        progress.message("warning", &text);
    }
    let feeds = retry(|| target.feeds()).await?.1.feeds;
    let feeds: Vec<_> = feeds.iter().map(|feed| format!("{:?}", feed.name)).collect();
    if !feeds.is_empty() {
        let text = format!("these feeds can expire at the end of the migration: {}", feeds.join(", "));
        progress.message("warning", &text);
    }
    Ok(())
}

#[derive(Serialize)]
struct MigrationJson<'a> {
    verified: bool,
    keys: u64,
    leases: usize,
    sha256: &'a str,
    source_cluster: String,
    source_revision: i64,
    revision: i64,
}

impl Migration {
    /// Connects to both clusters, and starts the migration or takes it over.
    pub async fn begin(args: &ImportArgs, output: &Output) -> Result<Self, Failure> {
        let source = source_client(args)?;
        let client = connect_for_long(&args.connect).await?;
        let (_, source_cluster) = head(&source).await?;
        let raft_kv::KeyRange { key, end: range_end } = raft_kv::KeyRange::prefix(ORCHESTRATION_PREFIX);
        let reserved = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
        if source.range(reserved).await.map_err(|status| source_failure(&status))?.count > 0 {
            return Err(reserved_keys());
        }
        let mut progress = Progress::new(output.json());
        check_history(&client, &mut progress).await?;
        let target = Target::begin(client.clone(), source_cluster, args.overwrite).await?;
        let leases = Arc::new(Leases::new(source.clone(), client));
        Ok(Self { source, source_cluster, target, leases, progress, margin: args.margin })
    }

    /// Makes the target match the source at a recent revision, which is returned.
    pub async fn copy(&mut self) -> Result<Revision, Failure> {
        loop {
            let (revision, cluster) = head(&self.source).await?;
            if cluster != self.source_cluster {
                return Err(Failure::rejected(format!(
                    "the endpoints belong to different clusters, {:x} and {cluster:x}",
                    self.source_cluster
                )));
            }
            self.leases.copy_all(&mut self.progress).await?;
            match copy::copy(&self.source, &self.target, &self.leases, &mut self.progress, revision).await {
                Ok(()) => {
                    self.target.reach(revision).await?;
                    return Ok(revision);
                }
                Err(ReadError::Compacted) => {
                    self.progress.message(
                        "copy",
                        &format!("the source has compacted revision {revision}; retrying with a newer one"),
                    );
                }
                Err(ReadError::Failed(failure)) => return Err(failure),
            }
        }
    }

    /// Compares the source at `revision` with the current state of the target. Returns `None` if
    /// the source has compacted the revision.
    pub async fn verify(&mut self, revision: Revision) -> Result<Option<Verified>, Failure> {
        let now = self.target.revision().await?;
        let mut source = Reader::new(Store::Source(self.source.clone()), revision);
        let mut target = Reader::new(Store::Target(self.target.client().clone()), now);
        let progress = &mut self.progress;
        let seen = |keys| progress.count("verify", keys, None);
        match verify(&mut source, &mut target, seen).await {
            Ok(verified) => {
                self.progress.clear();
                Ok(Some(verified))
            }
            Err(ReadError::Compacted) => Ok(None),
            Err(ReadError::Failed(failure)) => Err(failure),
        }
    }

    /// Completes the migration after a successful comparison at `revision`. Raises the revision of
    /// the target above all revisions that clients can have seen in the source, and deletes the
    /// record.
    pub async fn finish(
        mut self,
        revision: Revision,
        verified: &Verified,
        output: &mut Output,
    ) -> Result<(), Failure> {
        if !verified.is_same() {
            // The next run compares all keys again.
            let what = verified.first_difference.clone().unwrap_or_else(|| "the hashes".into());
            return Err(Failure::rejected(format!(
                "the clusters differ: {what} (source: {} keys, sha256 {}; this cluster: {} keys, \
                 sha256 {}); run the same command again to correct the differences",
                verified.source_keys, verified.source_hash, verified.target_keys, verified.target_hash
            )));
        }
        // Points and feeds may have been created in the meantime.
        check_history(self.target.client(), &mut self.progress).await?;
        let (seen, _) = head(&self.source).await?;
        let least = seen.saturating_add(self.margin);
        let raised = retry(|| self.target.client().raise_revision(least)).await?.revision;
        self.target.end().await?;
        let leases = self.leases.stop();
        self.progress.clear();
        output.print(
            || MigrationJson {
                verified: true,
                keys: verified.target_keys,
                leases,
                sha256: &verified.target_hash,
                source_cluster: format!("{:x}", self.source_cluster),
                source_revision: revision,
                revision: raised,
            },
            || {
                format!(
                    "\
                     copied    {} keys and {leases} leases from revision {revision} of the source\n\
                     verified  sha256 {} in both clusters\n\
                     revision  {raised}; clients that resume at a revision of the source must list all \
                     keys again\n\
                     not copied: users, roles and permissions, and the revisions and versions of the \
                     keys\n",
                    verified.target_keys, verified.target_hash
                )
            },
        )
    }
}
