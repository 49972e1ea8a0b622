//! The directories of snapshots: checkpoints to send, and the one being received.
//!
//! A checkpoint is shared by all transfers, and is kept until they have finished. Otherwise, it is
//! removed as soon as the log no longer reaches back to it.
//!
//! If an incoming transfer is interrupted, its files are kept for a while so that it can be
//! resumed, even after a restart. A received directory is installed only if Raft has accepted
//! exactly that snapshot.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use raft_kv_rocks::checkpoint::inspect_checkpoint;
use raft_kv_rocks::state::StateDb;
use raft_kv_store::{StateStore, read};
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;
use raft_kv_types::{Index, SnapshotMeta};

#[derive(Default)]
struct CheckpointDirs {
    newest: Option<(Index, PathBuf)>,
    /// Checkpoints that are removed once no transfer is running.
    older: Vec<(Index, PathBuf)>,
    /// The number of running transfers.
    sending: usize,
    count: u64,
}

/// The checkpoints of this member's state.
#[derive(Clone)]
pub(super) struct CheckpointStore {
    dir: PathBuf,
    made: Arc<Mutex<CheckpointDirs>>,
}

/// Creates a directory, and removes everything in it except `keep`.
fn clean_directory(dir: &Path, keep: &str) -> Result<(), StorageFailure> {
    let fail = |action: &'static str| {
        move |error| StorageFailure::io(dir.display().to_string(), action, &error)
    };

    let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    created.map_err(fail("creating the directory"))?;

    for entry in std::fs::read_dir(dir).map_err(fail("listing the directory"))? {
        let entry = entry.map_err(fail("listing the directory"))?;
        if entry.file_name() != keep {
            std::fs::remove_dir_all(entry.path()).map_err(fail("removing left-over files"))?;
        }
    }
    Ok(())
}

impl CheckpointStore {
    pub(super) fn new(member: &Path) -> Result<Self, StorageFailure> {
        let dir = member.join("checkpoints");
        clean_directory(&dir, "")?;
        Ok(Self { dir, made: Arc::default() })
    }

    /// The number of checkpoints made since the start.
    pub(super) fn count(&self) -> u64 {
        self.made.lock().count
    }

    /// Creates a checkpoint of the state, unless the newest checkpoint is still current, and returns
    /// its last entry. Only one call may run at a time, and the other methods do not wait for it.
    pub(super) fn make(&self, state: &StateDb) -> Result<SnapshotMeta, StorageFailure> {
        let current = state.view(read::applied)?;
        if self.made.lock().newest.as_ref().is_some_and(|(index, _)| *index == current.index) {
            return Ok(current);
        }

        self.add(|path| {
            // Entries are being applied in the meantime, so only the copy knows its last entry.
            state.checkpoint(path)?;
            inspect_checkpoint(path, read::applied)?
        })
    }

    /// Lets `write` create a checkpoint in a new directory, and makes it the newest checkpoint.
    fn add(
        &self,
        write: impl FnOnce(&Path) -> Result<SnapshotMeta, StorageFailure>,
    ) -> Result<SnapshotMeta, StorageFailure> {
        let path = self.dir.join(self.count().to_string());
        let meta = write(&path)?;

        let mut made = self.made.lock();
        made.count += 1;
        let before = made.newest.replace((meta.index, path));
        made.older.extend(before);
        self.clean(&mut made);
        Ok(meta)
    }

    /// Returns the checkpoint that was announced with `index`, and keeps it until
    /// [`release`](Self::release), even if a newer checkpoint is created. If it has already been
    /// removed, this returns a directory that does not exist. The transfer then fails, and Raft
    /// asks for another checkpoint.
    pub(super) fn take(&self, index: Index) -> PathBuf {
        let mut made = self.made.lock();
        made.sending += 1;

        let mut all = made.newest.iter().chain(&made.older);
        all.find(|(at, _)| *at == index)
            .map_or_else(|| self.dir.join("none"), |(_, path)| path.clone())
    }

    pub(super) fn release(&self) {
        let mut made = self.made.lock();
        made.sending = made.sending.saturating_sub(1);
        self.clean(&mut made);
    }

    pub(super) fn forget_before(&self, index: Index) {
        let mut made = self.made.lock();
        if let Some(newest) = made.newest.take_if(|(at, _)| *at < index) {
            made.older.push(newest);
        }
        self.clean(&mut made);
    }

    fn clean(&self, made: &mut CheckpointDirs) {
        if made.sending == 0 {
            for (_, path) in made.older.drain(..) {
                remove_in_background(path);
            }
        }
    }
}

#[derive(Default)]
struct ReceiveState {
    /// True from the start of a transfer until Raft has ignored the snapshot or it is installed.
    busy: bool,
    complete: Option<(SnapshotMeta, PathBuf)>,
    accepted: Option<(SnapshotMeta, PathBuf)>,
    counter: u64,
}

