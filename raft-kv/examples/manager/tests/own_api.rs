//! A manager serves its own HTTP API with axum, and calls the API of another manager with reqwest.
//! Both use the cluster's certificates, so there is nothing to issue, renew or rotate.

use std::sync::Arc;
use std::time::Duration;

use axum::routing::get;
use axum::{Extension, Router};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use raft_kv::certificates::{Identity, NewRotation};
use raft_kv::{Node, Role, testing};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Serves the API to the nodes that have the given `role`, and returns its URL.
async fn serve(node: &Node, role: Role) -> Result<String, Failure> {
    let tls = TlsAcceptor::from(Arc::new(node.tls_server_config(move |peer| peer.role == role)));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("https://{}/hello", listener.local_addr()?);

    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            tokio::spawn(serve_connection(tls.clone(), socket));
        }
    });
    Ok(url)
}

async fn serve_connection(tls: TlsAcceptor, socket: TcpStream) -> Result<(), Failure> {
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)).await??;
    let chain = stream.get_ref().1.peer_certificates().ok_or("no certificate")?;
    let caller = Identity::from_cert(&chain[0])?;

    let hello = async |Extension(caller): Extension<Identity>| format!("hello, {}", caller.node);
    let api = Router::new().route("/hello", get(hello)).layer(Extension(caller));
    let http = auto::Builder::new(TokioExecutor::new());
    http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(api)).await
}

/// Returns an HTTP client that talks only to the managers of the node's cluster.
fn http_client(node: &Node) -> Result<reqwest::Client, Failure> {
    let tls = node.tls_client_config(|peer| peer.role == Role::Manager);
    // Without idle connections, each request of the test below needs a new handshake.
    let client = reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0);
    Ok(client.tls_backend_preconfigured(tls).build()?)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_api_follows_a_rotation_and_admits_only_the_right_nodes() -> Result<(), Failure> {
    let (cluster, other_cluster) = (testing::cluster(3).await?, testing::cluster(1).await?);
    let (server, caller) = (cluster.node(0), cluster.node(1));
    let url = serve(server, Role::Manager).await?;
    let client = http_client(caller)?;
    let call =
        async |client: &reqwest::Client, url: &str| client.get(url).send().await?.text().await;
    assert_eq!(call(&client, &url).await?, format!("hello, {}", caller.id()));

    // Each side checks the other's cluster and role.
    call(&http_client(other_cluster.node(0))?, &url).await.unwrap_err();
    call(&client, &serve(other_cluster.node(0), Role::Manager).await?).await.unwrap_err();
    call(&client, &serve(server, Role::Worker).await?).await.unwrap_err();

    server.client().rotate_ca(NewRotation::default()).await?;
    while server.client().ca_status().await?.rotation.is_some() {
        call(&client, &url).await?;
        sleep(Duration::from_millis(20)).await;
    }
    call(&client, &url).await?;

    // The certificate of a removed member is still valid, but is no longer admitted.
    server.client().remove_member(caller.id(), true).await?;
    call(&client, &url).await.unwrap_err();
    call(&http_client(cluster.node(2))?, &url).await?;
    Ok(())
}
