//! A client for one of the two servers. It sends requests unchanged. In responses it normalizes the
//! fields that can't be equal on two servers: IDs, terms, times and sizes.

use std::collections::HashMap;
use std::time::Duration;

use raft_kv_grpc::etcdserverpb::auth_client::AuthClient;
use raft_kv_grpc::etcdserverpb::cluster_client::ClusterClient;
use raft_kv_grpc::etcdserverpb::kv_client::KvClient;
use raft_kv_grpc::etcdserverpb::lease_client::LeaseClient;
use raft_kv_grpc::etcdserverpb::maintenance_client::MaintenanceClient;
use raft_kv_grpc::etcdserverpb::watch_client::WatchClient;
use raft_kv_grpc::etcdserverpb::{
    AlarmRequest, LeaseRevokeRequest, RangeRequest, RangeResponse, ResponseHeader, StatusRequest,
};
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::request::{ApiRequest, ApiResponse};
use crate::server::ServerAddress;

/// A request without a response after this time is reported as an error with code -1.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to one server, with its tokens and its member ID.
#[derive(Debug)]
pub struct EndpointClient {
    kv: KvClient<Channel>,
    lease: LeaseClient<Channel>,
    cluster: ClusterClient<Channel>,
    maintenance: MaintenanceClient<Channel>,
    auth: AuthClient<Channel>,
    /// Watch streams use this client directly.
    pub watch: WatchClient<Channel>,
    tokens: HashMap<String, String>,
    member: u64,
}

macro_rules! send {
    ($endpoint:ident, $client:ident, $method:ident, $variant:ident, $message:expr, $user:expr) => {{
        let request = $endpoint.with_token($message.clone(), $user);
        ApiResponse::$variant($endpoint.$client.$method(request).await?.into_inner())
    }};
}

