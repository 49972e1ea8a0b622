//! The KV service: keys, transactions and compaction.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use raft_kv::kv::{RangeChunk, SortOrder, SortTarget};
use raft_kv::serving::limits::UNCOUNTED_RESPONSE_BYTES;
use raft_kv::serving::{KeyCollector, RangeRequestExt};
use raft_kv::{
    Error, Header, KeyValue, LocalMember, RangeResponse, Rejection, Reply, TxnOpResponse, Unknown,
};
use raft_kv_grpc::etcdserverpb::kv_server::Kv;
use raft_kv_grpc::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse as PbRangeResponse, RangeStreamResponse, TxnRequest,
    TxnResponse,
};
use tonic::{Request, Response, Status};

use super::convert::{self, kvs_bytes};
use super::large_range::{LargeRange, chunks};
use crate::api::response_budget::BudgetPermit;
use crate::api::response_stream::ResponseStream;
use crate::api::status::status;
use crate::api::{EtcdApi, RpcResult, Sender};

/// How long a large response that cannot be requested again waits for capacity before it is
/// dropped, if such responses already wait for a quarter of it.
const RESPONSE_CAPACITY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long such a response waits if its memory was reserved before the write.
const RESERVED_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A member's KV service. Serve it through the [routes](crate::listener::routes), because its own
/// response to a large range is empty: the routes replace it, and send the keys as they are read.
#[derive(Clone, Debug)]
pub struct KvService {
    etcd: EtcdApi,
}

impl KvService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        Self { etcd }
    }

    /// Reserves budget for the response to a completed write. If none becomes available, the caller
    /// receives an error that says that the outcome is unknown.
    async fn reserve(&self, client: &LocalMember, bytes: usize) -> Result<BudgetPermit, Status> {
        if bytes <= UNCOUNTED_RESPONSE_BYTES {
            return Ok(BudgetPermit::default());
        }

        let timeout = if client.has_reservation() {
            RESERVED_RESPONSE_TIMEOUT
        } else {
            RESPONSE_CAPACITY_TIMEOUT
        };
        let budget = self.etcd.budget_for(client);
        let unknown = |_| status(Error::Unknown(Unknown::Deadline));
        Box::pin(budget.take_soon(bytes, timeout)).await.map_err(unknown)
    }

    /// Reads keys for `sender` and collects them in a `K`. `bytes` returns their size in the
    /// response.
    pub(super) async fn range_for<K: KeyCollector>(
        &self,
        sender: Sender<'_>,
        request: RangeRequest,
        bytes: fn(&K) -> usize,
    ) -> Result<RangeAnswer<K>, Status> {
        let request = convert::range_request(request)?;
        if !request.serializable {
            self.etcd.reject_on_learner()?;
        }
        let client = self.etcd.client_of_sender(sender)?;
        check_relist(&client, &request).map_err(status)?;

        // The size is known only after the read. A large response must fit into the budget.
        let read = || client.range_as::<K>(request.clone());
        let size = |(_, response): &(_, RangeResponse<K>)| bytes(&response.kvs);
        let result = match read().await {
            Ok(found) if size(&found) > UNCOUNTED_RESPONSE_BYTES => {
                let budget = self.etcd.budget_for(&client);
                Box::pin(budget.hold(found, size, read)).await
            }
            result => result.map(|found| (found, BudgetPermit::default())),
        };

        match result {
            Ok(((header, response), permit)) => Ok(RangeAnswer::Whole(header, response, permit)),
            // Results that have to be sorted or filtered cannot be sent while they are being read.
            Err(Error::Rejected(Rejection::ResponseTooLarge { .. }))
                if request.comes_in_order() =>
            {
                let budget = self.etcd.budget_for(&client);
                Ok(RangeAnswer::TooLarge(Box::new(LargeRange { client, request, budget })))
            }
            Err(error) => Err(status(error)),
        }
    }

    /// Writes a key for `sender`.
    pub(super) async fn put_for(
        &self,
        sender: Sender<'_>,
        request: PutRequest,
    ) -> Result<(PutResponse, BudgetPermit), Status> {
        self.etcd.reject_on_learner()?;
        self.etcd.check_size(&request)?;
        let request = convert::put_request(request)?;
        let mut client = self.etcd.client_of_sender(sender)?;
        if request.prev_kv {
            client = client.keeping_reservation();
        }

        let Reply { header, body: response } = client.put_with(request).await.map_err(status)?;
        let permit = self.reserve(&client, kvs_bytes(&response.prev)).await?;
        Ok((convert::put_response(header, response), permit))
    }

    /// Deletes keys for `sender`.
    pub(super) async fn delete_for(
        &self,
        sender: Sender<'_>,
        request: DeleteRangeRequest,
    ) -> Result<(DeleteRangeResponse, BudgetPermit), Status> {
        self.etcd.reject_on_learner()?;
        self.etcd.check_size(&request)?;
        let request = convert::delete_request(request)?;
        let client = self.etcd.client_of_sender(sender)?.keeping_reservation();

        let Reply { header, body: response } = client.delete_with(request).await.map_err(status)?;
        let permit = self.reserve(&client, kvs_bytes(&response.prevs)).await?;
        Ok((convert::delete_response(header, response), permit))
    }

    /// Runs a transaction for `sender`.
    pub(super) async fn txn_for(
        &self,
        sender: Sender<'_>,
        request: TxnRequest,
    ) -> Result<(TxnResponse, BudgetPermit), Status> {
        self.etcd.reject_on_learner()?;
        self.etcd.check_size(&request)?;
        let request = convert::txn_within(request, self.etcd.options().max_txn_ops)?;
        let client = self.etcd.client_of_sender(sender)?;

        if request.is_read_only() {
            let size = |reply: &Reply<raft_kv::TxnResponse>| txn_bytes(&reply.body);
            let budget = self.etcd.budget_for(&client);
            let result = budget.fetch(size, || client.txn(request.clone())).await;
            let (reply, permit) = result.map_err(status)?;
            return Ok((convert::txn_response(reply.header, reply.body), permit));
        }

        let client = client.keeping_reservation();
        let Reply { header, body: response } = client.txn(request).await.map_err(status)?;
        let permit = self.reserve(&client, txn_bytes(&response)).await?;
        Ok((convert::txn_response(header, response), permit))
    }
}

