//! Custom CAs: reads a root that an operator provides, and checks it before a cluster uses it.
//!
//! A CA is accepted only if it can sign both leaves and its own successor, so that the cluster can
//! always move to another CA. Signatures whose algorithm this module cannot verify are left to the
//! TLS verifier, which checks the complete chain before any part of it is used.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use raft_kv_types::error::Rejection;
use raft_kv_types::{CertificateAuthority, CustomRoot, KeyDigest};
use x509_parser::error::X509Error;
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::public_key::PublicKey;

use super::root::{CROSS_VALIDITY, RootKey};
use super::{LEAF_VALIDITY, moment};
use crate::limits::{MAX_CERTIFICATE_BYTES, MAX_INTERMEDIATES, MAX_MISSED_ROTATIONS};

/// Minimum remaining validity of a custom root.
pub const MIN_ROOT_VALIDITY: Duration = Duration::from_secs(365 * 24 * 3600);
/// Minimum remaining validity of a custom intermediate certificate: the maximum validity of a leaf.
pub const MIN_INTERMEDIATE_VALIDITY: Duration = LEAF_VALIDITY;
/// How far the clock that determined the end of a cross certificate may be ahead.
const CROSS_CLOCK_TOLERANCE: Duration = Duration::from_secs(3600);
/// Minimum remaining validity of a cross certificate.
const MIN_CROSS_VALIDITY: Duration = Duration::from_secs(24 * 3600);

/// The OIDs of the accepted signature algorithms, all with SHA-256 or better: RSA (PKCS #1 and
/// PSS), ECDSA and Ed25519.
const SIGNATURES: [&str; 8] = [
    "1.2.840.113549.1.1.11",
    "1.2.840.113549.1.1.12",
    "1.2.840.113549.1.1.13",
    "1.2.840.113549.1.1.10",
    "1.2.840.10045.4.3.2",
    "1.2.840.10045.4.3.3",
    "1.2.840.10045.4.3.4",
    ED25519,
];
const ED25519: &str = "1.3.101.112";
/// The OIDs of the curves P-256, P-384 and P-521.
const CURVES: [&str; 3] = ["1.2.840.10045.3.1.7", "1.3.132.0.34", "1.3.132.0.35"];
/// The OIDs of the supported critical extensions: basic constraints, key usage and extended key
/// usage.
const CRITICAL_EXTENSIONS: [&str; 3] = ["2.5.29.19", "2.5.29.15", "2.5.29.37"];

fn reject<T>(why: impl Into<String>) -> Result<T, Rejection> {
    Err(Rejection::CertificateRejected { why: why.into() })
}

/// Reads a custom CA from PEM without checking it; use [`check_custom_root`] for that. `cert`
/// contains the signing certificate, followed by each issuer up to the root. A single root signs
/// leaves itself. `key` is the private key of the first certificate (PKCS #8, not encrypted).
/// `cross` is a certificate for that key issued by the active root, followed by the intermediates
/// up to the active root.
///
/// # Errors
/// [`Rejection::CertificateRejected`] naming the part that can't be read.
pub fn custom_root_from_pem(
    cert: &str,
    key: Option<&str>,
    cross: Option<&str>,
) -> Result<CustomRoot, Rejection> {
    let mut via = certificates(cert, "root")?;
    let root = via.pop().expect("never empty");
    let cross = cross.map(|text| certificates(text, "cross certificate")).transpose()?;

    Ok(CustomRoot {
        root,
        via,
        key: key.map(private_key).transpose()?,
        cross: cross.map(|all| all.concat().into()),
    })
}

fn certificates(text: &str, what: &str) -> Result<Vec<Bytes>, Rejection> {
    let blocks = pem::parse_many(text).unwrap_or_default();

    if blocks.iter().any(|block| block.tag().ends_with("PRIVATE KEY")) {
        return reject(format!(
            "the {what} file also contains a private key; put the key into a separate file"
        ));
    }
    if blocks.is_empty() || blocks.iter().any(|block| block.tag() != "CERTIFICATE") {
        return reject(format!("the {what} file must contain only certificates in PEM"));
    }
    if blocks.len() > MAX_INTERMEDIATES + 1 {
        return reject(format!(
            "the {what} file contains more than {} certificates",
            MAX_INTERMEDIATES + 1
        ));
    }

    Ok(blocks.into_iter().map(|block| block.into_contents().into()).collect())
}

