//! `status health` and `status members`: ask each member separately, as `etcdctl endpoint` does.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use raft_kv::cluster::Member;
use raft_kv::monitoring::Info;
use raft_kv::{Error, RangeRequest};
use serde::Serialize;

use crate::args::{ConnectArgs, StatusCommand, parse_endpoints};
use crate::commands::cluster::{InfoJson, info_json};
use crate::commands::member;
use crate::connect::{LEADER_TIMEOUT, MemberResponse, connect_each, connect_without_leader};
use crate::failure::Failure;
use crate::output::text::{Text, size, table};
use crate::output::{Output, json, role_word};

pub async fn run(
    connection: &ConnectArgs,
    command: StatusCommand,
    output: &mut Output,
) -> Result<(), Failure> {
    let endpoints = endpoints(connection).await?;
    let responses = connect_each(connection, &endpoints).await?;
    let unhealthy = match command {
        StatusCommand::Health => {
            let limit = connection.timeout.unwrap_or(LEADER_TIMEOUT);
            let checks =
                join_all(responses.into_iter().map(|response| check(response, limit))).await;
            let all: Vec<_> = endpoints.into_iter().zip(checks).collect();
            output.print(|| health_json(&all), || health_text(&all))?;
            all.iter().filter(|(_, check)| check.is_err()).count()
        }
        StatusCommand::Members => {
            let members = match responses.iter().flatten().next() {
                Some((_, client)) => {
                    client.local_members().await.map(|(_, all)| all).unwrap_or_default()
                }
                None => Vec::new(),
            };
            let infos = responses
                .into_iter()
                .map(|response| response.map(|(info, _)| info).map_err(error_text));
            let all: Vec<_> = endpoints.into_iter().zip(infos).collect();
            output.print(|| status_json(&all), || status_text(&all, &members))?;
            all.iter().filter(|(_, status)| problem(status).is_some()).count()
        }
    };
    match unhealthy {
        0 => Ok(()),
        1 => Err(Failure::rejected("a member is unhealthy")),
        _ => Err(Failure::rejected(format!("{unhealthy} members are unhealthy"))),
    }
}

/// The endpoints in the option, or else the addresses of all members.
async fn endpoints(args: &ConnectArgs) -> Result<Vec<String>, Failure> {
    if let Some(list) = &args.endpoints {
        return parse_endpoints(list);
    }
    let client = connect_without_leader(args).await?;
    let (_, info) = client.info().await?;
    let (members, _) = member::list(&client, info.leader).await?;
    Ok(members.into_iter().map(|member| member.record.addr).collect())
}

/// How long a linearizable read takes, or why it fails. It needs the leader and a quorum.
type HealthCheck = Result<Duration, String>;

async fn check(response: MemberResponse, limit: Duration) -> HealthCheck {
    let client = response.map_err(error_text)?.1.with_timeout(limit).with_leader_timeout(limit);
    let started = Instant::now();
    match client.range(RangeRequest::key("health").count_only()).await {
        // A client without permission for the key gets this response from a healthy member.
        Ok(_) | Err(Error::Rejected(_)) => Ok(started.elapsed()),
        Err(error) => Err(error_text(error)),
    }
}

/// The reason without the words for the exit code.
fn error_text(error: Error) -> String {
    match error {
        Error::NotDone(why) => why.to_string(),
        error => error.to_string(),
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum EndpointJson<'a> {
    Health {
        endpoint: &'a str,
        healthy: bool,
        took_seconds: Option<f64>,
        error: Option<&'a String>,
    },
    Status {
        endpoint: &'a str,
        error: Option<&'a str>,
        info: Option<InfoJson<'a>>,
    },
}

fn health_json(all: &[(String, HealthCheck)]) -> impl Serialize {
    let endpoints = all.iter().map(|(endpoint, check)| {
        let took_seconds = check.as_ref().ok().map(Duration::as_secs_f64);
        EndpointJson::Health {
            endpoint,
            healthy: check.is_ok(),
            took_seconds,
            error: check.as_ref().err(),
        }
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

/// The status of a member, or why it does not respond.
type MemberStatus = Result<Info, String>;

/// Why the member can't serve requests, if so.
fn problem(status: &MemberStatus) -> Option<&str> {
    match status {
        Ok(info) => info.leader.is_none().then_some("the member knows no leader"),
        Err(why) => Some(why),
    }
}

fn status_json(all: &[(String, MemberStatus)]) -> impl Serialize {
    let endpoints = all.iter().map(|(endpoint, status)| EndpointJson::Status {
        endpoint,
        error: problem(status),
        info: status.as_ref().ok().map(info_json),
    });
    json::list("endpoints", endpoints)
}

fn status_text(all: &[(String, MemberStatus)], members: &[Member]) -> Text {
    let row = |(endpoint, status): &(String, MemberStatus)| {
        let error = problem(status).unwrap_or_default().to_owned();
        let Ok(info) = status else {
            let none = || "-".to_owned();
            let status = "not responding".to_owned();
            return [
                endpoint.clone(),
                none(),
                none(),
                none(),
                status,
                none(),
                none(),
                none(),
                error,
            ];
        };
        let role = match members.iter().find(|member| member.record.id == info.member) {
            _ if info.leader == Some(info.member) => "leader",
            Some(member) => role_word(member.role),
            None if info.learner => "learner",
            None => "voter",
        };
        [
            endpoint.clone(),
            info.member.to_string(),
            info.version.clone(),
            size(info.state_bytes),
            role.to_owned(),
            info.term.to_string(),
            info.committed.to_string(),
            info.applied.to_string(),
            error,
        ]
    };
    let header =
        ["ENDPOINT", "ID", "VERSION", "SIZE", "STATUS", "TERM", "COMMITTED", "APPLIED", "ERROR"];
    table(header, all.iter().map(row))
}

#[cfg(test)]
mod tests {
    use raft_kv::NodeId;
    use serde_json::json;

    use super::*;
    use crate::output::json::value as to_json;

    #[test]
    fn members_without_leader_or_response_are_unhealthy() {
        let leader = Info {
            member: NodeId(1),
            leader: Some(NodeId(1)),
            version: "0.1.0".into(),
            state_bytes: 2048,
            term: 2,
            committed: 9,
            applied: 8,
            ..Default::default()
        };
        let alone = Info { member: NodeId(2), leader: None, learner: true, ..leader.clone() };
        let all = [
            ("a:1".to_owned(), Ok(leader)),
            ("b:1".into(), Ok(alone)),
            ("c:1".into(), Err("gone".into())),
        ];
        assert_eq!(
            status_text(&all, &[]).render(false),
            "\
             ENDPOINT  ID                VERSION  SIZE   STATUS          TERM  COMMITTED  APPLIED  ERROR\n\
             a:1       0000000000000001  0.1.0    2 KiB  leader          2     9          8\n\
             b:1       0000000000000002  0.1.0    2 KiB  learner         2     9          8        the member knows no leader\n\
             c:1       -                 -        -      not responding  -     -          -        gone\n"
        );
        let json = to_json(status_json(&all));
        assert_eq!(
            (&json["endpoints"][0]["error"], &json["endpoints"][0]["info"]["applied"]),
            (&json!(null), &json!(8))
        );
        assert_eq!(
            (&json["endpoints"][2]["error"], &json["endpoints"][2]["info"]),
            (&json!("gone"), &json!(null))
        );
    }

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
        assert_eq!(
            (&json["endpoints"][0]["healthy"], &json["endpoints"][1]["healthy"]),
            (&json!(true), &json!(false))
        );
    }
}
