//! The snapshot for a witness: a checkpoint with only the records that a witness has.

use std::path::{Path, PathBuf};

use raft_kv_rocks::checkpoint::{inspect_checkpoint, write_checkpoint};
use raft_kv_store::witness::reduce_state;
use raft_kv_types::error::{Error, NotDone, StorageFailure};

use crate::member::context::random;

/// A directory next to the complete checkpoint. It is removed with this value, or else at the next
/// start.
pub(crate) struct ReducedCheckpoint(PathBuf);

impl ReducedCheckpoint {
    pub(crate) fn checkpoint(&self) -> PathBuf {
        self.0.join("checkpoint")
    }
}

impl Drop for ReducedCheckpoint {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// Reduces the checkpoint in `folder`.
pub(crate) async fn reduce_for_witness(folder: &Path) -> Result<ReducedCheckpoint, Error> {
    let folder = folder.to_owned();
    let reduce = move || -> Result<_, StorageFailure> {
        let records = inspect_checkpoint(&folder, reduce_state)??;
        let reduced =
            ReducedCheckpoint(folder.with_file_name(format!("witness-{:016x}", random::<u64>())));
        write_checkpoint(records, &reduced.0.join("state"), &reduced.checkpoint())?;
        Ok(reduced)
    };
    let reduced = tokio::task::spawn_blocking(reduce)
        .await
        .map_err(|_| Error::NotDone(NotDone::ShuttingDown))?;
    reduced.map_err(|failed| Error::NotDone(NotDone::Unreachable(failed.to_string())))
}
