//! The Rollback service, which is raft-kv's addition to the etcd API. It manages rollback points,
//! lists the changes since a point, and rolls back. This file only converts messages.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use prost::Message;
use raft_kv::history::{
    DiffPage, NewPoint, PointOrigin, PointSchedule, RollbackPoint, ScheduleStatus, SecretRollback,
};
use raft_kv::serving::limits::RESERVED_PAGE_BYTES;
use raft_kv::unix_time::{from_millis, to_millis};
use raft_kv::{Header, LocalMember, Reply};
use raft_kv_grpc::raftkv::rollback_service_server::RollbackService;
use raft_kv_grpc::raftkv::{
    CreatePointRequest, CreatePointResponse, Difference, ListPointsRequest, ListPointsResponse,
    Point, PreviewRollbackRequest, PreviewRollbackResponse, RemovePointRequest,
    RemovePointResponse, RemoveScheduleRequest, RemoveScheduleResponse, RollBackRequest,
    RollBackResponse, Schedule, SetScheduleRequest, SetScheduleResponse,
};
use tonic::{Request, Response, Status};

use super::convert;
use crate::api::response_budget::{BudgetPermit, ResponseBudget};
use crate::api::response_stream::ResponseStream;
use crate::api::status::status;
use crate::api::{EtcdApi, RpcResult};

fn point(point: RollbackPoint) -> Point {
    let (schedule, rollback_to) = match point.origin {
        PointOrigin::Request => (String::new(), String::new()),
        PointOrigin::Schedule { name } => (name, String::new()),
        PointOrigin::Rollback { to, .. } => (String::new(), to),
    };
    Point {
        name: point.name,
        revision: point.revision,
        created: to_millis(point.created),
        expires: point.expires.map_or(0, to_millis),
        author: point.author,
        comment: point.comment,
        schedule,
        rollback_to,
    }
}

fn schedule(status: ScheduleStatus) -> Schedule {
    let PointSchedule { name, every, keep } = status.schedule;
    Schedule { name, every: every.as_secs(), keep, last: status.last.map_or(0, to_millis) }
}

fn part(header: Header, page: DiffPage) -> PreviewRollbackResponse {
    let differences = page.changes.into_iter().map(|difference| Difference {
        key: difference.key,
        then: difference.old.map(convert::key_value),
        now: difference.new.map(convert::key_value),
    });
    PreviewRollbackResponse {
        header: convert::header(Header { revision: page.to, ..header }),
        from: page.from,
        to: page.to,
        differences: differences.collect(),
        created: page.counts.created,
        changed: page.counts.changed,
        deleted: page.counts.deleted,
        compared: page.counts.compared,
        kept_keys: convert::kept_counts(page.counts.kept),
        kept: convert::kept_keys(page.kept),
    }
}

/// In a message, an empty prefix means no prefix.
fn given(prefix: Bytes) -> Option<Bytes> {
    Some(prefix).filter(|prefix| !prefix.is_empty())
}

/// Streams the differences in parts. Each part is read only when the client is ready for it and the
/// response budget has room.
fn all_parts(
    client: LocalMember,
    request: raft_kv::history::DiffRequest,
    budget: ResponseBudget,
) -> impl Stream<Item = (Result<PreviewRollbackResponse, Status>, BudgetPermit)> {
    stream::unfold(Some((client, request, budget)), |state| async move {
        let (client, mut request, budget) = state?;
        let held = budget.take(RESERVED_PAGE_BYTES).await;
        let Reply { header, body: mut page } = match client.diff(request.clone()).await {
            Ok(response) => response,
            Err(error) => return Some(((Err(status(error)), BudgetPermit::default()), None)),
        };

        request.page = page.next.take();
        let part = part(header, page);
        let permit = budget.shrink(held, part.encoded_len());
        Some(((Ok(part), permit), request.page.is_some().then_some((client, request, budget))))
    })
}