/// The response to a range request.
pub(super) enum RangeAnswer<K> {
    /// The whole response, and its part of the budget.
    Whole(Header, RangeResponse<K>, BudgetPermit),
    /// The response is too large to hold in memory.
    TooLarge(Box<LargeRange>),
}

/// Rejects a read of Kubernetes' keys from before a rollback that has cancelled their watches. A
/// client could otherwise list them at the old revision, fail to watch from there, and start over
/// indefinitely.
///
/// A member that has not applied the rollback yet still allows the read, as it would just before a
/// compaction.
fn check_relist(client: &LocalMember, request: &raft_kv::RangeRequest) -> Result<(), Error> {
    let requested = request.revision;
    if requested > 0
        && let Some(compacted) = client.relist_revision(&request.range)?
        && requested < compacted
    {
        return Err(Rejection::Compacted { requested, compacted }.into());
    }
    Ok(())
}

fn txn_bytes(response: &raft_kv::TxnResponse) -> usize {
    let bytes = |op_response: &TxnOpResponse| match op_response {
        TxnOpResponse::Range(range) => kvs_bytes(&range.kvs),
        TxnOpResponse::Put(put) => kvs_bytes(&put.prev),
        TxnOpResponse::Delete(delete) => kvs_bytes(&delete.prevs),
        TxnOpResponse::Txn(nested) => txn_bytes(nested),
    };
    response.responses.iter().map(bytes).sum()
}

#[tonic::async_trait]
impl Kv for KvService {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<PbRangeResponse> {
        let (identity, request) = split(request);
        let size = |kvs: &Vec<KeyValue>| kvs_bytes(kvs);
        match self.range_for(Sender::of(&identity), request, size).await? {
            RangeAnswer::Whole(header, response, permit) => {
                Ok(self.etcd.with_permit((convert::range_response(header, response), permit)))
            }
            RangeAnswer::TooLarge(large) => {
                // Respond with an empty message, whose body `large_range.rs` replaces.
                let mut response = Response::new(PbRangeResponse::default());
                response.extensions_mut().insert(*large);
                Ok(response)
            }
        }
    }

    type RangeStreamStream = ResponseStream<RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        let (identity, request) = split(request);
        let mut request = convert::range_request(request)?;
        if !request.serializable {
            self.etcd.reject_on_learner()?;
        }
        let client = self.etcd.client_of(&identity)?;
        check_relist(&client, &request).map_err(status)?;

        let budget = self.etcd.budget_for(&client);

        match (request.sort_target, request.sort_order) {
            (SortTarget::Key, SortOrder::Ascend | SortOrder::None) => {
                request.sort_order = SortOrder::None
            }
            // etcd accepts a sort target without an order. Sorting needs all keys in memory, so
            // they are sent as a single part.
            (_, SortOrder::None) if !request.has_filters() => {
                let size = |(_, response): &(_, RangeResponse)| kvs_bytes(&response.kvs);
                let result = budget.fetch(size, || client.range_as(request.clone())).await;
                let ((header, response), permit) = result.map_err(status)?;
                let full_response = RangeStreamResponse {
                    range_response: Some(convert::range_response(header, response)),
                };
                let parts = stream::iter([(Ok(full_response), permit)]);
                return Ok(budget.respond_with(parts));
            }
            _ => {}
        }

        let range = client.range_stream(request).await.map_err(|error| match error {
            Error::Rejected(Rejection::Invalid { field, why }) => {
                Status::unimplemented(format!("{field}: {why}"))
            }
            other => status(other),
        })?;
        let parts = chunks(range, budget.clone()).map(|(chunk, held)| (chunk.map(part), held));
        Ok(budget.respond_with(parts))
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let (identity, request) = split(request);
        self.put_for(Sender::of(&identity), request).await.map(|done| self.etcd.with_permit(done))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let (identity, request) = split(request);
        self.delete_for(Sender::of(&identity), request)
            .await
            .map(|done| self.etcd.with_permit(done))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let (identity, request) = split(request);
        self.txn_for(Sender::of(&identity), request).await.map(|done| self.etcd.with_permit(done))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let client = self.etcd.client_of(&request)?;
        self.etcd.reject_on_learner()?;
        let CompactionRequest { revision, physical } = request.into_inner();
        let header = client.compact(revision, physical).await.map_err(status)?;
        Ok(Response::new(CompactionResponse { header: convert::header(header) }))
    }
}

/// Separates the caller's identity from the message. As in etcd, the message is checked before the
/// token.
fn split<T>(request: Request<T>) -> (Request<()>, T) {
    let (metadata, extensions, message) = request.into_parts();
    (Request::from_parts(metadata, extensions, ()), message)
}

/// Converts a chunk to a message. As in etcd, only the last part has a header.
fn part(chunk: RangeChunk) -> RangeStreamResponse {
    let mut response = convert::range_response(chunk.header, chunk.response);
    if !chunk.last {
        response.header = None;
    }
    RangeStreamResponse { range_response: Some(response) }
}

#[cfg(test)]
pub(crate) mod tests;
