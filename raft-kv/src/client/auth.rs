//! The client's methods for users, roles and permissions.

use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{AuthChange, AuthQuery, AuthQueryResponse, Header};

use super::client::Client;

impl Client {
    /// Changes users, roles or permissions.
    ///
    /// # Errors
    /// [`Rejection::Auth`], and those of any [write](Self#errors). If cancelled, it may still take
    /// effect.
    pub async fn change_auth(&self, change: AuthChange) -> Result<Header, Error> {
        Ok(self.send(call::Auth(change)).await?.0)
    }

    /// Reads users, roles or permissions.
    ///
    /// # Errors
    /// [`Rejection::Auth`], and those of any [read](Self#errors). Cancel safe.
    pub async fn query_auth(&self, query: AuthQuery) -> Result<(Header, AuthQueryResponse), Error> {
        self.send(call::AuthQuery(query)).await
    }

    /// Creates a token for a user with a password. All members accept it at once.
    ///
    /// # Errors
    /// [`AuthRejection::Failed`](raft_kv_types::error::AuthRejection::Failed), and those of any
    /// [read](Self#errors). Cancel safe.
    pub async fn authenticate(
        &self,
        name: &str,
        password: &str,
    ) -> Result<(Header, String), Error> {
        let call = call::Authenticate { name: name.into(), password: password.into() };
        self.send(call).await.map(|(header, token)| (header, token.0))
    }
}
