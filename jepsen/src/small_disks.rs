//! The `small-disks` suite, in which clients repeatedly fill the real, small volumes of three
//! members. It needs root and an optimized binary.
//!
//! It fails if a member exits, or if writes do not resume soon after the keys are gone. The
//! simulator tests the same decisions with many more seeds, but it does not model RocksDB's files.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::history::{HistoryBytes, NewPoint, Retention};
use raft_kv::{Client, DeleteRequest, Error, KeyRange, LeaseId, PutRequest, Rejection, Txn, TxnOp};
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::checker::Verdict;
use crate::cluster::{Cluster, DedicatedResources, MemberProgram};

/// The name of the suite.
pub const NAME: &str = "small-disks";
/// The description that `--list-suites` prints.
pub const ABOUT: &str = "data fills volumes of 320 MiB, and is deleted or expires: 3 members";

const MIB: u64 = 1 << 20;
const DISK_BYTES: u64 = 320 * MIB;

/// The member that all clients use, and the member whose disk also holds other files.
const SERVING: usize = 0;
const FULLEST: usize = 2;

/// Small values are stored with their keys, and large values in blob files.
const SMALL: Values = Values { bytes: 500, per_txn: 128, key };
const LARGE: Values = Values { bytes: 100_000, per_txn: 10, key };
/// Removing the old versions of these values writes as much as it frees.
const UPDATES: Values = Values { bytes: 1, per_txn: 128, key: recurring_key };
/// The number of transactions that are sent at once.
const WRITERS: usize = 8;

const LEASE_TTL: Duration = Duration::from_secs(10);
/// Writes must resume within this time after the keys are gone.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);
/// The time limit for anything else.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);
/// A disk counts as full once writes have been rejected for this long.
const FULL_AFTER: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct Values {
    bytes: usize,
    per_txn: usize,
    /// Returns the key for the put with this number.
    key: fn(usize) -> String,
}

/// Runs the suite in `dir`, and returns the verdict.
///
/// # Errors
/// A member has exited, a request has failed unexpectedly, or something has taken too long.
pub async fn run(binary: &Path, dir: &Path) -> Result<Vec<Verdict>, String> {
    let disks = DedicatedResources { disk_bytes: Some(DISK_BYTES), ..DedicatedResources::DISKS };
    let start = || {
        Cluster::start_with_resources(binary, &dir.join("nodes"), 3, disks, MemberProgram::Server)
    };
    let cluster = block_in_place(start)?;
    let client = cluster.connect(&[SERVING]).await?.with_timeout(DEFAULT_TIMEOUT);
    let mut run = Run { cluster, client, keys: 0, began: Instant::now(), slowest: Duration::ZERO };

    let result = run.all_steps().await;
    // The exit of a member explains any other error.
    run.check_members()?;
    result?;

    Ok(vec![Verdict {
        property: "data never fills a disk, and deleting it frees space",
        checked: format!("writes resumed within {:.1} s", run.slowest.as_secs_f64()),
        violations: Vec::new(),
    }])
}

struct Run {
    cluster: Cluster,
    client: Client,
    /// The number of keys that clients have tried to write since the store was last empty.
    keys: usize,
    began: Instant,
    /// The longest time that writes have taken to resume.
    slowest: Duration,
}

impl Run {
    async fn all_steps(&mut self) -> Result<(), String> {
        // Members of other suites keep their whole history, for the checkers.
        self.client.set_retention(Retention::default()).await.map_err(text)?;

        self.roll_back_too_much().await?;
        self.return_without_room().await?;

        for values in [LARGE, SMALL] {
            self.fill(values, &[]).await?;
            self.restart_all().await?;
            self.delete_all().await?;
        }
        for leases in [1, 100] {
            self.expire(leases).await?;
        }
        self.compact_unlimited_history().await
    }

    /// As under `raft-kv etcd`, the history fills the disks until an operator compacts it.
    async fn compact_unlimited_history(&mut self) -> Result<(), String> {
        let unlimited = Retention::default().bytes(HistoryBytes::Unlimited);
        self.client.set_retention(unlimited).await.map_err(text)?;
        self.fill(UPDATES, &[]).await?;

        let revision = self.client.info().await.map_err(text)?.0.revision;
        self.client.compact(revision, false).await.map_err(text)?;
        self.await_writes().await?;

        let is_freed = async |client: &Client| {
            client.info().await.is_ok_and(|(_, info)| info.disk_free > DISK_BYTES / 4)
        };
        self.wait_for("the history's space to be freed", DEFAULT_TIMEOUT, is_freed).await
    }

