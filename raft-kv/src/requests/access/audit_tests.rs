//! The audit log of a real member. Every sample request is sent in each possible way, and the lines
//! are compared with the description of the request.
//!
//! The tests run the member's tasks on their own thread, so that only its lines are recorded.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::task;
use std::time::Duration;

use parking_lot::Mutex;
use raft_kv_formats::messages::sample_requests::sample_requests;
use raft_kv_formats::messages::{Request, Response, ServiceResult};
use raft_kv_net::{ClientCertificate, MemberConnection};
use raft_kv_pki::{ClusterToken, ConnectionPurpose, Identity, JoinToken};
use raft_kv_types::codec::Wire;
use raft_kv_types::error::Error;
use raft_kv_types::{AuthChange, AutolockStatus, CaResponse, Caller, NodeId, Role};
use tracing::field::{Field, Visit};
use tracing::subscriber::DefaultGuard;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};

use crate::enroll;
use crate::node::Node;
use crate::requests::access::auth::hash_password;
use crate::tests::support::{config, logs, wait_for_leader};

/// A node that does not exist.
const OTHER: NodeId = NodeId(77);

#[derive(Clone, Debug)]
struct Line {
    level: Level,
    fields: BTreeMap<&'static str, String>,
}

impl Line {
    fn get(&self, field: &str) -> &str {
        self.fields.get(field).map_or("", String::as_str)
    }

    #[track_caller]
    fn check(&self, expect: &[(&str, &str)]) {
        for (field, expect) in expect {
            assert_eq!(self.get(field), *expect, "{field} of {self:?}");
        }
    }
}

impl Visit for Line {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.fields.insert(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.fields.insert(field.name(), format!("{value:?}"));
    }
}

/// Records the lines of the audit log that this thread writes.
#[derive(Clone, Default)]
struct AuditLog(Arc<Mutex<Vec<Line>>>);

impl<S: Subscriber> Layer<S> for AuditLog {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.metadata().target() == "audit" {
            let mut line = Line { level: *event.metadata().level(), fields: BTreeMap::new() };
            event.record(&mut line);
            self.0.lock().push(line);
        }
    }
}

impl AuditLog {
    fn start() -> (Self, DefaultGuard) {
        // If this were the only subscriber, a thread without one could turn off the lines for all.
        logs();
        let log = Self::default();
        let guard =
            tracing::subscriber::set_default(tracing_subscriber::registry().with(log.clone()));
        (log, guard)
    }

    fn take(&self) -> Vec<Line> {
        std::mem::take(&mut *self.0.lock())
    }

    #[track_caller]
    fn take_one(&self) -> Line {
        let mut lines = self.take();
        assert_eq!(lines.len(), 1, "{lines:?}");
        lines.remove(0)
    }

    /// Checks the lines that a request has left.
    #[track_caller]
    fn check(&self, request: &Request, answered: &ServiceResult) -> Option<Line> {
        let lines = self.take();
        let expect = usize::from(request.policy().audit.is_some());
        assert_eq!(lines.len(), expect, "{request:?}: {answered:?}, {lines:?}");
        let line = lines.into_iter().next()?;

        let result = match answered {
            Ok(_) => "ok".to_owned(),
            Err(Error::Unknown(_)) => "unknown".to_owned(),
            Err(error) => error.to_string(),
        };
        assert!(
            !line.get("result").is_empty() && result.starts_with(line.get("result")),
            "{line:?}"
        );

        let is_name =
            |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
        assert!(
            is_name(line.get("action")) && line.get("action") != "request",
            "{request:?}: {line:?}"
        );
        assert!(!line.get("caller").is_empty() && !line.get("from").is_empty(), "{line:?}");

        Some(line)
    }
}

async fn member(dir: &Path) -> Node {
    let node = Node::create(config(dir, "one")).await.unwrap();
    wait_for_leader(&node).await;
    node
}

