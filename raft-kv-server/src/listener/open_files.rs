//! This process's limit on open files. Each client connection needs a file descriptor, and some
//! must always remain for the store. Otherwise, the next flush would fail and stop the member.

use raft_kv::serving::limits::{MAX_CLIENT_CONNECTIONS, RESERVED_FILES};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the limit to the maximum that the system allows this process, and returns it. The usual
/// default of 1024 is too low for a server.
pub fn raise_limit() -> usize {
    let limit = getrlimit(Resource::Nofile);
    let mut files = limit.maximum;
    if limit.current != limit.maximum
        && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })
    {
        tracing::warn!(%error, "failed to raise the limit on open files; connections may be refused");
        files = limit.current;
    }

    files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX)
}

/// Returns how many client connections a process can accept if it may open `files` files. If the
/// limit is low, three quarters of it are left for the store.
pub fn max_client_connections(files: usize) -> usize {
    let connections = files - RESERVED_FILES.min(files / 4 * 3);
    if connections < MAX_CLIENT_CONNECTIONS {
        tracing::warn!(
            files,
            connections,
            "the limit on open files reduces the number of client connections; raise it with \
             `ulimit -n`, or with `LimitNOFILE` for systemd"
        );
    }
    connections.min(MAX_CLIENT_CONNECTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_keeps_its_files() {
        for (files, connections) in [
            (0, 0),
            (256, 64),
            (1024, 256),
            (4096, 2048),
            (RESERVED_FILES + MAX_CLIENT_CONNECTIONS, MAX_CLIENT_CONNECTIONS),
            (usize::MAX, MAX_CLIENT_CONNECTIONS),
        ] {
            assert_eq!(max_client_connections(files), connections, "{files}");
        }
    }
}