impl EndpointClient {
    /// Connects and waits until the server has a leader.
    ///
    /// # Errors
    /// The server does not start in time.
    pub async fn connect(address: &ServerAddress, member: usize) -> Result<Self, String> {
        let channel = address.connect(member).await?;
        let max_message_bytes = 64 << 20;
        let mut endpoint = Self {
            kv: KvClient::new(channel.clone()).max_decoding_message_size(max_message_bytes),
            lease: LeaseClient::new(channel.clone()),
            cluster: ClusterClient::new(channel.clone()),
            maintenance: MaintenanceClient::new(channel.clone()),
            auth: AuthClient::new(channel.clone()),
            watch: WatchClient::new(channel).max_decoding_message_size(max_message_bytes),
            tokens: HashMap::new(),
            member: 0,
        };

        let mut last = String::new();
        for _ in 0..200 {
            match endpoint.kv.range(RangeRequest { key: "?".into(), ..Default::default() }).await {
                Ok(response) => {
                    endpoint.member =
                        response.into_inner().header.map_or(0, |header| header.member_id);
                    return Ok(endpoint);
                }
                Err(status) => last = status.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Err(format!("{:?} has no leader: {last}", address.addrs))
    }

    /// A request with the user's token, if there is a user.
    pub fn with_token<T>(&self, message: T, user: Option<&str>) -> Request<T> {
        let mut request = Request::new(message);
        let Some(user) = user else { return request };
        // A user who has not logged in sends a token that no server issued.
        let token = self.tokens.get(user).map_or("nobody.1", String::as_str);
        if let Ok(value) = token.parse() {
            request.metadata_mut().insert("token", value);
        }
        request
    }

    /// Sends one request and returns its normalized response.
    pub async fn send(&mut self, request: &ApiRequest, user: Option<&str>) -> ApiResponse {
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, self.dispatch(request, user)).await;
        let response = match response {
            Ok(response) => response.unwrap_or_else(|status| ApiResponse::from_status(&status)),
            Err(_) => ApiResponse::Error { code: -1, text: "no answer in time".to_owned() },
        };
        if let (ApiRequest::Authenticate(sent), ApiResponse::Authenticate(got)) =
            (request, &response)
        {
            self.tokens.insert(sent.name.clone(), got.token.clone());
        }
        self.normalized(response)
    }

    async fn dispatch(
        &mut self,
        request: &ApiRequest,
        user: Option<&str>,
    ) -> Result<ApiResponse, Status> {
        Ok(match request {
            ApiRequest::Range(m) => send!(self, kv, range, Range, m, user),
            ApiRequest::RangeStream(m) => self.range_stream(m.clone(), user).await?,
            ApiRequest::Put(m) => send!(self, kv, put, Put, m, user),
            ApiRequest::Delete(m) => send!(self, kv, delete_range, Delete, m, user),
            ApiRequest::Txn(m) => send!(self, kv, txn, Txn, m, user),
            ApiRequest::Compact(m) => send!(self, kv, compact, Compact, m, user),
            ApiRequest::Grant(m) => send!(self, lease, lease_grant, Grant, m, user),
            ApiRequest::GrantBriefly(m) => {
                let granted = self.lease.lease_grant(self.with_token(*m, user)).await?.into_inner();
                self.lease
                    .lease_revoke(self.with_token(LeaseRevokeRequest { id: granted.id }, user))
                    .await?;
                ApiResponse::GrantBriefly(granted)
            }
            ApiRequest::Revoke(m) => send!(self, lease, lease_revoke, Revoke, m, user),
            ApiRequest::TimeToLive(m) => {
                send!(self, lease, lease_time_to_live, TimeToLive, m, user)
            }
            ApiRequest::Leases(m) => send!(self, lease, lease_leases, Leases, m, user),
            ApiRequest::KeepAlive(m) => {
                let request = self.with_token(tokio_stream::iter(m.clone()), user);
                let stream = self.lease.lease_keep_alive(request).await?.into_inner();
                ApiResponse::KeepAlive(stream.collect::<Result<_, _>>().await?)
            }
            ApiRequest::MemberList(m) => send!(self, cluster, member_list, MemberList, m, user),
            ApiRequest::MemberAdd(m) => send!(self, cluster, member_add, MemberAdd, m, user),
            ApiRequest::MemberRemove(m) => {
                send!(self, cluster, member_remove, MemberRemove, m, user)
            }
            ApiRequest::MemberUpdate(m) => {
                send!(self, cluster, member_update, MemberUpdate, m, user)
            }
            ApiRequest::MemberPromote(m) => {
                send!(self, cluster, member_promote, MemberPromote, m, user)
            }
            ApiRequest::Alarm(m) => {
                let member_id = if m.member_id == 1 { self.member } else { m.member_id };
                send!(self, maintenance, alarm, Alarm, AlarmRequest { member_id, ..*m }, user)
            }
            ApiRequest::Status(m) => send!(self, maintenance, status, Status, m, user),
            ApiRequest::Defragment(m) => send!(self, maintenance, defragment, Defragment, m, user),
            ApiRequest::MoveLeader(m) => send!(self, maintenance, move_leader, MoveLeader, m, user),
            ApiRequest::Authenticate(m) => send!(self, auth, authenticate, Authenticate, m, user),
            ApiRequest::AuthEnable(m) => send!(self, auth, auth_enable, AuthEnable, m, user),
            ApiRequest::AuthDisable(m) => send!(self, auth, auth_disable, AuthDisable, m, user),
            ApiRequest::AuthStatus(m) => send!(self, auth, auth_status, AuthStatus, m, user),
            ApiRequest::UserAdd(m) => send!(self, auth, user_add, UserAdd, m, user),
            ApiRequest::UserGet(m) => send!(self, auth, user_get, UserGet, m, user),
            ApiRequest::UserList(m) => send!(self, auth, user_list, UserList, m, user),
            ApiRequest::UserDelete(m) => send!(self, auth, user_delete, UserDelete, m, user),
            ApiRequest::UserChangePassword(m) => {
                send!(self, auth, user_change_password, UserChangePassword, m, user)
            }
            ApiRequest::UserGrantRole(m) => {
                send!(self, auth, user_grant_role, UserGrantRole, m, user)
            }
            ApiRequest::UserRevokeRole(m) => {
                send!(self, auth, user_revoke_role, UserRevokeRole, m, user)
            }
            ApiRequest::RoleAdd(m) => send!(self, auth, role_add, RoleAdd, m, user),
            ApiRequest::RoleGet(m) => send!(self, auth, role_get, RoleGet, m, user),
            ApiRequest::RoleList(m) => send!(self, auth, role_list, RoleList, m, user),
            ApiRequest::RoleDelete(m) => send!(self, auth, role_delete, RoleDelete, m, user),
            ApiRequest::RoleGrantPermission(m) => {
                send!(self, auth, role_grant_permission, RoleGrantPermission, m, user)
            }
            ApiRequest::RoleRevokePermission(m) => {
                send!(self, auth, role_revoke_permission, RoleRevokePermission, m, user)
            }
        })
    }

    async fn range_stream(
        &mut self,
        message: RangeRequest,
        user: Option<&str>,
    ) -> Result<ApiResponse, Status> {
        let mut stream = self.kv.range_stream(self.with_token(message, user)).await?.into_inner();
        let mut kvs = Vec::new();
        while let Some(part) = stream.message().await?.and_then(|part| part.range_response) {
            kvs.extend(part.kvs);
            // Only the last part has a header.
            if part.header.is_some() {
                return Ok(ApiResponse::RangeStream(RangeResponse { kvs, ..part }));
            }
        }
        Ok(ApiResponse::Error { code: -1, text: "the stream has no last part".to_owned() })
    }

    /// Whether the server still responds to requests.
    pub async fn is_alive(&mut self) -> bool {
        let status_call = self.maintenance.status(StatusRequest {});
        tokio::time::timeout(RESPONSE_TIMEOUT, status_call).await.is_ok_and(|response| {
            match response {
                Ok(_) => true,
                Err(status) => status.code() != tonic::Code::Unavailable,
            }
        })
    }

    /// Replaces the fields that can't be equal on two servers.
    fn normalized(&self, mut answer: ApiResponse) -> ApiResponse {
        if let Some(header) = header_of(&mut answer) {
            normalize_header(header);
        }
        match &mut answer {
            ApiResponse::GrantBriefly(granted) => granted.id = i64::from(granted.id > 0),
            ApiResponse::TimeToLive(left) => {
                // etcd returns the keys in the order of a hash table.
                left.keys.sort();
            }
            ApiResponse::Leases(all) => all.leases.sort_by_key(|lease| lease.id),
            ApiResponse::KeepAlive(all) => {
                all.iter_mut()
                    .filter_map(|response| response.header.as_mut())
                    .for_each(normalize_header);
            }
            ApiResponse::MemberList(list) => {
                for member in &mut list.members {
                    member.id = u64::from(member.id == self.member);
                    member.name.clear();
                    member.peer_ur_ls.truncate(1);
                    member.client_ur_ls.truncate(1);
                    member.peer_ur_ls.iter_mut().for_each(String::clear);
                    member.client_ur_ls.iter_mut().for_each(String::clear);
                }
            }
            ApiResponse::Alarm(alarms) => {
                for alarm in &mut alarms.alarms {
                    if alarm.member_id == self.member {
                        alarm.member_id = 1;
                    }
                }
                alarms.alarms.sort_by_key(|alarm| (alarm.member_id, alarm.alarm));
            }
            ApiResponse::Status(status) => {
                for error in &mut status.errors {
                    // The spaces depend on etcd's build.
                    let words: Vec<&str> = error.split_whitespace().collect();
                    *error = words.join(" ").replace(&format!("{}", self.member), "1");
                }
                status.errors.sort();
                status.version.clear();
                status.storage_version.clear();
                status.db_size = 0;
                status.db_size_in_use = 0;
                status.db_size_quota = 0;
                status.leader = u64::from(status.leader == self.member);
                status.raft_index = u64::from(status.raft_index > 0);
                status.raft_applied_index = u64::from(status.raft_applied_index > 0);
                status.raft_term = u64::from(status.raft_term > 0);
                status.downgrade_info = None;
            }
            // Only raft-kv increments the auth revision when authentication is enabled.
            ApiResponse::AuthStatus(status) => {
                status.auth_revision = u64::from(status.auth_revision > 0);
            }
            ApiResponse::Authenticate(got) => got.token = (!got.token.is_empty()).to_string(),
            _ => {}
        }
        answer
    }
}

fn normalize_header(header: &mut ResponseHeader) {
    header.cluster_id = u64::from(header.cluster_id != 0);
    header.member_id = u64::from(header.member_id != 0);
    header.raft_term = u64::from(header.raft_term != 0);
}

macro_rules! headers {
    ($response:expr, $($name:ident)*) => {
        match $response {
            $(ApiResponse::$name(inner) => inner.header.as_mut(),)*
            ApiResponse::KeepAlive(all) => all.first_mut().and_then(|response| response.header.as_mut()),
            ApiResponse::Error { .. } => None,
        }
    };
}

/// The header of a response.
pub fn header_of(response: &mut ApiResponse) -> Option<&mut ResponseHeader> {
    headers!(response, Range RangeStream Put Delete Txn Compact Grant GrantBriefly Revoke TimeToLive Leases
        MemberList MemberAdd MemberRemove MemberUpdate MemberPromote Alarm Status Defragment MoveLeader
        Authenticate AuthEnable AuthDisable AuthStatus UserAdd UserGet UserList UserDelete UserChangePassword
        UserGrantRole UserRevokeRole RoleAdd RoleGet RoleList RoleDelete RoleGrantPermission
        RoleRevokePermission)
}
