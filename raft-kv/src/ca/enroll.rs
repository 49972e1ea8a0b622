//! Handles requests that are authenticated by a token instead of a trusted certificate. Clients and
//! workers use them to obtain their first certificate, and excluded nodes use them to return.
//!
//! A request supplies only a key and, for a new client, a name. Responses never identify a member.

use std::net::IpAddr;
use std::time::SystemTime;

use bytes::Bytes;
use raft_kv_formats::node_config::check_name;
use raft_kv_pki::{self as pki, Identity, Sha256Digest, TlsSessionId};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;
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

/// A request for a first certificate whose token has been checked.
pub(crate) struct AcceptedEnrollment {
    token: AcceptedToken,
    wanted: CertificateSpec,
    /// The certificate signing request (DER).
    request: Bytes,
}

/// Why a worker's token is rejected on the QUIC port.
const USE_CLIENT_PORT: &str =
    "it is for workers, which connect to a member's client port (2379 by default); use that port";

fn reject_certificate<T>(why: impl Into<String>) -> Result<T, Error> {
    Err(Rejection::CertificateRejected { why: why.into() }.into())
}

/// Rejects a name that could be mistaken for another node's ID. Otherwise, an operator who passed
/// that name to a command would affect the wrong node.
fn check_name_is_not_an_id(name: &str) -> Result<(), Rejection> {
    // Commands accept an ID without its leading zeros, so shorter names are ambiguous too. However,
    // Docker's host names consist of twelve hexadecimal digits, and must be allowed.
    const MAX_HEX_DIGITS: usize = 12;

    if name.len() > MAX_HEX_DIGITS && name.parse::<NodeId>().is_ok() {
        let why = "it looks like the ID of a node; add a prefix, such as `worker-`";
        return Err(Rejection::invalid("name", why));
    }
    Ok(())
}

impl Ca {
    /// Checks the request of a client or worker for its first certificate, which needs a token for
    /// that role. The cluster token enrolls administrators. This grants nothing new, because the
    /// token's owner could also add a member, and members may do anything.
    ///
    /// This changes nothing in the store, so it can be cancelled at any time.
    pub(crate) async fn accept_enrollment(
        &self,
        port: Port,
        from: IpAddr,
        session: &TlsSessionId,
        request: EnrollRequest,
    ) -> Result<AcceptedEnrollment, Error> {
        let wrong_role = format!(
            "it is for members; use it with {}, or enroll with a token for the role client or \
             worker",
            Advice::Start
        );
        let why_unsuitable = |id: &str, role| match role {
            Role::Manager if id != CLUSTER_TOKEN_ID => Some(wrong_role.to_owned()),
            Role::Worker if port == Port::Member => Some(USE_CLIENT_PORT.to_owned()),
            _ => None,
        };
        let token = self.check_token(from, &request.secret, why_unsuitable).await?;

        let EnrollRequest { request, name, unlock_proof, .. } = request;
        if token.role == Role::Manager {
            self.check_unlock_proof(from, session, unlock_proof.as_deref())?;
        }

        check_name(&name)?;
        check_name_is_not_an_id(&name)?;
        pki::request_public_key(&request)?;

        let (role, issued_for) = match token.role {
            Role::Manager => (Role::Client, IssuedFor::Administrator),
            role => (role, token.issued_for.clone()),
        };
        let spec = CertificateSpec::new(NodeId(random()), role, name);
        let wanted = CertificateSpec { issued_for, token: token.id.clone(), ..spec };
        Ok(AcceptedEnrollment { token, wanted, request })
    }

    /// Issues a node's first certificate. This must not be cancelled, because the node could
    /// otherwise stay enrolled with a token that was revoked in the meantime.
    pub(crate) async fn enroll(&self, accepted: AcceptedEnrollment) -> Result<CaResponse, Error> {
        let AcceptedEnrollment { token, wanted, request } = accepted;
        let issued = self.issue_request(&wanted, &request).await?;
        self.confirm_token(wanted.node, &token).await?;
        Ok(issued.into())
    }

    /// Removes a newly enrolled node if its token was rotated or revoked during the enrollment.
    pub(crate) async fn confirm_token(
        &self,
        node: NodeId,
        token: &AcceptedToken,
    ) -> Result<(), Error> {
        let valid = self.still_valid(token);
        if valid.is_err() {
            // Removing the node is safe, because its certificate has not been handed out yet.
            self.propose_trust(TrustChange::NodeRemove { id: node, now: now_seconds() }).await?;
        }
        valid
    }

