//! `raft-kv alert`: lists and ends alerts.

use std::time::{Duration, SystemTime};

use raft_kv::orchestration::{Alert, AlertKind, Alerts, Clock as _, Orchestrator, SystemClock};
use raft_kv::serving::{OperatorChange, orchestrate};
use raft_kv::unix_time::to_millis;
use raft_kv::{Client, Reply};
use serde::Serialize;
use tokio::time::timeout;

use super::names::Names;
use crate::args::{AlertArgs, AlertCommand};
use crate::connect::{connect, connect_without_leader};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, Summary};
use crate::output::text::{Text, relative_time, table};

/// How long a list of alerts waits for the names of their subjects.
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);

/// Replaces the IDs of members, services and workers by their names, as far as the names can be read.
/// Alerts must be shown even if the cluster has no quorum, so the IDs remain after an error.
pub async fn name_subjects(client: &Client, alerts: &mut [Alert]) {
    if alerts.iter().any(|alert| !alert.kind.is_stored())
        && let Ok(Reply { body: members, .. }) = client.local_members().await
    {
        for member in members.iter().filter(|member| !member.record.is_announced()) {
            let id = member.record.id.to_string();
            for alert in alerts.iter_mut().filter(|alert| alert.subject.starts_with(&id)) {
                alert.subject.replace_range(..id.len(), &member.record.name);
            }
        }
    }

    let orchestrator = Orchestrator::new(client.clone(), SystemClock);
    if alerts.iter().any(|alert| alert.kind.is_stored())
        && let Ok(Ok(names)) = timeout(NAMES_TIMEOUT, Names::read(&orchestrator)).await
    {
        for alert in alerts.iter_mut().filter(|alert| alert.kind.is_stored()) {
            alert.subject = names.subject(&alert.subject);
        }
    }
}

pub async fn alert(args: &AlertArgs, output: &mut Output) -> Result<(), Failure> {
    match &args.command {
        AlertCommand::Ls { all } => {
            let client = connect_without_leader(&args.connect).await?;
            let mut alerts = client.alerts().await?;
            if *all {
                let stored = Alerts::new(client.clone(), SystemClock).all().await?;
                alerts.extend(stored.into_iter().filter(|alert| alert.ended.is_some()));
            }
            if !output.json() {
                name_subjects(&client, &mut alerts).await;
            }

            output.print(
                || json::list("alerts", alerts.iter().map(alert_json)),
                || alerts_text(&alerts, SystemClock.now()),
            )
        }
        AlertCommand::End { cause, subject } => {
            let client = connect(&args.connect).await?;
            let word = AlertKind::as_str(*cause);
            let alerts = Alerts::new(client.clone(), SystemClock).all().await?;
            let subject = &Names::read(&Orchestrator::new(client.clone(), SystemClock))
                .await?
                .id_of(subject, &alerts)?;

            if !alerts.iter().any(|alert| alert.kind == *cause && alert.subject == *subject) {
                let why = format!(
                    "no alert {word} is stored for {subject:?}; `raft-kv alert ls` lists all \
                     alerts"
                );
                return Err(Failure::not_found(why));
            }

            let change = OperatorChange::EndAlert { kind: *cause, subject: subject.clone() };
            orchestrate(&client, change).await?;

            output.print(
                || Summary::AlertEnded { cause: word, subject, ended: true },
                || format!("alert {word} of {subject} ended\n"),
            )
        }
    }
}

#[derive(Serialize)]
struct AlertJson<'a> {
    cause: &'a str,
    severity: &'a str,
    subject: &'a str,
    text: &'a str,
    first: i64,
    last: i64,
    count: u64,
    ended: Option<i64>,
}

fn alert_json(alert: &Alert) -> AlertJson<'_> {
    let Alert { kind, ref subject, ref text, count, .. } = *alert;
    let first = to_millis(alert.first);
    let last = to_millis(alert.last);
    let ended = alert.ended.map(to_millis);
    let (cause, severity) = (kind.as_str(), kind.severity().as_str());
    AlertJson { cause, severity, subject, text, first, last, count, ended }
}

fn alerts_text(alerts: &[Alert], now: SystemTime) -> Text {
    let row = |alert: &Alert| {
        [
            alert.kind.as_str().to_owned(),
            alert.kind.severity().as_str().to_owned(),
            alert.subject.clone(),
            alert.ended.map_or("active".to_owned(), |ended| {
                format!("ended {}", relative_time(ended, now))
            }),
            relative_time(alert.first, now),
            alert.count.to_string(),
            alert.text.clone(),
        ]
    };
    let header = ["CAUSE", "SEVERITY", "SUBJECT", "STATUS", "SINCE", "COUNT", "TEXT"];
    table(header, alerts.iter().map(row))
}
