//! Lets members that have no token authenticate each other the way etcd members do: with peer
//! certificates from the operator's CA, or not at all.
//!
//! A proof consists of a certificate chain and a signature over the message that
//! `crypto/token_proof.rs` authenticates, so it is valid only on the connection for which it was
//! made. A proof alone must never admit a member, because clients often have certificates from the
//! same CA.

use std::net::{IpAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use raft_kv_pki::tls::{provider, root_store};
use raft_kv_pki::{Prover, TlsSessionId, TokenClaim, common_name_of, proven};
use raft_kv_types::advice::Advice;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Rejection;
use raft_kv_types::wire_struct;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{RootCertStore, SignatureScheme};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};
use zeroize::Zeroizing;

use crate::etcd_client_tls::{certificate_authorities, certified_key, unusable_leaf};

/// The paths of a certificate chain and its private key, both in PEM format.
#[derive(Clone, Debug)]
#[allow(missing_docs)]
pub struct KeyPairFiles {
    /// The file with the certificate chain, leaf first.
    pub cert: PathBuf,
    /// The file with the private key.
    pub key: PathBuf,
}

/// The peer certificates of a member, as in etcd's options.
#[derive(Clone, Debug)]
pub struct PeerCertificates {
    /// The file with the CAs of all members (PEM).
    pub ca: PathBuf,
    /// The certificate that the member presents when it accepts a connection. It must name the
    /// member's advertised host.
    pub server: KeyPairFiles,
    /// The certificate that the member presents when it opens a connection.
    pub client: KeyPairFiles,
    /// If not empty, the certificates of other members must have one of these common names.
    pub allowed_names: Vec<String>,
    /// If not empty, the certificates of other members must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// Whether a member may connect from an address that its certificate does not name, for example
    /// from behind a NAT.
    pub allows_any_source: bool,
}

struct PeerProof {
    /// The digest of the claim. A member without certificates sends nothing else.
    digest: Bytes,
    chain: Vec<Bytes>,
    signature: Bytes,
}
wire_struct!(PeerProof { digest, chain, signature });

struct PeerKeys {
    settings: PeerCertificates,
    roots: Arc<RootCertStore>,
    server: CertifiedKey,
    client: CertifiedKey,
    /// Whether the certificate of a listening member must name the host at which it was reached.
    checks_host: bool,
}

/// Creates and checks the proofs of peers. Without certificates, it accepts anyone.
pub struct PeerProver(Option<PeerKeys>);

fn unusable(file: &Path, why: impl ToString) -> Rejection {
    Rejection::invalid(format!("peer certificate file {}", file.display()), why.to_string())
}

fn read(file: &Path) -> Result<Zeroizing<Vec<u8>>, Rejection> {
    std::fs::read(file).map(Zeroizing::new).map_err(|error| unusable(file, error))
}

impl KeyPairFiles {
    fn read(&self) -> Result<CertifiedKey, Rejection> {
        certified_key(&read(&self.cert)?, &read(&self.key)?)
            .map_err(|why| unusable(&self.cert, why))
    }
}

impl PeerProver {
    /// Reads the files, if there are any.
    ///
    /// # Errors
    /// [`Rejection::Invalid`], which names the file that cannot be used.
    pub fn read(certificates: Option<&PeerCertificates>) -> Result<Self, Rejection> {
        let Some(settings) = certificates else { return Ok(Self(None)) };
        let (roots, _) = certificate_authorities(&read(&settings.ca)?)
            .map_err(|why| unusable(&settings.ca, why))?;

        Ok(Self(Some(PeerKeys {
            settings: settings.clone(),
            roots: root_store(&roots)?,
            server: settings.server.read()?,
            client: settings.client.read()?,
            checks_host: true,
        })))
    }

    /// Accepts a listening member regardless of the host in its certificate. Use this if only the
    /// member's address is known.
    #[must_use]
    pub fn with_any_host(self) -> Self {
        Self(self.0.map(|keys| PeerKeys { checks_host: false, ..keys }))
    }

    /// Returns whether `proof` comes from a connecting node that has no token. This does not check
    /// that the proof is valid.
    pub fn is_from_peer(session: &TlsSessionId, proof: &Bytes) -> bool {
        Self(None).verify_node(TokenClaim::Node, session, proof).is_ok()
    }

    /// Verifies the proof of `message`. `host` is the host that was dialed if the proof comes from
    /// a listening member, and `None` if it comes from a connecting member.
    fn verify(&self, message: &[u8], proof: &Bytes, host: Option<&str>) -> Result<(), String> {
        let proof = PeerProof::from_bytes(proof.clone()).ok();
        let proof = proof.filter(|proof| proof.digest == digest(&SHA256, message).as_ref());
        let proof = proof
            .ok_or("only one of the two members has a token; give it to all of them, or to none")?;

        let Some(keys) = self.0.as_ref() else {
            return Ok(());
        };

        let owner = if host.is_some() { "its" } else { "the new member's" };
        keys.verify(message, &proof, host).map_err(|why| format!("{owner} peer certificate {why}"))
    }
}

