//! The client's methods for nodes, join tokens and autolock.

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
use crate::limits::JOIN_TOKEN_VALIDITY;

/// Options of a CA rotation.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct NewRotation {
    /// The new root; by default the cluster generates one.
    pub root: Option<CustomRoot>,
    /// The time after which the rotation completes without the nodes that are still pending; `None`
    /// or zero for 30 seconds, and one more for every 20 nodes. These nodes can use their
    /// certificates until they expire.
    pub deadline: Option<Duration>,
    /// Complete as soon as most members and all connected nodes have new certificates, and exclude
    /// all others, because the key of the old root was stolen. This replaces no other secret; see
    /// [`Client::purge`].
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
    ) -> Result<(Header, raft_kv_types::CaResponse), Error> {
        self.send(call::Trust(call)).await
    }

    /// The status of the cluster's certificate authority: its roots, its nodes, and the progress of
    /// a CA rotation with the nodes that are pending.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn ca_status(&self) -> Result<CaStatus, Error> {
        self.ca_request(CaRequest::Status).await
    }

    /// Starts to replace the cluster's root certificate. [`ca_status`](Self::ca_status) shows the
    /// progress.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv::Client) -> Result<(), raft_kv::Error> {
    /// client.rotate_ca(raft_kv::certificates::NewRotation::default()).await?;
    /// let status = client.ca_status().await?;
    /// println!("{} nodes need a new certificate", status.pending.len());
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] for an unsuitable root; and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn rotate_ca(&self, new: NewRotation) -> Result<Header, Error> {
        let NewRotation { root: new, deadline, stolen } = new;
        let deadline = deadline.map_or(0, seconds_rounded_up);
        self.change(CaRequest::Rotate { new, deadline, stolen }).await
    }

    /// Takes the cluster back from an attacker. When this returns, the attacker's nodes, all tokens
    /// and all logins are invalid. The cluster then replaces its data key and its root by itself;
    /// [`ca_status`](Self::ca_status) shows the progress. If autolock is on, [replace the unlock
    /// key](Self::set_unlock_key) after that.
    ///
    /// It can be repeated.
    ///
    /// # Errors
    /// [`Rejection::ObjectNotFound`] for an unknown node or user; [`Rejection::Invalid`] if the
    /// member that receives the request would be removed, or if too few voters stay; and those of
    /// any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn purge(&self, purge: Purge) -> Result<PurgeReport, Error> {
        self.ca_request(CaRequest::Purge(purge)).await
    }

    /// What [`purge`](Self::purge) would do. Changes nothing.
    ///
    /// # Errors
    /// Those of [`purge`](Self::purge), and those of a rotation to the custom `root`. Cancel safe.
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
    /// [`Rejection::Invalid`] if this rotation is not in progress, and the errors of any
    /// [write](Self#errors). If cancelled, it may still take effect.
    pub async fn stop_waiting_for_nodes(&self, id: u64) -> Result<Header, Error> {
        self.change(CaRequest::StopWaiting(id)).await
    }

    /// Aborts a CA rotation and returns to the active root.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if no rotation is in progress, or if it replaces a stolen root; and
    /// those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn abort_ca_rotation(&self) -> Result<Header, Error> {
        self.change(CaRequest::Abort).await
    }

    /// Removes a client or worker. All listeners of all members then reject its certificate and
    /// close its connections.
    ///
    /// # Errors
    /// [`Rejection::InvalidMemberChange`] for a member, which
    /// [`remove_member`](Self::remove_member) removes; and the errors of any [write](Self#errors).
    /// If cancelled, it may still take effect.
    pub async fn remove_node(&self, id: NodeId) -> Result<Header, Error> {
        self.change(CaRequest::NodeRemove(id)).await
    }

    /// Lets a node whose certificate is no longer trusted return with a token, within a day.
    /// Removed nodes can't return.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for an unknown ID; and those of any [write](Self#errors). If
    /// cancelled, it may still take effect.
    pub async fn readmit_node(&self, id: NodeId) -> Result<Header, Error> {
        self.change(CaRequest::NodeReadmit(id)).await
    }

    async fn change(&self, request: CaRequest) -> Result<Header, Error> {
        Ok(content_of::<()>(self.call(Request::Trust(request)).await)?.0)
    }

    async fn ca_request<T: FromResponse>(&self, request: CaRequest) -> Result<T, Error> {
        Ok(content_of(self.call(Request::Trust(request)).await)?.1)
    }

    /// Creates a token with which any number of nodes of this role can join within
    /// [`JOIN_TOKEN_VALIDITY`]. [`create_token`](Self::create_token) sets other limits.
    ///
    /// # Errors
    /// The same errors as [`create_token`](Self::create_token). If cancelled, it may still take
    /// effect.
    pub async fn join_token(&self, role: Role) -> Result<String, Error> {
        Ok(self.create_token(role, IssuedFor::Anyone, "", Some(JOIN_TOKEN_VALIDITY), None).await?.1)
    }

    /// Issues a certificate for the key that signed `request` (DER). Returns the chain, leaf first,
    /// and the roots to trust. `issued_for` decides what the certificate allows; the name is only
    /// for display.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`]; [`Rejection::Invalid`] for an unknown user; and those of
    /// any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn issue_certificate(
        &self,
        name: &str,
        role: Role,
        issued_for: IssuedFor,
        request: Bytes,
    ) -> Result<(Vec<Bytes>, Vec<Bytes>), Error> {
        let call = call::IssueCertificate { name: name.into(), role, issued_for, request };
        Ok(self.send(call).await?.1)
    }

    /// The join tokens by ID, without their secrets.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn tokens(&self) -> Result<Vec<(String, TokenRecord)>, Error> {
        self.ca_request(CaRequest::Tokens).await
    }

    /// Creates a join token for nodes of `role`, valid for `ttl` and `uses` nodes; `None` or zero
    /// means no limit. `label` is a description of at most
    /// [`MAX_NAME_BYTES`](crate::limits::MAX_NAME_BYTES). Clients that enroll with it get a
    /// certificate for `issued_for`. Returns the token's ID and text.
    ///
    /// A use is counted when a node gets its certificate, even if the node fails to join after
    /// that.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for a label or time out of bounds, and if there are
    /// [`MAX_JOIN_TOKENS`](crate::limits::MAX_JOIN_TOKENS) already; and those of any
    /// [write](Self#errors). If cancelled, it may still take effect.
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

    /// Adds a cluster token, with which members can [join](crate::Config::join). Its ID is
    /// [`CLUSTER_TOKEN_ID`]. It replaces the previous one, which every member rejects after the
    /// response.
    ///
    /// # Errors
    /// Those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn add_token(&self, token: &ClusterToken) -> Result<Header, Error> {
        self.change(CaRequest::TokenAdd(token.to_string().into())).await
    }

    /// Replaces the secret of a token. After the response, every member rejects the old one. The
    /// remaining time and uses stay the same. Returns the token's ID and new text.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] for an unknown ID; and those of any [write](Self#errors). If
    /// cancelled, it may still take effect.
    pub async fn rotate_token(&self, id: &str) -> Result<(String, String), Error> {
        self.ca_request(CaRequest::TokenRotate(id.into())).await
    }

    /// The text of a token. For the cluster token, this is a join token with the same secret.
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

    /// The status of autolock and of the replacement of keys.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn lock_status(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::AutolockStatus).await
    }

    /// Turns autolock on or off. If it is on, the members' disks are locked and the response
    /// contains the unlock key. Does nothing if it already is.
    ///
    /// # Errors
    /// Those of any [write](Self#errors). If cancelled, it may still take effect.
    pub async fn autolock(&self, on: bool) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::Autolock(on)).await
    }

    /// The status with the unlock key, which is `None` while autolock is off.
    ///
    /// # Errors
    /// Those of any [read](Self#errors). Cancel safe.
    pub async fn unlock_key(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKey).await
    }

    /// Replaces the unlock key. The response contains the new one.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] while autolock is off, and those of any [write](Self#errors). If
    /// cancelled, it may still take effect.
    pub async fn rotate_unlock_key(&self) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKeyRotate(None)).await
    }

    /// Replaces the unlock key by `key`. The caller can store it first, so that a lost response
    /// does not lose it.
    ///
    /// # Errors
    /// Those of [`rotate_unlock_key`](Self::rotate_unlock_key). If cancelled, it may still take
    /// effect.
    pub async fn set_unlock_key(&self, key: &UnlockKey) -> Result<AutolockStatus, Error> {
        self.ca_request(CaRequest::UnlockKeyRotate(Some(key.to_text().into()))).await
    }
}