/// The snapshot being received. There is at most one, always in the same directory.
pub struct IncomingSnapshot {
    dir: PathBuf,
    receiving: Mutex<ReceiveState>,
}

/// The directory of the snapshot being received. Its files are not used before they are complete
/// and verified.
const PARTIAL: &str = "partial";

/// What happens to the files that an interrupted transfer has already received.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartialFiles {
    /// The files are kept, so that the next attempt transfers less.
    Keep,
    /// The files are removed, because they cannot be reused.
    Remove,
}

impl IncomingSnapshot {
    pub(super) fn new(member: &Path) -> Result<Self, StorageFailure> {
        let dir = member.join("incoming");
        clean_directory(&dir, PARTIAL)?;
        Ok(Self { dir, receiving: Mutex::default() })
    }

    /// Returns the directory into which a snapshot is received. It may contain files from an
    /// interrupted transfer. Returns `None` while another snapshot is being received.
    pub fn start(&self) -> Option<PathBuf> {
        let mut receiving = self.receiving.lock();
        if receiving.busy {
            return None;
        }
        receiving.busy = true;
        receiving.counter += 1;
        Some(self.dir.join(PARTIAL))
    }

    /// Whether a snapshot is being received or installed.
    pub fn is_busy(&self) -> bool {
        self.receiving.lock().busy
    }

    /// Records that the transfer was interrupted. Files that are kept for a retry remain until
    /// [`forget`](Self::forget) is called with the number that this returns.
    pub fn abort(&self, files: PartialFiles) -> u64 {
        if files == PartialFiles::Remove {
            remove_in_background(self.dir.join(PARTIAL));
        }
        let mut receiving = self.receiving.lock();
        receiving.busy = false;
        receiving.counter
    }

    /// Removes the files of the interrupted transfer with this number, unless another transfer has
    /// begun since. The number 0 refers to files that were found when the member started.
    pub fn forget(&self, counter: u64) {
        let receiving = self.receiving.lock();
        if !receiving.busy && receiving.counter == counter {
            remove_in_background(self.dir.join(PARTIAL));
        }
    }

    /// Removes the files of an interrupted transfer immediately, because they may contain data that
    /// is sealed with a retired key.
    pub(super) fn forget_broken(&self) {
        let counter = self.receiving.lock().counter;
        self.forget(counter);
    }

    /// Records that all files have arrived. Raft then decides whether to install them.
    pub(super) fn complete(&self, meta: SnapshotMeta, dir: PathBuf) {
        self.receiving.lock().complete = Some((meta, dir));
    }

    /// Records whether Raft has accepted or ignored the received snapshot.
    pub(super) fn settle(&self, accepted: bool) {
        let mut receiving = self.receiving.lock();
        let Some((meta, dir)) = receiving.complete.take() else {
            return;
        };

        if accepted {
            receiving.accepted = Some((meta, dir));
        } else {
            receiving.busy = false;
            remove_in_background(dir);
        }
    }

    /// Records that the accepted snapshot has been installed, and that the Raft thread has been
    /// told.
    pub(super) fn installed(&self) {
        self.receiving.lock().busy = false;
    }

    pub(super) fn take(&self, meta: &SnapshotMeta) -> Result<PathBuf, StorageFailure> {
        match self.receiving.lock().accepted.take() {
            Some((at, path)) if at.index == meta.index && at.term == meta.term => Ok(path),
            _ => Err(StorageFailure::damaged(
                self.dir.display().to_string(),
                format!("the snapshot up to entry {} that raft accepted is missing", meta.index),
            )),
        }
    }
}

