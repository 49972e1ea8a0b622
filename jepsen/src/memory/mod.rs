//! The `memory` suite. Three members with the minimum amount of memory hold several times as much
//! data, and receive each kind of request at its largest. The suite needs an optimized binary.
//!
//! It fails if a member's peak memory exceeds 90 % of its setting, if a request fails, if a watcher
//! misses an event, or if a small write times out while no large delete or rollback is running.
//! Unlike the other suites, it records no history, which would be larger than the data.

mod crowd;
pub mod floods;
mod mirror;
mod objects;
mod requests;
mod small_writes;

use std::path::Path;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use raft_kv::Revision;
use raft_kv::limits::MIN_MEMORY_BYTES;
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use self::mirror::{Mirror, Protocol};
use self::requests::{LARGE, LONG, Requests, SMALL};
use self::small_writes::SmallWrites;
use crate::checker::Verdict;
use crate::cluster::Cluster;

/// The name of the suite.
pub const NAME: &str = "memory";
/// The description that `--list-suites` prints.
pub const ABOUT: &str = "members with 256 MiB get each kind of request at its largest: 3 members";

/// The member that all clients use, the one that is killed, and the one that has to catch up.
const SERVING: usize = 0;
const KILLED: usize = 1;
const BEHIND: usize = 2;

/// The most memory that a member may use, in bytes. The rest of its limit is a safety margin.
const MAX_PEAK_BYTES: u64 = MIN_MEMORY_BYTES / 10 * 9;

/// How long a member catches up before it is cut off.
const UNTIL_CUT_OFF: Duration = Duration::from_millis(700);
/// How long the member is cut off. It campaigns several times meanwhile.
const CUT_OFF: Duration = Duration::from_secs(6);
/// The number of watchers that resume before a large delete.
const RESUMING_WATCHERS: usize = 8;
/// How long a large delete runs before a member is killed.
const UNTIL_KILL: Duration = Duration::from_millis(500);
/// How often a step checks whether a member has exited.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the suite in `dir`, and returns the verdicts.
///
/// # Errors
/// A member has ended, or a request has failed.
pub async fn run(binary: &Path, dir: &Path) -> Result<Vec<Verdict>, String> {
    let cluster = block_in_place(|| Cluster::start_with_least_memory(binary, &dir.join("nodes")))?;
    let requests = Requests::connect(cluster.directory(), SERVING).await?;
    let small_writes = SmallWrites::start(&requests).await?;
    let mut run = Run { cluster, small_writes, began: Instant::now(), peaks: Vec::new() };

    let mirrors = [
        Mirror::start(&requests, Protocol::Etcd { prev_kv: false }, SMALL),
        Mirror::start(&requests, Protocol::Etcd { prev_kv: true }, LARGE),
        Mirror::start(&requests, Protocol::Quic, LARGE),
    ];

    run.step("300 flushes of large values", requests.flush_often()).await?;
    let before_large_values = run.fill(&requests).await?;
    run.overload(&requests, before_large_values).await?;
    run.cut_off_with_backlog(&requests).await?;
    run.read(&requests).await?;
    run.orchestrate(&requests).await?;
    run.write(&requests).await?;
    let before_deletes =
        try_join_all(mirrors.iter().map(|mirror| mirror.compare(&requests))).await?;
    run.delete(&requests).await?;
    let at_the_end = try_join_all(mirrors.iter().map(|mirror| mirror.compare(&requests))).await?;
    run.step("the end", async { Ok(()) }).await?;

    let events: u64 = mirrors.iter().map(Mirror::events).sum();
    let watchers = Verdict {
        property: "watchers receive every event",
        checked: format!("{events} events"),
        violations: before_deletes.into_iter().chain(at_the_end).flatten().collect(),
    };
    Ok(vec![run.memory_verdict(), watchers, run.small_writes.verdict()])
}

