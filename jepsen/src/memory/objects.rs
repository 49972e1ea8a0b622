//! The requests of an orchestrator at their largest: objects, their indexes and watches, and
//! workers that all need the same object.

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use raft_kv::Role;
use raft_kv::orchestration::{Object, ObjectKey, Task};
use raft_kv::serving::limits::{MAX_CLIENT_MESSAGE_BYTES, MAX_REQUEST_ITEMS, MAX_SPEC_BYTES};
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::task_service_client::TaskServiceClient;
use raft_kv_grpc::worker_client::WorkerClient;
use raft_kv_grpc::{orchestration_messages as messages, raftkv as pb};
use tonic::Code;

use super::requests::{CLIENTS, Requests, WRITERS, message, text};

/// The kind with many objects. They all have the same port.
const MANY: &str = "service";
const OBJECTS: usize = 400;
/// The kind with one object.
const ONE: &str = "config";
/// The number of watches, and of workers, that receive that object.
const RECEIVERS: usize = 300;

impl Requests {
    pub async fn create_objects(&self) -> Result<(), String> {
        let client = StateServiceClient::new(self.channel().await?);
        let padding = "x".repeat(MAX_SPEC_BYTES - 100);
        let spec = Bytes::from(format!(r#"{{"port":80,"padding":"{padding}"}}"#));

        let all = (0..OBJECTS).map(|number| (MANY, number.to_string()));
        let creates = stream::iter(all.chain([(ONE, ONE.to_owned())])).map(async |(kind, id)| {
            let object = Object::new(ObjectKey::new(kind, &id), id, spec.clone());
            let create = pb::change::Change::Create(messages::object(object));
            client.clone().apply(messages::apply_one(create)).await
        });
        creates.buffer_unordered(WRITERS / 2).try_for_each(async |_| Ok(())).await.map_err(message)
    }

    /// Adds an index that all objects violate, and removes it.
    pub async fn index_objects(&self) -> Result<(), String> {
        let mut client = StateServiceClient::new(self.channel().await?);
        let add = pb::AddIndexRequest {
            kind: MANY.into(),
            name: "port".into(),
            path: "/port".into(),
            unique: true,
            ..Default::default()
        };
        let conflicts =
            client.add_index(add.clone()).await.map_err(message)?.into_inner().conflicts;
        if conflicts.len() != 1 {
            return Err(format!("the conflicts are {conflicts:?}"));
        }

        let remove =
            pb::RemoveIndexRequest { kind: add.kind, name: add.name, ..Default::default() };
        client.remove_index(remove).await.map(drop).map_err(message)
    }

    /// Gets all objects at once, and lists them on several connections.
    pub async fn read_objects(&self) -> Result<(), String> {
        let client = StateServiceClient::new(self.channel().await?);
        let get = async |number: usize| {
            let id = number.to_string();
            let request = pb::GetObjectRequest { kind: MANY.into(), id, ..Default::default() };
            client.clone().get_object(request).await.map(drop).map_err(message)
        };
        try_join_all((0..OBJECTS).map(get)).await?;

        let list = async |_| {
            let request = pb::ListObjectsRequest { kind: MANY.into(), ..Default::default() };
            StateServiceClient::new(self.channel().await?)
                .list_objects(request)
                .await
                .map(drop)
                .map_err(message)
        };
        try_join_all((0..CLIENTS).map(list)).await.map(drop)
    }

    /// Opens watches that stay idle after one large message.
    pub async fn watch_objects(&self) -> Result<(), String> {
        let mut client = StateServiceClient::new(self.channel().await?);
        let mut watches = Vec::new();
        for _ in 0..RECEIVERS {
            let request = pb::WatchObjectsRequest { kind: ONE.into(), ..Default::default() };
            let mut watch = client.watch_objects(request).await.map_err(message)?.into_inner();
            watch.message().await.map_err(message)?.ok_or("a watch has ended")?;
            watches.push(watch);
        }
        Ok(())
    }

    /// Connects workers at once whose tasks need the same large object.
    pub async fn connect_workers(&self) -> Result<(), String> {
        let token = self.client.join_token(Role::Worker).await.map_err(text)?;
        let endpoints = vec![self.directory.grpc_addr(self.member).to_owned()];
        let mut tasks = TaskServiceClient::new(self.channel().await?);

        let mut workers = Vec::new();
        for number in 0..RECEIVERS {
            let name = format!("worker-{number}");
            let credentials = raft_kv_worker::certificate::enroll(&token, &endpoints, &name)
                .await
                .map_err(text)?;
            let node = credentials.identity().map_err(text)?.node;
            let worker = WorkerClient::new(endpoints.clone(), &credentials, Bytes::new());
            workers.push(worker.map_err(text)?);

            let task = Task::new("0", number as u64, "").assigned(node);
            let task = Some(messages::task(task.refs(vec![ObjectKey::new(ONE, ONE)])));
            let request = pb::CreateTaskRequest { task, ..Default::default() };
            tasks.create_task(request).await.map_err(message)?;
        }

        let receive = async |worker: &mut WorkerClient| {
            while worker.objects().is_empty() {
                worker.next().await.map_err(text)?;
            }
            Ok(())
        };
        try_join_all(workers.iter_mut().map(receive)).await.map(drop)
    }

    /// Sends requests that are short, but large once they are decoded. All are invalid.
    pub async fn apply_empty_changes(&self) -> Result<(), String> {
        let apply = async |changes: usize| {
            let changes = vec![pb::Change::default(); changes];
            let request = pb::ApplyRequest { changes, ..Default::default() };
            match StateServiceClient::new(self.channel().await?).apply(request).await {
                Err(status) if status.code() == Code::InvalidArgument => Ok(()),
                other => Err(format!("the response was {other:?}")),
            }
        };
        try_join_all([MAX_REQUEST_ITEMS; CLIENTS].map(&apply)).await?;
        apply(MAX_CLIENT_MESSAGE_BYTES / 2).await
    }
}