/// Removes a directory on a separate thread, because it may contain many large files. The directory
/// is renamed first, so its name can be reused immediately. Anything that cannot be removed now is
/// removed at the next start.
fn remove_in_background(dir: PathBuf) {
    // A directory of that name may still be in the process of being removed.
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    let aside = dir.with_extension(format!("gone{}", COUNTER.fetch_add(1, Ordering::Relaxed)));
    if let Err(error) = std::fs::rename(&dir, &aside) {
        if error.kind() != std::io::ErrorKind::NotFound {
            tracing::warn!(
                %error,
                dir = %dir.display(),
                "failed to rename a directory before removing it"
            );
        }
        return;
    }

    super::shared::spawn("raft-kv remove", move || {
        if let Err(error) = std::fs::remove_dir_all(&aside) {
            tracing::warn!(%error, dir = %aside.display(), "failed to remove a directory");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(index: Index) -> SnapshotMeta {
        SnapshotMeta { index, term: 1, ..SnapshotMeta::default() }
    }

    fn write(path: &Path, index: Index) -> Result<SnapshotMeta, StorageFailure> {
        std::fs::create_dir(path).unwrap();
        Ok(meta(index))
    }

    #[test]
    fn the_announced_checkpoint_is_sent_even_if_there_is_a_newer_one() {
        let dir = tempfile::tempdir().unwrap();
        let all = CheckpointStore::new(dir.path()).unwrap();

        all.add(|path| write(path, 5)).unwrap();
        let first = all.take(5);
        all.add(|path| write(path, 9)).unwrap();
        assert_eq!(all.count(), 2);
        assert!(first.exists(), "kept while it is sent");

        assert_eq!(all.take(5), first);
        assert!(all.take(9).exists());
        assert!(!all.take(7).exists(), "never made");

        for _ in 0..3 {
            all.release();
        }
        assert!(first.exists());
        all.release();
        assert!(!first.exists() && all.take(9).exists());

        all.release();
        all.forget_before(9);
        assert!(all.take(9).exists());

        all.release();
        all.forget_before(10);
        assert!(!all.take(9).exists());
    }

    #[test]
    fn a_checkpoint_that_is_still_current_is_not_made_again() {
        let dir = tempfile::tempdir().unwrap();
        let options = crate::Tuning::default().memory.state_options();
        let state = StateDb::open(&dir.path().join("state"), options).unwrap();
        raft_kv_store::StateMachine::create(&state, &raft_kv_store::bench::genesis()).unwrap();
        let all = CheckpointStore::new(dir.path()).unwrap();

        assert_eq!(all.make(&state).unwrap(), all.make(&state).unwrap());
        assert_eq!(all.count(), 1);
    }

    #[test]
    fn making_a_checkpoint_blocks_no_other_call() {
        let dir = tempfile::tempdir().unwrap();
        let all = CheckpointStore::new(dir.path()).unwrap();
        let other = all.clone();
        all.add(|path| {
            other.take(4);
            other.release();
            other.forget_before(2);
            write(path, 5)
        })
        .unwrap();
    }

    #[test]
    fn a_start_removes_old_files_except_a_partial_snapshot() {
        let dir = tempfile::tempdir().unwrap();
        let partial = IncomingSnapshot::new(dir.path()).unwrap().start().unwrap();
        let old = partial.with_extension("gone7");
        std::fs::create_dir(&partial).unwrap();
        std::fs::create_dir(&old).unwrap();
        let incoming = IncomingSnapshot::new(dir.path()).unwrap();
        assert!(partial.exists() && !old.exists());
        incoming.forget(0);
        assert!(!partial.exists());
    }

    #[test]
    fn a_partial_snapshot_is_removed_unless_another_transfer_uses_it() {
        let dir = tempfile::tempdir().unwrap();
        let incoming = IncomingSnapshot::new(dir.path()).unwrap();

        let partial_dir = incoming.start().unwrap();
        std::fs::create_dir(&partial_dir).unwrap();
        let first = incoming.abort(PartialFiles::Keep);

        assert_eq!(
            incoming.start().as_ref(),
            Some(&partial_dir),
            "the same directory as for the first transfer"
        );
        incoming.forget(first);
        assert!(partial_dir.exists(), "it is being received");

        let second = incoming.abort(PartialFiles::Keep);
        incoming.forget(first);
        assert!(partial_dir.exists(), "there was another transfer since");
        incoming.forget(second);
        assert!(!partial_dir.exists());

        std::fs::create_dir(incoming.start().unwrap()).unwrap();
        incoming.forget_broken();
        assert!(partial_dir.exists(), "it is being received");
        incoming.abort(PartialFiles::Keep);
        incoming.forget_broken();
        assert!(!partial_dir.exists());
    }

    #[test]
    fn one_snapshot_is_received_at_a_time_until_it_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        let incoming = IncomingSnapshot::new(dir.path()).unwrap();

        let begin = || {
            let partial_dir = incoming.start().unwrap();
            std::fs::create_dir(&partial_dir).unwrap();
            partial_dir
        };
        let busy = || assert_eq!(incoming.start(), None);

        // The transfer breaks.
        let partial_dir = begin();
        busy();
        incoming.abort(PartialFiles::Remove);
        assert!(!partial_dir.exists());

        // Complete, and ignored by raft.
        let partial_dir = begin();
        incoming.complete(meta(3), partial_dir.clone());
        busy();
        incoming.settle(false);
        assert!(!partial_dir.exists());

        // Complete and accepted: the directory stays until the snapshot is installed.
        let partial_dir = begin();
        incoming.complete(meta(4), partial_dir.clone());
        incoming.settle(true);
        busy();
        assert_eq!(incoming.take(&meta(4)).unwrap(), partial_dir);
        busy();

        // The installation moves the directory.
        std::fs::remove_dir(&partial_dir).unwrap();
        incoming.installed();
        begin();
    }

    #[test]
    fn only_the_accepted_snapshot_is_installed() {
        let dir = tempfile::tempdir().unwrap();
        let incoming = IncomingSnapshot::new(dir.path()).unwrap();
        assert!(incoming.take(&meta(1)).is_err());
        incoming.complete(meta(4), incoming.start().unwrap());
        incoming.settle(true);
        assert!(incoming.take(&meta(5)).is_err());
    }
}
