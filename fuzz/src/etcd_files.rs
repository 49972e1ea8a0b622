//! The files of etcd: a snapshot or a database, and the write-ahead log.

use std::convert::Infallible;
use std::io::Cursor;
use std::sync::LazyLock;

use raft_kv_etcd_format::{EtcdReader, EtcdWriter, has_v2_keys, read_wal};
use raft_kv_formats::state_record::StateRecord;
use raft_kv_store::{Import, ImportOptions, StateStore, read};
use raft_kv_types::{KeyRange, KeyValue, Permission, PermissionKind, Revision};

use crate::choices::noise;
use crate::test_state_machine::new_machine;

const PAGE_BYTES: usize = 4096;
const CHECKSUM_BYTES: usize = 32;

#[derive(PartialEq, Debug)]
struct Content {
    records: Vec<StateRecord>,
    revision: Revision,
}

/// A valid database with all kinds of records and pages, without a checksum.
static DATABASE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let permission = Permission { kind: PermissionKind::Write, range: KeyRange::span("a", "b") };
    let mut records = vec![
        StateRecord::Lease { id: 5, ttl: 60 },
        StateRecord::Role { name: "r".into(), permissions: vec![permission] },
        StateRecord::User {
            name: "u".into(),
            password_hash: Some(b"hash".into()),
            roles: vec!["r".into()],
        },
    ];

    for (mod_revision, len) in (2..).zip([0, 10, 3000, 2000, 5000, 1]) {
        let key = format!("k{}", mod_revision % 4).into();
        let value = vec![7; len].into();
        records.push(StateRecord::Put(KeyValue {
            key,
            create_revision: 2,
            mod_revision,
            version: 1,
            value,
            lease: 5,
        }));
    }
    records.push(StateRecord::Delete { key: "k0".into(), revision: 7 });

    let mut file = write(&Content { records, revision: 7 });
    file.truncate(file.len() - CHECKSUM_BYTES);
    file
});

/// The fuzz target. A database is longer than most inputs, so the input is also interpreted as a
/// list of changes to a valid database.
pub fn etcd_files(bytes: &[u8]) {
    let _ = read_wal(bytes, &mut Default::default());
    let _ = has_v2_keys(bytes.to_vec().into());
    check(bytes);

    let mut file = DATABASE.clone();
    let (changes, _) = bytes.as_chunks();
    for &[page, offset, more_offset, value] in changes {
        let page_start = usize::from(page) * PAGE_BYTES % file.len();
        file[page_start + usize::from(offset) + usize::from(more_offset)] = value;
    }
    check(&file);
}

/// Checks that whatever the reader accepts can be written again, and imports as a consistent state.
fn check(file: &[u8]) {
    let Some(content) = read_all(file) else { return };
    assert_eq!(read_all(&write(&content)).as_ref(), Some(&content));
    let Content { records, revision } = content;

    let store = new_machine().store().clone();
    let options =
        ImportOptions { revision, term: 1, is_restore: false, has_reserved_keys: false, now: 0 };
    let mut import = Import::open(store.clone(), options).unwrap();

    for record in records {
        match record {
            StateRecord::Lease { id, ttl } => import.lease(id, ttl).unwrap(),
            StateRecord::Put(kv) => import.put(kv).unwrap(),
            StateRecord::Delete { key, revision } => import.delete(key, revision).unwrap(),
            StateRecord::Role { .. } | StateRecord::User { .. } => {}
        }
    }

    if import.finish().unwrap().is_ok() {
        assert_eq!(store.view(read::usage), store.view(read::recount));
        store
            .view(|view| {
                read::history(view, read::HistoryPosition::start_of(revision), revision, usize::MAX)
            })
            .unwrap()
            .unwrap();
    }
}

fn read_all(file: &[u8]) -> Option<Content> {
    let mut reader = EtcdReader::open(Cursor::new(file)).ok()?;
    let _ = reader.members();
    let _ = reader.digest(false);
    let _ = reader.applied_index();
    let _ = reader.is_auth_enabled();

    let mut records = Vec::new();
    let take = |record| {
        records.push(record);
        Ok::<_, Infallible>(())
    };
    let Ok(revision) = reader.read_all(take).ok()?;
    Some(Content { records, revision })
}

fn write(content: &Content) -> Vec<u8> {
    let pass = |mut writer: EtcdWriter| {
        for record in &content.records {
            writer.add(record.clone()).unwrap();
        }
        writer.finish(content.revision, true).unwrap()
    };

    let layout = pass(EtcdWriter::new(None).unwrap());
    let mut file = Vec::new();
    pass(EtcdWriter::new(Some((&mut file, layout))).unwrap());
    file
}

/// Some changes of the database, and a log with one entry.
pub fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = noise(4, 12);
    seeds.push([2u64.to_le_bytes(), [8, 2, 0, 0, 0, 0, 0, 0]].concat());
    seeds
}