    /// The rollback is sent to a member that has room for it, but another member has none.
    async fn roll_back_too_much(&mut self) -> Result<(), String> {
        self.write_bytes(56 * MIB).await?;
        self.client.create_point("full", NewPoint::default()).await.map_err(text)?;
        self.delete_all().await?;

        self.cluster.disk(FULLEST)?.leave_free(50 * MIB)?;
        sleep(FULL_AFTER).await;
        match self.client.rollback("full", None).await {
            Err(Error::Rejected(Rejection::NoDiskRoom { .. })) => {}
            other => return Err(format!("a rollback without room returned {other:?}")),
        }
        self.log("a rollback without room was rejected");

        self.cluster.disk(FULLEST)?.free_space()?;
        self.client.remove_point("full").await.map(drop).map_err(text)
    }

    /// A member misses more writes than it has room for. It must wait for space instead of exiting.
    async fn return_without_room(&mut self) -> Result<(), String> {
        // Wait for garbage collection first, because a member that still has garbage would make
        // room on its own.
        sleep(FULL_AFTER).await;
        block_in_place(|| self.cluster.stop(FULLEST))?;
        self.write_bytes(16 * MIB).await?;
        self.cluster.disk(FULLEST)?.leave_free(12 * MIB)?;
        self.cluster.begin_restart(FULLEST)?;

        let has_alarm = async |client: &Client| {
            client.info().await.is_ok_and(|(_, info)| !info.disk_low.is_empty())
        };
        self.wait_for("an alarm for a member without room", DEFAULT_TIMEOUT, has_alarm).await?;
        sleep(FULL_AFTER).await;

        self.cluster.disk(FULLEST)?.free_space()?;
        let returned = self.cluster.connect(&[FULLEST]).await?;
        let has_caught_up = async |_: &Client| returned.get("probe").await.is_ok();
        self.wait_for("the member to catch up", DEFAULT_TIMEOUT, has_caught_up).await?;
        self.delete_all().await
    }

    /// Fills the disks with keys that belong to this many leases, and lets the leases expire.
    async fn expire(&mut self, count: usize) -> Result<(), String> {
        let mut leases = Vec::new();
        for _ in 0..count {
            leases.push(self.client.grant_lease(LEASE_TTL).await.map_err(text)?);
        }
        self.fill(SMALL, &leases).await?;

        let have_expired =
            async |client: &Client| client.leases().await.is_ok_and(|(_, all)| all.is_empty());
        self.wait_for("the leases to expire", DEFAULT_TIMEOUT, have_expired).await?;
        self.await_writes().await
    }

    /// Writes until the cluster has been rejecting writes for a while.
    async fn fill(&mut self, values: Values, leases: &[LeaseId]) -> Result<(), String> {
        let mut accepted_at = Instant::now();
        let mut bytes = 0;
        while accepted_at.elapsed() < FULL_AFTER {
            join_all(leases.iter().map(|id| self.client.keep_lease_alive(*id))).await;
            match self.write(values, leases).await? {
                0 => sleep(PAUSE).await,
                written => (accepted_at, bytes) = (Instant::now(), bytes + written),
            }
        }

        // This also shows that the space of the previous step has been freed.
        let summary =
            format!("the disks took {} MiB in values of {} bytes", bytes / MIB, values.bytes);
        self.log(&summary);
        let counts_twice = !leases.is_empty() || values.bytes == UPDATES.bytes;
        let expected = if counts_twice { DISK_BYTES / 6 } else { DISK_BYTES / 3 };
        if bytes >= expected { Ok(()) } else { Err(format!("{summary}, which is too little")) }
    }

    /// Writes at least this many bytes in large values, for which there must be room.
    async fn write_bytes(&mut self, mut bytes: u64) -> Result<(), String> {
        while bytes > 0 {
            match self.write(LARGE, &[]).await? {
                0 => return Err("writes were rejected although the disks have room".into()),
                written => bytes = bytes.saturating_sub(written),
            }
        }
        Ok(())
    }

