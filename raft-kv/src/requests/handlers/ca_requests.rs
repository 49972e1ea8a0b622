//! Requests to the certificate authority.

use std::time::Duration;

use raft_kv_formats::messages::ServiceResult;
use raft_kv_pki as pki;
use raft_kv_types::error::Error;
use raft_kv_types::time::from_seconds;
use raft_kv_types::{CaRequest, CaResponse, CaRotation, CaStatus};

use super::renewals::no_certificate;
use crate::ca::data_keys::UnlockKeyInStatus;
use crate::member::clock::now_seconds;
use crate::requests::access::origin::RequestOrigin;
use crate::requests::context::{Service, needs_connection};

impl Service {
    /// Handles a request to the certificate authority. Certificate renewals and the stream of
    /// changes are handled elsewhere, because they depend on the certificate of the connection.
    pub(crate) async fn trust_call(
        &self,
        origin: &RequestOrigin,
        call: CaRequest,
        timeout: Duration,
    ) -> ServiceResult {
        // Skip the barrier for `FindMember`, because the cluster may have no quorum until the
        // asking member gets this response.
        let needs_current_state = !matches!(call, CaRequest::FindMember(_));
        if needs_current_state {
            self.member.barrier(timeout).await?;
        }

        let ca = self.ca_for(origin);
        let reply = match call {
            CaRequest::Status => CaResponse::Status(self.ca_status()?),
            CaRequest::Rotate { new, deadline, stolen } => {
                ca.rotate(new, deadline, stolen).await?;
                CaResponse::Done
            }
            CaRequest::StopWaiting(id) => {
                ca.stop_waiting(id).await?;
                CaResponse::Done
            }
            CaRequest::Abort => {
                ca.abort_rotation().await?;
                CaResponse::Done
            }

            CaRequest::AutolockStatus => ca.lock_status(UnlockKeyInStatus::Omitted)?,
            CaRequest::Autolock(on) => ca.autolock(on, timeout).await?,
            CaRequest::UnlockKey => ca.lock_status(UnlockKeyInStatus::Included)?,
            CaRequest::UnlockKeyRotate(key) => ca.rotate_unlock_key(key, timeout).await?,

            CaRequest::PurgePlan { purge, root } => {
                CaResponse::Purge(ca.plan_purge(&purge, root).await?.into())
            }
            CaRequest::Purge(purge) => CaResponse::Purge(ca.purge(purge, timeout).await?.into()),
            CaRequest::Keys => CaResponse::Keys(self.member.keyring.sealing_keys()),

            CaRequest::Tokens => ca.token_list()?,
            CaRequest::TokenCreate { role, issued_for, label, ttl, uses } => {
                ca.create_token(role, issued_for, label, ttl, uses).await?
            }
            CaRequest::TokenAdd(text) => ca.add_token(&text).await?,
            CaRequest::TokenRotate(id) => ca.rotate_token(id).await?,
            CaRequest::TokenRevoke(id) => ca.revoke_token(id).await?,
            CaRequest::Token(id) => ca.with_text(id)?,

            CaRequest::NodeRemove(id) => ca.remove_node(id).await?,
            CaRequest::NodeReadmit(id) => ca.readmit_node(id).await?,
            CaRequest::FindMember(id) => CaResponse::Member(self.member.find_member(id)?),

            CaRequest::RevokeEarlier => {
                let (id, key) = origin.node.zip(origin.key).ok_or_else(no_certificate)?;
                // As for a renewal, the key is the only authorization that a client needs.
                self.ca.revoke_earlier_certificates(id, key).await?;
                CaResponse::Done
            }
            CaRequest::EarlierKeysInUse => {
                CaResponse::EarlierKeysInUse(self.member.trust.earlier_keys_in_use())
            }

            CaRequest::Renew { .. } | CaRequest::Watch => return Err(needs_connection()),
        };
        self.ca.response(reply)
    }

    /// The CA rotation in progress as this member knows it, and the number of pending nodes.
    pub(crate) fn local_rotation(&self) -> Result<Option<(CaRotation, usize)>, Error> {
        // Fail with `NoState` if this member has only just joined.
        self.member.current_header()?;

        let now = now_seconds();
        self.member.read(|view| {
            let Some(rotation) = raft_kv_store::read::trusted(view)?.rotation else {
                return Ok(None);
            };
            let pending = raft_kv_store::read::rotation_action(view, now)?.into_pending().len();
            Ok(Some((rotation, pending)))
        })
    }

    pub(crate) fn ca_status(&self) -> Result<CaStatus, Error> {
        let now = now_seconds();
        let (trusted, nodes, verdict) = self.member.read(|view| {
            let trusted = raft_kv_store::read::trusted(view)?;
            let nodes = raft_kv_store::read::nodes(view)?;
            Ok((trusted, nodes, raft_kv_store::read::rotation_action(view, now)?))
        })?;

        let pending = verdict.into_pending();
        Ok(CaStatus {
            nodes,
            pending,
            renewing: self.member.renewals.watching_nodes(),
            backup_root: self.member.read(raft_kv_store::read::backup_status)?.root,
            trust_revision: trusted.trust_revision,
            roots: trusted.roots.iter().map(|authority| authority.published()).collect(),
            digests: trusted.roots.iter().map(|root| root.digest).collect(),
            replaced: trusted.replaced.iter().map(|root| root.digest).collect(),
            expires: pki::latest_leaf_expiry(trusted.active_root())?,
            external: trusted.issuing_root().key.is_none(),
            rotation: trusted.rotation,
            rotation_requested: trusted.rotation_requested,
            now: from_seconds(now),
        })
    }
}
