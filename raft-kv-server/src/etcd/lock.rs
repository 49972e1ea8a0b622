//! The Lock service. A lock is an election without values.

use bytes::Bytes;
use raft_kv::DeleteRequest;
use raft_kv::locks::Election;
use raft_kv_grpc::v3lockpb::lock_server::Lock;
use raft_kv_grpc::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use tonic::{Request, Response, Status};

use super::concurrency::{AuthorizedWait, failed};
use super::convert;
use crate::api::{EtcdApi, RpcResult};

#[tonic::async_trait]
impl Lock for EtcdApi {
    async fn lock(&self, request: Request<LockRequest>) -> RpcResult<LockResponse> {
        let wait = AuthorizedWait::of(self, &request);
        let client = self.client_of(&request)?;
        let LockRequest { name, lease } = request.into_inner();

        let lock = Election::new(client, &name);
        let waiter = lock.join(lease, Bytes::new()).await.map_err(failed)?;
        let held = wait.until_first(lock.keys(), waiter).await?;
        let (waiter, header) = held.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        let key = waiter.keep().key;
        Ok(Response::new(LockResponse { header: convert::header(header), key }))
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> RpcResult<UnlockResponse> {
        let client = self.client_of(&request)?;
        let key = request.into_inner().key;
        if key.is_empty() {
            return Err(Status::unknown("etcdserver: key is not provided"));
        }

        let delete = DeleteRequest::key(key);
        let header = client.delete_with(delete).await.map_err(failed)?.header;
        Ok(Response::new(UnlockResponse { header: convert::header(header) }))
    }
}
