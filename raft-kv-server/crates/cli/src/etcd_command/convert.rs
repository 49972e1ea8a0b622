//! Converts the data directory of an etcd cluster with one member. etcd's files are kept, and never changed.
//!
//! The new member is built in `converting/`. Renaming `member/` to `member.etcd/` makes the decision. Before
//! it, etcd can still start, and an interrupted conversion begins again. After it, the new files are moved to
//! their places, and an interrupted conversion continues.

use std::fmt::Display;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use raft_kv::Config;
use raft_kv::backups::{EtcdSnapshot, continue_from_etcd};
use raft_kv::config::holds_member;
use tokio::task::spawn_blocking;

use crate::failure::Failure;
use crate::output::printed_commands::shell_word;

/// The folder with all data of etcd.
const ETCD: &str = "member";
const DATABASE: &str = "member/snap/db";
const LOG: &str = "member/wal";
/// The name of etcd's folder after the conversion.
const KEPT: &str = "member.etcd";
const BUILDING: &str = "converting";

/// Whether the directory contains the data of etcd, or an interrupted conversion of it.
pub fn is_needed(data_dir: &Path) -> bool {
    let has = |folder: &str| data_dir.join(folder).is_dir();
    has(ETCD) || (has(KEPT) && has(BUILDING))
}

/// Converts the data of etcd in `data_dir`, if there is any. `config` then provides the settings of the new member.
/// Must be called before anything else uses the directory.
pub async fn convert(
    data_dir: &Path,
    config: impl FnOnce() -> Result<Config, Failure>,
) -> Result<(), Failure> {
    if !is_needed(data_dir) {
        return Ok(());
    }
    let directory = File::open(data_dir).map_err(failed(data_dir))?;
    if directory.try_lock().is_err() {
        return Err(rejected(data_dir, "it can't be locked; stop the other process that converts it"));
    }
    if data_dir.join(ETCD).is_dir() {
        check_vacant(data_dir)?;
        // etcd must not start before its folder is renamed.
        let database = File::open(data_dir.join(DATABASE));
        let database = database
            .map_err(|error| needs_snapshot(data_dir, &format!("{DATABASE} can't be opened: {error}")))?;
        if database.try_lock_shared().is_err() {
            return Err(rejected(data_dir, "etcd is using it; stop etcd with SIGTERM first"));
        }
        build(data_dir, config()?).await?;
        directory.sync_all().map_err(failed(data_dir))?;
        fs::rename(data_dir.join(ETCD), data_dir.join(KEPT)).map_err(failed(data_dir))?;
    }
    move_into_place(data_dir, &directory).map_err(failed(data_dir))?;
    tracing::info!("converted the data of etcd; the original is kept in {}", data_dir.join(KEPT).display());
    Ok(())
}

fn check_vacant(data_dir: &Path) -> Result<(), Failure> {
    if holds_member(data_dir) || data_dir.join(KEPT).exists() {
        let why = format!(
            "it contains the data of etcd in `{ETCD}`, but raft-kv has used it, too, and either may be newer. To \
             keep the data of raft-kv, move `{ETCD}` away. To convert that of etcd, move everything else away"
        );
        return Err(rejected(data_dir, why));
    }
    Ok(())
}

/// Writes the new member to its folder. Leaves nothing behind if that fails.
async fn build(data_dir: &Path, mut config: Config) -> Result<(), Failure> {
    tracing::info!("found the data of etcd in {}; checking and converting it", data_dir.display());
    let owned = data_dir.to_owned();
    let database = spawn_blocking(move || open_database(&owned)).await.expect("reading it does not panic")?;
    let building = data_dir.join(BUILDING);
    if building.exists() {
        fs::remove_dir_all(&building).map_err(failed(data_dir))?;
    }
    config.data_dir = building.clone();
    let built = match continue_from_etcd(config, database).await {
        Ok(_) => new_files(data_dir).map(drop).map_err(failed(data_dir)),
        Err(error) => Err(error.into()),
    };
    if built.is_err() {
        // The first error matters, and the next attempt removes the folder, too.
        let _ = fs::remove_dir_all(&building);
    }
    built
}

fn open_database(data_dir: &Path) -> Result<EtcdSnapshot, Failure> {
    let mut database = EtcdSnapshot::open(&data_dir.join(DATABASE), None)?;
    match database.why_incomplete(&data_dir.join(LOG))? {
        Some(why) => Err(needs_snapshot(data_dir, &why)),
        None => Ok(database),
    }
}

/// The files of the new member that are not in their places yet. Fails if one would replace other data.
fn new_files(data_dir: &Path) -> io::Result<Vec<fs::DirEntry>> {
    let mut files = fs::read_dir(data_dir.join(BUILDING))?.collect::<io::Result<Vec<_>>>()?;
    // A file with this name keeps etcd from starting with no data, so it comes first.
    files.sort_by_key(|file| file.file_name() != ETCD);
    for name in files.iter().map(fs::DirEntry::file_name).filter(|name| name != ETCD) {
        if fs::metadata(data_dir.join(&name)).is_ok_and(|other| other.is_dir() || other.len() > 0) {
            return Err(io::Error::other(format!("`{}` is in the way", name.to_string_lossy())));
        }
    }
    Ok(files)
}

fn move_into_place(data_dir: &Path, directory: &File) -> io::Result<()> {
    directory.sync_all()?;
    for file in new_files(data_dir)? {
        fs::rename(file.path(), data_dir.join(file.file_name()))?;
    }
    directory.sync_all()?;
    fs::remove_dir(data_dir.join(BUILDING))?;
    directory.sync_all()
}

fn rejected(data_dir: &Path, why: impl Display) -> Failure {
    Failure::rejected(format!("rejected: data directory {}: {why}", data_dir.display()))
}

fn failed(data_dir: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| {
        rejected(
            data_dir,
            format!("converting the data of etcd failed: {error}; correct that, and start again"),
        )
    }
}

/// The failure for a directory whose data must go through a snapshot.
fn needs_snapshot(data_dir: &Path, why: &str) -> Failure {
    let dir = shell_word(&data_dir.to_string_lossy());
    let lines = [
        format!("it contains the data of etcd, which can't be converted in place: {why}."),
        "Nothing was changed. To move the data with a snapshot:".to_owned(),
        "  1. While etcd runs and no client writes: etcdctl snapshot save etcd.db".to_owned(),
        format!("  2. Stop etcd on all members, and on each: mv {dir}/{ETCD} ./{KEPT}"),
        format!("  3. On one member only: raft-kv backup restore etcd.db --data-dir {dir}"),
        "  4. Give every member the same --initial-cluster, which lists them all. kubeadm writes different ones.".to_owned(),
"  5. Start that member, and then the others.".to_owned(),
    ];
    rejected(data_dir, lines.join("\n"))
}
