//! `/health`, `/livez` and `/readyz`, with the same texts as in etcd because existing probes expect
//! them.
//!
//! `/livez` fails if a restart could help, and `/readyz` fails if requests should go to another
//! member. `/health` dates from etcd 3.4, and checks the whole cluster unless the query contains
//! `serializable=true`. No check takes longer than [`CHECK_TIMEOUT`]. The responses reveal nothing
//! that requires a certificate.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::RawQuery;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{StatusCode, header};
use raft_kv::quota::AlarmKind;
use raft_kv::serving::{ErrorExt, LogLimit};
use raft_kv::{Error, NotDone, RangeRequest};
use serde::Serialize;

use super::shared_result::SharedResult;
use crate::api::EtcdApi;

/// Rate-limits the warnings about failed checks, because any client can trigger them.
static UNHEALTHY: LogLimit = LogLimit::new();

/// Timeout of a check.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);

const DISK_STALLED: &str = "the disk of this member does not complete writes";

/// The member that is checked.
#[derive(Clone, Debug)]
pub(super) enum CheckedMember {
    /// The member does not serve requests yet, for this reason. It is live, but not ready.
    Starting(&'static str),
    Running(Arc<RunningMember>),
}

#[derive(Debug)]
pub(super) struct RunningMember {
    etcd: EtcdApi,
    /// The last linearizable read, which needs a quorum.
    linearizable_read: SharedResult<Result<(), Error>>,
}

/// A single check of a probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
    /// Like `SerializableRead`, except that a member without data passes, because a restart would
    /// not help it.
    OwnData,
}

/// The checks of `/livez`.
const LIVE: &[Check] = &[Check::OwnData];
/// The checks of `/readyz`.
const READY: &[Check] =
    &[Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl CheckedMember {
    pub(super) fn running(etcd: EtcdApi) -> Self {
        Self::Running(Arc::new(RunningMember { etcd, linearizable_read: SharedResult::default() }))
    }
}

pub(super) fn router(member: &CheckedMember) -> Router {
    let old = member.clone();
    let mut router = Router::new().route(
        "/health",
        get(async move |RawQuery(query): RawQuery| health(&old, &Query::new(query)).await),
    );

    for (path, checks) in [("/livez", LIVE), ("/readyz", READY)] {
        router = probe(router, path.to_owned(), checks, member);
        for (position, check) in checks.iter().enumerate() {
            router = probe(
                router,
                format!("{path}/{}", check.name()),
                &checks[position..=position],
                member,
            );
        }
    }
    router
}

fn probe(router: Router, path: String, checks: &'static [Check], member: &CheckedMember) -> Router {
    let member = member.clone();
    let response =
        async move |RawQuery(query): RawQuery| run(&member, checks, &Query::new(query)).await;
    router.route(&path, get(response))
}

/// The query string. The supported parameters need no decoding.
struct Query(String);

impl Query {
    fn new(query: Option<String>) -> Self {
        Self(query.unwrap_or_default())
    }

    fn values<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let pairs = self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter(move |(found, _)| *found == name).map(|(_, value)| value)
    }

    fn has(&self, name: &str) -> bool {
        self.values(name).next().is_some()
    }
}

#[derive(Serialize)]
struct HealthPage<'a> {
    health: &'a str,
    reason: &'a str,
}

async fn health(member: &CheckedMember, query: &Query) -> Response {
    let serializable = query.values("serializable").next() == Some("true");
    let reason = why_unhealthy(member, query, serializable).await;
    let body = HealthPage {
        health: if reason.is_none() { "true" } else { "false" },
        reason: reason.as_deref().unwrap_or_default(),
    };

    if let (Some(reason), CheckedMember::Running(_)) = (&reason, member)
        && let Some(omitted) = UNHEALTHY.admit()
    {
        tracing::warn!(%reason, omitted, "/health reported an unhealthy member");
    }

    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (
        code,
        [(header::CONTENT_TYPE, "application/json")],
        serde_json::to_string(&body).expect("it has only texts"),
    )
        .into_response()
}

async fn why_unhealthy(
    member: &CheckedMember,
    query: &Query,
    serializable: bool,
) -> Option<String> {
    let RunningMember { etcd, linearizable_read } = match member {
        CheckedMember::Starting(why) => return Some((*why).to_owned()),
        CheckedMember::Running(member) => &**member,
    };

    let excluded = |kind: AlarmKind| query.values("exclude").any(|name| name == alarm_name(kind));
    let raised = alarms(etcd).into_iter().find(|kind| !excluded(*kind));
    if let Some(kind) = raised {
        return Some(format!("ALARM {}", alarm_name(kind)));
    }

    if !serializable && etcd.own_client().is_disk_stalled() {
        return Some(DISK_STALLED.into());
    }
    if !serializable && !etcd.has_leader() {
        return Some("RAFT NO LEADER".into());
    }

    let result = if serializable {
        read(etcd, ReadKind::Serializable).await
    } else {
        linearizable_read.get(read(etcd, ReadKind::Linearizable)).await
    };
    result.err().map(|error| format!("RANGE ERROR:{}", public_text(error)))
}

