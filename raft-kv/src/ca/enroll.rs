//! Handles requests with a token instead of a trusted certificate: clients and workers request
//! their first certificate, and nodes return under their old ID.
//!
//! The request supplies only a key and, for a new client, a name. No response identifies a member.

use std::net::IpAddr;
use std::time::SystemTime;

use raft_kv_formats::node_config::check_name;
use raft_kv_pki::{self as pki, Identity, Sha256Digest, TlsSessionId};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::{
    CLUSTER_TOKEN_ID, CaResponse, CertifiedNode, EnrollRequest, IssuedFor, KeyDigest, NodeId,
    ReadmitRequest, Role, TrustChange,
};

use super::issue::{Ca, CertificateSpec};
use super::tokens::AcceptedToken;
use crate::member::clock::now_seconds;
use crate::member::context::random;
use crate::member::network::addresses::hosts_of;

/// The port on which a request has arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Port {
    /// The QUIC port, which does not serve workers.
    Member,
    /// The gRPC port.
    Client,
}

/// Why a worker's token is rejected on the QUIC port.
const USE_CLIENT_PORT: &str =
    "it is for workers, which connect to a member's client port (2379 by default); use that port";

fn bad<T>(why: impl Into<String>) -> Result<T, Error> {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

/// Rejects a name that could be the ID of another node. An operator who gave that name to a command
/// would hit the other node.
fn check_is_no_id(name: &str) -> Result<(), Rejection> {
    // Commands accept an ID without its leading zeros. Docker's host names have twelve digits.
    const MAX_HEX_DIGITS: usize = 12;

    if name.len() > MAX_HEX_DIGITS && name.parse::<NodeId>().is_ok() {
        let why = "it looks like the ID of a node; add a prefix, such as `worker-`";
        return Err(Rejection::invalid("name", why));
    }
    Ok(())
}

impl Ca {
    /// Issues the first certificate of a client or worker, for a token of that role. The cluster
    /// token enrolls administrators, because its owner could also add a member, which may do
    /// everything.
    pub(crate) async fn enroll(
        &self,
        port: Port,
        from: IpAddr,
        session: &TlsSessionId,
        request: EnrollRequest,
    ) -> Result<CaResponse, Error> {
        let manager = format!(
            "it is for members; use it with {}, or enroll with a token for the role client or \
             worker",
            Advice::Start
        );
        let unfit = |id: &str, role| match role {
            Role::Manager if id != CLUSTER_TOKEN_ID => Some(manager.to_owned()),
            Role::Worker if port == Port::Member => Some(USE_CLIENT_PORT.to_owned()),
            _ => None,
        };
        let token = self.check_token(from, &request.secret, unfit).await?;
        let EnrollRequest { request, name, unlock_proof, .. } = request;
        if token.role == Role::Manager {
            self.check_unlock_proof(from, session, unlock_proof.as_deref())?;
        }
        check_name(&name)?;
        check_is_no_id(&name)?;
        pki::request_public_key(&request)?;
        let (role, issued_for) = match token.role {
            Role::Manager => (Role::Client, IssuedFor::Administrator),
            role => (role, token.issued_for.clone()),
        };
        let id = token.id.clone();
        let node = NodeId(random());
        let wanted =
            CertificateSpec { issued_for, token: id, ..CertificateSpec::new(node, role, name) };
        let issued = self.issue_request(&wanted, &request).await?;
        self.confirm_token(node, &token).await?;
        Ok(issued.into())
    }

    /// Removes a new node again if its token was rotated or revoked in the meantime.
    pub(crate) async fn confirm_token(
        &self,
        node: NodeId,
        token: &AcceptedToken,
    ) -> Result<(), Error> {
        let valid = self.still_valid(token);
        if valid.is_err() {
            // The certificate has not been handed out.
            self.propose_trust(TrustChange::NodeRemove { id: node, now: now_seconds() }).await?;
        }
        valid
    }

    /// Issues a new certificate for a node whose own is no longer trusted, under its old ID.
    ///
    /// The token permits the return, the proof shows who owns the old key, and the node's record
    /// says which key it must be. A certificate alone proves nothing, because anyone with a stolen
    /// root key can make one. Whether the node must be readmitted first is decided when the change
    /// is applied.
    pub(crate) async fn readmit(
        &self,
        port: Port,
        from: IpAddr,
        request: ReadmitRequest,
    ) -> Result<CaResponse, Error> {
        if port == Port::Client && request.secret.0.is_empty() {
            return self.readmit_worker(&request).await;
        }

        let unfit = |_: &str, role| match (port, role) {
            (Port::Member, Role::Worker) => Some(USE_CLIENT_PORT.to_owned()),
            (Port::Client, Role::Manager | Role::Client) => Some(format!(
                "it is for the role {role}; a worker needs a token for the role worker"
            )),
            _ => None,
        };
        let token = self.check_token(from, &request.secret, unfit).await?;
        let record = self.verify_proof(&request).inspect_err(|_| self.record_failed_proof(from))?;
        if record.role != token.role {
            let why = format!(
                "it is for the role {}; this node needs a token for the role {}",
                token.role, record.role
            );
            return Err(Rejection::InvalidJoinToken { why }.into());
        }
        pki::request_public_key(&request.request)?;
        let hosts = self
            .member
            .recorded(record.id)?
            .map_or_else(Vec::new, |it| hosts_of(&it.addr, &it.client_url));
        let next = CertificateSpec::next_of(&record, pki::key_digest_of(&request.old)?);
        let wanted = CertificateSpec { hosts, token: token.id.clone(), ..next };
        // If the token is rotated in the meantime, the node is not removed: it was known before, by
        // its own key.
        let issued = self.issue_request(&wanted, &request.request).await?;
        self.still_valid(&token)?;
        Ok(issued.into())
    }

    /// Lets a worker return without a token, because a fleet has too many machines to bring one to
    /// each. It needs the key in its record, and an operator's permission. Only the state of this
    /// member is read before that.
    async fn readmit_worker(&self, request: &ReadmitRequest) -> Result<CaResponse, Error> {
        let record = self.verify_proof(request)?;
        let shown = pki::key_digest_of(&request.old)?;
        if record.role != Role::Worker || !record.uses_key(&shown) {
            return bad("this node needs a token to return");
        }

        let is_trusted = self.member.read(raft_kv_store::read::trusted)?.accepts(record.issuer);
        let requested = KeyDigest::of(&pki::request_public_key(&request.request)?);
        let is_repeated = is_trusted && record.is_repeated_request(&shown, &requested);
        if !is_repeated && record.readmit <= Some(SystemTime::now()) {
            // A worker also asks if it was turned away for a passing reason, which it is not told.
            if is_trusted && record.key == shown {
                let why = "this worker needs no readmission; its certificate is trusted";
                return Err(Error::NotDone(NotDone::Unreachable(why.into())));
            }
            return Err(Rejection::WorkerExcluded.into());
        }

        Ok(self
            .issue_request(&CertificateSpec::next_of(&record, shown), &request.request)
            .await?
            .into())
    }

    /// The record of the node that proves to own the key of an old certificate.
    fn verify_proof(&self, request: &ReadmitRequest) -> Result<CertifiedNode, Error> {
        let Identity { cluster, node, .. } = Identity::from_cert(&request.old)?;
        let succeeds = || {
            self.member.read(|view| Ok(raft_kv_store::read::predecessors(view)?.contains(&cluster)))
        };
        if cluster != self.member.cluster && !succeeds()? {
            return bad("the old certificate belongs to another cluster");
        }
        let proven = pki::verify_possession_proof(&request.old, &request.request, &request.proof)?;
        let (record, revoked) = self.member.read(|view| {
            Ok((
                raft_kv_store::read::node(view, node)?,
                raft_kv_store::read::revocation(view, node)?,
            ))
        })?;
        if revoked.is_some() {
            return Err(Rejection::NodeRemoved.into());
        }
        let Some(record) = record else {
            return bad(format!(
                "the cluster does not know this node; enroll it again with {}",
                Advice::Enroll
            ));
        };
        if !record.uses_key(&proven) {
            return bad("this node has a newer certificate with another key; use that one");
        }
        Ok(record)
    }
}
