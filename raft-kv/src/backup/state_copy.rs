//! Copies of a member's whole state.
//!
//! The bytes come from the hard-linked files of a checkpoint. Memory use is therefore limited to a
//! few blocks, and the copy is consistent however slow the reader is. The files are removed when
//! the reader is dropped, or when the member needs their space.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raft_kv_formats::messages::BackupInfo;
use raft_kv_net::{BudgetShare, FairBudget};
use raft_kv_rocks::check::{is_data_file, verify_files};
use raft_kv_rocks::checkpoint::inspect_checkpoint;
use raft_kv_rocks::state::StateDb;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::{Error, NotDone, Rejection, StorageFailure};
use raft_kv_types::ext::NotDoneExt;
use raft_kv_types::time::from_millis;
use raft_kv_types::{ClusterId, NodeId, SealingKeys};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use zeroize::Zeroizing;

use super::contents::{KEYS, STATE};
use super::secrets::keyed_content;
use crate::member::clock::now_millis;
use crate::member::context::MemberContext;
use crate::member::disk::disk_monitor::{DiskMonitor, DiskStatus};
use crate::member::disk::files::{failed, make_dir, unless_missing};

/// Maximum number of copies of the whole state, for backups and snapshots, that one node sends to
/// clients at the same time. One caller can have half of them.
const MAX_STATE_COPIES: usize = 4;
/// Block size of the tar format. Headers have this size, and files are padded to a multiple of it.
const TAR_UNIT: u64 = 512;
/// Size of the end marker of a tar archive.
const TAR_END: u64 = 2 * TAR_UNIT;

/// The directory for copies that are being sent.
pub(crate) struct StateCopies {
    dir: PathBuf,
    /// The copies of each node. Each one keeps files from being deleted.
    shares: Arc<FairBudget<Option<NodeId>>>,
    counter: AtomicU64,
}

impl StateCopies {
    /// Creates the directory, after removing files that a previous process has left there.
    pub(crate) fn new(dir: PathBuf) -> Result<Self, StorageFailure> {
        unless_missing(fs::remove_dir_all(&dir))
            .map_err(failed(&dir, "removing left-over files"))?;
        make_dir(&dir)?;
        Ok(Self { dir, shares: FairBudget::new(MAX_STATE_COPIES, 0), counter: AtomicU64::new(0) })
    }

    /// Makes the files of a copy for a node, with the data keys if `keys` is set.
    ///
    /// # Errors
    /// [`NotDone::LimitReached`] if too many copies are being sent, or [`NotDone::DiskFull`].
    pub(crate) async fn copy(
        &self,
        of: &MemberContext,
        node: Option<NodeId>,
        keys: bool,
    ) -> Result<StateCopy, Error> {
        of.check_has_state()?;
        // A checkpoint flushes the state, and a flush that fails would stop the member.
        if !of.runtime.disk_outlook().await?.can_flush {
            return Err(Error::NotDone(NotDone::DiskFull));
        }

        let Some(share) = self.shares.try_take(node, 1) else {
            return Err(Error::NotDone(NotDone::limit_reached("backups in progress")));
        };

        let number = self.counter.fetch_add(1, Ordering::Relaxed);
        let dir = CopyDir { path: self.dir.join(number.to_string()), _share: share };
        let state = of.runtime.state().clone();
        let cluster = of.cluster;
        let member = of.me;
        let before = of.keyring.sealing_keys();

        // The task owns the directory and the share, so that a cancelled caller frees neither
        // while files are being written.
        let created = tokio::task::spawn_blocking(move || make(dir, &state, cluster, member)).await;
        let mut copy = created
            .expect("making a checkpoint does not panic")
            .map_err(|failed| Error::Stopped(failed.into()))?;

        if keys {
            copy.add_keys(&all_keys(before, of.keyring.sealing_keys()));
        }
        Ok(copy)
    }
}

/// The directory of one copy, which is removed on drop.
struct CopyDir {
    path: PathBuf,
    _share: BudgetShare<Option<NodeId>>,
}

impl Drop for CopyDir {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.path) {
            tracing::warn!(
                dir = %self.path.display(),
                %error,
                "failed to remove the files of a snapshot"
            );
        }
    }
}

/// The files of a copy.
pub(crate) struct StateCopy {
    /// Its description.
    pub(crate) info: BackupInfo,
    dir: CopyDir,
    /// The state that has the same data files.
    state: StateDb,
    /// The data keys, if requested.
    keys: Option<Zeroizing<Vec<u8>>>,
    /// Its files and their lengths, by name.
    files: Vec<(String, u64)>,
}

/// Makes the files of a copy. They may contain an unfinished job, which a restore discards.
fn make(
    dir: CopyDir,
    state: &StateDb,
    cluster: ClusterId,
    member: NodeId,
) -> Result<StateCopy, StorageFailure> {
    state.checkpoint(&dir.path)?;

    let look = |view: &dyn raft_kv_store::StateView| {
        let applied = raft_kv_store::read::applied(view)?;
        Ok((
            applied.index,
            applied.term,
            raft_kv_store::read::current_revision(view)?,
            keyed_content(view)?,
        ))
    };
    let (index, term, revision, needs_key) =
        inspect_checkpoint(&dir.path, look).and_then(|looked| looked)?;

    let files = files(&dir.path).map_err(failed(&dir.path, "reading"))?;
    let size: u64 = files.iter().map(|(_, len)| tar_size(*len)).sum();
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let bytes = size + TAR_END;
    let count = files.len() as u64;
    let made_at = from_millis(now_millis());

    let info = BackupInfo {
        cluster,
        member,
        revision,
        index,
        term,
        made: made_at,
        version,
        bytes,
        files: count,
        needs_key,
        since: 0,
        since_index: 0,
        is_approximate: false,
        keys: false,
        follows: bytes::Bytes::new(),
    };
    Ok(StateCopy { info, dir, state: state.clone(), keys: None, files })
}

