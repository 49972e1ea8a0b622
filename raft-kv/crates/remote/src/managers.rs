//! The managers that a worker has learned. They are kept in a file beside its certificate, with the
//! two addresses of one manager on each line. Workers in other languages read that file.

use std::path::Path;
use std::time::Duration;

use raft_kv_net::{lock_credentials, resolve, write_private};
use raft_kv_types::ManagerAddress;
use raft_kv_types::error::StorageFailure;

const FILE: &str = "managers";
/// How many of its endpoints a worker can name to a member.
pub const MAX_NAMED_ENDPOINTS: usize = 32;
/// How long [`with_resolved`] waits for names.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The managers that were last stored in `dir`. An unreadable file is logged: the given endpoints
/// may still work.
pub fn read(dir: &Path) -> Vec<ManagerAddress> {
    let manager = |line: &str| {
        let (member_addr, client_addr) = line.split_once(' ')?;
        Some(ManagerAddress { member_addr: member_addr.into(), client_addr: client_addr.into() })
    };
    let path = dir.join(FILE);
    match std::fs::read_to_string(&path) {
        Ok(text) => text.lines().filter_map(manager).collect(),
        Err(error) => {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, path = %path.display(), "the list of managers can't be read");
            }
            Vec::new()
        }
    }
}

pub(crate) fn write(dir: &Path, managers: &[ManagerAddress]) -> Result<(), StorageFailure> {
    let line =
        |ManagerAddress { member_addr, client_addr }: &_| format!("{member_addr} {client_addr}\n");
    let _lock = lock_credentials(dir)?;
    write_private(&dir.join(FILE), managers.iter().map(line).collect::<String>().as_bytes())
}

/// The `given` endpoints, and then those of the managers in `dir`.
pub fn with_learned(given: &[String], dir: &Path) -> Vec<String> {
    let learned = read(dir).into_iter().map(|manager| manager.member_addr);
    given.iter().cloned().chain(learned.filter(|addr| !given.contains(addr))).collect()
}

/// The endpoints, and the IP addresses of those that can be resolved now.
pub async fn with_resolved(endpoints: Vec<String>) -> Vec<String> {
    let deadline = tokio::time::Instant::now() + RESOLVE_TIMEOUT;
    let mut all = endpoints.clone();
    for endpoint in &endpoints {
        if let Ok(Ok(found)) = tokio::time::timeout_at(deadline, resolve(endpoint)).await {
            all.extend(found.iter().map(ToString::to_string).filter(|addr| addr != endpoint));
        }
    }
    all
}
