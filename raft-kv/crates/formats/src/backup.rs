//! The format of backup files. A file consists of a header and a sequence of bounded parts, each of
//! which is compressed, checksummed and optionally encrypted. The last part contains the checksum
//! of the whole content. The manual's page *Disk format* describes the format byte by byte.
//!
//! Memory use is limited to one part, regardless of the sizes that a file claims. The reader
//! returns bytes only after verifying their part, and succeeds only if the whole file is intact.

use aws_lc_rs::digest::SHA256;
use bytes::Bytes;
use raft_kv_types::codec::Wire;
use raft_kv_types::wire_struct;

use crate::messages::BackupInfo;

mod reader;
mod writer;

pub use reader::{BackupReader, FileSummary, FormatError};
pub use writer::{BackupWriter, BlockWriter};

const MAGIC: &[u8; 8] = b"RKVBACKU";
const VERSION: u32 = 1;
/// The maximum content of a part, in bytes. Only the last content part can be shorter.
const MAX_PART_BYTES: usize = 256 * 1024;
/// Size of a part's header in bytes.
const PART_HEADER_BYTES: usize = 16;
/// Bytes that encryption adds to a part.
const TAG_BYTES: usize = 16;
/// Maximum length of the file header.
const MAX_FILE_HEADER_BYTES: usize = 64 * 1024;

// The kinds of parts.
const CONTENT: u8 = 1;
const END: u8 = 2;

// The encodings of a part's body.
const PLAIN: u8 = 0;
const LZ4: u8 = 1;

/// The header of a file.
struct FileHeader {
    info: BackupInfo,
    /// The salt and the check value of the key. Both are empty if the file is not encrypted.
    salt: Bytes,
    check: Bytes,
}
wire_struct!(FileHeader { info, salt, check });

/// The content of the last part.
struct FileTrailer {
    content: u64,
    parts: u64,
    digest: Bytes,
}
wire_struct!(FileTrailer { content, parts, digest });

/// Encodes the start of a file: magic number, version, length, header and checksum.
fn encode_file_header(header: &FileHeader) -> Vec<u8> {
    let header = header.to_bytes();
    let len = u32::try_from(header.len()).expect("headers are short");
    let mut bytes = [MAGIC, &VERSION.to_le_bytes()[..], &len.to_le_bytes(), &header].concat();

    let sum = crc32c::crc32c(&bytes);
    bytes.extend(sum.to_le_bytes());
    bytes
}

/// Encodes the header of a part, without its checksum.
fn encode_part_header(
    stored_len: usize,
    plain_len: usize,
    kind: u8,
    encoding: u8,
) -> [u8; PART_HEADER_BYTES - 4] {
    let mut part_header = [0; PART_HEADER_BYTES - 4];

    part_header[..4]
        .copy_from_slice(&u32::try_from(stored_len).expect("parts are bounded").to_le_bytes());
    part_header[4..8]
        .copy_from_slice(&u32::try_from(plain_len).expect("parts are bounded").to_le_bytes());
    part_header[8] = kind;
    part_header[9] = encoding;

    part_header
}

/// Returns the CRC32C of a part. It covers the part's number, so reordered parts are detected.
fn checksum(number: u64, part_header: &[u8], body: &[u8]) -> u32 {
    crc32c::crc32c_append(
        crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), part_header),
        body,
    )
}

/// Returns the associated data for a part's authenticated encryption: the digest of the file
/// header, the part's number, and the part's header without the stored length.
fn associated_data(header_digest: &[u8], number: u64, part_header: &[u8]) -> Vec<u8> {
    [header_digest, &number.to_le_bytes(), &part_header[4..]].concat()
}

fn digest_of(bytes: &[u8]) -> Vec<u8> {
    aws_lc_rs::digest::digest(&SHA256, bytes).as_ref().to_vec()
}

#[cfg(test)]
mod tests;
