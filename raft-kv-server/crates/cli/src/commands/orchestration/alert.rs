//! `raft-kv alert`: lists and ends alerts.

use std::time::SystemTime;

use raft_kv::orchestration::{Alert, AlertKind, Alerts, Clock as _, Orchestrator, SystemClock};
use raft_kv::unix_time::to_millis;
use raft_kv::{Client, Error};
use raft_kv_grpc::orchestration_messages as messages;
use raft_kv_grpc::raftkv::EndAlertRequest;
use raft_kv_grpc::raftkv::alert_service_client::AlertServiceClient;
use serde::Serialize;

use super::names::Names;
use super::service_error;
use crate::args::{AlertArgs, AlertCommand};
use crate::connect::{connect, grpc_channel};
use crate::failure::Failure;
use crate::output::Output;
use crate::output::json::{self, Summary};
use crate::output::text::{Text, relative_time, table};

/// Returns the stored alerts, and the alerts that the leader keeps in memory.
pub async fn all_alerts(client: &Client) -> Result<Vec<Alert>, Error> {
    let mut alerts = Alerts::new(client.clone(), SystemClock).all().await?;
    alerts.extend(client.unstored_alerts().await?);
    Ok(alerts)
}

/// Replaces the IDs of services and workers by their names.
pub async fn name_subjects(client: &Client, alerts: &mut [Alert]) -> Result<(), Error> {
    if alerts.is_empty() {
        return Ok(());
    }
    let names = Names::read(&Orchestrator::new(client.clone(), SystemClock)).await?;
    for Alert { subject, .. } in alerts {
        *subject = names.subject(subject);
    }
    Ok(())
}

pub async fn alert(args: &AlertArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    match &args.command {
        AlertCommand::Ls { all } => {
            let mut alerts = all_alerts(&client).await?;
            alerts.retain(|alert| *all || alert.ended.is_none());
            if !output.json() {
                name_subjects(&client, &mut alerts).await?;
            }

            output.print(
                || json::list("alerts", alerts.iter().map(alert_json)),
                || alerts_text(&alerts, SystemClock.now()),
            )
        }
        AlertCommand::End { cause, subject } => {
            let word = AlertKind::as_str(*cause);
            let alerts = Alerts::new(client.clone(), SystemClock).all().await?;
            let subject = &Names::read(&Orchestrator::new(client.clone(), SystemClock))
                .await?
                .id_of(subject, &alerts)?;

            if !alerts.iter().any(|alert| alert.kind == *cause && alert.subject == *subject) {
                let why = format!(
                    "no alert {word} is stored for {subject:?}; `raft-kv alert ls` lists all \
                     alerts. Member and certificate alerts clear automatically when their cause \
                     is resolved"
                );
                return Err(Failure::not_found(why));
            }

            let channel = grpc_channel(&args.connect, &client).await?;
            let request = EndAlertRequest {
                cause: messages::cause(*cause).into(),
                subject: subject.clone(),
                ..Default::default()
            };
            AlertServiceClient::new(channel).end_alert(request).await.map_err(service_error)?;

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
    AlertJson { cause: kind.as_str(), subject, text, first, last, count, ended }
}

fn alerts_text(alerts: &[Alert], now: SystemTime) -> Text {
    let row = |alert: &Alert| {
        [
            alert.kind.as_str().to_owned(),
            alert.subject.clone(),
            alert.ended.map_or("active".to_owned(), |ended| {
                format!("ended {}", relative_time(ended, now))
            }),
            relative_time(alert.first, now),
            alert.count.to_string(),
            alert.text.clone(),
        ]
    };
    table(["CAUSE", "SUBJECT", "STATUS", "SINCE", "COUNT", "TEXT"], alerts.iter().map(row))
}
