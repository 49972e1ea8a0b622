//! The State service, for an orchestrator's objects. The `orchestration` module in the `raft-kv`
//! crate enforces the rules.

use raft_kv::Rejection;
use raft_kv::orchestration::{Fence, FollowTarget, Index, ObjectBy, ObjectKey};
use raft_kv::serving::limits::RESERVED_PAGE_BYTES;
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::state_service_server::StateService;
use raft_kv_grpc::raftkv::{
    AcquireFenceRequest, AcquireFenceResponse, AddIndexRequest, AddIndexResponse, ApplyRequest,
    ApplyResponse, GetObjectRequest, GetObjectResponse, ListObjectsRequest, ListObjectsResponse,
    RemoveIndexRequest, RemoveIndexResponse, SetObjectStatusRequest, SetObjectStatusResponse,
    WatchObjectsRequest, WatchObjectsResponse,
};
use tonic::{Request, Response};

use super::service::{self, rejected, status};
use crate::api::response_stream::ResponseStream;
use crate::api::{EtcdApi, RpcResult};

#[tonic::async_trait]
impl StateService for EtcdApi {
    async fn set_object_status(
        &self,
        request: Request<SetObjectStatusRequest>,
    ) -> RpcResult<SetObjectStatusResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let SetObjectStatusRequest { key, status: new_status, .. } = request.into_inner();
        let key = messages::to_reference(messages::needed(key, "object's key").map_err(rejected)?);
        orchestrator.set_status(&key, new_status).await.map_err(status)?;
        Ok(reserved.respond(SetObjectStatusResponse {}))
    }

    async fn get_object(&self, request: Request<GetObjectRequest>) -> RpcResult<GetObjectResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let GetObjectRequest { kind, id, name } = request.into_inner();
        if id.is_empty() == name.is_empty() {
            return Err(rejected(Rejection::invalid("object", "specify either an ID or a name")));
        }

        let read = || async {
            let found = if name.is_empty() {
                orchestrator.object(&ObjectKey::new(&kind, &id)).await?
            } else {
                orchestrator.object_named(&kind, &name).await?
            };
            let missing = || Rejection::ObjectNotFound { what: format!("{kind} {id}{name}") };
            Ok(GetObjectResponse { object: Some(messages::object(found.ok_or_else(missing)?)) })
        };
        self.fetched(&client, read).await.map_err(status)
    }

    async fn list_objects(
        &self,
        request: Request<ListObjectsRequest>,
    ) -> RpcResult<ListObjectsResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let ListObjectsRequest { kind, label, refers_to, index, after, limit } =
            request.into_inner();

        let by = match (label, refers_to, index) {
            (None, None, None) => ObjectBy::All,
            (Some(label), None, None) => ObjectBy::Label(label.name, label.value),
            (None, Some(to), None) => ObjectBy::Ref(messages::to_reference(to)),
            (None, None, Some(index)) => ObjectBy::Index(index.name, index.value),
            _ => {
                return Err(rejected(Rejection::invalid(
                    "list",
                    "specify only one of a label, a reference and an index",
                )));
            }
        };

        let read = async {
            let listed = orchestrator
                .objects(&kind, by, service::page(after, limit))
                .await
                .map_err(status)?;
            Ok(ListObjectsResponse {
                objects: listed.items.into_iter().map(messages::object).collect(),
                revision: listed.revision,
                next: listed.next.unwrap_or_default(),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    async fn add_index(&self, request: Request<AddIndexRequest>) -> RpcResult<AddIndexResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let AddIndexRequest { kind, name, path, unique, refers_to, .. } = request.into_inner();
        let index = Index::from_parts(name, path, unique, refers_to);
        let conflicts = orchestrator.add_indexes(&kind, &[index]).await.map_err(status)?;
        Ok(reserved.respond(AddIndexResponse { conflicts }))
    }

    async fn remove_index(
        &self,
        request: Request<RemoveIndexRequest>,
    ) -> RpcResult<RemoveIndexResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let RemoveIndexRequest { kind, name, .. } = request.into_inner();
        orchestrator.remove_index(&kind, &name).await.map_err(status)?;
        Ok(reserved.respond(RemoveIndexResponse {}))
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> RpcResult<ApplyResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let ApplyRequest { changes, independent, .. } = request.into_inner();
        let changes = changes.into_iter().map(messages::to_change);
        let changes = changes.collect::<Result<Vec<_>, _>>().map_err(rejected)?;

        let (revision, changed) = if independent {
            (orchestrator.apply_all(changes).await.map_err(status)?, Vec::new())
        } else {
            orchestrator.batch(changes).await.map_err(status)?
        };
        let changed = changed.into_iter().map(messages::changed).collect();
        Ok(reserved.respond(ApplyResponse { revision, changed }))
    }

    async fn acquire_fence(
        &self,
        request: Request<AcquireFenceRequest>,
    ) -> RpcResult<AcquireFenceResponse> {
        let own = service::allowed(self, &request).await?;
        let AcquireFenceRequest { name, term } = request.into_inner();
        Fence::acquire(&own, service::fence_name(&name), term).await.map_err(status)?;
        Ok(Response::new(AcquireFenceResponse {}))
    }

    type WatchObjectsStream = ResponseStream<WatchObjectsResponse>;

    async fn watch_objects(
        &self,
        request: Request<WatchObjectsRequest>,
    ) -> RpcResult<Self::WatchObjectsStream> {
        let WatchObjectsRequest { kind, after_revision } = request.get_ref().clone();
        service::stream(
            self,
            &request,
            FollowTarget::Objects(kind),
            after_revision,
            messages::objects_changed,
        )
    }
}
