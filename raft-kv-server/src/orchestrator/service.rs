//! What the services for managers have in common: checking the caller's permissions, and applying a
//! leader's fence.

use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use raft_kv::auth::AuthRejection;
use raft_kv::orchestration::{
    Alerts, ChangeStep, ChangeStream, Fence, FollowTarget, Orchestrator, Page, SystemClock,
};
use raft_kv::serving::limits::{
    MAX_KEYS_PER_LIST_STEP, ORCHESTRATION_WATCH_RETRY_PAUSE, RESERVED_CHANGE_BYTES,
    RESERVED_PAGE_BYTES,
};
use raft_kv::{Client, Error, LocalMember, Rejection, Unknown};
use raft_kv_grpc::orchestration_messages::with_error;
use tonic::{Request, Status};

use crate::api::departure::Departure;
use crate::api::response_budget::{BudgetPermit, Reservation, ResponseBudget};
use crate::api::response_stream::ResponseStream;
use crate::api::{CallerIdentity, EtcdApi, RpcResult};

/// The tasks and the state of an orchestrator, as the caller may read or change them.
pub type ClusterOrchestrator = Orchestrator<Client, SystemClock>;

/// Number of items in a page if the request does not specify it.
const DEFAULT_PAGE_ITEMS: u32 = 100;

/// Converts `error` to a gRPC status. The encoded error is attached for clients that use
/// `raft-kv-grpc`.
pub fn status(error: Error) -> Status {
    // The details of a disk failure are only logged.
    let error = if matches!(error, Error::Stopped(_)) {
        Error::Unknown(Unknown::ShuttingDown)
    } else {
        error
    };
    with_error(crate::api::status::status(error.clone()), &error)
}

/// Like [`status`], for a rejection.
pub fn rejected(rejection: Rejection) -> Status {
    status(rejection.into())
}

/// Returns an orchestrator that reads with the permissions of `client`.
pub fn as_caller(client: &LocalMember) -> ClusterOrchestrator {
    Orchestrator::new(client.clone().into(), SystemClock)
}

/// A request that changes tasks or state.
pub trait Fenced {
    /// The name and the term of the request's fence. The term is 0 if there is no fence.
    fn fence(&self) -> (&str, u64);
}

macro_rules! fenced {
    ($($request:ident)*) => {$(
        impl Fenced for raft_kv_grpc::raftkv::$request {
            fn fence(&self) -> (&str, u64) {
                (&self.fence_name, self.fence)
            }
        }
    )*};
}
fenced! {
    ApplyRequest SetObjectStatusRequest CreateTaskRequest SetTaskStatusRequest TrimTasksRequest
    UpdateNodeRequest SetNodeDownRequest DeleteNodeRequest RaiseAlertRequest EndAlertRequest
    AddIndexRequest RemoveIndexRequest
}

/// Prepares a change. After checking the caller's permission, this returns an orchestrator that
/// writes with the member's own permissions and the request's fence, because no client may write
/// these keys directly.
///
/// Even a short request can read and return a large spec, so this also waits for memory.
pub async fn changing<T: Fenced>(
    etcd: &EtcdApi,
    request: &Request<T>,
) -> Result<(ClusterOrchestrator, Reservation), Status> {
    // Reserve the memory before the check, because the caller may lose its permission while it
    // waits.
    let reserved = etcd.budget_for(&etcd.client_of(request)?).reserve(RESERVED_CHANGE_BYTES).await;

    let own = allowed(etcd, request).await?;
    let mut orchestrator = Orchestrator::new(own.clone(), SystemClock);
    if let Some(fence) = fence_of(&own, request.get_ref().fence()).await.map_err(status)? {
        orchestrator = orchestrator.fenced(fence);
    }
    Ok((orchestrator, reserved))
}

