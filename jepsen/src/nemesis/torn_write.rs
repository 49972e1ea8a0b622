//! Simulates a power failure during a write at the end of the log: some of the following sectors
//! were written and some were not (see docs/src/internals/disk-format.md). This is not damage. The
//! member must keep its ID, and no acknowledged write may be lost.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::Path;

use raft_kv_consensus::files::DirFiles;
use raft_kv_consensus::log::RaftLog;
use rand::{Rng, RngExt};
use rand_chacha::ChaCha8Rng;

use super::Action::Each;
use super::{Fault, FaultContext, Impact, Targets};
use crate::cluster::DedicatedResources;

const SECTOR: usize = 512;
/// Offset of a sector's seal, which identifies its writer and has a checksum of the sector's number
/// and content.
const SEAL_AT: usize = 504;
/// Sectors after the end of the log that the interrupted write would have filled.
const TORN_SECTORS: u64 = 64;

pub(super) const FAULTS: &[Fault] = &[Fault {
    name: "torn-write",
    about: "one member is killed, leaving a partial write at the end of its log",
    targets: Targets::Any,
    impact: Impact::Member,
    needs: DedicatedResources::NONE,
    inject: Each(|context, index| {
        context.cluster.kill(index)?;
        write_partially(&context.cluster.members()[index].data_dir.join("log"), context.rng)
    }),
    heal: Each(restart_with_same_id),
}];

fn restart_with_same_id(context: &mut FaultContext, index: usize) -> Result<(), String> {
    let before = context.cluster.members()[index].id.clone();
    context.cluster.restart(&[index])?;
    let now = &context.cluster.members()[index];
    if now.id != before {
        return Err(format!("{} treated a partial write as damage and has a new ID", now.name));
    }
    Ok(())
}

fn write_partially(log: &Path, rng: &mut ChaCha8Rng) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("{}: {error}", log.display());
    let files = DirFiles::open(log).map_err(failed)?;
    let end = RaftLog::end(&files).map_err(|error| error.to_string())?;

    let path = log.join(end.file);
    let file = OpenOptions::new().read(true).write(true).open(&path).map_err(failed)?;
    let len = file.metadata().map_err(failed)?.len();

    let last = (end.offset - 1) / SECTOR as u64;
    let mut bytes = [0; SECTOR];
    file.read_exact_at(&mut bytes, last * SECTOR as u64).map_err(failed)?;

    for number in
        (last + 1..=last + TORN_SECTORS).take_while(|number| (number + 1) * SECTOR as u64 <= len)
    {
        if rng.random() {
            continue;
        }
        // The seal has the same writer ID as the last complete sector.
        rng.fill_bytes(&mut bytes[..SEAL_AT]);
        let sum =
            crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), &bytes[..SEAL_AT + 4]);
        bytes[SEAL_AT + 4..].copy_from_slice(&sum.to_le_bytes());
        file.write_all_at(&bytes, number * SECTOR as u64).map_err(failed)?;
    }
    file.sync_all().map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use bytes::Bytes;
    use raft_kv::{ClusterId, NodeId};
    use raft_kv_consensus::log::{LogIdentity, LogOptions, OpenedLog};
    use raft_kv_consensus::raft::LogView;
    use raft_kv_types::{Entry, EntryKind, HardState, SnapshotMeta};
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn only_sectors_after_the_end_are_changed() {
        let dir = tempfile::tempdir().unwrap();
        let files = || DirFiles::open(dir.path()).unwrap();
        let options = LogOptions { segment_bytes: 100_000, ..LogOptions::default() };
        let identity = LogIdentity { cluster: ClusterId(1), node: NodeId(1) };
        let boundary = SnapshotMeta { index: 1, term: 1, ..SnapshotMeta::default() };
        let hard = HardState { term: 1, commit: 1, ..HardState::default() };
        let (mut log, mut writer) =
            RaftLog::create(files(), options, identity, boundary.clone(), hard).unwrap();
        let data = Bytes::from_static(&[1; 900]);
        let entry =
            Entry { index: 2, term: 1, kind: EntryKind::Normal, data, context: Bytes::new() };
        writer.write(log.stage(1, None, &[entry])).unwrap();
        drop((log, writer));

        let end = RaftLog::end(&files()).unwrap();
        let segment = dir.path().join(end.file);
        let before = fs::read(&segment).unwrap();
        write_partially(dir.path(), &mut ChaCha8Rng::seed_from_u64(1)).unwrap();
        let after = fs::read(&segment).unwrap();
        let end = end.offset as usize;
        assert!(end > 900 && before[..end] == after[..end]);
        assert!(before[end..] != after[end..] && before.len() == after.len());
        let opened = RaftLog::open(files(), options, identity, Some(boundary)).unwrap();
        assert!(matches!(opened, OpenedLog::Ready { log, .. } if log.last_index() == 2));
    }
}
