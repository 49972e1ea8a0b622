//! The certificate authority of a new cluster.

use std::time::SystemTime;

use raft_kv_pki::{Keyring, RootKey};
use raft_kv_types::advice::Advice;
use raft_kv_types::error::Rejection;
use raft_kv_types::{CertificateAuthority, ClusterId};

use super::custom_root::authority_of_custom_root;
use super::issue::authority_of;
use crate::error::StartError;
use crate::member::config::Config;

/// Returns the certificate authority for a new cluster. It uses the configured root, or else a
/// newly generated root.
pub(crate) fn initial_authority(
    config: &Config,
    cluster: ClusterId,
    keyring: &Keyring,
) -> Result<CertificateAuthority, StartError> {
    let external = config.external_signer.is_some();
    let Some(custom) = &config.custom_root else {
        if external {
            let why = format!(
                "it requires a custom root CA; give its certificate with {}",
                Advice::RootCertificate
            );
            return Err(Rejection::invalid("external signer", why).into());
        }
        return Ok(authority_of(&RootKey::generate(cluster, SystemTime::now()), keyring)?);
    };

    let why = match (&custom.key, external) {
        (Some(_), true) => {
            format!(
                "give either the signing key ({}) or an external signer ({}), not both",
                Advice::RootKey,
                Advice::ExternalSigner
            )
        }
        (None, false) => {
            format!(
                "give the signing key with {}, or an external signer with {}",
                Advice::RootKey,
                Advice::ExternalSigner
            )
        }
        _ => return Ok(authority_of_custom_root(custom, keyring)?),
    };
    Err(Rejection::invalid("root", why).into())
}
