//! Connections to the gRPC endpoints of a cluster, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use hyper_util::rt::TokioIo;
use raft_kv_pki::endpoints::connect_first;
use raft_kv_pki::limits::NEXT_ENDPOINT_DELAY;
use raft_kv_pki::tls::manager_tls_config;
use raft_kv_pki::{Credentials, TLS_NAME};
use raft_kv_types::error::Rejection;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};

use crate::write_coalescing::{CoalescingStream, InFlight};

/// Maximum unread data of one response, in bytes.
const STREAM_WINDOW: u32 = 4 << 20;
/// Maximum unread data of all responses on a connection, in bytes.
const CONNECTION_WINDOW: u32 = 16 << 20;
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Formats an invalid endpoint for an error message. Anything before an `@` is hidden, because it
/// could be a password.
pub fn without_password(endpoint: &str) -> String {
    endpoint.rsplit_once('@').map_or_else(|| endpoint.to_owned(), |(_, host)| format!("***@{host}"))
}

/// The endpoint of a member's etcd API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdEndpoint {
    host: String,
    port: u16,
    /// The name that the server's certificate must contain; `None` without TLS.
    server_name: Option<String>,
}

impl EtcdEndpoint {
    /// Parses `http://HOST:PORT` or `https://HOST:PORT`. Without a scheme, it is `https`.
    ///
    /// # Errors
    /// Returns [`Rejection::Invalid`] if the scheme, the host or the port is invalid.
    pub fn parse(given: &str) -> Result<Self, Rejection> {
        let invalid = |why: &str| {
            let redacted = without_password(given);
            let why = format!("{why}; expected http://HOST:PORT or https://HOST:PORT");
            Rejection::invalid(format!("endpoint {redacted:?}"), why)
        };

        let (tls, rest) = match given.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(_) => return Err(invalid("unknown scheme")),
            None => (true, given),
        };

        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = rest.rsplit_once(':').ok_or_else(|| invalid("it has no port"))?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port > 0)
            .ok_or_else(|| invalid("the port must be from 1 to 65535"))?;

        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if host.is_empty()
            || host.contains(['/', '@', '?', '#'])
            || host.contains(char::is_whitespace)
        {
            return Err(invalid("the host is not valid"));
        }

        Ok(Self { host: host.to_owned(), port, server_name: tls.then(|| host.to_owned()) })
    }

    /// Opens a connection for HTTP/2.
    ///
    /// # Errors
    /// Fails if the connection or its TLS handshake fails, or if the endpoint uses TLS and `tls` is
    /// `None`.
    pub async fn connect(&self, tls: Option<&Arc<ClientConfig>>) -> io::Result<Box<dyn Stream>> {
        let stream = connect_tcp((self.host.as_str(), self.port)).await?;
        let Some(name) = &self.server_name else { return Ok(connection(stream)) };
        let config = tls.ok_or_else(|| io::Error::other("https requires root certificates"))?;
        let name = ServerName::try_from(name.clone()).map_err(io::Error::other)?;
        let stream = TlsConnector::from(config.clone()).connect(name, stream).await?;
        Ok(connection(stream))
    }
}

impl std::fmt::Display for EtcdEndpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let scheme = if self.server_name.is_some() { "https" } else { "http" };
        let bracketed = self.host.contains(':');
        let (open, close) = if bracketed { ("[", "]") } else { ("", "") };
        write!(f, "{scheme}://{open}{}{close}:{}", self.host, self.port)
    }
}

