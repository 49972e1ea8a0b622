//! The description of a backup, as JSON and as text.

use std::path::Path;

use raft_kv::backups::{BackupInfo, BackupSummary, KeyedContent, Location, RestorePlan};
use serde::Serialize;

use crate::output::printed_commands::shell_word;
use crate::output::text::{Text, fields, size, timestamp};

/// The result of a restore.
#[derive(Serialize)]
pub(super) struct RestoredJson<'a, T> {
    #[serde(flatten)]
    pub made: &'a T,
    pub data_dir: String,
}

/// The instructions that are printed at the end of a restore.
pub(super) fn how_to_start(plan: &RestorePlan, data_dir: &Path) -> String {
    let dir = shell_word(&data_dir.to_string_lossy());
    let mut text = format!(
        "start one member on {dir} with its usual command line, and the others with empty data \
         directories\n"
    );
    if plan.new_secrets {
        text += "if they use a cluster token, first start that member without its list of members, \
                 and replace the token with `raft-kv token rotate cluster --out FILE`\n";
    }
    text
}

/// Describes the changes in an incremental backup.
pub(super) fn changes_text(info: &BackupInfo) -> String {
    if info.since == info.revision {
        format!("no keys after revision {}", info.since)
    } else {
        format!("revisions {} to {}", info.since + 1, info.revision)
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

/// The opening lines of the report on an undamaged backup or archive.
pub(super) fn verdict(file: &Location, is_encrypted: bool, needs_key: KeyedContent) -> Text {
    if is_encrypted {
        return format!("{file}: valid, encrypted\n").into();
    }
    let content = if needs_key.is_empty() { String::new() } else { format!("{needs_key}, nor ") };
    let warning = format!("it can't restore {content}the certificates of clients and workers");
    format!("{file}: valid, but made without a key\nwarning: {warning}\n").into()
}