/// The cluster, and what was measured of it.
struct Run {
    cluster: Cluster,
    small_writes: SmallWrites,
    began: Instant,
    peaks: Vec<Peak>,
}

/// A member's peak memory during one step.
struct Peak {
    step: &'static str,
    member: String,
    bytes: u64,
}

impl Run {
    /// Writes the data, and returns the revision before the first large value.
    async fn fill(&mut self, requests: &Requests) -> Result<Revision, String> {
        // If the killed member leads, a write in progress has an unknown outcome.
        self.small_writes.expect_pause(true);
        self.kill(BEHIND)?;
        self.pausing_step("a kill", requests.await_member(SERVING)).await?;

        self.step("put small values", requests.put_small_values()).await?;
        let revision = requests.revision().await?;
        self.step("put large values", requests.put_large_values()).await?;
        self.step("put long keys that begin alike", requests.put_long_keys()).await?;

        block_in_place(|| self.cluster.restart(&[BEHIND]))?;
        self.step("a member catches up", requests.await_member(BEHIND)).await?;
        Ok(revision)
    }

    async fn overload(&mut self, requests: &Requests, since: Revision) -> Result<(), String> {
        let callers = block_in_place(|| crowd::issue_certificates(&self.cluster, SERVING))?;
        self.step("several callers on both ports", requests.overload(&callers, since)).await?;
        self.step("the callers are gone", requests.await_member(SERVING)).await
    }

    /// Lets a member lose contact with the others while it is far behind them.
    async fn cut_off_with_backlog(&mut self, requests: &Requests) -> Result<(), String> {
        self.small_writes.expect_pause(true);
        self.cluster.pause(BEHIND)?;
        self.pausing_step("a pause", requests.await_member(SERVING)).await?;
        self.step("a member misses writes", requests.put_backlog()).await?;

        self.cluster.resume(BEHIND)?;
        sleep(UNTIL_CUT_OFF).await;
        self.small_writes.expect_pause(true);
        [SERVING, KILLED].into_iter().try_for_each(|member| self.cluster.pause(member))?;
        sleep(CUT_OFF).await;
        [SERVING, KILLED].into_iter().try_for_each(|member| self.cluster.resume(member))?;

        self.pausing_step("it is cut off with its backlog", requests.await_member(BEHIND)).await
    }

    async fn read(&mut self, requests: &Requests) -> Result<(), String> {
        self.step("pages of 50 MiB", requests.read_pages()).await?;
        self.step("lists without a limit", requests.read_whole_lists()).await?;
        self.step("sorted lists and transactions", requests.read_largest_responses()).await?;
        self.step("gets of large values", requests.get_large_values()).await?;
        self.step("the most watches", requests.watch_until_refused()).await
    }

    async fn orchestrate(&mut self, requests: &Requests) -> Result<(), String> {
        self.step("create large objects", requests.create_objects()).await?;
        self.step("an index of them", requests.index_objects()).await?;
        self.step("gets and lists of them", requests.read_objects()).await?;
        self.step("watches of a large object", requests.watch_objects()).await?;
        self.step("workers that need it", requests.connect_workers()).await?;
        self.step("lists of empty changes", requests.apply_empty_changes()).await
    }

    async fn write(&mut self, requests: &Requests) -> Result<(), String> {
        self.step("puts that copy and return large values", requests.rewrite_large_values())
            .await?;
        self.step("transactions that return ranges", requests.write_and_read()).await?;
        self.step("deletes in one batch", requests.delete_in_one_batch()).await
    }

