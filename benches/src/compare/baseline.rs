//! The baselines that no server can beat on this machine: the disk alone, TLS alone, and a gRPC
//! server that does nothing.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use raft_kv_grpc::etcdserverpb as pb;
use raft_kv_grpc::etcdserverpb::kv_server::{Kv, KvServer};
use raft_kv_grpc::mvccpb::KeyValue;
use raft_kv_grpc::write_coalescing::{CoalescingStream, InFlight};
use raft_kv_server::listener::http_builder;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection, StreamOwned,
};
use serde_json::json;
use test_kit::Process;
use tokio_rustls::TlsAcceptor;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::clusters::Server;
use super::etcd::{CERTIFICATE, KEY, ROOT, certificates, client_tls};
use super::window::WorkloadResult;
use super::workload::Workload;
use crate::data;
use crate::error::Result;

/// The baseline measurements.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    /// `fdatasync` calls per second.
    pub syncs: f64,
    /// Round trips per second, see [`round_trips_per_second`]; 0 if they were not measured.
    pub round_trips: f64,
    /// The results of a server that does nothing, by workload and number of clients.
    pub noop: Vec<(Workload, u64, WorkloadResult)>,
}

/// Size of a request and of its response when TLS alone is measured; the same as for a put.
const MESSAGE_BYTES: usize = 300;

/// The TLS configuration of a server with the certificates in `dir`: TLS 1.3 and client
/// certificates, as on raft-kv's client listener.
fn server_tls(dir: &Path) -> Result<Arc<ServerConfig>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join(ROOT))?)?;
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());

    let own = CertificateDer::from_pem_file(dir.join(CERTIFICATE))?;
    let key = PrivateKeyDer::from_pem_file(dir.join(KEY))?;

    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(clients.build()?)
        .with_single_cert(vec![own], key)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// Measures sequential round trips per second over one TLS connection on loopback, with messages of
/// the same size as a put.
///
/// # Errors
/// The connection failed.
pub fn round_trips_per_second(dir: &Path, during: Duration) -> Result<f64> {
    certificates(dir)?;
    let (server, client) = (server_tls(dir)?, client_tls(dir)?);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let addr = listener.local_addr()?;

    std::thread::spawn(move || {
        let Ok((stream, _)) = listener.accept() else { return };
        let (Ok(()), Ok(session)) = (stream.set_nodelay(true), ServerConnection::new(server))
        else {
            return;
        };
        let mut stream = StreamOwned::new(session, stream);
        let mut message = [0; MESSAGE_BYTES];
        while stream.read_exact(&mut message).is_ok() && stream.write_all(&message).is_ok() {}
    });
    Ok(ping(client, addr, during).map_err(|error| format!("TLS over loopback: {error}"))?)
}

fn ping(client: Arc<ClientConfig>, addr: SocketAddr, during: Duration) -> Result<f64> {
    let stream = TcpStream::connect(addr)?;
    stream.set_nodelay(true)?;
    let name = ServerName::try_from("127.0.0.1")?;
    let session = ClientConnection::new(client, name)?;
    let mut stream = StreamOwned::new(session, stream);
    let mut message = [7; MESSAGE_BYTES];

    // The handshake is not measured.
    stream.write_all(&message)?;
    stream.read_exact(&mut message)?;

    let (began, mut count) = (Instant::now(), 0);
    while began.elapsed() < during {
        stream.write_all(&message)?;
        stream.read_exact(&mut message)?;
        count += 1;
    }
    Ok(f64::from(count) / began.elapsed().as_secs_f64())
}

/// Starts this program with the arguments that make it call [`serve_noop`].
///
/// # Errors
/// The process can't be started.
pub fn start_noop(dir: &Path) -> Result<Server> {
    certificates(dir)?;
    let mut command = Command::new(std::env::current_exe()?);
    Server::noop(Process::start(command.args(["compare", "--serve-noop", "--dir"]).arg(dir))?, dir)
}

/// Serves etcd's KV service with the certificates in `dir` and responds without doing any work.
/// Prints its URL to standard output.
///
/// # Errors
/// It can't listen.
pub async fn serve_noop(dir: &Path) -> Result {
    let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    println!("{}", json!({ "url": format!("https://{}", listener.local_addr()?) }));

    let acceptor = TlsAcceptor::from(server_tls(dir)?);
    let kv = KeyValue { key: "key".into(), value: data::value(), ..KeyValue::default() };
    let router = Routes::new(KvServer::new(NoopKv(kv))).prepare().into_axum_router();

    loop {
        let (stream, _) = listener.accept().await?;
        let (acceptor, router) = (acceptor.clone(), router.clone());
        tokio::spawn(async move {
            let _ = stream.set_nodelay(true);
            let Ok(stream) = acceptor.accept(stream).await else { return };

            let (service, in_flight) = (TowerToHyperService::new(router), InFlight::default());
            let stream = CoalescingStream::new(stream, in_flight.clone());
            let service = service_fn(move |request| {
                let (in_flight, response) = (in_flight.clone(), service.call(request));
                async move {
                    let _in_flight = in_flight;
                    response.await
                }
            });

            let _ = http_builder(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

/// Responds to every range with one key, and to everything else with an empty response.
struct NoopKv(KeyValue);

type RpcResult<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl Kv for NoopKv {
    type RangeStreamStream = tokio_stream::Empty<Result<pb::RangeStreamResponse, Status>>;

    async fn range(&self, _: Request<pb::RangeRequest>) -> RpcResult<pb::RangeResponse> {
        let kvs = vec![self.0.clone()];
        Ok(Response::new(pb::RangeResponse { kvs, count: 1, ..Default::default() }))
    }

    async fn range_stream(
        &self,
        _: Request<pb::RangeRequest>,
    ) -> RpcResult<Self::RangeStreamStream> {
        Ok(Response::new(tokio_stream::empty()))
    }

    async fn put(&self, _: Request<pb::PutRequest>) -> RpcResult<pb::PutResponse> {
        Ok(Response::new(pb::PutResponse::default()))
    }

    async fn delete_range(
        &self,
        _: Request<pb::DeleteRangeRequest>,
    ) -> RpcResult<pb::DeleteRangeResponse> {
        Ok(Response::new(pb::DeleteRangeResponse::default()))
    }

    async fn txn(&self, _: Request<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        Ok(Response::new(pb::TxnResponse::default()))
    }

    async fn compact(
        &self,
        _: Request<pb::CompactionRequest>,
    ) -> RpcResult<pb::CompactionResponse> {
        Ok(Response::new(pb::CompactionResponse::default()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_round_trips_are_measured() {
        let dir = tempfile::tempdir().unwrap();
        assert!(round_trips_per_second(dir.path(), Duration::from_millis(20)).unwrap() > 0.0);
    }
}
