//! Fake gRPC services that record the requests and return prepared responses.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::*;
use raft_kv_grpc::{v3electionpb as election, v3lockpb as lock_api};
use raft_kv_net::ClientCertificate;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tonic::metadata::KeyAndValueRef;
use tonic::{Code, Request, Response, Status, Streaming, async_trait};

use super::HttpResponse;

/// How a fake service responds.
#[derive(Clone, Debug)]
pub enum FakeResponse {
    /// Returns this message.
    Answer(Value),
    /// Returns these messages and ends the stream.
    Stream(Vec<Result<Value, Status>>),
    Refuse(Status),
    /// Never responds.
    Never,
    /// Responds to each message of a stream with its ID.
    Echo,
    /// Sends messages without end.
    Endless,
}

impl FakeResponse {
    /// The response that etcd gave.
    pub fn from_etcd(theirs: &HttpResponse) -> Self {
        if theirs.is_parse_error() || theirs.body.is_empty() {
            return Self::Stream(vec![]);
        }

        let lines = theirs.lines();
        let refused = |code: &Value, text: &Value| {
            let code = Code::from(i32::try_from(code.as_i64().expect("a number")).expect("a code"));
            Status::new(code, text.as_str().expect("text"))
        };

        match &lines[0] {
            line if line["code"].is_number() => {
                Self::Refuse(refused(&line["code"], &line["message"]))
            }
            line if line["error"].is_object() => {
                Self::Refuse(refused(&line["error"]["code"], &line["error"]["message"]))
            }
            line if line["result"].is_object() => {
                Self::Stream(lines.iter().map(|line| Ok(line["result"].clone())).collect())
            }
            line => Self::Answer(line.clone()),
        }
    }
}

pub struct FakeServices {
    response: FakeResponse,
    requests: Arc<Mutex<Vec<(String, Value)>>>,
    metadata: Mutex<BTreeMap<String, String>>,
    made: Arc<Mutex<usize>>,
    over: watch::Sender<bool>,
}

impl FakeServices {
    pub fn responding(response: FakeResponse) -> Arc<Self> {
        let (requests, metadata, made) = Default::default();
        Arc::new(Self { response, requests, metadata, made, over: watch::Sender::new(false) })
    }

    /// The names and messages of all requests.
    pub fn requests(&self) -> Vec<(String, Value)> {
        self.requests.lock().clone()
    }

    /// The metadata and the certificate of the requests.
    pub fn metadata_received(&self) -> BTreeMap<String, String> {
        self.metadata.lock().clone()
    }

    /// The number of messages sent on an endless stream.
    pub fn messages_sent(&self) -> usize {
        *self.made.lock()
    }

    /// Whether a request stream has ended.
    pub fn is_stream_closed(&self) -> bool {
        *self.over.borrow()
    }

    pub async fn wait_until_closed(&self) {
        self.over.subscribe().wait_for(|over| *over).await.expect("the sender exists");
    }
}

type ResponseStream<A> = Pin<Box<dyn Stream<Item = Result<A, Status>> + Send>>;

fn made<A: DeserializeOwned>(value: Value) -> A {
    serde_json::from_value(value).expect("a response of this type")
}

impl FakeServices {
    fn record_metadata<T>(&self, request: &Request<T>) {
        let mut metadata = self.metadata.lock();
        for pair in request.metadata().iter() {
            if let KeyAndValueRef::Ascii(key, value) = pair {
                metadata.insert(key.to_string(), value.to_str().expect("text").to_owned());
            }
        }
        if let Some(certificate) = request.extensions().get::<ClientCertificate>() {
            metadata.insert("certificate".to_owned(), certificate.identity().node.0.to_string());
        }
    }

    fn record_request<T: Serialize>(&self, call: &str, message: &T) {
        self.requests.lock().push((call.to_owned(), serde_json::to_value(message).expect("JSON")));
    }

    async fn answer<Q: Serialize, A: DeserializeOwned>(
        &self,
        call: &str,
        request: Request<Q>,
    ) -> Result<Response<A>, Status> {
        self.record_metadata(&request);
        self.record_request(call, request.get_ref());
        match &self.response {
            FakeResponse::Answer(value) => Ok(Response::new(made(value.clone()))),
            FakeResponse::Refuse(status) => Err(status.clone()),
            FakeResponse::Never => std::future::pending().await,
            other => panic!("{other:?} does not apply to {call}"),
        }
    }

    fn answers<A: DeserializeOwned + Send + 'static>(
        &self,
    ) -> Result<Response<ResponseStream<A>>, Status> {
        let list = match &self.response {
            FakeResponse::Answer(value) => vec![Ok(value.clone())],
            FakeResponse::Stream(list) => list.clone(),
            FakeResponse::Refuse(status) => return Err(status.clone()),
            FakeResponse::Endless => {
                let count = self.made.clone();
                let endless = stream::repeat_with(move || {
                    *count.lock() += 1;
                    Ok(made(json!({})))
                });
                return Ok(Response::new(Box::pin(endless)));
            }
            other => panic!("{other:?} does not apply to a stream"),
        };
        Ok(Response::new(Box::pin(stream::iter(list).map(|response| response.map(made)))))
    }

    fn respond_to_stream<Q, A>(
        &self,
        call: &'static str,
        request: Request<Streaming<Q>>,
        echo: fn(Q) -> A,
    ) -> Result<Response<ResponseStream<A>>, Status>
    where
        Q: Serialize + Send + 'static,
        A: DeserializeOwned + Send + 'static,
    {
        self.record_metadata(&request);
        if !matches!(self.response, FakeResponse::Echo) {
            return self.answers();
        }

        let (requests, over, mut messages) =
            (self.requests.clone(), self.over.clone(), request.into_inner());
        let (response, responses) = mpsc::channel(1);

        tokio::spawn(async move {
            while let Ok(Some(message)) = messages.message().await {
                requests
                    .lock()
                    .push((call.to_owned(), serde_json::to_value(&message).expect("JSON")));
                if response.send(Ok(echo(message))).await.is_err() {
                    break;
                }
            }
            over.send_replace(true);
        });

        Ok(Response::new(Box::pin(stream::unfold(responses, |mut responses| async move {
            Some((responses.recv().await?, responses))
        }))))
    }
}

