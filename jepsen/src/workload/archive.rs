//! Runs `raft-kv backup archive` and kills it repeatedly, while an administrator revokes access and
//! changes limits. After the last fault, the archive is restored three times: to its end, to a time
//! just before the last revocations, and to a time during the faults.
//!
//! The detail of `records` is [`Records`]. `restore` has the restored revision and a
//! [`RestoreDetail`], or an error.

use std::time::{Duration, SystemTime};

use raft_kv::certificates::read_credentials_in;
use raft_kv::orchestration::{Object, ObjectKey};
use raft_kv::{Client, Error, PutRequest, Rejection};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::AcquireFenceRequest;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::Value;
use test_kit::{CommandOutput, LIMIT, Process};
use time::OffsetDateTime;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};
use tonic::transport::Channel;

use super::client::grpc;
use super::{RecordingClient, Runner, Workload, managers, records};
use crate::checker::workloads::{ArchiveDetail, Records, RestoreDetail};
use crate::cluster::{MemberDirectory, RestoredCluster};
use crate::history::{Detail, Event, Function};

/// The `archive` workload.
pub static WORKLOAD: Workload = Workload {
    name: "archive",
    about: "An archiver that is killed again and again, revocations, and restores into a second \
            cluster",
    prefix: KEY,
    runner: Runner::Single(|state| Box::pin(run(state.client_preferring(0)))),
    minimum: |_| vec![(Function::Restore, 3)],
    final_check: None,
};

/// A key with a lease, which exists at every time that is restored.
const KEY: &str = "v/leased";
const TTL: Duration = Duration::from_secs(4);
/// The archive and its key.
const ARCHIVE: [&str; 3] = ["archive", "--key-file", "archive.key"];
/// How long an archiver lives after a mark, and how long the following outage lasts, in
/// milliseconds.
const LIFE: std::ops::Range<u64> = 0..4000;
const OUTAGE: std::ops::Range<u64> = 0..1000;
/// The records must be the same this long before and after the time of a mark.
const MARGIN: Duration = Duration::from_millis(500);
const PAUSE: Duration = Duration::from_millis(200);

/// Repeats a step until it returns `Some`, while no fault is active. This is a macro because the
/// compiler cannot prove that the futures of closures that borrow their state are `Send`.
macro_rules! persist {
    ($what:literal, $step:expr) => {{
        let began = Instant::now();
        loop {
            if let Some(done) = $step {
                break Ok(done);
            }
            if began.elapsed() > LIMIT {
                break Err(format!("{}: not within {LIMIT:?} after the last fault", $what));
            }
            sleep(PAUSE).await;
        }
    }};
}

/// A state of the original cluster that can be restored.
struct Mark {
    /// `None` for the end of the archive.
    time: Option<SystemTime>,
    /// See [`ArchiveDetail::between`].
    between: (i64, Option<i64>),
    records: Records,
}

struct Administrator {
    client: RecordingClient,
    round: u64,
}

async fn run(client: RecordingClient) {
    let state = client.state().clone();
    if let Err(why) = (Administrator { client, round: 0 }).run().await {
        state.record_done(Event { error: Some(why), ..Event::new(Function::Restore) });
    }
}

impl Administrator {
    async fn run(&mut self) -> Result<(), String> {
        let directory = self.client.state().directory.clone();
        block_in_place(|| test_kit::run(&directory.command(&["backup", "key", ARCHIVE[2]]), &[]))?
            .success()?;

        let mut marks = Vec::new();
        while !self.client.is_over() {
            let archiver = self.start_archiver()?;
            self.change().await;
            marks.extend(self.mark().await);
            sleep(Duration::from_millis(self.client.rng().random_range(LIFE))).await;
            drop(archiver);
            sleep(Duration::from_millis(self.client.rng().random_range(OUTAGE))).await;
        }

        let mut archiver = self.start_archiver()?;
        self.await_archived(&mut archiver).await?;
        let before =
            persist!("a mark", if self.change().await { self.mark().await } else { None })?;
        persist!("the last revocations", self.change().await.then_some(()))?;
        let (_, last) = persist!("the last records", self.records().await)?;
        let end = Mark {
            time: None,
            between: (self.await_archived(&mut archiver).await?, None),
            records: last.clone(),
        };
        drop(archiver);

        for (name, mark) in [("at-end", &end), ("before-end", &before)] {
            let restored = block_in_place(|| restore(&directory, name, mark))?;
            self.examine(&restored, mark, &last).await?;
        }

        marks.shuffle(self.client.rng());
        for mark in &marks {
            match block_in_place(|| restore(&directory, "earlier", mark)) {
                // The archive had not begun, or the history was compacted while no archiver ran.
                Err(failed) if failed.code == Some(1) && !self.has_time(mark)? => {}
                restored => return self.examine(&restored?, mark, &last).await,
            }
        }
        Ok(())
    }

