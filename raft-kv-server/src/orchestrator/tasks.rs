//! The Tasks service, for an orchestrator's tasks and nodes. The `orchestration` module in the
//! `raft-kv` crate enforces the rules.

use std::time::Duration;

use raft_kv::certificates::IssuedFor;
use raft_kv::orchestration::{Change, Changed, FollowTarget, TaskBy};
use raft_kv::serving::limits::{JOIN_TOKEN_VALIDITY, RESERVED_PAGE_BYTES};
use raft_kv::{Rejection, Role};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::list_tasks_request::By;
use raft_kv_grpc::raftkv::task_service_server::TaskService;
use raft_kv_grpc::raftkv::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, CreateTaskRequest, CreateTaskResponse,
    DeleteNodeRequest, DeleteNodeResponse, GetNodeRequest, GetNodeResponse, GetTaskRequest,
    GetTaskResponse, JoinTokenKind, ListNodesRequest, ListNodesResponse, ListTasksRequest,
    ListTasksResponse, RevokeNodeRequest, RevokeNodeResponse, SetNodeDownRequest,
    SetNodeDownResponse, SetTaskStatusRequest, SetTaskStatusResponse, TrimTasksRequest,
    TrimTasksResponse, UpdateNodeRequest, UpdateNodeResponse, WatchNodesRequest,
    WatchNodesResponse, WatchTasksRequest, WatchTasksResponse,
};
use tonic::{Request, Response};

use super::service::{self, rejected, status};
use crate::api::response_stream::ResponseStream;
use crate::api::{EtcdApi, RpcResult};

fn by(by: Option<By>) -> Result<TaskBy, Rejection> {
    Ok(match by {
        None => TaskBy::All,
        Some(By::Node(id)) => TaskBy::Worker(messages::to_node(&id)?),
        Some(By::Service(service)) => TaskBy::Service(service),
        Some(By::Slot(slot)) => TaskBy::Slot(slot.service, slot.slot),
        Some(By::Desired(number)) => TaskBy::Desired(messages::to_state(number)?),
        Some(By::Label(label)) => {
            let (name, value) = messages::to_label(label);
            TaskBy::Label(name, value)
        }
    })
}

#[tonic::async_trait]
impl TaskService for EtcdApi {
    async fn create_task(
        &self,
        request: Request<CreateTaskRequest>,
    ) -> RpcResult<CreateTaskResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let CreateTaskRequest { task, history, .. } = request.into_inner();
        let task = messages::to_task(task).map_err(rejected)?;
        let change = Change::CreateTask(task, history.map(|keep| keep as usize));

