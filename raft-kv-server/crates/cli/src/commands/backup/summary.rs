//! The description of a backup, as JSON and as text.

use raft_kv::backups::{BackupInfo, BackupSummary, KeyedContent, Location};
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
    verdict(file, summary.encrypted, info.needs_key) + fields(rows)
}

/// The first lines about an undamaged backup or archive.
pub(super) fn verdict(file: &Location, is_encrypted: bool, needs_key: KeyedContent) -> Text {
    if is_encrypted {
        return format!("{file}: valid, encrypted\n").into();
    }
    let content = if needs_key.is_empty() { String::new() } else { format!("{needs_key}, nor ") };
    let warning = format!("it can't restore {content}the certificates of clients and workers");
    format!("{file}: valid, but made without a key\nwarning: {warning}\n").into()
}
