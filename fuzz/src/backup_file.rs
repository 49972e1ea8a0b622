//! Backup files with arbitrary content. Reading one must return the whole content or a typed error,
//! and must not use more memory than a single part needs.
//!
//! The first byte selects a valid file that is then damaged, a forged file with correct checksums,
//! or raw bytes.

use std::io::{Read, Write};

use arbitrary::{Result, Unstructured};
use aws_lc_rs::digest::{SHA256, digest};
use bytes::{Bytes, BytesMut};
use raft_kv_formats::backup::{BackupReader, BackupWriter, FormatError};
use raft_kv_formats::messages::BackupInfo;
use raft_kv_types::codec::Wire;
use raft_kv_types::{ClusterId, NodeId};

use crate::choices::{noise, some_bytes};

/// `docs/src/internals/disk-format.md` describes the format.
const MAGIC: &[u8] = b"RKVBACKU";
const CONTENT: u8 = 1;
const END: u8 = 2;
/// Maximum size of the content of a part, in bytes.
const PART: u32 = 256 * 1024;

fn info(bytes: u64) -> BackupInfo {
    BackupInfo {
        cluster: ClusterId(1),
        member: NodeId(2),
        revision: 3,
        bytes,
        ..Default::default()
    }
}

fn write(content: &[u8]) -> Vec<u8> {
    let mut writer = BackupWriter::new(Vec::new(), &info(content.len() as u64), None)
        .expect("memory does not fail");
    writer.write_all(content).expect("memory does not fail");
    writer.finish().expect("memory does not fail").0
}

/// Reads the whole content of a file, or returns its error.
fn read(file: &[u8]) -> Result<Vec<u8>, FormatError> {
    let mut reader = BackupReader::new(file, None)?;
    let mut content = Vec::new();
    let result = reader.read_to_end(&mut content);

    if let Some(fault) = reader.take_error() {
        assert!(result.is_err(), "an error ends the reading");
        return Err(fault);
    }

    let totals = reader.finish()?;
    assert_eq!(totals.file, file.len() as u64);
    assert_eq!(totals.content, content.len() as u64);
    Ok(content)
}

/// Damages a valid file, and checks that it is accepted exactly if it is still unchanged.
fn check_damaged(u: &mut Unstructured) -> Result<()> {
    let content = vec![u.arbitrary::<u8>()?; u.int_in_range(0..=2000)?];
    let mut file = write(&content);
    let before = file.clone();

    match u.int_in_range(0..=3)? {
        0 => file.truncate(u.int_in_range(0..=file.len())?),
        1 => file.extend(vec![u.arbitrary::<u8>()?; u.int_in_range(0..=40)?]),
        _ => {
            for _ in 0..u.int_in_range(1..=4)? {
                let at = u.int_in_range(0..=file.len() - 1)?;
                file[at] = u.arbitrary()?;
            }
        }
    }

    let read = read(&file);
    assert_eq!(read.is_ok(), file == before, "{} bytes, {:?}", file.len(), read.err());
    assert!(read.is_err() || read.is_ok_and(|read| read == content));
    Ok(())
}

/// Appends a part with a correct checksum to `file`.
fn part(file: &mut Vec<u8>, number: u64, plain: u32, kind: u8, form: u8, body: &[u8]) {
    let mut frame =
        [(body.len() as u32).to_le_bytes(), plain.to_le_bytes(), [kind, form, 0, 0]].concat();
    let sum = crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), &frame);
    frame.extend(crc32c::crc32c_append(sum, body).to_le_bytes());
    file.extend(frame);
    file.extend(body);
}

/// Creates parts that no writer would create, with correct checksums. Returns whether the file is
/// valid.
fn forged(u: &mut Unstructured) -> Result<bool> {
    let bytes = u.int_in_range(0..=200)?;

    let mut head = BytesMut::new();
    info(bytes).encode(&mut head);
    (Bytes::new(), Bytes::new()).encode(&mut head);
    let mut file =
        [MAGIC, &1_u32.to_le_bytes(), &(head.len() as u32).to_le_bytes(), &head].concat();
    file.extend(crc32c::crc32c(&file).to_le_bytes());

    let (mut number, mut hashed) = (0, file.clone());
    let head = file.len();
    while !u.is_empty() && number < 20 {
        let body = some_bytes(u, 60)?;
        let form = u.int_in_range(0..=2)?;
        let plain = if u.ratio(1, 8)? { u.int_in_range(0..=2 * PART)? } else { body.len() as u32 };
        let kind = if u.ratio(1, 16)? { u.arbitrary()? } else { CONTENT };
        part(&mut file, number, plain, kind, form, body);
        hashed.extend(body);
        number += 1;
    }

    let mut end = BytesMut::new();
    ((hashed.len() - head) as u64, number).encode(&mut end);
    Bytes::copy_from_slice(digest(&SHA256, &hashed).as_ref()).encode(&mut end);
    part(&mut file, number, end.len() as u32, END, 0, &end);

    let Ok(content) = read(&file) else { return Ok(false) };
    assert_eq!(content.len() as u64, bytes, "a complete file has the size that its header says");
    Ok(true)
}

/// The fuzz target.
pub fn backup_file(bytes: &[u8]) {
    let Some((choice, rest)) = bytes.split_first() else { return };
    let u = &mut Unstructured::new(rest);
    let _ = match choice % 3 {
        0 => check_damaged(u),
        1 => forged(u).map(drop),
        _ => {
            let _ = read(rest);
            Ok(())
        }
    };
}

/// A valid file, and random choices.
///
/// # Panics
/// If the forged files are not in the current format, because the reader would then reject all of
/// them at the header.
pub fn seeds() -> Vec<Vec<u8>> {
    assert_eq!(
        forged(&mut Unstructured::new(&[])),
        Ok(true),
        "a forged file without parts is valid"
    );

    let file = [vec![2], write(b"content")].concat();
    [noise(6, 120), vec![file]].concat()
}
