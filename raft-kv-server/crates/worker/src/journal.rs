//! The file of the tasks that a worker has started. It is written before any of them starts, so that
//! no restart runs one again.

use std::io::ErrorKind;
use std::path::Path;

use prost::Message;
use raft_kv_grpc::raftkv::WorkerClaims;
use raft_kv_grpc::worker_messages::{claims, to_claims};
use raft_kv_orchestration::Claim;
use raft_kv_pki::write_private;
use raft_kv_types::error::{Rejection, StorageFailure};

/// Its name, beside the certificate. It holds one `WorkerClaims` message.
const FILE: &str = "started";

/// Reads the file in `dir`. Without one, no task was started.
pub fn read(dir: &Path) -> Result<Vec<Claim>, Rejection> {
    let path = dir.join(FILE);
    let why = match std::fs::read(&path) {
        Ok(bytes) => match WorkerClaims::decode(&bytes[..]).ok().and_then(to_claims) {
            Some(started) => return Ok(started),
            None => "it is damaged; stop this worker's tasks, and remove it".to_owned(),
        },
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => error.to_string(),
    };
    Err(Rejection::invalid("directory", format!("{} can't be read: {why}", path.display())))
}

/// Replaces the file in `dir` atomically, and syncs it.
pub fn write(dir: &Path, started: Vec<Claim>) -> Result<(), StorageFailure> {
    write_private(&dir.join(FILE), &claims(started).encode_to_vec())
}