    fn start_archiver(&mut self) -> Result<Process, String> {
        let (member, directory) = (self.client.any_member(), &self.client.state().directory);
        let args =
            [&["backup", "archive"], &ARCHIVE[..], &["--every", "1s", "--full-every", "20s"]]
                .concat();
        Process::start_in(directory.dir(), "archiver", &directory.client_command(&args, member))
    }

    /// Returns whether `backup verify` says that the archive covers the revisions and the time of a
    /// mark.
    fn has_time(&self, mark: &Mark) -> Result<bool, String> {
        let verify =
            self.client.state().directory.command(&[&["backup", "verify"], &ARCHIVE[..]].concat());
        let report = block_in_place(|| test_kit::run(&verify, &[]))?.result()?;

        let (from, to) = (Some(mark.between.0), mark.between.1);
        let mut gaps = report["gaps"].as_array().into_iter().flatten();
        // The time of a full backup is rounded up, so it can be later than a mark with a higher
        // revision.
        let time = mark.time.map(|time| OffsetDateTime::from(time).unix_timestamp());
        let is_in_gap = gaps.any(|gap| {
            gap["after"].as_i64() <= to
                && (from <= gap["before"].as_i64() || time < gap["before_made"].as_i64())
        });
        Ok(report["from_revision"].as_i64() < from
            && report["begins"].as_i64() <= time
            && !is_in_gap)
    }

    /// Returns whether all changes were made.
    async fn change(&mut self) -> bool {
        self.round += 1;
        let Some(connection) = self.client.connection().await else { return false };
        records::replace(&connection, self.round).await.is_ok()
    }

    /// The current revision and records.
    async fn records(&mut self) -> Option<(i64, Records)> {
        let operation = async |connection: Client| records::read(&connection).await;
        let response = |end: &mut Event, records| end.detail = Some(Detail::new(&records));
        let end = self.client.operate(Event::new(Function::Records), operation, response).await?;
        Some((end.revision?, end.detail().ok()?))
    }

    /// Writes the leased key, and returns the revision.
    async fn write_leased(&mut self) -> Option<i64> {
        let connection = self.client.connection().await?;
        let request = PutRequest::new(KEY, "").with_lease(connection.grant_lease(TTL).await.ok()?);
        Some(connection.put_with(request).await.ok()?.header.revision)
    }

    /// Records the current state, or returns `None` if the records are changing or cannot be read.
    async fn mark(&mut self) -> Option<Mark> {
        self.write_leased().await?;
        let (from, records) = self.records().await?;
        sleep(MARGIN).await;
        let time = Some(SystemTime::now());
        sleep(MARGIN).await;
        let (to, later) = self.records().await?;
        let is_stable = records == later && records[records::ROTATION] == "false";
        is_stable.then_some(Mark { time, between: (from, Some(to)), records })
    }

    /// Waits until the archive has everything up to now. Returns that revision.
    async fn await_archived(&mut self, archiver: &mut Process) -> Result<i64, String> {
        let revision = persist!("a write", self.write_leased().await)?;
        let has_it = |line: String| {
            serde_json::from_str::<Value>(&line)
                .is_ok_and(|event| event["archived"].as_i64() >= Some(revision))
        };
        let mut is_archived = || std::iter::from_fn(|| archiver.stdout.next_line()).any(has_it);
        let archived = persist!("the archive's last revision", is_archived().then_some(revision));
        archiver.check_running().and(archived)
    }

