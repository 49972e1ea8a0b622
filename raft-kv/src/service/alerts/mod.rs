//! Keeps a member's [list of alerts](crate::member::health::alert_list) up to date, and serves it.
//!
//! Alerts about members and about the cluster are computed, and never stored. They therefore create
//! no revisions, and they work when the cluster cannot write, which is when they matter most.
//!
//! | Module | Contents |
//! |---|---|
//! | [`monitor`] | the task that runs the quick checks |
//! | [`member_checks`] | a member's checks of itself |
//! | [`cluster_checks`] | the leader's checks of the other members and of the data |
//! | [`certificate_checks`] | the leader's checks of certificates and CA rotations |
//! | [`exchange`] | how the leader collects and distributes the alerts |

mod certificate_checks;
mod cluster_checks;
mod exchange;
mod member_checks;
pub(crate) mod monitor;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use raft_kv_formats::messages::{Response, ServiceResult};
use raft_kv_store::auth::{AccessRequest, authorize};
use raft_kv_types::{Alert, Caller, KeyFamily};

use self::exchange::AlertExchange;
pub(crate) use self::exchange::receive;
use self::monitor::{AlertMonitor, copy_stored_alerts};
use crate::member::context::MemberContext;
use crate::member::health::background_tasks::BackgroundTasks;
use crate::service::context::Service;

/// How long a request for the alerts waits for this member to catch up with the leader.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// Starts the tasks that maintain the alerts. They are separate, so that a check that hangs on the
/// disk or the network cannot delay the monitor, which then reports it.
pub(crate) fn start(tasks: &mut BackgroundTasks, service: &Arc<Service>) {
    let member = &service.member;
    tasks.repeat("alerts", AlertMonitor::new(service.clone()), |monitor| monitor.round().boxed());
    tasks.repeat("alert-exchange", AlertExchange::new(member.clone()), |exchange| {
        exchange.round().boxed()
    });
    tasks.repeat("certificate-alerts", service.clone(), |service| {
        certificate_checks::round(service).boxed()
    });
    tasks.repeat("damage-alert", member.clone(), |member| {
        member_checks::check_damaged_files(member).boxed()
    });
}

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
