//! Opens gRPC channels to the client listener of a manager.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use raft_kv_pki::tls::{manager_tls_config, tls_failure};
use raft_kv_pki::{Credentials, TLS_NAME};
use raft_kv_types::error::Rejection;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::endpoints::connect_tcp;

/// Opens a gRPC channel to a manager's client listener, authenticating with `credentials`. The
/// channel reconnects automatically, with the same certificate.
///
/// # Errors
/// Fails if the credentials are invalid, or if the connection or its TLS handshake fails.
pub async fn channel(endpoint: &str, credentials: &Credentials) -> Result<Channel, ConnectError> {
    let tls = manager_tls_config(credentials).map_err(|rejection| ConnectError {
        why: rejection.to_string(),
        rejection: Some(rejection),
    })?;
    connect(endpoint, tls, TLS_NAME, Duration::MAX).await
}

/// Why there is no connection to an endpoint.
#[derive(Debug, thiserror::Error)]
#[error("{why}")]
pub struct ConnectError {
    /// A human-readable message with the endpoint and the reason.
    pub why: String,
    /// Set if the TLS handshake failed. This proves nothing about the cluster, because whoever
    /// answers at the endpoint can cause it.
    pub rejection: Option<Rejection>,
}

impl ConnectError {
    /// The reasons of several endpoints in one line.
    pub fn describe(errors: &[Self]) -> String {
        Vec::from_iter(errors.iter().map(|error| error.why.as_str())).join("; ")
    }

    fn new(endpoint: &str, error: &(dyn std::error::Error + 'static)) -> Self {
        let causes = || std::iter::successors(Some(error), |error| error.source());
        let rejection = causes().find_map(|cause| tls_failure(cause.downcast_ref()?));
        let why = match &rejection {
            Some(rejection) => rejection.to_string(),
            None => causes().last().unwrap_or(error).to_string(),
        };
        Self { why: format!("{endpoint}: {why}"), rejection }
    }
}

/// Connects to `endpoint` (`HOST:PORT`) within `time`, requesting the TLS server name `name`.
///
/// # Errors
/// Fails if the connection or its TLS handshake fails, or if the time runs out.
pub async fn connect(
    endpoint: &str,
    tls: Arc<ClientConfig>,
    name: &'static str,
    time: Duration,
) -> Result<Channel, ConnectError> {
    connect_with(Endpoint::from_static(ORIGIN), endpoint, tls, name, time).await
}

/// Like [`connect`], for a connection that carries no session and therefore no heartbeats. HTTP/2
/// pings close it if the manager hangs or the network fails.
///
/// # Errors
/// The same as for [`connect`].
pub async fn connect_with_pings(
    endpoint: &str,
    tls: Arc<ClientConfig>,
    name: &'static str,
    time: Duration,
) -> Result<Channel, ConnectError> {
    // A rotation after a key compromise does not wait for the workers of a manager that hangs, so
    // they have to fail over quickly.
    const PING_INTERVAL: Duration = Duration::from_secs(3);
    const PING_TIMEOUT: Duration = Duration::from_secs(5);

    let origin = Endpoint::from_static(ORIGIN)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true);
    connect_with(origin, endpoint, tls, name, time).await
}

/// The URI that tonic puts into requests. The connector chooses the address, and adds TLS.
const ORIGIN: &str = "http://raft-kv";

async fn connect_with(
    origin: Endpoint,
    endpoint: &str,
    tls: Arc<ClientConfig>,
    name: &'static str,
    time: Duration,
) -> Result<Channel, ConnectError> {
    let target = endpoint.to_owned();
    let connector = tower::service_fn(move |_: http::Uri| {
        let (target, tls) = (target.clone(), tls.clone());
        async move {
            let stream = connect_tcp(&target).await?;
            let name = ServerName::try_from(name).map_err(io::Error::other)?;
            TlsConnector::from(tls).connect(name, stream).await.map(TokioIo::new)
        }
    });

    match timeout(time, origin.connect_with_connector(connector)).await {
        Ok(connected) => connected.map_err(|error| ConnectError::new(endpoint, &error)),
        Err(_) => Err(ConnectError { why: format!("{endpoint}: no response"), rejection: None }),
    }
}
