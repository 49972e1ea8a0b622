//! `backup`: creates, verifies and restores backups. The crate `raft-kv` defines their content;
//! this file reads options and keys, and prints the results.

mod archive;
mod etcd_format;
mod location;
#[cfg(feature = "cloud-storage")]
mod object_storage;
mod summary;

use std::path::Path;

use raft_kv::backups::{
    BackupKey, Encryption, Location, RestorePlan, RestoreTo, RestoredCluster, restore_backup,
    verify_backup,
};
use raft_kv::certificates::{ClusterToken, read_custom_root};
use raft_kv::history::Moment;
use raft_kv::serving::write_private;
use raft_kv_migration::is_etcd_snapshot;
use tokio::task::spawn_blocking;
use zeroize::Zeroizing;

use self::location::{destination, source};
use self::summary::{RestoredJson, how_to_start, summary_text};
use crate::args::{
    BackupArgs, BackupCommand, BackupCreateArgs, BackupRestoreArgs, BackupVerifyArgs,
};
use crate::connect::connect;
use crate::failure::Failure;
use crate::installed::reject_root_in;
use crate::output::progress::{Measure, Progress};
use crate::output::secret_output::{Overwrite, SecretOutput};
use crate::output::text::{closed_fences, timestamp};
use crate::output::{Output, json};
use crate::secret::{JOIN_TOKEN, read_backup_key};
use crate::serve;
use crate::standard_stream::is_standard_stream;

pub async fn run(args: BackupArgs, output: &mut Output) -> Result<(), Failure> {
    match args.command {
        BackupCommand::Create(args) => create(&args, output).await,
        BackupCommand::Archive(args) => archive::run(&args, output).await,
        BackupCommand::RetireArchiver(connection) => archive::retire(&connection, output).await,
        BackupCommand::Ls { archive: dir } => archive::list(&dir, output).await,
        BackupCommand::Verify(args) => verify(args, output).await,
        BackupCommand::Restore(args) => run_restore(*args, output).await,
        BackupCommand::Export(args) => etcd_format::export(&args, output).await,
        BackupCommand::Key { file } => key(&file, output),
    }
}

fn file_error(file: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::rejected(format!("rejected: file {}: {why}", file.display()))
}

fn key(file: &Path, output: &mut Output) -> Result<(), Failure> {
    if is_standard_stream(file) {
        SecretOutput::open(None, Overwrite::Refuse)?;
        let text = Zeroizing::new(BackupKey::generate().to_text());
        return output.print(|| json::field("key", text.as_str()), || text.to_string());
    }

    if std::fs::symlink_metadata(file).is_ok() {
        return Err(file_error(
            file,
            "already exists; keep a backup key for as long as you keep the backups that were made \
             with it",
        ));
    }

    let text = Zeroizing::new(format!("{}\n", BackupKey::generate().to_text()));
    write_private(file, text.as_bytes())?;
    output.print(
        || json::field("file", file.display().to_string()),
        || {
            format!(
                "created the backup key {}; store it separately from the backups. Without it they \
                 cannot be restored, and with it they give full control over the cluster",
                file.display()
            )
        },
    )
}

async fn create(args: &BackupCreateArgs, output: &mut Output) -> Result<(), Failure> {
    let key = read_backup_key(args.key_file.as_deref())?;
    let file = destination(&args.file)?;
    let client = connect(&args.connect).await?;
    let encryption = Encryption::new(key.as_ref(), args.allow_loss);
    let create = client.backup(&file, encryption, args.force);
    let summary = Progress::new(output.json()).during("backup", Measure::Written, create).await?;

    // Nothing but the backup may go to standard output.
    if matches!(file, Location::Stream(_)) {
        output.use_standard_error();
    }
    output.print(|| &summary, || summary_text(&file, &summary))
}

async fn verify(args: BackupVerifyArgs, output: &mut Output) -> Result<(), Failure> {
    let file = source(&args.file, args.key_file.as_deref())?;
    let key = read_backup_key(args.key_file.as_deref())?;

    if is_etcd_snapshot(&args.file) {
        return etcd_format::verify(&args.file, key, output).await;
    }

    let measure = Measure::reading(&args.file);
    if file.is_dir().await? {
        return archive::verify(file, measure, key, output).await;
    }

    let progress = Progress::new(output.json());
    let read = file.clone();
    let verify = spawn_blocking(move || verify_backup(read, key.as_ref()));
    let verified = progress.during("verify", measure, verify).await;
    let summary = verified.expect("verifying a backup does not panic")?;
    output.print(|| &summary, || summary_text(&file, &summary))
}

