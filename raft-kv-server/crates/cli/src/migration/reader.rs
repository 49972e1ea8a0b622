//! Reads all keys of the source or the target at one revision, in order and page by page. Memory is
//! limited to one page, whose number of keys depends on the size of the values.

use std::collections::VecDeque;

use bytes::Bytes;
use raft_kv::history::is_imported;
use raft_kv::{Client, Error, KeyRange, RangeRequest, Rejection, Revision};
use raft_kv_grpc::etcd_client::EtcdClient;
use raft_kv_grpc::{etcdserverpb, mvccpb};
use tonic::{Code, Status};

use super::retry::retry;
use crate::failure::{Failure, Kind};

/// The key of the record of a migration. It sorts before all ordinary keys.
pub const MARKER: &[u8] = b"\0raft-kv/moving";
/// Intended size of a page in bytes.
const PAGE_BYTES: usize = 2 * 1024 * 1024;
/// Number of keys in the first page. Even with the largest values, such a page is small enough.
const FIRST_LIMIT: i64 = 16;
/// Maximum number of keys in a page.
const MAX_LIMIT: i64 = 4096;

/// The part of a key-value pair that is copied. Revisions and versions differ between the clusters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyRecord {
    pub key: Bytes,
    pub value: Bytes,
    /// The ID of the lease, or 0.
    pub lease: i64,
}

/// The cluster to read from.
#[derive(Clone)]
pub enum Store {
    /// The etcd cluster.
    Source(EtcdClient),
    /// The raft-kv cluster.
    Target(Client),
}

/// Why a page could not be read.
#[derive(Debug)]
pub enum ReadError {
    /// The revision has been compacted: start again with a newer one.
    Compacted,
    /// An error that a newer revision does not solve.
    Failed(Failure),
}

impl From<Status> for ReadError {
    fn from(status: Status) -> Self {
        if status.code() == Code::OutOfRange && status.message().contains("has been compacted") {
            return Self::Compacted;
        }
        Self::Failed(source_failure(&status))
    }
}

impl From<Error> for ReadError {
    fn from(error: Error) -> Self {
        match error {
            Error::Rejected(Rejection::Compacted { .. }) => Self::Compacted,
            error => Self::Failed(error.into()),
        }
    }
}

/// Converts an error of the source to a failure of the command.
pub fn source_failure(status: &Status) -> Failure {
    let kind = if raft_kv_grpc::etcd_client::is_temporary(status) { Kind::NotDone } else { Kind::Rejected };
    let code = format!("{:?}", status.code());
    Failure::new(kind, format!("error from the source: {} ({code})", status.message()))
}

/// Reads keys in order, without the record of the migration, and without the target's tasks and state.
pub struct Reader {
    store: Store,
    revision: Revision,
    /// The first key of the next page; `None` after the last page.
    next: Option<Bytes>,
    limit: i64,
    read: VecDeque<KeyRecord>,
}

impl Reader {
    /// Reads all keys of `store` at `revision`.
    pub fn new(store: Store, revision: Revision) -> Self {
        let next = Some(Bytes::from_static(b"\0"));
        Self { store, revision, next, limit: FIRST_LIMIT, read: VecDeque::new() }
    }

    /// The next key, without consuming it.
    pub async fn peek(&mut self) -> Result<Option<&KeyRecord>, ReadError> {
        while self.read.is_empty() {
            let Some(from) = self.next.take() else { return Ok(None) };
            // Keep the start of the page, so that a failed read can be repeated.
            self.next = Some(from.clone());
            let (items, more) = loop {
                match page(&self.store, self.revision, from.clone(), self.limit).await? {
                    Some(found) => break found,
                    // These values are much larger than those of the previous page.
                    None => self.limit = (self.limit / 8).max(1),
                }
            };
            self.next = items.last().filter(|_| more).map(|last| [&last.key[..], b"\0"].concat().into());
            let bytes: usize = items.iter().map(|item| item.key.len() + item.value.len() + 32).sum();
            let fitting = (PAGE_BYTES * items.len()).checked_div(bytes).unwrap_or(0);
            self.limit =
                i64::try_from(fitting).unwrap_or(MAX_LIMIT).clamp(1, (self.limit * 4).min(MAX_LIMIT));
            let is_target = matches!(self.store, Store::Target(_));
            let is_kept = |key: &[u8]| is_target && !is_imported(key);
            self.read.extend(items.into_iter().filter(|item| item.key != MARKER && !is_kept(&item.key)));
        }
        Ok(self.read.front())
    }

    /// Consumes the next key.
    pub fn take(&mut self) -> Option<KeyRecord> {
        self.read.pop_front()
    }
}

/// Whether the error means that the response exceeds the client's size limit. The text is tonic's.
fn is_too_large(status: &Status) -> bool {
    status.code() == Code::OutOfRange && status.message().contains("message length too large")
}

/// Reads at most `limit` keys, beginning with `from`. Returns `None` if the response is too large
/// and fewer keys have to be requested.
async fn page(
    store: &Store,
    revision: Revision,
    from: Bytes,
    limit: i64,
) -> Result<Option<(Vec<KeyRecord>, bool)>, ReadError> {
    let range = KeyRange::span(from, &b"\0"[..]);
    match store {
        Store::Source(source) => {
            let KeyRange { key, end: range_end } = range;
            let request =
                etcdserverpb::RangeRequest { key, range_end, limit, revision, ..Default::default() };
            let response = match source.range(request).await {
                Err(status) if limit > 1 && is_too_large(&status) => return Ok(None),
                response => response?,
            };
            let item = |kv: mvccpb::KeyValue| KeyRecord { key: kv.key, value: kv.value, lease: kv.lease };
            Ok(Some((response.kvs.into_iter().map(item).collect(), response.more)))
        }
        Store::Target(client) => {
            let request = RangeRequest { range, limit, revision, ..RangeRequest::default() };
            let response = match retry(|| client.range(request.clone())).await {
                Err(Error::Rejected(Rejection::ResponseTooLarge { .. })) if limit > 1 => return Ok(None),
                response => response?.1,
            };
            let item = |kv: raft_kv::KeyValue| KeyRecord { key: kv.key, value: kv.value, lease: kv.lease };
            Ok(Some((response.kvs.into_iter().map(item).collect(), response.more)))
        }
    }
}