fn private_key(text: &str) -> Result<Bytes, Rejection> {
    let blocks = pem::parse_many(text).unwrap_or_default();
    let keys: Vec<_> =
        blocks.into_iter().filter(|block| block.tag().ends_with("PRIVATE KEY")).collect();

    match keys.as_slice() {
        [key] if key.tag() == "PRIVATE KEY" => Ok(key.contents().to_vec().into()),
        [key] if key.tag() == "ENCRYPTED PRIVATE KEY" => {
            reject("the key is encrypted; decrypt it with `openssl pkcs8 -in FILE -out PLAIN`")
        }
        [_] => reject(
            "the key is not PKCS #8; convert it with `openssl pkcs8 -topk8 -nocrypt -in FILE -out \
             PLAIN`",
        ),
        _ => reject("the key file must contain exactly one private key in PEM"),
    }
}

/// Splits concatenated DER certificates.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if `der` is empty, too long, or contains anything else.
pub fn split_certificates(der: &Bytes) -> Result<Vec<Bytes>, Rejection> {
    let mut certificates = Vec::new();
    let mut rest = der.as_ref();

    while !rest.is_empty() && certificates.len() < MAX_MISSED_ROTATIONS {
        let Ok((after, _)) = X509Certificate::from_der(rest) else {
            return reject("a certificate can't be read");
        };
        certificates.push(der.slice_ref(&rest[..rest.len() - after.len()]));
        rest = after;
    }

    if !rest.is_empty() || certificates.is_empty() {
        return reject("there is no certificate, or there are too many");
    }
    Ok(certificates)
}

/// Checks whether a cluster can use the CA `own` from `now` on. Each certificate must be a CA
/// certificate that is allowed to sign, uses strong algorithms, is valid for long enough, and was
/// issued by the next certificate. If there is a key, it must belong to the first certificate. The
/// cross certificate is checked separately.
///
/// # Errors
/// [`Rejection::CertificateRejected`] naming the certificate, the problem and the solution.
pub fn check_custom_root(own: &CustomRoot, now: SystemTime) -> Result<(), Rejection> {
    if own.via.len() > MAX_INTERMEDIATES {
        return reject(format!("there are more than {MAX_INTERMEDIATES} intermediates"));
    }

    let ders: Vec<&Bytes> = own.via.iter().chain([&own.root]).collect();
    let mut parsed = Vec::new();
    for (height, der) in ders.iter().enumerate() {
        let name = if height == own.via.len() {
            "the root".to_owned()
        } else {
            format!("intermediate {}", height + 1)
        };

        let min_validity =
            if height == own.via.len() { MIN_ROOT_VALIDITY } else { MIN_INTERMEDIATE_VALIDITY };

        let cert = authority(der, &name)?;
        check_dates(&cert, &name, now, min_validity)?;
        check_path(&cert, &name, height + 1)?;
        parsed.push((name, cert));
    }

    for pair in parsed.windows(2) {
        let [(name, cert), (above, issuer)] = pair else { unreachable!("windows of two") };
        if cert.issuer().as_raw() != issuer.subject().as_raw() {
            return reject(format!(
                "{name} was not issued by {above}, which follows it; list the signing certificate \
                 first, then each issuer, and the root last"
            ));
        }
        // Nodes would mistake such a certificate for a root, and would then trust the certificate
        // after it too.
        if cert.subject().as_raw() == issuer.subject().as_raw() {
            return reject(format!("{name} has the same subject as {above}; give it another CN"));
        }
        check_signature(cert, issuer, name)?;
    }

    let (name, root) = parsed.last().expect("never empty");
    if root.issuer().as_raw() != root.subject().as_raw() {
        return reject("the last certificate is not a root; add the certificate that issued it");
    }
    check_signature(root, root, name)?;

    let keys: std::collections::BTreeSet<_> =
        parsed.iter().map(|(_, cert)| cert.public_key().raw).collect();
    if keys.len() != parsed.len() {
        return reject("two of its certificates have the same key");
    }

    match &own.key {
        Some(key) => RootKey::from_parts(ders[0], key).map(drop),
        None => Ok(()),
    }
}

