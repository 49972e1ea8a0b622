//! The `small-disks` suite, in which clients repeatedly fill the real volumes of three members. It
//! needs root and an optimized binary. The seed selects the machines, the data, and the order of the
//! steps.
//!
//! It fails if a member exits, if a minority blocks writes, or if writes do not resume soon after the
//! keys are gone. The simulator tests the same decisions with many more seeds, but it does not model
//! RocksDB's files.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::history::{HistoryBytes, NewPoint, Retention};
use raft_kv::serving::limits::{DISK_RESERVE_BYTES, MAX_PAUSE_FLOOR_BYTES};
use raft_kv::{
    Client, DeleteRequest, Error, KeyRange, LeaseId, PutRequest, Rejection, Reply, Txn, TxnOp,
};
use rand::SeedableRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand_chacha::ChaCha8Rng;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::checker::Verdict;
use crate::cluster::{Cluster, DedicatedResources, MemberProgram};
use crate::data_dirs;

/// The name of the suite.
pub const NAME: &str = "small-disks";
/// The description that `--list-suites` prints.
pub const ABOUT: &str = "data fills unequal volumes, and is deleted or expires: 3 members";

const MIB: u64 = 1 << 20;
/// The space that other files leave the quorum beyond its reserve, when a step begins.
const ROOM_BYTES: u64 = 400 * MIB;

/// The member that all clients use, and the member that may have less space than the others.
const SERVING: usize = 0;
const FULLEST: usize = 2;
const MEMBERS: usize = 3;

/// Small values are stored with their keys, and larger values in blob files.
const SMALL: Values = Values { bytes: 500, random_bytes: 500, per_txn: 128, key };
const MEDIUM: Values = Values { bytes: 8000, random_bytes: 8000, per_txn: 64, key };
const LARGE: Values = Values { bytes: 100_000, random_bytes: 100_000, per_txn: 10, key };
/// These values take a tenth of their size, once RocksDB has compressed them.
const COMPRESSIBLE: Values = Values { random_bytes: 16, ..SMALL };
/// Removing the old versions of these values writes as much as it frees.
const UPDATES: Values = Values { bytes: 1, random_bytes: 1, per_txn: 128, key: recurring_key };
/// The number of transactions that are sent at once.
const WRITERS: usize = 8;

const LEASE_TTL: Duration = Duration::from_secs(10);
/// Writes must resume within this time after the keys are gone.
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for anything else.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(180);
/// A disk counts as full once writes have been rejected for this long.
const FULL_AFTER: Duration = Duration::from_secs(4);
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
struct Values {
    bytes: usize,
    /// How many of these bytes are random. The others are zero.
    random_bytes: usize,
    per_txn: usize,
    /// Returns the key for the put with this number.
    key: fn(usize) -> String,
}

/// The parts of the suite. Each begins and ends with an empty store.
#[derive(Clone, Copy, Debug)]
enum Step {
    FillAndDelete,
    DeleteCompressedKeys,
    ExpireLeases,
    CompactUnlimitedHistory,
    RollBackTooMuch,
    OutgrowOneMember,
    OutrunSlowFollower,
}

/// Runs the suite in `dir`, and returns the verdicts.
///
/// # Errors
/// A member has exited, a request has failed unexpectedly, or something has taken too long.
pub async fn run(binary: &Path, dir: &Path, seed: u64) -> Result<Vec<Verdict>, String> {
    let (nodes, resources) =
        (dir.join("nodes"), DedicatedResources::NONE.on_unequal_machines(seed));
    let start =
        || Cluster::start_with_resources(binary, &nodes, MEMBERS, resources, MemberProgram::Server);
    let mut cluster = block_in_place(start)?;

    // The steps write gigabytes, so only the member that no quorum needs keeps a slow link.
    for member in (0..MEMBERS).filter(|member| *member != FULLEST) {
        cluster.network()?.limit_link(member, None)?;
    }

    let mut run = Run {
        client: cluster.connect(&[SERVING]).await?.with_timeout(DEFAULT_TIMEOUT),
        cluster,
        rng: ChaCha8Rng::seed_from_u64(seed),
        keys: 0,
        began: Instant::now(),
        slowest: Duration::ZERO,
    };
    let result = run.all_steps().await;
    // The exit of a member explains any other error.
    run.check_members()?;
    result?;

    let freed = Verdict {
        property: "data never fills a disk, and deleting it frees space",
        checked: format!("writes resumed within {:.1} s", run.slowest.as_secs_f64()),
        violations: Vec::new(),
    };
    Ok(vec![freed, data_dirs::check(&run.cluster)?])
}

struct Run {
    cluster: Cluster,
    client: Client,
    rng: ChaCha8Rng,
    /// The number of keys that clients have tried to write since the store was last empty.
    keys: usize,
    began: Instant,
    /// The longest time that writes have taken to resume.
    slowest: Duration,
}

