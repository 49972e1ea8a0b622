//! Finds the end of a file of etcd's write-ahead log. Its entries are never applied here.
//!
//! A record follows its length in 8 bytes, and is padded to a multiple of 8. Zeros follow the last
//! one.

use std::io::{BufRead, Read};

use bytes::Bytes;
use prost::Message;

use super::bbolt::{damaged, read_failed};
use crate::backup::BackupError;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
/// The kind of record with the checksum of all earlier files.
const CHECKSUM: i64 = 4;
/// The highest byte of a length describes the padding.
const LENGTH_MASK: u64 = u64::MAX >> 8;
const MAX_RECORD_BYTES: u64 = 256 * 1024 * 1024;

/// What a file of the log says about its member.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WalEnd {
    /// The ID of the member that wrote it.
    pub member: u64,
    /// The ID of its cluster.
    pub cluster: u64,
    /// No entry after this index changes anything.
    pub last_write: u64,
    /// Whether etcd has run with it. `etcdutl snapshot restore` writes only changes of members, in
    /// term 1.
    pub has_run: bool,
}

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// Covers the data of this record and of all before it.
    #[prost(uint32, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

#[derive(Message)]
struct Metadata {
    #[prost(uint64, tag = "1")]
    member: u64,
    #[prost(uint64, tag = "2")]
    cluster: u64,
}

#[derive(Message)]
struct Entry {
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

/// Reads one file of the log, whose entries begin at `first_index`.
///
/// # Errors
/// It can't be read, or a record is damaged or incomplete.
pub fn read_wal(mut file: impl BufRead, first_index: u64) -> Result<WalEnd, BackupError> {
    let mut end = WalEnd {
        last_write: first_index.saturating_sub(1),
        has_run: first_index > 0,
        ..WalEnd::default()
    };
    let mut checksum = 0;
    let mut offset = 0;
    while !file.fill_buf().map_err(read_failed(offset))?.is_empty() {
        let invalid = move || damaged(offset, "a record is damaged or incomplete");
        let mut length = [0; 8];
        file.read_exact(&mut length).map_err(read_failed(offset))?;
        let len = match u64::from_le_bytes(length) & LENGTH_MASK {
            0 => break,
            len @ ..=MAX_RECORD_BYTES => len,
            _ => return Err(invalid()),
        };
        let mut bytes = Vec::new();
        file.by_ref()
            .take(len.next_multiple_of(8))
            .read_to_end(&mut bytes)
            .map_err(read_failed(offset))?;
        let record = bytes
            .get(..len as usize)
            .and_then(|bytes| Record::decode(bytes).ok())
            .ok_or_else(invalid)?;
        checksum = match record.kind {
            CHECKSUM => record.checksum,
            _ => crc32c::crc32c_append(checksum, &record.data),
        };
        match record.kind {
            _ if checksum != record.checksum => return Err(invalid()),
            METADATA => {
                let Metadata { member, cluster } =
                    Message::decode(record.data).map_err(|_| invalid())?;
                end = WalEnd { member, cluster, ..end };
            }
            ENTRY => {
                let Entry { term, index, data } =
                    Message::decode(record.data).map_err(|_| invalid())?;
                end.has_run |= term > 1;
                // An entry replaces all that follow it. That of a new leader is empty.
                end.last_write = if data.is_empty() {
                    end.last_write.min(index.saturating_sub(1))
                } else {
                    index
                };
            }
            _ => {}
        }
        offset += (length.len() + bytes.len()) as u64;
    }
    Ok(end)
}
