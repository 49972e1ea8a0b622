//! An archive can restore every revision and time that it covers, however the archiver stopped.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::backup::{all, replayed, writer};
use super::support::{bytes_below, cluster, config, connect, end, eventually, issued, open, until};
use crate::auth::AuthChange;
use crate::backups::RestoreError;
use crate::backups::{
    ArchiveEvent, ArchivePlan, BackupKey, FullReason, RestorePlan, RestoreTo, RestoredCluster,
    restore_backup, verify_archive,
};
use crate::certificates::{IssuedFor, NewRotation};
use crate::error::BackupError;
use crate::member::context::random;
use crate::{Client, Credentials, Node, Revision};

/// Timeout for each step.
const DEADLINE: Duration = Duration::from_secs(60);
/// The resolution of the times in an archive.
const MILLISECOND: Duration = Duration::from_millis(1);

pub(super) fn plan(key: Option<&BackupKey>) -> ArchivePlan {
    ArchivePlan::default().key(key.cloned()).every(Duration::from_millis(100))
}

/// An archiver that runs in its own task.
pub(super) struct Archiver {
    stop: oneshot::Sender<()>,
    events: mpsc::UnboundedReceiver<ArchiveEvent>,
    task: JoinHandle<Result<(), BackupError>>,
}

impl Archiver {
    pub(super) fn start(client: &Client, dir: &Path, plan: ArchivePlan) -> Self {
        let (client, dir) = (client.clone(), dir.to_owned());
        let (stop, stopped) = oneshot::channel::<()>();
        let (say, events) = mpsc::unbounded_channel();
        let task = tokio::spawn(async move {
            let stopped = async {
                let _ = stopped.await;
            };
            let report = |event: &ArchiveEvent| drop(say.send(event.clone()));
            client.archive(&dir, &plan, stopped, report).await
        });
        Self { stop, events, task }
    }

    async fn until<T>(
        &mut self,
        what: &str,
        mut look: impl FnMut(&ArchiveEvent) -> Option<T>,
    ) -> T {
        let mut events = Vec::new();

        let event = timeout(DEADLINE, async {
            loop {
                let event = self
                    .events
                    .recv()
                    .await
                    .unwrap_or_else(|| panic!("the archiver ended: {events:?}"));
                if let Some(found) = look(&event) {
                    return found;
                }
                events.push(event);
            }
        });

        event.await.unwrap_or_else(|_| panic!("{what}: not within {DEADLINE:?}"))
    }

    async fn full(&mut self, why: FullReason) {
        self.until("a full backup", |event| {
            matches!(event, ArchiveEvent::Full { reason, .. } if *reason == why).then_some(())
        })
        .await;
    }

