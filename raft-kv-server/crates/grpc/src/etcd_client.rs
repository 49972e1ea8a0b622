//! A client for an etcd cluster, the source of a migration. It sends only read requests. A failed
//! request is repeated, at the next endpoint, until it succeeds or [`RETRY_TIMEOUT`] is over.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Uri;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use raft_kv_net::limits::NEXT_ENDPOINT_DELAY;
use raft_kv_net::pki::{Credentials, TLS_NAME};
use raft_kv_net::{connect_first, manager_tls_config};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, ToSocketAddrs, lookup_host};
use tokio::sync::mpsc;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};

use crate::etcdserverpb::auth_client::AuthClient;
use crate::etcdserverpb::kv_client::KvClient;
use crate::etcdserverpb::lease_client::LeaseClient;
use crate::etcdserverpb::watch_client::WatchClient;
use crate::etcdserverpb::{
    AuthenticateRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
    RangeResponse, WatchRequest, WatchResponse,
};
use crate::write_coalescing::{CoalescingStream, InFlight};

/// How long a request is retried before its error is returned.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum unread data of one response, in bytes.
pub const STREAM_WINDOW: u32 = 4 << 20;
/// Maximum unread data of all responses on a connection, in bytes.
pub const CONNECTION_WINDOW: u32 = 16 << 20;
/// Timeout of one attempt.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Maximum size of a response, in bytes: a page of the largest values.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// An invalid endpoint for an error message. What stands before an `@` can be a password.
pub fn without_password(endpoint: &str) -> String {
    endpoint.rsplit_once('@').map_or_else(|| endpoint.to_owned(), |(_, host)| format!("***@{host}"))
}

/// The endpoint of a member of the etcd cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EtcdEndpoint {
    host: String,
    port: u16,
    /// The name that the server's certificate must have; `None` without TLS.
    server_name: Option<String>,
}

impl EtcdEndpoint {
    /// Parses `http://HOST:PORT` or `https://HOST:PORT`. Without a scheme, `tls` selects `https`.
    ///
    /// # Errors
    /// A message that says what is wrong.
    pub fn parse(given: &str, tls: bool) -> Result<Self, String> {
        let bad = |why: &str| {
            let shown = without_password(given);
            format!("invalid endpoint {shown:?}: {why}; expected http://HOST:PORT or https://HOST:PORT")
        };
        let (tls, rest) = match given.split_once("://") {
            Some(("http", rest)) => (false, rest),
            Some(("https", rest)) => (true, rest),
            Some(_) => return Err(bad("unknown scheme")),
            None => (tls, given),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = rest.rsplit_once(':').ok_or_else(|| bad("it has no port"))?;
        let port = port
            .parse()
            .ok()
            .filter(|port| *port > 0)
            .ok_or_else(|| bad("the port must be from 1 to 65535"))?;
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        if host.is_empty() || host.contains(['/', '@', '?', '#']) || host.contains(char::is_whitespace) {
            return Err(bad("the host is not valid"));
        }
        Ok(Self { host: host.to_owned(), port, server_name: tls.then(|| host.to_owned()) })
    }

    /// Whether connections to it use TLS.
    pub fn is_tls(&self) -> bool {
        self.server_name.is_some()
    }

    /// Opens a connection for HTTP/2.
    ///
    /// # Errors
    /// The connection or its TLS handshake failed, or the endpoint uses TLS and `tls` is `None`.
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
        let scheme = if self.is_tls() { "https" } else { "http" };
        let bracketed = self.host.contains(':');
        let (open, close) = if bracketed { ("[", "]") } else { ("", "") };
        write!(f, "{scheme}://{open}{}{close}:{}", self.host, self.port)
    }
}

/// Connects to the first address of a host that responds.
pub(crate) async fn connect_tcp(host: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let found: Vec<SocketAddr> = lookup_host(host).await?.collect();
    let connected = connect_first(found.len(), NEXT_ENDPOINT_DELAY, |at| TcpStream::connect(found[at])).await;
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
/// A message with the file and the reason.
pub fn tls_config(cacert: &Path, identity: Option<(&Path, &Path)>) -> Result<Arc<ClientConfig>, String> {
    let wrong = |path: &Path, why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    let chain = |path: &Path| -> Result<Vec<CertificateDer<'static>>, String> {
        let certs = CertificateDer::pem_file_iter(path).map_err(|error| wrong(path, &error))?;
        let certs: Vec<_> = certs.collect::<Result<_, _>>().map_err(|error| wrong(path, &error))?;
        if certs.is_empty() { Err(wrong(path, &"it contains no certificate")) } else { Ok(certs) }
    };
    let mut roots = RootCertStore::empty();
    for root in chain(cacert)? {
        roots.add(root).map_err(|error| wrong(cacert, &error))?;
    }
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| error.to_string())?
            .with_root_certificates(roots);
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let secret = PrivateKeyDer::from_pem_file(key).map_err(|error| wrong(key, &error))?;
            builder.with_client_auth_cert(chain(cert)?, secret).map_err(|error| wrong(cert, &error))?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// A channel to the first of `endpoints` that accepts a connection, beginning with `first`. It
