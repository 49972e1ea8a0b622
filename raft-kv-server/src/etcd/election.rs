//! The Election service. The candidate with the oldest key under the name of the election is the
//! leader, and the value of the key is its proclamation. A leader whose key no longer exists must
//! never be reported.

use bytes::Bytes;
use raft_kv::{
    DeleteRequest, EventKind, Header, KeyRange, KeyValue, LocalMember, PutRequest, RangeRequest, SortOrder,
    SortTarget, Txn, TxnOp, WatchBatch, WatchRequest,
};
use raft_kv_grpc::v3electionpb::election_server::Election;
use raft_kv_grpc::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::concurrency::{self, AuthorizedWait, QueueEntry, created_at, failed, with_current_auth};
use super::convert;
use crate::api::EtcdApi;

/// The Election service of a member.
#[derive(Clone, Debug)]
pub struct ElectionService {
    etcd: EtcdApi,
}

impl ElectionService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        Self { etcd }
    }
}

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn leader_missing() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

#[tonic::async_trait]
impl Election for ElectionService {
    type ObserveStream = ReceiverStream<Result<LeaderResponse, Status>>;

    async fn campaign(
        &self,
        request: Request<CampaignRequest>,
    ) -> Result<Response<CampaignResponse>, Status> {
        let wait = AuthorizedWait::of(&self.etcd, &request);
        let client = self.etcd.client_of(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let lease = concurrency::lease(&client, lease).await?;
        let prefix = concurrency::prefix(&name);
        let entry = QueueEntry::take(&client, &prefix, lease, value.clone()).await?;
        let key = LeaderKey { name: name.clone(), key: entry.key.clone(), rev: entry.created, lease };
        if entry.before.as_ref().is_some_and(|before| before.value != value) {
            proclaim(&client, &key, value).await?;
        }
        let first = entry.wait_until_first(&prefix);
        let (_, elected) = wait.run(&prefix, Some(&entry.key), first).await?;
        if !elected {
            return Err(not_leader());
        }
        // As in etcd, this is the header of the candidacy.
        let header = convert::header(entry.header);
        entry.keep();
        Ok(Response::new(CampaignResponse { header, leader: Some(key) }))
    }

    async fn proclaim(
        &self,
        request: Request<ProclaimRequest>,
    ) -> Result<Response<ProclaimResponse>, Status> {
        let client = self.etcd.client_of(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let header = proclaim(&client, &leader.ok_or_else(leader_missing)?, value).await?;
        Ok(Response::new(ProclaimResponse { header: convert::header(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let client = self.etcd.client_of(&request)?;
        let prefix = concurrency::prefix(&request.into_inner().name);
        match oldest(&client, &prefix).await? {
            (header, Some(kv)) => Ok(Response::new(leader_response(header, kv))),
            (_, None) => Err(Status::unknown("election: no leader")),
        }
    }

    async fn observe(
        &self,
        request: Request<LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let wait = AuthorizedWait::of(&self.etcd, &request);
        let client = self.etcd.client_of(&request)?;
        let prefix = concurrency::prefix(&request.into_inner().name);
        let (out, responses) = mpsc::channel(2);
        tokio::spawn(async move {
            let observed = tokio::select! {
                observed = wait.run(&prefix, None, observe(&client, &prefix, &out)) => observed,
                () = out.closed() => return,
            };
            if let Err(status) = observed {
                let _ = out.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(responses)))
    }

    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let client = self.etcd.client_of(&request)?;
        let leader = request.into_inner().leader.ok_or_else(leader_missing)?;
        let delete = DeleteRequest { range: KeyRange::key(leader.key.clone()), prev_kv: false };
        let request = Txn {
            compares: vec![created_at(&leader.key, leader.rev)],
            success: vec![TxnOp::Delete(delete)],
            failure: Vec::new(),
        };
        // If the caller is not the leader (any more), nothing is left to resign.
        let (header, _) = client.txn(request).await.map_err(failed)?;
        Ok(Response::new(ResignResponse { header: convert::header(header) }))
    }
}

fn leader_response(header: Header, kv: KeyValue) -> LeaderResponse {
    LeaderResponse { header: convert::header(header), kv: Some(convert::key_value(kv)) }
}

/// Changes the proclaimed value if the key still belongs to the leader.
async fn proclaim(client: &LocalMember, leader: &LeaderKey, value: Bytes) -> Result<Header, Status> {
    let put = PutRequest { key: leader.key.clone(), value, lease: leader.lease, ..PutRequest::default() };
    let request = Txn {
        compares: vec![created_at(&leader.key, leader.rev)],
        success: vec![TxnOp::Put(put)],
        failure: Vec::new(),
    };
    match client.txn(request).await.map_err(failed)? {
        (header, response) if response.succeeded => Ok(header),
        _ => Err(not_leader()),
    }
}

/// The key of the leader, if there is one.
async fn oldest(client: &LocalMember, prefix: &Bytes) -> Result<(Header, Option<KeyValue>), Status> {
    let request = RangeRequest {
        range: KeyRange::prefix(prefix.clone()),
        limit: 1,
        sort_order: SortOrder::Ascend,
        sort_target: SortTarget::Create,
        ..RangeRequest::default()
    };
    let (header, response) =
        with_current_auth(client, request, |now, request| async move { now.range(request).await }).await?;
    Ok((header, response.kvs.into_iter().next()))
}

/// Sends each leader and the values it proclaims. Intermediate values can be missed, the newest one
/// cannot.
async fn observe(
    client: &LocalMember,
    prefix: &Bytes,
    out: &mpsc::Sender<Result<LeaderResponse, Status>>,
) -> Result<(), Status> {
    loop {
        let (header, leader) = oldest(client, prefix).await?;
        // Without a leader, any new key under the prefix ends the watch, and the leader is looked
        // up again.
        let range = match &leader {
            Some(kv) => KeyRange::key(kv.key.clone()),
            None => KeyRange::prefix(prefix.clone()),
        };
        let led = leader.is_some();
        if let Some(kv) = leader
            && out.send(Ok(leader_response(header, kv))).await.is_err()
        {
            return Ok(());
        }
        let start_revision = header.revision + 1;
        let request = WatchRequest { range, start_revision, ..WatchRequest::default() };
        let mut watch =
            with_current_auth(client, request, |now, request| async move { now.watch(request).await })
                .await?;
        'led: while let Some(batch) = watch.next().await.map_err(failed)? {
            let changes = match batch {
                WatchBatch::Changes(changes) => changes,
                WatchBatch::Part(change) => vec![change],
                WatchBatch::Progress(_) | WatchBatch::Compacted(_) => continue,
            };
            for change in changes {
                let header = Header { revision: change.revision, ..header };
                for event in change.events {
                    if event.kind == EventKind::Delete || !led {
                        break 'led;
                    }
                    if out.send(Ok(leader_response(header, event.kv))).await.is_err() {
                        return Ok(());
                    }
                }
            }
        }
    }
}
