//! The size of the history and its limits, as `quota history` and `info` show them.

use raft_kv::history::{HistoryBytes, HistoryUsage};
use serde::Serialize;

use super::text::{count, exact, size};

#[derive(Serialize)]
pub struct HistoryUsageJson {
    bytes: u64,
    max_bytes: Option<u64>,
    follows_quota: bool,
    max_age: Option<u64>,
    max_revisions: Option<u64>,
    holding_points: u64,
}

pub fn history_json(usage: &HistoryUsage) -> HistoryUsageJson {
    let HistoryUsage { bytes, retention, max_bytes, holding_points, .. } = *usage;
    HistoryUsageJson {
        bytes,
        max_bytes,
        follows_quota: retention.bytes == HistoryBytes::Auto,
        max_age: retention.age.map(|age| age.as_secs()),
        max_revisions: retention.revisions,
        holding_points,
    }
}

pub fn history_text(usage: &HistoryUsage) -> String {
    let HistoryUsage { bytes, retention, max_bytes, holding_points, .. } = *usage;
    let auto = if retention.bytes == HistoryBytes::Auto { " (auto)" } else { "" };
    let limits = [
        retention.age.map(exact),
        retention.revisions.map(|revisions| count(revisions, "revision")),
        max_bytes.map(|bytes| format!("{}{auto}", size(bytes))),
    ];
    let limits: Vec<String> = limits.into_iter().flatten().collect();

    let mut text = if limits.is_empty() {
        format!("{}, no limit", size(bytes))
    } else {
        format!("{}, limited to {}", size(bytes), limits.join(" and "))
    };

    if holding_points > 0 {
        text +=
            &format!("; older versions are kept for {}", count(holding_points, "rollback point"));
    }
    text
}

#[cfg(test)]
mod tests {
    use raft_kv::history::Retention;

    use super::*;

    #[test]
    fn limits_are_shown_with_what_exceeds_them() {
        let retention = Retention::UNLIMITED;
        let usage = HistoryUsage { bytes: 30, retention, max_bytes: None, holding_points: 0 };
        assert_eq!(history_text(&usage), "30 B, no limit");
        let (retention, max_bytes) = (Retention::default(), Some(100));
        assert_eq!(
            history_text(&HistoryUsage { retention, max_bytes, holding_points: 2, ..usage }),
            "30 B, limited to 7d and 100 B (auto); older versions are kept for 2 rollback points"
        );
    }
}
