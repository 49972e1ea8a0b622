//! `backup verify`, `restore` and `export` for snapshots in etcd's format.

use std::path::Path;

use raft_kv::Config;
use raft_kv::backups::{BackupKey, Location, RestorePlan};
use raft_kv::serving::limits::ORCHESTRATION_PREFIX;
use raft_kv_migration::{
    ClusterFromEtcd, EtcdSnapshot, EtcdSummary, ExportSummary, export_backup, restore_etcd_snapshot,
};
use tokio::task::spawn_blocking;

use super::location::location;
use super::summary::{RestoredJson, how_to_start};
use crate::args::BackupExportArgs;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::printed_commands::shell_word;
use crate::output::progress::{Measure, Progress};
use crate::output::text::{Text, count, fields};
use crate::secret::read_backup_key;

const NO_CHECKSUM: &str = "warning: the file is from etcd's data directory. It has no checksum, so \
                           damaged values are not detected, and it may lack the last writes";

async fn open(
    file: &Path,
    key: Option<BackupKey>,
    output: &mut Output,
) -> Result<EtcdSnapshot, Failure> {
    let measure = Measure::reading(file);
    let file = file.to_owned();
    let open = spawn_blocking(move || EtcdSnapshot::open(&file, key.as_ref()));
    let opened = Progress::new(output.json()).during("verify", measure, open).await;
    Ok(opened.expect("verifying a snapshot does not panic")?)
}

pub(super) async fn verify(
    file: &Path,
    key: Option<BackupKey>,
    output: &mut Output,
) -> Result<(), Failure> {
    let snapshot = open(file, key, output).await?;
    output.print(|| snapshot.summary(), || summary_text(file, snapshot.summary()))
}

fn summary_text(file: &Path, summary: &EtcdSummary) -> Text {
    let warning = if summary.has_checksum { String::new() } else { format!("{NO_CHECKSUM}\n") };
    let rows = [
        ("revision", summary.revision.to_string()),
        (
            "content",
            format!("{} of keys, {}", count(summary.versions, "version"), other_content(summary)),
        ),
    ];
    Text::from(format!("{}: valid snapshot of etcd\n{warning}", file.display())) + fields(rows)
}

fn other_content(summary: &EtcdSummary) -> String {
    format!(
        "{}, {} and {}; authentication is {}",
        count(summary.leases, "lease"),
        count(summary.users, "user"),
        count(summary.roles, "role"),
        if summary.auth_enabled { "enabled" } else { "disabled" }
    )
}

pub(super) async fn restore(
    config: Config,
    file: &Path,
    plan: &RestorePlan,
    output: &mut Output,
) -> Result<(), Failure> {
    let data_dir = config.data_dir.clone();
    let snapshot = open(file, plan.key.clone(), output).await?;
    let restore = restore_etcd_snapshot(config, snapshot, plan);
    let restored =
        Progress::new(output.json()).during("restore", Measure::Written, restore).await?;
    output.print(
        || RestoredJson { made: &restored, data_dir: data_dir.display().to_string() },
        || restored_text(&restored, plan, &data_dir),
    )
}

fn restored_text(made: &ClusterFromEtcd, plan: &RestorePlan, data_dir: &Path) -> String {
    let ClusterFromEtcd { backup, node, cluster, revision, .. } = made;

    let mut lines = vec![
        format!(
            "created member {node} of the new cluster {cluster} from revision {} of etcd; its \
             revision is {revision}",
            backup.revision
        ),
        format!("it has {}, {}", count(made.keys, "key"), other_content(backup)),
    ];

    if plan.new_secrets {
        lines.push("users have no password until you run `raft-kv passwd USER`".into());
    }
    if !backup.has_checksum {
        lines.push(NO_CHECKSUM.into());
    }
    lines.push(how_to_start(plan, data_dir));
    lines.join("\n")
}

pub(super) async fn export(args: &BackupExportArgs, output: &mut Output) -> Result<(), Failure> {
    let Location::Path(snapshot) = location(&args.snapshot)? else {
        return Err(Failure::usage(
            "a snapshot is not encrypted, so it is not uploaded; give the name of a file",
        ));
    };

    let key = read_backup_key(args.key_file.as_deref())?;
    let export = export_backup(location(&args.backup)?, &snapshot, key.as_ref(), args.force);
    let summary = Progress::new(output.json()).during("export", Measure::Written, export).await?;
    output.print(|| &summary, || exported_text(&summary, &snapshot))
}

fn exported_text(summary: &ExportSummary, snapshot: &Path) -> String {
    let file = shell_word(&snapshot.to_string_lossy());
    let keys = count(summary.keys, "key");

    let mut lines = vec![format!(
        "wrote {keys} at revision {} to {file}, which is not encrypted",
        summary.revision
    )];
    if summary.omitted_keys > 0 {
        let omitted = count(summary.omitted_keys, "key");
        lines.push(format!(
            "left out {omitted} of tasks and state, with the prefix {ORCHESTRATION_PREFIX}"
        ));
    }
    if !summary.lost_passwords.is_empty() {
        lines.push(format!(
            "warning: these users can't log in to etcd: {}. To keep their passwords, export a \
             backup that was created with --key-file",
            summary.lost_passwords.join(", ")
        ));
    }
    lines.push(format!(
        "restore it on each member of etcd with `etcdutl snapshot restore {file}`\n"
    ));
    lines.join("\n")
}