impl PeerKeys {
    fn verify(&self, message: &[u8], proof: &PeerProof, host: Option<&str>) -> Result<(), String> {
        let chain: Vec<_> =
            proof.chain.iter().map(|cert| CertificateDer::from(&cert[..])).collect();
        let (leaf, others) = chain.split_first().ok_or("is missing; give all members one")?;

        let invalid = |error: webpki::Error| match unusable_leaf(leaf) {
            Some(why) => why.to_owned(),
            None => format!("is not valid with {} ({error})", Advice::PeerRoots),
        };
        let cert = EndEntityCert::try_from(leaf).map_err(invalid)?;

        let algorithms = provider().signature_verification_algorithms.all;
        let usage = if host.is_some() { KeyUsage::server_auth() } else { KeyUsage::client_auth() };
        cert.verify_for_usage(
            algorithms,
            &self.roots.roots,
            others,
            UnixTime::now(),
            usage,
            None,
            None,
        )
        .map_err(invalid)?;

        if !algorithms
            .iter()
            .any(|algorithm| cert.verify_signature(*algorithm, message, &proof.signature).is_ok())
        {
            return Err("was sent without a signature of its key".to_owned());
        }

        let names_host = |host: &str| {
            ServerName::try_from(host)
                .is_ok_and(|name| cert.verify_is_valid_for_subject_name(&name).is_ok())
        };
        if let Some(host) = host.filter(|host| self.checks_host && !names_host(host)) {
            return Err(format!("does not name the host {host}"));
        }

        let PeerCertificates { allowed_names, allowed_hosts, .. } = &self.settings;
        if !allowed_names.is_empty()
            && !common_name_of(leaf).is_some_and(|name| allowed_names.contains(&name))
        {
            return Err("has no name of --peer-cert-allowed-cn".to_owned());
        }

        if !allowed_hosts.is_empty() && !allowed_hosts.iter().any(|host| names_host(host)) {
            return Err("has no name of --peer-cert-allowed-hostname".to_owned());
        }

        Ok(())
    }
}

/// Returns whether a certificate either names no host at all or names the host at `from`. This
/// follows etcd's `checkCertSAN`.
fn allows_source(leaf: &[u8], from: IpAddr) -> Option<bool> {
    let (_, cert) = X509Certificate::from_der(leaf).ok()?;
    let mut hosts = Vec::new();
    let mut addresses = Vec::new();
    for name in
        cert.subject_alternative_name().ok()?.iter().flat_map(|names| &names.value.general_names)
    {
        match *name {
            GeneralName::DNSName(host) => hosts.push(host),
            GeneralName::IPAddress(&[a, b, c, d]) => addresses.push(IpAddr::from([a, b, c, d])),
            GeneralName::IPAddress(bytes) => {
                addresses.push(<[u8; 16]>::try_from(bytes).ok()?.into())
            }
            _ => {}
        }
    }

    if hosts.is_empty() || addresses.contains(&from) {
        return Some(addresses.is_empty() || addresses.contains(&from));
    }

    let resolves = |host: &&str| {
        (*host, 0).to_socket_addrs().is_ok_and(|mut all| all.any(|addr| addr.ip() == from))
    };
    let is_named = |name: String| {
        hosts
            .iter()
            .any(|host| *host == name || (host.starts_with("*.") && name.ends_with(&host[1..])))
    };

    Some(dns_lookup::lookup_addr(&from).is_ok_and(is_named) || hosts.iter().any(resolves))
}

impl Prover for PeerProver {
    fn prove(&self, claim: TokenClaim<'_>, session: &TlsSessionId) -> Bytes {
        let message = proven(claim, session);
        let digest = Bytes::copy_from_slice(digest(&SHA256, &message).as_ref());
        let mut proof = PeerProof { digest, chain: Vec::new(), signature: Bytes::new() };

        if let Some(keys) = &self.0 {
            let own = if matches!(claim, TokenClaim::Member) { &keys.server } else { &keys.client };
            let schemes: Vec<SignatureScheme> =
                provider().signature_verification_algorithms.supported_schemes();
            let signature =
                own.key.choose_scheme(&schemes).and_then(|signer| signer.sign(&message).ok());
            proof.chain = own.cert.iter().map(|cert| Bytes::copy_from_slice(cert)).collect();
            // If signing failed, the other member reports the missing signature.
            proof.signature = signature.unwrap_or_default().into();
        }

        proof.to_bytes()
    }