    /// Records what a restored cluster contains.
    async fn examine(
        &self,
        (cluster, is_undone): &(RestoredCluster, bool),
        mark: &Mark,
        last: &Records,
    ) -> Result<(), String> {
        let connection = cluster.connect().await?;
        let (_, restored) = records::read(&connection).await.map_err(|error| error.to_string())?;
        let named = ["kept_revocations", "undone_revocations"]
            .iter()
            .filter_map(|field| cluster.report[field].as_array());
        let (state, revision) = (self.client.state(), cluster.source_revision());
        let keys = cluster.keys().await?;

        let writes = match mark.time {
            None => Some(try_fence(cluster, &state.directory).await?),
            Some(_) => None,
        };

        let archive = ArchiveDetail {
            between: mark.between,
            then: mark.records.clone(),
            last: last.clone(),
            restored: cluster.report["records_time"].is_null().then_some(restored),
            named: named.flatten().map(Value::to_string).collect(),
            is_undone: *is_undone,
            writes,
            locked_out: records::locked_out(&connection)
                .await
                .map_err(|error| error.to_string())?,
        };

        // Because the revision is in the history, the watchers continue until they have received
        // it.
        let end = Event { revision, found_at: revision, ..Event::new(Function::Restore) };
        state.record_done(end.with_detail(&RestoreDetail { archive: Some(archive), ..keys }));
        Ok(())
    }
}

/// Restores a mark. Also returns whether that was only possible with `--undo-revocations`.
fn restore(
    directory: &MemberDirectory,
    name: &str,
    mark: &Mark,
) -> Result<(RestoredCluster, bool), CommandOutput> {
    const UNDO: &str = "--undo-revocations";
    let time = mark.time.map(timestamp);
    let mut source = ARCHIVE.to_vec();
    source.extend(time.iter().flat_map(|time| ["--to", time]));
    match RestoredCluster::start(directory, name, &source) {
        Err(failed) if failed.stderr.contains(UNDO) => {
            Ok((RestoredCluster::start(directory, name, &[&source[..], &[UNDO]].concat())?, true))
        }
        restored => Ok((restored?, false)),
    }
}

/// Acts as a manager of the original cluster, using the certificate that it has there. Returns
/// whether it can write with a term that it has not acquired again, and whether it can write with a
/// term that it has.
async fn try_fence(
    cluster: &RestoredCluster,
    directory: &MemberDirectory,
) -> Result<(bool, bool), String> {
    // Terms are revisions, and the original cluster has no revision this high.
    let term = cluster.report["revision"].as_u64().unwrap_or_default();
    let credentials =
        read_credentials_in(directory.client_files()).map_err(|error| error.to_string())?;

    let channel =
        persist!("the certificate of a client", cluster.channel(&credentials).await.ok())?;
    if persist!("a write with a closed fence", write(&channel, term).await)? {
        return Ok((true, true));
    }

    let mut state = StateServiceClient::new(channel.clone());
    let request = || AcquireFenceRequest { term, ..Default::default() };
    persist!("acquiring the fence again", grpc(state.acquire_fence(request())).await.ok())?;
    let is_open = persist!("a write with the new fence", write(&channel, term).await)?;
    // A leader of the original cluster may have a higher term than the term that reopened the
    // fence.
    Ok((persist!("a write with a higher term", write(&channel, term + 1).await)?, is_open))
}

/// Whether the fence allows a write; `None` after any other error.
async fn write(channel: &Channel, term: u64) -> Option<bool> {
    let id = rand::random::<u64>().to_string();
    let object = messages::object(Object::new(ObjectKey::new("restored", &id), &id, ""));
    match managers::apply(channel.clone(), term, Change::Create(object)).await {
        Err(Error::Rejected(Rejection::FenceClosed { .. })) => Some(false),
        done => done.ok(),
    }
}

/// A time as `--to` takes it.
fn timestamp(time: SystemTime) -> String {
    let time = OffsetDateTime::from(time);
    let (hour, minute, second, milli) = time.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", time.date())
}
