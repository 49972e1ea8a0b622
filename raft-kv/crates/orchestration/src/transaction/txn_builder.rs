//! A transaction in preparation: the keys read so far, the planned writes, and the conditions under
//! which it may be committed.
//!
//! All reads are of one revision. Every key that a decision is based on must be compared when the
//! transaction is committed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::{
    Compare, CompareOp, CompareTarget, DeleteRequest, KeyFamily, KeyRange, KeyValue, PutRequest,
    RangeRequest, Revision, Txn, TxnOp, TxnOpResponse, is_user_key,
};

use crate::limits::{
    MAX_BATCH_COMPARES, MAX_BATCH_WRITES, MAX_ORCHESTRATION_READ_KEYS, MAX_TXN_OPS,
    ORCHESTRATION_NESTED_OPS,
};
use crate::store::KeyValueStore;

/// How current the result of a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadConsistency {
    /// The read sees every write that completed before it began.
    Linearizable,
    /// The read uses the local member's state, which may be out of date.
    Serializable,
}

/// Collects the reads, writes and conditions of one transaction.
pub struct TxnBuilder<'a, S> {
    store: &'a S,
    consistency: ReadConsistency,
    revision: Revision,
    read: BTreeMap<Bytes, Option<KeyValue>>,
    writes: BTreeMap<Bytes, Option<Bytes>>,
    unchanged_keys: BTreeMap<Bytes, CompareTarget>,
    unchanged_ranges: BTreeMap<Bytes, KeyRange>,
    /// Keys with a generated ID, which nobody else can have written.
    fresh: BTreeSet<Bytes>,
    /// Whether a read has failed because `revision` has been compacted.
    is_compacted: bool,
}

impl<'a, S: KeyValueStore> TxnBuilder<'a, S> {
    pub fn new(store: &'a S) -> Self {
        let read = BTreeMap::new();
        let writes = BTreeMap::new();
        let unchanged_keys = BTreeMap::new();
        let unchanged_ranges = BTreeMap::new();
        let fresh = BTreeSet::new();
        Self {
            store,
            consistency: ReadConsistency::Linearizable,
            revision: 0,
            read,
            writes,
            unchanged_keys,
            unchanged_ranges,
            fresh,
            is_compacted: false,
        }
    }