/// Like [`changing`], but prepares a change to the stored alerts.
pub async fn alerting<T: Fenced>(
    etcd: &EtcdApi,
    request: &Request<T>,
) -> Result<Alerts<Client, SystemClock>, Status> {
    let own = allowed(etcd, request).await?;
    let alerts = Alerts::new(own.clone(), SystemClock);
    match fence_of(&own, request.get_ref().fence()).await.map_err(status)? {
        Some(fence) => Ok(alerts.fenced(fence)),
        None => Ok(alerts),
    }
}

/// Returns a client with the member's own permissions, if the caller may change tasks and state.
pub async fn allowed<T>(etcd: &EtcdApi, request: &Request<T>) -> Result<Client, Status> {
    let caller = etcd.client_of(request)?;
    caller.may_orchestrate().await.map_err(status)?;

    Ok(match request.metadata().get("raft-kv-on-behalf-of") {
        Some(user) => caller.on_behalf_of(String::from_utf8_lossy(user.as_encoded_bytes())),
        None => caller.unrestricted(),
    })
}

/// Returns a fence's name. An empty name in a message means the default fence.
pub fn fence_name(given: &str) -> &str {
    if given.is_empty() { "default" } else { given }
}

async fn fence_of(own: &Client, (name, term): (&str, u64)) -> Result<Option<Fence>, Error> {
    if name.is_empty() && term == 0 {
        return Ok(None);
    }

    // A change never acquires a fence, because after a restore its term could belong to the history
    // that was lost.
    Fence::held_by(own, fence_name(name), term).await.map(Some)
}

/// The requested page.
pub fn page(after: Bytes, limit: u32) -> Page {
    let limit = if limit == 0 {
        DEFAULT_PAGE_ITEMS as usize
    } else {
        (limit as usize).min(MAX_KEYS_PER_LIST_STEP)
    };
    Page { after: Some(after).filter(|after| !after.is_empty()), limit }
}

/// Streams the changes to `subject`. The stream ends after the first error, or when the client
/// should move to another member.
pub fn stream<R, T: Message + 'static>(
    etcd: &EtcdApi,
    request: &Request<R>,
    subject: FollowTarget,
    after: i64,
    message: fn(ChangeStep) -> T,
) -> RpcResult<ResponseStream<T>> {
    let client = etcd.client_of(request)?;
    let budget = etcd.budget_for(&client);
    let steps = Steps {
        etcd: etcd.clone(),
        caller: etcd.identify(request),
        changes: as_caller(&client).follow(subject, after),
        budget: budget.clone(),
        departure: etcd.departure(),
    };

    let responses = stream::unfold(Some(steps), move |steps| async move {
        let mut steps = steps?;
        Some(match steps.next().await {
            Ok((step, held)) => {
                let response = message(step);
                let permit = steps.budget.shrink(held, response.encoded_len());
                ((Ok(response), permit), Some(steps))
            }
            Err(status) => ((Err(status), BudgetPermit::default()), None),
        })
    });
    Ok(budget.respond_with(responses))
}

/// The steps of a stream for one caller.
struct Steps {
    etcd: EtcdApi,
    caller: CallerIdentity,
    changes: ChangeStream<Client, SystemClock>,
    budget: ResponseBudget,
    departure: Departure,
}

impl Steps {
    /// Reads the next step, once there is one and there is budget for it.
    async fn next(&mut self) -> Result<(ChangeStep, BudgetPermit), Status> {
        loop {
            let read = async {
                self.changes.ready().await?;
                let permit = self.budget.take(RESERVED_PAGE_BYTES).await;
                Ok((self.changes.next().await?, permit))
            };
            let step = tokio::select! {
                step = read => step,
                status = &mut self.departure => return Err(status),
            };

            match step {
                // This error is temporary, so the stream continues.
                Err(Error::NotDone(_)) => tokio::time::sleep(ORCHESTRATION_WATCH_RETRY_PAUSE).await,
                // A user or a role has changed, so continue with the caller's current permissions.
                Err(Error::Rejected(Rejection::Auth(AuthRejection::OldRevision))) => {
                    self.changes.set_orchestrator(as_caller(&self.etcd.client_for(&self.caller)?));
                }
                step => return step.map_err(status),
            }
        }
    }
}
