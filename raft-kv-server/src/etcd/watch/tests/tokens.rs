//! Tokens on a watch stream: invalid ones, expired ones, and errors that are not about the token.

use std::sync::Arc;

use parking_lot::Mutex;
use raft_kv::auth::{AuthChange, hash_password};
use tonic::{Code, Request};

use super::*;
use crate::api::departure::Departure;
use crate::api::response_budget::ResponseBudget;
use crate::etcd::watch::{DecodedResponses, queue, stream};

const BAD_TOKEN: &str = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";

/// Enables authentication, and returns the token of root.
async fn logged_in(member: &TestMember) -> String {
    let password = Some(hash_password("p").unwrap().into());
    for change in [
        AuthChange::UserAdd { name: "root".into(), password },
        AuthChange::RoleAdd { role: "root".into() },
        AuthChange::UserGrant { name: "root".into(), role: "root".into() },
        AuthChange::enable(),
    ] {
        member.kv.change_auth(change).await.unwrap();
    }
    member.kv.authenticate("root", "p").await.unwrap().body
}

fn bearer(token: &str) -> CallerIdentity {
    let mut request = Request::new(());
    request.metadata_mut().insert("token", token.parse().unwrap());
    CallerIdentity::of(&request)
}

#[tokio::test]
async fn invalid_tokens_cancel_watchers() {
    let member = TestMember::new().await;
    let token = logged_in(&member).await;
    let mut stranger = member.open_as(bearer("rubbish"));
    stranger.create(watch("k"));
    assert_eq!(kind(&stranger.next().await), format!("rejected -1: {BAD_TOKEN}"));
    let mut root = member.open_as(bearer(&token));
    assert_eq!(root.created(watch("k")).await, 0);
    // A new password invalidates the token. The existing watcher is canceled, and a new one is
    // rejected.
    let password = Some(hash_password("q").unwrap().into());
    member
        .kv
        .change_auth(AuthChange::UserPassword { name: "root".into(), password })
        .await
        .unwrap();
    assert_eq!(kind(&root.next().await), format!("canceled 0, compacted 0 {BAD_TOKEN}"));
    root.create(watch("k"));
    assert_eq!(kind(&root.next().await), format!("rejected -1: {BAD_TOKEN}"));
}

#[tokio::test]
async fn streams_without_a_login_end_once_one_is_required() {
    let member = TestMember::new().await;
    let without_login = |identity| member.service.without_login(identity, Duration::ZERO);
    let stays = async |departure: &mut Departure| {
        tokio::time::timeout(Duration::from_millis(50), departure).await.is_err()
    };

    let mut anonymous = without_login(CallerIdentity::default());
    assert!(stays(&mut anonymous).await);
    let token = logged_in(&member).await;
    assert_eq!(anonymous.await.code(), Code::Unavailable);
    without_login(bearer("rubbish")).await;

    let mut root = without_login(bearer(&token));
    assert!(stays(&mut root).await);
    let password = Some(hash_password("q").unwrap().into());
    let change = AuthChange::UserPassword { name: "root".into(), password };
    member.kv.change_auth(change).await.unwrap();
    root.await;
}

#[tokio::test]
async fn a_token_does_not_expire_while_its_stream_is_open() {
    let ttl = raft_kv::serving::limits::MIN_AUTH_TOKEN_TTL;
    let member = TestMember::with_tuning(raft_kv::Tuning::default().auth_token_ttl(2 * ttl)).await;
    let idle = logged_in(&member).await;
    let token = member.kv.authenticate("root", "p").await.unwrap().body;
    let mut stream = member.open_as(bearer(&token));
    assert_eq!(stream.created(watch("k")).await, 0);
    tokio::time::sleep(2 * ttl).await;
    assert!(member.kv.caller(Some(&idle), None).is_err());
    member.kv.change_auth(AuthChange::RoleAdd { role: "r".into() }).await.unwrap();
    assert_eq!(stream.created(watch("l")).await, 1, "the first watcher is not canceled");
}

/// An error that prevents the check of a token does not make the token invalid. The stream ends as
/// it does without a leader, and the client opens it again with its watchers.
#[tokio::test]
async fn errors_unrelated_to_tokens_cancel_no_watcher() {
    let member = TestMember::new().await;
    let fails = Arc::new(Mutex::new(None::<Status>));
    let (kv, reported) = (member.kv.clone(), fails.clone());
    let current_caller = move || reported.lock().clone().map_or_else(|| Ok(kv.clone()), Err);

    let (requests, received) = mpsc::unbounded_channel();
    let (out, responses) = queue::channel(queue::Framing::WholeMessages);
    let budget = ResponseBudget::of(1 << 20);
    let set = member.kv.watch_set().unwrap();
    let stream = stream::StreamTask::new(set, out, budget.clone(), Box::new(current_caller));
    let ends = stream::EndConditions {
        departure: Box::pin(std::future::pending()),
        auth_changes: Some(member.kv.auth_changes()),
    };
    let received = Box::pin(UnboundedReceiverStream::new(received));
    tokio::spawn(stream.run(received, ends, Duration::from_secs(600)));
    let mut client = TestStream {
        requests: Some(requests),
        responses: budget.limit(DecodedResponses(responses)),
    };

    assert_eq!(client.created(watch("k")).await, 0);

    *fails.lock() = Some(Status::unavailable("etcdserver: no leader"));
    let role = AuthChange::RoleAdd { role: "r".into() };
    member.kv.change_auth(role).await.unwrap();
    let error = client.next_or_end().await.unwrap().unwrap_err();
    assert_eq!(error.code(), Code::Unavailable);
    assert_eq!(error.message(), "etcdserver: no leader");
}
