//! The names that a data directory reserves because etcd may have used it before, or may be started
//! on it by mistake. This crate never reads etcd's files; `raft-kv-migration` does.

use std::path::Path;

use raft_kv_pki::write_private;
use raft_kv_types::error::StorageFailure;

/// The subdirectory in which etcd keeps all of its data. A member puts a file with this name in its
/// place, because etcd would otherwise start there and serve an empty store.
pub const ETCD_DIR: &str = "member";
/// The name under which etcd's subdirectory is kept after a conversion.
pub const KEPT_ETCD_DIR: &str = "member.etcd";
/// The file that lists the addresses of a converted cluster's members, one per line. It is removed
/// once the member has started with these addresses.
pub const MEMBERS_FILE: &str = "etcd-members";

const GUARD_TEXT: &[u8] =
    b"This directory belongs to raft-kv. This file keeps etcd from starting on it.\n";

/// Creates the file that prevents etcd from starting in `data_dir`, unless its name is taken.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_etcd_guard_file(data_dir: &Path) -> Result<(), StorageFailure> {
    let guard = data_dir.join(ETCD_DIR);
    if guard.exists() { Ok(()) } else { write_private(&guard, GUARD_TEXT) }
}
