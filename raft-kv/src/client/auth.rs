//! The client's methods for users, roles and permissions.

use raft_kv_formats::messages::{Request, Response};
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{AuthChange, AuthQuery, AuthQueryResponse, Header};

use super::client::Client;
use crate::member::outgoing::expect_response;

impl Client {
    /// Changes users, roles or permissions.
    ///
    /// # Errors
    /// [`Rejection::Auth`], and see [`Error`].
    pub async fn auth_change(&self, change: AuthChange) -> Result<Header, Error> {
        Ok(self.call(Request::Auth(change)).await?.0)
    }

    /// Reads users, roles or permissions.
    ///
    /// # Errors
    /// [`Rejection::Auth`], and see [`Error`].
    pub async fn auth_query(&self, query: AuthQuery) -> Result<(Header, AuthQueryResponse), Error> {
        expect_response!(self.call(Request::AuthQuery(query)).await, Response::Auth(view) => view)
    }

    /// Creates a token for a user with a password. All members accept it at once.
    ///
    /// # Errors
    /// [`AuthRejection::Failed`](raft_kv_types::error::AuthRejection::Failed), and see [`Error`].
    pub async fn authenticate(&self, name: &str, password: &str) -> Result<(Header, String), Error> {
        let call = Request::Authenticate { name: name.into(), password: password.into() };
        expect_response!(self.call(call).await, Response::Token(token) => token.0)
    }
}
