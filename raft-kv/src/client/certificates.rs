//! The client's methods for the certificate authority, nodes, join tokens and autolock.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_formats::messages::{FromResponse, Request, call};
use raft_kv_pki::{ClusterToken, UnlockKey};
use raft_kv_remote::outgoing::content_of;
#[cfg(doc)]
use raft_kv_types::CLUSTER_TOKEN_ID;
use raft_kv_types::error::Error;
#[cfg(doc)]
use raft_kv_types::error::Rejection;
use raft_kv_types::time::seconds_rounded_up;
use raft_kv_types::{
    AutolockStatus, CaRequest, CaStatus, CustomRoot, Header, IssuedFor, NodeId, Purge, PurgeReport,
    Role, TokenRecord, setters,
};

use super::client::Client;
use crate::internal_limits::JOIN_TOKEN_VALIDITY;

/// The options for [`Client::rotate_ca`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NewRotation {
    /// The new root CA. By default, the cluster generates one.
    pub root: Option<CustomRoot>,
    /// How long to wait for nodes that have not renewed their certificates. `None` or zero selects
    /// the default of 30 seconds, plus one second for every 20 nodes. A node that misses the
    /// deadline can still use its certificate until that expires.
    pub deadline: Option<Duration>,
    /// Set this if the old root's key was stolen. The rotation then completes as soon as most
    /// members and all connected nodes have new certificates, and all other nodes are excluded. No
    /// other secret is replaced; use [`Client::purge`] for that.
    pub stolen: bool,
}

setters!(NewRotation {
    root: impl Into<Option<CustomRoot>>,
    deadline: impl Into<Option<Duration>>,
    stolen: bool,
});

impl Client {
    /// Sends a request to the cluster's certificate authority.
    #[cfg(test)]
    pub(crate) async fn trust(
        &self,
        call: CaRequest,
    ) -> Result<super::reply::Reply<raft_kv_types::CaResponse>, Error> {
        self.send(call::Trust(call)).await
    }

