//! Leaf certificates. The cluster's CA decides which identity a node gets.
//!
//! A certificate request only proves that its sender has the private key. Everything else in it is
//! ignored.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use raft_kv_types::error::Rejection;
use raft_kv_types::{ClusterId, NodeId, Role};
use rand::Rng;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, DnValue, ExtendedKeyUsagePurpose, IsCa,
    KeyUsagePurpose, SanType, SerialNumber, SubjectPublicKeyInfo,
};
use x509_parser::prelude::{
    FromDer, GeneralName, X509Certificate, X509CertificationRequest, X509Extension,
};

use super::verify::{TLS_NAME, is_predecessor_dns_name};
use super::{
    BACK_DATE, Credentials, Identity, NodeKey, RootKey, certificate_validity, client_name_of,
    moment,
};
use crate::limits::{MAX_CSR_BYTES, MAX_NAME_BYTES};

/// The minimum remaining validity of a leaf from an external signer. With less, the leaf might
/// expire before it is used.
const MIN_SIGNED_VALIDITY: Duration = Duration::from_secs(60);
/// OID of the subject field serialNumber (X.520).
const SERIAL_NUMBER: [u64; 4] = [2, 5, 4, 5];
/// Prefix of every P-256 public key in DER.
const P256_PREFIX: [u8; 26] = [
    0x30, 0x59, 0x30, 0x13, 0x06, 0x07, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01, 0x06, 0x08, 0x2a,
    0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07, 0x03, 0x42, 0x00,
];

/// The subject of a new certificate. The CA sets all fields; none are taken from a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Subject {
    /// The cluster (O in the certificate).
    pub cluster: ClusterId,
    /// The node's ID (CN in the certificate; for clients the subject's serialNumber).
    pub node: NodeId,
    /// A client's name (CN in its certificate), which is also the user that it acts as. Empty for
    /// other roles.
    pub name: String,
    /// The role (OU in the certificate).
    pub role: Role,
    /// Host names and IP addresses for other TLS clients, which check them. Can be empty. Invalid
    /// entries are ignored.
    pub hosts: Vec<String>,
}

fn bad(why: &str) -> Rejection {
    Rejection::CertificateRejected { why: why.into() }
}

/// Whether a certificate that is valid from `from` to `until` is due for renewal at `now`. This is
/// the case when less than a fifth of its validity is left (18 of 90 days).
pub fn is_renewal_due(from: SystemTime, until: SystemTime, now: SystemTime) -> bool {
    let life = until.duration_since(from + BACK_DATE).unwrap_or_default();
    until.duration_since(now).unwrap_or_default() < life / 5
}

/// Returns the public key (SPKI in DER) of a certificate request. Its signature proves that the
/// sender has the private key. Names, roles and extensions are ignored.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the request is too large, can't be read, is not signed
/// with its own key, or has a key other than P-256.
pub fn request_public_key(csr_der: &[u8]) -> Result<Vec<u8>, Rejection> {
    if csr_der.len() > MAX_CSR_BYTES {
        return Err(bad("the certificate request is too large"));
    }

    let (rest, request) = X509CertificationRequest::from_der(csr_der)
        .map_err(|_| bad("the certificate request can't be read"))?;
    if !rest.is_empty() {
        return Err(bad("the certificate request has bytes after its end"));
    }

    let key = request.certification_request_info.subject_pki.raw;

    // An uncompressed P-256 point has 65 bytes.
    if key.len() != P256_PREFIX.len() + 65 || !key.starts_with(&P256_PREFIX) {
        return Err(bad("the key of the certificate request is not a P-256 key"));
    }

    request
        .verify_signature()
        .map_err(|_| bad("the certificate request is not signed by its own key"))?;
    Ok(key.to_vec())
}

