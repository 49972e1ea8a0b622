//! Every file survives a round trip, and changed, truncated or rearranged files are rejected.

use std::io::{Read, Write};

use proptest::prelude::*;
use raft_kv_pki::BackupKey;
use raft_kv_types::{ClusterId, NodeId};

use super::*;

fn info(bytes: usize) -> BackupInfo {
    let (cluster, member, version) = (ClusterId(1), NodeId(2), "0".to_owned());
    BackupInfo {
        cluster,
        member,
        revision: 3,
        version,
        bytes: bytes as u64,
        ..BackupInfo::default()
    }
}

fn written(content: &[u8], key: Option<&BackupKey>) -> Vec<u8> {
    let mut sealer = BackupWriter::new(Vec::new(), &info(content.len()), key).unwrap();
    sealer.write_all(content).unwrap();
    let (file, len) = sealer.finish().unwrap();
    assert_eq!(file.len() as u64, len);
    file
}

fn read(file: &[u8], key: Option<&BackupKey>) -> Result<Vec<u8>, FormatError> {
    let mut opener = BackupReader::new(file, key)?;
    assert_eq!(opener.info().cluster, ClusterId(1));
    let mut content = Vec::new();
    let _ = opener.read_to_end(&mut content);
    let totals = opener.finish()?;
    assert_eq!(totals.file, file.len() as u64);
    assert_eq!(totals.content, content.len() as u64);
    assert_eq!(totals.digest, digest_of(file));
    Ok(content)
}

/// Content of which half is compressible.
fn content(len: usize) -> Vec<u8> {
    let noise = |at: usize| ((at as u32).wrapping_mul(2_654_435_761) >> 13) as u8;
    (0..len).map(|at| if at / 4096 % 2 == 0 { 7 } else { noise(at) }).collect()
}

#[test]
fn files_round_trip() {
    let key = BackupKey::generate();
    for len in
        [0, 1, 511, MAX_PART_BYTES - 1, MAX_PART_BYTES, MAX_PART_BYTES + 1, 3 * MAX_PART_BYTES + 17]
    {
        let content = content(len);
        for key in [None, Some(&key)] {
            let mut file = written(&content, key);
            assert_eq!(read(&file, key).unwrap(), content, "{len} bytes");
            file.push(0);
            assert!(matches!(read(&file, key), Err(FormatError::Damaged { .. })));
        }
    }
    let small = written(&vec![7; 2 * MAX_PART_BYTES], None);
    assert!(small.len() < MAX_PART_BYTES / 10, "{}", small.len());
}

#[test]
fn encrypted_files_need_their_key() {
    let (key, other) = (BackupKey::generate(), BackupKey::generate());
    let content = b"a secret that is told from noise".repeat(20);
    let file = written(&content, Some(&key));
    assert!(!file.windows(8).any(|part| part == b"a secret"));
    for wrong in [None, Some(&other)] {
        let Err(FormatError::Rejected(rejection)) = read(&file, wrong) else { panic!("it opened") };
        assert!(rejection.to_string().contains("key"), "{rejection}");
    }
    let forged = read(&written(&content, None), Some(&key));
    assert!(
        matches!(forged, Err(FormatError::Rejected(_))),
        "with a key, every file must be encrypted"
    );
}

/// The checksums are recomputed, as an attacker without the key could do.
#[test]
fn parts_of_encrypted_files_cannot_be_rearranged() {
    let key = BackupKey::generate();
    let file = written(&content(3 * MAX_PART_BYTES), Some(&key));

    let head = 16 + u32::from_le_bytes(file[12..16].try_into().unwrap()) as usize + 4;
    let mut parts = Vec::new();
    let mut at = head;
    while parts.len() < 4 {
        let len =
            PART_HEADER_BYTES + u32::from_le_bytes(file[at..at + 4].try_into().unwrap()) as usize;
        parts.push(file[at..at + len].to_vec());
        at += len;
    }

    let put_together = |order: &[usize]| {
        let mut forged = file[..head].to_vec();
        for (number, part) in (0u64..).zip(order) {
            let mut part = parts[*part].clone();
            let sum = checksum(number, &part[..PART_HEADER_BYTES - 4], &part[PART_HEADER_BYTES..]);
            part[PART_HEADER_BYTES - 4..PART_HEADER_BYTES].copy_from_slice(&sum.to_le_bytes());
            forged.extend(part);
        }
        forged
    };

    assert!(read(&put_together(&[0, 1, 2, 3]), Some(&key)).is_ok());
    for order in [&[1, 0, 2, 3][..], &[0, 1, 3], &[0, 1, 2, 2, 3], &[3], &[0, 1, 2]] {
        let result = read(&put_together(order), Some(&key));
        assert!(matches!(result, Err(FormatError::Damaged { .. })), "{order:?}: {result:?}");
    }
}

#[test]
fn other_files_are_rejected() {
    for foreign in [&b""[..], b"short", &[1; 600], b"raft-kv copy 1 and some more"] {
        assert!(matches!(read(foreign, None), Err(FormatError::NotABackup(_))), "{foreign:?}");
    }
    let mut newer = written(b"x", None);
    newer[8] = 2;
    let len = 16 + u32::from_le_bytes(newer[12..16].try_into().unwrap()) as usize;
    let sum = crc32c::crc32c(&newer[..len]).to_le_bytes();
    newer[len..len + 4].copy_from_slice(&sum);
    let Err(FormatError::Rejected(rejection)) = read(&newer, None) else {
        panic!("it was accepted")
    };
    assert!(rejection.to_string().contains("version 2"), "{rejection}");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn foreign_bytes_never_panic(
        head in prop::collection::vec(any::<u8>(), 0..200),
        parts in prop::collection::vec(any::<u8>(), 0..600),
        len in prop_oneof![0..64u32, any::<u32>()],
    ) {
        let _ = read(&[MAGIC, &head[..]].concat(), None);
        // Random parts after an intact header.
        let mut file = written(b"", None);
        file.truncate(20 + u32::from_le_bytes(file[12..16].try_into().unwrap()) as usize);
        file.extend(encode_part_header(len as usize, len as usize, CONTENT, LZ4));
        file.extend(&parts);
        prop_assert!(read(&file, None).is_err());
    }

    #[test]
    fn changed_and_truncated_files_are_rejected(at: prop::sample::Index, bit in 0..8u8, len in 0..2 * MAX_PART_BYTES, has_key: bool) {
        let key = BackupKey::generate();
        let key = has_key.then_some(&key);
        let content = content(len);
        let file = written(&content, key);
        let at = at.index(file.len());
        let mut bent = file.clone();
        bent[at] ^= 1 << bit;
        prop_assert!(read(&bent, key).is_err(), "bit {bit} of byte {at}");
        prop_assert!(read(&file[..at], key).is_err(), "cut at {at}");
        if let Err(FormatError::Damaged { offset, .. }) = read(&bent, key) {
            // The reported offset is in the damaged part.
            prop_assert!(offset <= at as u64 && at as u64 - offset <= (MAX_PART_BYTES + TAG_BYTES + PART_HEADER_BYTES) as u64, "{offset} for {at}");
        }
    }
}