    fn verify_node(
        &self,
        claim: TokenClaim<'_>,
        session: &TlsSessionId,
        proof: &Bytes,
    ) -> Result<(), String> {
        self.verify(&proven(claim, session), proof, None)
    }

    fn verify_source(&self, from: IpAddr, proof: &Bytes) -> Result<(), String> {
        if self.0.as_ref().is_none_or(|keys| keys.settings.allows_any_source) {
            return Ok(());
        }

        let from = from.to_canonical();
        let proof = PeerProof::from_bytes(proof.clone()).ok();
        if proof.and_then(|proof| allows_source(proof.chain.first()?, from)) == Some(true) {
            return Ok(());
        }

        Err(format!(
            "the new member connects from {from}, which its peer certificate does not name; add \
             that address, or start all members with --peer-skip-client-san-verification"
        ))
    }

    fn verify_member(
        &self,
        endpoint: &str,
        session: &TlsSessionId,
        proof: &Bytes,
    ) -> Result<(), String> {
        let host =
            endpoint.rsplit_once(':').map_or(endpoint, |(host, _)| host).trim_matches(['[', ']']);
        self.verify(&proven(TokenClaim::Member, session), proof, Some(host))
    }

    fn secret(&self) -> String {
        String::new()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

    use super::*;

    const SESSION: TlsSessionId = TlsSessionId([1; 32]);

    /// A peer at the host `peer`, with a CA of its own.
    fn peer(change: impl FnOnce(&mut PeerCertificates)) -> PeerProver {
        peer_at(&["peer"], change)
    }

    fn peer_at(hosts: &[&str], change: impl FnOnce(&mut PeerCertificates)) -> PeerProver {
        let temp_dir = tempfile::tempdir().unwrap();
        let write = |name: &str, pem: String| {
            std::fs::write(temp_dir.path().join(name), pem).unwrap();
            temp_dir.path().join(name)
        };

        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
        .unwrap();

        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert = CertificateParams::new(Vec::from_iter(hosts.iter().map(ToString::to_string)))
            .unwrap()
            .signed_by(&key, &ca)
            .unwrap();

        let files = KeyPairFiles {
            cert: write("cert", cert.pem()),
            key: write("key", key.serialize_pem()),
        };
        let mut settings = PeerCertificates {
            ca: write("ca", ca.pem()),
            server: files.clone(),
            client: files,
            allowed_names: Vec::new(),
            allowed_hosts: Vec::new(),
            allows_any_source: false,
        };
        change(&mut settings);
        PeerProver::read(Some(&settings)).unwrap()
    }

    fn accepts(listener: &PeerProver, node: &PeerProver) -> bool {
        listener
            .verify_node(TokenClaim::Node, &SESSION, &node.prove(TokenClaim::Node, &SESSION))
            .is_ok()
    }

    #[test]
    fn only_allowed_certificates_of_the_ca_are_accepted() {
        let own = peer(|policy| policy.allowed_hosts.push("peer".into()));
        assert!(accepts(&own, &own) && !accepts(&own, &PeerProver(None)));
        assert!(!accepts(&own, &peer(|_| ())));
        for strict in [
            peer(|policy| policy.allowed_names.push("other".into())),
            peer(|policy| policy.allowed_hosts.push("other".into())),
        ] {
            assert!(!accepts(&strict, &strict));
        }
    }

    #[test]
    fn a_proof_holds_only_for_its_host_and_its_connection() {
        let own = peer(|_| ());
        let proof = own.prove(TokenClaim::Member, &SESSION);
        own.verify_member("peer:1", &SESSION, &proof).unwrap();
        own.verify_member("other:1", &SESSION, &proof).unwrap_err();
        let other = TlsSessionId([2; 32]);
        let mut replayed = PeerProof::from_bytes(own.prove(TokenClaim::Member, &other)).unwrap();
        replayed.signature = PeerProof::from_bytes(proof).unwrap().signature;
        own.verify_member("peer:1", &other, &replayed.to_bytes()).unwrap_err();
    }

    #[test]
    fn a_certificate_that_names_hosts_is_accepted_only_from_them() {
        let accepts = |hosts: &[&str], allows_any_source| {
            let own = peer_at(hosts, |policy| policy.allows_any_source = allows_any_source);
            own.verify_source([127, 0, 0, 1].into(), &own.prove(TokenClaim::Node, &SESSION)).is_ok()
        };
        for hosts in [&[][..], &["127.0.0.1"], &["192.0.2.1", "localhost"]] {
            assert!(accepts(hosts, false), "{hosts:?}");
        }
        assert!(accepts(&["192.0.2.1"], true));
        assert!(!accepts(&["192.0.2.1"], false));
    }
}
