//! Keeps a member's [list of alerts](crate::member::health::alert_list) up to date.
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

use futures_util::FutureExt;

use self::exchange::AlertExchange;
use self::monitor::AlertMonitor;
use crate::member::health::background_tasks::BackgroundTasks;
use crate::requests::context::Service;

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
