//! The certificate authority of a new cluster.

use std::time::SystemTime;

use raft_kv_pki::{Keyring, RootKey};
use raft_kv_types::error::Rejection;
use raft_kv_types::{CertificateAuthority, ClusterId};

use super::custom_root::authority_of_custom_root;
use super::issue::authority_of;
use crate::error::StartError;
use crate::member::config::Config;

/// The certificate authority of a new cluster: with the configured root, or with a generated one.
pub(crate) fn initial_authority(
    config: &Config,
    cluster: ClusterId,
    keyring: &Keyring,
) -> Result<CertificateAuthority, StartError> {
    let external = config.external_signer.is_some();
    let Some(own) = &config.custom_root else {
        if external {
            let why = "it requires a custom root CA; give its certificate with --ca-cert";
            return Err(Rejection::invalid("external signer", why).into());
        }
        return Ok(authority_of(&RootKey::generate(cluster, SystemTime::now()), keyring)?);
    };
    let why = match (&own.key, external) {
        (Some(_), true) => {
            "give either the signing key (--ca-key) or an external signer (--external-signer), not \
             both"
        }
        (None, false) => {
            "give the signing key with --ca-key, or an external signer with --external-signer"
        }
        _ => return Ok(authority_of_custom_root(own, keyring)?),
    };
    Err(Rejection::invalid("root", why).into())
}
