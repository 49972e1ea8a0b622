//! `quota`: shows the size of all live keys and values, and shows or sets the quota for them.

use raft_kv::Usage;
use serde_json::{Value, json};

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
    output.print(|| usage_json(&usage, header.revision), || usage_text(&usage))
}

fn usage_json(usage: &Usage, revision: i64) -> Value {
    json!({
        "live_bytes": usage.bytes,
        "live_keys": usage.keys,
        "quota": usage.quota,
        "revision": revision,
    })
}
