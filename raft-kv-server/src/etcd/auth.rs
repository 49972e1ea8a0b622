//! The Auth service: users, roles, permissions and logins. Passwords are hashed here before they
//! are passed on. No log entry contains a password.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use raft_kv::auth::{
    AuthChange, AuthQuery, AuthQueryResponse, AuthRejection, PasswordHash, Permission,
    PermissionKind as Kind, hash_password,
};
use raft_kv::serving::limits::RESERVED_PAGE_BYTES;
use raft_kv::serving::{AdminAction, RequestPermit};
use raft_kv::{Error, KeyRange, LocalMember, Rejection, Reply};
use raft_kv_grpc::authpb;
use raft_kv_grpc::etcdserverpb::auth_server::Auth;
use raft_kv_grpc::etcdserverpb::*;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::convert::header;
use crate::api::status::{rejected, status};
use crate::api::{CallerIdentity, EtcdApi, RpcResult};

/// Maximum number of passwords that are hashed at the same time; further ones wait.
const MAX_HASHES: usize = 2;
/// The maximum number of attempts for a change that keeps being overtaken by other changes to users
/// and roles.
const MAX_CHANGE_ATTEMPTS: usize = 100;

/// The Auth service of a member.
#[derive(Clone, Debug)]
pub struct AuthService {
    etcd: EtcdApi,
    hashes: Arc<Semaphore>,
}

impl AuthService {
    /// Creates the service of the member that `etcd` belongs to.
    pub fn new(etcd: EtcdApi) -> Self {
        Self { etcd, hashes: Arc::new(Semaphore::new(MAX_HASHES)) }
    }

    async fn change<T>(
        &self,
        request: &Request<T>,
        change: AuthChange,
    ) -> Result<Option<ResponseHeader>, Status> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.etcd.client_of(request)?.change_auth(change.clone()).await {
                // Another change came first, so the caller must be identified again.
                Err(Error::Rejected(Rejection::Auth(AuthRejection::OldRevision)))
                    if attempts < MAX_CHANGE_ATTEMPTS => {}
                result => return result.map(header).map_err(status),
            }
        }
    }

    /// Rejects a change that the caller may not make, before its password is hashed: hashing is
    /// expensive, and only administrators may trigger it.
    async fn check_change<T>(
        &self,
        request: &Request<T>,
        change: AuthChange,
    ) -> Result<(), Status> {
        self.etcd.client_of(request)?.may_perform(AdminAction::Auth(change)).await.map_err(status)
    }

    /// The password hash to store: the given one, or the hash of the given password.
    async fn hashed(&self, password: String, hashed: &str) -> Result<Option<PasswordHash>, Status> {
        if !hashed.is_empty() {
            let text = STANDARD.decode(hashed).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let unread = || {
                rejected(Rejection::invalid("password hash", "it is not a bcrypt hash in base64"))
            };
            return text.ok_or_else(unread).map(|hash| Some(hash.into()));
        }

        let turn = self.hashes.clone().acquire_owned().await.expect("it is never closed");
        let permit = RequestPermit::current().and(turn);
        let hash = permit.spawn_blocking(move || hash_password(&password)).await;
        hash.expect("hashing does not panic").map(|hash| Some(hash.into())).map_err(rejected)
    }
}

async fn run_query(
    client: LocalMember,
    query: AuthQuery,
) -> Result<(Option<ResponseHeader>, AuthQueryResponse), Status> {
    let Reply { header: at, body: view } = client.query_auth(query).await.map_err(status)?;
    Ok((header(at), view))
}

fn names(view: AuthQueryResponse) -> Result<Vec<String>, Status> {
    match view {
        AuthQueryResponse::Names(names) => Ok(names),
        other => Err(Status::internal(format!("expected names, got {other:?}"))),
    }
}

