//! `quota`: shows the size of all live keys and values, and shows or sets the quota for them.

use raft_kv::Usage;
use serde::Serialize;

use crate::args::{QuotaArgs, QuotaCommand};
use crate::commands::cluster::usage_text;
use crate::connect::connect;
use crate::failure::Failure;
use crate::output::Output;

pub async fn run(args: &QuotaArgs, output: &mut Output) -> Result<(), Failure> {
    let client = connect(&args.connect).await?;
    let (header, usage) = match &args.command {
        QuotaCommand::Show => client.quota().await?,
        QuotaCommand::Set { quota } => client.quota_set(quota.0).await?,
    };
    output.print(|| QuotaJson { usage, revision: header.revision }, || usage_text(&usage))
}

#[derive(Serialize)]
struct QuotaJson {
    #[serde(flatten)]
    usage: Usage,
    revision: i64,
}
