//! The Lock service. The caller with the oldest key under the name of the lock holds it. A lock
//! whose key was deleted with its lease must never be reported as held.

use bytes::Bytes;
use raft_kv::{DeleteRequest, KeyRange};
use raft_kv_grpc::v3lockpb::lock_server::Lock;
use raft_kv_grpc::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::concurrency::{self, AuthorizedWait, QueueEntry, failed};
use super::convert;
use crate::api::EtcdApi;

/// The Lock service of a member.
#[derive(Clone, Debug)]
pub struct LockService {
    etcd: EtcdApi,
}

impl LockService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        Self { etcd }
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let wait = AuthorizedWait::of(&self.etcd, &request);
        let client = self.etcd.client_of(&request)?;
        let LockRequest { name, lease } = request.into_inner();
        let lease = concurrency::lease(&client, lease).await?;
        let prefix = concurrency::prefix(&name);
        let entry = QueueEntry::take(&client, &prefix, lease, Bytes::new()).await?;
        let (header, held) = wait.run(&prefix, Some(&entry.key), entry.wait_until_first(&prefix)).await?;
        if !held {
            return Err(Status::unknown("mutex: session is expired"));
        }
        let key = entry.key.clone();
        entry.keep();
        Ok(Response::new(LockResponse { header: convert::header(header), key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let client = self.etcd.client_of(&request)?;
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(Status::unknown("etcdserver: key is not provided"));
        }
        let delete = DeleteRequest { range: KeyRange::key(key), prev_kv: false };
        let (header, _) = client.delete_with(delete).await.map_err(failed)?;
        Ok(Response::new(UnlockResponse { header: convert::header(header) }))
    }
}