    pub fn store(&self) -> &'a S {
        self.store
    }

    /// Creates a transaction that reads the state of the local member, without a round trip to the
    /// leader. Such reads may be out of date: compare everything when committing, and never reject
    /// a request because of them.
    pub fn local(store: &'a S) -> Self {
        Self { consistency: ReadConsistency::Serializable, ..Self::new(store) }
    }

    /// The revision of the reads; 0 before the first one.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Whether the transaction must start again, because its revision has been compacted.
    pub fn is_compacted(&self) -> bool {
        self.is_compacted
    }

    fn note_compaction(&mut self, error: &Error) {
        self.is_compacted |= matches!(error, Error::Rejected(Rejection::Compacted { .. }));
    }

    /// Declares that a key has a generated ID. It then needs no read and no condition.
    pub fn mark_fresh(&mut self, key: Bytes) {
        self.read.insert(key.clone(), None);
        self.fresh.insert(key);
    }

    /// Reads keys in advance, with as few requests as possible.
    pub async fn fetch(&mut self, keys: Vec<Bytes>) -> Result<(), Error> {
        let mut keys: Vec<Bytes> =
            keys.into_iter().filter(|key| !self.read.contains_key(key)).collect();
        keys.sort();
        keys.dedup();
        for keys in keys.chunks(MAX_ORCHESTRATION_READ_KEYS) {
            let read = read_keys(self.store, keys, self.revision, self.consistency).await;
            let (revision, found) = read.inspect_err(|error| self.note_compaction(error))?;
            self.revision = revision;
            self.read.extend(keys.iter().cloned().zip(found));
        }
        Ok(())
    }

    /// Returns a key as it is stored, without the planned writes.
    pub async fn stored(&mut self, key: &Bytes) -> Result<Option<KeyValue>, Error> {
        if !self.read.contains_key(key) {
            self.fetch(vec![key.clone()]).await?;
        }
        Ok(self.read[key].clone())
    }

    /// Returns a key with the planned writes applied. A planned write keeps the revisions of the
    /// stored value.
    pub async fn get(&mut self, key: &Bytes) -> Result<Option<KeyValue>, Error> {
        let stored = self.stored(key).await?;
        Ok(match self.writes.get(key) {
            None => stored,
            Some(None) => None,
            Some(Some(value)) => {
                let before = stored.unwrap_or_default();
                Some(KeyValue { key: key.clone(), value: value.clone(), ..before })
            }
        })
    }

    /// Like [`list`](Self::list), but the commit also fails if any key in the range is added or
    /// changed in the meantime.
    pub async fn list_unchanged(
        &mut self,
        range: KeyRange,
        limit: usize,
    ) -> Result<(Vec<Bytes>, bool), Error> {
        self.unchanged_ranges.insert(range.key.clone(), range.clone());
        self.list(range, limit).await
    }

    /// Lists the keys of a range with the planned writes applied, without values. Returns at most
    /// `limit` keys, and whether there are more.
    pub async fn list(
        &mut self,
        range: KeyRange,
        limit: usize,
    ) -> Result<(Vec<Bytes>, bool), Error> {
        // Ask for extra keys, because planned deletes may hide some of the stored keys.
        let planned_writes = self
            .writes
            .range(range.key.clone()..)
            .take_while(|(key, _)| range.contains(key))
            .count();
        let request = RangeRequest {
            range: range.clone(),
            limit: i64::try_from(limit + planned_writes + 1).unwrap_or(i64::MAX),
            revision: self.revision,
            keys_only: true,
            ..Default::default()
        };

        let listed = self.store.range(request).await;
        let (header, found) = listed.inspect_err(|error| self.note_compaction(error))?;
        if self.revision == 0 {
            self.revision = header.revision;
        }

        let mut keys: Vec<Bytes> = found.kvs.into_iter().map(|kv| kv.key).collect();
        keys.retain(|key| !matches!(self.writes.get(key), Some(None)));
        let added =
            self.writes.iter().filter(|(key, value)| value.is_some() && range.contains(key));
        keys.extend(added.map(|(key, _)| key.clone()));
        keys.sort();
        keys.dedup();

        let more = keys.len() > limit;
        keys.truncate(limit);
        Ok((keys, more))
    }

    /// Like [`get`](Self::get), and requires that the key is unchanged when the transaction is
    /// committed.
    pub async fn get_unchanged(&mut self, key: &Bytes) -> Result<Option<KeyValue>, Error> {
        self.require_unchanged(key).await?;
        self.get(key).await
    }

    /// Requires that the key is unchanged when the transaction is committed.
    pub async fn require_unchanged(&mut self, key: &Bytes) -> Result<(), Error> {
        let revision = self.stored(key).await?.map_or(0, |kv| kv.mod_revision);
        self.unchanged_keys.insert(key.clone(), CompareTarget::Mod(revision));
        Ok(())
    }

    /// Requires that the key still exists, or still does not exist. Its value may change.
    pub async fn require_same_existence(&mut self, key: &Bytes) -> Result<(), Error> {
        let revision = self.stored(key).await?.map_or(0, |kv| kv.create_revision);
        self.unchanged_keys.entry(key.clone()).or_insert(CompareTarget::Create(revision));
        Ok(())
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.writes.insert(key, Some(value));
    }

    pub fn remove(&mut self, key: Bytes) {
        self.writes.insert(key, None);
    }

    /// Whether a write of the key is planned.
    pub fn is_written(&self, key: &Bytes) -> bool {
        self.writes.contains_key(key)
    }

    /// Whether there are no planned writes.
    pub fn is_empty(&self) -> bool {
        self.writes.is_empty()
    }

    /// Whether the commit is certain to cause an event below the reserved prefix.
    pub fn changes_reserved_keys(&self) -> bool {
        self.writes.iter().any(|(key, value)| {
            let exists = self.read.get(key).is_some_and(Option::is_some);
            !is_user_key(key) && (value.is_some() || exists)
        })
    }

    /// The keys and values of the object statuses that the transaction writes.
    pub fn object_statuses(&self) -> Vec<(Bytes, Bytes)> {
        let is_status = |key: &[u8]| KeyFamily::of(key) == Some(KeyFamily::ObjectStatus);
        let statuses = self.writes.iter().filter(|(key, _)| is_status(key));
        statuses.filter_map(|(key, value)| Some((key.clone(), value.clone()?))).collect()
    }

    /// Builds the transaction. If a condition fails, nothing is written.
    ///
    /// # Errors
    /// [`Rejection::BatchTooLarge`].
    pub fn request(self, further: Option<Compare>) -> Result<Txn, Error> {
        let next = self.revision + 1;
        let unchanged_keys =
            self.unchanged_keys.into_iter().filter(|(key, _)| !self.fresh.contains(key));
        let unchanged_keys = unchanged_keys.map(|(key, target)| Compare {
            range: KeyRange::key(key),
            op: CompareOp::Equal,
            target,
        });
        let unchanged_ranges = self.unchanged_ranges.into_values().map(|range| Compare {
            range,
            op: CompareOp::Less,
            target: CompareTarget::Mod(next),
        });

        let own = unchanged_keys.chain(unchanged_ranges);
        let compares: Vec<Compare> = own.chain(further).collect();
        bound("conditions", compares.len(), MAX_BATCH_COMPARES)?;
        bound("keys", self.writes.len(), MAX_BATCH_WRITES)?;

        let mut ops: Vec<TxnOp> =
            self.writes.into_iter().map(|(key, value)| op_of(key, value)).collect();

        // A transaction has a limited number of operations, but it can contain nested transactions.
        if ops.len() > MAX_TXN_OPS {
            let mut groups = Vec::new();
            while !ops.is_empty() {
                let rest = ops.split_off(ORCHESTRATION_NESTED_OPS.min(ops.len()));
                groups.push(TxnOp::Txn(Txn { success: ops, ..Default::default() }));
                ops = rest;
            }
            ops = groups;
        }
        Ok(Txn { compares, success: ops, failure: Vec::new() })
    }
}

