//! Issues certificates. Every certificate is recorded in the log before it is handed out.
//!
//! Certificates follow X.509 (RFC 5280), and certificate signing requests follow PKCS #10 (RFC
//! 2986).

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use raft_kv_engine::request::NodeRequest;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_pki::tls::{ChainUsage, check_chain};
use raft_kv_pki::{
    self as pki, Credentials, NodeKey, RootKey, Sha256Digest, Subject, certificate_serial,
    key_digest_of,
};
use raft_kv_store::{Command, Origin};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;
use raft_kv_types::{
    CaResponse, CertificateAuthority, CertifiedNode, ClusterId, IssuedFor, KeyDigest, MemberRecord,
    NodeId, Role, RootDigest, TrustChange, TrustState,
};

use super::external_signer::{LeafRequest, Signer};
use super::join_rate_limit::JoinRateLimiter;
use crate::member::clock::now_seconds;
use crate::member::context::MemberContext;
use crate::member::disk::keystore::Keystore;
use crate::member::network::addresses::hosts_of;

/// The encryption context of the CA key.
pub(crate) const CA_KEY: &str = "ca key";
/// The encryption context of a join token's secret.
pub(crate) const TOKEN_SECRET: &str = "token secret";
/// No certificate is issued if its issuer's chain expires sooner than this.
const MIN_REMAINING_VALIDITY: Duration = Duration::from_secs(60);
/// Maximum number of attempts if the root is replaced while a certificate is issued.
const MAX_ATTEMPTS: usize = 3;

/// The cluster's certificate authority on this member.
#[derive(Clone)]
pub(crate) struct Ca {
    pub(crate) member: Arc<MemberContext>,
    /// The keys and credentials on this member's disk.
    pub(crate) keystore: Arc<Keystore>,
    /// Failed joins at this member.
    pub(crate) join_limiter: Arc<JoinRateLimiter>,
    /// Validity of certificates issued here.
    pub(crate) leaf_validity: Duration,
    /// Signs certificates if the cluster's signing key is kept outside the cluster.
    pub(crate) external_signer: Option<Signer>,
    /// The sender that is recorded for the changes that this value proposes.
    pub(crate) origin: Origin,
}

/// A certificate to issue.
#[derive(Clone, Debug)]
pub(crate) struct CertificateSpec {
    /// The node it is for.
    pub node: NodeId,
    /// The role of the node.
    pub role: Role,
    /// The name of the client, worker or member.
    pub name: String,
    /// The rights of a new client. A renewal does not change them.
    pub issued_for: IssuedFor,
    /// The host names and IP addresses to include in the certificate.
    pub hosts: Vec<String>,
    /// The ID of the token used to request it; empty if there was none.
    pub token: String,
    /// The key of the certificate that the node uses now; `None` for a new node.
    pub replaces: Option<KeyDigest>,
    /// The certificate's validity period should begin after this time.
    pub after: SystemTime,
}

impl CertificateSpec {
    /// The first certificate of a node, without rights, hosts or a token.
    pub(crate) fn new(node: NodeId, role: Role, name: String) -> Self {
        Self {
            node,
            role,
            name,
            issued_for: IssuedFor::Anyone,
            hosts: Vec::new(),
            token: String::new(),
            replaces: None,
            after: SystemTime::UNIX_EPOCH,
        }
    }

    /// The next certificate for a known node, which has authenticated with the key `shown`.
    pub(crate) fn next_of(record: &CertifiedNode, shown: KeyDigest) -> Self {
        let named = !record.name.is_empty() || record.role != Role::Client;
        let name = if named { record.name.clone() } else { record.id.to_string() };
        let issued_for = record.issued_for.clone();
        let after = record.valid_from;
        Self { issued_for, after, replaces: Some(shown), ..Self::new(record.id, record.role, name) }
    }
}

/// An issued certificate.
#[derive(Clone, Debug)]
pub(crate) struct IssuedCertificate {
    /// The certificate chain (DER), leaf first.
    pub chain: Vec<Bytes>,
    /// The trusted roots (DER).
    pub roots: Vec<Bytes>,
}

impl From<IssuedCertificate> for CaResponse {
    fn from(IssuedCertificate { chain, roots }: IssuedCertificate) -> Self {
        Self::Certificate { chain, roots }
    }
}

/// Returns the state's record of an authority whose key is stored in the cluster.
pub(crate) fn authority_of(
    root: &RootKey,
    keyring: &pki::Keyring,
) -> Result<CertificateAuthority, Rejection> {
    Ok(CertificateAuthority {
        digest: root.digest(),
        signer: key_digest_of(root.cert_der())?,
        root: Bytes::copy_from_slice(root.cert_der()),
        via: Vec::new(),
        key: Some(keyring.seal(CA_KEY, root.key_der())),
        cross: None,
    })
}