/// reconnects automatically and tries all of them. One that does not respond soon delays the others
/// only for a moment.
pub fn channel(endpoints: &[EtcdEndpoint], first: usize, tls: Option<Arc<ClientConfig>>) -> Channel {
    let endpoints: Arc<[EtcdEndpoint]> = endpoints.into();
    let shown = endpoints[first % endpoints.len()].to_string();
    // The connector performs the TLS handshake. For the rest of the stack, the connection is a
    // plain one.
    let endpoint =
        Endpoint::from_shared(shown.replacen("https://", "http://", 1)).expect("an endpoint is a valid URI");
    let endpoint = endpoint.origin(shown.parse().expect("an endpoint is a valid URI"));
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
                let endpoint = &endpoints[(first + index) % endpoints.len()];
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

/// Like [`channel`], to the managers of the cluster of `credentials`. Each is verified, whatever the scheme of its URL
/// says: the URLs only tell where to connect.
///
/// # Errors
/// A message that says what is wrong with a URL or with the credentials.
pub fn manager_channel(urls: &[&str], credentials: &Credentials) -> Result<Channel, String> {
    if urls.is_empty() {
        return Err("no member serves gRPC: all of them run with --etcd-addr off".into());
    }

    let mut endpoints = Vec::new();
    for url in urls {
        endpoints
            .push(EtcdEndpoint { server_name: Some(TLS_NAME.into()), ..EtcdEndpoint::parse(url, true)? });
    }
    let tls = manager_tls_config(credentials).map_err(|error| error.to_string())?;
    Ok(channel(&endpoints, 0, Some(tls)))
}

/// Adds the token to each request.
#[derive(Clone)]
struct Token(Option<MetadataValue<Ascii>>);

impl tonic::service::Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

type AuthenticatedChannel = InterceptedService<Channel, Token>;

struct Inner {
    endpoints: Vec<EtcdEndpoint>,
    tls: Option<Arc<ClientConfig>>,
    user: Option<(String, String)>,
    now: Mutex<ConnectionState>,
}

struct ConnectionState {
    channel: Channel,
    index: usize,
    token: Option<MetadataValue<Ascii>>,
}

/// A client for an etcd cluster. Clones share its connection.
#[derive(Clone)]
pub struct EtcdClient(Arc<Inner>);

/// A watch: the requests and the responses of its stream.
pub struct WatchSession {
    /// Further requests on the same stream.
    pub requests: mpsc::Sender<WatchRequest>,
    /// The responses of the etcd cluster.
    pub stream: Streaming<WatchResponse>,
}

impl EtcdClient {
    /// Creates a client for the members at `endpoints`. `user` contains a name and a password. The
    /// connection is established with the first request.
    ///
    /// # Panics
    /// If `endpoints` is empty.
    pub fn new(
        endpoints: Vec<EtcdEndpoint>,
        tls: Option<Arc<ClientConfig>>,
        user: Option<(String, String)>,
    ) -> Self {
        assert!(!endpoints.is_empty(), "the caller has at least one endpoint");
        let now = Mutex::new(ConnectionState {
            channel: channel(&endpoints, 0, tls.clone()),
            index: 0,
            token: None,
        });
        Self(Arc::new(Inner { endpoints, tls, user, now }))
    }

    fn authenticated_channel(&self) -> AuthenticatedChannel {
        let now = self.0.now.lock();
        InterceptedService::new(now.channel.clone(), Token(now.token.clone()))
    }

    /// Switches to the next endpoint.
    fn switch_endpoint(&self) {
        let mut now = self.0.now.lock();
        now.index += 1;
        now.channel = channel(&self.0.endpoints, now.index, self.0.tls.clone());
    }

    async fn login(&self) -> Result<(), Status> {
        let Some((name, password)) = self.0.user.clone() else { return Ok(()) };
        let channel = self.0.now.lock().channel.clone();
        let request = AuthenticateRequest { name, password };
        let token = match AuthClient::new(channel).authenticate(request).await {
            Ok(response) => response.into_inner().token,
            // The source does not use authentication, so the user is not needed.
            Err(status) if status.message().contains("authentication is not enabled") => return Ok(()),
            Err(status) => return Err(status),
        };
        let token = token.parse().map_err(|_| Status::internal("the token is not a valid header value"))?;
        self.0.now.lock().token = Some(token);
        Ok(())
    }

    /// Repeats a request until it succeeds or fails with a permanent error.
    async fn retry<T, Fut>(&self, request: impl Fn(AuthenticatedChannel) -> Fut) -> Result<T, Status>
    where
        Fut: Future<Output = Result<tonic::Response<T>, Status>>,
    {
        let until = Instant::now() + RETRY_TIMEOUT;
        if self.0.user.is_some() && self.0.now.lock().token.is_none() {
            // If the member is unreachable, the request below fails as well.
            if let Err(status) = self.login().await
                && !is_temporary(&status)
            {
                return Err(status);
            }
        }
        loop {
            let status =
                match tokio::time::timeout(ATTEMPT_TIMEOUT, request(self.authenticated_channel())).await {
                    Ok(Ok(response)) => return Ok(response.into_inner()),
                    Ok(Err(status)) => status,
                    Err(_) => Status::deadline_exceeded(format!("no response within {ATTEMPT_TIMEOUT:?}")),
                };
            let again = if self.0.user.is_some() && needs_login(&status) {
                self.login().await.err().is_none_or(|status| is_temporary(&status))
            } else {
                is_temporary(&status)
            };
            if !again || Instant::now() >= until {
                return Err(status);
            }
            tracing::debug!("retrying a request to the source: {status}");
            self.switch_endpoint();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads keys.
    ///
    /// # Errors
    /// The error of the etcd cluster, or the reason why it cannot be reached.
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Status> {
        self.retry(|channel| {
            let request = request.clone();
            async move {
                KvClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES).range(request).await
            }
        })
        .await
    }

    /// The IDs of the leases that the member knows.
    ///
    /// # Errors
    /// As [`EtcdClient::range`].
    pub async fn leases(&self) -> Result<Vec<i64>, Status> {
        let response = self
            .retry(|channel| async move {
                let mut client = LeaseClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                client.lease_leases(LeaseLeasesRequest {}).await
            })
            .await?;
        Ok(response.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// The remaining time of a lease. The `ttl` of an expired lease is -1.
    ///
    /// # Errors
    /// As [`EtcdClient::range`].
    pub async fn time_to_live(&self, id: i64) -> Result<LeaseTimeToLiveResponse, Status> {
        let request = LeaseTimeToLiveRequest { id, keys: false };
        let result = self
            .retry(|channel| async move { LeaseClient::new(channel).lease_time_to_live(request).await })
            .await;
        match result {
            Err(status) if status.code() == Code::NotFound => {
                Ok(LeaseTimeToLiveResponse { id, ttl: -1, ..LeaseTimeToLiveResponse::default() })
            }
            result => result,
        }
    }

    /// Opens a watch with the create request `request`.
    ///
    /// # Errors
    /// As [`EtcdClient::range`].
    pub async fn watch(&self, request: WatchRequest) -> Result<WatchSession, Status> {
        let slot = Mutex::new(None);
        let stream = self
            .retry(|channel| {
                let (sender, receiver) = mpsc::channel(16);
                sender.try_send(request.clone()).expect("the first of sixteen");
                *slot.lock() = Some(sender);
                async move {
                    let mut client = WatchClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
                    client.watch(ReceiverStream::new(receiver)).await
                }
            })
            .await?;
        let requests = slot.into_inner().expect("a request was sent for every response");
        Ok(WatchSession { requests, stream })
    }
}

/// Whether another attempt, possibly at another endpoint, can succeed.
pub fn is_temporary(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable
            | Code::DeadlineExceeded
            | Code::Unknown
            | Code::Internal
            | Code::Aborted
            | Code::Cancelled
            | Code::ResourceExhausted
    )
}

fn needs_login(status: &Status) -> bool {
    ["invalid auth token", "user name is empty", "revision of auth store is old"]
        .iter()
        .any(|text| status.message().contains(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(given: &str, tls: bool, expect: Result<&str, &str>) {
        match (EtcdEndpoint::parse(given, tls), expect) {
            (Ok(endpoint), Ok(expect)) => assert_eq!(endpoint.to_string(), expect),
            (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
            (got, expect) => panic!("{given}: {got:?}, not {expect:?}"),
        }
    }

    #[test]
    fn endpoints_are_parsed() {
        check("http://a:1", true, Ok("http://a:1"));
        check("https://a:1/", false, Ok("https://a:1"));
        check("a:1", true, Ok("https://a:1"));
        check("a:1", false, Ok("http://a:1"));
        check("[::1]:2379", false, Ok("http://[::1]:2379"));
        check("unix:///x", false, Err("unknown scheme"));
        check("a", false, Err("no port"));
        check("a:0", false, Err("from 1 to 65535"));
        check(":1", false, Err("the host is not valid"));
        check("u@a:1", false, Err("the host is not valid"));
    }
}