    async fn delete(&mut self, requests: &Requests) -> Result<(), String> {
        self.pausing_step("the end of a large lease", requests.revoke_large_lease()).await?;
        let before = requests.create_point().await?;
        let deleted = requests.count(SMALL).await?;

        self.small_writes.expect_pause(true);
        let crash = async {
            sleep(UNTIL_KILL).await;
            self.kill(KILLED)?;
            block_in_place(|| self.cluster.restart(&[KILLED]))
        };
        let (deleted_all, crashed) = tokio::join!(requests.delete_all(SMALL), crash);
        let outcome = async { crashed.and(deleted_all) };
        self.pausing_step("a delete of small values, and a kill", outcome).await?;

        let resume = |number| requests.resume_watch(SMALL, before + 1, number % 2 == 1, deleted);
        let resumed = async { try_join_all((0..RESUMING_WATCHERS).map(resume)).await.map(drop) };
        self.step("watchers resume before it", resumed).await?;

        self.pausing_step("a delete of large values", requests.delete_all(LARGE)).await?;
        self.pausing_step("a delete of long keys", requests.delete_all(LONG)).await?;
        self.pausing_step("a rollback of all three", requests.roll_back(deleted)).await?;
        for member in [KILLED, BEHIND] {
            self.pausing_step("the others catch up", requests.await_member(member)).await?;
        }
        Ok(())
    }

    fn kill(&mut self, member: usize) -> Result<(), String> {
        self.note_peaks("before a kill")?;
        self.cluster.kill(member)
    }

    /// Runs `work`, and records the members' peaks.
    async fn step(
        &mut self,
        name: &'static str,
        work: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        self.small_writes.begin_step(name);
        let mut work = pin!(work);
        let result = loop {
            let done = timeout(EXIT_CHECK_INTERVAL, work.as_mut()).await;
            // If a member has exited, that explains any other error.
            if let Some(exited) = self.cluster.exited().first() {
                return Err(format!("{name}: {exited}"));
            }
            if let Ok(result) = done {
                break result;
            }
        };

        self.note_peaks(name)?;
        result.map_err(|why| format!("{name}: {why}"))
    }

    /// Like [`step`](Self::step), for work that other writes have to wait for.
    async fn pausing_step(
        &mut self,
        name: &'static str,
        work: impl Future<Output = Result<(), String>>,
    ) -> Result<(), String> {
        self.small_writes.expect_pause(true);
        self.step(name, work).await?;
        self.small_writes.expect_pause(false);
        Ok(())
    }

    fn note_peaks(&mut self, step: &'static str) -> Result<(), String> {
        let mut text = String::new();
        for member in self.cluster.members() {
            let Some(pid) = member.pid() else { continue };
            let bytes = take_peak(pid)?;
            text += &format!("  {} {:3} MiB", member.name, bytes >> 20);
            self.peaks.push(Peak { step, member: member.name.clone(), bytes });
        }
        eprintln!("jepsen: {:5.1} s  {step:40}{text}", self.began.elapsed().as_secs_f64());
        Ok(())
    }

    fn memory_verdict(&self) -> Verdict {
        let describe = |Peak { step, member, bytes }: &Peak| {
            format!("{member} had {} MiB during \"{step}\"", bytes >> 20)
        };
        let highest = self.peaks.iter().max_by_key(|peak| peak.bytes);
        let above = self.peaks.iter().filter(|peak| peak.bytes > MAX_PEAK_BYTES);

        Verdict {
            property: "no member exceeds 90 % of its memory",
            checked: format!("at most, {}", highest.map(describe).unwrap_or_default()),
            violations: above.map(describe).collect(),
        }
    }
}

/// The highest resident size of a process since the last call, in bytes. See proc_pid_status(5)
/// and proc_pid_clear_refs(5).
fn take_peak(pid: u32) -> Result<u64, String> {
    let failed = |error: std::io::Error| format!("the memory of process {pid}: {error}");
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).map_err(failed)?;
    std::fs::write(format!("/proc/{pid}/clear_refs"), "5").map_err(failed)?;

    let kib = status.split_whitespace().skip_while(|word| *word != "VmHWM:").nth(1);
    let kib = kib.and_then(|kib| kib.parse::<u64>().ok());
    kib.map(|kib| kib << 10).ok_or_else(|| format!("process {pid} has ended"))
}