/// Connects to the first address of a host that responds.
pub(crate) async fn connect_tcp(host: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let resolved: Vec<SocketAddr> = lookup_host(host).await?.collect();
    let connected =
        connect_first(resolved.len(), NEXT_ENDPOINT_DELAY, |at| TcpStream::connect(resolved[at]))
            .await;
    let stream = connected.map_err(|mut errors| {
        errors.pop().unwrap_or_else(|| io::Error::other("the name of the host has no address"))
    })?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// A connection with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

fn connection(stream: impl Stream + 'static) -> Box<dyn Stream> {
    Box::new(CoalescingStream::new(stream, InFlight::default()))
}

/// Creates the TLS configuration of an etcd client from PEM files: the root certificates, and the
/// client's certificate and key.
///
/// # Errors
/// Returns [`Rejection::Invalid`] if a file cannot be read or parsed. The error names the file.
pub fn tls_config(
    cacert: &Path,
    identity: Option<(&Path, &Path)>,
) -> Result<Arc<ClientConfig>, Rejection> {
    let invalid = |path: &Path, why: &dyn std::fmt::Display| {
        Rejection::invalid(format!("file {}", path.display()), why.to_string())
    };
    let chain = |path: &Path| -> Result<Vec<CertificateDer<'static>>, Rejection> {
        let certs = CertificateDer::pem_file_iter(path).map_err(|error| invalid(path, &error))?;
        let certs: Vec<_> =
            certs.collect::<Result<_, _>>().map_err(|error| invalid(path, &error))?;
        if certs.is_empty() { Err(invalid(path, &"it contains no certificate")) } else { Ok(certs) }
    };

    let mut roots = RootCertStore::empty();
    for root in chain(cacert)? {
        roots.add(root).map_err(|error| invalid(cacert, &error))?;
    }

    let builder = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()
    .expect("the default provider supports the default versions")
    .with_root_certificates(roots);

    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| invalid(key, &error))?;
            builder
                .with_client_auth_cert(chain(cert)?, secret)
                .map_err(|error| invalid(cert, &error))?
        }
    };

    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Returns a channel to the first of `endpoints` that accepts a connection. The channel reconnects
/// automatically, and tries all endpoints. An unresponsive endpoint delays the attempts on the
/// others only briefly.
pub fn channel(endpoints: &[EtcdEndpoint], tls: Option<Arc<ClientConfig>>) -> Channel {
    let endpoints: Arc<[EtcdEndpoint]> = endpoints.into();
    let text = endpoints[0].to_string();

    // The connector performs the TLS handshake, so the rest of the stack treats the connection as
    // plain HTTP.
    let endpoint = Endpoint::from_shared(text.replacen("https://", "http://", 1))
        .expect("an endpoint is a valid URI");
    let endpoint = endpoint.origin(text.parse().expect("an endpoint is a valid URI"));
    let endpoint = endpoint
        .tcp_nodelay(true)
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(10))
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW);

    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let endpoints = endpoints.clone();
        let tls = tls.clone();
        async move {
            let endpoints = &endpoints;
            let tls = tls.as_ref();
            let connect = |index: usize| async move {
                let endpoint = &endpoints[index];
                match tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect(tls)).await {
                    Ok(connected) => connected.map_err(|error| format!("{endpoint}: {error}")),
                    Err(_) => Err(format!("{endpoint}: no connection within {CONNECT_TIMEOUT:?}")),
                }
            };

            let connected = connect_first(endpoints.len(), NEXT_ENDPOINT_DELAY, connect).await;
            connected.map(TokioIo::new).map_err(|errors| io::Error::other(errors.join("; ")))
        }
    }))
}

/// Like [`channel`], but connects to the managers of the cluster that issued `credentials`. The
/// URLs only say where to connect: every manager is verified with TLS, regardless of its URL's
/// scheme.
///
/// # Errors
/// Fails if `urls` is empty, or if a URL or the credentials are invalid.
pub fn manager_channel(urls: &[&str], credentials: &Credentials) -> Result<Channel, Rejection> {
    if urls.is_empty() {
        return Err(Rejection::invalid("endpoints", "no member serves the etcd API"));
    }

    let mut endpoints = Vec::new();
    for url in urls {
        endpoints
            .push(EtcdEndpoint { server_name: Some(TLS_NAME.into()), ..EtcdEndpoint::parse(url)? });
    }
    let tls = manager_tls_config(credentials)?;
    Ok(channel(&endpoints, Some(tls)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: &str, expect: Result<&str, &str>) {
        match (EtcdEndpoint::parse(given), expect) {
            (Ok(endpoint), Ok(expect)) => assert_eq!(endpoint.to_string(), expect),
            (Err(why), Err(part)) => assert!(why.to_string().contains(part), "{why}"),
            (got, expect) => panic!("{given}: {got:?}, not {expect:?}"),
        }
    }

    #[test]
    fn endpoints_are_parsed() {
        check("http://a:1", Ok("http://a:1"));
        check("https://a:1/", Ok("https://a:1"));
        check("a:1", Ok("https://a:1"));
        check("[::1]:2379", Ok("https://[::1]:2379"));
        check("unix:///x", Err("unknown scheme"));
        check("a", Err("no port"));
        check("a:0", Err("from 1 to 65535"));
        check(":1", Err("the host is not valid"));
        check("u@a:1", Err("the host is not valid"));
    }
}
