//! `status health`: checks each member separately, as `etcdctl endpoint health` does.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::{Error, RangeRequest};
use serde::Serialize;

use crate::args::{ConnectArgs, parse_endpoints};
use crate::commands::member;
use crate::commands::verdict::{are_writes_stalled, write_problem};
use crate::connect::{LEADER_TIMEOUT, MemberResponse, connect_each, connect_without_leader};
use crate::failure::Failure;
use crate::output::text::{Text, table};
use crate::output::{Output, json};

pub async fn run(connection: &ConnectArgs, output: &mut Output) -> Result<(), Failure> {
    let endpoints = endpoints(connection).await?;
    let responses = connect_each(connection, &endpoints).await?;

    let limit = connection.timeout.unwrap_or(LEADER_TIMEOUT);
    let checks = join_all(responses.into_iter().map(|response| check(response, limit))).await;
    let all: Vec<_> = endpoints.into_iter().zip(checks).collect();
    output.print(|| health_json(&all), || health_text(&all))?;

    let unhealthy = all.iter().filter(|(_, check)| check.is_err()).count();
    match unhealthy {
        0 => Ok(()),
        1 => Err(Failure::rejected("a member is unhealthy")),
        _ => Err(Failure::rejected(format!("{unhealthy} members are unhealthy"))),
    }
}

/// Returns the endpoints in `--endpoints`, or else the addresses of all members.
async fn endpoints(args: &ConnectArgs) -> Result<Vec<String>, Failure> {
    if let Some(list) = &args.endpoints {
        return parse_endpoints(list);
    }
    let client = connect_without_leader(args).await?;
    let info = client.info().await?.body;
    let (members, _) = member::list(&client, info.leader).await?;
    Ok(members.into_iter().map(|member| member.record.addr).collect())
}

/// How long a linearizable read took, or why the member is unhealthy. Such a read needs the leader
/// and a quorum, but it also succeeds while writes fail, so those are checked separately.
type HealthCheck = Result<Duration, String>;

async fn check(response: MemberResponse, limit: Duration) -> HealthCheck {
    let client = response.map_err(error_text)?.1.with_timeout(limit).with_leader_timeout(limit);
    let started = Instant::now();

    let took = match client.range(RangeRequest::key("health").count_only()).await {
        // A client without permission for the key gets this response from a healthy member.
        Ok(_) | Err(Error::Rejected(_)) => started.elapsed(),
        Err(error) => return Err(error_text(error)),
    };

    // The read has brought the member's state up to date.
    let info = client.info().await.map_err(error_text)?.body;
    if let Some((_, problem)) = write_problem(&info) {
        return Err(problem);
    }
    if are_writes_stalled(&info, &client.alerts().await.map_err(error_text)?) {
        return Err("writes make no progress".to_owned());
    }
    Ok(took)
}

/// Returns an error's reason, without the prefix that names its outcome.
fn error_text(error: Error) -> String {
    match error {
        Error::NotDone(why) => why.to_string(),
        error => error.to_string(),
    }
}

#[derive(Serialize)]
struct EndpointJson<'a> {
    endpoint: &'a str,
    healthy: bool,
    took_seconds: Option<f64>,
    error: Option<&'a String>,
}

fn health_json(all: &[(String, HealthCheck)]) -> impl Serialize {
    let endpoints = all.iter().map(|(endpoint, check)| {
        let took_seconds = check.as_ref().ok().map(Duration::as_secs_f64);
        EndpointJson { endpoint, healthy: check.is_ok(), took_seconds, error: check.as_ref().err() }
    });
    json::list("endpoints", endpoints)
}

fn health_text(all: &[(String, HealthCheck)]) -> Text {
    let row = |(endpoint, check): &(String, HealthCheck)| {
        let (status, took, error) = match check {
            Ok(took) => {
                ("healthy", format!("{:.1} ms", took.as_secs_f64() * 1000.0), String::new())
            }
            Err(why) => ("unhealthy", "-".to_owned(), why.clone()),
        };
        [endpoint.clone(), status.to_owned(), took, error]
    };
    table(["ENDPOINT", "STATUS", "TOOK", "ERROR"], all.iter().map(row))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn health_in_text_and_json() {
        let failed = Err("no response within 1s".to_owned());
        let all = [("a:1".to_owned(), Ok(Duration::from_micros(2100))), ("b:1".into(), failed)];
        assert_eq!(
            health_text(&all).render(false),
            "\
             ENDPOINT  STATUS     TOOK    ERROR\n\
             a:1       healthy    2.1 ms\n\
             b:1       unhealthy  -       no response within 1s\n"
        );
        let json = to_json(health_json(&all));
        assert_eq!(json["endpoints"][0]["healthy"], json!(true));
        assert_eq!(json["endpoints"][1]["healthy"], json!(false));
    }
}