pub fn bound(what: &str, len: usize, max: usize) -> Result<(), Error> {
    if len <= max {
        return Ok(());
    }
    Err(Rejection::BatchTooLarge { what: what.into(), len: len as u64, max: max as u64 }.into())
}

fn op_of(key: Bytes, value: Option<Bytes>) -> TxnOp {
    match value {
        Some(value) => TxnOp::Put(PutRequest { key, value, ..Default::default() }),
        None => TxnOp::Delete(DeleteRequest { range: KeyRange::key(key), prev_kv: false }),
    }
}

/// Reads keys at a revision (0: the current one) and returns that revision. Limited to
/// [`MAX_ORCHESTRATION_READ_KEYS`] keys.
pub async fn read_keys<S: KeyValueStore>(
    store: &S,
    keys: &[Bytes],
    mut revision: Revision,
    consistency: ReadConsistency,
) -> Result<(Revision, Vec<Option<KeyValue>>), Error> {
    let mut kvs = Vec::with_capacity(keys.len());
    let mut at_once = keys.len();

    loop {
        let rest = &keys[kvs.len()..];
        match read_together(store, &rest[..at_once.min(rest.len())], revision, consistency).await {
            Err(Error::Rejected(Rejection::ResponseTooLarge { .. })) if at_once > 1 => at_once /= 2,
            read => {
                let (at, records) = read?;
                revision = at;
                kvs.extend(records);
                if kvs.len() >= keys.len() {
                    return Ok((revision, kvs));
                }
            }
        }
    }
}

/// Like [`read_keys`], with one request.
async fn read_together<S: KeyValueStore>(
    store: &S,
    keys: &[Bytes],
    revision: Revision,
    consistency: ReadConsistency,
) -> Result<(Revision, Vec<Option<KeyValue>>), Error> {
    let range = |key: &Bytes| RangeRequest {
        range: KeyRange::key(key.clone()),
        revision,
        serializable: consistency == ReadConsistency::Serializable,
        ..Default::default()
    };
    if let [key] = keys {
        let (header, mut found) = store.range(range(key)).await?;
        let at = if revision == 0 { header.revision } else { revision };
        return Ok((at, vec![found.kvs.pop()]));
    }

    let success = keys.iter().map(|key| TxnOp::Range(range(key))).collect();
    let (header, reply) = store.txn(Txn { success, ..Default::default() }).await?;
    let kvs = reply.responses.into_iter().map(|response| match response {
        TxnOpResponse::Range(mut found) => found.kvs.pop(),
        _ => None,
    });
    Ok((if revision == 0 { header.revision } else { revision }, kvs.collect()))
}

/// Placeholder for the version of a changed object or task, until the revision of the transaction
/// is known.
pub(crate) const CHANGED: Revision = -1;
