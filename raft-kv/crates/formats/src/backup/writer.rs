//! Writes backup files.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::{Bytes, BytesMut};
use raft_kv_pki::{BACKUP_SALT_BYTES, BackupCipher, BackupKey};
use raft_kv_types::codec::Wire;
use rand::RngCore;

use super::{
    CONTENT, END, FRAME, FileHeader, FileTrailer, LZ4, PART, PLAIN, TAG, about, checksum,
    digest_of, frame_of, head_bytes,
};
use crate::messages::BackupInfo;

/// Writes a backup file.
pub struct BackupWriter<W: Write> {
    out: W,
    part: Vec<u8>,
    number: u64,
    cipher: Option<BackupCipher>,
    /// The digest of the file header.
    head: Vec<u8>,
    digest: Context,
    content: u64,
    written: u64,
}

impl<W: Write> BackupWriter<W> {
    /// Writes the header to `out`. With a `key`, the content is encrypted.
    pub fn new(mut out: W, info: &BackupInfo, key: Option<&BackupKey>) -> io::Result<Self> {
        let mut head = FileHeader { info: info.clone(), salt: Bytes::new(), check: Bytes::new() };
        let cipher = key.map(|key| {
            let mut salt = [0; BACKUP_SALT_BYTES];
            rand::rng().fill_bytes(&mut salt);
            let cipher = key.cipher(&salt);
            head.salt = Bytes::copy_from_slice(&salt);
            head.check = Bytes::copy_from_slice(&cipher.check());
            cipher
        });

        let head = head_bytes(&head);
        out.write_all(&head)?;
        let mut digest = Context::new(&SHA256);
        digest.update(&head);

        Ok(Self {
            out,
            part: Vec::with_capacity(PART),
            number: 0,
            cipher,
            head: digest_of(&head),
            digest,
            content: 0,
            written: head.len() as u64,
        })
    }

    /// Compresses, encrypts and writes one part.
    fn put(&mut self, kind: u8, plain: &[u8]) -> io::Result<()> {
        let mut form = PLAIN;
        let mut body = Vec::new();
        if kind == CONTENT {
            body = lz4_flex::block::compress(plain);
            form = LZ4;
        }

        // Store the content as it is if compression does not make it smaller.
        if form == PLAIN || body.len() >= plain.len() {
            body.clear();
            body.extend_from_slice(plain);
            form = PLAIN;
        }

        let stored = body.len() + if self.cipher.is_some() { TAG } else { 0 };
        let frame = frame_of(stored, plain.len(), kind, form);
        if let Some(cipher) = &self.cipher {
            cipher.seal(self.number, &about(&self.head, self.number, &frame), &mut body);
        }

        let sum = checksum(self.number, &frame, &body);
        self.out.write_all(&frame)?;
        self.out.write_all(&sum.to_le_bytes())?;
        self.out.write_all(&body)?;
        self.number += 1;
        self.written += (FRAME + body.len()) as u64;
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
        let len = bytes.len().min(PART - self.part.len());
        self.part.extend_from_slice(&bytes[..len]);
        if self.part.len() == PART {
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
