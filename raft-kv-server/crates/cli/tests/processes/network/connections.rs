//! Connects to the two ports of a member with any certificate that a test has made, and reports
//! whether the member accepts it.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use raft_kv::Credentials;
use raft_kv_pki::{ConnectionPurpose, TLS_NAME};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint};

/// The certificate that a client presents: a chain, and a key that does not have to match it.
#[derive(Clone, Debug)]
pub struct PresentedCertificate {
    pub chain: Vec<Vec<u8>>,
    pub key: Vec<u8>,
}

impl From<&Credentials> for PresentedCertificate {
    fn from(own: &Credentials) -> Self {
        Self { chain: own.chain.clone(), key: own.key.clone() }
    }
}

/// A verifier that accepts every server.
#[derive(Debug)]
struct AcceptAnyServer(Arc<CryptoProvider>);

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        unreachable!("TLS 1.3 alone")
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

/// A TLS configuration that presents this certificate and accepts every server.
pub fn accept_any_server(shown: Option<&PresentedCertificate>) -> rustls::ClientConfig {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AcceptAnyServer(provider.clone())));

    match shown {
        Some(shown) => {
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(shown.key.clone()));
            let key = provider.key_provider.load_private_key(key).unwrap();
            let chain = shown.chain.iter().cloned().map(CertificateDer::from).collect();
            // Unlike `with_client_auth_cert`, this resolver does not check that the key matches the
            // certificate.
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
                chain, key,
            ))))
        }
        None => builder.with_no_client_auth(),
    }
}

/// Opens a TLS connection to the client listener. With TLS 1.3 the client learns of a rejection
/// only later.
pub async fn connect(
    addr: impl ToSocketAddrs,
    mut config: rustls::ClientConfig,
    alpn: &[&str],
) -> std::io::Result<TlsStream<TcpStream>> {
    config.alpn_protocols = alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
    let stream = TcpStream::connect(addr).await?;
    TlsConnector::from(Arc::new(config))
        .connect(ServerName::try_from(TLS_NAME).unwrap(), stream)
        .await
}

/// A gRPC connection to the client listener with the given configuration.
pub async fn grpc_channel(addr: SocketAddr, config: rustls::ClientConfig) -> Channel {
    let connector = tower::service_fn(move |_: http::Uri| {
        let config = config.clone();
        async move { connect(addr, config, &["h2"]).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://raft-kv").connect_with_connector(connector).await.unwrap()
}

/// Sends an HTTP/1.1 request to the client listener. Returns the status code and body of the
/// response.
pub async fn send(
    addr: SocketAddr,
    shown: Option<&PresentedCertificate>,
    request: Request<Full<Bytes>>,
) -> Result<(StatusCode, String), String> {
    let stream = connect(addr, accept_any_server(shown), &["http/1.1"])
        .await
        .map_err(|error| error.to_string())?;
    send_over(stream, request).await.map_err(|error| error.to_string())
}

/// Sends an HTTP/1.1 request on an open connection. Returns the status code and body of the
/// response.
pub async fn send_over(
    stream: TlsStream<TcpStream>,
    request: Request<Full<Bytes>>,
) -> hyper::Result<(StatusCode, String)> {
    let (mut send, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    drive_connection(connection, read_response(send.send_request(request))).await
}

/// The status code and body of a response.
pub async fn read_response(
    reply: impl Future<Output = hyper::Result<Response<Incoming>>>,
) -> hyper::Result<(StatusCode, String)> {
    let response = reply.await?;
    let code = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    Ok((code, String::from_utf8_lossy(&body).into_owned()))
}

/// Drives `connection` until `response` is complete. One task has to drive both. If another task's
/// connection breaks at the moment of a request, hyper loses the request and the caller waits
/// forever (hyper issue 4122).
pub async fn drive_connection<T>(connection: impl Future, response: impl Future<Output = T>) -> T {
    let mut response = pin!(response);
    tokio::select! {
        biased;
        outcome = &mut response => return outcome,
        _ = connection => {}
    }
    response.await
}

/// A GET request for a page.
pub fn get_request(path: &str) -> Request<Full<Bytes>> {
    Request::get(path).header("host", "raft-kv").body(Full::default()).unwrap()
}

/// Whether the client listener serves requests with this certificate.
pub async fn listener_serves(addr: SocketAddr, shown: Option<&PresentedCertificate>) -> bool {
    send(addr, shown, get_request("/version")).await.is_ok_and(|(code, _)| code == StatusCode::OK)
}

/// All certificates that the client listener shows to a client that connects to `host`.
pub async fn listener_certificates(
    addr: SocketAddr,
    shown: &PresentedCertificate,
    host: &str,
) -> Vec<u8> {
    let stream = TcpStream::connect(addr).await.unwrap();
    let connector = TlsConnector::from(Arc::new(accept_any_server(Some(shown))));
    let stream =
        connector.connect(ServerName::try_from(host.to_owned()).unwrap(), stream).await.unwrap();
    let chain = stream.get_ref().1.peer_certificates().unwrap();
    chain.iter().flat_map(|cert| cert.to_vec()).collect()
}

/// All certificates that the QUIC listener shows for `purpose`.
pub async fn quic_certificates(
    addr: SocketAddr,
    shown: &PresentedCertificate,
    purpose: ConnectionPurpose,
) -> Vec<u8> {
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let connection = quic_connect(&endpoint, addr, Some(shown), purpose).await.unwrap();
    let chain =
        connection.peer_identity().unwrap().downcast::<Vec<CertificateDer<'static>>>().unwrap();
    chain.iter().flat_map(|cert| cert.to_vec()).collect()
}

async fn quic_connect(
    endpoint: &quinn::Endpoint,
    addr: SocketAddr,
    shown: Option<&PresentedCertificate>,
    purpose: ConnectionPurpose,
) -> Result<quinn::Connection, String> {
    let mut config = accept_any_server(shown);
    config.alpn_protocols = vec![purpose.alpn().to_vec()];
    let config = quinn::crypto::rustls::QuicClientConfig::try_from(config).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(config));
    let mut transport = quinn::TransportConfig::default();
    transport.max_concurrent_uni_streams(1u8.into());
    config.transport_config(Arc::new(transport));
    let connecting =
        endpoint.connect_with(config, addr, TLS_NAME).map_err(|error| error.to_string())?;
    connecting.await.map_err(|error| error.to_string())
}

/// Whether the QUIC listener accepts this certificate for `purpose`. The error contains the reason.
pub async fn quic_accepts(
    addr: SocketAddr,
    shown: Option<&PresentedCertificate>,
    purpose: ConnectionPurpose,
) -> Result<(), String> {
    let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
    let dial = async {
        let connection = quic_connect(&endpoint, addr, shown, purpose).await?;
        let mut word = connection.accept_uni().await.map_err(|error| error.to_string())?;
        let word = word.read_to_end(16).await.map_err(|error| error.to_string())?;
        connection.close(0u8.into(), b"");
        if word.is_empty() { Err("the server sent no confirmation".to_owned()) } else { Ok(()) }
    };
    let outcome = tokio::time::timeout(Duration::from_secs(30), dial).await;
    outcome.unwrap_or_else(|_| panic!("the port neither accepts nor rejects the connection"))
}
