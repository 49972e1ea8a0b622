//! What a worker may learn about the members. A worker that connects through a relay learns nothing
//! that identifies a member.

use raft_kv_pki::endpoints::with_resolved;
use raft_kv_types::error::Error;
use raft_kv_types::{MemberRecord, MemberRole};

use crate::member::context::MemberContext;
use crate::threads::request_permit::RequestPermit;

/// The maximum number of a worker's endpoints that a member considers.
const MAX_NAMED_ENDPOINTS: usize = 32;

/// Whether a node that connects to `endpoints` already knows this member's address, and may
/// therefore learn the other members' addresses.
pub(crate) async fn is_direct(member: &MemberContext, mut endpoints: Vec<String>) -> bool {
    endpoints.truncate(MAX_NAMED_ENDPOINTS);
    if endpoints.is_empty() || member.trust.hides_addresses() {
        return false;
    }

    let Ok(own) = member.record() else { return false };
    let own = Vec::from_iter(client_addr(&own));
    let is_named = |addrs: &[String]| addrs.iter().any(|addr| endpoints.contains(addr));
    if is_named(&own) {
        return true;
    }

    // A lookup cannot be cancelled, so it has to keep the request's permit.
    let resolved = RequestPermit::current().spawn(with_resolved(own)).await;
    resolved.is_ok_and(|resolved| is_named(&resolved))
}

/// The address at which a member serves workers, if it does.
fn client_addr(record: &MemberRecord) -> Option<String> {
    Some(record.client_url.strip_prefix("https://")?.trim_end_matches('/').to_owned())
}

/// The client addresses of the voters that serve workers.
pub(crate) fn managers(member: &MemberContext) -> Result<Vec<String>, Error> {
    let members = member.read(raft_kv_store::read::members)?;
    let voters = members.iter().filter(|member| member.role == MemberRole::Voter);
    Ok(voters.filter_map(|voter| client_addr(&voter.record)).collect())
}

#[cfg(test)]
mod tests {
    use raft_kv_types::NodeId;
    use raft_kv_types::codec::Wire;
    use raft_kv_types::error::{NotDone, Rejection};
    use raft_kv_types::ext::ErrorExt;

    use super::*;

    const SECRET: &str = "manager-3.internal:2380";

    #[test]
    fn errors_for_workers_contain_no_foreign_text() {
        let text = || SECRET.to_owned();
        let id = NodeId(0x1122_3344_5566_7788);

        let rejections = [
            Rejection::InvalidJoinToken { why: text() },
            Rejection::CertificateRejected { why: text() },
            Rejection::HandshakeFailed { why: text() },
            Rejection::NotAllowed { role: text() },
            Rejection::Invalid { field: text(), why: text() },
            Rejection::Malformed { what: text() },
            Rejection::MemberNotFound { id },
            Rejection::MemberConflict {
                field: raft_kv_types::error::MemberField::Name,
                value: text(),
                owner: id,
            },
            Rejection::MemberRequired { id, why: text() },
            Rejection::InvalidMemberChange { id, why: text() },
            Rejection::TooManyOps { list: text(), len: 1, max: 1 },
            Rejection::DuplicateKey { key: text() },
            Rejection::LeaseOutOfBounds { field: text(), value: 1, min: 1, max: 1 },
        ];
        let others = [Error::Stopped(text().into()), Error::NotDone(NotDone::Unreachable(text()))];

        for error in rejections.into_iter().map(Error::Rejected).chain(others) {
            let bytes = error.clone().for_worker().to_bytes();
            for secret in [SECRET.as_bytes(), &id.0.to_be_bytes(), &id.0.to_le_bytes()] {
                assert!(!bytes.windows(secret.len()).any(|part| part == secret), "{error:?}");
            }
        }
    }
}