/// Reads a CA certificate and checks everything that does not depend on its position or on the
/// time.
fn authority<'a>(der: &'a [u8], name: &str) -> Result<X509Certificate<'a>, Rejection> {
    if der.len() > MAX_CERTIFICATE_BYTES {
        return reject(format!("{name} is larger than {MAX_CERTIFICATE_BYTES} bytes"));
    }
    let Ok((rest, cert)) = X509Certificate::from_der(der) else {
        return reject(format!("{name} can't be read"));
    };
    if !rest.is_empty() {
        return reject(format!("{name} has bytes after its end"));
    }

    if !cert.is_ca() {
        return reject(format!(
            "{name} is not a CA certificate (basicConstraints without CA:TRUE)"
        ));
    }

    let unreadable = || Rejection::CertificateRejected {
        why: format!("{name} has a duplicate or unreadable extension"),
    };
    if let Some(usage) = cert.key_usage().map_err(|_| unreadable())?
        && !usage.value.key_cert_sign()
    {
        return reject(format!("{name} may not sign certificates (keyUsage without keyCertSign)"));
    }
    if let Some(usage) = cert.extended_key_usage().map_err(|_| unreadable())?
        && !(usage.value.client_auth && usage.value.server_auth)
    {
        return reject(format!(
            "{name} has an extendedKeyUsage without clientAuth and serverAuth; omit it, or include \
             both"
        ));
    }
    if cert.name_constraints().map_err(|_| unreadable())?.is_some() {
        return reject(format!(
            "{name} has name constraints, which are not supported; create one without them"
        ));
    }

    let unknown = cert.extensions().iter().find(|ext| {
        ext.critical && !CRITICAL_EXTENSIONS.contains(&ext.oid.to_id_string().as_str())
    });
    if let Some(extension) = unknown {
        return reject(format!(
            "{name} has the critical extension {}, which is not supported",
            extension.oid
        ));
    }

    check_subject(&cert, name)?;
    check_strength(&cert, name)?;
    Ok(cert)
}

/// Checks that the subject is not empty and contains each field at most once.
fn check_subject(cert: &X509Certificate<'_>, name: &str) -> Result<(), Rejection> {
    let mut seen = std::collections::BTreeSet::new();
    for part in cert.subject().iter() {
        let kinds: Vec<String> =
            part.iter().map(|field| field.attr_type().to_id_string()).collect();
        let [kind] = kinds.as_slice() else {
            return reject(format!(
                "{name} has a subject with several fields in one part; use one field in each \
                                part"
            ));
        };
        if !seen.insert(kind.clone()) {
            return reject(format!(
                "{name} has a subject with the field {kind} twice; use each field once"
            ));
        }
    }

    if seen.is_empty() {
        return reject(format!("{name} has no subject; add one, for example a CN"));
    }
    Ok(())
}

/// Checks that the signature algorithm and the key are strong enough, and are supported by TLS.
fn check_strength(cert: &X509Certificate<'_>, name: &str) -> Result<(), Rejection> {
    let signature = cert.signature_algorithm.algorithm.to_id_string();
    if !SIGNATURES.contains(&signature.as_str()) {
        return reject(format!(
            "{name} has a weak or unknown signature algorithm ({signature}); use SHA-256 or better"
        ));
    }

    let parameters = cert.public_key().algorithm.parameters.as_ref();
    let curve = parameters
        .and_then(|parameters| parameters.as_oid().ok())
        .map(|curve| curve.to_id_string());
    match cert.public_key().parsed() {
        Ok(PublicKey::RSA(key)) if (2048..=8192).contains(&key.key_size()) => Ok(()),
        Ok(PublicKey::RSA(key)) => reject(format!(
            "{name} has an RSA key of {} bits; use 2048 to 8192 bits",
            key.key_size()
        )),
        Ok(PublicKey::EC(_)) if curve.is_some_and(|curve| CURVES.contains(&curve.as_str())) => {
            Ok(())
        }
        _ if cert.public_key().algorithm.algorithm.to_id_string() == ED25519 => Ok(()),
        _ => reject(format!("{name} has an unsupported type of key; use P-256, P-384 or RSA")),
    }
}

