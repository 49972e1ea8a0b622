//! Requests and responses of etcd's API as plain values that can be stored, sent again and
//! compared. This module does not know which response is correct.

use raft_kv_grpc::etcdserverpb::*;
use tonic::Status;

macro_rules! calls {
    ($($(#[$doc:meta])* $name:ident($request:ty) -> $response:ty,)*) => {
        /// A request of etcd's API.
        #[derive(Clone, Debug, PartialEq)]
        pub enum ApiRequest {
            $($(#[$doc])* $name($request),)*
        }

        /// The response to a request.
        #[derive(Clone, Debug, PartialEq)]
        pub enum ApiResponse {
            $($(#[$doc])* $name($response),)*
            /// An error: the gRPC code and the message.
            Error {
                /// The gRPC code as a number.
                code: i32,
                /// The message, which clients compare.
                text: String,
            },
        }

        impl ApiRequest {
            /// The name of the request type.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($name),)*
                }
            }
        }
    };
}

calls! {
    /// Reads keys.
    Range(RangeRequest) -> RangeResponse,
    /// Reads keys as a stream. Its parts are joined to one response.
    RangeStream(RangeRequest) -> RangeResponse,
    /// Writes a key.
    Put(PutRequest) -> PutResponse,
    /// Deletes keys.
    Delete(DeleteRangeRequest) -> DeleteRangeResponse,
    /// Runs a transaction.
    Txn(TxnRequest) -> TxnResponse,
    /// Compacts the history.
    Compact(CompactionRequest) -> CompactionResponse,
    /// Grants a lease with a given ID.
    Grant(LeaseGrantRequest) -> LeaseGrantResponse,
    /// Grants a lease and revokes it at once. For IDs that the server chooses, and for short TTLs.
    GrantBriefly(LeaseGrantRequest) -> LeaseGrantResponse,
    /// Revokes a lease.
    Revoke(LeaseRevokeRequest) -> LeaseRevokeResponse,
    /// Returns the remaining time of a lease.
    TimeToLive(LeaseTimeToLiveRequest) -> LeaseTimeToLiveResponse,
    /// Lists all leases.
    Leases(LeaseLeasesRequest) -> LeaseLeasesResponse,
    /// Renews leases, one after another on one stream.
    KeepAlive(Vec<LeaseKeepAliveRequest>) -> Vec<LeaseKeepAliveResponse>,
    /// Lists the members.
    MemberList(MemberListRequest) -> MemberListResponse,
    /// Adds a member; always invalid.
    MemberAdd(MemberAddRequest) -> MemberAddResponse,
    /// Removes a member; always invalid.
    MemberRemove(MemberRemoveRequest) -> MemberRemoveResponse,
    /// Changes a member; always invalid.
    MemberUpdate(MemberUpdateRequest) -> MemberUpdateResponse,
    /// Promotes a member; always invalid.
    MemberPromote(MemberPromoteRequest) -> MemberPromoteResponse,
    /// Lists, raises or clears alarms. The member ID 1 stands for the server's own ID.
    Alarm(AlarmRequest) -> AlarmResponse,
    /// Returns the member's status.
    Status(StatusRequest) -> StatusResponse,
    /// Releases free space.
    Defragment(DefragmentRequest) -> DefragmentResponse,
    /// Moves the leadership to a member that can't take it.
    MoveLeader(MoveLeaderRequest) -> MoveLeaderResponse,
    /// Logs in with a name and a password. The token is kept for later requests of that user.
    Authenticate(AuthenticateRequest) -> AuthenticateResponse,
    /// Enables authentication.
    AuthEnable(AuthEnableRequest) -> AuthEnableResponse,
    /// Disables authentication.
    AuthDisable(AuthDisableRequest) -> AuthDisableResponse,
    /// Returns whether authentication is enabled.
    AuthStatus(AuthStatusRequest) -> AuthStatusResponse,
    /// Adds a user.
    UserAdd(AuthUserAddRequest) -> AuthUserAddResponse,
    /// Returns a user's roles.
    UserGet(AuthUserGetRequest) -> AuthUserGetResponse,
    /// Lists all users.
    UserList(AuthUserListRequest) -> AuthUserListResponse,
    /// Deletes a user.
    UserDelete(AuthUserDeleteRequest) -> AuthUserDeleteResponse,
    /// Changes a user's password.
    UserChangePassword(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse,
    /// Grants a role to a user.
    UserGrantRole(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse,
    /// Revokes a role from a user.
    UserRevokeRole(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse,
    /// Adds a role.
    RoleAdd(AuthRoleAddRequest) -> AuthRoleAddResponse,
    /// Returns a role's permissions.
    RoleGet(AuthRoleGetRequest) -> AuthRoleGetResponse,
    /// Lists all roles.
    RoleList(AuthRoleListRequest) -> AuthRoleListResponse,
    /// Deletes a role.
    RoleDelete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse,
    /// Grants a role the permission for a range.
    RoleGrantPermission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse,
    /// Revokes a permission from a role.
    RoleRevokePermission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse,
}

impl ApiResponse {
    /// Converts a gRPC error to a response.
    pub fn from_status(status: &Status) -> Self {
        Self::Error { code: status.code() as i32, text: status.message().to_owned() }
    }

    /// Whether the server itself sent this response. Lost connections and timeouts are not
    /// responses.
    pub fn is_from_server(&self) -> bool {
        let lost =
            ["tcp connect error", "transport error", "no answer in time", "operation was canceled"];
        match self {
            Self::Error { text, .. } => !lost.contains(&text.as_str()),
            _ => true,
        }
    }
}

/// One step of a sequence.
#[derive(Clone, Debug, PartialEq)]
pub enum SequenceStep {
    /// A request, with or without a user.
    Request {
        /// The user whose token is sent. A user who has not logged in sends an invalid token.
        user: Option<String>,
        /// The request.
        request: ApiRequest,
    },
    /// Opens a stream, and creates and cancels watches on it in this order. The stream stays open.
    OpenWatches {
        /// The user whose token is sent.
        user: Option<String>,
        /// The requests on the stream.
        requests: Vec<WatchRequest>,
    },
    /// Compares the events of all open streams, then closes the streams.
    CompareWatches,
}
