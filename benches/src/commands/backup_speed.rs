//! `bench backup-speed`: the speed of creating, verifying and restoring a backup, compared with writing
//! and reading a plain file of the same size in the same run. One member in this process; values do
//! not compress.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use raft_kv::Config;
use raft_kv::backups::{BackupKey, BackupSummary, RestorePlan, restore_backup, verify_backup};
use rand::RngCore;
use serde_json::{Value, json};
use test_kit::free_addr;

use crate::error::Result;
use crate::load::put_keys;
use crate::members::{leader, shut_down, start};
use crate::program::{DataArgs, print_json};
use crate::stats::timed;
use crate::{data, host};

/// Concurrent requests while loading the keys.
const CALLERS: usize = 256;
/// Bytes of the plain file that are written or read at once.
const BLOCK: usize = 256 * 1024;

/// Measures the speed of backups compared with the disk
#[derive(clap::Args)]
pub struct Args {
    #[command(flatten)]
    data: DataArgs,
    /// Number of keys, with values of 256 bytes
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Number of measurements; all are shown
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
}

pub async fn run(args: Args) -> Result {
    let folder = args.data.folder("backup-speed-")?;
    let dir = folder.path();
    let before = host::describe();
    let nodes = start(dir, 1).await?;
    let client = nodes[leader(&nodes).await?].client();
    let load_errors = put_keys(&client, CALLERS, 0..args.keys).await;
    let key = BackupKey::generate();
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        for (form, key) in [("plain", None), ("encrypted", Some(&key))] {
            eprintln!("backup_speed: round {round}, {form}");
            let file = dir.join("backup");
            let (summary, created) = timed(client.backup(&file, key, true)).await?;
            let (_, verified) = timed(async { verify_backup(&file, key) }).await?;
            let new = dir.join("new");
            let plan = RestorePlan::default().key(key.cloned());
            let (_, took) =
                timed(restore_backup(Config::new(&new, "new", free_addr()?), &file, &plan)).await?;
            fs::remove_dir_all(&new)?;
            // A plain file of the same size as the backup's content.
            let disk = disk(&dir.join("plain"), summary.info.bytes)?;
            rounds.push(row(form, &summary, (created, verified, took), disk));
        }
    }
    shut_down(nodes).await?;
    print_json(&json!({
        "keys": args.keys,
        "value_bytes": data::VALUE_BYTES,
        "host": before,
        "load_errors": load_errors,
        "rounds": rounds,
        "target": { "ratio": 0.5 },
    }))
}

fn row(
    form: &str,
    summary: &BackupSummary,
    (created, verified, restored): (Duration, Duration, Duration),
    (write, read): (Duration, Duration),
) -> Value {
    let bytes = summary.info.bytes as f64;
    let speed = |took: Duration| bytes / 1e6 / took.as_secs_f64().max(1e-9);
    let beside = |took: Duration, disk: Duration| {
        json!({
            "seconds": took.as_secs_f64(),
            "megabytes_per_second": speed(took),
            "ratio": disk.as_secs_f64() / took.as_secs_f64().max(1e-9),
        })
    };
    json!({
        "form": form,
        "content_bytes": summary.info.bytes,
        "file_bytes": summary.file_bytes,
        "disk_write_megabytes_per_second": speed(write),
        "disk_read_megabytes_per_second": speed(read),
        // Like the plain file, a backup and a restore end with a sync; a verification only reads.
        "create": beside(created, write),
        "verify": beside(verified, read),
        "restore": beside(restored, write),
    })
}

/// Times to write a plain file of this size block by block and sync it, and to read it. The read
/// may come from the page cache, as for the backup.
fn disk(path: &Path, bytes: u64) -> std::io::Result<(Duration, Duration)> {
    let mut block = vec![0; BLOCK];
    rand::rng().fill_bytes(&mut block);
    let began = Instant::now();
    let mut file = File::create(path)?;
    let mut left = bytes;
    while left > 0 {
        let part = usize::try_from(left).unwrap_or(BLOCK).min(BLOCK);
        file.write_all(&block[..part])?;
        left -= part as u64;
    }
    file.sync_all()?;
    let written = began.elapsed();
    let began = Instant::now();
    let mut file = File::open(path)?;
    while file.read(&mut block)? > 0 {}
    let read = began.elapsed();
    fs::remove_file(path)?;
    Ok((written, read))
}
