//! The TLS material that the etcd listener uses in addition to the cluster's own certificates. As
//! in etcd, it consists of an operator's client CA, whose certificates identify users, and a server
//! certificate that those clients trust.
//!
//! A certificate from the client CA never represents a node of the cluster, even if it looks like a
//! node certificate.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_kv_pki::ext::CredentialsExt;
use raft_kv_pki::tls::{bad_certificate, provider, root_store, verifiers};
use raft_kv_pki::{Credentials, Identity, certificate_validity, is_certificate_authority};
use raft_kv_types::error::Rejection;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// The client CA and the server certificate for etcd clients. The default has neither.
#[derive(Clone, Default)]
pub struct EtcdClientTls {
    clients: Option<Arc<dyn ClientCertVerifier>>,
    /// A verifier for each client CA, with that CA's validity period. The period is checked
    /// separately, because rustls ignores the dates of a root certificate.
    client_cas: Vec<(Arc<dyn ClientCertVerifier>, RangeInclusive<SystemTime>)>,
    /// The number of certificates in the file that are not CA certificates.
    ignored_certificates: usize,
    server: Option<Arc<CertifiedKey>>,
}

impl fmt::Debug for EtcdClientTls {
    /// Shows which parts are configured, but never the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clients = self.clients.is_some();
        let server = self.server.is_some();
        f.debug_struct("EtcdClientTls").field("clients", &clients).field("server", &server).finish()
    }
}

fn certificates_in(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Rejection> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match all {
        Ok(all) if all.is_empty() => {
            Err(bad_certificate("there is no certificate in the file (PEM)"))
        }
        Ok(all) => Ok(all),
        Err(error) => Err(bad_certificate(format!("the file can't be read: {error}"))),
    }
}

/// Explains why rustls rejects `leaf`, if it is a kind of certificate that Go, and therefore etcd,
/// accepts.
pub(crate) fn unusable_leaf(leaf: &[u8]) -> Option<&'static str> {
    let (_, cert) = X509Certificate::from_der(leaf).ok()?;
    if cert.version() == X509Version::V1 {
        return Some(
            "has X.509 version 1, which is not supported; sign it again with an extension, which \
             makes it version 3: `openssl x509 -req … -extfile <(echo basicConstraints=CA:FALSE)`",
        );
    }

    cert.is_ca().then_some(
        "is a CA certificate; issue a certificate with the extension \
                    basicConstraints=CA:FALSE",
    )
}

/// Returns whether `cert` is an X.509 version 1 root. Version 1 has no extension that marks a CA,
/// so only a self-signed certificate is treated as a CA.
fn is_root_of_version_1(cert: &[u8]) -> bool {
    X509Certificate::from_der(cert)
        .is_ok_and(|(_, cert)| cert.version() == X509Version::V1 && cert.subject() == cert.issuer())
}

/// Returns the CA certificates in a PEM file as DER, and the number of other certificates in it.
pub(crate) fn certificate_authorities(pem: &[u8]) -> Result<(Vec<Vec<u8>>, usize), Rejection> {
    let certificates = certificates_in(pem)?;
    let mut roots: Vec<Vec<u8>> = Vec::new();
    for cert in &certificates {
        if is_certificate_authority(cert)? || is_root_of_version_1(cert) {
            roots.push(cert.to_vec());
        }
    }

    if roots.is_empty() {
        return Err(bad_certificate(
            "there is no CA in the file, only certificates that may not sign others",
        ));
    }

    let others = certificates.len() - roots.len();
    Ok((roots, others))
}

/// Parses a certificate chain and its private key (both PEM), and checks that they match.
pub(crate) fn certified_key(chain: &[u8], key: &[u8]) -> Result<CertifiedKey, Rejection> {
    let chain = certificates_in(chain)?;
    let key = PrivateKeyDer::from_pem_slice(key).map_err(|_| {
        bad_certificate("there is no unencrypted private key in the key file (PEM)")
    })?;
    let unusable = unusable_leaf(&chain[0]);

    CertifiedKey::from_der(chain, key, &provider()).map_err(|error| match (&error, unusable) {
        (rustls::Error::InvalidCertificate(_), Some(why)) => bad_certificate(format!("it {why}")),
        _ => bad_certificate(format!("the private key can't be used with it: {error}")),
    })
}

impl EtcdClientTls {
    /// Additionally admits clients whose certificate was issued by one of the CAs in `pem`.
    ///
    /// Certificates in `pem` that are not CA certificates are ignored. rustls treats every root as
    /// a CA, so the owner of such a certificate could otherwise sign certificates for any user.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if a certificate can't be read, or if there is no CA.
    pub fn with_client_ca(self, pem: &[u8]) -> Result<Self, Rejection> {
        let (roots, ignored_certificates) = certificate_authorities(pem)?;
        let (clients, _) = verifiers(&root_store(&roots)?)?;

        let mut client_cas = Vec::new();
        for root in &roots {
            let (from, until) = certificate_validity(root)?;
            client_cas.push((verifiers(&root_store(std::slice::from_ref(root))?)?.0, from..=until));
        }

        Ok(Self { clients: Some(clients), client_cas, ignored_certificates, ..self })
    }

    /// Returns the number of certificates in the client CA file that are not CA certificates.
    pub fn ignored_certificates(&self) -> usize {
        self.ignored_certificates
    }

    /// Returns the number of client CAs that are not valid at `now`.
    pub fn invalid_client_cas(&self, now: SystemTime) -> usize {
        self.client_cas.iter().filter(|(_, valid)| !valid.contains(&now)).count()
    }

    /// Presents this certificate to etcd clients: its chain and its private key (both PEM).
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if one of them can't be read, or if they do not belong
    /// together.
    pub fn with_server_certificate(self, chain: &[u8], key: &[u8]) -> Result<Self, Rejection> {
        let server = certified_key(chain, key)?;
        Ok(Self { server: Some(Arc::new(server)), ..self })
    }

    /// Checks that the server certificate is valid at `now`, if there is one.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`], with a message that contains the relevant date.
    pub fn check_server_date(&self, now: SystemTime) -> Result<(), Rejection> {
        let Some(server) = &self.server else { return Ok(()) };
        let chain = server.cert.iter().map(|cert| cert.to_vec()).collect();
        Credentials { chain, ..Credentials::default() }.check_date(now, "replace it")
    }

    /// Returns the client CA's verifier, unless `leaf` looks like a node certificate.
    pub(crate) fn verifier_for(
        &self,
        leaf: &CertificateDer<'_>,
    ) -> Option<&Arc<dyn ClientCertVerifier>> {
        let clients = self.clients.as_ref()?;
        let is_node = Identity::from_cert(leaf).is_ok();
        (!is_node).then_some(clients)
    }

    /// Whether a client CA that is valid at `now` has issued this certificate.
    pub(crate) fn is_issued_by_valid_ca(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(now.as_secs());
        let mut valid = self.client_cas.iter().filter(|(_, valid)| valid.contains(&time));
        valid.any(|(ca, _)| ca.verify_client_cert(leaf, others, now).is_ok())
    }

    /// The server certificate for etcd clients.
    pub(crate) fn server_key(&self) -> Option<&Arc<CertifiedKey>> {
        self.server.as_ref()
    }
}
