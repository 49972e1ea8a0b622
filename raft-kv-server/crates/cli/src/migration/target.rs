//! The target cluster of a migration. Each transaction takes effect at most once, and only while
//! this process owns the migration: every write checks the record of the migration.

use std::time::Instant;

use bytes::Bytes;
use raft_kv::limits::MAX_TXN_OPS;
use raft_kv::{
    Client, Compare, CompareOp, CompareTarget, DeleteRequest, Error, KeyRange, PutRequest, RangeRequest,
    Rejection, Revision, Txn, TxnOp,
};

use super::leases::Leases;
use super::reader::MARKER;
use super::retry::{RETRY_PAUSE, RETRY_TIMEOUT, retry};
use crate::failure::{Failure, Kind};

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

    fn op(&self) -> TxnOp {
        match self {
            Self::Put(item) => TxnOp::Put(PutRequest {
                key: item.key.clone(),
                value: item.value.clone(),
                lease: item.lease,
                ..PutRequest::default()
            }),
            Self::Delete(key) => {
                TxnOp::Delete(DeleteRequest { range: KeyRange::key(key.clone()), prev_kv: false })
            }
        }
    }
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
    let target = CompareTarget::Value(record.clone());
    Compare { range: KeyRange::key(MARKER), op: CompareOp::Equal, target }
}

impl Target {
    /// Starts a migration into an empty cluster, or takes over the one in progress.
    pub async fn begin(client: Client, source_cluster: u64, overwrite: bool) -> Result<Self, Failure> {
        let found = retry(|| client.get(MARKER)).await?.map(|kv| kv.value);
        let guard = match &found {
            Some(record) => {
                let text = String::from_utf8_lossy(record).into_owned();
                let mut words = text.split(' ');
                let (format, cluster) = (words.next(), words.next());
                if format != Some(FORMAT) || cluster != Some(&format!("{source_cluster:x}")) {
                    return Err(Failure::new(
                        Kind::Rejected,
                        format!(
                            "a migration from another cluster is in progress ({text}), this source is \
                             {source_cluster:x}; finish that migration, or use an empty cluster"
                        ),
                    ));
                }
                vec![record_is(record)]
            }
            None if overwrite => {
                vec![Compare {
                    range: KeyRange::key(MARKER),
                    op: CompareOp::Equal,
                    target: CompareTarget::Version(0),
                }]
            }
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
        let run = u64::from_be_bytes(random_bytes());
        let mut target = Self { client, source_cluster, run, record: Bytes::new() };
        let record = target.record_at(0);
        if !target.commit(guard, vec![put_record(&record)], &record, None).await? {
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
        let range = KeyRange::key(MARKER);
        let request = RangeRequest { range, count_only: true, ..RangeRequest::default() };
        Ok(retry(|| self.client.range(request.clone())).await?.0.revision)
    }

    /// Performs writes whose order and repetition do not matter. There can be at most
    /// [`MAX_TXN_OPS`].
    pub async fn write(&self, writes: &[Write], leases: &Leases) -> Result<(), Failure> {
        let ops: Vec<TxnOp> = writes.iter().map(Write::op).collect();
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
        let next = self.record_at(revision);
        let bytes: usize = writes.iter().map(Write::size).sum();
        if writes.len() < MAX_TXN_OPS && bytes <= BATCH_BYTES {
            let mut ops: Vec<TxnOp> = writes.iter().map(Write::op).collect();
            ops.push(put_record(&next));
            if !self.commit(vec![record_is(&self.record)], ops, &next, Some(leases)).await? {
                return Err(taken_over());
            }
            self.record = next;
            return Ok(());
        }
        // The last transaction has no space for the record. Repeating a part is harmless, because
        // no other writes come in between.
        let mut rest = writes;
        while !rest.is_empty() {
            let (mut count, mut size) = (0, 0);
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
        let next = self.record_at(revision);
        if !self.commit(vec![record_is(&self.record)], vec![put_record(&next)], &next, None).await? {
            return Err(taken_over());
        }
        self.record = next;
        Ok(())
    }

    /// Deletes the record: the migration is complete.
    pub async fn end(&self) -> Result<(), Failure> {
        let delete = TxnOp::Delete(DeleteRequest { range: KeyRange::key(MARKER), prev_kv: false });
        let request =
            Txn { compares: vec![record_is(&self.record)], success: vec![delete], failure: Vec::new() };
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

fn put_record(record: &Bytes) -> TxnOp {
    let key = Bytes::from_static(MARKER);
    TxnOp::Put(PutRequest { key, value: record.clone(), ..PutRequest::default() })
}

fn not_empty(what: &str) -> Failure {
    Failure::new(
        Kind::Rejected,
        format!(
            "this cluster is not empty, it has {what}; use an empty cluster, or replace the content of \
             this one with --overwrite"
        ),
    )
}

fn taken_over() -> Failure {
    Failure::new(Kind::Rejected, "another import or mirror has taken over this migration")
}

fn random_bytes() -> [u8; 8] {
    let mut bytes = [0; 8];
    aws_lc_rs::rand::fill(&mut bytes).expect("the system provides random bytes");
    bytes
}