        match orchestrator.batch(vec![change]).await.map_err(status)?.1.pop() {
            Some(Changed::Task(task)) => {
                Ok(reserved.respond(CreateTaskResponse { task: Some(messages::task(task)) }))
            }
            other => unreachable!("a new task resulted in {other:?}"),
        }
    }

    async fn set_task_status(
        &self,
        request: Request<SetTaskStatusRequest>,
    ) -> RpcResult<SetTaskStatusResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let SetTaskStatusRequest { id, status: new_status, .. } = request.into_inner();
        let new_status = messages::to_status(new_status).map_err(rejected)?;
        orchestrator.set_task_status(&id, new_status).await.map_err(status)?;
        Ok(reserved.respond(SetTaskStatusResponse {}))
    }

    async fn get_task(&self, request: Request<GetTaskRequest>) -> RpcResult<GetTaskResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let id = request.into_inner().id;

        let missing = || Rejection::ObjectNotFound { what: format!("task {id}") };
        let read = || async {
            let found = orchestrator.task(&id).await?.ok_or_else(missing)?;
            Ok(GetTaskResponse { task: Some(messages::task(found)) })
        };
        self.fetched(&client, read).await.map_err(status)
    }

    async fn list_tasks(&self, request: Request<ListTasksRequest>) -> RpcResult<ListTasksResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let ListTasksRequest { by: which, after, limit } = request.into_inner();
        let which = by(which).map_err(rejected)?;

        let read = async {
            let listed =
                orchestrator.tasks(which, service::page(after, limit)).await.map_err(status)?;
            Ok(ListTasksResponse {
                tasks: listed.items.into_iter().map(messages::task).collect(),
                revision: listed.revision,
                next: listed.next.unwrap_or_default(),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    type WatchTasksStream = ResponseStream<WatchTasksResponse>;

    async fn watch_tasks(
        &self,
        request: Request<WatchTasksRequest>,
    ) -> RpcResult<Self::WatchTasksStream> {
        let after = request.get_ref().after_revision;
        service::stream(self, &request, FollowTarget::Tasks, after, messages::tasks_changed)
    }

    async fn trim_tasks(&self, request: Request<TrimTasksRequest>) -> RpcResult<TrimTasksResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let TrimTasksRequest { service, slot, keep, .. } = request.into_inner();
        let removed = orchestrator.trim(&service, slot, keep as usize).await.map_err(status)?;
        Ok(reserved.respond(TrimTasksResponse { removed: removed as u64 }))
    }

    async fn get_node(&self, request: Request<GetNodeRequest>) -> RpcResult<GetNodeResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let id = messages::to_node(&request.into_inner().id).map_err(rejected)?;

        let missing = || Rejection::ObjectNotFound { what: format!("node {id}") };
        let read = || async {
            let worker = orchestrator.worker(id).await?.ok_or_else(missing)?;
            Ok(GetNodeResponse { node: Some(messages::node(worker)) })
        };
        self.fetched(&client, read).await.map_err(status)
    }

    async fn list_nodes(&self, request: Request<ListNodesRequest>) -> RpcResult<ListNodesResponse> {
        let client = self.client_of(&request)?;
        let orchestrator = service::as_caller(&client);
        let ListNodesRequest { after, limit } = request.into_inner();

        let read = async {
            let listed = orchestrator.workers(service::page(after, limit)).await.map_err(status)?;
            Ok(ListNodesResponse {
                nodes: listed.items.into_iter().map(messages::node).collect(),
                revision: listed.revision,
                next: listed.next.unwrap_or_default(),
            })
        };
        self.reserved(&client, RESERVED_PAGE_BYTES, read).await
    }

    type WatchNodesStream = ResponseStream<WatchNodesResponse>;

    async fn watch_nodes(
        &self,
        request: Request<WatchNodesRequest>,
    ) -> RpcResult<Self::WatchNodesStream> {
        let after = request.get_ref().after_revision;
        service::stream(self, &request, FollowTarget::Workers, after, messages::nodes_changed)
    }

    async fn update_node(
        &self,
        request: Request<UpdateNodeRequest>,
    ) -> RpcResult<UpdateNodeResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let record = messages::to_node_record(request.into_inner().node).map_err(rejected)?;
        let node = orchestrator.update_worker(record).await.map_err(status)?;
        Ok(reserved.respond(UpdateNodeResponse { node: Some(messages::node(node)) }))
    }

    async fn set_node_down(
        &self,
        request: Request<SetNodeDownRequest>,
    ) -> RpcResult<SetNodeDownResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let id = messages::to_node(&request.into_inner().id).map_err(rejected)?;
        let node = orchestrator.declare_worker_down(id).await.map_err(status)?;
        Ok(reserved.respond(SetNodeDownResponse { node: Some(messages::node(node)) }))
    }

    async fn delete_node(
        &self,
        request: Request<DeleteNodeRequest>,
    ) -> RpcResult<DeleteNodeResponse> {
        let (orchestrator, reserved) = service::changing(self, &request).await?;
        let id = messages::to_node(&request.into_inner().id).map_err(rejected)?;
        orchestrator.delete_worker(id).await.map_err(status)?;
        Ok(reserved.respond(DeleteNodeResponse {}))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> RpcResult<CreateJoinTokenResponse> {
        // Unlike tasks, tokens are changed with the caller's own permissions.
        let caller = self.client_of(&request)?;
        let request = request.into_inner();
        let (role, issued_for) = match request.kind() {
            JoinTokenKind::Worker => (Role::Worker, IssuedFor::Anyone),
            JoinTokenKind::Orchestrator => (Role::Client, IssuedFor::Orchestrator),
            JoinTokenKind::Client => (Role::Client, IssuedFor::Anyone),
            JoinTokenKind::Member => (Role::Manager, IssuedFor::Anyone),
            JoinTokenKind::Unspecified => {
                let why = "it is missing or unknown; say what kind of node the token is for";
                return Err(rejected(Rejection::invalid("kind", why)));
            }
        };
        let ttl = match request.ttl_seconds {
            0 => JOIN_TOKEN_VALIDITY,
            seconds => Duration::from_secs(seconds),
        };

        let created =
            caller.create_token(role, issued_for, &request.label, Some(ttl), Some(request.uses));
        let (id, token) = created.await.map_err(status)?;
        Ok(Response::new(CreateJoinTokenResponse { id, token }))
    }

    async fn revoke_node(
        &self,
        request: Request<RevokeNodeRequest>,
    ) -> RpcResult<RevokeNodeResponse> {
        let caller = self.client_of(&request)?;
        let id = messages::to_node(&request.into_inner().id).map_err(rejected)?;
        caller.remove_node(id).await.map_err(status)?;
        Ok(Response::new(RevokeNodeResponse {}))
    }
}