async fn run_restore(args: BackupRestoreArgs, output: &mut Output) -> Result<(), Failure> {
    reject_root_in(&args.data_dir)?;
    let backup = source(&args.file, args.key_file.as_deref())?;
    let plan = RestorePlan::default().key(read_backup_key(args.key_file.as_deref())?);

    let to = match args.to {
        Some(Moment::Time { at }) => RestoreTo::Time(at),
        Some(Moment::Revision(revision)) => RestoreTo::Revision(revision),
        Some(Moment::Now) | None => RestoreTo::End,
        Some(Moment::Point(name)) => {
            let why = format!(
                "--to {name}: expected a revision, a time such as 2026-11-22T10:00Z, or a duration \
                 such as 10m"
            );
            return Err(Failure::usage(why));
        }
    };

    let token = JOIN_TOKEN.read(args.token_file.as_deref())?;
    let token = token.map(|token| token.parse::<ClusterToken>()).transpose()?;
    let plan = plan
        .raise(args.raise_revision)
        .without(args.without)
        .to(to)
        .undo_revocations(args.undo_revocations)
        .new_secrets(args.new_secrets)
        .allow_loss(args.allow_loss)
        .cluster_token(token);

    let custom_root = args.ca_cert.as_deref();
    let custom_root =
        custom_root.map(|cert| read_custom_root(cert, args.ca_key.as_deref(), None)).transpose()?;
    let mut config =
        serve::config(&args.data_dir, &args.listen, &args.signer)?.custom_root(custom_root);
    // The restore may run on another host than the member.
    config.name = args.listen.name.clone().unwrap_or_default();

    if is_etcd_snapshot(&args.file) {
        return etcd_format::restore(config, &args.file, &plan, output).await;
    }

    let restore = restore_backup(config, backup, &plan);
    let restored =
        Progress::new(output.json()).during("restore", Measure::Written, restore).await?;
    output.print(
        || RestoredJson { made: &restored, data_dir: args.data_dir.display().to_string() },
        || restored_text(&restored, &plan, &args.data_dir),
    )
}

fn restored_text(made: &RestoredCluster, plan: &RestorePlan, data_dir: &Path) -> String {
    let RestoredCluster { node, cluster, from, revision, .. } = made;

    let mut lines = vec![
        format!(
            "created member {node} of the new cluster {cluster} from revision {from}; its revision \
             is {revision}"
        ),
        format!("it has the state of {}", timestamp(made.time)),
    ];
    lines.extend(made.records_time.map(|time| {
        format!(
            "warning: leases, nodes, users and settings are restored as of {}, because the \
             backups do not record when they changed after that",
            timestamp(time)
        )
    }));

    lines.push(String::from(if made.kept_root {
        "the cluster keeps the root that it had at that time, so client and worker certificates \
         and join tokens stay valid; members need new ones. If any have been stolen since, \
         restore again with --new-secrets"
    } else {
        "no secret of the old cluster was restored: the root is new, every node needs a new \
         certificate, and autolock is off"
    }));

    if !made.lost_secrets.is_empty() {
        let names = made.lost_secrets.join(", ");
        lines.push(format!(
            "warning: these secret objects have lost their content; write them again: {names}"
        ));
    }
    if !made.lost_passwords.is_empty() {
        let names = made.lost_passwords.join(", ");
        lines.push(format!(
            "warning: these users can't log in until you run `raft-kv passwd USER`: {names}"
        ));
    }

    lines.extend(made.removed_nodes.iter().map(|node| format!("removed {node}")));
    lines.extend(made.kept_revocations.iter().map(|what| format!("later revocation kept: {what}")));
    lines.extend(
        made.undone_revocations
            .iter()
            .map(|what| format!("warning: later revocation undone: {what}")),
    );
    lines.extend(closed_fences(made.closed_fences));
    lines.extend(
        made.locked.then(|| "the member needs the unlock key that the cluster had then".into()),
    );

    lines.push(how_to_start(plan, data_dir));
    lines.join("\n")
}