/// The size of a file in a tar archive.
fn tar_size(len: u64) -> u64 {
    TAR_UNIT + len.next_multiple_of(TAR_UNIT)
}

/// The files of a checkpoint and their lengths, by name.
fn files(dir: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            files.push((entry.file_name().to_string_lossy().into_owned(), entry.metadata()?.len()));
        }
    }
    files.sort();
    Ok(files)
}

/// The data keys from before and after a read of the state, because one may be replaced in between.
pub(crate) fn all_keys(before: SealingKeys, after: SealingKeys) -> SealingKeys {
    let mut all = before.keys;
    all.extend(after.keys);
    all.sort_by_key(|key| key.id);
    all.dedup_by_key(|key| key.id);
    SealingKeys { keys: all, active: after.active, unlock: None }
}

impl StateCopy {
    /// The directory of its checkpoint.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir.path
    }

    /// Sends the blocks that `produce` makes of this copy to a reader, followed by the error if there
    /// is one. Returns whether all blocks were sent. This blocks while the reader is behind.
    pub(crate) fn stream<T>(
        self,
        disk: &DiskMonitor,
        blocks: &mpsc::Sender<Result<T, Error>>,
        produce: impl FnOnce(&Self, &mut dyn FnMut(T) -> io::Result<()>) -> Result<(), Error>,
    ) -> bool {
        let mut checks = disk.subscribe();
        let mut cancellation = None;
        let mut emit = |block| {
            // A writer may still try to complete its format, but nothing must follow a lost block.
            if cancellation.is_none() {
                cancellation =
                    Handle::current().block_on(self.send(block, blocks, &mut checks)).err();
            }
            cancellation.as_ref().map_or(Ok(()), |_| Err(io::ErrorKind::BrokenPipe.into()))
        };
        let produced = produce(&self, &mut emit);

        // The space must be freed even if the reader never takes the error.
        drop(self);
        let Some(error) = cancellation.or(produced.err()) else { return true };
        let _ = blocks.blocking_send(Err(error));
        false
    }

    /// Waits until the reader has room for a block, and monitors the disk in the meantime.
    async fn send<T>(
        &self,
        block: T,
        blocks: &mpsc::Sender<Result<T, Error>>,
        checks: &mut watch::Receiver<Option<DiskStatus>>,
    ) -> Result<(), Error> {
        loop {
            tokio::select! {
                Ok(()) = checks.changed() => {
                    let disk = checks.borrow().unwrap_or_default();
                    self.check_held_space(disk)?;
                }
                permit = blocks.reserve() => {
                    permit.map_err(|_| Error::NotDone(NotDone::Deadline))?.send(Ok(block));
                    return Ok(());
                }
            }
        }
    }

    /// Fails if the files that this copy keeps on the disk, although RocksDB's compactions have
    /// replaced them, are about to stop writes. A copy that holds few such files may continue even
    /// on a low disk.
    fn check_held_space(&self, disk: DiskStatus) -> Result<(), Error> {
        let margin = disk.reserve / 4;
        if disk.free >= disk.reserve.saturating_add(margin) {
            return Ok(());
        }

        let (dir, current) =
            self.state.data_files().map_err(|failed| Error::Stopped(failed.into()))?;
        let current = BTreeSet::from_iter(current);
        let files = self.files.iter().map(|(name, bytes)| (dir.join(name), bytes));
        let replaced = files.filter(|(path, _)| is_data_file(path) && !current.contains(path));
        let held_bytes: u64 = replaced.map(|(_, bytes)| bytes).sum();
        if held_bytes <= margin {
            return Ok(());
        }

        tracing::warn!(
            held_bytes,
            "cancelling a backup that holds old files on a nearly full disk"
        );
        let why = "it was cancelled because it held old files on the member's nearly full disk; free \
                   some space or download it faster, then try again";
        Err(Rejection::invalid("backup", why).into())
    }

    fn add_keys(&mut self, keys: &SealingKeys) {
        let keys = Zeroizing::new(keys.to_bytes().to_vec());
        self.info.bytes += tar_size(keys.len() as u64);
        self.info.keys = true;
        self.keys = Some(keys);
    }

    /// Verifies a data file. A damaged backup could not be restored, and might replace an intact
    /// backup. The member uses the same file, so damage in it also stops the member.
    fn verify(&self, name: &str) -> Result<(), StorageFailure> {
        let Err(mut failure) = verify_files(&[self.dir.path.join(name)]) else { return Ok(()) };

        failure.file = self.state.data_files()?.0.join(name).display().to_string();
        if failure.is_damage {
            self.state.mark_failed(failure.clone());
        }
        Err(failure)
    }

    /// Writes its content, with exactly the announced number of bytes. Fails at the first damaged
    /// file.
    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut tar = tar::Builder::new(out);
        let mut add = |name: &str, len: u64, content: &mut dyn io::Read| {
            let mut header = tar::Header::new_gnu();
            header.set_size(len);
            header.set_mode(0o600);
            tar.append_data(&mut header, name, content)
        };

        if let Some(keys) = &self.keys {
            add(KEYS, keys.len() as u64, &mut keys.as_slice())?;
        }

        for (name, len) in &self.files {
            let path = self.dir.path.join(name);
            if is_data_file(&path) {
                self.verify(name).map_err(io::Error::other)?;
            }

            // Write only the announced length, in case a file has grown.
            let mut content = io::Read::take(File::open(path)?, *len);
            add(&format!("{STATE}{name}"), *len, &mut content)?;
        }
        tar.finish()
    }
}