/// Issues a certificate for `subject` and `public_key` (SPKI in DER, as returned by
/// [`request_public_key`]). It is valid from one hour before `now` until `validity` after `now`.
/// The serial number is taken from `random`.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if the public key is not a P-256 key, or if a client has no
/// name.
pub fn issue(
    root: &RootKey,
    subject: &Subject,
    public_key: &[u8],
    now: SystemTime,
    validity: Duration,
    random: &mut dyn Rng,
) -> Result<Vec<u8>, Rejection> {
    let key = SubjectPublicKeyInfo::from_der(public_key)
        .map_err(|_| bad("the public key can't be read"))?;
    if !public_key.starts_with(&P256_PREFIX) {
        return Err(bad("the public key is not a P-256 key"));
    }

    let mut serial = [0; 16];
    random.fill_bytes(&mut serial);
    // A serial number must be positive and have no leading zero byte (RFC 5280, section 4.1.2.2).
    serial[0] = serial[0] & 0x7f | 0x40;

    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = DistinguishedName::new();
    let name = &mut params.distinguished_name;

    if subject.role == Role::Client {
        if subject.name.is_empty() || subject.name.len() > MAX_NAME_BYTES {
            return Err(bad(
                "a client certificate needs a name, which must not exceed the maximum length",
            ));
        }
        name.push(DnType::CommonName, subject.name.as_str());
        let id = subject.node.to_string().as_str().try_into().expect("digits are printable");
        name.push(DnType::CustomDnType(SERIAL_NUMBER.to_vec()), DnValue::PrintableString(id));
    } else {
        name.push(DnType::CommonName, subject.node.to_string());
    }
    name.push(DnType::OrganizationalUnitName, subject.role.as_str());
    name.push(DnType::OrganizationName, subject.cluster.to_string());

    params.not_before = moment(now.checked_sub(BACK_DATE).unwrap_or(now));
    params.not_after = moment(now + validity);
    params.is_ca = IsCa::ExplicitNoCa;
    params.use_authority_key_identifier_extension = true;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if subject.role.is_member() {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    params.subject_alt_names = alternative_names(&subject.hosts);

    let cert = params
        .signed_by(&key, &root.issuer())
        .map_err(|error| bad(&format!("it can't be issued: {error}")))?;
    Ok(cert.der().to_vec())
}

impl RootKey {
    /// Creates a key, and a certificate for it as [`issue`] does. The credentials trust this root.
    ///
    /// # Errors
    /// The same as for [`issue`].
    pub fn issue_credentials(
        &self,
        subject: &Subject,
        now: SystemTime,
        validity: Duration,
    ) -> Result<Credentials, Rejection> {
        let key = NodeKey::generate();
        let leaf = issue(self, subject, &key.public(), now, validity, &mut rand::rng())?;
        Ok(Credentials::new(&key, &[leaf], &[self.cert_der()]))
    }
}

/// Checks that `leaf`, which an external signer has issued, has the content that [`issue`] would
/// have produced. It must be valid at `now`, and not before `from` or after `until`. The signature
/// itself is checked by the TLS verifier.
///
/// # Errors
/// [`Rejection::CertificateRejected`] naming the difference.
pub fn check_external_leaf(
    leaf: &[u8],
    subject: &Subject,
    public_key: &[u8],
    (from, until): (SystemTime, SystemTime),
    now: SystemTime,
) -> Result<(), Rejection> {
    let (rest, cert) = X509Certificate::from_der(leaf).map_err(|_| bad("it can't be read"))?;
    if !rest.is_empty() {
        return Err(bad("it has bytes after its end"));
    }

    let wanted = Identity { cluster: subject.cluster, node: subject.node, role: subject.role };
    if Identity::from_cert(leaf)? != wanted
        || client_name_of(leaf).unwrap_or_default() != subject.name
    {
        return Err(bad("its subject differs from the requested one"));
    }
    if cert.public_key().raw != public_key {
        return Err(bad("its key differs from the requested one"));
    }

    let (begins, ends) = certificate_validity(leaf)?;
    if begins < floor(from) || begins > now {
        return Err(bad("its validity does not begin between the requested time and now"));
    }
    if ends > until || ends < (now + MIN_SIGNED_VALIDITY).min(floor(until)) {
        return Err(bad("it expires later than requested, or within a minute"));
    }

    check_usage(&cert, subject.role)?;

    let unreadable = |_| bad("it has a duplicate or unreadable extension");
    let names = cert.subject_alternative_name().map_err(unreadable)?;
    let names = names.map_or(&[][..], |names| names.value.general_names.as_slice());
    let requested = leaf_host_names(&subject.hosts);
    let names: Option<Vec<String>> = names.iter().map(plain_general_name).collect();
    match names {
        Some(names) if !names.iter().any(|name| name == TLS_NAME) => {
            Err(bad(&format!("it lacks the alternative name {TLS_NAME}")))
        }
        Some(names) if names.iter().all(|name| requested.contains(name)) => Ok(()),
        _ => Err(bad("it has an alternative name that was not requested")),
    }
}

fn check_usage(cert: &X509Certificate<'_>, role: Role) -> Result<(), Rejection> {
    let unreadable = |_| bad("it has a duplicate or unreadable extension");
    let usage = cert.key_usage().map_err(unreadable)?;
    // Bit 0 is digitalSignature.
    if usage.is_none_or(|usage| usage.value.flags != 1) {
        return Err(bad("its keyUsage must contain only digitalSignature"));
    }

    let usage = cert.extended_key_usage().map_err(unreadable)?;
    let usage = usage.ok_or_else(|| bad("it has no extendedKeyUsage"))?.value;
    let has_other_purposes = usage.any
        || usage.code_signing
        || usage.email_protection
        || usage.time_stamping
        || usage.ocsp_signing
        || !usage.other.is_empty();
    if !usage.client_auth || usage.server_auth != (role.is_member()) || has_other_purposes {
        return Err(bad(
            "its extendedKeyUsage must contain only clientAuth, and for a manager also serverAuth",
        ));
    }

    let is_unknown_and_critical = |ext: &X509Extension<'_>| {
        // Basic constraints, key usage, extended key usage, subject alternative names.
        let known_oids = ["2.5.29.19", "2.5.29.15", "2.5.29.37", "2.5.29.17"];
        ext.critical && !known_oids.contains(&ext.oid.to_id_string().as_str())
    };
    if cert.extensions().iter().any(is_unknown_and_critical) {
        return Err(bad("it has a critical extension that was not requested"));
    }
    Ok(())
}

