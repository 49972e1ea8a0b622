//! Writes backup files.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use raft_kv_pki::ext::BackupKeyExt;
use raft_kv_pki::{BACKUP_SALT_BYTES, BackupCipher, BackupKey};
use raft_kv_types::codec::Wire;
use rand::Rng;

use super::{
    CONTENT, END, FileHeader, FileTrailer, LZ4, MAX_PART_BYTES, PART_HEADER_BYTES, PLAIN,
    TAG_BYTES, associated_data, checksum, digest_of, encode_file_header, encode_part_header,
};
use crate::messages::BackupInfo;

/// Writes a backup file.
pub struct BackupWriter<W: Write> {
    out: W,
    part: Vec<u8>,
    number: u64,
    cipher: Option<BackupCipher>,
    /// The digest of the file header.
    header_digest: Vec<u8>,
    digest: Context,
    content: u64,
    written: u64,
}

impl<W: Write> BackupWriter<W> {
    /// Writes the header to `out`. With a `key`, the content is encrypted.
    pub fn new(mut out: W, info: &BackupInfo, key: Option<&BackupKey>) -> io::Result<Self> {
        let mut header = FileHeader { info: info.clone(), salt: Bytes::new(), check: Bytes::new() };
        let cipher = key.map(|key| {
            let mut salt = [0; BACKUP_SALT_BYTES];
            rand::rng().fill_bytes(&mut salt);
            let cipher = key.cipher(&salt);
            header.salt = Bytes::copy_from_slice(&salt);
            header.check = Bytes::copy_from_slice(&cipher.check());
            cipher
        });

        let header = encode_file_header(&header);
        out.write_all(&header)?;
        let mut digest = Context::new(&SHA256);
        digest.update(&header);

        Ok(Self {
            out,
            part: Vec::with_capacity(MAX_PART_BYTES),
            number: 0,
            cipher,
            header_digest: digest_of(&header),
            digest,
            content: 0,
            written: header.len() as u64,
        })
    }

    /// Compresses, encrypts and writes one part.
    fn put(&mut self, kind: u8, plain: &[u8]) -> io::Result<()> {
        let mut encoding = PLAIN;
        let mut body = Vec::new();
        if kind == CONTENT {
            body = lz4_flex::block::compress(plain);
            encoding = LZ4;
        }

        // Store the content as it is if compression does not make it smaller.
        if encoding == PLAIN || body.len() >= plain.len() {
            body.clear();
            body.extend_from_slice(plain);
            encoding = PLAIN;
        }

        let stored_len = body.len() + if self.cipher.is_some() { TAG_BYTES } else { 0 };
        let part_header = encode_part_header(stored_len, plain.len(), kind, encoding);
        if let Some(cipher) = &self.cipher {
            cipher.seal(
                self.number,
                &associated_data(&self.header_digest, self.number, &part_header),
                &mut body,
            );
        }

        let sum = checksum(self.number, &part_header, &body);
        self.out.write_all(&part_header)?;
        self.out.write_all(&sum.to_le_bytes())?;
        self.out.write_all(&body)?;
        self.number += 1;
        self.written += (PART_HEADER_BYTES + body.len()) as u64;
        Ok(())
    }

    /// Writes the buffered content as a part.
    fn put_part(&mut self) -> io::Result<()> {
        if self.part.is_empty() {
            return Ok(());
        }

        let part = std::mem::take(&mut self.part);
        self.digest.update(&part);
        self.content += part.len() as u64;
        self.put(CONTENT, &part)?;

        // Reuse the buffer.
        self.part = part;
        self.part.clear();
        Ok(())
    }

    /// Writes the end of the file. Returns the output and the number of bytes written.
    pub fn finish(mut self) -> io::Result<(W, u64)> {
        self.put_part()?;
        let digest = Bytes::copy_from_slice(self.digest.clone().finish().as_ref());
        let end = FileTrailer { content: self.content, parts: self.number, digest };
        self.put(END, &end.to_bytes())?;
        self.out.flush()?;
        Ok((self.out, self.written))
    }
}

impl<W: Write> Write for BackupWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(MAX_PART_BYTES - self.part.len());
        self.part.extend_from_slice(&bytes[..len]);
        if self.part.len() == MAX_PART_BYTES {
            self.put_part()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Collects the output into blocks of `size` bytes and passes each block to `emit`.
pub struct BlockWriter<F: FnMut(Bytes) -> io::Result<()>> {
    pub block: BytesMut,
    pub size: usize,
    pub emit: F,
}

impl<F: FnMut(Bytes) -> io::Result<()>> Write for BlockWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(self.size - self.block.len());
        self.block.extend_from_slice(&bytes[..len]);
        if self.block.len() == self.size {
            self.flush()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.block.is_empty() {
            return Ok(());
        }
        let block = std::mem::replace(&mut self.block, BytesMut::with_capacity(self.size)).freeze();
        (self.emit)(block)
    }
}
