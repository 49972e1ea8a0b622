//! The options of `backup`.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand};
use raft_kv::Revision;

use super::{ConnectArgs, DATA_DIR_VARIABLE, ListenArgs, SignerArgs, parse_period, parse_size};
use crate::installed::default_data_dir;

#[derive(Args, Debug)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub command: BackupCommand,
}

#[derive(Subcommand, Debug)]
pub enum BackupCommand {
    /// Create a backup of the running cluster
    Create(BackupCreateArgs),
    /// Continuously archive the cluster as full backups and the changes between them, until
    /// interrupted
    Archive(BackupArchiveArgs),
    /// Tell the cluster that you have stopped its archiver permanently, which clears the
    /// backup-overdue alert
    RetireArchiver(ConnectArgs),
    /// List the periods that can be restored from an archive. This reads only the names of its
    /// files, so it is quick and needs no key
    #[command(visible_alias = "list")]
    Ls {
        /// Directory of the archive, or a URL such as s3://BUCKET/NAME
        archive: PathBuf,
    },
    /// Verify a backup or an archive offline, and show what it contains
    Verify(BackupVerifyArgs),
    /// Create the data directory of a new cluster from a backup, an archive or an etcd snapshot.
    /// This works offline; you supply the member's name, addresses and cluster token when you first
    /// start it
    Restore(Box<BackupRestoreArgs>),
    /// Convert a backup to an etcd snapshot for `etcdutl snapshot restore`; this works offline
    Export(BackupExportArgs),
    /// Create an encryption key for backups
    Key {
        /// File to write the key to, which must not exist, or `-` for standard output
        file: PathBuf,
    },
}