/// The secret in a response.
fn secret_in(answered: &ServiceResult) -> Option<String> {
    match answered {
        Ok((_, Response::Token(text) | Response::Trust(CaResponse::Token { text, .. }))) => {
            Some(text.0.clone())
        }
        Ok((_, Response::Trust(CaResponse::Lock(AutolockStatus { key: Some(key), .. })))) => {
            Some(key.0.clone())
        }
        _ => None,
    }
}

#[tokio::test]
async fn every_administrative_request_has_one_line_without_secrets() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path()).await;

    let token: JoinToken = node.client().join_token(Role::Client).await.unwrap().parse().unwrap();
    let secret_text = token.secret.to_text();
    let (mut secrets, mut lines) = (vec![secret_text.clone()], log.take());

    for caller in [Caller::Anonymous, Caller::Administrator] {
        let client =
            node.local().acting_as(caller.clone()).client().with_timeout(Duration::from_secs(5));
        for request in sample_requests(OTHER, &secret_text) {
            node.service().audit.limits.reset();

            let answered = client.call(request.clone()).await;
            secrets.extend(secret_in(&answered));
            let Some(line) = log.check(&request, &answered) else { continue };
            let is_denied =
                caller == Caller::Anonymous && request.policy().permission.is_privileged();
            assert!(!is_denied || (line.level == Level::INFO && answered.is_err()), "{line:?}");
            lines.push(line);
        }
    }

    assert!(secrets.len() > 2, "a token and an unlock key were returned");
    for line in &lines {
        let leaked =
            secrets.iter().any(|secret| line.fields.values().any(|text| text.contains(secret)));
        assert!(!leaked, "{line:?}");
    }

    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn requests_from_the_network_have_one_line_with_their_sender() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path()).await;
    let endpoints = [node.addr().to_owned()];
    let role = Role::Client;
    let token = node.client().join_token(role).await.unwrap();
    let created = log.take_one();
    created.check(&[("action", "token-create"), ("caller", "this member"), ("from", "local")]);
    let (id, kind) = created.get("object").split_once(' ').unwrap();
    assert_eq!(kind, format!("({role})"));
    let own = enroll(&token, &endpoints, "tool").await.unwrap();
    let label = format!("{role} tool ({})", own.identity().unwrap().node);
    let used = format!("token {id}");
    log.take_one().check(&[
        ("action", "enroll"),
        ("caller", &used),
        ("object", &label),
        ("result", "ok"),
    ]);

    let connection =
        MemberConnection::connect(&endpoints, &own, ConnectionPurpose::Client).await.unwrap();
    for request in sample_requests(OTHER, "x") {
        let answered = first_response(&node, &connection, &request).await;
        let Some(line) = log.check(&request, &answered) else { continue };
        assert_eq!(line.get("caller"), label);
        assert!(line.get("from").starts_with("127.0.0.1:"), "{line:?}");
    }
    let token = token.parse().unwrap();
    let connection = MemberConnection::join(&endpoints, &token).await.unwrap();
    for request in sample_requests(OTHER, "x") {
        let answered = first_response(&node, &connection, &request).await;
        assert!(answered.is_err(), "{request:?}");
        let Some(line) = log.check(&request, &answered) else { continue };
        assert_eq!(line.get("caller"), "joining node");
    }
    node.shutdown().await.unwrap();
}

async fn first_response(
    node: &Node,
    connection: &MemberConnection,
    request: &Request,
) -> ServiceResult {
    node.service().audit.limits.reset();
    let mut stream = connection.open_stream(request.to_bytes()).await.unwrap();
    stream.finish();
    let frame = tokio::time::timeout(Duration::from_secs(30), stream.next()).await;
    let frame = frame.expect("there is a response").unwrap().expect("there is a response");
    ServiceResult::from_bytes(frame).unwrap()
}

