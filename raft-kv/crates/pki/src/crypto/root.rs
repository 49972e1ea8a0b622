//! The cluster's root of trust: a self-signed certificate and its key.

use std::fmt;
use std::time::{Duration, SystemTime};

use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, KeyDigest, RootDigest};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, Issuer,
    KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData, SerialNumber, SubjectPublicKeyInfo,
};
use time::OffsetDateTime;
use x509_parser::asn1_rs::Tag;
use x509_parser::prelude::{FromDer, ParsedExtension, X509Certificate};

use super::moment;

/// The validity of the cross certificate that the old root issues for a new root. A program that
/// reads its trusted roots only at startup can keep running for this long after a rotation. No leaf
/// of the old root is valid for longer.
pub const CROSS_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);
const ROOT_VALIDITY: Duration = Duration::from_secs(20 * 365 * 24 * 3600);
/// CA certificates are valid from 1970. Otherwise, a certificate that was issued while the clock
/// was ahead would become invalid once the clock is corrected, and could then not be replaced.
const CA_VALID_FROM: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// The digest of a root certificate or of a public key (SPKI).
pub trait Sha256Digest {
    /// Returns the digest of `der`.
    fn of(der: &[u8]) -> Self;
}

impl Sha256Digest for RootDigest {
    fn of(der: &[u8]) -> Self {
        Self(sha256(der))
    }
}

impl Sha256Digest for KeyDigest {
    fn of(der: &[u8]) -> Self {
        Self(sha256(der))
    }
}

/// A root certificate with its private key. Its owner can create any identity of the cluster.
pub struct RootKey {
    cert: Vec<u8>,
    key: KeyPair,
}

impl RootKey {
    /// Creates a new root for `cluster`: P-256, self-signed, valid until 20 years after `now`.
    pub fn generate(cluster: ClusterId, now: SystemTime) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .expect("the system can generate keys");

        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        // Each root gets a unique name. Otherwise, verifiers would try every order of a chain of
        // cross-signed roots.
        let name = KeyDigest::of(&key.subject_public_key_info()).to_string();
        params.distinguished_name.push(DnType::CommonName, format!("raft-kv root {}", &name[..16]));
        params.distinguished_name.push(DnType::OrganizationName, cluster.to_string());

        params.not_before = CA_VALID_FROM;
        params.not_after = moment(now + ROOT_VALIDITY);
        // Cross certificates of all later roots may be between this root and a leaf.
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let cert = params.self_signed(&key).expect("fixed fields are always valid");
        Self { cert: cert.der().to_vec(), key }
    }

    /// Restores a root from the values of [`cert_der`](Self::cert_der) and
    /// [`key_der`](Self::key_der).
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if either can't be read or they do not belong together.
    pub fn from_parts(cert_der: &[u8], key_der: &[u8]) -> Result<Self, Rejection> {
        let bad = |why: &str| Rejection::CertificateRejected { why: why.into() };
        let key = KeyPair::try_from(key_der).map_err(|_| bad("the root's key can't be read"))?;
        let (rest, cert) =
            X509Certificate::from_der(cert_der).map_err(|_| bad("the root can't be read"))?;

        if !rest.is_empty() || !cert.is_ca() {
            return Err(bad("it is not a root certificate"));
        }
        if cert.public_key().raw != key.subject_public_key_info() {
            return Err(bad("the root's key belongs to another certificate"));
        }
        if cert.subject().iter().any(|part| part.iter().count() != 1) {
            return Err(bad("the root's subject has an unsupported form"));
        }

        let issuer = Issuer::from_ca_cert_der(&cert_der.into(), &key);
        if issuer.is_err() {
            return Err(bad("the root has an unsupported field"));
        }

        Ok(Self { cert: cert_der.to_vec(), key })
    }

    /// Issues a cross certificate for `other`, the certificate of another CA. A node that trusts
    /// only this root accepts a leaf of `other` if the cross certificate is in its chain (RFC 5280,
    /// section 3.2).
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if `other` can't be read.
    pub fn cross_sign(
        &self,
        other: &[u8],
        now: SystemTime,
        validity: Duration,
    ) -> Result<Vec<u8>, Rejection> {
        let bad = |why: String| Rejection::CertificateRejected { why };

        let mut params = CertificateParams::default();
        params.distinguished_name = subject_of(other)?;
        let key = SubjectPublicKeyInfo::from_der(&public_key_of(other)?)
            .map_err(|error| bad(format!("the other root's key can't be used: {error}")))?;

        let mut serial: [u8; 16] = rand::random();

        // A serial number must be positive and have no leading zero byte.
        serial[0] = serial[0] & 0x7f | 0x40;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params.not_before = CA_VALID_FROM;
        params.not_after = moment(now + validity);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

        // Leaves name their issuer by this identifier, and OpenSSL compares it.
        if let Some(id) = key_identifier_of(other) {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id);
        }
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;

        let cert =
            params.signed_by(&key, &self.issuer()).map_err(|error| bad(error.to_string()))?;
        let der = cert.der().to_vec();

        // Verifiers match the issuer and the subject byte by byte, so the copy must be exact.
        let raw_subject = |cert: &[u8]| {
            X509Certificate::from_der(cert)
                .ok()
                .map(|(_, parsed)| parsed.subject().as_raw().to_vec())
        };
        if raw_subject(&der) != raw_subject(other) || public_key_of(&der)? != public_key_of(other)?
        {
            return Err(bad("the new root's subject or key can't be copied exactly".into()));
        }

        Ok(der)
    }

    /// Creates a request (CSR in DER) that asks another CA to issue a cross certificate for this
    /// CA.
    ///
    /// # Errors
    /// [`Rejection::CertificateRejected`] if the subject can't be copied.
    pub fn cross_request(&self) -> Result<Vec<u8>, Rejection> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject_of(&self.cert)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let request = params.serialize_request(&self.key);
        let request =
            request.map_err(|error| Rejection::CertificateRejected { why: error.to_string() })?;
        Ok(request.der().to_vec())
    }

    /// The certificate in DER.
    pub fn cert_der(&self) -> &[u8] {
        &self.cert
    }

    /// The private key, PKCS #8 in DER.
    pub fn key_der(&self) -> &[u8] {
        self.key.serialized_der()
    }

    /// The digest that join tokens pin.
    pub fn digest(&self) -> RootDigest {
        RootDigest::of(&self.cert)
    }

    /// The issuer for signing certificates.
    pub(super) fn issuer(&self) -> Issuer<'_, &KeyPair> {
        Issuer::from_ca_cert_der(&self.cert.as_slice().into(), &self.key)
            .expect("checked when this root was made or read")
    }
}

