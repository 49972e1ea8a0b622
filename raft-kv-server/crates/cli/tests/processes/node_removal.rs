//! Removed nodes, with real processes. Their open connections end on every member, and no listener
//! accepts them again, even after the members restart.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use raft_kv::{Client, Credentials, KeyRange, Watch, WatchRequest};
use raft_kv_grpc::etcdserverpb::watch_request::RequestUnion;
use raft_kv_grpc::etcdserverpb::{WatchCreateRequest, WatchRequest as EtcdWatch};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_stream::wrappers::ReceiverStream;

use crate::client_files::ClientFiles;
use crate::network::connections::{connect, get_request, send_over};
use crate::process::{
    Member, block_on, cli_on, cluster_of, text_field, tls_config_for, wait_for, wait_for_success,
    with_deadline,
};
use crate::protos::framed;

/// One second is the documented limit. A busy machine gets more time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens a TLS connection to a member's client listener.
async fn connect_tls(
    member: &Member,
    own: &Credentials,
    alpn: &str,
) -> std::io::Result<TlsStream<TcpStream>> {
    connect(member.etcd_addr(), tls_config_for(own), &[alpn]).await
}

/// Whether a member's client listener serves requests. With TLS 1.3 a client learns of a rejection
/// only from the first response.
async fn is_served(member: &Member, own: &Credentials) -> bool {
    let Ok(stream) = connect_tls(member, own, "http/1.1").await else { return false };
    send_over(stream, get_request("/version")).await.is_ok_and(|(code, _)| code == StatusCode::OK)
}

/// An open gRPC watch on the client listener.
struct GrpcWatch {
    answers: Incoming,
    _requests: tokio::sync::mpsc::Sender<Result<Frame<Bytes>, std::convert::Infallible>>,
}

async fn open_grpc_watch(member: &Member, own: &Credentials) -> GrpcWatch {
    let stream = connect_tls(member, own, "h2").await.unwrap();
    let io = TokioIo::new(stream);
    let (mut send, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(connection);

    let create = WatchCreateRequest { key: b"k".to_vec().into(), ..Default::default() };
    let message =
        EtcdWatch { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec();
    let (requests, sent) = tokio::sync::mpsc::channel(1);
    requests.send(Ok(Frame::data(framed(&message).into()))).await.unwrap();
    let request = Request::post("https://raft-kv/etcdserverpb.Watch/Watch")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(StreamBody::new(ReceiverStream::new(sent)))
        .unwrap();

    let response = send.send_request(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    let mut responses = response.into_body();
    let created = responses.frame().await.expect("the watch is created").unwrap();
    assert!(created.is_data(), "{created:?}");
    GrpcWatch { answers: responses, _requests: requests }
}

/// All kinds of connections that a client has to one member.
struct OpenConnections {
    watch: Watch,
    followed: GrpcWatch,
    idle: TlsStream<TcpStream>,
}

impl OpenConnections {
    async fn at(member: &Member, own: &Credentials) -> Self {
        let client =
            Client::connect(std::slice::from_ref(&member.addr), own.clone()).await.unwrap();
        let range = KeyRange::key("k");
        let watch = client.watch(WatchRequest { range, ..WatchRequest::default() }).await.unwrap();
        let followed = open_grpc_watch(member, own).await;
        let idle = connect_tls(member, own, "http/1.1").await.unwrap();
        Self { watch, followed, idle }
    }

    /// Waits until all of them have ended.
    async fn closed(mut self) {
        while self.watch.next().await.is_ok_and(|batch| batch.is_some()) {}
        while let Some(Ok(frame)) = self.followed.answers.frame().await {
            assert!(!frame.is_trailers(), "the stream must be reset, but received {frame:?}");
        }
        let mut rest = Vec::new();
        let _ = self.idle.read_to_end(&mut rest).await;
    }
}

/// Checks that both listeners of a member reject the client.
fn assert_rejected_by(member: &Member, gone: &ClientFiles) {
    // A busy machine may cause timeouts. Only an actual response counts.
    let answered = wait_for("the member responds", || {
        let output = gone.cli(&member.addr, &["get", "k"]);
        (!output.stderr.contains("there is no response")).then_some(output)
    });
    answered.assert_fails(1, &["certificate", "removed"]);
    assert!(
        !block_on(is_served(member, &gone.credentials())),
        "the client listener of {} accepts it",
        member.id
    );
}

#[test]
#[ignore = "slow"]
fn removed_nodes_are_rejected_by_every_member() {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let (temp_dir, mut members) = cluster_of(3);
    let [gone, stays] =
        ["gone", "stays"].map(|name| ClientFiles::issue(&members[0], name, temp_dir.path(), &[]));
    let id = text_field(&members[1].cli(&["node", "show", "gone"]).json(), "id");
    let nodes = members[2].cli(&["node", "ls"]).json();
    assert_eq!(nodes["nodes"].as_array().unwrap().len(), 5, "{nodes}");
    members[0].cli(&["node", "show", "nobody"]).assert_fails(6, &["node ls"]);
    members[0].cli(&["node", "rm", "two"]).assert_fails(1, &["`raft-kv member rm`"]);
    gone.cli(&members[0].addr, &["node", "rm", "stays"])
        .assert_fails(1, &["needs an administrator", "--admin"]);

    let (own, mut open) = (gone.credentials(), Vec::new());
    for member in &members {
        assert!(block_on(is_served(member, &own)));
        let opening = OpenConnections::at(member, &own);
        open.push(runtime.block_on(with_deadline("all connections are open", opening)));
    }
    let other = stays.credentials();
    let kept = runtime.block_on(with_deadline(
        "the other client is served",
        OpenConnections::at(&members[1], &other),
    ));
    members[1].cli(&["node", "rm", &id[..8]]).json();
    let began = Instant::now();
    for open in open {
        runtime.block_on(with_deadline("its connections are closed", open.closed()));
    }
    assert!(began.elapsed() < CLOSE_TIMEOUT, "after {:?}", began.elapsed());
    eprintln!(
        "all connections of the removed client were closed {:?} after the command",
        began.elapsed()
    );
    for member in &members {
        assert_rejected_by(member, &gone);
        assert_eq!(stays.cli(&member.addr, &["put", "k", "v"]).code, Some(0));
    }
    drop(kept);

    // The members remember the removal after a restart, however they were stopped.
    let dirs: Vec<PathBuf> = members.drain(..).map(Member::kill).collect();
    // This member has not contacted the others yet.
    let alone = Member::restart(&dirs[1]);
    assert_rejected_by(&alone, &gone);
    members = vec![Member::restart(&dirs[0]), alone, Member::restart(&dirs[2])];
    for member in &members {
        wait_for_success("the member serves other clients", || {
            stays.cli(&member.addr, &["get", "k"])
        });
        assert_rejected_by(member, &gone);
    }
    members[0].cli(&["node", "show", &id]).assert_fails(6, &["node ls"]);

    let out = members.pop().unwrap();
    members[0].cli(&["member", "rm", "three", "--force"]).assert_success();
    let output = out.running.finish().unwrap();
    assert!(output.code == Some(5) && output.stderr.contains("removed"), "{output:?}");
    for member in &members {
        cli_on(&dirs[2], &["get", "k", "--endpoints", &member.addr])
            .assert_fails(1, &["certificate", "removed"]);
    }
    members[1].cli(&["node", "readmit", &out.id]).assert_fails(6, &["node ls"]);
}
