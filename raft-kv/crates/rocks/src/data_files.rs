//! Lists the SST files and the blob files that a database needs.

use std::collections::BTreeMap;
use std::path::Path;

use raft_kv_store::tables::Table;
use raft_kv_types::error::StorageFailure;
use rocksdb::{DB, properties};

use crate::check::BLOB_FRAME_BYTES;
use crate::database::{DatabaseSetup, StateOptions, failed, family};

/// The SST files and blob files of the database in `dir`, and their lengths. Opens it read-only.
pub(crate) fn live_data_files(dir: &Path) -> Result<BTreeMap<String, u64>, StorageFailure> {
    let options = StateOptions { block_cache_bytes: 1 << 20, ..StateOptions::default() };
    let db = DatabaseSetup::new(options).open_to_read(dir)?;
    data_files_of(&db, dir)
}

/// Like [`live_data_files`], for a database that is already open.
pub(crate) fn data_files_of(db: &DB, dir: &Path) -> Result<BTreeMap<String, u64>, StorageFailure> {
    let files = db.live_files().map_err(|error| failed(dir, "listing its files", &error))?;
    let name = |name: &str| name.trim_start_matches('/').to_owned();
    let tables = files.iter().map(|file| (name(&file.name), file.size as u64));
    let values = value_files(db, dir)?.into_iter().map(|file| (file.name, file.bytes));
    Ok(tables.chain(values).collect())
}

/// A blob file that the database needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ValueFile {
    pub(crate) name: String,
    /// The length of the file, in bytes.
    pub(crate) bytes: u64,
    /// The bytes in the file that compactions have identified as garbage.
    pub(crate) garbage: u64,
}

/// Returns the blob files of a database, oldest first. The `rocksdb` crate has no function for
/// this, so they are parsed from the property `rocksdb.sstables`.
pub(crate) fn value_files(db: &DB, dir: &Path) -> Result<Vec<ValueFile>, StorageFailure> {
    let description = db.property_value_cf(family(db, Table::Values), properties::SSTABLES);
    let description = description.map_err(|error| failed(dir, "listing its files", &error))?;

    let parse = |line: &str| {
        let field = |name| -> u64 {
            let value = line.split(' ').skip_while(|word| *word != name).nth(1);
            value.and_then(|value| value.parse().ok()).expect("the tests pin RocksDB's format")
        };
        ValueFile {
            name: format!("{:06}.blob", field("blob_file_number:")),
            bytes: field("total_blob_bytes:") + BLOB_FRAME_BYTES,
            garbage: field("garbage_blob_bytes:"),
        }
    };
    let lines = description.iter().flat_map(|text| text.lines());
    Ok(lines.filter(|line| line.starts_with("blob_file_number:")).map(parse).collect())
}
