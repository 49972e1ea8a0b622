//! Reads both clusters once, in the order of their keys, and changes the target until it matches
//! the source at one revision. Keys that already match are skipped, so an interrupted copy is
//! simply started again.

use std::cmp::Ordering;
use std::sync::Arc;

use raft_kv::Revision;
use raft_kv::limits::MAX_TXN_OPS;
use raft_kv_grpc::etcd_client::EtcdClient;
use raft_kv_grpc::etcdserverpb::RangeRequest;
use tokio::task::JoinSet;

use super::leases::Leases;
use super::reader::{ReadError, Reader, Store};
use super::target::{BATCH_BYTES, Target, Write};
use crate::failure::Failure;
use crate::output::progress::Progress;

/// Maximum number of concurrent transactions.
const MAX_CONCURRENT: usize = 8;

/// Makes the target match the source at `revision`.
pub async fn copy(
    from: &EtcdClient,
    to: &Target,
    leases: &Arc<Leases>,
    progress: &mut Progress,
    revision: Revision,
) -> Result<(), ReadError> {
    let all = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() };
    let total = from.range(RangeRequest { count_only: true, revision, ..all }).await?.count;
    let total = u64::try_from(total).unwrap_or(0);
    let now = to.revision().await.map_err(ReadError::Failed)?;
    let mut source = Reader::new(Store::Source(from.clone()), revision);
    let mut target = Reader::new(Store::Target(to.client().clone()), now);
    let mut batches = Batches::new(to, leases);
    let mut done = 0;
    loop {
        let write = {
            let theirs = source.peek().await?;
            let ours = target.peek().await?;
            let order = match (theirs, ours) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(theirs), Some(ours)) => theirs.key.cmp(&ours.key),
            };
            match order {
                Ordering::Less => source.take().map(Write::Put),
                Ordering::Greater => target.take().map(|item| Write::Delete(item.key)),
                Ordering::Equal => {
                    let ours = target.take();
                    source.take().filter(|theirs| ours.as_ref() != Some(theirs)).map(Write::Put)
                }
            }
        };
        // Keys that exist only in the target do not count towards the total.
        done += u64::from(!matches!(write, Some(Write::Delete(_))));
        progress.count("copy", done, Some(total));
        if let Some(write) = write {
            batches.add(write).await.map_err(ReadError::Failed)?;
        }
    }
    batches.finish().await.map_err(ReadError::Failed)?;
    progress.clear();
    Ok(())
}

/// Groups writes into transactions, several of which run concurrently.
struct Batches {
    target: Target,
    leases: Arc<Leases>,
    waiting: Vec<Write>,
    bytes: usize,
    sent: JoinSet<Result<(), Failure>>,
}

impl Batches {
    fn new(target: &Target, leases: &Arc<Leases>) -> Self {
        let target = target.clone();
        let leases = leases.clone();
        Self { target, leases, waiting: Vec::new(), bytes: 0, sent: JoinSet::new() }
    }

    async fn add(&mut self, write: Write) -> Result<(), Failure> {
        if self.waiting.len() >= MAX_TXN_OPS || self.bytes + write.size() > BATCH_BYTES {
            self.send().await?;
        }
        self.bytes += write.size();
        self.waiting.push(write);
        Ok(())
    }

    async fn send(&mut self) -> Result<(), Failure> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        while self.sent.len() >= MAX_CONCURRENT {
            self.join().await?;
        }
        self.bytes = 0;
        let writes = std::mem::take(&mut self.waiting);
        let target = self.target.clone();
        let leases = self.leases.clone();
        self.sent.spawn(async move { target.write(&writes, &leases).await });
        Ok(())
    }

    async fn join(&mut self) -> Result<(), Failure> {
        self.sent.join_next().await.map_or(Ok(()), |sent| sent.expect("a write does not panic"))
    }

    async fn finish(mut self) -> Result<(), Failure> {
        self.send().await?;
        while !self.sent.is_empty() {
            self.join().await?;
        }
        Ok(())
    }
}