#[tokio::test]
async fn failed_logins_are_logged_without_passwords() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path()).await;
    let password = Some(hash_password("tr0ub4dor").unwrap().into());
    for change in [
        AuthChange::UserAdd { name: "root".into(), password },
        AuthChange::UserGrant { name: "root".into(), role: "root".into() },
        AuthChange::enable(),
    ] {
        node.client().change_auth(change).await.unwrap();
    }
    let identity = Identity { cluster: node.cluster(), node: OTHER, role: Role::Client };
    let certificate = ClientCertificate::new(identity, Default::default())
        .received_from("192.0.2.7:4000".parse().unwrap());
    let client = node.local().acting_as(Caller::Anonymous).with_certificate(&certificate);
    log.take();
    let (caller, from) = (("caller", "node (000000000000004d)"), ("from", "192.0.2.7:4000"));
    // Some people type their password as their name.
    for (name, object) in [("root", "root"), ("hunter2", "unknown user")] {
        client.authenticate(name, "hunter2").await.unwrap_err();
        let line = log.take_one();
        line.check(&[("action", "login"), caller, from, ("object", object)]);
        assert!(line.level == Level::INFO && line.get("result").contains("is wrong"), "{line:?}");
        assert!(!format!("{line:?}").contains("hunter2"), "{line:?}");
    }
    let token = client.authenticate("root", "tr0ub4dor").await.unwrap().body;
    let line = log.take_one();
    assert_eq!(line.level, Level::INFO);
    assert_eq!(line.get("result"), "ok");
    assert!(!format!("{line:?}").contains(&token), "{line:?}");

    // Further failures are only counted.
    for _ in 0..100 {
        node.local().caller(Some("hunter2"), Some(&certificate)).unwrap_err();
    }
    let lines = log.take();
    assert!((1..20).contains(&lines.len()), "{}", lines.len());
    lines[0].check(&[("action", "login"), caller, from, ("object", "token")]);
    assert!(!format!("{lines:?}").contains("hunter2"), "{lines:?}");
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn callers_that_give_up_leave_a_line() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path()).await;
    log.take();

    let client = node.client();
    client.ca_status().await.unwrap();
    assert!(log.take().is_empty(), "the process only reads");

    let removal = loop {
        let mut removal = Box::pin(client.call(Request::MemberRemove { id: OTHER, force: true }));
        if removal.as_mut().poll(&mut task::Context::from_waker(task::Waker::noop())).is_pending() {
            break removal;
        }
        // The member has responded at once.
        log.take();
    };

    assert!(log.take().is_empty());
    drop(removal);

    let object = format!("node ({OTHER})");
    let line = log.take_one();
    line.check(&[("action", "member-rm"), ("caller", "this member"), ("object", &object)]);
    line.check(&[("result", "unknown")]);

    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn clients_of_the_client_ca_are_named() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let node = member(dir.path()).await;
    let identity = Identity { cluster: node.cluster(), node: OTHER, role: Role::Client };
    let certificate = ClientCertificate::of_client_ca(identity, "kube-apiserver".into());
    let client = node.local().acting_as(Caller::Anonymous).with_certificate(&certificate);
    log.take();
    client.call(Request::MemberRemove { id: OTHER, force: true }).await.unwrap_err();
    log.take_one()
        .check(&[("action", "member-rm"), ("caller", "client kube-apiserver (client CA)")]);
    node.shutdown().await.unwrap();
}

#[tokio::test]
async fn administrators_enrolled_with_the_cluster_token_are_logged_with_it() {
    let (log, _guard) = AuditLog::start();
    let dir = tempfile::tempdir().unwrap();
    let (token, config) = (ClusterToken::generate().to_string(), config(dir.path(), "one"));
    let endpoints = [config.listen_addr.to_string()];
    let node = Node::start(config.join(token.clone(), endpoints.clone())).await.unwrap();
    wait_for_leader(&node).await;
    log.take();
    let own = enroll(&token, &endpoints, "laptop").await.unwrap();
    let lines = log.take();
    let line = lines.iter().find(|line| line.get("action") == "enroll").expect("it has a line");
    let object = format!("administrator laptop ({})", own.identity().unwrap().node);
    line.check(&[("caller", "token cluster"), ("object", &object), ("result", "ok")]);
    node.shutdown().await.unwrap();
}
