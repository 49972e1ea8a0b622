//! Reads etcd's write-ahead log and the snapshot files of its v2 store. The entries are only
//! inspected, never applied. The format is defined in etcd's package server/storage/wal.
//!
//! Each record is preceded by its length in 8 bytes, and is padded to a multiple of 8 bytes. The
//! last record is followed by zeros.

use std::io::{BufRead, Read};

use bytes::Bytes;
use prost::Message;

use super::bbolt::{damaged, read_failed};
use raft_kv_formats::backup::FormatError;

const METADATA: i64 = 1;
const ENTRY: i64 = 2;
/// The kind of record with the checksum of all earlier files.
const CHECKSUM: i64 = 4;
/// The highest byte of a length describes the padding.
const LENGTH_MASK: u64 = u64::MAX >> 8;
const MAX_RECORD_BYTES: u64 = 256 * 1024 * 1024;

/// The type of an entry that changes the members.
const CONF_CHANGE: i32 = 1;
/// The directory in the v2 store that holds users' keys. The other directories are internal to
/// etcd.
const V2_KEYS: &str = "1";

/// The member's state at the end of its write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WalEnd {
    /// The ID of the member that wrote it.
    pub member: u64,
    /// The ID of its cluster.
    pub cluster: u64,
    /// No entry after this index changes keys, leases, users or members.
    pub last_write: u64,
    /// Whether etcd has ever run with this log. A restore writes only the initial members, in term
    /// 1.
    pub has_run: bool,
    /// The records of those members, in JSON.
    pub first_members: Vec<Bytes>,
    /// The last entry that writes a key through the v2 API; 0 for none.
    pub last_v2_write: u64,
}

impl WalEnd {
    /// Returns what can be assumed about a log whose entries before `first_index` are missing.
    pub fn before(first_index: u64) -> Self {
        Self {
            last_write: first_index.saturating_sub(1),
            has_run: first_index > 0,
            ..Self::default()
        }
    }

    fn append(&mut self, Entry { kind, term, index, data }: Entry) {
        self.has_run |= term > 1;
        let is_write = if kind == CONF_CHANGE && term == 1 {
            self.first_members.extend(ConfChange::decode(data).map(|change| change.member));
            false
        } else if kind == CONF_CHANGE {
            true
        } else if let Some(request) = V2Request::of(&data) {
            self.last_v2_write = if request.writes_key() { index } else { self.last_v2_write };
            false
        } else {
            // A new leader's first entry is empty.
            !data.is_empty() && !Request::decode(data).is_ok_and(|request| request.is_harmless())
        };

        // An entry overwrites any earlier entries with the same or a higher index.
        self.last_write =
            if is_write { index } else { self.last_write.min(index.saturating_sub(1)) };
    }
}

#[derive(Message)]
struct Record {
    #[prost(int64, tag = "1")]
    kind: i64,
    /// The CRC32C of the data in this record and in all previous records.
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
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    term: u64,
    #[prost(uint64, tag = "3")]
    index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    data: Bytes,
}

#[derive(Message)]
struct ConfChange {
    #[prost(bytes = "bytes", tag = "4")]
    member: Bytes,
}

/// The kinds of etcd's `InternalRaftRequest` that a conversion can safely ignore. etcd 3.4 does not
/// record in its database that it has applied them.
#[derive(PartialEq, Message)]
struct Request {
    #[prost(bytes = "bytes", optional, tag = "2")]
    v2: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    range: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "7")]
    compaction: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "10")]
    alarm: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "11")]
    lease_checkpoint: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1012")]
    authenticate: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1102")]
    user_get: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1106")]
    user_list: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1107")]
    role_list: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "1202")]
    role_get: Option<Bytes>,
}

impl Request {
    /// Returns whether the request is one of these kinds. Any other request decodes to the default.
    fn is_harmless(&self) -> bool {
        *self != Self::default()
    }
}

/// A request to the v2 API. Up to version 3.5, etcd also sends such requests internally, for
/// example in a health check.
#[derive(Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(string, tag = "3")]
    path: String,
}

impl V2Request {
    const WRITE_METHODS: [&str; 2] = ["PUT", "POST"];
    const OTHER_METHODS: [&str; 5] = ["DELETE", "QGET", "GET", "HEAD", "SYNC"];

    /// Decodes a v2 request, which is either the whole entry or wrapped in a [`Request`].
    fn of(data: &Bytes) -> Option<Self> {
        let decode = |data: Bytes| {
            let request = Self::decode(data).ok()?;
            let mut methods = Self::WRITE_METHODS.into_iter().chain(Self::OTHER_METHODS);
            methods.any(|method| method == request.method).then_some(request)
        };
        decode(data.clone()).or_else(|| decode(Request::decode(data.clone()).ok()?.v2?))
    }

    fn writes_key(&self) -> bool {
        Self::WRITE_METHODS.contains(&self.method.as_str())
            && self.path.split('/').nth(1) == Some(V2_KEYS)
    }
}

/// A file `TERM-INDEX.snap`.
#[derive(Message)]
struct SnapshotFile {
    #[prost(message, optional, tag = "2")]
    snapshot: Option<Snapshot>,
}

#[derive(Message)]
struct Snapshot {
    /// The v2 store, in JSON.
    #[prost(bytes = "bytes", tag = "1")]
    store: Bytes,
}

/// Whether the content of a file `TERM-INDEX.snap` has keys of the v2 API; `None` if it is damaged.
pub fn has_v2_keys(file: Bytes) -> Option<bool> {
    let store = SnapshotFile::decode(file).ok()?.snapshot?.store;
    let store: serde_json::Value = serde_json::from_slice(&store).ok()?;
    let keys = store["Root"]["Children"][V2_KEYS]["Children"].as_object();
    Some(keys.is_some_and(|keys| !keys.is_empty()))
}

/// Reads the next file of the log into `end`.
///
/// # Errors
/// Fails if the file cannot be read, or if a record is damaged or incomplete. `end` then reflects
/// the records before that point.
pub fn read_wal(mut file: impl BufRead, end: &mut WalEnd) -> Result<(), FormatError> {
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
                end.member = member;
                end.cluster = cluster;
            }
            ENTRY => end.append(Message::decode(record.data).map_err(|_| invalid())?),
            _ => {}
        }

        offset += (length.len() + bytes.len()) as u64;
    }
    Ok(())
}