#[tonic::async_trait]
impl RollbackService for EtcdApi {
    async fn create_point(
        &self,
        request: Request<CreatePointRequest>,
    ) -> RpcResult<CreatePointResponse> {
        let client = self.client_of(&request)?;
        let CreatePointRequest { name, revision, expires, comment } = request.into_inner();
        let nonzero = |number: i64| Some(number).filter(|number| *number != 0);

        let expires = nonzero(expires).map(|millis| from_millis(millis.max(0)));
        let new = NewPoint::default().at(nonzero(revision)).expires(expires).comment(comment);

        let Reply { header, body: created } =
            client.create_point(&name, new).await.map_err(status)?;
        Ok(Response::new(CreatePointResponse {
            header: convert::header(header),
            point: Some(point(created)),
        }))
    }

    async fn list_points(
        &self,
        request: Request<ListPointsRequest>,
    ) -> RpcResult<ListPointsResponse> {
        let client = self.client_of(&request)?;
        let read = || async {
            let Reply { header, body: list } = client.points().await?;
            let points = list.points.into_iter().map(point).collect();
            let schedules = list.schedules.into_iter().map(schedule).collect();
            Ok(ListPointsResponse { header: convert::header(header), points, schedules })
        };
        self.fetched(&client, read).await.map_err(status)
    }

    async fn remove_point(
        &self,
        request: Request<RemovePointRequest>,
    ) -> RpcResult<RemovePointResponse> {
        let client = self.client_of(&request)?;
        let Reply { header, body: removed } =
            client.remove_point(&request.into_inner().name).await.map_err(status)?;
        Ok(Response::new(RemovePointResponse {
            header: convert::header(header),
            point: Some(point(removed)),
        }))
    }

    async fn set_schedule(
        &self,
        request: Request<SetScheduleRequest>,
    ) -> RpcResult<SetScheduleResponse> {
        let client = self.client_of(&request)?;
        let Schedule { name, every, keep, .. } = request.into_inner().schedule.unwrap_or_default();
        let schedule = PointSchedule { name, every: Duration::from_secs(every), keep };
        let header = client.set_point_schedule(schedule).await.map_err(status)?;
        Ok(Response::new(SetScheduleResponse { header: convert::header(header) }))
    }

    async fn remove_schedule(
        &self,
        request: Request<RemoveScheduleRequest>,
    ) -> RpcResult<RemoveScheduleResponse> {
        let client = self.client_of(&request)?;
        let header =
            client.remove_point_schedule(&request.into_inner().name).await.map_err(status)?;
        Ok(Response::new(RemoveScheduleResponse { header: convert::header(header) }))
    }

    type PreviewRollbackStream = ResponseStream<PreviewRollbackResponse>;

    async fn preview_rollback(
        &self,
        request: Request<PreviewRollbackRequest>,
    ) -> RpcResult<Self::PreviewRollbackStream> {
        let client = self.client_of(&request)?;
        let PreviewRollbackRequest { point, prefix, count_only } = request.into_inner();
        let request =
            raft_kv::history::DiffRequest::since_point(point, given(prefix)).count_only(count_only);
        let budget = self.budget_for(&client);
        Ok(budget.respond_with(all_parts(client, request, budget.clone())))
    }

    async fn roll_back(&self, request: Request<RollBackRequest>) -> RpcResult<RollBackResponse> {
        let client = self.client_of(&request)?;
        let RollBackRequest { point, prefix, keep_secrets } = request.into_inner();
        let secrets = if keep_secrets { SecretRollback::Keep } else { SecretRollback::Check };
        let Reply { header, body: done } =
            client.rollback_with(&point, given(prefix), secrets).await.map_err(status)?;
        Ok(Response::new(RollBackResponse {
            header: convert::header(header),
            to: done.to,
            revision: done.revision,
            compared: done.compared,
            events: done.events,
            undo: done.undo.unwrap_or_default(),
            kept_keys: convert::kept_counts(done.kept),
        }))
    }
}

#[cfg(test)]
mod tests;
