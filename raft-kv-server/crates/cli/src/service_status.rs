//! Tells systemd whether the member serves requests, and what it is waiting for. `systemctl status`
//! shows the latter. If the process was not started by systemd, nothing is sent.

use std::time::Duration;

use raft_kv::monitoring::Info;
use raft_kv::{Node, Reply};
use sd_notify::NotifyState;

/// How often the status of a running member is updated.
const UPDATE_INTERVAL: Duration = Duration::from_secs(2);

/// Sends a message to systemd (`Type=notify`).
pub fn notify(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        tracing::warn!(%error, "failed to notify systemd");
    }
}

/// Sets the line that `systemctl status` shows.
pub fn show(status: &str) {
    // A line break would begin another message.
    notify(NotifyState::Status(&status.replace('\n', " ")));
}

/// Keeps the line up to date while the member runs.
pub async fn follow(node: &Node) -> ! {
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        std::future::pending::<()>().await;
    }

    let mut text = String::new();
    loop {
        let status = match node.local().info().await {
            Ok(Reply { body: info, .. }) => describe(&info),
            Err(error) => format!("not serving: {error}"),
        };
        if status != text {
            show(&status);
            text = status;
        }
        tokio::time::sleep(UPDATE_INTERVAL).await;
    }
}

fn describe(info: &Info) -> String {
    let state = match info.leader {
        _ if info.disk_low.contains(&info.member) => "low on disk space",
        None => "waiting for a leader, which requires a majority of the members to be reachable",
        Some(leader) if leader == info.member => "serving as the leader",
        Some(_) => "serving",
    };

    match info.background_failures.first() {
        Some(failure) => format!("{state}; the task {} is failing: {}", failure.task, failure.why),
        None => state.to_owned(),
    }
}
