//! Finds tasks and threads that could fail without anyone noticing.

use super::finding::Finding;
use super::source::{is_test_file, production};

/// The directories of the code that users run, and that has I/O.
const PRODUCT: &[&str] =
    &["raft-kv/src/", "raft-kv/crates/net/", "raft-kv/crates/remote/", "raft-kv-server/"];

/// The files that may call `spawn` without `log_panic`, and how often.
const ALLOWED: &[(&str, usize)] = &[
    // These report the failure of what they start, or abort the process.
    ("raft-kv/src/member/health/background_tasks.rs", 1),
    ("raft-kv/src/runtime/apply_thread.rs", 2),
    ("raft-kv/src/runtime/mod.rs", 3),
    ("raft-kv/src/runtime/peer_runtime.rs", 1),
    ("raft-kv/src/runtime/snapshots.rs", 1),
    ("raft-kv/src/runtime/threads.rs", 1),
    ("raft-kv-server/src/listener/client_tls.rs", 1),
    // A background task reports a thread that writes no more.
    ("raft-kv/src/logging/queue.rs", 1),
    // One listener that is reported, and tasks for single connections.
    ("raft-kv/crates/net/src/endpoint.rs", 3),
    ("raft-kv-server/src/listener/monitoring.rs", 2),
    ("raft-kv/crates/remote/src/fake_server.rs", 1),
    // Tasks that end with their connection, request or transfer.
    ("raft-kv/crates/net/src/dial.rs", 1),
    ("raft-kv/crates/net/src/peers.rs", 1),
    ("raft-kv/src/client/election.rs", 2),
    ("raft-kv/src/client/node_certificates.rs", 1),
    ("raft-kv/src/member/network/transport.rs", 3),
    ("raft-kv/src/service/start/forming_listener.rs", 1),
    ("raft-kv/src/service/server.rs", 4),
    ("raft-kv/src/service/handlers/watch_history.rs", 1),
    ("raft-kv-server/crates/cli/src/console/mod.rs", 1),
    ("raft-kv-server/src/etcd/election.rs", 1),
    ("raft-kv-server/src/etcd/watch/mod.rs", 1),
    ("raft-kv-server/src/listener/connection_task.rs", 2),
    ("raft-kv-server/src/listener/mod.rs", 2),
    ("raft-kv-server/src/orchestrator/worker.rs", 1),
    // The caller waits for the result.
    ("raft-kv/src/backup/archive/folder.rs", 1),
    ("raft-kv/src/backup/object.rs", 6),
    ("raft-kv/src/ca/external_signer.rs", 4),
    ("raft-kv/src/ca/unknown_peer.rs", 1),
    ("raft-kv/src/member/network/find_members.rs", 1),
    ("raft-kv/src/member/network/membership.rs", 1),
    ("raft-kv/src/member/network/receive_snapshot.rs", 1),
    ("raft-kv/src/runtime/client_probe.rs", 1),
    ("raft-kv/src/runtime/stages.rs", 2),
    ("raft-kv/src/service/access/costly_writes.rs", 1),
    ("raft-kv/src/service/start/form_cluster.rs", 1),
    ("raft-kv-server/crates/grpc/src/worker_client.rs", 1),
];

/// `code` is the text without comments and strings.
pub fn unwatched(path: &str, code: &str) -> Vec<Finding> {
    if is_test_file(path) || !PRODUCT.iter().any(|folder| path.starts_with(folder)) {
        return vec![];
    }
    let tokens = production(code);
    // A process is started without arguments.
    let starts = tokens.windows(4).filter(|call| {
        call[0].text != "fn"
            && matches!(call[1].text, "spawn" | "spawn_on")
            && call[2].text == "("
            && !matches!(call[3].text, ")" | "log_panic")
    });
    let lines: Vec<usize> = starts.map(|call| call[1].line).collect();
    let allowed = ALLOWED.iter().find(|(file, _)| *file == path).map_or(0, |(_, count)| *count);
    if lines.len() == allowed {
        return vec![];
    }
    let text = format!(
        "`spawn` is called in the lines {lines:?}, but {allowed} calls are expected. Start a long \
         task with BackgroundTasks, or in a client with log_panic; list others in \
         xtask/src/check/tasks.rs"
    );
    vec![Finding::new(path, 0, text)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_needs_a_watcher_or_a_reason() {
        let found = |path, code| unwatched(path, code).len();
        let new = "raft-kv/src/new.rs";
        assert_eq!(found(new, "tokio::spawn(run());"), 1);
        assert_eq!(
            found(new, "tokio::spawn(log_panic(name, run())); command.spawn(); fn spawn(a: A) {}"),
            0
        );
        assert_eq!(found(new, "#[cfg(test)] mod tests { tokio::spawn(run()); }"), 0);
        assert_eq!(
            found("raft-kv/src/member/health/background_tasks.rs", "a.spawn(b); a.spawn(c);"),
            1
        );
    }
}
