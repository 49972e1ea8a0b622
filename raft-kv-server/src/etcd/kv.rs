//! The KV service: keys, transactions and compaction.

use futures_util::{Stream, StreamExt, stream};
use raft_kv::kv::{KeyCollector, RangeChunk, RangeStream, SortOrder, SortTarget};
use raft_kv::limits::{MAX_RANGE_BYTES, RANGE_CHUNK_BYTES, UNCOUNTED_RESPONSE_BYTES};
use raft_kv::{
    Error, Header, KeyValue, LocalMember, RangeResponse, Rejection, TxnOpResponse, Unknown,
};
use raft_kv_grpc::etcdserverpb::kv_server::Kv;
use raft_kv_grpc::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse as PbRangeResponse, RangeStreamResponse, TxnRequest,
    TxnResponse,
};
use tonic::{Request, Response, Status};

use super::convert;
use super::large_range::LargeRange;
use crate::api::response_budget::{BudgetPermit, BudgetedResponses, ResponseBudget};
use crate::api::status::status;
use crate::api::{EtcdApi, RpcResult, Sender};

/// Encoded size of a key-value pair without its key and value, in bytes.
const KEY_OVERHEAD: usize = 48;

/// The KV service of a member.
#[derive(Clone, Debug)]
pub struct KvService {
    etcd: EtcdApi,
    /// Whether `large_range.rs` sends the responses that are too large to hold in memory.
    sends_large_ranges: bool,
    /// How much a request reads before it has reserved memory for its response, in bytes.
    unreserved_bytes: usize,
}

impl KvService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        let unreserved_bytes = etcd.own_client().memory().budget(MAX_RANGE_BYTES);
        Self { etcd, sends_large_ranges: false, unreserved_bytes }
    }

    /// The service behind `large_range.rs`, which sends the responses that are too large
    /// here.
    #[must_use]
    pub fn with_large_ranges(mut self) -> Self {
        self.sends_large_ranges = true;
        self
    }

    /// Reserves budget for the response to a completed write. If none is available, the caller gets
    /// an error that leaves the outcome open.
    async fn reserve(&self, client: &LocalMember, bytes: usize) -> Result<BudgetPermit, Status> {
        if bytes <= UNCOUNTED_RESPONSE_BYTES {
            return Ok(BudgetPermit::default());
        }
        let budget = self.etcd.budget_for(client);
        let unknown = |_| status(Error::Unknown(Unknown::Deadline));
        Box::pin(budget.take_soon(bytes)).await.map_err(unknown)
    }

    /// A response that keeps its part of the budget until it is sent.
    fn with_permit<T>(&self, (message, permit): (T, BudgetPermit)) -> Response<T> {
        let mut response = Response::new(message);
        if permit.is_some() {
            response.extensions_mut().insert(self.etcd.budget().tracker(permit));
        }
        response
    }

    /// Finishes a read that has exceeded what it may read without a reservation: waits for the
    /// budget of the largest response, and calls `read` with a client that has no such limit.
    async fn read_reserved<A, F: Future<Output = Result<A, Error>>>(
        &self,
        client: LocalMember,
        size: impl Fn(&A) -> usize,
        read: impl FnOnce(LocalMember) -> F,
    ) -> Result<(A, BudgetPermit), Error> {
        let budget = self.etcd.budget_for(&client);
        let permit = budget.take(MAX_RANGE_BYTES).await;

        let response = read(client.with_read_limit(MAX_RANGE_BYTES)).await?;
        let permit = budget.shrink(permit, size(&response));
        Ok((response, permit))
    }

    /// Reads keys for `sender`, in the form `K`. `bytes` returns their size in the response.
    pub(super) async fn range_for<K: KeyCollector>(
        &self,
        sender: Sender<'_>,
        request: RangeRequest,
        bytes: fn(&K) -> usize,
    ) -> Result<RangeAnswer<K>, Status> {
        let request = convert::range_request(request)?;
        self.etcd.check_learner(request.serializable)?;
        let client = self.etcd.client_of_sender(sender)?.with_read_limit(self.unreserved_bytes);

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

        let result = match result {
            // Results that have to be sorted or filtered cannot be sent while they are being read.
            Err(Error::Rejected(Rejection::ResponseTooLarge { .. }))
                if self.sends_large_ranges && request.comes_in_order() =>
            {
                return Ok(RangeAnswer::TooLarge(Box::new(LargeRange { client, request })));
            }
            Err(error) if needs_reservation(&error) => {
                let read = |client: LocalMember| async move { client.range_as::<K>(request).await };
                Box::pin(self.read_reserved(client, size, read)).await
            }
            result => result,
        };

        let ((header, response), permit) = result.map_err(status)?;
        Ok(RangeAnswer::Whole(header, response, permit))
    }

    /// Writes a key for `sender`.
    pub(super) async fn put_for(
        &self,
        sender: Sender<'_>,
        request: PutRequest,
    ) -> Result<(PutResponse, BudgetPermit), Status> {
        self.etcd.check_learner(false)?;
        self.etcd.check_size(&request)?;
        let request = convert::put_request(request)?;
        let client = self.etcd.client_of_sender(sender)?;

        let (header, response) = client.put_with(request).await.map_err(status)?;
        let permit = self.reserve(&client, kvs_bytes(&response.prev)).await?;
        Ok((convert::put_response(header, response), permit))
    }

    /// Deletes keys for `sender`.
    pub(super) async fn delete_for(
        &self,
        sender: Sender<'_>,
        request: DeleteRangeRequest,
    ) -> Result<(DeleteRangeResponse, BudgetPermit), Status> {
        self.etcd.check_learner(false)?;
        self.etcd.check_size(&request)?;
        let request = convert::delete_request(request)?;
        let client = self.etcd.client_of_sender(sender)?;

        let (header, response) = client.delete_with(request).await.map_err(status)?;
        let permit = self.reserve(&client, kvs_bytes(&response.prevs)).await?;
        Ok((convert::delete_response(header, response), permit))
    }

    /// Runs a transaction for `sender`.
    pub(super) async fn txn_for(
        &self,
        sender: Sender<'_>,
        request: TxnRequest,
    ) -> Result<(TxnResponse, BudgetPermit), Status> {
        self.etcd.check_learner(false)?;
        self.etcd.check_size(&request)?;
        let request = convert::txn_within(request, self.etcd.options().max_txn_ops)?;
        let client = self.etcd.client_of_sender(sender)?;

        if request.is_read_only() {
            let client = client.with_read_limit(self.unreserved_bytes);
            let size = |(_, response): &(_, raft_kv::TxnResponse)| txn_bytes(response);
            let budget = self.etcd.budget_for(&client);

            let mut result = budget.fetch(size, || client.txn(request.clone())).await;
            if result.as_ref().is_err_and(needs_reservation) {
                let read = |client: LocalMember| async move { client.txn(request).await };
                result = Box::pin(self.read_reserved(client, size, read)).await;
            }
            let ((header, response), permit) = result.map_err(status)?;
            return Ok((convert::txn_response(header, response), permit));
        }

        let (header, response) = client.txn(request).await.map_err(status)?;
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

/// Whether a read has stopped at a limit that a reservation lifts.
fn needs_reservation(error: &Error) -> bool {
    matches!(error, Error::Rejected(Rejection::ResponseTooLarge { max }) if *max < MAX_RANGE_BYTES as u64)
}

/// The approximate encoded size of key-value pairs.
fn kvs_bytes<'a>(kvs: impl IntoIterator<Item = &'a KeyValue>) -> usize {
    kvs.into_iter().map(|kv| kv.key.len() + kv.value.len() + KEY_OVERHEAD).sum()
}