/// Copies the subject of a certificate, so that it can be encoded again identically.
fn subject_of(cert_der: &[u8]) -> Result<DistinguishedName, Rejection> {
    let bad = || Rejection::CertificateRejected {
        why:
            "the new root's subject has an unsupported form; provide a cross certificate from the \
              active root for its key"
                .into(),
    };
    let (_, cert) = X509Certificate::from_der(cert_der).map_err(|_| bad())?;

    let mut name = DistinguishedName::new();
    for attribute in cert.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().ok_or_else(bad)?.collect();
        let text = attribute.as_str().map_err(|_| bad())?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(|_| bad())?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(|_| bad())?),
            _ => return Err(bad()),
        };

        let kind = DnType::from_oid(&oid);
        if name.get(&kind).is_some() {
            return Err(bad());
        }
        name.push(kind, value);
    }
    Ok(name)
}

/// Returns the subject key identifier of a certificate, if it has one.
fn key_identifier_of(cert_der: &[u8]) -> Option<Vec<u8>> {
    let (_, cert) = X509Certificate::from_der(cert_der).ok()?;
    cert.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

pub(super) fn public_key_of(cert_der: &[u8]) -> Result<Vec<u8>, Rejection> {
    let (_, cert) = X509Certificate::from_der(cert_der)
        .map_err(|_| Rejection::CertificateRejected { why: "it can't be read".into() })?;
    Ok(cert.public_key().raw.to_vec())
}

/// Returns the digest of a certificate's public key.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the certificate can't be read.
pub fn key_digest_of(cert_der: &[u8]) -> Result<KeyDigest, Rejection> {
    public_key_of(cert_der).map(|key| KeyDigest::of(&key))
}

/// Returns a certificate's serial number.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the certificate can't be read.
pub fn certificate_serial(cert_der: &[u8]) -> Result<Vec<u8>, Rejection> {
    let (_, cert) = X509Certificate::from_der(cert_der)
        .map_err(|_| Rejection::CertificateRejected { why: "it can't be read".into() })?;
    Ok(cert.raw_serial().to_vec())
}

/// Whether a certificate belongs to a CA and may sign other certificates, according to its
/// `basicConstraints` and `keyUsage`.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the certificate can't be read.
pub fn is_certificate_authority(cert_der: &[u8]) -> Result<bool, Rejection> {
    let (_, cert) = X509Certificate::from_der(cert_der).map_err(|_| {
        Rejection::CertificateRejected { why: "the certificate can't be read".into() }
    })?;
    let may_sign =
        cert.key_usage().is_ok_and(|usage| usage.is_none_or(|usage| usage.value.key_cert_sign()));
    Ok(cert.is_ca() && may_sign)
}

/// Returns when the validity of a certificate starts and ends.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the certificate can't be read.
pub fn certificate_validity(cert_der: &[u8]) -> Result<(SystemTime, SystemTime), Rejection> {
    let (_, cert) = X509Certificate::from_der(cert_der).map_err(|_| {
        Rejection::CertificateRejected { why: "the certificate can't be read".into() }
    })?;
    let at = |time: x509_parser::time::ASN1Time| {
        SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
    };
    Ok((at(cert.validity().not_before), at(cert.validity().not_after)))
}

impl fmt::Debug for RootKey {
    /// Shows the digest, never the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RootKey").field(&self.digest()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_can_be_restored_from_its_certificate_and_key() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let root = RootKey::generate(ClusterId(7), now);
        let again = RootKey::from_parts(root.cert_der(), root.key_der()).unwrap();
        assert_eq!(again.digest(), root.digest());
        let other = RootKey::generate(ClusterId(7), now);
        assert!(RootKey::from_parts(root.cert_der(), other.key_der()).is_err());
        assert!(RootKey::from_parts(b"rubbish", root.key_der()).is_err());
        assert!(RootKey::from_parts(root.cert_der(), b"rubbish").is_err());
        assert!(!format!("{root:?}").contains("key"));
    }
}
