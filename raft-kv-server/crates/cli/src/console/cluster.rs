//! The *Cluster* page, which shows each member's replication lag, disk usage and certificate, and
//! the active alerts.

use std::time::SystemTime;

use axum::response::Response;
use maud::{Markup, html};
use raft_kv::Error;
use raft_kv::cluster::Member;
use raft_kv::monitoring::Info;
use raft_kv::orchestration::Alert;

use super::context::{Console, Shared};
use super::html::{CLUSTER, error, facts, status, table, text, time};
use super::points::job_notice;
use crate::commands::member;
use crate::commands::orchestration::name_subjects;
use crate::failure::Failure;
use crate::output::MembersStatus;
use crate::output::backups::backups_text;
use crate::output::text::size;

pub async fn page(console: Shared) -> Response {
    console.page(CLUSTER, content(&console).await)
}

async fn content(console: &Console) -> Result<Markup, Failure> {
    let Console { client, connect, .. } = console;
    let info = client.info().await?.body;

    let members = member::survey(connect, client, &info);
    let alerts = async {
        let mut alerts = client.alerts().await?;
        name_subjects(client, &mut alerts).await;
        Ok(alerts)
    };

    let (members, alerts) = tokio::join!(members, alerts);
    let (mut members, states) = members?;

    members.sort_by(|one, other| one.record.name.cmp(&other.record.name));
    let leader = members.iter().find(|member| Some(member.record.id) == info.leader);
    let responding = members.iter().filter(|member| states.responds(member) == Some(true)).count();
    let quota = info.usage.quota.map_or(String::new(), |quota| format!(" of {}", size(quota)));

    Ok(html! {
        h1 { "Cluster " span.dim { (info.cluster.to_string()) } }
        #cluster data-live="2" {
            @if leader.is_none() {
                p.notice.bad { "There is no leader, so writes fail. The list of members may be \
                                outdated." }
            }
            (job_notice(info.job.as_ref()))
            (facts([
                ("Leader", leader.map_or("none".into(), |leader| leader.record.name.clone())),
                ("Responding", format!("{responding} of {}", members.len())),
                ("Revision", info.revision.to_string()),
                ("Keys", info.usage.keys.to_string()),
                ("Live data", format!("{}{quota}", size(info.usage.bytes))),
                ("Last backup", backups_text(&info.backups, SystemTime::now())),
            ]))
            h2 { "Alerts" }
            (alerts_table(alerts))
            h2 { "Members" }
            (members_table(&members, &states))
        }
    })
}

fn members_table(members: &[Member], states: &MembersStatus) -> Markup {
    let responses = || states.responses.iter().flatten();

    // Only the leader knows how far its followers have replicated.
    let followers = responses()
        .find(|info| info.leader == Some(info.member))
        .map_or(&[][..], |info| &info.followers);

    let row = |member: &Member| {
        let id = member.record.id;
        let reported = |show: fn(&Info) -> Markup| {
            responses().find(|info| info.member == id).map_or(text("-"), show)
        };
        let lag = followers.iter().find(|follower| follower.member == id);
        [
            text(&member.record.name),
            status(&states.text(member)),
            lag.map_or(text("-"), |follower| text(format!("{} entries", follower.lag))),
            reported(|info| text(size(info.state_bytes))),
            reported(|info| {
                html! {
                    (size(info.disk_free)) @if info.disk_low.contains(&info.member) { " " span.status.bad { "low" } }
                }
            }),
            reported(|info| time(info.certificate_expires)),
            reported(|info| text(&info.version)),
            text(&member.record.addr),
        ]
    };

    let header =
        ["Name", "Status", "Lag", "On disk", "Disk free", "Certificate ends", "Version", "Address"];
    table(header, members.iter().map(row), "")
}

fn alerts_table(alerts: Result<Vec<Alert>, Error>) -> Markup {
    let row = |alert: &Alert| {
        [
            html! { span.status.bad { (alert.kind.as_str()) } },
            text(alert.kind.severity().as_str()),
            text(&alert.subject),
            time(alert.first),
            text(&alert.text),
        ]
    };

    match alerts {
        Err(failed) => error(&failed.into()),
        Ok(alerts) => table(
            ["Cause", "Severity", "Subject", "Since", "Details"],
            alerts.iter().map(row),
            "No active alerts.",
        ),
    }
}