/// Returns the record that is written to the log for a leaf certificate.
fn record_of(
    leaf: &[u8],
    public_key: &[u8],
    wanted: &CertificateSpec,
    issuer: RootDigest,
) -> Result<CertifiedNode, Rejection> {
    let (from, until) = pki::certificate_validity(leaf)?;
    let record = CertifiedNode::new(wanted.node, wanted.role, wanted.name.as_str(), issuer);
    let key = KeyDigest::of(public_key);

    Ok(CertifiedNode {
        // This value is used only for the first member of a cluster or an epoch. For other nodes,
        // the time is set when the entry is applied.
        enrolled: SystemTime::now(),
        key,
        previous_key: wanted.replaces.filter(|previous| *previous != key),
        serial: certificate_serial(leaf)?.into(),
        // An external signer does not necessarily backdate its certificates.
        issued: (from + pki::BACK_DATE).min(SystemTime::now()),
        valid_from: from,
        expires: Some(until),
        token: wanted.token.clone(),
        issued_for: wanted.issued_for.clone(),
        ..record
    })
}

/// The certificates of all trusted CAs, as nodes store them.
pub(crate) fn roots_of(trusted: &TrustState) -> Vec<Bytes> {
    trusted.roots.iter().flat_map(CertificateAuthority::published).collect()
}

/// The signing key of `authority`, if it is stored in the cluster.
pub(crate) fn root_key(
    authority: &CertificateAuthority,
    keyring: &pki::Keyring,
) -> Result<Option<RootKey>, Rejection> {
    let Some(key) = &authority.key else { return Ok(None) };
    let cert = authority.signing_certificate();
    RootKey::from_parts(cert, &keyring.open(CA_KEY, key)?).map(Some)
}

/// Signs certificates with the key that is stored in the cluster, or with this member's external
/// signer.
pub(crate) struct LeafSigner<'a> {
    pub(crate) keyring: &'a pki::Keyring,
    pub(crate) external: Option<&'a Signer>,
    pub(crate) validity: Duration,
}

impl LeafSigner<'_> {
    /// Signs a leaf certificate under `authority`. `request` is the key owner's certificate signing
    /// request, in DER form.
    ///
    /// Returns the leaf, followed by the chain that leads to the authority's root and to earlier
    /// roots, and finally by any additional leaves for a member's hosts.
    pub(crate) async fn sign(
        &self,
        authority: &CertificateAuthority,
        subject: &Subject,
        public_key: &[u8],
        request: &[u8],
    ) -> Result<Vec<Bytes>, Error> {
        self.sign_after(authority, subject, (public_key, request), SystemTime::UNIX_EPOCH).await
    }

    /// Like [`sign`](Self::sign), but the validity period begins later than `after`. This lets a
    /// restored cluster tell a newer certificate from a replaced one, even if both were issued in
    /// the same second.
    async fn sign_after(
        &self,
        authority: &CertificateAuthority,
        subject: &Subject,
        key: (&[u8], &[u8]),
        after: SystemTime,
    ) -> Result<Vec<Bytes>, Error> {
        let now = SystemTime::now();
        // The certificate must not outlive its issuers.
        let end = pki::latest_leaf_expiry(authority)?;
        let left = end.duration_since(now).unwrap_or_default().min(self.validity);
        if left < MIN_REMAINING_VALIDITY.min(self.validity) {
            let why = "the signing certificate or its root has expired, or is about to; replace \
                       the root with `raft-kv ca rotate`";
            return Err(Rejection::CertificateRejected { why: why.into() }.into());
        }

        // Certificates are backdated, so they are still valid immediately if their start is delayed
        // slightly. A long delay can only be caused by a wrong clock, and is ignored.
        let delay = (after + pki::BACK_DATE + Duration::from_secs(1)).duration_since(now).ok();
        let delay = delay.filter(|delay| *delay < left.min(pki::BACK_DATE) / 2).unwrap_or_default();
        let validity = (now + delay, left - delay);

        // The first leaf identifies the node. Additional leaves name hosts that are revealed only
        // to some clients.
        let mut leaves = Vec::new();
        for (part, hosts) in pki::split_hosts(&subject.hosts).into_iter().enumerate() {
            if part == 0 || !hosts.is_empty() {
                let subject = Subject { hosts, ..subject.clone() };
                leaves.push(self.leaf(authority, &subject, key, validity).await?);
            }
        }
        let hosts = leaves.split_off(1);
        Ok([leaves, pki::certificates_above_leaf(authority, now)?, hosts].concat())
    }

    /// Creates the certificate for a member that starts alone, as the first member of a cluster or
    /// an epoch. Returns the member's credentials, which trust `roots`, and its record for the
    /// state.
    pub(crate) async fn first_member(
        &self,
        authority: &CertificateAuthority,
        roots: &[Bytes],
        (cluster, predecessors): (ClusterId, &[ClusterId]),
        member: &MemberRecord,
        key: NodeKey,
    ) -> Result<(Credentials, CertifiedNode), Error> {
        let mut hosts = hosts_of(&member.addr, &member.client_url);
        hosts.extend(predecessors.iter().copied().map(pki::predecessor_dns_name));
        let subject =
            Subject { cluster, node: member.id, role: Role::Manager, name: String::new(), hosts };
        let chain = self.sign(authority, &subject, &key.public(), &key.request()).await?;

        let wanted = CertificateSpec::new(member.id, Role::Manager, member.name.clone());
        let record = record_of(&chain[0], &key.public(), &wanted, authority.digest)?;
        Ok((Credentials::new(&key, &chain, roots), record))
    }

    /// Signs a single leaf certificate, and verifies it as a connection would.
    async fn leaf(
        &self,
        authority: &CertificateAuthority,
        subject: &Subject,
        (public_key, request): (&[u8], &[u8]),
        (now, left): (SystemTime, Duration),
    ) -> Result<Bytes, Error> {
        let leaf = match root_key(authority, self.keyring)? {
            Some(root) => {
                pki::issue(&root, subject, public_key, now, left, &mut rand::rng())?.into()
            }
            None => {
                let from = now.checked_sub(pki::BACK_DATE).unwrap_or(now);
                let until = now + left;
                let wanted = LeafRequest { subject, public_key, request, from, until };
                self.external_signer()?.leaf(authority, &wanted).await?
            }
        };

        // Verify the result, because an external signer could return anything.
        let trusted_root =
            Credentials { roots: vec![authority.root.to_vec()], ..Credentials::default() };
        let chain: Vec<Vec<u8>> =
            [&leaf].into_iter().chain(&authority.via).map(|cert| cert.to_vec()).collect();
        check_chain(&trusted_root, &chain, ChainUsage::of(subject.role)).map_err(|rejection| {
            let why = format!("the newly issued certificate is not accepted: {rejection}");
            Rejection::CertificateRejected { why }
        })?;
        Ok(leaf)
    }

    pub(crate) fn external_signer(&self) -> Result<&Signer, Rejection> {
        self.external.ok_or_else(|| Rejection::CertificateRejected {
            why: format!(
                "the cluster's signing key is external, and this member has no external signer; \
                 start it with {}, or use a member that has one",
                Advice::ExternalSigner
            ),
        })
    }
}