/// Checks that `cert` is valid at `now`, and remains so for at least `min_validity`.
fn check_dates(
    cert: &X509Certificate<'_>,
    name: &str,
    now: SystemTime,
    min_validity: Duration,
) -> Result<(), Rejection> {
    let at = |date: SystemTime| moment(date).unix_timestamp();
    let from = cert.validity().not_before;
    let until = cert.validity().not_after;

    if from.timestamp() > at(now) {
        return reject(format!("{name} is not valid before {from}; check this machine's clock"));
    }
    if until.timestamp() < at(now + min_validity) {
        let days = min_validity.as_secs() / (24 * 3600);
        return reject(format!(
            "{name} expires on {until}; it must be valid for at least {days} more days"
        ));
    }
    Ok(())
}

/// Checks that the path length constraint allows `below` CA certificates under this certificate,
/// including the cross certificate of the next root.
fn check_path(cert: &X509Certificate<'_>, name: &str, below: usize) -> Result<(), Rejection> {
    let constraints =
        cert.basic_constraints().ok().flatten().and_then(|found| found.value.path_len_constraint);
    match constraints {
        Some(length) if (length as usize) < below => reject(format!(
            "{name} has pathlen:{length}; it must be at least {below} or absent, so that it can \
             sign the next root"
        )),
        _ => Ok(()),
    }
}

fn check_signature(
    cert: &X509Certificate<'_>,
    by: &X509Certificate<'_>,
    name: &str,
) -> Result<(), Rejection> {
    match cert.verify_signature(Some(by.public_key())) {
        // Only the TLS verifier supports this algorithm.
        Ok(()) | Err(X509Error::SignatureUnsupportedAlgorithm) => Ok(()),
        Err(_) => reject(format!("{name} has a signature that is not from its issuer")),
    }
}

/// Checks the cross certificate `cross` for the CA certificate `signing` (DER).
///
/// Returns the chain that connects the leaves of `signing` to the root of `in_force`, the active
/// CA, with any missing intermediates of `in_force` added. It is followed by the cross certificates
/// that lead on to earlier roots, as many as the limits allow.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if `cross` certifies another key, does not lead to the active
/// root, expires too soon, or is valid for longer than revoked keys are remembered.
pub fn check_cross_certificate(
    cross: &Bytes,
    signing: &[u8],
    in_force: &CertificateAuthority,
    now: SystemTime,
) -> Result<Bytes, Rejection> {
    let mut chain = split_certificates(cross)?;
    let name = "the cross certificate";
    let first = chain[0].clone();
    let first = authority(&first, name)?;
    let signing = authority(signing, "the signing certificate")?;

    if first.subject().as_raw() != signing.subject().as_raw()
        || first.public_key() != signing.public_key()
    {
        return reject(format!(
            "{name} does not match the signing certificate: both must have the same subject and key"
        ));
    }

    check_dates(&first, name, now, MIN_CROSS_VALIDITY)?;
    let latest = moment(now + CROSS_VALIDITY + CROSS_CLOCK_TOLERANCE).unix_timestamp();
    if first.validity().not_after.timestamp() > latest {
        let days = CROSS_VALIDITY.as_secs() / (24 * 3600);
        return reject(format!("{name} is valid for too long; the maximum is {days} days"));
    }

    // Add the intermediates of the active CA, unless the root itself has issued the last
    // certificate.
    let (_, root) = X509Certificate::from_der(&in_force.root).map_err(|_| unreadable())?;
    for via in &in_force.via {
        let last = chain.last().expect("never empty").clone();
        let (_, last) = X509Certificate::from_der(&last).map_err(|_| unreadable())?;
        let (_, next) = X509Certificate::from_der(via).map_err(|_| unreadable())?;
        if last.issuer().as_raw() != root.subject().as_raw()
            && last.issuer().as_raw() == next.subject().as_raw()
        {
            chain.push(via.clone());
        }
    }

    // Each certificate must be signed by the next, and the last by the active root.
    for pair in chain.windows(2) {
        let (_, cert) = X509Certificate::from_der(&pair[0]).map_err(|_| unreadable())?;
        let (_, by) = X509Certificate::from_der(&pair[1]).map_err(|_| unreadable())?;
        check_signature(&cert, &by, name)?;
    }
    let (_, last) =
        X509Certificate::from_der(chain.last().expect("never empty")).map_err(|_| unreadable())?;
    if last.issuer().as_raw() != root.subject().as_raw() {
        return reject(format!("{name} does not lead to the active root"));
    }
    check_signature(&last, &root, name)?;

    let mut encoded = chain.concat();
    if chain.len() > MAX_INTERMEDIATES + 1 || encoded.len() > MAX_CERTIFICATE_BYTES {
        return reject(format!(
            "{name} has more than {MAX_INTERMEDIATES} intermediates, or is larger than \
             {MAX_CERTIFICATE_BYTES} bytes with them"
        ));
    }

    // These let a node that has missed several rotations verify the new chain.
    for earlier in
        cross_certificates(in_force, now)?.into_iter().take(MAX_MISSED_ROTATIONS - chain.len())
    {
        if encoded.len() + earlier.len() > MAX_CERTIFICATE_BYTES {
            break;
        }
        encoded.extend_from_slice(&earlier);
    }

    Ok(encoded.into())
}

