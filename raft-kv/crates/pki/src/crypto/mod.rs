//! Certificates, join tokens and certificate chains: what the cluster's CA issues, and the checks
//! on what peers present.
//!
//! This module opens no sockets or files and reads no clock. Time and randomness are arguments,
//! except that the crypto library generates keys itself. The CA alone decides the content of a
//! certificate: only the public key is ever taken from a request.

pub(crate) mod backup_key;
mod custom_root;
pub(crate) mod identity;
mod key_text;
pub(crate) mod keyring;
mod leaf;
mod node_key;
mod possession;
mod root;
pub(crate) mod token;
pub(crate) mod token_proof;
mod verify;

use std::time::{Duration, SystemTime};

pub use backup_key::{BACKUP_CHECK_BYTES, BACKUP_SALT_BYTES, BackupCipher, BackupKey};
pub use custom_root::{
    MIN_INTERMEDIATE_VALIDITY, MIN_ROOT_VALIDITY, ca_key_digests, certificates_above_leaf,
    check_cross_certificate, check_custom_root, custom_root_from_pem, is_cross_signed_by,
    latest_leaf_expiry, split_certificates,
};
pub use identity::{Credentials, Identity, PemFiles, client_name_of, common_name_of};
pub use keyring::{DataKeyCipher, Keyring, UnlockKey};
pub use leaf::{
    Subject, check_external_leaf, has_alternative_name, has_ip_address, is_renewal_due, issue,
    leaf_host_names, request_public_key, split_hosts,
};
pub use node_key::NodeKey;
pub use possession::{sign_possession_proof, verify_possession_proof};
pub use raft_kv_types::{CustomRoot, RootDigest};
pub use root::{
    CROSS_VALIDITY, RootKey, Sha256Digest, certificate_serial, certificate_validity,
    is_certificate_authority, key_digest_of,
};
pub use token::{ClusterToken, JoinSecret, JoinToken, MemberToken};
pub use token_proof::{Prover, TlsSessionId, TokenClaim, proven};
pub use verify::{
    ConnectionPurpose, ENROLLMENT_NAME, TLS_NAME, admit, check_cluster, check_server_identity,
    pinned_root, predecessor_dns_name,
};

/// Certificates are valid from this long before they are issued, because clocks differ.
pub const BACK_DATE: Duration = crate::limits::MAX_CLOCK_DIFFERENCE;
/// Default validity of a leaf.
pub const LEAF_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);

/// Converts a time to the form used in certificates: whole seconds, not before 1970.
fn moment(at: SystemTime) -> time::OffsetDateTime {
    let seconds = at.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_secs());
    // Certificates can't represent times after the year 9999.
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX).min(253_402_300_799);
    time::OffsetDateTime::from_unix_timestamp(seconds).expect("the time is in range")
}
