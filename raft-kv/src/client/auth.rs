//! The client's methods for users, roles and permissions.

use raft_kv_formats::messages::call;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::{AuthChange, AuthQuery, AuthQueryResponse, Header};

use super::client::Client;
use super::reply::Reply;

impl Client {
    /// Changes users, roles or permissions.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`]. The [common errors](Self#errors) for writes also apply. If
    /// cancelled, it may still take effect.
    pub async fn change_auth(&self, change: AuthChange) -> Result<Header, Error> {
        Ok(self.send(call::Auth(change)).await?.header)
    }

    /// Reads users, roles or permissions.
    ///
    /// # Errors
    /// Returns [`Rejection::Auth`]. The [common errors](Self#errors) for reads also apply. Cancel
    /// safe.
    pub async fn query_auth(&self, query: AuthQuery) -> Result<Reply<AuthQueryResponse>, Error> {
        self.send(call::AuthQuery(query)).await
    }

    /// Logs in with a password, and returns a token that all members accept immediately.
    ///
    /// # Errors
    /// Returns [`AuthRejection::Failed`](raft_kv_types::error::AuthRejection::Failed). The [common
    /// errors](Self#errors) for reads also apply. Cancel safe.
    pub async fn authenticate(&self, name: &str, password: &str) -> Result<Reply<String>, Error> {
        let call = call::Authenticate { name: name.into(), password: password.into() };
        Ok(self.send(call).await?.map(|token| token.0))
    }
}