fn permission(given: Option<authpb::Permission>) -> Result<Permission, Status> {
    let permission = given.ok_or_else(|| rejected(AuthRejection::PermissionMissing.into()))?;
    let kind = match authpb::permission::Type::try_from(permission.perm_type) {
        Ok(authpb::permission::Type::Read) => Kind::Read,
        Ok(authpb::permission::Type::Write) => Kind::Write,
        Ok(authpb::permission::Type::Readwrite) => Kind::ReadWrite,
        Err(_) => return Err(rejected(Rejection::invalid("permission", "its type is unknown"))),
    };
    Ok(Permission { kind, range: KeyRange::span(permission.key, permission.range_end) })
}

fn shown(permission: Permission) -> authpb::Permission {
    let kind = match permission.kind {
        Kind::Read => authpb::permission::Type::Read,
        Kind::Write => authpb::permission::Type::Write,
        Kind::ReadWrite => authpb::permission::Type::Readwrite,
    };
    let KeyRange { key, end } = permission.range;
    authpb::Permission { perm_type: kind.into(), key, range_end: end }
}

#[tonic::async_trait]
impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<AuthEnableRequest>,
    ) -> RpcResult<AuthEnableResponse> {
        // The member generates the key.
        let change = AuthChange::enable();
        Ok(Response::new(AuthEnableResponse { header: self.change(&request, change).await? }))
    }

    async fn auth_disable(
        &self,
        request: Request<AuthDisableRequest>,
    ) -> RpcResult<AuthDisableResponse> {
        let header = self.change(&request, AuthChange::Disable).await?;
        Ok(Response::new(AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> RpcResult<AuthStatusResponse> {
        match run_query(self.etcd.client_of(&request)?, AuthQuery::Status).await? {
            (header, AuthQueryResponse::Status { enabled, revision }) => {
                Ok(Response::new(AuthStatusResponse { header, enabled, auth_revision: revision }))
            }
            (_, other) => Err(Status::internal(format!("expected the status, got {other:?}"))),
        }
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> RpcResult<AuthenticateResponse> {
        // The caller's token may have expired, so it is ignored.
        let client = self.etcd.client_for(&CallerIdentity::of(&request).without_token())?;
        let AuthenticateRequest { name, password } = request.into_inner();
        let Reply { header: at, body: token } =
            client.authenticate(&name, &password).await.map_err(status)?;
        Ok(Response::new(AuthenticateResponse { header: header(at), token }))
    }

    async fn user_add(
        &self,
        mut request: Request<AuthUserAddRequest>,
    ) -> RpcResult<AuthUserAddResponse> {
        let AuthUserAddRequest { name, password, options, hashed_password } =
            std::mem::take(request.get_mut());
        self.check_change(&request, AuthChange::UserAdd { name: name.clone(), password: None })
            .await?;

        let password = match options.is_some_and(|options| options.no_password) {
            true => None,
            false => self.hashed(password, &hashed_password).await?,
        };

        let header = self.change(&request, AuthChange::UserAdd { name, password }).await?;
        Ok(Response::new(AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<AuthUserGetRequest>,
    ) -> RpcResult<AuthUserGetResponse> {
        let client = self.etcd.client_of(&request)?;
        let reserved = self.etcd.budget_for(&client).reserve(RESERVED_PAGE_BYTES).await;
        let (header, view) = run_query(client, AuthQuery::User(request.into_inner().name)).await?;
        Ok(reserved.respond(AuthUserGetResponse { header, roles: names(view)? }))
    }

    async fn user_list(
        &self,
        request: Request<AuthUserListRequest>,
    ) -> RpcResult<AuthUserListResponse> {
        let client = self.etcd.client_of(&request)?;
        let reserved = self.etcd.budget_for(&client).reserve(RESERVED_PAGE_BYTES).await;
        let (header, view) = run_query(client, AuthQuery::Users).await?;
        Ok(reserved.respond(AuthUserListResponse { header, users: names(view)? }))
    }

    async fn user_delete(
        &self,
        request: Request<AuthUserDeleteRequest>,
    ) -> RpcResult<AuthUserDeleteResponse> {
        let change = AuthChange::UserDelete { name: request.get_ref().name.clone() };
        Ok(Response::new(AuthUserDeleteResponse { header: self.change(&request, change).await? }))
    }

    async fn user_change_password(
        &self,
        mut request: Request<AuthUserChangePasswordRequest>,
    ) -> RpcResult<AuthUserChangePasswordResponse> {
        let AuthUserChangePasswordRequest { name, password, hashed_password } =
            std::mem::take(request.get_mut());

        self.check_change(
            &request,
            AuthChange::UserPassword { name: name.clone(), password: None },
        )
        .await?;

        let password = self.hashed(password, &hashed_password).await?;
        let header = self.change(&request, AuthChange::UserPassword { name, password }).await?;
        Ok(Response::new(AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<AuthUserGrantRoleRequest>,
    ) -> RpcResult<AuthUserGrantRoleResponse> {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::UserGrant { name: user, role }).await?;
        Ok(Response::new(AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<AuthUserRevokeRoleRequest>,
    ) -> RpcResult<AuthUserRevokeRoleResponse> {
        let AuthUserRevokeRoleRequest { name, role } = request.get_ref().clone();
        let header = self.change(&request, AuthChange::UserRevoke { name, role }).await?;
        Ok(Response::new(AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<AuthRoleAddRequest>,
    ) -> RpcResult<AuthRoleAddResponse> {
        let change = AuthChange::RoleAdd { role: request.get_ref().name.clone() };
        Ok(Response::new(AuthRoleAddResponse { header: self.change(&request, change).await? }))
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleGetRequest>,
    ) -> RpcResult<AuthRoleGetResponse> {
        let client = self.etcd.client_of(&request)?;
        let reserved = self.etcd.budget_for(&client).reserve(RESERVED_PAGE_BYTES).await;
        match run_query(client, AuthQuery::Role(request.into_inner().role)).await? {
            (header, AuthQueryResponse::Permissions(held)) => {
                let perm = held.into_iter().map(shown).collect();
                Ok(reserved.respond(AuthRoleGetResponse { header, perm }))
            }
            (_, other) => Err(Status::internal(format!("expected permissions, got {other:?}"))),
        }
    }

    async fn role_list(
        &self,
        request: Request<AuthRoleListRequest>,
    ) -> RpcResult<AuthRoleListResponse> {
        let client = self.etcd.client_of(&request)?;
        let reserved = self.etcd.budget_for(&client).reserve(RESERVED_PAGE_BYTES).await;
        let (header, view) = run_query(client, AuthQuery::Roles).await?;
        Ok(reserved.respond(AuthRoleListResponse { header, roles: names(view)? }))
    }

    async fn role_delete(
        &self,
        request: Request<AuthRoleDeleteRequest>,
    ) -> RpcResult<AuthRoleDeleteResponse> {
        let change = AuthChange::RoleDelete { role: request.get_ref().role.clone() };
        Ok(Response::new(AuthRoleDeleteResponse { header: self.change(&request, change).await? }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<AuthRoleGrantPermissionRequest>,
    ) -> RpcResult<AuthRoleGrantPermissionResponse> {
        let AuthRoleGrantPermissionRequest { name, perm } = request.get_ref().clone();
        let permission = match permission(perm) {
            Ok(permission) => permission,
            Err(invalid) => {
                // Only administrators learn what is wrong.
                self.etcd.client_of(&request)?.may_manage().await.map_err(status)?;
                return Err(invalid);
            }
        };
        let change = AuthChange::RoleGrant { role: name, permission };
        Ok(Response::new(AuthRoleGrantPermissionResponse {
            header: self.change(&request, change).await?,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<AuthRoleRevokePermissionRequest>,
    ) -> RpcResult<AuthRoleRevokePermissionResponse> {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        let change = AuthChange::RoleRevoke { role, range: KeyRange::span(key, range_end) };
        Ok(Response::new(AuthRoleRevokePermissionResponse {
            header: self.change(&request, change).await?,
        }))
    }
}
