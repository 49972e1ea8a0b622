//! Requires a node's current certificate for any request that grants trust.
//!
//! A certificate is still accepted after it has been renewed: a client's until it expires, and any
//! other for a short time. However, an old key is more likely to have leaked, so it must not be able
//! to obtain anything that stays valid afterwards, such as a certificate, a token or a key.

use std::time::{Duration, SystemTime};

use raft_kv_types::error::{Error, NotDone, Rejection};
use raft_kv_types::ext::CertifiedNodeExt;

use super::origin::RequestOrigin;
use crate::member::context::MemberContext;

/// How long a node may take to switch to its newest certificate.
const SWITCH_PERIOD: Duration = Duration::from_secs(10);

/// Rejects a request unless it was made with its node's current certificate.
///
/// # Errors
/// Returns [`Rejection::CertificateRejected`], or [`NotDone::Busy`] if the current certificate was
/// issued only seconds ago.
pub(crate) async fn require_current_certificate(
    member: &MemberContext,
    origin: &RequestOrigin,
    timeout: Duration,
) -> Result<(), Error> {
    let (Some(node), Some(key)) = (origin.node, origin.key) else { return Ok(()) };
    member.barrier(timeout).await?;

    let Some(record) = member.read(|view| raft_kv_store::read::node(view, node))? else {
        let why = "the cluster has no record of the client's certificate".into();
        return Err(Rejection::CertificateRejected { why }.into());
    };

    if record.uses_key(&key) {
        return Ok(());
    }
    if SystemTime::now().duration_since(record.issued).unwrap_or_default() < SWITCH_PERIOD {
        return Err(Error::NotDone(NotDone::Busy));
    }

    let why =
        "this request needs the newest certificate of the node, and this one is older or was not \
               issued by the cluster; use the newest one"
            .into();
    Err(Rejection::CertificateRejected { why }.into())
}
