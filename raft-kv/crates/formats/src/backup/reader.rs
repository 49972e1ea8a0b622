//! Reads backup files.

use std::io::{self, Read};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use raft_kv_pki::ext::BackupKeyExt;
use raft_kv_pki::{BACKUP_CHECK_BYTES, BACKUP_SALT_BYTES, BackupCipher, BackupKey};
use raft_kv_types::advice::Advice;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;
use raft_kv_types::error::StorageFailure;
use raft_kv_types::ext::StorageFailureExt;

use super::{
    CONTENT, END, FileHeader, FileTrailer, LZ4, MAGIC, MAX_FILE_HEADER_BYTES, MAX_PART_BYTES,
    PART_HEADER_BYTES, PLAIN, TAG_BYTES, VERSION, associated_data, checksum, digest_of,
};
use crate::messages::BackupInfo;

/// The position of the format's version in the file, in bytes.
const VERSION_OFFSET: usize = 8;
/// The position of the header's length in the file, in bytes.
const HEADER_LENGTH_OFFSET: usize = 12;

/// Why a file can't be read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FormatError {
    /// The file was modified or truncated at this offset.
    Damaged { offset: u64, why: String },
    /// The file is too short to be a backup, or does not begin like a backup.
    NotABackup(&'static str),
    /// The file is intact as far as it was read, but this reader can't use it.
    Rejected(Rejection),
    /// The file could not be read. The caller adds the file's name to the failure.
    Io(StorageFailure),
}

impl FormatError {
    /// Creates the error for a failed read.
    pub fn io(error: &std::io::Error) -> Self {
        Self::Io(StorageFailure::io("", "reading it", error))
    }

    fn damaged(offset: u64, why: impl Into<String>) -> Self {
        Self::Damaged { offset, why: why.into() }
    }
}

/// Size and digest of a file that was read completely.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FileSummary {
    /// Size of the file in bytes.
    pub file: u64,
    /// Size of the content in bytes.
    pub content: u64,
    /// SHA-256 of the file.
    pub digest: Bytes,
}

/// A reader that counts and hashes the input.
struct CountingReader<R> {
    input: R,
    offset: u64,
    digest: Context,
}

impl<R: Read> CountingReader<R> {
    /// Fills `out`. `what` names the part of the file for the error message.
    fn exact(&mut self, out: &mut [u8], what: &str) -> Result<(), FormatError> {
        match self.input.read_exact(out) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(FormatError::damaged(
                    self.offset,
                    format!("the file is truncated in {what}"),
                ));
            }
            Err(error) => return Err(FormatError::io(&error)),
        }
        self.offset += out.len() as u64;
        self.digest.update(out);
        Ok(())
    }

    /// Reads a little-endian `u32`.
    fn word(&mut self, what: &str) -> Result<u32, FormatError> {
        let mut bytes = [0; 4];
        self.exact(&mut bytes, what)?;
        Ok(u32::from_le_bytes(bytes))
    }
}

/// Reads a backup file and returns its content.
pub struct BackupReader<R: Read> {
    source: CountingReader<R>,
    info: BackupInfo,
    encrypted: bool,
    cipher: Option<BackupCipher>,
    /// The digest of the file header, to which each encrypted part is bound.
    header_digest: Vec<u8>,
    /// The running digest of the header and the content.
    digest: Context,
    /// The number of the next part.
    number: u64,
    /// The bytes of content that have been decoded so far.
    content: u64,
    /// The content of the current part.
    part: Vec<u8>,
    /// The read position in `part`.
    at: usize,
    ended: bool,
    /// The digest of the whole file, which is set once its end has been read.
    whole: Bytes,
    /// The cause of the last failed `read`, which an `io::Error` cannot carry.
    fault: Option<FormatError>,
}

