//! Collects what goes into an incremental backup: the events of keys from a watch, and the changes of
//! leases, nodes, users and settings from a member's journal, in the order in which they happened.

use std::collections::VecDeque;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_formats::messages::{ArchivedRecords, BackupInfo, call};
use raft_kv_store::archive::{Position, RecordChanges, needs_data_keys};
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::{from_millis, to_millis};
use raft_kv_types::{ClusterId, Header, Index, Revision, SealingKeys};

use super::client::Client;
use crate::backup::incremental::StoredChange;
use crate::member::clock::now_millis;
use crate::member::start_error::StartError;

/// A state of the cluster, with the changes of records that lead to it. A backup has reached it when it
/// also has the events up to its revision.
pub(super) struct Target {
    header: Header,
    pub(super) position: Position,
    /// When it was the current state, in milliseconds since 1970.
    pub(super) time: i64,
    records: VecDeque<RecordChanges>,
    /// The last entry whose changes were taken.
    pub(super) taken: Index,
    /// Whether the member knew only all records, and not when they changed.
    is_approximate: bool,
    keys: Option<SealingKeys>,
}

impl Client {
    /// The current state of `cluster`, for a backup that continues after `since`. With `encrypted`, it has
    /// the data keys if they may have changed.
    pub(super) async fn target(
        &self,
        cluster: ClusterId,
        since: Position,
        encrypted: bool,
    ) -> Result<Target, StartError> {
        let ask = |keys| self.send(call::ArchivedRecords { since: since.index, keys });
        let mut answer = ask(false).await?;
        // Each request for the keys has a line in the audit log.
        if encrypted && answer.1.changes.iter().any(needs_data_keys) {
            answer = ask(true).await?;
        }
        let (header, ArchivedRecords { position, changes, keys }) = answer;
        if header.cluster != cluster || position.revision < since.revision {
            let why =
                "it belongs to another cluster; after a restore, start with a full backup or a new archive";
            return Err(Rejection::invalid("earlier backup", why).into());
        }
        let is_approximate = changes.iter().any(|changes| changes.is_complete);
        let (time, records) = (now_millis(), changes.into());
        Ok(Target { header, position, time, records, taken: since.index, is_approximate, keys })
    }
}

impl Target {
    /// Whether changes of records have not been taken yet.
    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    /// The description of a file with the changes from `since` to `to`, which was current at `time`.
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
            is_approximate: self.is_approximate,
            ..BackupInfo::default()
        }
    }

    /// The block with which each file begins.
    pub(super) fn keys(&self) -> Option<Bytes> {
        self.keys.clone().map(|keys| StoredChange::Keys(keys).block())
    }

    /// Takes the changes of records that came before `revision`, which existed at the time `at`.
    pub(super) fn records_before(&mut self, revision: Revision, at: i64) -> Vec<Bytes> {
        let count = self.records.partition_point(|changes| changes.position.revision < revision);
        let encode = |changes: RecordChanges| {
            self.taken = changes.position.index;
            let time = if changes.is_complete { at } else { changes.time.min(at) };
            StoredChange::Records(RecordChanges { time, ..changes }).block()
        };
        self.records.drain(..count).map(encode).collect()
    }

    /// Takes the changes of records that came after the last revision.
    pub(super) fn last_records(&mut self) -> Vec<Bytes> {
        self.records_before(Revision::MAX, self.time)
    }
}

/// The times of revisions. They can reach a backup late, for example from a member that was cut off.
pub(super) struct KnownTimes<'a> {
    client: &'a Client,
    page: VecDeque<(Revision, SystemTime)>,
}

impl<'a> KnownTimes<'a> {
    pub(super) fn new(client: &'a Client) -> Self {
        Self { client, page: VecDeque::new() }
    }

    /// The time of a revision: as the history shows it, or else the current time.
    pub(super) async fn at(&mut self, revision: Revision) -> Result<i64, Error> {
        while self.page.front().is_some_and(|(known, _)| *known < revision) {
            self.page.pop_front();
        }
        if self.page.is_empty() {
            self.page = self.client.revision_times(revision - 1).await?.into();
        }
        let now = now_millis();
        Ok(self.page.front().map_or(now, |(_, at)| now.min(to_millis(*at))))
    }
}
