//! The layout of bbolt's pages, as defined in internal/common of go.etcd.io/bbolt. All numbers
//! are little-endian.
//!
//! | Part | Fields |
//! |---|---|
//! | header of a page | ID `u64`, kind `u16`, number of elements `u16`, number of further pages `u32` |
//! | element of a branch | distance to its key `u32`, length of the key `u32`, page `u64` |
//! | element of a leaf | flags `u32`, distance to its key `u32`, lengths of the key and the value `u32` |
//! | value that is a bucket | root page `u64`, sequence `u64`; if the root page is 0, a leaf follows |
//!
//! The keys and values follow the elements without gaps. Pages 0 and 1 each contain a [`Meta`].

use std::io::{self, Read, Seek};

use aws_lc_rs::digest::{Context, Digest, SHA256};
use bytes::{Buf, BufMut};

use raft_kv_formats::backup::FormatError;

pub const HEADER_BYTES: usize = 16;
pub const ELEMENT_BYTES: usize = 16;
pub const BUCKET_BYTES: usize = 16;
pub const META_BYTES: usize = 64;
pub const SHA256_BYTES: usize = 32;

pub const BRANCH_PAGE: u16 = 1;
pub const LEAF_PAGE: u16 = 2;
pub const META_PAGE: u16 = 4;
/// The flag of an element whose value is a bucket.
pub const BUCKET_FLAG: u32 = 1;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const NO_FREE_LIST: u64 = u64::MAX;

/// Whether `file` begins like a snapshot or a database of etcd.
pub fn is_database(mut file: impl Read) -> bool {
    let mut start = [0; HEADER_BYTES + 4];
    file.read_exact(&mut start).is_ok()
        && start.starts_with(&0u64.to_le_bytes())
        && start.ends_with(&MAGIC.to_le_bytes())
}

/// A meta page, which describes the database after a transaction.
pub struct Meta {
    pub page_bytes: u32,
    /// The root page of the root bucket.
    pub root: u64,
    /// The number of pages. The file may be longer.
    pub pages: u64,
    pub transaction: u64,
}

impl Meta {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(META_BYTES);
        for field in [MAGIC, VERSION, self.page_bytes, 0] {
            out.put_u32_le(field);
        }
        for field in [self.root, 0, NO_FREE_LIST, self.pages, self.transaction] {
            out.put_u64_le(field);
        }

        out.put_u64_le(fnv1a(&out));
        out
    }

    pub fn decode(bytes: &[u8; META_BYTES]) -> Option<Self> {
        let (mut fields, checksum) = bytes.split_at(META_BYTES - 8);
        if checksum != fnv1a(fields).to_le_bytes() {
            return None;
        }

        let magic = fields.get_u32_le();
        let version = fields.get_u32_le();
        let page_bytes = fields.get_u32_le();
        let _flags = fields.get_u32_le();
        let root = fields.get_u64_le();
        let _sequence = fields.get_u64_le();
        let _free_list = fields.get_u64_le();
        let pages = fields.get_u64_le();
        let transaction = fields.get_u64_le();

        let is_valid = magic == MAGIC && version == VERSION && page_bytes >= 512;
        is_valid.then_some(Self { page_bytes, root, pages, transaction })
    }
}

/// The 64-bit FNV-1a hash, which bbolt uses as the checksum of a meta page.
fn fnv1a(bytes: &[u8]) -> u64 {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, add)
}

/// Hashes the first `len` bytes of the file, and leaves the file positioned just after them.
pub fn sha256(file: &mut (impl Read + Seek), len: u64) -> io::Result<Digest> {
    const BLOCK_BYTES: u64 = 64 * 1024;

    file.rewind()?;
    let mut digest = Context::new(&SHA256);
    let mut block = Vec::new();
    let mut remaining = len;
    while remaining > 0 {
        block.resize(remaining.min(BLOCK_BYTES) as usize, 0);
        file.read_exact(&mut block)?;
        digest.update(&block);
        remaining -= block.len() as u64;
    }

    Ok(digest.finish())
}

pub fn damaged(offset: u64, why: impl Into<String>) -> FormatError {
    FormatError::Damaged { offset, why: why.into() }
}

/// Describes the error of a read at `offset`.
pub fn read_failed(offset: u64) -> impl Fn(io::Error) -> FormatError {
    move |error| match error.kind() {
        io::ErrorKind::UnexpectedEof => damaged(offset, "the file is truncated"),
        _ => FormatError::io(&error),
    }
}
