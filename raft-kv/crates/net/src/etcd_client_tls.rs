//! What the listener for etcd clients uses in addition to the cluster's own certificates, as etcd
//! does: a CA of the operator, whose certificates name users, and the server certificate that these
//! clients trust.
//!
//! A certificate of this CA never stands for a node of the cluster, even if it looks like one of a
//! node.

use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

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
    /// A verifier for each client CA, and when the CA is valid. Verifiers ignore the dates of a
    /// root.
    client_cas: Vec<(Arc<dyn ClientCertVerifier>, RangeInclusive<SystemTime>)>,
    /// How many certificates in the file are not those of a CA.
    ignored_certificates: usize,
    server: Option<Arc<CertifiedKey>>,
}

impl fmt::Debug for EtcdClientTls {
    /// Shows what there is, never the key.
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

/// Why rustls rejects a certificate that Go, and so etcd, accepts.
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

/// Version 1 has no extension that marks a CA, so only a self-signed certificate counts as one.
fn is_root_of_version_1(cert: &[u8]) -> bool {
    X509Certificate::from_der(cert)
        .is_ok_and(|(_, cert)| cert.version() == X509Version::V1 && cert.subject() == cert.issuer())
}

/// The CAs in a file (DER), and the number of its other certificates.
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

/// A chain with its private key (both PEM).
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
    /// Also admits clients with a certificate from one of these CAs (PEM). Other certificates are
    /// ignored. Verifiers accept any root as a CA, so the owner of one could sign certificates for
    /// every user.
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

    /// How many certificates in the file of client CAs are not those of a CA.
    pub fn ignored_certificates(&self) -> usize {
        self.ignored_certificates
    }

    /// How many of the client CAs are not valid at `now`.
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
    /// [`Rejection::CertificateRejected`] with the date.
    pub fn check_server_date(&self, now: SystemTime) -> Result<(), Rejection> {
        let Some(server) = &self.server else { return Ok(()) };
        let chain = server.cert.iter().map(|cert| cert.to_vec()).collect();
        Credentials { chain, ..Credentials::default() }.check_date(now, "replace it")
    }

    /// The verifier of the client CA for a certificate that does not look like one of a node.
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
