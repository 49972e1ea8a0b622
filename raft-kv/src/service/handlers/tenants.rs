//! The requests that list and change tenants. The store's `quota/tenants` defines their limits.

use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::{Command, read};
use raft_kv_types::TenantChange;

use crate::member::context::MemberContext;
use crate::service::access::origin::RequestOrigin;

/// Lists the tenants in this member's state.
pub(crate) fn tenants(member: &MemberContext) -> ServiceResult {
    Ok((member.now()?, Response::Tenants(member.read(read::tenants)?)))
}

/// Applies a change. Each log entry counts only some keys of a new prefix, so this repeats the change
/// for up to half of `timeout`. The client then continues.
pub(crate) async fn change_tenants(
    member: &MemberContext,
    origin: &RequestOrigin,
    change: TenantChange,
    timeout: Duration,
) -> ServiceResult {
    let began = Instant::now();
    loop {
        let left = timeout.saturating_sub(began.elapsed());
        let (header, _) = origin.apply(member, Command::Tenant(change.clone()), left).await?;
        let mut changed = member.read(read::tenants)?;
        changed.retain(|status| status.tenant == *change.tenant());
        if changed.iter().all(|status| status.usage.uncounted.is_none()) || began.elapsed() > timeout / 2 {
            return Ok((header, Response::Tenants(changed)));
        }
    }
}