async fn run(member: &CheckedMember, checks: &[Check], query: &Query) -> Response {
    let mut text = String::new();
    let mut passed = true;
    for check in checks {
        if query.values("exclude").any(|name| name == check.name()) {
            continue;
        }
        match check.run(member).await {
            Ok(()) => text.push_str(&format!("[+]{} ok\n", check.name())),
            Err(why) => {
                passed = false;
                text.push_str(&format!("[-]{} failed: {why}\n", check.name()));
            }
        }
    }

    let code = if passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    match (passed, query.has("verbose")) {
        (true, false) => text = "ok\n".into(),
        (true, true) => text.push_str("ok\n"),
        (false, _) => {
            if let CheckedMember::Running(_) = member
                && let Some(omitted) = UNHEALTHY.admit()
            {
                tracing::warn!(checks = text.trim_end(), omitted, "a probe failed");
            }
        }
    }
    (code, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], text).into_response()
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead | Self::OwnData => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    async fn run(self, member: &CheckedMember) -> Result<(), String> {
        let RunningMember { etcd, linearizable_read } = match member {
            CheckedMember::Starting(_) if self == Self::OwnData => return Ok(()),
            CheckedMember::Starting(why) => return Err((*why).to_owned()),
            CheckedMember::Running(member) => &**member,
        };

        let checked = match self {
            Self::DataCorruption if alarms(etcd).contains(&AlarmKind::Corrupt) => {
                return Err("alarm activated: CORRUPT".into());
            }
            Self::DataCorruption => Ok(()),
            Self::SerializableRead => read(etcd, ReadKind::Serializable).await,
            Self::OwnData => match read(etcd, ReadKind::Serializable).await {
                Err(Error::NotDone(
                    NotDone::NoState | NotDone::ShuttingDown | NotDone::Lagging { .. },
                )) => Ok(()),
                result => result,
            },
            Self::LinearizableRead if etcd.own_client().is_disk_stalled() => {
                return Err(DISK_STALLED.into());
            }
            Self::LinearizableRead if !etcd.has_leader() => return Err("RAFT NO LEADER".into()),
            Self::LinearizableRead => {
                linearizable_read.get(read(etcd, ReadKind::Linearizable)).await
            }
            Self::NonLearner if etcd.is_learner() => {
                return Err("not ready: the member is a learner".into());
            }
            Self::NonLearner => etcd.own_client().local_header().map(drop),
        };
        checked.map_err(public_text)
    }
}

/// The text of an error without names and addresses.
fn public_text(error: Error) -> String {
    match error {
        Error::NotDone(NotDone::Lagging { .. }) => error.to_string(),
        error => error.for_worker().to_string(),
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadKind {
    Linearizable,
    Serializable,
}

/// Performs the smallest possible read.
async fn read(etcd: &EtcdApi, kind: ReadKind) -> Result<(), Error> {
    let serializable = kind == ReadKind::Serializable;
    let request =
        RangeRequest { limit: 1, keys_only: true, serializable, ..RangeRequest::prefix("") };
    etcd.own_client().client().with_timeout(CHECK_TIMEOUT).range(request).await.map(drop)
}

/// Returns the alarms that this member knows about. They are read locally, so that probes that need
/// no quorum keep working without one. If the alarms cannot be read, the read checks fail too.
fn alarms(etcd: &EtcdApi) -> Vec<AlarmKind> {
    let listed = etcd.own_client().local_alarms();
    listed.map(|alarms| alarms.into_iter().map(|(_, kind)| kind).collect()).unwrap_or_default()
}

fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace | AlarmKind::DiskLow => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_parameters_are_found_by_name() {
        let query = Query::new(Some("verbose&exclude=NOSPACE&exclude=a&serializable=true".into()));
        assert!(query.has("verbose") && !query.has("verb") && !query.has(""));
        assert_eq!(query.values("exclude").collect::<Vec<_>>(), ["NOSPACE", "a"]);
        assert_eq!(query.values("serializable").next(), Some("true"));
        assert!(!Query::new(None).has("verbose"));
    }
}