impl<R: Read> BackupReader<R> {
    /// Reads and verifies the header. `key` must be given if and only if the file is encrypted.
    pub fn new(input: R, key: Option<&BackupKey>) -> Result<Self, FormatError> {
        let mut source = CountingReader { input, offset: 0, digest: Context::new(&SHA256) };

        // The file starts with the magic (8 bytes), the version (4) and the header's length (4).
        let mut start = [0; 16];
        source.exact(&mut start, "its header").map_err(|error| match error {
            FormatError::Damaged { .. } => {
                FormatError::NotABackup("it is too short to be a raft-kv backup")
            }
            other => other,
        })?;

        let word =
            |at: usize| u32::from_le_bytes(start[at..at + 4].try_into().expect("four bytes"));
        if &start[..8] != MAGIC {
            return Err(FormatError::NotABackup("it is not a raft-kv backup"));
        }

        let version = word(VERSION_OFFSET);
        let len = word(HEADER_LENGTH_OFFSET) as usize;
        if len > MAX_FILE_HEADER_BYTES {
            return Err(FormatError::damaged(
                HEADER_LENGTH_OFFSET as u64,
                "its header is too long",
            ));
        }
        let mut header = vec![0; len];
        source.exact(&mut header, "its header")?;
        let raw = [&start[..], &header].concat();

        if source.word("its header")? != crc32c::crc32c(&raw) {
            return Err(FormatError::damaged(0, "the checksum of its header is wrong"));
        }
        // The checksum is verified first, so that damage is not reported as a newer version.
        if version != VERSION {
            let why = format!(
                "it has version {version}, written by a newer raft-kv; this binary supports \
                 version {VERSION}"
            );
            return Err(FormatError::Rejected(Rejection::invalid("backup", why)));
        }

        let FileHeader { info, salt, check } =
            FileHeader::from_bytes(header.into()).map_err(|error| {
                FormatError::damaged(16, format!("its header can't be decoded: {}", error.what))
            })?;

        let encrypted = !salt.is_empty();
        // Anyone can write an unencrypted file, so such a header must not be able to turn off the
        // authentication that the key provides.
        if !encrypted && key.is_some() {
            let why = format!(
                "the file is not encrypted, so the key does not prove where it comes from; if \
                 you trust it, use it without {}",
                Advice::BackupKey
            );
            return Err(FormatError::Rejected(Rejection::invalid("backup", why)));
        }
        let cipher = if encrypted { Some(cipher_of(&salt, &check, key)?) } else { None };

        let raw = [&raw[..], &crc32c::crc32c(&raw).to_le_bytes()].concat();
        let mut digest = Context::new(&SHA256);
        digest.update(&raw);

        Ok(Self {
            source,
            info,
            encrypted,
            cipher,
            header_digest: digest_of(&raw),
            digest,
            number: 0,
            content: 0,
            part: Vec::new(),
            at: 0,
            ended: false,
            whole: Bytes::new(),
            fault: None,
        })
    }

    pub fn info(&self) -> &BackupInfo {
        &self.info
    }

    pub fn encrypted(&self) -> bool {
        self.encrypted
    }

    /// Returns the cause of the last failed read, and clears it.
    pub fn take_error(&mut self) -> Option<FormatError> {
        self.fault.take()
    }

    /// Reads, verifies and decodes the next part.
    fn next_part(&mut self) -> Result<(), FormatError> {
        let start = self.source.offset;
        let damaged = |why: &str| FormatError::damaged(start, why);

        let mut part_header = [0; PART_HEADER_BYTES];
        self.source.exact(&mut part_header, "the header of a part")?;
        let (part_header, sum) = part_header.split_at(PART_HEADER_BYTES - 4);

        let word = |at: usize| {
            u32::from_le_bytes(part_header[at..at + 4].try_into().expect("four bytes")) as usize
        };
        let stored_len = word(0);
        let plain_len = word(4);
        let kind = part_header[8];
        let encoding = part_header[9];
        if stored_len > MAX_PART_BYTES + TAG_BYTES || plain_len > MAX_PART_BYTES {
            return Err(damaged("a part is too long"));
        }

        let mut body = vec![0; stored_len];
        // If the file ends too soon, the length in the part's header may be what is damaged, so
        // report the header's offset.
        self.source.exact(&mut body, "a part").map_err(|fault| match fault {
            FormatError::Damaged { why, .. } => FormatError::damaged(start, why),
            other => other,
        })?;

        if checksum(self.number, part_header, &body).to_le_bytes() != *sum {
            return Err(damaged("the checksum of a part is wrong"));
        }

        if let Some(cipher) = &self.cipher
            && !cipher.open(
                self.number,
                &associated_data(&self.header_digest, self.number, part_header),
                &mut body,
            )
        {
            return Err(damaged("a part can't be decrypted: it was changed"));
        }

        let body = match encoding {
            PLAIN => body,
            LZ4 => lz4_flex::block::decompress(&body, plain_len)
                .map_err(|_| damaged("a part can't be decompressed"))?,
            _ => return Err(damaged("a part has an unknown format")),
        };
        if body.len() != plain_len {
            return Err(damaged("a part has the wrong length"));
        }

        match kind {
            CONTENT if plain_len > 0 => {
                self.number += 1;
                self.digest.update(&body);
                self.content += plain_len as u64;
                self.part = body;
                self.at = 0;
                Ok(())
            }
            END => self.end(body.into(), start),
            _ => Err(damaged("a part has an unknown type")),
        }
    }

