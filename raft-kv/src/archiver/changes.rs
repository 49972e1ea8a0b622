//! Collects the contents of an incremental backup, in the order in which the changes happened.
//! Changes to keys come from a watch. Changes to *records* (leases, nodes, users and settings) come
//! from a member's journal.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_kv_formats::messages::{ArchivedRecords, BackupInfo, KeyedContent, call};
use raft_kv_pki::BackupKey;
use raft_kv_store::archive::{PageReader, Position, RecordChanges, needs_data_keys};
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::time::from_millis;
use raft_kv_types::{ClusterId, Header, Index, Revision, RootDigest, SealingKeys};
use tokio::time::Instant;

use crate::backup::clocks::agreed_time;
use crate::backup::incremental::StoredChange;
use crate::client::{Client, Reply};
use crate::error::BackupError;
use crate::member::clock::now_millis;

/// How many times all records are read again if they change faster than a member's journal can
/// track.
const MAX_ATTEMPTS: u32 = 3;

/// A state of the cluster, together with the record changes that lead to it. A backup has reached
/// this state once it also contains all events up to the state's revision.
pub(super) struct Target {
    header: Header,
    pub(super) position: Position,
    /// When this was the current state, in milliseconds since the Unix epoch.
    pub(super) time: i64,
    /// The state includes all changes that were acknowledged before this time.
    pub(super) requested: Instant,
    records: VecDeque<RecordChanges>,
    /// The index of the last log entry whose changes have been taken.
    pub(super) taken: Index,
    /// Whether the member could send only the current records, and not the times at which they
    /// changed.
    is_approximate: bool,
    keys: Option<SealingKeys>,
    pub(super) needs_key: KeyedContent,
    /// The root that is active in this state, or that was active until shortly before it.
    pub(super) root: RootDigest,
}

impl Client {
    /// Returns the current state of `cluster`, for a backup that continues after `since`. If a
    /// `key` is given, the result includes the data keys whenever they may have changed.
    pub(super) async fn target(
        &self,
        cluster: ClusterId,
        since: Position,
        key: Option<&BackupKey>,
    ) -> Result<Target, BackupError> {
        let mut target = self.read_target(since.index, None).await?;
        // Ask for the keys only if necessary, because each such request is written to the audit
        // log.
        if key.is_some() && target.records.iter().any(needs_data_keys) {
            target = self.read_target(since.index, key).await?;
        }

        if target.header.cluster != cluster || target.position.revision < since.revision {
            let why = "it belongs to another cluster; after a restore, start with a full backup or \
                       a new archive";
            return Err(Rejection::invalid("earlier backup", why).into());
        }
        Ok(target)
    }

    /// Returns the time on which this machine and a member agree, in milliseconds since the Unix
    /// epoch.
    pub(super) async fn agreed_time(&self) -> Result<i64, BackupError> {
        let before = now_millis();
        let member_time = self.archive_status().await?.time;
        Ok(agreed_time(before..=now_millis(), member_time)?)
    }

    async fn read_target(
        &self,
        since: Index,
        key: Option<&BackupKey>,
    ) -> Result<Target, BackupError> {
        let mut reader = PageReader::new(since);
        let requested = Instant::now();

        while reader.attempts <= MAX_ATTEMPTS {
            let is_first_page = reader.request.from.is_none();
            let key_created = if is_first_page { key.map(BackupKey::created) } else { None };
            let before = now_millis();
            let Reply { header, body: ArchivedRecords { page, keys, time, needs_key, root } } =
                self.send(call::ArchivedRecords { page: reader.request.clone(), key_created })
                    .await?;

            let position = page.position;
            if let Some(changes) = reader.add(page) {
                let is_approximate = changes.iter().any(|changes| changes.is_complete);
                let time = agreed_time(before..=now_millis(), time)?;
                let records = changes.into();
                return Ok(Target {
                    header,
                    position,
                    time,
                    requested,
                    records,
                    taken: since,
                    is_approximate,
                    keys,
                    needs_key,
                    root,
                });
            }
        }

        Err(BackupError::Cluster(Error::NotDone(NotDone::Busy)))
    }
}

impl Target {
    /// Whether there are record changes that have not been taken yet.
    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// Describes a file that contains the changes from `since` to `to`. The state `to` was current
    /// at `time`.
    pub(super) fn info(&self, since: Position, to: Position, time: i64) -> BackupInfo {
        BackupInfo {
            cluster: self.header.cluster,
            member: self.header.member,
            term: self.header.term,
            revision: to.revision,
            index: to.index,
            since: since.revision,
            since_index: since.index,
            made: from_millis(time),
            version: env!("CARGO_PKG_VERSION").into(),
            keys: self.keys.is_some(),
            needs_key: self.needs_key,
            is_approximate: self.is_approximate,
            bytes: 0,
            files: 0,
            follows: Bytes::new(),
        }
    }

    /// The block with which each file begins.
    pub(super) fn keys(&self) -> Option<Bytes> {
        self.keys.clone().map(|keys| StoredChange::Keys(keys).block())
    }

    /// Takes the record changes that precede `revision`, which existed at the time `at`.
    pub(super) fn records_before(&mut self, revision: Revision, at: i64) -> Vec<Bytes> {
        let count = self.records.partition_point(|changes| changes.position.revision < revision);
        let encode = |changes: RecordChanges| {
            self.taken = changes.position.index;
            let time = if changes.is_complete { at } else { changes.time.min(at) };
            StoredChange::Records(RecordChanges { time, ..changes }).block()
        };
        self.records.drain(..count).map(encode).collect()
    }

    /// Takes the record changes that follow the last revision.
    pub(super) fn last_records(&mut self) -> Vec<Bytes> {
        self.records_before(Revision::MAX, self.time)
    }
}
