//! Queries about users and roles. They never return a password hash or the key that signs tokens.

use raft_kv_types::error::{AuthRejection, Rejection};
use raft_kv_types::{AuthQuery, AuthQueryResponse, KeyRange, Permission, PermissionKind};

use super::records::{ROOT, role, role_names, status, user, user_names};
use crate::apply::error::{ApplyError, StateResult, split_rejection};
use crate::tables::StateView;

/// Answers a query about users and roles.
pub fn query(view: &dyn StateView, query: &AuthQuery) -> StateResult<AuthQueryResponse> {
    split_rejection(response(view, query))
}

fn response(view: &dyn StateView, query: &AuthQuery) -> Result<AuthQueryResponse, ApplyError> {
    Ok(match query {
        AuthQuery::Status => {
            let status = status(view)?;
            AuthQueryResponse::Status { enabled: status.enabled, revision: status.revision }
        }
        AuthQuery::Users => AuthQueryResponse::Names(user_names(view)?),
        AuthQuery::Roles => AuthQueryResponse::Names(role_names(view)?),
        AuthQuery::User(name) => {
            let user = user(view, name)?.ok_or(Rejection::Auth(AuthRejection::UserNotFound))?;
            AuthQueryResponse::Names(user.roles)
        }
        AuthQuery::Role(name) => {
            let role = role(view, name)?.ok_or(Rejection::Auth(AuthRejection::RoleNotFound))?;
            // The role `root` has all permissions, regardless of its record.
            let everything = Permission {
                kind: PermissionKind::ReadWrite,
                range: KeyRange::span(&b""[..], &b"\0"[..]),
            };
            AuthQueryResponse::Permissions(if name == ROOT {
                vec![everything]
            } else {
                role.permissions
            })
        }
    })
}
