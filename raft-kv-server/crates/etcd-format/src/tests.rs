//! Snapshots that are read back, whole and damaged. The tests of the program exchange files with a
//! real etcd.

use std::convert::Infallible;
use std::io::Cursor;

use raft_kv_formats::state_record::StateRecord;
use raft_kv_types::PermissionKind::{Read, ReadWrite, Write};
use raft_kv_types::{KeyRange, KeyValue, Permission, PermissionKind, Revision};

use super::*;
use raft_kv_formats::backup::FormatError;

const REVISION: Revision = 1_000_000;
const PAGE_BYTES: usize = 4096;

fn put(revision: Revision, value_bytes: usize) -> StateRecord {
    StateRecord::Put(KeyValue {
        key: format!("key-{revision}").into(),
        create_revision: 1,
        mod_revision: revision,
        version: 3,
        value: vec![7; value_bytes].into(),
        lease: 5,
    })
}

fn role(permissions: &[(PermissionKind, &'static str, &'static str)]) -> StateRecord {
    let permissions = permissions
        .iter()
        .map(|&(kind, key, end)| Permission { kind, range: KeyRange::span(key, end) });
    StateRecord::Role { name: "role".into(), permissions: permissions.collect() }
}

fn sample() -> Vec<StateRecord> {
    vec![
        StateRecord::Lease { id: 5, ttl: 60 },
        StateRecord::Lease { id: -5, ttl: 70 },
        role(&[(Write, "a", "b")]),
        StateRecord::User { name: "a".into(), password_hash: None, roles: vec!["role".into()] },
        StateRecord::User {
            name: "b".into(),
            password_hash: Some(b"hash".into()),
            roles: Vec::new(),
        },
        put(2, 0),
        put(3, 5000),
        StateRecord::Delete { key: "key-2".into(), revision: 3 },
    ]
}

fn write(records: &[StateRecord]) -> Vec<u8> {
    let pass = |mut writer: EtcdWriter| {
        for record in records.iter() {
            writer.add(record.clone()).unwrap();
        }
        writer.finish(REVISION, true).unwrap()
    };
    let layout = pass(EtcdWriter::new(None).unwrap());
    let mut file = Vec::new();
    pass(EtcdWriter::new(Some((&mut file, layout))).unwrap());
    file
}

fn without_checksum(mut file: Vec<u8>) -> Vec<u8> {
    file.truncate(file.len() - 32);
    file
}

fn read(file: &[u8]) -> Result<Vec<StateRecord>, FormatError> {
    let mut records = Vec::new();
    let Ok(_) = EtcdReader::open(Cursor::new(file))?.read_all(|record| {
        records.push(record);
        Ok::<_, Infallible>(())
    })?;
    Ok(records)
}

#[test]
fn records_and_settings_are_read_back() {
    let file = write(&sample());
    assert!(is_database(&*file));
    assert_eq!(read(&file).unwrap(), sample());
    let mut reader = EtcdReader::open(Cursor::new(without_checksum(file))).unwrap();
    assert!(!reader.has_checksum());
    assert!(reader.is_auth_enabled().unwrap());
    assert_eq!(reader.read_all(|_| Ok::<_, Infallible>(())).unwrap(), Ok(REVISION));
}

#[test]
fn trees_of_several_levels_are_read_back() {
    for count in (0..5).chain(236..244).chain([1000]) {
        let records: Vec<_> = (1..=count).map(|revision| put(revision, 1500)).collect();
        assert!(read(&write(&records)).unwrap() == records, "{count} keys");
    }
}

#[test]
fn permissions_of_older_releases_allow_the_same() {
    let stored = role(&[
        (Read, "", ""),
        (Read, "", "\0"),
        (Read, "a", ""),
        (Write, "a", ""),
        (Write, "z", "b"),
    ]);
    assert_eq!(
        read(&write(&[stored])).unwrap(),
        [role(&[(Read, "\0", "\0"), (ReadWrite, "a", "")])]
    );
}

#[test]
fn changed_and_truncated_snapshots_are_rejected() {
    let file = write(&sample());
    for at in (0..file.len() - 32).step_by(128) {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(matches!(read(&changed), Err(FormatError::Damaged { .. })), "changed at {at}");
        assert!(matches!(read(&file[..at]), Err(FormatError::Damaged { .. })), "truncated at {at}");
    }
}

#[test]
fn damaged_pages_cause_no_panic() {
    let mut file = without_checksum(write(&sample()));
    for at in (0..file.len()).filter(|at| at % PAGE_BYTES < 400) {
        for bits in [1, 0x80, 0xff] {
            file[at] ^= bits;
            let _ = read(&file);
            file[at] ^= bits;
        }
    }
}

#[test]
fn branch_that_contains_itself_is_rejected() {
    let mut file = without_checksum(write(&sample()));
    let branch = file.chunks_mut(PAGE_BYTES).find(|page| page[8..10] == [1, 0]).unwrap();
    branch.copy_within(..8, 24);
    assert!(
        matches!(read(&file), Err(FormatError::Damaged { why, .. }) if why.contains("more than once"))
    );
}