    /// Verifies the trailer against what has been read.
    fn end(&mut self, body: Bytes, start: u64) -> Result<(), FormatError> {
        let damaged = |why: &str| FormatError::damaged(start, why);
        let end =
            FileTrailer::from_bytes(body).map_err(|_| damaged("its last part can't be decoded"))?;
        let digest = self.digest.clone().finish();

        // The size of an incremental backup is not known when its header is written.
        let has_announced_size = self.info.since > 0 || self.content == self.info.bytes;
        if (end.content, end.parts) != (self.content, self.number) || !has_announced_size {
            return Err(damaged("its number of parts or bytes is wrong"));
        }
        if end.digest.as_ref() != digest.as_ref() {
            return Err(damaged("the checksum of the whole content is wrong"));
        }

        self.check_end()?;
        self.ended = true;
        Ok(())
    }

    /// Checks that nothing follows the trailer.
    fn check_end(&mut self) -> Result<(), FormatError> {
        self.whole = Bytes::copy_from_slice(self.source.digest.clone().finish().as_ref());
        match (&mut self.source.input).take(1).read_to_end(&mut Vec::new()) {
            Ok(0) => Ok(()),
            Ok(_) => Err(FormatError::damaged(
                self.source.offset,
                "it has unexpected data after its end",
            )),
            Err(error) => Err(FormatError::io(&error)),
        }
    }

    /// Reads and checks the rest of the file.
    pub fn finish(mut self) -> Result<FileSummary, FormatError> {
        if let Some(fault) = self.fault.take() {
            return Err(fault);
        }
        while !self.ended {
            self.next_part()?;
        }
        let digest = self.whole;
        Ok(FileSummary { file: self.source.offset, content: self.content, digest })
    }
}

fn cipher_of(
    salt: &[u8],
    check: &[u8],
    key: Option<&BackupKey>,
) -> Result<BackupCipher, FormatError> {
    let (Ok(salt), Ok(check)) =
        (<[u8; BACKUP_SALT_BYTES]>::try_from(salt), <[u8; BACKUP_CHECK_BYTES]>::try_from(check))
    else {
        return Err(FormatError::damaged(16, "its salt has the wrong size"));
    };

    let rejected = |why: &str| FormatError::Rejected(Rejection::invalid("backup key", why));
    let key = key.ok_or_else(|| {
        rejected(&format!("the backup is encrypted; give its key with {}", Advice::BackupKey))
    })?;

    let cipher = key.cipher(&salt);
    if cipher.check() != check {
        return Err(rejected("the backup was made with another key; use the key from that time"));
    }
    Ok(cipher)
}

impl<R: Read> Read for BackupReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.at == self.part.len() && !self.ended {
            if let Err(fault) = self.next_part() {
                self.fault = Some(fault);
                return Err(io::Error::other("the backup can't be read"));
            }
        }

        let len = out.len().min(self.part.len() - self.at);
        out[..len].copy_from_slice(&self.part[self.at..self.at + len]);
        self.at += len;
        Ok(len)
    }
}