    /// Sends one round of transactions with incompressible values. Returns the accepted bytes.
    async fn write(&mut self, values: Values, leases: &[LeaseId]) -> Result<u64, String> {
        let put = |number: usize| {
            let mut value = vec![0_u8; values.bytes];
            rand::fill(&mut value[..]);
            let lease = number.checked_rem(leases.len()).map_or(0, |at| leases[at]);
            TxnOp::Put(PutRequest { lease, ..PutRequest::new((values.key)(number), value) })
        };
        let firsts = (self.keys..).step_by(values.per_txn).take(WRITERS);
        let txns = firsts.map(|first| Txn::new().then((first..first + values.per_txn).map(put)));
        let results = join_all(txns.map(|txn| self.client.txn(txn))).await;
        self.keys += WRITERS * values.per_txn;

        let put_bytes = (values.key)(0).len() + values.bytes;
        let mut accepted = 0;
        for result in results {
            match result {
                Ok(_) => accepted += (put_bytes * values.per_txn) as u64,
                Err(Error::Rejected(
                    Rejection::AlarmActive { .. } | Rejection::NoDiskRoom { .. },
                )) => {}
                Err(error) => return Err(format!("a write failed: {error}")),
            }
        }
        self.check_members().map(|()| accepted)
    }

    /// Deletes all keys with one request. As the guide advises, a request for which there is no room
    /// is split.
    async fn delete_all(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        let (mut first, mut count) = (0, self.keys);
        let mut parts = 0;

        while first < self.keys {
            let range = KeyRange::span(key(first), key(first + count));
            match self.client.delete_with(DeleteRequest::new(range)).await {
                Ok(_) => {
                    first += count;
                    count = self.keys.min(2 * count);
                    parts += 1;
                }
                Err(Error::Rejected(Rejection::NoDiskRoom { .. })) if Instant::now() < deadline => {
                    count = count.div_ceil(2);
                    sleep(PAUSE).await;
                }
                // A large delete continues after its request has timed out.
                Err(Error::Unknown(_) | Error::NotDone(_)) if Instant::now() < deadline => {
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(format!("a delete of {count} keys failed: {error}")),
            }
        }
        self.log(&format!("deleted the keys with {parts} requests"));
        self.await_writes().await
    }

    /// Waits until writes resume, now that the data is gone.
    async fn await_writes(&mut self) -> Result<(), String> {
        let began = Instant::now();
        let accepts = async |client: &Client| client.put("probe", "").await.is_ok();
        self.wait_for("writes to resume", RESUME_TIMEOUT, accepts).await?;

        self.slowest = self.slowest.max(began.elapsed());
        self.keys = 0;
        Ok(())
    }

    /// Kills all members, which then have to replay their logs on nearly full disks.
    async fn restart_all(&mut self) -> Result<(), String> {
        let all: Vec<_> = (0..self.cluster.members().len()).collect();
        block_in_place(|| {
            all.iter().try_for_each(|member| self.cluster.kill(*member))?;
            self.cluster.restart(&all)
        })?;
        self.client = self.cluster.connect(&[SERVING]).await?.with_timeout(DEFAULT_TIMEOUT);
        Ok(())
    }

    async fn wait_for(
        &mut self,
        what: &str,
        limit: Duration,
        has_happened: impl AsyncFn(&Client) -> bool,
    ) -> Result<(), String> {
        let began = Instant::now();
        while !has_happened(&self.client).await {
            self.check_members()?;
            if began.elapsed() > limit {
                return Err(format!("gave up waiting for {what} after {limit:?}"));
            }
            sleep(PAUSE).await;
        }
        self.log(&format!("waited {:.1} s for {what}", began.elapsed().as_secs_f64()));
        Ok(())
    }

    fn check_members(&mut self) -> Result<(), String> {
        self.cluster.exited().into_iter().next().map_or(Ok(()), Err)
    }

    fn log(&self, text: &str) {
        eprintln!("jepsen: {:5.1} s  {text}", self.began.elapsed().as_secs_f64());
    }
}

fn key(number: usize) -> String {
    format!("/registry/events/default/{number:09}")
}

/// One of 20,000 incompressible keys of about 1,000 bytes.
fn recurring_key(number: usize) -> String {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let part = |position| format!("{:016x}", hasher.hash_one((number % 20_000, position)));
    (0..62).map(part).collect()
}

fn text(error: Error) -> String {
    error.to_string()
}
