//! Verifies the member that a node connects to. The same verifier serves QUIC and gRPC.

use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, NodeId};
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::{CertificateError, OtherError};

use super::chain_verifier::{
    ChainVerifier, bad_certificate, certificate_error, certificates, provider,
};
use crate::crypto::{
    Credentials, Identity, JoinToken, RootDigest, check_server_identity, has_alternative_name,
    pinned_root, predecessor_dns_name,
};
use crate::ext::CredentialsExt;
use crate::verify_signatures;

/// The identity that a connecting node expects the listener to have.
#[derive(Debug)]
pub enum ExpectedServer {
    /// A member of a known cluster.
    Member {
        /// The roots that the member's certificate chain must lead to.
        trust: Arc<ChainVerifier>,
        /// The cluster that the member must belong to.
        cluster: ClusterId,
        /// The ID that the member must have, if a particular member is expected.
        node: Option<NodeId>,
        /// Whether a cluster that was restored from a backup of `cluster` is accepted too.
        successors: bool,
    },
    /// A chain to the root that a join token pins.
    Pinned(RootDigest),
    /// Any server. It is not trusted, and no secret is sent to it.
    Unverified,
}

impl ExpectedServer {
    /// Expects any member of the cluster that issued `credentials`, or of a cluster restored from it.
    pub fn member(credentials: &Credentials) -> Result<Self, Rejection> {
        let cluster = credentials.identity()?.cluster;
        Ok(Self::Member {
            trust: Arc::new(ChainVerifier::new(credentials)?),
            cluster,
            node: None,
            successors: true,
        })
    }
}

/// Verifies the listener during the handshake, before this side sends its own certificate. It
/// stores the reason for a rejection, because TLS does not transmit it.
#[derive(Debug)]
pub struct DialVerifier {
    expect: ExpectedServer,
    why: Mutex<Option<Rejection>>,
}

impl DialVerifier {
    /// Creates a verifier that accepts only the expected server.
    pub fn new(expect: ExpectedServer) -> Arc<Self> {
        Arc::new(Self { expect, why: Mutex::new(None) })
    }

    /// Whether the listener's certificate is verified.
    pub fn verifies(&self) -> bool {
        !matches!(self.expect, ExpectedServer::Unverified)
    }

    /// The reason, if the listener was rejected.
    pub fn rejection(&self) -> Option<Rejection> {
        self.why.lock().clone()
    }

    fn check(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Rejection> {
        let (trust, cluster, node) = match &self.expect {
            ExpectedServer::Member { trust, cluster, node, successors } => {
                // A cluster that was restored from the expected cluster has a different ID, but
                // names its predecessor.
                let is_successor =
                    *successors && has_alternative_name(leaf, &predecessor_dns_name(*cluster));
                let required_cluster = if is_successor { None } else { Some(*cluster) };
                (trust.clone(), required_cluster, *node)
            }
            ExpectedServer::Pinned(digest) => {
                // The server sends its root, and the token contains the digest of the correct root.
                let root = pinned_root(others.iter().map(AsRef::as_ref), digest).ok_or_else(|| {
                    let why = "the server does not belong to the token's cluster, or the cluster's \
                               root was replaced since the token was created; nothing was sent \
                               to it. Check the address, or ask the cluster for a new token";
                    bad_certificate(why)
                })?;
                let roots = vec![root.to_vec()];
                let pinned = ChainVerifier::new(&Credentials { roots, ..Credentials::default() })?;
                (Arc::new(pinned), None, None)
            }
            ExpectedServer::Unverified => return Ok(()),
        };

        trust.verify_server(leaf, others, now).map_err(|error| {
            let why = certificate_error(&error);
            let advice = match error {
                // A custom root can have the same name as the previous root, but a different key.
                rustls::Error::InvalidCertificate(
                    CertificateError::UnknownIssuer | CertificateError::BadSignature,
                ) if cluster.is_some() => REPLACED_ROOT_ADVICE,
                _ => "",
            };
            bad_certificate(format!("the server's certificate {why}{advice}"))
        })?;

        let server = Identity::from_cert(leaf)?;
        check_server_identity(&server, cluster, node)
    }
}

impl ServerCertVerifier for DialVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Err(rejection) = self.check(leaf, others, now) {
            *self.why.lock() = Some(rejection.clone());
            return Err(CertificateError::Other(OtherError(Arc::new(rejection))).into());
        }
        Ok(ServerCertVerified::assertion())
    }

    verify_signatures!();
}

/// TLS configuration for HTTP/2 to the client port of a manager. It verifies the server as a
/// connection over QUIC does. Ask for the name [`TLS_NAME`](crate::crypto::TLS_NAME).
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the credentials can't be used.
pub fn manager_tls_config(
    credentials: &Credentials,
) -> Result<Arc<rustls::ClientConfig>, Rejection> {
    let verifier = DialVerifier::new(ExpectedServer::member(credentials)?);
    dial_config(b"h2", Some(credentials), verifier).map(Arc::new)
}

/// TLS configuration for HTTP/2 to a manager of the cluster whose root `token` pins. The handshake
/// fails with any other server. Ask for the name [`ENROLLMENT_NAME`](crate::crypto::ENROLLMENT_NAME).
pub fn enrollment_tls_config(token: &JoinToken) -> Arc<rustls::ClientConfig> {
    let verifier = DialVerifier::new(ExpectedServer::Pinned(token.root));
    Arc::new(dial_config(b"h2", None, verifier).expect("only credentials can be unusable"))
}

/// Like [`manager_tls_config`], but presents no certificate, for a node whose certificate is no
/// longer accepted.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the credentials can't be used.
pub fn readmission_tls_config(
    credentials: &Credentials,
) -> Result<Arc<rustls::ClientConfig>, Rejection> {
    let verifier = DialVerifier::new(ExpectedServer::member(credentials)?);
    dial_config(b"h2", None, verifier).map(Arc::new)
}

/// Returns the reason why a handshake with one of these configurations has failed, or `None` if the
/// cause was not TLS but, for example, the network.
pub fn tls_failure(error: &std::io::Error) -> Option<Rejection> {
    let why = match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            match cause.downcast_ref() {
                Some(Rejection::CertificateRejected { why }) => why.clone(),
                _ => cause.to_string(),
            }
        }
        other => other.to_string(),
    };
    Some(Rejection::HandshakeFailed { why })
}

/// TLS configuration for an outgoing connection with the application protocol `alpn`. It presents
/// `credentials` if they are given, and fails if they are unusable.
pub fn dial_config(
    alpn: &[u8],
    credentials: Option<&Credentials>,
    verifier: Arc<DialVerifier>,
) -> Result<rustls::ClientConfig, Rejection> {
    let builder = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier);

    let mut config = match credentials {
        Some(own) => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(own.key.clone()));
            builder
                .with_client_auth_cert(certificates(own.split_chain().0), key)
                .map_err(|error| bad_certificate(error.to_string()))?
        }
        None => builder.with_no_client_auth(),
    };

    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = rustls::client::Resumption::disabled();
    config.enable_early_data = false;
    Ok(config)
}

/// The advice that is given if the cluster's root was replaced.
pub const REPLACED_ROOT_ADVICE: &str = "; to rejoin, run `raft-kv cert renew --token-file FILE` \
                                        (on a member: `raft-kv start --token-file FILE`)";
