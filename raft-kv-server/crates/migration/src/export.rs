//! Writes the keys, leases, users and roles of raft-kv as an etcd snapshot.
//!
//! A snapshot begins with the position and size of its contents. It is therefore encoded twice:
//! first without an output to compute its layout, and then for real.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use bytes::{Bytes, BytesMut};
use raft_kv::backups::{BackupError, BackupKey, Location};
use raft_kv::serving::migration::{
    Export, ExportStream, ExportSummary, ExportedValues, SendBlock, export_backup_with,
    export_write_failed,
};
use raft_kv::{Error, Header, LocalMember};
use raft_kv_etcd_format::{EtcdWriter, Layout};
use raft_kv_formats::backup::BlockWriter;

use crate::errors::invalid_backup;
use crate::snapshot::is_etcd_snapshot;

/// The size of a [`SnapshotBlock`] in bytes, as in etcd.
pub const SNAPSHOT_BLOCK_BYTES: usize = 32 * 1024;

/// A part of a snapshot that is being streamed.
#[derive(Debug)]
pub struct SnapshotBlock {
    /// At most [`SNAPSHOT_BLOCK_BYTES`]. The last block is the SHA-256 hash of all other blocks.
    pub bytes: Bytes,
    /// The total size of the following blocks in bytes, excluding the last block.
    pub remaining: u64,
}

/// Writes a backup, or the newest state of an archive, to the file `snapshot`, which
/// `etcdutl snapshot restore` accepts. The file is not encrypted. With `force`, an existing file is
/// replaced.
///
/// # Errors
/// Fails if `backup` is damaged, is not a raft-kv backup or was made with another key, or if the
/// file exists or cannot be written. No file is left behind.
pub async fn export_backup(
    backup: impl Into<Location>,
    snapshot: &Path,
    key: Option<&BackupKey>,
    force: bool,
) -> Result<ExportSummary, BackupError> {
    let backup = backup.into();
    if matches!(&backup, Location::Path(path) if is_etcd_snapshot(path)) {
        return Err(invalid_backup(&backup, "it is already a snapshot of etcd; use it as it is"));
    }

    export_backup_with(backup, snapshot, key, force, write_file).await
}

/// Starts to stream a snapshot of a running member. The caller must be an administrator.
///
/// # Errors
/// The same as for [`LocalMember::export`].
pub async fn stream_snapshot(
    member: &LocalMember,
) -> Result<(Header, ExportStream<SnapshotBlock>), Error> {
    member.export(send_blocks).await
}

fn write_file(export: &Export, file: &File) -> Result<(), BackupError> {
    let layout = encode(export, None)?;
    encode(export, Some((&mut BufWriter::new(file), layout))).map(drop)
}

fn send_blocks(export: &Export, send: SendBlock<SnapshotBlock>) -> Result<(), BackupError> {
    let layout = encode(export, None)?;

    let mut remaining = layout.bytes();
    let emit = |bytes: Bytes| {
        remaining = remaining.saturating_sub(bytes.len() as u64);
        send(SnapshotBlock { bytes, remaining })
    };
    let mut out = BlockWriter { block: BytesMut::new(), size: SNAPSHOT_BLOCK_BYTES, emit };
    encode(export, Some((&mut out, layout))).map(drop)
}

/// Encodes the snapshot, and returns its layout. Without an output, no large value is read.
fn encode(export: &Export, out: Option<(&mut dyn Write, Layout)>) -> Result<Layout, BackupError> {
    let values = if out.is_some() { ExportedValues::Real } else { ExportedValues::SizesOnly };
    let mut writer = EtcdWriter::new(out).map_err(export_write_failed)?;
    export.for_each_record(values, |record| writer.add(record))?;

    let layout = writer.finish(export.revision(), export.is_auth_enabled()?);
    Ok(layout.map_err(export_write_failed)?)
}