/// Whether nodes that trust only the signing certificate of `active` accept the certificates of
/// `next`. They do not if the cross certificate of `next` was issued by another CA of the company,
/// such as its root.
pub fn is_cross_signed_by(next: &CertificateAuthority, active: &CertificateAuthority) -> bool {
    let cross = next.cross.as_deref().and_then(|chain| X509Certificate::from_der(chain).ok());
    let signing = X509Certificate::from_der(active.signing_certificate()).ok();

    // The signature was checked when the rotation began.
    cross.zip(signing).is_some_and(|((_, cross), (_, signing))| {
        cross.issuer().as_raw() == signing.subject().as_raw()
    })
}

/// The cross certificates of a CA that are valid at `now`, the newest first.
fn cross_certificates(
    authority: &CertificateAuthority,
    now: SystemTime,
) -> Result<Vec<Bytes>, Rejection> {
    let Some(cross) = &authority.cross else { return Ok(Vec::new()) };
    let mut valid = Vec::new();
    for cert in split_certificates(cross)? {
        // The certificates after an expired one are no longer connected to any leaf.
        if super::certificate_validity(&cert)?.1 <= now {
            break;
        }
        valid.push(cert);
    }
    Ok(valid)
}

/// Returns the certificates that follow a leaf of `authority` at the time `now`: its intermediates,
/// and the cross certificates for clients that trust only an earlier root.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if a certificate can't be read.
pub fn certificates_above_leaf(
    authority: &CertificateAuthority,
    now: SystemTime,
) -> Result<Vec<Bytes>, Rejection> {
    Ok([authority.via.clone(), cross_certificates(authority, now)?].concat())
}

fn unreadable() -> Rejection {
    Rejection::CertificateRejected { why: "a certificate of the active root can't be read".into() }
}

/// Returns the digests of the keys of a root and all of its intermediates.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if a certificate can't be read.
pub fn ca_key_digests<'a>(root: &'a Bytes, via: &'a [Bytes]) -> Result<Vec<KeyDigest>, Rejection> {
    via.iter().chain([root]).map(|cert| super::key_digest_of(cert)).collect()
}

/// Latest possible expiry of leaves issued by `authority`: the earliest expiry of its certificates.
///
/// # Errors
/// [`Rejection::CertificateRejected`] if a certificate can't be read.
pub fn latest_leaf_expiry(authority: &CertificateAuthority) -> Result<SystemTime, Rejection> {
    let mut end = super::certificate_validity(&authority.root)?.1;
    for via in &authority.via {
        end = end.min(super::certificate_validity(via)?.1);
    }
    Ok(end)
}

#[cfg(test)]
mod tests;