    /// Returns the status of the cluster's certificate authority: its roots, its nodes and, during
    /// a CA rotation, the progress and the nodes that are still pending.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn ca_status(&self) -> Result<CaStatus, Error> {
        self.ca_request(CaRequest::Status).await
    }

    /// Starts to replace the cluster's root CA, and returns without waiting for the rotation to
    /// complete. The cluster keeps serving requests, and nodes renew their certificates
    /// automatically. The rotation is complete when [`ca_status`](Self::ca_status) no longer
    /// reports it. A second call replaces a rotation that is still in progress with a new one.
    ///
    /// The text of a join token identifies the root, so it stops working after a rotation. Get the
    /// token's new text with [`token_text`](Self::token_text).
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// use std::time::Duration;
    ///
    /// client.rotate_ca(raft_kv::certificates::NewRotation::default()).await?;
    /// while client.ca_status().await?.rotation.is_some() {
    ///     tokio::time::sleep(Duration::from_secs(1)).await;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Rejection::CertificateRejected`] for an unsuitable root. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn rotate_ca(&self, new: NewRotation) -> Result<Header, Error> {
        let NewRotation { root: new, deadline, stolen } = new;
        let deadline = deadline.map_or(0, seconds_rounded_up);
        self.change(CaRequest::Rotate { new, deadline, stolen }).await
    }

    /// Takes the cluster back from an attacker. When this call returns, the attacker's nodes, all
    /// tokens and all logins are invalid. The cluster then automatically replaces its data key and
    /// its root CA, and [`ca_status`](Self::ca_status) shows the progress. If autolock is enabled,
    /// [replace the unlock key](Self::set_unlock_key) afterwards.
    ///
    /// It is safe to repeat a purge.
    ///
    /// # Errors
    /// Returns [`Rejection::ObjectNotFound`] for an unknown node or user; [`Rejection::Invalid`] if
    /// the member that receives the request would be removed, or if too few voters stay. The
    /// [common errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn purge(&self, purge: Purge) -> Result<PurgeReport, Error> {
        self.ca_request(CaRequest::Purge(purge)).await
    }

    /// Reports what [`purge`](Self::purge) would do, without changing anything.
    ///
    /// # Errors
    /// The same as for [`purge`](Self::purge), and for a [rotation](Self::rotate_ca) to the custom
    /// `root`. Cancel safe.
    pub async fn plan_purge(
        &self,
        purge: Purge,
        root: Option<CustomRoot>,
    ) -> Result<PurgeReport, Error> {
        self.ca_request(CaRequest::PurgePlan { purge, root }).await
    }

    /// Lets a CA rotation complete without the nodes that are still pending, as if its deadline had
    /// passed. `id` is the [number of the rotation](crate::certificates::CaRotation::id).
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if this rotation is not in progress. The [common
    /// errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn stop_waiting_for_nodes(&self, id: u64) -> Result<Header, Error> {
        self.change(CaRequest::StopWaiting(id)).await
    }

    /// Aborts a CA rotation and returns to the active root.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if no rotation is in progress, or if it replaces a stolen
    /// root. The [common errors](Self#errors) for writes also apply. If cancelled, it may still
    /// take effect.
    pub async fn abort_ca_rotation(&self) -> Result<Header, Error> {
        self.change(CaRequest::Abort).await
    }

    /// Removes a client or worker. All listeners of all members then reject its certificate and
    /// close its connections.
    ///
    /// # Errors
    /// Returns [`Rejection::InvalidMemberChange`] for a member, which
    /// [`remove_member`](Self::remove_member) removes. The [common errors](Self#errors) for writes
    /// also apply. If cancelled, it may still take effect.
    pub async fn remove_node(&self, id: NodeId) -> Result<Header, Error> {
        self.change(CaRequest::NodeRemove(id)).await
    }

    /// Allows an excluded node to return with a token during the next 24 hours. A client or worker
    /// keeps its ID. A member gets a new ID, and receives its data from the other members. A node
    /// that has been removed cannot return.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for an unknown ID. The [common errors](Self#errors) for
    /// writes also apply. If cancelled, it may still take effect.
    pub async fn readmit_node(&self, id: NodeId) -> Result<Header, Error> {
        self.change(CaRequest::NodeReadmit(id)).await
    }

    /// Revokes this client's earlier certificates. The client must be connected with its newest
    /// certificate. Members close the connections that use a revoked certificate.
    ///
    /// A renewal alone does not do this, because many programs load their certificate only at
    /// startup.
    ///
    /// # Errors
    /// Returns [`Rejection::CertificateRejected`] if the client has a newer certificate, and
    /// [`Rejection::NotAllowed`] if the caller is a member. The [common errors](Self#errors) for
    /// writes also apply. If cancelled, it may still take effect.
    pub async fn revoke_earlier_certificates(&self) -> Result<Header, Error> {
        self.change(CaRequest::RevokeEarlier).await
    }

    async fn change(&self, request: CaRequest) -> Result<Header, Error> {
        Ok(content_of::<()>(self.call(Request::Trust(request)).await)?.0)
    }

    async fn ca_request<T: FromResponse>(&self, request: CaRequest) -> Result<T, Error> {
        Ok(content_of(self.call(Request::Trust(request)).await)?.1)
    }

    /// Creates a token with which any number of nodes of this role can join within
    /// [`JOIN_TOKEN_VALIDITY`]. [`create_token`](Self::create_token) sets other limits. The token
    /// stops working when the root CA is rotated.
    ///
    /// # Errors
    /// The same errors as [`create_token`](Self::create_token). If cancelled, it may still take
    /// effect.
    pub async fn join_token(&self, role: Role) -> Result<String, Error> {
        Ok(self.create_token(role, IssuedFor::Anyone, "", Some(JOIN_TOKEN_VALIDITY), None).await?.1)
    }

    /// Issues a certificate for the key that signed `request`, a certificate signing request in DER
    /// form. Returns the certificate chain, leaf first, and the roots to trust. `issued_for`
    /// determines the certificate's permissions, while `name` is used only for display.
    ///
    /// # Errors
    /// Returns [`Rejection::CertificateRejected`]; [`Rejection::Invalid`] for an unknown user. The
    /// [common errors](Self#errors) for writes also apply. If cancelled, it may still take effect.
    pub async fn issue_certificate(
        &self,
        name: &str,
        role: Role,
        issued_for: IssuedFor,
        request: Bytes,
    ) -> Result<(Vec<Bytes>, Vec<Bytes>), Error> {
        let call = call::IssueCertificate { name: name.into(), role, issued_for, request };
        Ok(self.send(call).await?.body)
    }

    /// Returns the join tokens with their IDs, but without their secrets.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn tokens(&self) -> Result<Vec<(String, TokenRecord)>, Error> {
        self.ca_request(CaRequest::Tokens).await
    }

    /// Creates a join token for nodes of `role`, and returns the token's ID and its text.
    ///
    /// The token expires after `ttl`, or after `uses` nodes have used it. `None` or zero means no
    /// limit. `label` is a description of at most 128 bytes. Clients that enroll with the token
    /// receive the permissions of `issued_for`.
    ///
    /// A use is counted when a node gets its certificate, even if the node fails to join after
    /// that.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for a label or time out of bounds, and if there are already
    /// 1,000 tokens. The [common errors](Self#errors) for writes also apply. If cancelled, it may
    /// still take effect.
    pub async fn create_token(
        &self,
        role: Role,
        issued_for: IssuedFor,
        label: &str,
        ttl: Option<Duration>,
        uses: Option<u64>,
    ) -> Result<(String, String), Error> {
        let label = label.to_owned();
        let ttl = ttl.map_or(0, seconds_rounded_up);
        let uses = uses.unwrap_or(0);
        self.ca_request(CaRequest::TokenCreate { role, issued_for, label, ttl, uses }).await
    }

    /// Sets the cluster token, with which members can [join](crate::Config::join). Its ID is
    /// [`CLUSTER_TOKEN_ID`]. Once this call returns, every member rejects the previous cluster
    /// token.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn add_token(&self, token: &ClusterToken) -> Result<Header, Error> {
        self.change(CaRequest::TokenAdd(token.to_string().into())).await
    }

    /// Replaces a token's secret, and returns the token's ID and its new text. Once this call
    /// returns, every member rejects the old secret. The token's remaining time and uses are
    /// unchanged.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] for an unknown ID. The [common errors](Self#errors) for
    /// writes also apply. If cancelled, it may still take effect.
    pub async fn rotate_token(&self, id: &str) -> Result<(String, String), Error> {
        self.ca_request(CaRequest::TokenRotate(id.into())).await
    }

    /// Returns the text of a token. For the cluster token, it returns a join token with the same
    /// secret.
    ///
    /// # Errors
    /// The same errors as [`rotate_token`](Self::rotate_token). Cancel safe.
    pub async fn token_text(&self, id: &str) -> Result<String, Error> {
        Ok(self.ca_request::<(String, String)>(CaRequest::Token(id.into())).await?.1)
    }

    /// Removes a token.
    ///
    /// # Errors
    /// The same errors as [`rotate_token`](Self::rotate_token). If cancelled, it may still take
    /// effect.
    pub async fn revoke_token(&self, id: &str) -> Result<Header, Error> {
        self.change(CaRequest::TokenRevoke(id.into())).await
    }

    /// Returns whether autolock is enabled, and how far the replacement of keys has progressed.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn lock_status(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::AutolockStatus).await
    }

    /// Enables or disables autolock. While it is enabled, a member needs the unlock key to start,
    /// and the response contains that key. Nothing changes if autolock is already in the requested
    /// state.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for writes. If cancelled, it may still take effect.
    pub async fn autolock(&self, on: bool) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::Autolock(on)).await
    }

    /// Returns the autolock status together with the unlock key, which is `None` if autolock is
    /// disabled.
    ///
    /// # Errors
    /// Only the [common errors](Self#errors) for reads. Cancel safe.
    pub async fn unlock_key(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKey).await
    }

    /// Replaces the unlock key with a random key, which the response contains.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] while autolock is off. The [common errors](Self#errors) for
    /// writes also apply. If cancelled, it may still take effect.
    pub async fn rotate_unlock_key(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKeyRotate(None)).await
    }

    /// Replaces the unlock key with `key`. Unlike [`rotate_unlock_key`](Self::rotate_unlock_key),
    /// this lets you store the new key first, so that it is not lost together with a lost response.
    ///
    /// # Errors
    /// The same as for [`rotate_unlock_key`](Self::rotate_unlock_key). If cancelled, it may still
    /// take effect.
    pub async fn set_unlock_key(&self, key: &UnlockKey) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKeyRotate(Some(key.to_text().into()))).await
    }
}