    /// Returns the error of an archiver that can't continue.
    async fn refused(mut self) -> String {
        match timeout(DEADLINE, &mut self.task).await.expect("the archiver ends").unwrap() {
            Err(BackupError::Rejected(rejection)) => rejection.to_string(),
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn archived(&mut self, revision: Revision) {
        self.until("the revision is archived", |event| match event {
            ArchiveEvent::Changes { backup, .. } | ArchiveEvent::Full { backup, .. } => {
                (backup.info.revision >= revision).then_some(())
            }
            ArchiveEvent::Status(status) => (status.archived >= revision).then_some(()),
            _ => None,
        })
        .await;
    }

    pub(super) async fn stop(self) {
        let _ = self.stop.send(());
        timeout(DEADLINE, self.task).await.expect("the member stops").unwrap().unwrap();
    }

    /// Stops the archiver at an arbitrary point, like a crash.
    async fn abort(self) {
        self.task.abort();
        let _ = self.task.await;
    }
}

/// Returns the current time, once the clock has advanced by a millisecond.
async fn last_millisecond() -> SystemTime {
    let now = SystemTime::now();
    until("a millisecond has passed", async || now.elapsed().unwrap() >= MILLISECOND).await;
    now
}

async fn restored(
    dir: &Path,
    name: &str,
    archive_dir: &Path,
    to: RestoreTo,
    key: Option<&BackupKey>,
) -> Result<(RestoredCluster, PathBuf), RestoreError> {
    let member_config = config(dir, name);
    let plan = RestorePlan::default().key(key.cloned()).to(to);
    Ok((restore_backup(member_config.clone(), archive_dir, &plan).await?, member_config.data_dir))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_revision_of_an_archive_can_be_restored() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b", "c"]).await;
    let (archive_dir, key) = (dir.path().join("archive"), BackupKey::generate());
    let plan = plan(Some(&key)).every_bytes(4096).full_every(Duration::from_secs(1));

    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..3u64)
        .map(|number| writer(nodes[number as usize].client(), number, stop.clone()))
        .collect();

    // The members archive one after the other. Each continues where the previous one was
    // interrupted.
    for node in [&nodes[0], &nodes[1], &nodes[2], &nodes[0]] {
        let mut archiver = Archiver::start(&node.client(), &archive_dir, plan.clone());
        let mut changes = 0;
        archiver
            .until("the archiver writes", |event| {
                changes += i32::from(matches!(event, ArchiveEvent::Changes { .. }));
                (changes == 5).then_some(())
            })
            .await;
        archiver.abort().await;
    }

    let mut archiver = Archiver::start(&nodes[1].client(), &archive_dir, plan.clone());
    archiver.full(FullReason::Due).await;

    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }

    let client = nodes[0].client();
    let last = client.put("last", "1").await.unwrap();
    archiver.archived(last).await;
    archiver.stop().await;

    let report = verify_archive(&archive_dir, Some(&key)).unwrap();
    assert_eq!(report.to, last);
    assert_eq!(report.cluster, nodes[0].cluster());
    assert!(report.gaps.is_empty() && report.fulls >= 2 && report.changes >= 20, "{report:?}");

    let span = last - report.from;
    for at in [
        report.from,
        report.from + 1,
        report.from + span / 3,
        report.from + span / 2,
        last - 1,
        last,
    ] {
        let name = format!("at-{at}");
        let to = RestoreTo::Revision(at);
        let (made, data_dir) =
            restored(dir.path(), &name, &archive_dir, to, Some(&key)).await.unwrap();
        assert!(made.from == at && made.revision > last, "{made:?}");

        let node = open(&data_dir).await;
        assert_eq!(all(&node.client()).await, replayed(&client, at).await, "revision {at}");
        node.shutdown().await.unwrap();
    }

    let out =
        restored(dir.path(), "out", &archive_dir, RestoreTo::Revision(last + 1), Some(&key)).await;
    assert!(out.unwrap_err().to_string().contains(&format!("ends at revision {last}")));
    let old =
        restored(dir.path(), "old", &archive_dir, RestoreTo::Revision(report.from - 1), Some(&key))
            .await;
    assert!(old.unwrap_err().to_string().contains("older"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn restoring_to_a_time_selects_the_right_revision() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));

    // All changes are in one file, so that only the times in it can distinguish them.
    let plan = plan(None).every(Duration::from_secs(1));
    let mut archiver = Archiver::start(&client, &archive_dir, plan.clone());
    let first = archiver
        .until("the archiver starts", |event| match event {
            ArchiveEvent::Full { backup, .. } => Some(backup.info.clone()),
            _ => None,
        })
        .await;

    let mut moments = Vec::new();
    for number in 0..4 {
        let revision = client.put("k", number.to_string()).await.unwrap();
        archiver.archived(revision).await;
        moments.push((last_millisecond().await, revision));
    }
    archiver.stop().await;

    // Without an archiver, the time of each revision comes from the history.
    for number in 4..7 {
        let revision = client.put("k", number.to_string()).await.unwrap();
        moments.push((last_millisecond().await, revision));
    }

