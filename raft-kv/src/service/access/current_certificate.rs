//! Allows requests that grant trust only with the current certificate of a node.
//!
//! A replaced certificate is still accepted for a short time, but it may have been replaced because
//! its key was stolen. The attacker must not get anything that stays valid afterwards: no
//! certificate, no token, no key.

use std::time::{Duration, SystemTime};

use raft_kv_types::error::{Error, NotDone, Rejection};

use super::origin::RequestOrigin;
use crate::member::context::MemberContext;

/// The time after which a node must use its newest certificate.
const SWITCH_PERIOD: Duration = Duration::from_secs(10);

/// Rejects a request that was made with another certificate than the current one of its node.
///
/// # Errors
/// [`Rejection::CertificateRejected`]; [`NotDone::Busy`] if the current one was issued only
/// seconds ago.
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
