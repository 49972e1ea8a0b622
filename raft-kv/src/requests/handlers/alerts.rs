//! Serves a member's [list of alerts](crate::member::health::alert_list), and receives the leader's.

use std::time::{Duration, Instant};

use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_store::read;
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Error;
use raft_kv_types::{Alert, Caller, KeyFamily, RangeRequest};

use crate::member::context::MemberContext;
use crate::member::health::alert_list::AlertSource;
use crate::requests::access::origin::RequestOrigin;

/// How long a request for the alerts waits for this member to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the active alerts. A caller who may not read the stored alerts learns only their causes,
/// which the metrics show to anyone, because subjects and texts can be confidential.
pub(crate) async fn list(member: &MemberContext, caller: &Caller) -> ServiceResult {
    // A caller that has just raised an alert expects to find it. However, an outdated list is
    // better than none, so a failure is ignored.
    if member.runtime.current_leadership().leader.is_some() {
        let _ = member.barrier(CATCH_UP_TIMEOUT).await;
    }
    copy_stored_alerts(member)?;

    let mut alerts = member.alerts.active();
    let stored = KeyFamily::Alert.keys();
    if member.read(|view| authorize(view, caller, &AccessRequest::Range(&stored)))?.is_err() {
        alerts.dedup_by_key(|alert| alert.kind);
        let redact = |alert: &Alert| Alert::new(alert.kind, "", alert.kind.summary(), alert.first);
        alerts = alerts.iter().map(redact).collect();
    }
    Ok((member.current_header()?, Response::Alerts(alerts)))
}

/// The follower's side of the exchange: adopts the leader's `alerts`, and returns this member's
/// alerts about itself.
pub(crate) fn receive(
    member: &MemberContext,
    origin: &RequestOrigin,
    alerts: Vec<Alert>,
) -> ServiceResult {
    // The sender may not have noticed yet that it has been replaced.
    let leader = member.runtime.current_leadership().leader;
    if leader.is_some() && leader == origin.node {
        member.alerts.confirm(Instant::now());
        member.alerts.adopt(AlertSource::Leader, alerts);
    }

    let mut own = member.alerts.active();
    own.retain(|alert| member.alerts.is_own(alert));

    // A new member has no revision yet, and the leader does not need one.
    let revision = 0;
    Ok((member.header(revision), Response::Alerts(own)))
}

/// Copies the active stored alerts from this member's state into its list. Values that cannot be
/// decoded are ignored.
pub(crate) fn copy_stored_alerts(member: &MemberContext) -> Result<(), Error> {
    let request = RangeRequest::new(KeyFamily::Alert.keys());
    let (_, found) = member.read(|view| read::range(view, &request))??;

    let stored = found.kvs.into_iter().filter_map(|kv| Alert::from_bytes(kv.value).ok());
    member.alerts.adopt(AlertSource::State, stored.filter(|alert| alert.ended.is_none()));
    Ok(())
}