/// Rounds down to whole seconds, as in certificates.
fn floor(at: SystemTime) -> SystemTime {
    let at = moment(at).unix_timestamp();
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(at).unwrap_or(0))
}

/// Distributes a member's hosts over three certificates, because every connection reveals the
/// server's certificate. The first is for other nodes of the cluster and reveals no hosts, the
/// second is for clients that connect to an IP address, and the third is for clients that ask for a
/// host name.
pub fn split_hosts(hosts: &[String]) -> [Vec<String>; 3] {
    let mut split = [Vec::new(), Vec::new(), Vec::new()];
    for host in hosts {
        let is_address =
            host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || host == "localhost";
        let part = match (is_predecessor_dns_name(host), is_address) {
            (true, _) => 0,
            (false, true) => 1,
            (false, false) => 2,
        };
        split[part].push(host.clone());
    }
    split
}

/// Returns the names and IP addresses in a leaf for these hosts, starting with [`TLS_NAME`].
pub fn leaf_host_names(hosts: &[String]) -> Vec<String> {
    alternative_names(hosts).iter().map(plain_name).collect()
}

fn plain_name(name: &SanType) -> String {
    match name {
        SanType::DnsName(name) => name.to_string(),
        SanType::IpAddress(ip) => ip.to_string(),
        other => unreachable!("{other:?} is never made"),
    }
}

fn plain_general_name(name: &GeneralName<'_>) -> Option<String> {
    match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        GeneralName::IPAddress(bytes) => match bytes.len() {
            4 => <[u8; 4]>::try_from(*bytes).ok().map(|ip| IpAddr::from(ip).to_string()),
            16 => <[u8; 16]>::try_from(*bytes).ok().map(|ip| IpAddr::from(ip).to_string()),
            _ => None,
        },
        _ => None,
    }
}

fn alternative_names(hosts: &[String]) -> Vec<SanType> {
    let fixed = SanType::DnsName(TLS_NAME.try_into().expect("a fixed name"));
    let mut names = vec![fixed];

    for host in hosts {
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        let is_dns_char = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
        let name = if let Ok(ip) = bare.parse::<IpAddr>() {
            SanType::IpAddress(ip)
        } else if !host.is_empty() && host.len() <= 253 && host.chars().all(is_dns_char) {
            let Ok(dns) = host.as_str().try_into() else { continue };
            SanType::DnsName(dns)
        } else {
            continue;
        };

        if !names.contains(&name) {
            names.push(name);
        }
    }
    names
}

/// Whether a certificate has `name` among its subject alternative names. Case is ignored.
pub fn has_alternative_name(cert_der: &[u8], name: &str) -> bool {
    let Ok((_, cert)) = X509Certificate::from_der(cert_der) else { return false };
    let Ok(Some(names)) = cert.subject_alternative_name() else { return false };
    let mut names = names.value.general_names.iter().filter_map(plain_general_name);
    names.any(|listed| listed.eq_ignore_ascii_case(name))
}

/// Whether a certificate has an IP address among its subject alternative names.
pub fn has_ip_address(cert_der: &[u8]) -> bool {
    let Ok((_, cert)) = X509Certificate::from_der(cert_der) else { return false };
    let Ok(Some(names)) = cert.subject_alternative_name() else { return false };
    let mut names = names.value.general_names.iter().filter_map(plain_general_name);
    names.any(|name| name.parse::<std::net::IpAddr>().is_ok())
}

#[cfg(test)]
mod tests;
