//! The target cluster of a migration. Each transaction takes effect at most once, and only while
//! this process owns the migration: every write checks the record of the migration.

use std::time::Instant;

use bytes::Bytes;
use raft_kv::history::is_imported;
use raft_kv::kv::{CompareOp, CompareTarget};
use raft_kv::limits::{MAX_TXN_OPS, ORCHESTRATION_PREFIX};
use raft_kv::{Client, Compare, Error, KeyRange, PutRequest, RangeRequest, Rejection, Revision, Txn, TxnOp};

use super::leases::Leases;
use super::reader::MARKER;
use super::retry::{RETRY_PAUSE, RETRY_TIMEOUT, retry};
use crate::failure::Failure;

/// Maximum size of the keys and values in a transaction, in bytes. A larger operation gets its own
/// transaction.
pub const BATCH_BYTES: usize = 1024 * 1024;
/// The first word of the record: its format and version.
const FORMAT: &str = "raft-kv-moving-1";

/// A write of the migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// Puts a key of the source.
    Put(super::reader::KeyRecord),
    /// Deletes a key that the source does not have.
    Delete(Bytes),
}

impl Write {
    /// The approximate size of the write in a request, in bytes.
    pub fn size(&self) -> usize {
        64 + match self {
            Self::Put(item) => item.key.len() + item.value.len(),
            Self::Delete(key) => key.len(),
        }
    }

    /// Fails for a reserved key, which the source can get at any time.
    fn op(&self) -> Result<TxnOp, Failure> {
        match self {
            Self::Put(item) if is_imported(&item.key) => {
                Ok(TxnOp::Put(PutRequest::new(item.key.clone(), item.value.clone()).with_lease(item.lease)))
            }
            Self::Delete(key) if is_imported(key) => Ok(TxnOp::delete(key.clone())),
            _ => Err(reserved_keys()),
        }
    }
}

/// The failure for a source with keys that are not imported.
pub fn reserved_keys() -> Failure {
    Failure::rejected(format!(
        "the source has keys with the prefix {ORCHESTRATION_PREFIX}, which is reserved for tasks and state; \
         rename them there, or use `raft-kv backup` if the source is a cluster of raft-kv"
    ))
}

/// The target cluster, with the record that this process wrote last.
#[derive(Clone)]
pub struct Target {
    client: Client,
    source_cluster: u64,
    run: u64,
    record: Bytes,
}

fn record_is(record: &Bytes) -> Compare {
    Compare::value(MARKER).equals(record.clone())
}

impl Target {
    /// Starts a migration into an empty cluster, or takes over the one in progress.
    pub async fn begin(client: Client, source_cluster: u64, overwrite: bool) -> Result<Self, Failure> {
        let found = retry(|| client.get(MARKER)).await?.map(|kv| kv.value);
        let guard = match &found {
            Some(record) => {
                let text = String::from_utf8_lossy(record).into_owned();
                let mut words = text.split(' ');
                let format = words.next();
                let cluster = words.next();
                if format != Some(FORMAT) || cluster != Some(&format!("{source_cluster:x}")) {
                    return Err(Failure::rejected(format!(
                        "a migration from another cluster is in progress ({text}), this source is \
                         {source_cluster:x}; finish that migration, or use an empty cluster"
                    )));
                }
                vec![record_is(record)]
            }
            None if overwrite => vec![Compare::version(MARKER).equals(0)],
            None => {
                let (_, leases) = retry(|| client.leases()).await?;
                if !leases.is_empty() {
                    return Err(not_empty(&format!("{} leases", leases.len())));
                }
                // True only if there are no keys: every existing key has a version above 0.
                let op = CompareOp::Equal;
                vec![Compare { range: KeyRange::all(), op, target: CompareTarget::Version(0) }]
            }
        };
        let mut target = Self { client, source_cluster, run: rand::random(), record: Bytes::new() };
        let record = target.record_at(0);
        if !target.commit(guard, vec![TxnOp::put(MARKER, record.clone())], &record, None).await? {
            return Err(not_empty("keys"));
        }
        target.record = record;
        Ok(target)
    }

    /// The client of the target cluster, for reads.
    pub fn client(&self) -> &Client {
        &self.client
    }

    fn record_at(&self, revision: Revision) -> Bytes {
        format!("{FORMAT} {:x} {:016x} {revision}", self.source_cluster, self.run).into()
    }

