//! Repairs a member whose disk is damaged. The member logs the damage and stops. At its next start,
//! it rejoins the cluster as an empty learner with a new ID.
//!
//! The member cannot keep its old ID, because it may have lost a vote or an acknowledged entry. Its
//! data is kept until the cluster has accepted the new ID, and is never removed if there are no
//! other members.
//!
//! A member takes the same path if a CA rotation has excluded it (see `ca/readmit.rs`), or if its
//! outdated data leaves it no room to catch up (see `no_room.rs`).
//!
//! Raft assumes that a disk never forgets anything, so a server that has lost its state must return
//! as a new server (thesis, §3.8).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft_kv_consensus::check::{Problem, Severity};
use raft_kv_pki::write_private;
use raft_kv_rocks::check::{check_files, check_log, locate};
use raft_kv_types::advice::Advice;
use raft_kv_types::backoff::Backoff;
use raft_kv_types::error::{Error, Rejection, StorageFailure};
use raft_kv_types::ext::StorageFailureExt;

use crate::error::StartError;
use crate::member::context::MemberContext;
use crate::member::disk::data_dir::{DAMAGE_FILE, DAMAGED_DIR, DataDir};
use crate::member::disk::files::{failed, make_dir, remove_dir, unless_missing};

/// The directories of a damaged member that are kept for inspection.
const KEPT_DIRS: [&str; 2] = ["log", "state"];
/// The file beside them that says what was damaged.
const REPORT_FILE: &str = "report";
/// The reason that is recorded for an excluded member.
const EXCLUDED: &str = "a CA rotation has excluded this member, so its data cannot be trusted";
/// The reason that is recorded for a member that has no room to catch up.
const NO_ROOM: &str = "this member has no disk space to catch up unless it discards its old data";
/// The timeout for a rejoin request. It is long because the request cannot be repeated if its
/// response is lost.
pub(crate) const REJOIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to search for damage after a failure that does not name a file.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause after the first failed attempt to rejoin. It doubles up to [`MAX_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Records damage, so that the next start does not use the data on this disk. An existing record is
/// not overwritten.
pub(crate) fn record_damage(dir: &Path, damage: &StorageFailure) {
    // Several tasks may notice the same damage, and each relies on the record being written when
    // this function returns.
    static WRITING: Mutex<()> = Mutex::new(());
    let _writing = WRITING.lock();

    let path = dir.join(DAMAGE_FILE);
    if path.exists() {
        return;
    }
    let text = format!("{}\n{}\n", damage.file, damage.why);
    if let Err(error) = write_private(&path, text.as_bytes()) {
        tracing::error!(%error, "failed to record the damage; the next start may not detect it");
    }
}

/// Records that the cluster has excluded this member. Its files are intact, but an attacker may have
/// written to them, so the next start must not use them either.
pub(crate) fn record_exclusion(dir: &Path) {
    record_damage(dir, &StorageFailure::damaged(dir.display().to_string(), EXCLUDED));
}

/// Whether `damage` comes from [`record_exclusion`].
pub(crate) fn is_exclusion(damage: &StorageFailure) -> bool {
    damage.why == EXCLUDED
}

/// Records that this member's files must make room for the cluster's current data.
pub(super) fn record_lack_of_room(dir: &Path) {
    record_damage(dir, &StorageFailure::damaged(dir.display().to_string(), NO_ROOM));
}

/// Returns the recorded damage, if it has not been repaired yet.
pub(crate) fn recorded_damage(dir: &Path) -> Option<StorageFailure> {
    let text = match fs::read(dir.join(DAMAGE_FILE)) {
        Ok(text) => String::from_utf8_lossy(&text).into_owned(),
        // A process without free file descriptors can't read the file, but it can check whether it
        // exists.
        Err(_) if !dir.join(DAMAGE_FILE).exists() => return None,
        Err(_) => String::new(),
    };

    let (file, why) = text.split_once('\n').unwrap_or(("", ""));
    let file = if file.is_empty() { dir.display().to_string() } else { file.to_owned() };
    let why = if why.is_empty() {
        "damage was found while the member was running"
    } else {
        why.trim_end()
    };
    Some(StorageFailure::damaged(file, why))
}

/// Logs the damage that made the start fail, and its locations as far as they can be found.
pub(crate) fn log_damage(dir: &DataDir, damage: &StorageFailure) {
    let are_files_intact = [EXCLUDED, NO_ROOM].contains(&damage.why.as_str());
    if are_files_intact {
        return;
    }

    tracing::error!(
        file = damage.file,
        why = damage.why,
        "the data on this disk is damaged and will not be used"
    );

    let mut problems = locate(&dir.join("state"));
    if let Ok((in_log, _)) = check_log(&dir.join("log"), false, &mut |_| true) {
        problems.extend(in_log);
    }
    for Problem { file, offset, description: what, severity, .. } in problems {
        if severity == Severity::Damage {
            tracing::error!(file, offset, what, "damaged");
        }
    }
}

/// Returns the error for a damaged member that has no other member to get the data from.
pub(crate) fn no_other_member(damage: StorageFailure) -> StartError {
    let next = format!(
        "nothing was changed, because this member knows no other member to repair itself from; \
         restore a backup into a new data directory, or replace the files that {} lists and \
         delete the file `damage` in DIR",
        Advice::Check
    );
    StartError::Storage(damage.with_advice(next))
}

/// Retries `request` until the cluster accepts this member, or until it fails with an error that a
/// retry cannot resolve.
pub(crate) async fn retry<T, F>(mut request: impl FnMut() -> F) -> Result<T, StartError>
where
    F: Future<Output = Result<T, StartError>>,
{
    let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
    loop {
        match request().await {
            Err(
                error @ (StartError::Cluster(Error::NotDone(_) | Error::Unknown(_))
                | StartError::Rejected(Rejection::HandshakeFailed { .. })),
            ) => {
                tracing::warn!(
                    %error,
                    "failed to rejoin; retrying. The data on this disk is unchanged. The other \
                     members need a quorum without this one: start them, or run `raft-kv recover` \
                     on a surviving member"
                );
            }
            outcome => return outcome,
        }
        tokio::time::sleep(backoff.next_pause()).await;
    }
}

/// Moves the damaged log and state to a separate directory for inspection, replacing any files from
/// an earlier repair. Files that must make room for new data are not kept.
pub(crate) fn keep_damaged_files(dir: &DataDir, damage: &StorageFailure) -> Result<(), StartError> {
    if damage.why == NO_ROOM {
        return Ok(());
    }

    let aside = dir.join(DAMAGED_DIR);
    remove_dir(&aside)?;
    make_dir(&aside)?;

    for name in KEPT_DIRS {
        let moved = fs::rename(dir.join(name), aside.join(name));
        unless_missing(moved).map_err(failed(&aside, "moving damaged files to it"))?;
    }

    write_private(
        &aside.join(REPORT_FILE),
        format!("{}\n{}\n", damage.file, damage.why).as_bytes(),
    )?;
    Ok(())
}

/// Whether the data directory still contains the damaged files of an earlier repair. The files of an
/// excluded member do not count, because they say nothing about its disk. This may block.
pub(crate) fn has_damaged_files(dir: &Path) -> bool {
    let aside = dir.join(DAMAGED_DIR);
    let was_excluded =
        || fs::read_to_string(aside.join(REPORT_FILE)).is_ok_and(|why| why.contains(EXCLUDED));
    aside.exists() && !was_excluded()
}

/// Stops the node as soon as a read finds damage, so that no more data is served. The next start
/// repairs the damage. Runs until the node stops.
pub(crate) async fn guard(member: Arc<MemberContext>, dir: PathBuf) {
    let mut runtime_ended = member.runtime.ended();
    tokio::select! {
        () = member.runtime.state().wait_for_failure() => {}
        // If the data directory turns out to be an old copy, the Raft loop stops without a storage
        // failure.
        _ = runtime_ended.wait_for(Option::is_some) => {}
    }

    if let Some(damage) = damage_of(&member) {
        tracing::error!(
            file = damage.file,
            why = damage.why,
            "the data on this disk is damaged; stopping this member"
        );
        record_damage(&dir, &damage);
        member.runtime.fail(Error::Stopped(damage.into()));
    }
}

/// Returns the damage that caused a failure of this member's state, if any. RocksDB sometimes
/// reports only that a background job has failed; in that case, this function checks the data files
/// for at most [`SEARCH_TIMEOUT`].
pub(crate) async fn find_damage(member: &MemberContext) -> Option<StorageFailure> {
    if let Some(stale) = member.runtime.stale_directory() {
        return Some(stale);
    }
    let failure = member.runtime.state().failure()?;
    if failure.is_damage {
        return Some(failure);
    }

    let (_, files) = member.runtime.state().data_files().ok()?;
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let search = move || check_files(&files, &mut |_| Instant::now() < deadline).ok();
    let found = tokio::task::spawn_blocking(search).await.ok().flatten()?;
    found.into_iter().map(StorageFailure::from).find(|failure| failure.is_damage)
}

/// Returns the damage that a read of this member's state has found, or the evidence that the data
/// directory is an old copy.
///
/// The files of an old copy are intact, but the member must still rejoin as if they were damaged.
/// Otherwise it could contradict votes and acknowledgements that it gave after the copy was made.
pub(crate) fn damage_of(member: &MemberContext) -> Option<StorageFailure> {
    let damage = || member.runtime.state().failure().filter(|failure| failure.is_damage);
    member.runtime.stale_directory().or_else(damage)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn concurrent_callers_all_find_the_record() {
        let (damage, start) =
            (StorageFailure::damaged("log", "a checksum is wrong"), Barrier::new(4));
        for _ in 0..20 {
            let dir = tempfile::tempdir().unwrap();
            let record = || {
                start.wait();
                record_damage(dir.path(), &damage);
                assert_eq!(recorded_damage(dir.path()).as_ref(), Some(&damage));
            };
            std::thread::scope(|scope| (0..4).for_each(|_| drop(scope.spawn(record))));
        }
    }
}
