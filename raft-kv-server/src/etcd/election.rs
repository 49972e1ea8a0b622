//! The Election service.

use std::sync::atomic::{AtomicI64, Ordering};

use raft_kv::locks::{CandidateKey, Election};
use raft_kv::serving::RequestPermit;
use raft_kv::{Header, KeyValue, Reply};
use raft_kv_grpc::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, election_server,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::concurrency::{AuthorizedWait, failed};
use super::convert;
use crate::api::response_budget::{BudgetPermit, ResponseBudget};
use crate::api::response_stream::ResponseStream;
use crate::api::{EtcdApi, RpcResult};

fn not_leader() -> Status {
    Status::unknown("election: not leader")
}

fn candidate_key(leader: Option<LeaderKey>) -> Result<CandidateKey, Status> {
    let leader = leader.ok_or_else(|| Status::unknown("\"leader\" field must be provided"))?;
    Ok(CandidateKey { key: leader.key, created: leader.rev, lease: leader.lease })
}

#[tonic::async_trait]
impl election_server::Election for EtcdApi {
    type ObserveStream = ResponseStream<LeaderResponse>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> RpcResult<CampaignResponse> {
        let wait = AuthorizedWait::of(self, &request);
        let client = self.client_of(&request)?;
        let CampaignRequest { name, lease, value } = request.into_inner();
        let election = Election::new(client, &name);
        let candidate = election.join(lease, value.clone()).await.map_err(failed)?;

        if candidate.earlier_value.as_ref().is_some_and(|earlier| *earlier != value) {
            candidate.proclaim(value).await.map_err(failed)?.ok_or_else(not_leader)?;
        }

        let (candidate, _) =
            wait.until_first(election.keys(), candidate).await?.ok_or_else(not_leader)?;

        // As in etcd, this is the header of the candidacy.
        let header = convert::header(candidate.header);
        let CandidateKey { key, created, lease } = candidate.keep();
        Ok(Response::new(CampaignResponse {
            header,
            leader: Some(LeaderKey { name, key, rev: created, lease }),
        }))
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> RpcResult<ProclaimResponse> {
        let client = self.client_of(&request)?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let proclaimed = candidate_key(leader)?.proclaim(&client, value).await.map_err(failed)?;
        let header = proclaimed.ok_or_else(not_leader)?;
        Ok(Response::new(ProclaimResponse { header: convert::header(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> RpcResult<LeaderResponse> {
        let client = self.client_of(&request)?;
        let budget = self.budget_for(&client);
        let election = Election::new(client, &request.into_inner().name);
        match budget.fetch(leader_bytes, || election.leader()).await.map_err(failed)? {
            (Reply { header, body: Some(kv) }, permit) => {
                Ok(budget.respond(leader_response(header, kv), permit))
            }
            (Reply { body: None, .. }, _) => Err(Status::unknown("election: no leader")),
        }
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> RpcResult<Self::ObserveStream> {
        let wait = AuthorizedWait::of(self, &request);
        let client = self.client_of(&request)?;
        let budget = self.budget_for(&client);
        let election = Election::new(client, &request.into_inner().name);
        let (out, responses) = mpsc::channel(2);
        let response = budget.respond_with(ReceiverStream::new(responses));

        let observer = Observer { election, budget, out, reported: AtomicI64::new(0) };
        RequestPermit::current().spawn(async move {
            let Observer { election, out, .. } = &observer;
            let report = |header, kv| observer.report(header, kv);
            let departure = wait.departure();
            let Err(status) = tokio::select! {
                status = departure => Err(status),
                failed = wait.run(election.keys(), None, election.observe(report)) => failed,
                () = out.closed() => return,
            };
            let _ = out.send((Err(status), BudgetPermit::default())).await;
        });
        Ok(response)
    }

    async fn resign(&self, request: Request<ResignRequest>) -> RpcResult<ResignResponse> {
        let client = self.client_of(&request)?;
        let header =
            candidate_key(request.into_inner().leader)?.resign(&client).await.map_err(failed)?;
        Ok(Response::new(ResignResponse { header: convert::header(header) }))
    }
}

/// Sends the leaders of an election to one caller.
struct Observer {
    election: Election,
    budget: ResponseBudget,
    out: mpsc::Sender<(Result<LeaderResponse, Status>, BudgetPermit)>,
    /// The revision of the last response.
    reported: AtomicI64,
}

impl Observer {
    /// Reports a new leader. If it has to wait for budget, it reports the leader at the end of the
    /// wait, and skips the values in between.
    async fn report(&self, header: Header, kv: KeyValue) {
        if header.revision <= self.reported.load(Ordering::Relaxed) {
            return;
        }

        let leader = Reply { header, body: Some(kv) };
        let held = self.budget.hold(leader, leader_bytes, || self.election.leader());
        let response = match Box::pin(held).await {
            Ok((Reply { header, body: leader }, permit)) => {
                self.reported.store(header.revision, Ordering::Relaxed);
                let Some(kv) = leader else { return };
                (Ok(leader_response(header, kv)), permit)
            }
            Err(error) => (Err(failed(error)), BudgetPermit::default()),
        };
        let _ = self.out.send(response).await;
    }
}

fn leader_bytes(leader: &Reply<Option<KeyValue>>) -> usize {
    convert::kvs_bytes(&leader.body)
}

fn leader_response(header: Header, kv: KeyValue) -> LeaderResponse {
    LeaderResponse { header: convert::header(header), kv: Some(convert::key_value(kv)) }
}