    /// The current revision of the target.
    pub async fn revision(&self) -> Result<Revision, Failure> {
        let request = RangeRequest::key(MARKER).count_only();
        Ok(retry(|| self.client.range(request.clone())).await?.0.revision)
    }

    /// Performs writes whose order and repetition do not matter. There can be at most
    /// [`MAX_TXN_OPS`].
    pub async fn write(&self, writes: &[Write], leases: &Leases) -> Result<(), Failure> {
        let ops = writes.iter().map(Write::op).collect::<Result<_, _>>()?;
        if self.commit(vec![record_is(&self.record)], ops, &self.record, Some(leases)).await? {
            return Ok(());
        }
        Err(taken_over())
    }

    /// Applies the writes of the source's `revision`, atomically if they fit into one transaction.
    pub async fn follow(
        &mut self,
        revision: Revision,
        writes: &[Write],
        leases: &Leases,
    ) -> Result<(), Failure> {
        let bytes: usize = writes.iter().map(Write::size).sum();
        if writes.len() < MAX_TXN_OPS && bytes <= BATCH_BYTES {
            let ops = writes.iter().map(Write::op).collect::<Result<_, _>>()?;
            return self.advance(revision, ops, Some(leases)).await;
        }
        // The last transaction has no space for the record. Repeating a part is harmless, because
        // no other writes come in between.
        let mut rest = writes;
        while !rest.is_empty() {
            let mut count = 0;
            let mut size = 0;
            while count < rest.len().min(MAX_TXN_OPS)
                && (count == 0 || size + rest[count].size() <= BATCH_BYTES + BATCH_BYTES / 4)
            {
                size += rest[count].size();
                count += 1;
            }
            self.write(&rest[..count], leases).await?;
            rest = &rest[count..];
        }
        self.reach(revision).await
    }

    /// Records that the target matches the source at `revision`.
    pub async fn reach(&mut self, revision: Revision) -> Result<(), Failure> {
        self.advance(revision, Vec::new(), None).await
    }

    /// Runs `ops` and sets the record to `revision`, in one transaction.
    async fn advance(
        &mut self,
        revision: Revision,
        mut ops: Vec<TxnOp>,
        leases: Option<&Leases>,
    ) -> Result<(), Failure> {
        let next = self.record_at(revision);
        ops.push(TxnOp::put(MARKER, next.clone()));
        if !self.commit(vec![record_is(&self.record)], ops, &next, leases).await? {
            return Err(taken_over());
        }
        self.record = next;
        Ok(())
    }

    /// Deletes the record: the migration is complete.
    pub async fn end(&self) -> Result<(), Failure> {
        let request = Txn::new().when([record_is(&self.record)]).then([TxnOp::delete(MARKER)]);
        retry(|| self.client.txn(request.clone())).await?;
        match retry(|| self.client.get(MARKER)).await? {
            None => Ok(()),
            Some(_) => Err(taken_over()),
        }
    }

    /// Runs `ops` if `compares` hold. If they do not hold, but the record already has the value
    /// `after`, an earlier attempt was successful. Returns whether `ops` took effect.
    async fn commit(
        &self,
        compares: Vec<Compare>,
        ops: Vec<TxnOp>,
        after: &Bytes,
        leases: Option<&Leases>,
    ) -> Result<bool, Failure> {
        let request = Txn { compares, success: ops, failure: Vec::new() };
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            match self.client.txn(request.clone()).await {
                Ok((_, response)) if response.succeeded => return Ok(true),
                Ok(_) => {
                    let found = retry(|| self.client.get(MARKER)).await?;
                    return Ok(found.is_some_and(|kv| kv.value == *after) && *after != self.record);
                }
                Err(Error::Rejected(Rejection::LeaseNotFound { id })) if leases.is_some() => {
                    leases.expect("checked above").ensure(id).await?;
                }
                Err(Error::NotDone(_) | Error::Unknown(_)) if Instant::now() < until => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

fn not_empty(what: &str) -> Failure {
    Failure::rejected(format!(
        "this cluster is not empty, it has {what}; use an empty cluster, or replace the content of \
         this one with --overwrite"
    ))
}

fn taken_over() -> Failure {
    Failure::rejected("another import or mirror has taken over this migration")
}