    let mut archiver = Archiver::start(&client, &archive_dir, plan);
    archiver.archived(moments.last().unwrap().1).await;
    archiver.stop().await;

    for (at, revision) in moments.into_iter().filter(|(at, _)| *at >= first.made) {
        let name = format!("at-{revision}");
        let (made, _) =
            restored(dir.path(), &name, &archive_dir, RestoreTo::Time(at), None).await.unwrap();
        assert_eq!(made.from, revision);
    }

    let early = RestoreTo::Time(first.made - MILLISECOND);
    let error =
        restored(dir.path(), "early", &archive_dir, early, None).await.unwrap_err().to_string();
    assert!(error.contains("older"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn changes_without_a_revision_are_restored_and_later_revocations_are_kept() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir, key) =
        (nodes[0].client(), dir.path().join("archive"), BackupKey::generate());

    let mut archiver = Archiver::start(&client, &archive_dir, plan(Some(&key)));
    archiver.full(FullReason::First).await;
    let begins = verify_archive(&archive_dir, Some(&key)).unwrap().begins;

    client.change_auth(AuthChange::UserAdd { name: "early".into(), password: None }).await.unwrap();
    client.set_quota(Some(1 << 20)).await.unwrap();
    let node = issued(&nodes[0], "stolen", IssuedFor::Anyone).await.identity().unwrap().node;

    // Only the record that the archiver is alive makes the archive grow in time.
    let idle = SystemTime::now().max(begins);
    until("the archive covers an idle time", async || {
        verify_archive(&archive_dir, Some(&key)).unwrap().ends > idle
    })
    .await;
    let moment = last_millisecond().await;

    client.change_auth(AuthChange::UserDelete { name: "early".into() }).await.unwrap();
    client.remove_node(node).await.unwrap();
    client.set_quota(None).await.unwrap();
    archiver.stop().await;

    // These revocations are then known only from a later full backup.
    let mut archiver =
        Archiver::start(&client, &archive_dir, plan(Some(&key)).full_every(Duration::ZERO));
    archiver.full(FullReason::Due).await;
    archiver.stop().await;

    let (made, data_dir) =
        restored(dir.path(), "then", &archive_dir, RestoreTo::Time(moment), Some(&key))
            .await
            .unwrap();
    let revoked =
        [format!("client \"stolen\" ({node}) was removed"), "user \"early\" was deleted".into()];
    assert_eq!(made.kept_revocations, revoked);

    let then = open(&data_dir).await;
    assert_eq!(then.client().quota().await.unwrap().body.quota, Some(1 << 20));
    assert!(then.client().remove_node(node).await.is_err(), "it is removed already");
    then.shutdown().await.unwrap();

    let (made, _) =
        restored(dir.path(), "end", &archive_dir, RestoreTo::End, Some(&key)).await.unwrap();
    assert!(made.kept_revocations.is_empty());
}

/// Renews a client's certificate, and uses the new certificate to revoke the old one.
async fn renewed(node: &Node, old: &Credentials) -> Credentials {
    let files = tempfile::tempdir().unwrap();
    crate::certificates::write_credentials(files.path(), old).unwrap();
    crate::certificates::renew_once(&[node.addr().to_owned()], files.path()).await.unwrap();
    let new = crate::certificates::read_credentials_in(files.path()).unwrap();
    connect(node, &new).await.unwrap().revoke_earlier_certificates().await.unwrap();
    new
}

async fn admits(node: &Node, credentials: &Credentials) -> bool {
    async { connect(node, credentials).await?.get("k").await }.await.is_ok()
}

/// The renewals follow each other at once, so several are in the same second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_restored_cluster_accepts_newer_certificates_and_no_older_ones() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (file, key) = (dir.path().join("backup"), BackupKey::generate());
    let first = issued(&nodes[0], "client", IssuedFor::Anyone).await;
    let third = renewed(&nodes[0], &renewed(&nodes[0], &first).await).await;
    nodes[0].client().backup(&file, Some(&key), false).await.unwrap();
    let fourth = renewed(&nodes[0], &third).await;
    let node =
        open(&restored(dir.path(), "new", &file, RestoreTo::End, Some(&key)).await.unwrap().1)
            .await;
    for (credentials, is_admitted) in [(&first, false), (&fourth, true), (&third, true)] {
        assert_eq!(admits(&node, credentials).await, is_admitted);
    }
    until("the use of the recorded key ends the doubt", async || !admits(&node, &fourth).await)
        .await;
    end(nodes.into_iter().chain([node])).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rotation_continues_after_a_restore_from_a_backup_and_from_an_archive() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, key) = (nodes[0].client(), BackupKey::generate());
    let (file, archive_dir) = (dir.path().join("backup"), dir.path().join("archive"));

    let behind = issued(&nodes[0], "behind", IssuedFor::Anyone).await;
    let mut archiver = Archiver::start(&client, &archive_dir, plan(Some(&key)));
    archiver.full(FullReason::First).await;

    client.rotate_ca(NewRotation::default().deadline(Duration::from_secs(3600))).await.unwrap();
    let target = eventually("the rotation waits only for the client", async || {
        let status = client.ca_status().await.ok()?;
        let target = status.rotation?.target;
        (status.pending == [behind.identity().unwrap().node]).then_some(target)
    })
    .await;

    client.backup(&file, Some(&key), false).await.unwrap();
    archiver.stop().await;
    end(nodes).await;

    for (name, source) in [("from-backup", &file), ("from-archive", &archive_dir)] {
        let node =
            open(&restored(dir.path(), name, source, RestoreTo::End, Some(&key)).await.unwrap().1)
                .await;
        let status = async || {
            eventually("the member leads", async || node.client().ca_status().await.ok()).await
        };
        assert_eq!(status().await.rotation.map(|rotation| rotation.target), Some(target), "{name}");

        let new = renewed(&node, &behind).await;
        until("the rotation ends with the new root", async || status().await.digests == [target])
            .await;
        assert!(admits(&node, &new).await, "{name}");
        end([node]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn history_compacted_before_archiving_is_reported_as_a_gap() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));
    let write = async |value: &str| client.put("k", value).await.unwrap();

    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    let before = write("1").await;
    archiver.archived(before).await;
    archiver.stop().await;

    for value in ["2", "3"] {
        write(value).await;
    }
    let compacted = write("4").await;
    client.compact(compacted, true).await.unwrap();

    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    let after = archiver
        .until("the gap is reported", |event| match event {
            ArchiveEvent::Gap { after, .. } => Some(*after),
            _ => None,
        })
        .await;
    assert_eq!(after, before);
    archiver.full(FullReason::Gap).await;

    let last = write("5").await;
    archiver.archived(last).await;
    archiver.stop().await;

    let report = verify_archive(&archive_dir, None).unwrap();
    assert_eq!(report.gaps.len(), 1);
    assert_eq!(report.gaps[0].after, before);
    assert_eq!(report.gaps[0].before, compacted);

    for at in [before, compacted, last] {
        let name = format!("at-{at}");
        let (made, _) =
            restored(dir.path(), &name, &archive_dir, RestoreTo::Revision(at), None).await.unwrap();
        assert_eq!(made.from, at);
    }

    let within =
        restored(dir.path(), "within", &archive_dir, RestoreTo::Revision(before + 1), None).await;
    assert!(within.unwrap_err().to_string().contains("continues with revision"));

    // A new archiver continues after the gap without another full backup.
    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    let next = write("6").await;
    archiver.archived(next).await;
    archiver.stop().await;
    assert_eq!(verify_archive(&archive_dir, None).unwrap().fulls, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_archiver_that_falls_behind_the_retention_starts_again() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));
    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    archiver.archived(client.put("first", "v").await.unwrap()).await;
    archiver.stop().await;
    for key in ["a", "b", "c", "d"] {
        client.put(key, "v").await.unwrap();
    }
    let retention = crate::history::Retention::UNLIMITED.revisions(1);
    let last = client.set_retention(retention).await.unwrap().header.revision;
    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    archiver.full(FullReason::Gap).await;
    archiver.stop().await;

    let (_, data_dir) =
        restored(dir.path(), "new", &archive_dir, RestoreTo::Revision(last), None).await.unwrap();
    let node = open(&data_dir).await;
    assert_eq!(node.client().retention().await.unwrap().body.retention, retention);
    assert_eq!(all(&node.client()).await, all(&client).await);
    node.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn damaged_archives_are_detected_and_not_continued() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a", "b"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));

    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    archiver.full(FullReason::First).await;

    // Two archivers in one directory would overwrite each other's files.
    let second = Archiver::start(&nodes[1].client(), &archive_dir, plan(None)).refused().await;
    assert!(second.contains("another archiver"), "{second}");

    let mut files = Vec::new();
    for number in 0..4 {
        let revision = client.put("k", number.to_string()).await.unwrap();
        let file = archiver.until("a file is complete", |event| match event {
            ArchiveEvent::Changes { backup, file } => {
                (backup.info.revision >= revision).then(|| (file.to_string(), revision))
            }
            _ => None,
        });
        files.push(file.await);
    }
    archiver.stop().await;

    let report = verify_archive(&archive_dir, None).unwrap();
    assert!(report.begins <= report.ends, "a new archive ends before it begins: {report:?}");

    let original = fs::read(&files[1].0).unwrap();
    let check = |part: &str| {
        let error = verify_archive(&archive_dir, None).unwrap_err();
        assert!(
            matches!(error, BackupError::Damaged(_)) && error.to_string().contains(part),
            "{part}: {error}"
        );
    };

    let mut bent = original.clone();
    let middle = bent.len() / 2;
    bent[middle] ^= 1;
    fs::write(&files[1].0, &bent).unwrap();
    check("at byte");

    let to = RestoreTo::Revision(files[1].1);
    let error = restored(dir.path(), "bent", &archive_dir, to, None).await.unwrap_err().to_string();
    assert!(error.contains("damaged"), "{error}");

    // Earlier files can still be used, but the damaged one may have had a revocation.
    let to = RestoreTo::Revision(files[0].1);
    let error =
        restored(dir.path(), "before", &archive_dir, to, None).await.unwrap_err().to_string();
    assert!(error.contains("RestorePlan::undo_revocations"), "{error}");
    let anyway = RestorePlan::default().to(to).undo_revocations(true);
    assert_eq!(
        restore_backup(config(dir.path(), "before"), &archive_dir, &anyway).await.unwrap().from,
        files[0].1
    );

    let is_shortened = async || {
        let error = restored(dir.path(), "short", &archive_dir, RestoreTo::End, None)
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("was shortened"), "{error}");
    };

    fs::remove_file(&files[1].0).unwrap();
    check("a file is missing");
    for to in
        [RestoreTo::Revision(files[3].1), RestoreTo::Time(report.ends + Duration::from_secs(1))]
    {
        let error =
            restored(dir.path(), "after", &archive_dir, to, None).await.unwrap_err().to_string();
        assert!(
            error.contains(&format!("a file is missing: changes-*-{:020}_", files[1].1)),
            "{error}"
        );
        let advice = format!("at most `RestorePlan::to` {} or `RestorePlan::to` 2", files[0].1);
        assert!(error.contains(&advice), "{error}");
    }
    is_shortened().await;

    // A copy of another file under this name.
    fs::write(&files[1].0, fs::read(&files[2].0).unwrap()).unwrap();
    check("does not match its name");

    fs::write(&files[1].0, &original).unwrap();
    verify_archive(&archive_dir, None).unwrap();

    let names = fs::read_dir(&archive_dir).unwrap().map(|file| file.unwrap().path());
    let newest = names
        .filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("changes-"))
        .max()
        .unwrap();
    for file in [&newest, &archive_dir.join("alive.rkb")] {
        let content = fs::read(file).unwrap();
        fs::remove_file(file).unwrap();
        check("was shortened");
        is_shortened().await;

        let name = file.file_name().unwrap().to_str().unwrap();
        for no_backup in ["", "this file has no magic number"] {
            fs::write(file, no_backup).unwrap();
            check(name);
        }

        restore_backup(config(dir.path(), &name[..5]), &archive_dir, &anyway).await.unwrap();
        fs::write(file, content).unwrap();
    }

    // If the last file is damaged, a new chain starts after it.
    let last = fs::read(&newest).unwrap();
    fs::write(&newest, &last[..last.len() - 1]).unwrap();
    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    archiver.full(FullReason::Gap).await;
    archiver.stop().await;
    check("at byte");

    fs::write(&newest, &last).unwrap();
    verify_archive(&archive_dir, None).unwrap();

    // An archive of another cluster, and an archive with another key.
    let other = tempfile::tempdir().unwrap();
    let foreign = cluster(other.path(), &["x"]).await;
    let error = Archiver::start(&foreign[0].client(), &archive_dir, plan(None)).refused().await;
    assert!(error.contains("to cluster"), "{error}");

    let plain = other.path().join("plain");
    let mut archiver = Archiver::start(&foreign[0].client(), &plain, plan(None));
    archiver.full(FullReason::First).await;
    archiver.stop().await;
    fs::copy(plain.join("alive.rkb"), archive_dir.join("alive.rkb")).unwrap();
    check("belongs to another cluster");
    is_shortened().await;

    let secret = other.path().join("secret");
    let key = BackupKey::generate();
    let mut archiver = Archiver::start(&foreign[0].client(), &secret, plan(Some(&key)));
    let revision = foreign[0].client().put("k", "v").await.unwrap();
    archiver.archived(revision).await;
    archiver.stop().await;

    for wrong in [None, Some(BackupKey::generate())] {
        let error = verify_archive(&secret, wrong.as_ref()).unwrap_err();
        assert!(matches!(error, BackupError::Rejected(_)), "{error}");
        let error =
            Archiver::start(&foreign[0].client(), &secret, plan(wrong.as_ref())).refused().await;
        assert!(error.contains("key"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_archiver_reports_and_replaces_removed_files() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));

    let mut archiver =
        Archiver::start(&client, &archive_dir, plan(None).every(Duration::from_millis(20)));
    archiver.full(FullReason::First).await;

    let write = async |archiver: &mut Archiver| {
        let revision = client.put("k", "v").await.unwrap();
        let file = archiver.until("a file is complete", |event| match event {
            ArchiveEvent::Changes { backup, file } if backup.info.revision >= revision => {
                Some(file.to_string())
            }
            _ => None,
        });
        (file.await, revision)
    };

    let remove = async |archiver: &mut Archiver, file: &str| {
        fs::remove_file(file).unwrap();
        let warning = archiver.until("it warns", |event| match event {
            ArchiveEvent::Failed { why } => Some(why.clone()),
            _ => None,
        });
        let warning = warning.await;
        assert!(warning.contains("removed"), "{warning}");
        // The status after a failure repeats what was known before it.
        archiver
            .until("a status", |event| matches!(event, ArchiveEvent::Status(_)).then_some(()))
            .await;
    };

    let (last, revision) = write(&mut archiver).await;
    remove(&mut archiver, &last).await;
    archiver.archived(revision).await;

    let end = async |name: &str| {
        restored(dir.path(), name, &archive_dir, RestoreTo::End, None).await.unwrap().0.from
    };
    assert_eq!(end("first").await, revision);

    let (mut removed, _) = write(&mut archiver).await;
    write(&mut archiver).await;
    // First a file in the middle, and then the full backup that has made up for it.
    for _ in 0..2 {
        remove(&mut archiver, &removed).await;
        let full = archiver.until("a full backup", |event| match event {
            ArchiveEvent::Full { file, reason: FullReason::Gap, .. } => Some(file.to_string()),
            _ => None,
        });
        removed = full.await;
    }

    let (newest, revision) = write(&mut archiver).await;
    archiver.stop().await;
    assert_eq!(end("second").await, revision);

    // The loss is reported, but does not hide damage after it.
    let failure = || verify_archive(&archive_dir, None).unwrap_err().to_string();
    let lost = failure();
    assert!(
        lost.contains("a file is missing") && lost.contains("nothing can be restored between"),
        "{lost}"
    );

    let original = fs::read(&newest).unwrap();
    fs::write(&newest, &original[..original.len() - 1]).unwrap();
    assert!(failure().contains("at byte"), "{}", failure());
    fs::write(&newest, original).unwrap();

    // The advice works.
    let kept = Path::new(&removed).file_name().unwrap().to_str().unwrap();
    assert!(lost.contains(&format!("remove the full backups before {kept}")), "{lost}");
    for file in fs::read_dir(&archive_dir).unwrap().map(Result::unwrap) {
        if ("full-"..kept).contains(&file.file_name().to_str().unwrap()) {
            fs::remove_file(file.path()).unwrap();
        }
    }
    assert_eq!(verify_archive(&archive_dir, None).unwrap().to, revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn expired_backups_are_removed_in_complete_chains() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));

    let plan = plan(None).full_every(Duration::from_secs(1)).keep(Duration::from_secs(1));
    let mut archiver = Archiver::start(&client, &archive_dir, plan);

    let stop = Arc::new(AtomicBool::new(false));
    let writing = writer(client.clone(), 0, stop.clone());

    let mut removed = 0;
    let from = archiver
        .until("chains are removed", |event| match event {
            ArchiveEvent::Removed { files, from } => {
                assert!(*files > 0);
                removed += 1;
                (removed == 2).then_some(*from)
            }
            _ => None,
        })
        .await;

    stop.store(true, Ordering::Relaxed);
    writing.await.unwrap();
    let last = client.put("last", "1").await.unwrap();
    archiver.archived(last).await;
    archiver.stop().await;

    let report = verify_archive(&archive_dir, None).unwrap();
    assert!(report.from >= from && report.to == last && report.gaps.is_empty(), "{report:?}");

    for at in [report.from, (report.from + last) / 2, last] {
        let name = format!("at-{at}");
        let (made, data_dir) =
            restored(dir.path(), &name, &archive_dir, RestoreTo::Revision(at), None).await.unwrap();
        assert_eq!(made.from, at);
        let node = open(&data_dir).await;
        assert_eq!(all(&node.client()).await, replayed(&client, at).await, "revision {at}");
        node.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_needs_no_room_for_overwritten_values() {
    const VALUE_BYTES: usize = 512 << 10;
    const WRITTEN_BYTES: usize = 48 << 20;
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), &["a"]).await;
    let (client, archive_dir) = (nodes[0].client(), dir.path().join("archive"));
    let mut archiver = Archiver::start(&client, &archive_dir, plan(None));
    archiver.full(FullReason::First).await;

    // Random values cannot be compressed.
    let value = Vec::from_iter((0..VALUE_BYTES / 8).flat_map(|_| random::<u64>().to_le_bytes()));
    let mut last = 0;
    for _ in 0..WRITTEN_BYTES / VALUE_BYTES {
        last = client.put("k", value.clone()).await.unwrap();
    }
    archiver.archived(last).await;
    archiver.stop().await;

    let (_, data_dir) =
        restored(dir.path(), "new", &archive_dir, RestoreTo::End, None).await.unwrap();
    let used = bytes_below(&data_dir.join("state"));
    assert!(used < WRITTEN_BYTES as u64 / 3, "{used} bytes");

    let node = open(&data_dir).await;
    assert_eq!(all(&node.client()).await, all(&client).await);
}