impl Ca {
    /// Adds the current header to a response.
    pub(crate) fn response(&self, response: CaResponse) -> ServiceResult {
        Ok((self.member.current_header()?, Response::Trust(response)))
    }

    pub(crate) fn leaf_signer(&self) -> LeafSigner<'_> {
        let external = self.external_signer.as_ref();
        LeafSigner { keyring: &self.member.keyring, external, validity: self.leaf_validity }
    }

    /// Checks the requested rights. Only clients can have rights, and a named user must exist.
    pub(crate) fn check_issued_for(
        &self,
        role: Role,
        issued_for: IssuedFor,
    ) -> Result<IssuedFor, Error> {
        if role != Role::Client && issued_for != IssuedFor::Anyone {
            let why =
                format!("a {role} can't act for an administrator or a user; use the role client");
            return Err(Rejection::invalid("role", why).into());
        }
        Ok(self.member.read(|view| raft_kv_store::auth::issued_for(view, issued_for))??)
    }

    /// Issues a certificate for the key in `request`, a certificate signing request in DER form.
    /// Returns the certificate once it has been recorded in the log. Only the request's key is
    /// used, although an external signer receives the whole request.
    pub(crate) async fn issue_request(
        &self,
        wanted: &CertificateSpec,
        request: &[u8],
    ) -> Result<IssuedCertificate, Error> {
        let public_key = &pki::request_public_key(request)?;
        let CertificateSpec { node, role, name, mut hosts, .. } = wanted.clone();

        // The limit is applied here, so that it covers readmissions as well as renewals.
        let renewal = wanted.replaces.is_some();
        if renewal {
            self.member.renewals.admit_renewal(node, Instant::now())?;
        }

        if role == Role::Manager {
            let predecessors = self.member.read(raft_kv_store::read::predecessors)?;
            hosts.extend(predecessors.into_iter().map(pki::predecessor_dns_name));
        }
        let name = if role == Role::Client { name } else { String::new() };
        let subject = Subject { cluster: self.member.cluster, node, role, name, hosts };

        let mut attempts = 0;
        loop {
            let trusted = self.member.read(raft_kv_store::read::trusted)?;
            let authority = trusted.issuing_root();
            let signer = self.leaf_signer();
            let chain =
                signer.sign_after(authority, &subject, (public_key, request), wanted.after).await?;

            let record = record_of(&chain[0], public_key, wanted, authority.digest)?;
            let change = TrustChange::Issue { node: record.into(), renewal, now: now_seconds() };
            let Err(error) = self.propose_trust(change).await else {
                return Ok(IssuedCertificate { chain, roots: roots_of(&trusted) });
            };

            // A retry helps only if the root was replaced in the meantime.
            attempts += 1;
            if attempts == MAX_ATTEMPTS {
                return Err(error);
            }
            let newer = self.member.read(raft_kv_store::read::trusted)?;
            if newer.issuing_root().digest == authority.digest {
                return Err(error);
            }
        }
    }

    /// Proposes a change to the certificate authority, and waits until this member has applied it.
    pub(crate) async fn propose_trust(&self, change: TrustChange) -> Result<(), Error> {
        let request =
            NodeRequest::Command { command: Command::Trust(change), origin: self.origin.clone() };
        self.member.propose(request, self.member.runtime.request_timeout()).await.map(drop)
    }
}