macro_rules! fake {
    ($service:path { $($method:ident($request:ty) -> $answer:ty;)* } $($more:tt)*) => {
        #[async_trait]
        impl $service for FakeServices {
            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$answer>, Status> {
                self.answer(stringify!($method), request).await
            })*
            $($more)*
        }
    };
}

fake!(kv_server::Kv {
    range(RangeRequest) -> RangeResponse;
    put(PutRequest) -> PutResponse;
    delete_range(DeleteRangeRequest) -> DeleteRangeResponse;
    txn(TxnRequest) -> TxnResponse;
    compact(CompactionRequest) -> CompactionResponse;
}
    type RangeStreamStream = ResponseStream<RangeStreamResponse>;
    async fn range_stream(&self, _: Request<RangeRequest>) -> Result<Response<ResponseStream<RangeStreamResponse>>, Status> {
        panic!("RangeStream has no path")
    }
);
fake!(watch_server::Watch {}
    type WatchStream = ResponseStream<WatchResponse>;
    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<ResponseStream<WatchResponse>>, Status> {
        self.respond_to_stream("watch", request, |message| {
            let watch_id = match message.request_union {
                Some(RequestUnion::CreateRequest(create)) => create.watch_id,
                Some(RequestUnion::CancelRequest(cancel)) => cancel.watch_id,
                _ => 0,
            };
            WatchResponse { watch_id, ..WatchResponse::default() }
        })
    }
);
fake!(lease_server::Lease {
    lease_grant(LeaseGrantRequest) -> LeaseGrantResponse;
    lease_revoke(LeaseRevokeRequest) -> LeaseRevokeResponse;
    lease_time_to_live(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse;
    lease_leases(LeaseLeasesRequest) -> LeaseLeasesResponse;
}
    type LeaseKeepAliveStream = ResponseStream<LeaseKeepAliveResponse>;
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<ResponseStream<LeaseKeepAliveResponse>>, Status> {
        self.respond_to_stream("lease_keep_alive", request, |message| {
            LeaseKeepAliveResponse { id: message.id, ..LeaseKeepAliveResponse::default() }
        })
    }
);
fake!(cluster_server::Cluster {
    member_add(MemberAddRequest) -> MemberAddResponse;
    member_remove(MemberRemoveRequest) -> MemberRemoveResponse;
    member_update(MemberUpdateRequest) -> MemberUpdateResponse;
    member_list(MemberListRequest) -> MemberListResponse;
    member_promote(MemberPromoteRequest) -> MemberPromoteResponse;
});
fake!(maintenance_server::Maintenance {
    alarm(AlarmRequest) -> AlarmResponse;
    status(StatusRequest) -> StatusResponse;
    defragment(DefragmentRequest) -> DefragmentResponse;
    hash(HashRequest) -> HashResponse;
    hash_kv(HashKvRequest) -> HashKvResponse;
    move_leader(MoveLeaderRequest) -> MoveLeaderResponse;
    downgrade(DowngradeRequest) -> DowngradeResponse;
}
    type SnapshotStream = ResponseStream<SnapshotResponse>;
    async fn snapshot(&self, request: Request<SnapshotRequest>) -> Result<Response<ResponseStream<SnapshotResponse>>, Status> {
        self.record_metadata(&request);
        self.record_request("snapshot", request.get_ref());
        self.answers()
    }
);
fake!(auth_server::Auth {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    auth_status(AuthStatusRequest) -> AuthStatusResponse;
    authenticate(AuthenticateRequest) -> AuthenticateResponse;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    user_get(AuthUserGetRequest) -> AuthUserGetResponse;
    user_list(AuthUserListRequest) -> AuthUserListResponse;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
    role_list(AuthRoleListRequest) -> AuthRoleListResponse;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
});
fake!(lock_api::lock_server::Lock {
    lock(lock_api::LockRequest) -> lock_api::LockResponse;
    unlock(lock_api::UnlockRequest) -> lock_api::UnlockResponse;
});
fake!(election::election_server::Election {
    campaign(election::CampaignRequest) -> election::CampaignResponse;
    proclaim(election::ProclaimRequest) -> election::ProclaimResponse;
    leader(election::LeaderRequest) -> election::LeaderResponse;
    resign(election::ResignRequest) -> election::ResignResponse;
}
    type ObserveStream = ResponseStream<election::LeaderResponse>;
    async fn observe(
        &self,
        request: Request<election::LeaderRequest>,
    ) -> Result<Response<ResponseStream<election::LeaderResponse>>, Status> {
        self.record_metadata(&request);
        self.record_request("observe", request.get_ref());
        self.answers()
    }
);