impl Run {
    async fn all_steps(&mut self) -> Result<(), String> {
        let mut steps = [
            Step::FillAndDelete,
            Step::DeleteCompressedKeys,
            Step::ExpireLeases,
            Step::CompactUnlimitedHistory,
            Step::RollBackTooMuch,
            Step::OutgrowOneMember,
            Step::OutrunSlowFollower,
        ];
        steps.shuffle(&mut self.rng);

        for step in steps {
            self.log(&format!("step {step:?}"));
            // Members of other suites keep their whole history, for the checkers.
            self.client.set_retention(Retention::default()).await.map_err(text)?;
            (0..MEMBERS).try_for_each(|member| self.leave_room(member, ROOM_BYTES))?;
            self.await_writes().await?;

            match step {
                Step::FillAndDelete => self.fill_and_delete().await?,
                Step::DeleteCompressedKeys => self.delete_compressed_keys().await?,
                Step::ExpireLeases => self.expire_leases().await?,
                Step::CompactUnlimitedHistory => self.compact_unlimited_history().await?,
                Step::RollBackTooMuch => self.roll_back_too_much().await?,
                Step::OutgrowOneMember => self.outgrow_one_member().await?,
                Step::OutrunSlowFollower => self.outrun_slow_follower().await?,
            }
            self.await_all_members().await?;
        }
        Ok(())
    }

    async fn fill_and_delete(&mut self) -> Result<(), String> {
        let values = self.draw_values();
        self.fill(values, &[]).await?;
        self.restart_all().await?;
        self.delete_all().await
    }

    /// Scattered deletes make RocksDB merge a table whose content is many times as large as its files.
    async fn delete_compressed_keys(&mut self) -> Result<(), String> {
        const KEYS_PER_ROUND: usize = 128 * WRITERS;

        (0..MEMBERS).try_for_each(|member| self.cluster.disk(member)?.set_other_files(None))?;
        self.write_bytes(COMPRESSIBLE, 3 * ROOM_BYTES).await?;
        let mut numbers = Vec::from_iter(0..self.keys);
        numbers.shuffle(&mut self.rng);
        (0..MEMBERS).try_for_each(|member| self.leave_room(member, ROOM_BYTES / 2))?;
        self.fill(LARGE, &[]).await?;

        for round in numbers.chunks(KEYS_PER_ROUND).take(numbers.len() / 4 / KEYS_PER_ROUND) {
            let delete = |number: &usize| TxnOp::Delete(DeleteRequest::key(key(*number)));
            let txns = round.chunks(128).map(|part| Txn::new().then(part.iter().map(delete)));
            let results = join_all(txns.map(|txn| self.client.txn(txn))).await;
            self.check_members()?;
            results.into_iter().try_for_each(|result| is_accepted(result).map(drop))?;
        }
        self.delete_all().await
    }

    /// As under `raft-kv etcd`, the history fills the disks until an operator compacts it.
    async fn compact_unlimited_history(&mut self) -> Result<(), String> {
        let unlimited = Retention::default().bytes(HistoryBytes::Unlimited);
        self.client.set_retention(unlimited).await.map_err(text)?;
        self.fill(UPDATES, &[]).await?;

        self.compact().await?;
        self.await_writes().await
    }

    /// The rollback is sent to a member that has room for it, but the other two have none.
    async fn roll_back_too_much(&mut self) -> Result<(), String> {
        self.write_bytes(LARGE, ROOM_BYTES / 2).await?;
        self.client.create_point("full", NewPoint::default()).await.map_err(text)?;
        self.delete_all().await?;

        self.leave_room(SERVING, 2 * ROOM_BYTES)?;
        for member in (0..MEMBERS).filter(|member| *member != SERVING) {
            self.leave_room(member, ROOM_BYTES / 8)?;
        }
        sleep(FULL_AFTER).await;
        match self.client.rollback("full", None).await {
            Err(Error::Rejected(Rejection::NoDiskRoom { .. } | Rejection::AlarmActive { .. })) => {}
            other => return Err(format!("a rollback without room returned {other:?}")),
        }
        self.log("a rollback without room was rejected");

        self.client.remove_point("full").await.map(drop).map_err(text)
    }

    /// The cluster stores more than one member has room for. That member must neither block the
    /// writes nor exit, and must return without help once the data is gone.
    async fn outgrow_one_member(&mut self) -> Result<(), String> {
        let room = ROOM_BYTES / 2;
        self.leave_room(FULLEST, room)?;
        for member in (0..MEMBERS).filter(|member| *member != FULLEST) {
            self.cluster.disk(member)?.set_other_files(None)?;
        }
        sleep(FULL_AFTER).await;

        let values = self.draw_values();
        self.write_bytes(values, DISK_RESERVE_BYTES + room + MAX_PAUSE_FLOOR_BYTES).await?;
        self.delete_all().await?;
        self.compact().await
    }

