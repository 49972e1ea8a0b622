//! The Lease service.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use raft_kv::serving::RequestPermit;
use raft_kv::serving::limits::{LOGIN_TIMEOUT, MAX_RESPONSE_BYTES};
use raft_kv::{Error, LocalMember, NotDone, Rejection, Reply};
use raft_kv_grpc::etcdserverpb::lease_server::Lease;
use raft_kv_grpc::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status, Streaming};

use super::convert;
use crate::api::departure::{Departure, first_of};
use crate::api::status::status;
use crate::api::{EtcdApi, RpcResult, Sender};

/// Maximum number of concurrent renewals of one stream. The responses keep the order of the
/// requests.
const MAX_CONCURRENT_RENEWALS: usize = 64;
/// The memory that a renewal in progress needs, in bytes.
const RENEWAL_BYTES: usize = 8 * 1024;
/// The error that sends a client to another member. It differs from etcd's text, which would make
/// the Go client give up its leases; see [`departure`](crate::api::departure).
const RENEW_ELSEWHERE: &str = "etcdserver: no leader at this member; renew at another one";
/// Pause before a renewal is retried because the member was overloaded.
const OVERLOAD_PAUSE: Duration = Duration::from_millis(20);

#[tonic::async_trait]
impl Lease for EtcdApi {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> RpcResult<LeaseGrantResponse> {
        let client = self.client_of(&request)?;
        self.reject_on_learner()?;

