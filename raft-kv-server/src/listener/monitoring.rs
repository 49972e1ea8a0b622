//! The listeners for probes and metrics, whose clients need no certificate. `--metrics-addr` serves
//! Kubernetes and Prometheus, and a Unix socket in the data directory serves `raft-kv ready`.
//!
//! The first listener opens before the member serves requests, so that a waiting member is reported
//! as live but not ready. Both serve only pages that anyone may read. Each connection serves one
//! request, within a time limit. If there are too many connections, the oldest is closed, so idle
//! clients cannot lock out a probe.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use parking_lot::Mutex;
use raft_kv::Node;
use raft_kv::serving::LiveTrust;
use raft_kv::serving::limits::MAX_PROBE_CONNECTIONS;
use raft_kv::serving::local_socket::{self, MONITORING_SOCKET};
use raft_kv::serving::{BackgroundTasks, ClientPolicy};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;

use crate::api::EtcdApi;
use crate::listener::accept::next_connection;
use crate::listener::client_limits::ConnectionStage;
use crate::listener::http_server::http_builder;
use crate::listener::socket::Socket;
use crate::monitoring::{public_router, starting_router};

/// Timeout of a connection for probes and metrics, which serves a single request.
const PROBE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The open listeners. Dropping this value closes them.
#[derive(Debug)]
pub struct MonitoringListener {
    pages: Arc<Pages>,
    policy: Option<ClientPolicy>,
    /// The tasks that listen on the ports, until there is a member to supervise them.
    early: JoinSet<()>,
    tasks: Option<BackgroundTasks>,
}

/// The pages that the listeners currently serve.
struct Pages {
    router: Mutex<Router>,
    /// `None` without TLS.
    tls: Option<Mutex<TlsAcceptor>>,
    http: auto::Builder<TokioExecutor>,
}

impl std::fmt::Debug for Pages {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Pages(..)")
    }
}

fn acceptor(trust: &LiveTrust, policy: Option<&ClientPolicy>) -> TlsAcceptor {
    TlsAcceptor::from(match policy {
        Some(policy) => trust.https_config(&[b"http/1.1"], policy),
        None => trust.public_https_config(&[b"http/1.1"]),
    })
}

impl MonitoringListener {
    /// Serves `sockets` on behalf of a member that is still starting. With TLS, an untrusted
    /// certificate is used until the member has its own, and clients must satisfy `policy` if one
    /// is given. Call this within a tokio runtime.
    ///
    /// # Errors
    /// Fails if the temporary certificate cannot be created.
    pub fn open(sockets: Vec<Socket>, policy: Option<ClientPolicy>) -> io::Result<Self> {
        let with_tls = sockets.iter().any(|socket| socket.protocols.tls);
        let trust = with_tls.then(LiveTrust::untrusted).transpose().map_err(io::Error::other)?;

        let mut http = http_builder(TokioExecutor::new()).http1_only();
        http.http1().keep_alive(false);
        let pages = Arc::new(Pages {
            router: Mutex::new(starting_router("the member is starting")),
            tls: trust.as_ref().map(|trust| Mutex::new(acceptor(trust, policy.as_ref()))),
            http,
        });

        let mut early = JoinSet::new();
        for socket in sockets {
            let with_tls = socket.protocols.tls;
            #[expect(
                clippy::disallowed_methods,
                reason = "`serve` hands the task to `BackgroundTasks`"
            )]
            early.spawn(accept(
                pages.clone(),
                move |context| socket.poll_accept(context),
                with_tls,
            ));
        }
        Ok(Self { pages, policy, early, tasks: None })
    }

    /// Says why the member does not serve requests yet.
    pub fn set_reason(&self, why: &'static str) {
        *self.pages.router.lock() = starting_router(why);
    }

    /// Serves the pages of the running member from now on. Call this within a tokio runtime.
    pub fn serve(&mut self, node: &Node, etcd: EtcdApi) {
        if let Some(tls) = &self.pages.tls {
            *tls.lock() = acceptor(&node.trust(), self.policy.as_ref());
        }
        *self.pages.router.lock() = public_router(etcd);

        let tasks = self.tasks.insert(node.local().background_tasks());
        let mut early = std::mem::take(&mut self.early);
        if !early.is_empty() {
            tasks.serve("monitoring-listener", async move {
                early.join_next().await.transpose().expect("the listener does not panic");
            });
        }

        match local_socket::listen(node.data_dir(), MONITORING_SOCKET) {
            Ok(socket) => {
                let next = move |context: &mut Context<'_>| socket.poll_accept(context);
                tasks.serve("monitoring-socket", accept(self.pages.clone(), next, false));
            }
            Err(error) => {
                tracing::warn!(%error, "can't listen on a socket in the data directory; `raft-kv \
                                        ready` fails");
            }
        }
    }
}

/// Accepts connections until it is aborted.
async fn accept<S: AsyncRead + AsyncWrite + Unpin + Send + 'static, A>(
    pages: Arc<Pages>,
    mut next: impl FnMut(&mut Context<'_>) -> Poll<io::Result<(S, A)>>,
    with_tls: bool,
) {
    let connections = Arc::new(ConnectionStage::new(MAX_PROBE_CONNECTIONS));
    loop {
        let (stream, _) = next_connection("monitoring", &mut next).await;

        let pages = pages.clone();
        let connections = connections.clone();
        #[expect(
            clippy::disallowed_methods,
            reason = "the task serves one connection, and a failure closes it"
        )]
        tokio::spawn(async move {
            let tls = match &pages.tls {
                Some(tls) if with_tls => Some(tls.lock().clone()),
                _ => None,
            };
            let served = tokio::time::timeout(PROBE_CONNECTION_TIMEOUT, serve(&pages, stream, tls));
            let failed = match connections.run(served).await {
                Ok(Ok(Ok(()))) => return,
                Ok(Ok(Err(error))) => error.to_string(),
                Ok(Err(_)) => "timeout".to_owned(),
                Err(displaced) => displaced.to_string(),
            };
            // Port scans and clients without TLS do not indicate a problem with the member.
            tracing::debug!(why = failed, "a connection for monitoring failed");
        });
    }
}

type ConnectionError = Box<dyn std::error::Error + Send + Sync>;

/// Serves one connection.
async fn serve(
    pages: &Pages,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    tls: Option<TlsAcceptor>,
) -> Result<(), ConnectionError> {
    match tls {
        Some(tls) => respond(pages, tls.accept(stream).await?).await,
        None => respond(pages, stream).await,
    }
}

/// Responds to the request on a connection.
async fn respond(
    pages: &Pages,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Result<(), ConnectionError> {
    let router = pages.router.lock().clone();
    pages.http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router)).await
}
