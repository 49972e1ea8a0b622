//! The status of a certificate that a client renews automatically.

use std::time::SystemTime;

use easy_ext::ext;
use raft_kv_types::RootDigest;
use raft_kv_types::error::{Error, Rejection};
use raft_kv_types::time::serialize_seconds;
use serde::Serialize;

use crate::crypto::{Credentials, certificate_validity};
use crate::tls::direct_root_of;

/// Advice for an expired certificate.
pub const RENEWAL_ADVICE: &str = "get a new certificate with `raft-kv enroll` or `raft-kv cert \
                                  issue`, and keep it current with `raft-kv cert renew --watch`";

/// The status of a certificate that is renewed automatically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub struct RenewalStatus {
    /// Number of renewals since the client was created.
    pub renewed: u64,
    /// When the current certificate expires.
    #[serde(rename = "certificate_expires", serialize_with = "serialize_seconds")]
    pub expires: SystemTime,
    /// The root that issued it, if it can be determined.
    pub root: Option<RootDigest>,
    /// Number of trusted roots.
    pub roots: usize,
    /// The last error and the number of consecutive failures; `None` after a success.
    #[serde(skip)]
    pub failed: Option<(Error, u32)>,
}

#[ext(RenewalStatusExt)]
#[doc(hidden)]
pub impl RenewalStatus {
    /// Returns the status of `credentials`, which have been renewed `renewed` times.
    fn of(credentials: &Credentials, renewed: u64) -> Result<RenewalStatus, Rejection> {
        let leaf = credentials.chain.first().map(Vec::as_slice).unwrap_or_default();
        let (_, expires) = certificate_validity(leaf)?;
        let root = direct_root_of(credentials)?;
        Ok(Self {
            renewed,
            expires,
            root,
            roots: credentials.signing_certificates().len(),
            failed: None,
        })
    }
}
