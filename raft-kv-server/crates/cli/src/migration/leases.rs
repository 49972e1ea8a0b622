//! The leases of a migration. They are granted in the target with the IDs and the full TTLs that
//! they have in the source, and are kept alive as long as they exist there. Without this, keys
//! could expire in the target because the migration takes long.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use raft_kv::limits::MIN_LEASE_TTL;
use raft_kv::serving::log_panic;
use raft_kv::{Client, Error, Rejection};
use raft_kv_grpc::etcd_client::EtcdClient;
use tokio::task::JoinHandle;

use super::reader::source_failure;
use super::retry::retry;
use crate::failure::Failure;
use crate::output::progress::Progress;

/// Maximum number of concurrent requests.
const MAX_CONCURRENT: usize = 32;
/// TTL in seconds, from the end of the migration, of a lease that has expired in the source while
/// its keys are still to be copied. The keys are then deleted by the source's own delete events or
/// with the lease.
const ENDED_TTL: i64 = 60;
/// Interval at which due renewals are looked up.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct KeptLease {
    ttl: i64,
    due: Instant,
}

/// The leases that this process keeps alive.
pub struct Leases {
    source: EtcdClient,
    target: Client,
    kept: Arc<Mutex<BTreeMap<i64, KeptLease>>>,
    lost: Arc<AtomicBool>,
    renewal_task: JoinHandle<()>,
}

impl Leases {
    /// Starts without leases. Leases that are added later are kept alive.
    pub fn new(source: EtcdClient, target: Client) -> Self {
        let kept: Arc<Mutex<BTreeMap<i64, KeptLease>>> = Arc::default();
        let lost = Arc::new(AtomicBool::new(false));
        let renewal_task = tokio::spawn(log_panic(
            "lease-renewal",
            renew_leases(target.clone(), kept.clone(), lost.clone()),
        ));
        Self { source, target, kept, lost, renewal_task }
    }

    /// Whether a lease expired too early in the target since the last call. Its keys may be lost.
    pub fn take_lost(&self) -> bool {
        self.lost.swap(false, Ordering::Relaxed)
    }

    /// Grants all leases of the source that the target does not have.
    pub async fn copy_all(&self, progress: &mut Progress) -> Result<(), Failure> {
        let ids = self.source.leases().await.map_err(|status| source_failure(&status))?;
        let total = ids.len() as u64;
        let mut done = 0;
        let mut granting =
            stream::iter(ids.into_iter().map(|id| self.ensure(id))).buffer_unordered(MAX_CONCURRENT);
        while granting.try_next().await?.is_some() {
            done += 1;
            progress.count("leases", done, Some(total));
        }
        Ok(())
    }

    /// Grants a lease of the source in the target, unless it exists.
    pub async fn ensure(&self, id: i64) -> Result<(), Failure> {
        let found = self.source.time_to_live(id).await.map_err(|status| source_failure(&status))?;
        let ttl = if found.ttl < 0 { ENDED_TTL } else { found.granted_ttl.max(MIN_LEASE_TTL) };
        if id < 1 {
            let why = format!("the source has a lease with the ID {id}; only positive IDs are supported");
            return Err(Failure::rejected(why));
        }
        match retry(|| self.target.lease_grant_with(id, Duration::from_secs(ttl.unsigned_abs()))).await {
            Ok(_) | Err(Error::Rejected(Rejection::LeaseExists { .. })) => {}
            Err(error) => return Err(error.into()),
        }
        // Also keep an expired lease alive. Its keys belong to the copied revision and must exist
        // until the comparison, however long copying takes.
        self.kept.lock().insert(id, KeptLease { ttl, due: Instant::now() });
        Ok(())
    }

    /// Grants the new leases of the source. Revokes those that have ended in the source, once no
    /// key of the target uses them.
    pub async fn sync(&self) -> Result<(), Failure> {
        let theirs = self.source.leases().await.map_err(|status| source_failure(&status))?;
        let (_, ours) = retry(|| self.target.leases()).await?;
        let ours: BTreeMap<i64, Duration> = ours.into_iter().collect();
        let new: Vec<i64> = theirs.iter().copied().filter(|id| !ours.contains_key(id)).collect();
        for id in new {
            self.ensure(id).await?;
        }
        let theirs: std::collections::BTreeSet<i64> = theirs.into_iter().collect();
        for id in ours.into_keys().filter(|id| !theirs.contains(id)) {
            // The list of leases may come from a member that lags behind.
            let found = self.source.time_to_live(id).await.map_err(|status| source_failure(&status))?;
            let (_, held) = retry(|| self.target.lease_time_to_live(id, true)).await?;
            if found.ttl < 0 && held.keys.is_empty() {
                self.kept.lock().remove(&id);
                match retry(|| self.target.lease_revoke(id)).await {
                    Ok(_) | Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    /// Stops keeping leases alive. Returns how many there were.
    pub fn stop(&self) -> usize {
        self.renewal_task.abort();
        self.kept.lock().len()
    }
}

impl Drop for Leases {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

/// Renews each lease three times within its TTL.
async fn renew_leases(target: Client, kept: Arc<Mutex<BTreeMap<i64, KeptLease>>>, lost: Arc<AtomicBool>) {
    loop {
        let now = Instant::now();
        let due: Vec<(i64, i64)> = kept
            .lock()
            .iter()
            .filter(|(_, kept)| kept.due <= now)
            .map(|(id, kept)| (*id, kept.ttl))
            .collect();
        let renew = |(id, ttl): (i64, i64)| {
            let target = &target;
            let kept = &kept;
            let lost = &lost;
            async move {
                match target.lease_keep_alive(id).await {
                    Ok((_, status)) if status.remaining.is_some() => {
                        let third = Duration::from_millis(ttl.unsigned_abs().saturating_mul(1000) / 3);
                        let third = third.min(Duration::from_secs(3600));
                        if let Some(kept) = kept.lock().get_mut(&id) {
                            kept.due = Instant::now() + third;
                        }
                    }
                    Ok(_) | Err(Error::Rejected(_)) => {
                        if kept.lock().remove(&id).is_some() {
                            tracing::warn!("lease {id:x} expired too early in this cluster");
                            lost.store(true, Ordering::Relaxed);
                        }
                    }
                    // The renewal stays due.
                    Err(_) => {}
                }
            }
        };
        stream::iter(due.into_iter().map(renew)).buffer_unordered(MAX_CONCURRENT).collect::<()>().await;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
