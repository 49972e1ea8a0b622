//! `quota`: shows the size of all live keys and values, and shows or sets the quota for them and
//! the limits on their history.

use std::time::Duration;

use raft_kv::history::Retention;
use raft_kv::quota::Usage;
use raft_kv::{Client, Reply};
use serde::Serialize;

use crate::args::{HistoryLimitArgs, QuotaArgs, QuotaCommand};
use crate::commands::cluster::usage_text;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::output::retention::{history_json, history_text};

pub async fn run(args: &QuotaArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let Reply { header, body: usage } = match &args.command {
        QuotaCommand::Set { quota } => client.set_quota(quota.0).await?,
        QuotaCommand::History(limits) => return history(&client, limits, output).await,
    };
    output.print(|| QuotaJson { usage, revision: header.revision }, || usage_text(&usage))
}

/// Sets the given limits, and shows all.
async fn history(
    client: &Client,
    limits: &HistoryLimitArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut usage = client.retention().await?.body;
    if limits.age.is_some() || limits.revisions.is_some() || limits.bytes.is_some() {
        let before = usage.retention;
        let new = Retention {
            age: limits.age.map_or(before.age, |seconds| seconds.0.map(Duration::from_secs)),
            revisions: limits.revisions.map_or(before.revisions, |revisions| revisions.0),
            bytes: limits.bytes.unwrap_or(before.bytes),
        };
        Reply { body: usage, .. } = client.set_retention(new).await?;
    }
    output.print(|| history_json(&usage), || history_text(&usage))
}

#[derive(Serialize)]
struct QuotaJson {
    #[serde(flatten)]
    usage: Usage,
    revision: i64,
}
