//! `lease`: grants, revokes, renews and lists leases.

use std::time::Duration;

use raft_kv::kv::LeaseStatus;
use raft_kv::{Client, LeaseId, Rejection, Reply};

use crate::args::{LeaseArgs, LeaseCommand};
use crate::bytes_arg::escape;
use crate::connect::{connect, connect_for_long};
use crate::failure::{Failure, Kind};
use crate::output::json::Summary;
use crate::output::text::{exact, table};
use crate::output::{Output, lease_json, lease_status_json, lease_text};

pub async fn run(args: &LeaseArgs, output: &mut Output) -> Result<(), Failure> {
    let client = match args.command {
        LeaseCommand::KeepAlive { once: false, .. } => connect_for_long(&args.connect).await?,
        _ => connect(&args.connect).await?,
    };

    match args.command {
        LeaseCommand::Grant { ttl, id } => grant(&client, id, ttl, output).await,
        LeaseCommand::Revoke { id } => revoke(&client, id, output).await,
        LeaseCommand::KeepAlive { id, once } => keep_alive(&client, id, once, output).await,
        LeaseCommand::Ttl { id, keys } => show(&client, id, keys, output).await,
        LeaseCommand::Ls => list(&client, output).await,
    }
}

async fn grant(
    client: &Client,
    id: LeaseId,
    seconds: i64,
    output: &mut Output,
) -> Result<(), Failure> {
    let requested = Duration::from_secs(seconds.max(0).unsigned_abs());
    let Reply { header, body: (id, ttl) } = client.grant_lease_with(id, requested).await?;

    output.print(
        || Summary::LeaseGranted {
            id: lease_json(id),
            ttl: ttl.as_secs(),
            revision: header.revision,
        },
        || format!("lease {} granted for {}", lease_text(id), exact(ttl)),
    )
}

async fn revoke(client: &Client, id: LeaseId, output: &mut Output) -> Result<(), Failure> {
    let header = client.revoke_lease(id).await?;
    output.print(
        || Summary::LeaseRevoked { id: lease_json(id), revision: header.revision },
        || format!("lease {} revoked", lease_text(id)),
    )
}

async fn show(
    client: &Client,
    id: LeaseId,
    with_keys: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let status = client.lease_time_to_live(id, with_keys).await?.body;
    let status = existing(status, id)?;
    output.print(|| lease_status_json(&status, with_keys), || status_text(&status))
}

async fn list(client: &Client, output: &mut Output) -> Result<(), Failure> {
    let Reply { header, body: leases } = client.leases().await?;

    let summaries = leases
        .iter()
        .map(|&(id, ttl)| Summary::Lease { id: lease_json(id), granted_ttl: ttl.as_secs() });
    let rows = leases.iter().map(|&(id, ttl)| [lease_text(id), exact(ttl)]);
    output.print(
        || Summary::Leases { leases: summaries.collect(), revision: header.revision },
        || table(["ID", "GRANTED"], rows),
    )
}

/// Renews the lease three times per time to live until interrupted, or only `once`. A failed
/// renewal is retried for as long as the lease can still exist.
async fn keep_alive(
    client: &Client,
    id: LeaseId,
    once: bool,
    output: &mut Output,
) -> Result<(), Failure> {
    let mut granted = Duration::ZERO;
    let mut missed = 0;

    loop {
        let renewed = match client.keep_lease_alive(id).await {
            Ok(Reply { body: status, .. }) => Ok(existing(status, id)?),
            Err(error) => Err(Failure::from(error)),
        };

        match renewed {
            Ok(status) => {
                granted = status.granted.max(status.remaining.unwrap_or_default());
                missed = 0;
                output.print(|| lease_status_json(&status, false), || status_text(&status))?;
                if once {
                    return Ok(());
                }
            }
            Err(failure) => {
                missed += 1;
                let may_exist = matches!(failure.kind, Kind::NotDone | Kind::Unknown)
                    && granted > Duration::ZERO
                    && missed < 3;
                if once || !may_exist {
                    return Err(failure);
                }
                tracing::warn!("failed to renew lease {}, retrying: {failure}", lease_text(id));
            }
        }

        tokio::time::sleep(renewal_pause(granted)).await;
    }
}

/// A third of the granted time to live, but at least half a second.
fn renewal_pause(granted: Duration) -> Duration {
    (granted / 3).max(Duration::from_millis(500))
}

fn existing(status: LeaseStatus, id: LeaseId) -> Result<LeaseStatus, Failure> {
    if status.remaining.is_none() {
        Err(Rejection::LeaseNotFound { id }.into())
    } else {
        Ok(status)
    }
}

fn status_text(status: &LeaseStatus) -> String {
    let id = lease_text(status.id);
    let remaining = exact(status.remaining.unwrap_or_default());
    let mut text = format!("lease {id}: {remaining} of {} remaining\n", exact(status.granted));
    for key in &status.keys {
        text.push_str(&format!("  {}\n", escape(key)));
    }
    text
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn lease_is_renewed_after_a_third_of_its_ttl() {
        for (ttl, millis) in [(0, 500), (1, 500), (3, 1000), (60, 20_000)] {
            assert_eq!(renewal_pause(Duration::from_secs(ttl)), Duration::from_millis(millis));
        }
    }

    #[test]
    fn missing_lease_is_not_found() {
        let status = LeaseStatus { id: 31, ..Default::default() };
        assert_eq!(existing(status, 31).unwrap_err().kind, Kind::NotFound);
        let status = LeaseStatus {
            id: 31,
            remaining: Some(Duration::from_secs(1)),
            granted: Duration::from_secs(5),
            keys: vec![Bytes::from_static(b"\x01")],
        };
        assert_eq!(
            status_text(&existing(status, 31).unwrap()),
            "lease 1f: 1s of 5s remaining\n  \\x01\n"
        );
    }
}