#[derive(Args, Debug)]
pub struct BackupCreateArgs {
    /// File to write the backup to, `-` for standard output, or a URL such as s3://BUCKET/NAME, gs://… or az://…; a URL
    /// requires a key
    pub file: PathBuf,
    /// File with the encryption key, as created by `raft-kv backup key`, or `-` for standard input
    /// [env: RAFT_KV_BACKUP_KEY, the key itself]. An encrypted backup includes the cluster's
    /// secrets, so that a restored cluster keeps its root
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Create the backup without an encryption key, even though secret objects and passwords cannot
    /// be restored from it
    #[arg(long)]
    pub allow_loss: bool,
    /// Overwrite an existing file
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

#[derive(Args, Debug)]
pub struct BackupArchiveArgs {
    /// Directory of the archive, or a URL such as s3://BUCKET/PREFIX, gs://… or az://…; a URL
    /// requires a key. An existing archive is continued
    pub dir: PathBuf,
    #[command(flatten)]
    pub schedule: ArchiveScheduleArgs,
    /// File with the encryption key, as created by `raft-kv backup key`, or `-` for standard input
    /// [env: RAFT_KV_BACKUP_KEY, the key itself]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Archive without an encryption key, even though secret objects and passwords cannot be
    /// restored from the archive
    #[arg(long)]
    pub allow_loss: bool,
    #[command(flatten)]
    pub connect: ConnectArgs,
}

/// When an archiver closes its files, makes full backups, and removes old backups.
#[derive(Args, Debug)]
pub struct ArchiveScheduleArgs {
    /// Maximum delay before a change is written to a complete file in the archive
    #[arg(long, value_name = "TIME", value_parser = parse_period, default_value = "10s")]
    pub every: Duration,
    /// Write a file as soon as this many bytes of changes have accumulated in memory; at most 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_file_size, default_value = "16MiB")]
    pub every_bytes: u64,
    /// Interval between full backups; a backup is skipped if nothing has changed
    #[arg(long, value_name = "TIME", value_parser = parse_period, default_value = "24h")]
    pub full_every: Duration,
    /// Age after which backups are removed, together with the changes that follow them [default:
    /// never]
    #[arg(long, value_name = "TIME", value_parser = parse_period)]
    pub keep: Option<Duration>,
}

#[derive(Args, Debug)]
pub struct BackupVerifyArgs {
    /// Backup file, snapshot file of `etcdctl snapshot save`, archive directory, the URL of a
    /// backup or an archive in object storage, or `-` to read a backup from standard input
    pub file: PathBuf,
    /// File with the encryption key of the backup, or `-` for standard input [env:
    /// RAFT_KV_BACKUP_KEY, the key itself]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct BackupRestoreArgs {
    /// Backup file, snapshot file of `etcdctl snapshot save`, archive directory, the URL of a
    /// backup or an archive in object storage, or `-` to read a backup from standard input
    pub file: PathBuf,
    /// Data directory of the new member; must be empty or missing
    #[arg(long, value_name = "DIR", default_value_os_t = default_data_dir())]
    #[arg(env = DATA_DIR_VARIABLE, hide_env_values = true)]
    pub data_dir: PathBuf,
    /// File with the encryption key of the backup, or `-` for standard input [env:
    /// RAFT_KV_BACKUP_KEY, the key itself]
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Point in time to restore from an archive: a revision of the old cluster, a time such as
    /// 2026-11-22T10:00Z, or 10m for ten minutes ago. It must not be later than the end of the
    /// archive
    #[arg(long, value_name = "MOMENT", value_parser = super::parse_moment)]
    pub to: Option<raft_kv::history::Moment>,
    /// With --to: also undo revocations that were made after that point in time, for example the
    /// replacement of a root or the deletion of a user [default: keep these revocations, and fail
    /// if that is not possible]
    #[arg(long)]
    pub undo_revocations: bool,
    /// Restore the data but replace the cluster's secrets, in case an attacker knows them. The
    /// cluster gets a new root, and all old certificates, tokens and passwords become invalid
    #[arg(long)]
    pub new_secrets: bool,
    /// Restore a backup that was made without a key, even though its secret objects cannot be
    /// decrypted
    #[arg(long)]
    pub allow_loss: bool,
    /// Number to add to the revision; must be larger than the number of writes since the backup
    /// [default: derive a higher revision from the clock]
    #[arg(long, value_name = "N")]
    pub raise_revision: Option<Revision>,
    /// File with a cluster token, or `-` for standard input. Use this if the member will be started
    /// without a token [env: RAFT_KV_TOKEN, the token itself]
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Name or ID of a node to remove from the restored cluster; can be repeated
    #[arg(long, value_name = "NODE")]
    pub without: Vec<String>,
    /// File with the certificate chain of a custom CA (PEM), as for `raft-kv start`. It applies
    /// with --new-secrets, or if the backup contains no secrets [default: generate a root]
    #[arg(long, value_name = "FILE")]
    pub ca_cert: Option<PathBuf>,
    /// File with the private key of the signing certificate (PEM, PKCS #8); not needed with
    /// --external-signer
    #[arg(long, value_name = "FILE", requires = "ca_cert")]
    pub ca_key: Option<PathBuf>,
    #[command(flatten)]
    pub listen: ListenArgs,
    #[command(flatten)]
    pub signer: SignerArgs,
}

#[derive(Args, Debug)]
pub struct BackupExportArgs {
    /// Backup file, archive directory, or the URL of a backup or an archive in object storage
    pub backup: PathBuf,
    /// File to write the snapshot to; it is not encrypted
    pub snapshot: PathBuf,
    /// File with the encryption key of the backup, or `-` for standard input [env:
    /// RAFT_KV_BACKUP_KEY, the key itself]. Only an encrypted backup includes the passwords of
    /// users
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// Overwrite an existing file
    #[arg(long)]
    pub force: bool,
}

fn parse_file_size(text: &str) -> Result<u64, String> {
    let size = parse_size(text)?;
    if (1..=1 << 30).contains(&size) {
        Ok(size)
    } else {
        Err("expected a size from 1 to 1GiB".into())
    }
}

/// Parses an RFC 3339 time. The seconds, the time zone and the time of day are optional, and a time
/// without a zone is in UTC.
pub fn parse_time(text: &str) -> Result<SystemTime, String> {
    use time::format_description::well_known::Rfc3339;

    let (date, rest) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00"));
    let zone_start = rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len());
    let (time_of_day, zone) = rest.split_at(zone_start);
    let seconds = if time_of_day.len() == "HH:MM".len() { ":00" } else { "" };
    let zone = if zone.is_empty() { "Z" } else { zone };

    let full = format!("{}T{time_of_day}{seconds}{zone}", date.trim_end_matches('Z'));
    time::OffsetDateTime::parse(&full, &Rfc3339).map(SystemTime::from).map_err(|_| {
        "expected a time such as 2026-11-22T10:00Z or 2026-11-22T11:00:00+01:00".into()
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn restore_times_are_parsed() {
        for (text, expect) in [
            ("1970-01-02", Some(86_400_000)),
            ("1970-01-01T00:01Z", Some(60_000)),
            ("1970-01-01T00:01:05Z", Some(65_000)),
            ("1970-01-01T00:01:05.25Z", Some(65_250)),
            ("1970-01-01T01:00:05+01:00", Some(5000)),
            ("1970-01-01T01:01+01:00", Some(60_000)),
            ("1970-01-01T00:01", Some(60_000)),
            ("1970-01-01T00:01:05", Some(65_000)),
            ("yesterday", None),
            ("2026-13-01", None),
            ("", None),
        ] {
            let expect =
                expect.map(|millis| SystemTime::UNIX_EPOCH + Duration::from_millis(millis));
            assert_eq!(parse_time(text).ok(), expect, "{text}");
        }
    }
}
