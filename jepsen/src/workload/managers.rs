//! Managers that run their own election. The winner changes objects under a fence, whose term is
//! the revision of its candidacy. Former leaders keep trying with their old terms.
//!
//! The detail of both operations is the term. In `fenced`, `swapped` is true if the change was
//! made, and false if the fence rejected it.

use std::time::Duration;

use raft_kv::orchestration::{Object, ObjectKey, Orchestrator, SystemClock};
use raft_kv::{Client, Error, Header, RangeRequest, Rejection};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::change::Change;
use raft_kv_grpc::raftkv::state_service_client::StateServiceClient;
use raft_kv_grpc::raftkv::{self, AcquireFenceRequest, ApplyRequest, ObjectDeletion};
use raft_kv_grpc::v3electionpb::CampaignRequest;
use raft_kv_grpc::v3electionpb::election_client::ElectionClient;
use rand::RngExt;
use tonic::transport::Channel;

use super::client::grpc;
use super::{RecordingClient, Runner, Workload};
use crate::checker::workloads::ELECTION;
use crate::history::{Detail, Event, Function};

/// The `managers` workload.
pub static WORKLOAD: Workload = Workload {
    name: "managers",
    about: "Managers that elect a leader, which changes objects under its fence",
    prefix: ELECTION,
    runner: Runner::Clients(|client| Box::pin(run(client))),
    minimum: |run| vec![(Function::Campaign, run.seconds / 5), (Function::Fenced, run.seconds / 2)],
    final_check: None,
};

/// TTL of a candidate's lease.
const TTL: Duration = Duration::from_secs(2);
/// Number of changes by each leader, and of objects.
const CHANGES: usize = 3;
const OBJECTS: u32 = 8;

async fn run(mut client: RecordingClient) {
    let mut former = None;
    while !client.is_over() {
        client.think().await;
        let Some(connection) = client.connection().await else { continue };
        let Ok(lease) = connection.grant_lease(TTL).await else { continue };

        let won = campaign(&mut client, lease).await;
        for term in won.into_iter().flat_map(|term| [term; CHANGES]).chain(former) {
            write(&mut client, term).await;
            client.think().await;
        }

        former = won.or(former);
        // If this fails, the lease expires.
        let _ = connection.revoke_lease(lease).await;
    }
}

/// Waits until this manager leads, and returns its term.
async fn campaign(client: &mut RecordingClient, lease: i64) -> Option<u64> {
    let mut election = ElectionClient::new(client.channel().await?);
    let request = CampaignRequest {
        name: ELECTION.trim_end_matches('/').into(),
        lease,
        ..Default::default()
    };
    let operation = async |connection: Client| {
        let won = grpc(election.campaign(request)).await?;
        // As in etcd, the response has the revision of the candidacy, so read the revision of the
        // victory separately.
        let header = connection.range(RangeRequest::key(ELECTION)).await?.header;
        Ok((header, won.leader.unwrap_or_default().rev))
    };
    let response = |end: &mut Event, term| end.detail = Some(Detail::new(&term));
    client.operate(Event::new(Function::Campaign), operation, response).await?.detail().ok()
}

/// Creates, updates or deletes an object. A rollback may change it at the same time.
async fn write(client: &mut RecordingClient, term: u64) {
    let Some(channel) = client.channel().await else { return };
    let key = ObjectKey::new("service", client.rng().random_range(0..OBJECTS).to_string());
    let (spec, delete) = (client.rng().random::<u64>().to_string(), client.rng().random_bool(0.3));

    let operation = async |connection: Client| {
        let change = match Orchestrator::new(connection, SystemClock).object(&key).await? {
            None => {
                Change::Create(messages::object(Object::new(key.clone(), key.id.clone(), spec)))
            }
            Some(Object { key, version, .. }) if delete => {
                let key = Some(messages::reference(key));
                Change::Delete(ObjectDeletion { key, version })
            }
            Some(object) => {
                Change::Update(messages::object(Object { spec: spec.into(), ..object }))
            }
        };

        // A former leader cannot acquire the fence, but tries its change anyway.
        let acquire = AcquireFenceRequest { term, ..Default::default() };
        match grpc(StateServiceClient::new(channel.clone()).acquire_fence(acquire)).await {
            Ok(_) | Err(Error::Rejected(Rejection::Fenced { .. })) => {}
            Err(error) => return Err(error),
        }
        Ok((Header::default(), apply(channel, term, change).await?))
    };

    let invoke = Event::new(Function::Fenced).with_detail(&term);
    client.operate(invoke, operation, |end, is_made| end.swapped = Some(is_made)).await;
}

/// Makes a change under the fence. Returns false if the fence rejects it.
pub(super) async fn apply(channel: Channel, fence: u64, change: Change) -> Result<bool, Error> {
    let changes = vec![raftkv::Change { change: Some(change) }];
    match grpc(StateServiceClient::new(channel).apply(ApplyRequest {
        changes,
        fence,
        ..Default::default()
    }))
    .await
    {
        Ok(_) => Ok(true),
        Err(Error::Rejected(Rejection::Fenced { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}