    /// A follower with a very slow link falls further behind than its disk has room. The data does not
    /// grow, so no write may be rejected.
    async fn outrun_slow_follower(&mut self) -> Result<(), String> {
        const SLOW_BITS_PER_SECOND: u64 = 256_000;

        self.leave_room(FULLEST, ROOM_BYTES / 8)?;
        for member in (0..MEMBERS).filter(|member| *member != FULLEST) {
            self.cluster.disk(member)?.set_other_files(None)?;
        }
        self.cluster.network()?.limit_link(FULLEST, Some(SLOW_BITS_PER_SECOND))?;
        sleep(FULL_AFTER).await;
        self.write_bytes(UPDATES, ROOM_BYTES / 4).await?;

        let usual = self.cluster.machine(FULLEST).and_then(|machine| machine.link_bits_per_second);
        self.cluster.network()?.limit_link(FULLEST, usual)?;
        self.leave_room(FULLEST, ROOM_BYTES)
    }

    fn draw_values(&mut self) -> Values {
        *[SMALL, MEDIUM, LARGE].choose(&mut self.rng).expect("there are three kinds")
    }

    /// Lets other files take the space of a member, except for its reserve and this many `bytes`.
    fn leave_room(&mut self, member: usize, bytes: u64) -> Result<(), String> {
        self.cluster.disk(member)?.set_other_files(Some(DISK_RESERVE_BYTES + bytes))
    }

    async fn compact(&mut self) -> Result<(), String> {
        let revision = self.client.info().await.map_err(text)?.header.revision;
        match self.client.compact(revision, false).await {
            // The cluster may have compacted the history already.
            Ok(_) | Err(Error::Rejected(Rejection::Compacted { .. })) => Ok(()),
            Err(error) => Err(format!("a compaction failed: {error}")),
        }
    }

    /// Removes what a step has left, and waits until every member has caught up and has its
    /// reserve free. No disk is enlarged for this.
    async fn await_all_members(&mut self) -> Result<(), String> {
        self.client.delete_with(DeleteRequest::new(recurring_keys())).await.map_err(text)?;
        self.compact().await?;

        let directory = self.cluster.directory();
        for member in 0..MEMBERS {
            let has_recovered = async |_: &Client| {
                let Ok(client) = directory.connect(&[member]).await else { return false };
                let Ok(Reply { body: info, .. }) = client.info().await else { return false };
                let has_room = !info.disk_low.contains(&info.member);
                has_room && !info.learner && client.get("probe").await.is_ok()
            };
            let what = format!("{} to catch up and to have room", directory.name(member));
            self.wait_for(&what, DEFAULT_TIMEOUT, has_recovered).await?;
        }
        Ok(())
    }

    /// Fills the disks with the keys of one lease or of many, and lets the leases expire.
    async fn expire_leases(&mut self) -> Result<(), String> {
        let count = *[1, 100].choose(&mut self.rng).expect("there are two numbers");
        let mut leases = Vec::new();
        for _ in 0..count {
            leases.push(self.client.grant_lease(LEASE_TTL).await.map_err(text)?);
        }
        self.fill(SMALL, &leases).await?;

        let have_expired = async |client: &Client| {
            client.leases().await.is_ok_and(|Reply { body: all, .. }| all.is_empty())
        };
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

        let summary =
            format!("the disks took {} MiB in values of {} bytes", bytes / MIB, values.bytes);
        self.log(&summary);
        // A leased key and an update each take about twice their size.
        if bytes >= ROOM_BYTES / 8 {
            Ok(())
        } else {
            Err(format!("{summary}, which is too little"))
        }
    }

    /// Writes at least this many bytes, for which a quorum must have room.
    async fn write_bytes(&mut self, values: Values, mut bytes: u64) -> Result<(), String> {
        self.log(&format!("writing {} MiB in values of {} bytes", bytes / MIB, values.bytes));
        while bytes > 0 {
            match self.write(values, &[]).await? {
                0 => return Err("writes were rejected although a quorum has room".into()),
                written => bytes = bytes.saturating_sub(written),
            }
        }
        Ok(())
    }

    /// Sends one round of transactions. Returns the accepted bytes.
    async fn write(&mut self, values: Values, leases: &[LeaseId]) -> Result<u64, String> {
        let put = |number: usize| {
            let mut value = vec![0_u8; values.bytes];
            rand::fill(&mut value[..values.random_bytes]);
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
            if is_accepted(result)? {
                accepted += (put_bytes * values.per_txn) as u64;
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

/// Whether a write was accepted. It may only be rejected for lack of disk space.
fn is_accepted<T>(result: Result<T, Error>) -> Result<bool, String> {
    match result {
        Ok(_) => Ok(true),
        Err(Error::Rejected(Rejection::AlarmActive { .. } | Rejection::NoDiskRoom { .. })) => {
            Ok(false)
        }
        Err(error) => Err(format!("a write failed: {error}")),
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

/// The range of all keys that [`recurring_key`] returns.
fn recurring_keys() -> KeyRange {
    KeyRange::span("0", "g")
}

fn text(error: Error) -> String {
    error.to_string()
}