    /// Issues a new certificate, under the same ID, to a node whose certificate is no longer
    /// trusted. Whether an operator must readmit the node first is decided when the change is
    /// applied.
    ///
    /// A member asks whenever it has no leader, so it may not need a certificate. An excluded
    /// member never gets one.
    pub(crate) async fn readmit(
        &self,
        port: Port,
        from: IpAddr,
        request: ReadmitRequest,
    ) -> Result<CaResponse, Error> {
        if port == Port::Client && request.secret.0.is_empty() {
            return self.readmit_worker(&request).await;
        }

        let (token, record) = self.identify_returning(port, from, &request).await?;
        if record.role.is_member() {
            let trusted = self.member.read(raft_kv_store::read::trusted)?;
            raft_kv_store::read::check_readmission(&trusted, &record, now_seconds())?;
            if trusted.excludes(&record) {
                return Ok(CaResponse::MustRejoin);
            }
            let (valid_from, valid_until) = pki::certificate_validity(&request.old)?;
            if (valid_from..valid_until).contains(&SystemTime::now()) {
                return Ok(CaResponse::Done);
            }
        }

        let hosts = self
            .member
            .recorded(record.id)?
            .map_or_else(Vec::new, |record| hosts_of(&record.addr, &record.client_url));
        let next = CertificateSpec::next_of(&record, pki::key_digest_of(&request.old)?);
        let wanted = CertificateSpec { hosts, token: token.id.clone(), ..next };

        // Unlike a new node, this node is not removed if the token is rotated in the meantime,
        // because the cluster already knew it by its own key.
        let issued = self.issue_request(&wanted, &request.request).await?;
        self.still_valid(&token)?;
        Ok(issued.into())
    }

    /// Returns the token and the record of a node that asks to return.
    ///
    /// Three things must agree: the token permits the node to return, the proof shows that the
    /// caller owns the old key, and the node's record says which key that must be. A certificate
    /// alone proves nothing, because anyone with a stolen root key can create one.
    pub(crate) async fn identify_returning(
        &self,
        port: Port,
        from: IpAddr,
        request: &ReadmitRequest,
    ) -> Result<(AcceptedToken, CertifiedNode), Error> {
        let why_unsuitable = |_: &str, role| match (port, role) {
            (Port::Member, Role::Worker) => Some(USE_CLIENT_PORT.to_owned()),
            (Port::Client, Role::Manager | Role::Client) => Some(format!(
                "it is for the role {role}; a worker needs a token for the role worker"
            )),
            _ => None,
        };
        let token = self.check_token(from, &request.secret, why_unsuitable).await?;

        let record = self.verify_proof(request).inspect_err(|_| self.record_failed_proof(from))?;
        if record.role != token.role {
            let why = format!(
                "it is for the role {}; this node needs a token for the role {}",
                token.role, record.role
            );
            return Err(Rejection::InvalidJoinToken { why }.into());
        }

        pki::request_public_key(&request.request)?;
        Ok((token, record))
    }

    /// Lets a worker return without a token, because it is impractical to bring a token to every
    /// machine in a fleet. The worker must own the key in its record, and an operator must have
    /// readmitted it. Until both are checked, the request only reads this member's local state.
    async fn readmit_worker(&self, request: &ReadmitRequest) -> Result<CaResponse, Error> {
        let record = self.verify_proof(request)?;
        let key_digest = pki::key_digest_of(&request.old)?;
        if record.role != Role::Worker || !record.uses_key(&key_digest) {
            return reject_certificate("this node needs a token to return");
        }

        let is_trusted = self.member.read(raft_kv_store::read::trusted)?.accepts(record.issuer);
        let requested = KeyDigest::of(&pki::request_public_key(&request.request)?);
        let is_repeated = is_trusted && record.is_repeated_request(&key_digest, &requested);
        if !is_repeated && record.readmit <= Some(SystemTime::now()) {
            // A worker also sends this request after a temporary rejection, because it is not told
            // why it was rejected.
            if is_trusted && record.key == key_digest {
                let why = "this worker needs no readmission; its certificate is trusted";
                return Err(Error::NotDone(NotDone::Unreachable(why.into())));
            }
            return Err(Rejection::WorkerExcluded.into());
        }

        let wanted = CertificateSpec::next_of(&record, key_digest);
        let issued = self.issue_request(&wanted, &request.request).await?;
        Ok(issued.into())
    }

    /// Verifies that the caller owns the key of its old certificate, and returns the node's record.
    fn verify_proof(&self, request: &ReadmitRequest) -> Result<CertifiedNode, Error> {
        let Identity { cluster, node, .. } = Identity::from_cert(&request.old)?;
        let is_predecessor = || {
            self.member.read(|view| Ok(raft_kv_store::read::predecessors(view)?.contains(&cluster)))
        };
        if cluster != self.member.cluster && !is_predecessor()? {
            return reject_certificate("the old certificate belongs to another cluster");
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
            return reject_certificate(format!(
                "the cluster does not know this node; enroll it again with {}",
                Advice::Enroll
            ));
        };

        if !record.uses_key(&proven) {
            return reject_certificate(
                "this node has a newer certificate with another key; use that one",
            );
        }
        Ok(record)
    }
}