        let request = request.into_inner();
        let ttl = Duration::from_secs(request.ttl.max(0).unsigned_abs());
        let Reply { header, body: (id, ttl) } =
            client.grant_lease_with(request.id, ttl).await.map_err(status)?;
        let ttl = ttl.as_secs().cast_signed();
        let error = String::new();
        Ok(Response::new(LeaseGrantResponse { header: convert::header(header), id, ttl, error }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> RpcResult<LeaseRevokeResponse> {
        let client = self.client_of(&request)?;
        self.reject_on_learner()?;
        let header = client.revoke_lease(request.into_inner().id).await.map_err(status)?;
        Ok(Response::new(LeaseRevokeResponse { header: convert::header(header) }))
    }

    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> RpcResult<Self::LeaseKeepAliveStream> {
        self.reject_on_learner()?;
        // A brief election must not make the client give up its leases; see `RENEW_ELSEWHERE`.
        let checked = self.check_leader(Sender::of(&request));
        checked.map_err(|no_leader| {
            if self.own_client().is_lagging() {
                no_leader
            } else {
                Status::unavailable(RENEW_ELSEWHERE)
            }
        })?;

        let needs_leader = Sender::of(&request).needs_leader();

        // The stream may last for months, so the caller is identified again for each renewal.
        let etcd = self.clone();
        let identity = self.identify(&request);
        let mut departure = self.without_login(identity.clone(), LOGIN_TIMEOUT);
        let client = move || etcd.client_for(&identity);

        let mut timeout = self.own_client().timeout();
        if needs_leader {
            // The leases may expire soon, so the client must move on quickly. The timeout covers a
            // member that hears its leader but cannot reach it.
            timeout = 2 * self.election_timeout();
            let leaderless = self.leaderless(self.election_timeout() / 2);
            departure = first_of(
                departure,
                leaderless.map(|()| Status::unavailable(RENEW_ELSEWHERE)).boxed(),
            );
        }

        let renewals = renewals(client, timeout, request.into_inner());
        Ok(Response::new(until_departure(renewals, departure).boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> RpcResult<LeaseTimeToLiveResponse> {
        let client = self.client_of(&request)?;
        self.reject_on_learner()?;
        let request = request.into_inner();

        let read = async {
            let Reply { header, body: lease } =
                client.lease_time_to_live(request.id, request.keys).await.map_err(status)?;
            Ok(LeaseTimeToLiveResponse {
                header: convert::header(header),
                id: request.id,
                ttl: lease.remaining.map_or(-1, |ttl| ttl.as_secs().cast_signed()),
                granted_ttl: lease.granted.as_secs().cast_signed(),
                keys: lease.keys,
            })
        };
        self.reserved(&client, if request.keys { MAX_RESPONSE_BYTES } else { 0 }, read).await
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> RpcResult<LeaseLeasesResponse> {
        let client = self.client_of(&request)?;
        self.reject_on_learner()?;
        let read = || async {
            let Reply { header, body: leases } = client.leases().await?;
            let leases = leases.into_iter().map(|(id, _)| LeaseStatus { id }).collect();
            Ok(LeaseLeasesResponse { header: convert::header(header), leases })
        };
        self.fetched(&client, read).await.map_err(status)
    }
}

/// Yields `responses` until `departure` completes, and then ends with its error.
fn until_departure<T>(
    responses: impl Stream<Item = Result<T, Status>>,
    departure: Departure,
) -> impl Stream<Item = Result<T, Status>> {
    stream::unfold(Some((Box::pin(responses), departure)), |open| async {
        let (mut responses, mut departure) = open?;
        tokio::select! {
            response = responses.next() => Some((response?, Some((responses, departure)))),
            status = &mut departure => Some((Err(status), None)),
        }
    })
}

/// Renews the leases in `requests`, each within `timeout`, until a renewal fails or the stream is
/// closed. `client` returns a client with the caller's current permissions.
fn renewals<C, S>(
    client: C,
    timeout: Duration,
    requests: S,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> + Send
where
    C: Fn() -> Result<LocalMember, Status> + Send,
    S: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Send,
{
    let own_turn = Arc::new(Mutex::new(()));
    let admit = move |request: Result<LeaseKeepAliveRequest, Status>| {
        let renewal = request.and_then(|request| Ok((client()?, request.id)));
        let own_turn = own_turn.clone();
        async move {
            let (client, id) = renewal?;
            let permit = renewal_permit(&client, own_turn).await;
            Ok((client, id, permit))
        }
    };

    let serve = move |admitted: Result<(LocalMember, i64, RequestPermit), Status>| async move {
        let (client, id, permit) = admitted?;
        let renewed = tokio::time::timeout(timeout, permit.clone().scope(renew(&client, id))).await;
        let response = renewed.map_err(|_| status(Error::NotDone(NotDone::Deadline)))??;
        // The response may have to wait for earlier ones, so it keeps the permit.
        Ok(Box::new((response, permit)))
    };
    requests.then(admit).map(serve).buffered(MAX_CONCURRENT_RENEWALS).map_ok(|done| done.0)
}

/// Waits for the permit for a renewal. A stream pays for one renewal at a time, which holds
/// `own_turn`. Further renewals run concurrently only if the caller's share has room for them.
async fn renewal_permit(client: &LocalMember, own_turn: Arc<Mutex<()>>) -> RequestPermit {
    if let Ok(turn) = own_turn.clone().try_lock_owned() {
        return RequestPermit::current().and(turn);
    }

    let requests = &client.memory_pool().requests;
    match client.node().and_then(|node| requests.try_take_within_half(node, RENEWAL_BYTES)) {
        Some(share) => RequestPermit::new(Arc::new(share)),
        None => {
            let turn = own_turn.lock_owned().await;
            RequestPermit::current().and(turn)
        }
    }
}

/// Renews a lease. As in etcd, a missing lease is not an error, and is reported with a TTL of 0. If
/// the member is overloaded, the renewal is retried, which is safe. The stream's later renewals run
/// concurrently, but their responses wait for this one.
async fn renew(client: &LocalMember, id: i64) -> Result<LeaseKeepAliveResponse, Status> {
    loop {
        // `LeaseNotFound` carries no header, so the response for a missing lease uses this one. It
        // is read first, so that its revision includes no write made after the renewal.
        let before = client.local_header().map_err(status)?;
        match client.keep_lease_alive(id).await {
            Ok(Reply { header, body: lease }) => {
                let header = convert::header(header);
                let ttl = lease.remaining.unwrap_or_default().as_secs().cast_signed();
                return Ok(LeaseKeepAliveResponse { header, id, ttl });
            }
            Err(Error::Rejected(Rejection::LeaseNotFound { .. })) => {
                return Ok(LeaseKeepAliveResponse { header: convert::header(before), id, ttl: 0 });
            }
            Err(Error::NotDone(NotDone::Busy)) => tokio::time::sleep(OVERLOAD_PAUSE).await,
            Err(error) => return Err(status(error)),
        }
    }
}

#[cfg(test)]
mod tests;
