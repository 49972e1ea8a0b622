//! What the etcd listener requires of its clients, and which rights it grants to clients that have
//! no cluster certificate. The default policy is strict. It never affects connections between
//! members.

use std::ops::RangeInclusive;

use raft_kv_pki::tls::provider;
use raft_kv_types::error::Rejection;
use rustls::SupportedCipherSuite;

/// The rights of a client that has no cluster certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ExternalRights {
    /// The client must log in to administer the cluster. The certificate's common name identifies
    /// its user, unless that user has the root role.
    #[default]
    Limited,
    /// As in etcd, the client may do everything while authentication is disabled.
    Etcd {
        /// Whether the certificate's common name identifies the user, as with etcd's
        /// `--client-cert-auth`.
        name_is_user: bool,
    },
}

/// A version of TLS.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum TlsVersion {
    /// TLS 1.2.
    V12,
    /// TLS 1.3.
    V13,
}

/// The rules for the clients of a listener. By default, they need TLS 1.3 and a certificate.
#[derive(Clone, Debug)]
pub struct ClientPolicy {
    /// Whether a TLS handshake requires a client certificate. If it does not, only cluster
    /// certificates are taken into account.
    pub requires_certificate: bool,
    /// The rights of clients that present a client-CA certificate or no certificate at all.
    pub rights: ExternalRights,
    /// The enabled cipher suites. This list is never empty.
    pub(crate) cipher_suites: Vec<SupportedCipherSuite>,
}

impl Default for ClientPolicy {
    fn default() -> Self {
        Self::with_tls(TlsVersion::V13..=TlsVersion::V13, &[])
            .expect("the provider supports TLS 1.3")
    }
}

impl ClientPolicy {
    /// Returns the default policy with a different range of TLS versions. If `cipher_suites` is not
    /// empty, TLS 1.2 is restricted to the listed suites, which are named as in Go's crypto/tls.
    ///
    /// # Errors
    /// [`Rejection::Invalid`] if no cipher suite is left.
    pub fn with_tls(
        versions: RangeInclusive<TlsVersion>,
        cipher_suites: &[String],
    ) -> Result<Self, Rejection> {
        let is_listed = |suite: &SupportedCipherSuite| {
            let name = suite.suite().as_str().unwrap_or_default();
            // Go also accepts the ChaCha20 suites without the hash suffix.
            cipher_suites
                .iter()
                .any(|listed| name == listed || name.strip_suffix("_SHA256") == Some(listed))
        };

        let mut suites = provider().cipher_suites.clone();
        suites.retain(|suite| match suite.tls13() {
            Some(_) => versions.contains(&TlsVersion::V13),
            None => {
                versions.contains(&TlsVersion::V12)
                    && (cipher_suites.is_empty() || is_listed(suite))
            }
        });

        if suites.is_empty() {
            let why = "no cipher suite is left; allow TLS 1.3, or a suite with ECDHE and AES-GCM \
                       or ChaCha20";
            return Err(Rejection::invalid("TLS settings", why));
        }

        Ok(Self {
            requires_certificate: true,
            rights: ExternalRights::Limited,
            cipher_suites: suites,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::TlsVersion::{V12, V13};
    use super::*;

    #[test]
    fn only_the_listed_versions_and_suites_are_offered() {
        let offered = |versions, names: &[&str]| {
            let names: Vec<String> = names.iter().map(ToString::to_string).collect();
            ClientPolicy::with_tls(versions, &names).ok().map(|policy| policy.cipher_suites.len())
        };
        assert!(ClientPolicy::default().cipher_suites.iter().all(|suite| suite.tls13().is_some()));
        let listed =
            ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305", "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"];
        assert_eq!(offered(V12..=V12, &listed), Some(2));
        assert_eq!(offered(V12..=V13, &listed), Some(5));
        assert_eq!(offered(V12..=V12, &["TLS_RSA_WITH_AES_128_CBC_SHA"]), None);
        assert_eq!(offered(V13..=V12, &[]), None);
    }
}