fn txn_bytes(response: &raft_kv::TxnResponse) -> usize {
    let bytes = |one: &TxnOpResponse| match one {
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
                Ok(self.with_permit((convert::range_response(header, response), permit)))
            }
            RangeAnswer::TooLarge(large) => {
                // An empty message, whose body `large_range.rs` replaces.
                let mut response = Response::new(PbRangeResponse::default());
                response.extensions_mut().insert(*large);
                Ok(response)
            }
        }
    }

    type RangeStreamStream = BudgetedResponses<RangeStreamResponse>;

    async fn range_stream(
        &self,
        request: Request<RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        let (identity, request) = split(request);
        let mut request = convert::range_request(request)?;
        self.etcd.check_learner(request.serializable)?;
        let client = self.etcd.client_of(&identity)?;
        let budget = self.etcd.budget_for(&client);

        match (request.sort_target, request.sort_order) {
            (SortTarget::Key, SortOrder::Ascend | SortOrder::None) => {
                request.sort_order = SortOrder::None
            }
            // etcd accepts a sort target without an order. The sorted keys are a single part.
            (_, SortOrder::None) if !request.has_filters() => {
                let size = |(_, response): &(_, RangeResponse)| kvs_bytes(&response.kvs);
                let found = budget.fetch(size, || client.range_as(request.clone())).await;
                let ((header, response), permit) = found.map_err(status)?;
                let whole = RangeStreamResponse {
                    range_response: Some(convert::range_response(header, response)),
                };
                let parts = stream::iter([(Ok(whole), permit)]).boxed();
                return Ok(budget.limit(parts).into_response());
            }
            _ => {}
        }

        let range = client.range_stream(request).await.map_err(|error| match error {
            Error::Rejected(Rejection::Invalid { field, why }) => {
                Status::unimplemented(format!("{field}: {why}"))
            }
            other => status(other),
        })?;
        Ok(budget.limit(chunks(range, budget.clone()).boxed()).into_response())
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        let (identity, request) = split(request);
        self.put_for(Sender::of(&identity), request).await.map(|done| self.with_permit(done))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> RpcResult<DeleteRangeResponse> {
        let (identity, request) = split(request);
        self.delete_for(Sender::of(&identity), request).await.map(|done| self.with_permit(done))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let (identity, request) = split(request);
        self.txn_for(Sender::of(&identity), request).await.map(|done| self.with_permit(done))
    }

    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let client = self.etcd.client_of(&request)?;
        self.etcd.check_learner(false)?;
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

/// Streams a range in parts. Only the last part contains information about the whole range. Each
/// part is read only after budget for it is reserved.
fn chunks(
    range: RangeStream,
    budget: ResponseBudget,
) -> impl Stream<Item = (Result<RangeStreamResponse, Status>, BudgetPermit)> + Send {
    stream::unfold(Some(range), move |range| {
        let budget = budget.clone();
        async move {
            let mut range = range?;
            let permit = budget.take(RANGE_CHUNK_BYTES).await;
            match range.next().await {
                Ok(Some(chunk)) => {
                    let permit = budget.shrink(permit, kvs_bytes(&chunk.response.kvs));
                    Some(((Ok(part(chunk)), permit), Some(range)))
                }
                Ok(None) => None,
                Err(error) => Some(((Err(status(error)), BudgetPermit::default()), None)),
            }
        }
    })
}

fn part(chunk: RangeChunk) -> RangeStreamResponse {
    let mut response = convert::range_response(chunk.header, chunk.response);
    if !chunk.last {
        response.header = None;
    }
    RangeStreamResponse { range_response: Some(response) }
}

#[cfg(test)]
pub(crate) mod tests;
