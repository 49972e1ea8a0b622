//! The Feeds service, raft-kv's addition to the etcd API: change feeds.

use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use prost::Message;
use raft_kv::feeds::{Feed, FeedReader, FeedState};
use raft_kv::history::Attribution;
use raft_kv::{Event, KeyRange, Revision};
use raft_kv_grpc::raftkv as pb;
use raft_kv_grpc::raftkv::feeds_server::Feeds;
use tonic::{Request, Response, Status};

use super::convert;
use super::history::author;
use crate::api::departure::Departure;
use crate::api::response_budget::{BudgetPermit, BudgetedResponses, ResponseBudget};
use crate::api::status::status;
use crate::api::{CallerIdentity, EtcdApi, RpcResult};

/// How long changes are collected while the last response is not acknowledged. Otherwise the buffers of the
/// connection would fill with small responses, which a slow consumer processes one by one.
const COLLECT_TIME: Duration = Duration::from_secs(1);
/// How often the position of the feed is read in that time.
const POSITION_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The responses of one call of `Read`.
struct FeedStream {
    etcd: EtcdApi,
    identity: CallerIdentity,
    budget: ResponseBudget,
    reader: FeedReader,
    departure: Departure,
    /// The position of the last response.
    sent: Revision,
}

impl FeedStream {
    /// The next response, with its budget. Fails if the caller has lost its permission, or if the client should
    /// continue at another member.
    async fn next(&mut self) -> Result<(pb::ReadFeedResponse, BudgetPermit), Status> {
        let id = self.reader.feed().id;
        let batch = async {
            tokio::select! {
                () = self.reader.fill() => {}
                _ = tokio::time::timeout(COLLECT_TIME, acknowledged(&self.etcd, id, self.sent)) => {}
            }
            self.reader.next().await
        };
        let batch = tokio::select! {
            batch = batch => batch.map_err(status)?,
            status = &mut self.departure => return Err(status),
        };
        self.sent = batch.position;
        let feed = self.reader.feed();
        let range = KeyRange::prefix(feed.prefix.clone());
        self.etcd.client_for(&self.identity)?.may_watch(&range).map_err(status)?;
        let events = batch.events().map(|(change, by)| event(change, by)).collect();
        let response = pb::ReadFeedResponse { id, position: batch.position, events };
        let permit = self.budget.take(response.encoded_len()).await;
        Ok((response, permit))
    }
}

/// Waits until the feed with this ID has reached `position`, or this member no longer knows it.
async fn acknowledged(etcd: &EtcdApi, id: u64, position: Revision) {
    let is_behind = |feed: &Feed| feed.id == id && feed.position < position;
    while etcd.own_client().local_feeds().is_ok_and(|feeds| feeds.iter().any(is_behind)) {
        tokio::time::sleep(POSITION_CHECK_INTERVAL).await;
    }
}

fn event(event: &Event, by: Option<&Attribution>) -> pb::FeedEvent {
    let converted = convert::event(event.clone());
    pb::FeedEvent { r#type: converted.r#type, kv: converted.kv, author: by.cloned().map(author) }
}

fn message(feed: Feed, state: FeedState) -> pb::Feed {
    let Feed { name, id, prefix, user, position, max_lag, .. } = feed;
    pb::Feed { name, id, prefix, user, position, max_lag, status: state.as_str().into() }
}

#[tonic::async_trait]
impl Feeds for EtcdApi {
    async fn create(&self, request: Request<pb::CreateFeedRequest>) -> RpcResult<pb::CreateFeedResponse> {
        let client = self.client_of(&request)?;
        let pb::CreateFeedRequest { name, prefix, user, position, max_lag } = request.into_inner();
        let feed = Feed::new(name).prefix(prefix).user(user).position(position);
        let feed = if max_lag == 0 { feed } else { feed.max_lag(max_lag) };
        let (header, feed) = client.create_feed(feed).await.map_err(status)?;
        let state = feed.state(header.revision, feed.position);
        let feed = Some(message(feed, state));
        Ok(Response::new(pb::CreateFeedResponse { header: convert::header(header), feed }))
    }

    async fn remove(&self, request: Request<pb::RemoveFeedRequest>) -> RpcResult<pb::RemoveFeedResponse> {
        let client = self.client_of(&request)?;
        let header = client.remove_feed(&request.into_inner().name).await.map_err(status)?;
        Ok(Response::new(pb::RemoveFeedResponse { header: convert::header(header) }))
    }

    async fn list(&self, request: Request<pb::ListFeedsRequest>) -> RpcResult<pb::ListFeedsResponse> {
        let (header, list) = self.client_of(&request)?.feeds().await.map_err(status)?;
        let message = |feed: Feed| {
            let state = feed.state(header.revision, list.compacted);
            message(feed, state)
        };
        let feeds = list.feeds.into_iter().map(message).collect();
        Ok(Response::new(pb::ListFeedsResponse { header: convert::header(header), feeds }))
    }

    type ReadStream = BudgetedResponses<pb::ReadFeedResponse>;

    async fn read(&self, request: Request<pb::ReadFeedRequest>) -> RpcResult<Self::ReadStream> {
        let client = self.client_of(&request)?;
        let identity = self.identify(&request);
        let reader = client.read_feed(&request.into_inner().name).await.map_err(status)?;
        let budget = self.budget_for(&client);
        let feed = FeedStream {
            etcd: self.clone(),
            identity,
            budget: budget.clone(),
            reader,
            departure: self.departure(),
            sent: 0,
        };
        let responses = stream::unfold(Some(feed), |feed| async move {
            let mut feed = feed?;
            Some(match feed.next().await {
                Ok((response, permit)) => ((Ok(response), permit), Some(feed)),
                Err(status) => ((Err(status), BudgetPermit::default()), None),
            })
        });
        Ok(budget.limit(responses.boxed()).into_response())
    }

    async fn acknowledge(
        &self,
        request: Request<pb::AcknowledgeFeedRequest>,
    ) -> RpcResult<pb::AcknowledgeFeedResponse> {
        let client = self.client_of(&request)?;
        let pb::AcknowledgeFeedRequest { name, id, position } = request.into_inner();
        let mut feed = Feed::new(name);
        feed.id = id;
        let header = client.acknowledge(&feed, position).await.map_err(status)?;
        Ok(Response::new(pb::AcknowledgeFeedResponse { header: convert::header(header) }))
    }
}
