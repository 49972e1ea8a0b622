//! The description of a backup, as JSON and as text.

use raft_kv::backups::{BackupInfo, BackupSummary, Location};
use serde::Serialize;

use crate::output::text::{Text, fields, size, timestamp};

/// The result of a restore.
#[derive(Serialize)]
pub(super) struct RestoredJson<'a, T> {
    #[serde(flatten)]
    pub made: &'a T,
    pub data_dir: String,
}

/// What an incremental backup contains.
pub(super) fn changes_text(info: &BackupInfo) -> String {
    match info.since == info.revision {
        true => format!("no keys after revision {}", info.since),
        false => format!("revisions {} to {}", info.since + 1, info.revision),
    }
}

pub(super) fn summary_text(file: &Location, summary: &BackupSummary) -> Text {
    let info = &summary.info;
    let bytes = size(summary.file_bytes);
    let cluster = ("cluster", info.cluster.to_string());
    let created = ("created", format!("{}, by version {}", timestamp(info.made), info.version));
    let rows = if info.since > 0 {
        vec![cluster, ("changes", changes_text(info)), created, ("size", bytes)]
    } else {
        let size = format!("{bytes}, {} of content in {} files", size(info.bytes), info.files);
        let member = info.member.to_string();
        let revision = info.revision.to_string();
        vec![cluster, ("member", member), ("revision", revision), created, ("size", size)]
    };
    let secret = if summary.encrypted { ", encrypted" } else { "" };
    Text::from(format!("{file}: valid{secret}\n")) + fields(rows)
}
